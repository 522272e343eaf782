{{- $name := include "haltgate.name" . }}
{{- if .Values.tls.issuer }}
{{- $issuer := dict "kind" .Values.tls.issuerKind "name" .Values.tls.issuer | toJson }}
{{- range $id := untilStep 1 8 1 }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "haltgate.metadata" (list $ (print "-node-" $id)) | nindent 2 }}
spec:
  secretName: {{ $name }}-node-{{ $id }}
  duration: {{ mul $.Values.tls.days 24 }}h
  uris: [spiffe://haltgate/node/{{ $id }}]
  dnsNames: {{ prepend (include "haltgate.sharedHosts" $ | splitList " ") (include "haltgate.host" (list $ $id)) | toJson }}
  usages: [digital signature, server auth, client auth]
  # Kubernetes does not update the key in a running pod, because it is mounted through a subPath.
  privateKey: { algorithm: ECDSA, rotationPolicy: Never }
  issuerRef: {{ $issuer }}
---
{{- end }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "haltgate.metadata" (list . "-admin") | nindent 2 }}
spec:
  secretName: {{ $name }}-admin
  duration: {{ mul .Values.tls.days 24 }}h
  uris: [spiffe://haltgate/cluster/admin/{{ $name }}]
  usages: [digital signature, client auth]
  privateKey: { algorithm: ECDSA, rotationPolicy: Always }
  issuerRef: {{ $issuer }}
{{- if .Values.proxy.enabled }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "haltgate.metadata" (list . "-proxy") | nindent 2 }}
spec:
  secretName: {{ $name }}-proxy-tls
  duration: {{ mul .Values.tls.days 24 }}h
  uris: [spiffe://haltgate/cluster/proxy/{{ $name }}]
  dnsNames: {{ include "haltgate.proxyHosts" . | splitList " " | toJson }}
  usages: [digital signature, server auth, client auth]
  privateKey: { algorithm: ECDSA, rotationPolicy: Always }
  issuerRef: {{ $issuer }}
{{- end }}
{{- else if not .Values.tls.secret }}
{{ include "haltgate.rbac" (list . "-certificates" (include "haltgate.renewalRules" .) dict) }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "haltgate.metadata" (list . "-certificates") | nindent 2 }}
spec:
  schedule: {{ .Values.tls.renewalSchedule | quote }}
  concurrencyPolicy: Replace
  jobTemplate:
    spec:
      template:
        metadata:
          {{- include "haltgate.jobMetadata" (list . "certificates" dict) | nindent 10 }}
        spec:
          {{- include "haltgate.pod" . | nindent 10 }}
          serviceAccountName: {{ $name }}-certificates
          restartPolicy: Never
          containers:
            - name: renew
              {{- include "haltgate.toolContainer" . | nindent 14 }}
              args:
                - kubernetes
                - renew
                {{- include "haltgate.certificateArgs" . | nindent 16 }}
{{- end }}
