{{- if not .Values.tls.secret }}
{{- $name := include "haltgate.name" . }}
{{- $labels := include "haltgate.labels" . | nindent 4 }}
{{- $issuer := .Values.tls.issuer | default (print $name "-ca") }}
{{- if not .Values.tls.issuer }}
# The cluster's CA. Anyone who can request certificates from it can assume any Haltgate identity.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-root
  labels: {{- $labels }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $issuer }}
  labels: {{- $labels }}
spec:
  secretName: {{ $issuer }}
  commonName: {{ $issuer }}
  isCA: true
  duration: 87600h
  privateKey: { algorithm: ECDSA, rotationPolicy: Never }
  issuerRef: { kind: Issuer, name: {{ $name }}-root }
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $issuer }}
  labels: {{- $labels }}
spec:
  ca:
    secretName: {{ $issuer }}
{{- end }}
{{- range $id := include "haltgate.ids" . | splitList " " }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-node-{{ $id }}
  labels: {{- $labels }}
spec:
  secretName: {{ $name }}-node-{{ $id }}
  uris: [spiffe://haltgate/node/{{ $id }}]
  dnsNames:
    - localhost
    - {{ include "haltgate.host" (list $ $id) }}
    {{- range $service := list $name (print $name "-https") }}
    - {{ $service }}
    - {{ $service }}.{{ $.Release.Namespace }}
    - {{ $service }}.{{ $.Release.Namespace }}.svc
    {{- end }}
    {{- range concat $.Values.tls.hosts (list $.Values.passthrough.grpc $.Values.passthrough.https) | compact | uniq }}
    - {{ . }}
    {{- end }}
  usages: [digital signature, server auth, client auth]
  privateKey: { algorithm: ECDSA, rotationPolicy: Always }
  issuerRef: { kind: Issuer, name: {{ $issuer }} }
{{- end }}
---
# The admin certificate. The chart's jobs use it, and you can use it until you have your own.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-admin
  labels: {{- $labels }}
spec:
  secretName: {{ $name }}-admin
  uris: [spiffe://haltgate/cluster/admin/{{ $name }}]
  usages: [digital signature, client auth]
  privateKey: { algorithm: ECDSA, rotationPolicy: Always }
  issuerRef: { kind: Issuer, name: {{ $issuer }} }
{{- end }}
