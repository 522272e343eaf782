{{- define "haltgate.name" -}}
{{- contains "haltgate" .Release.Name | ternary .Release.Name (printf "%s-haltgate" .Release.Name) | trunc 40 | trimSuffix "-" -}}
{{- end -}}

{{- define "haltgate.selector" -}}
app.kubernetes.io/name: haltgate
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{- define "haltgate.nodes" -}}
{{ include "haltgate.selector" . }}
app.kubernetes.io/component: node
{{- end -}}

{{- define "haltgate.labels" -}}
{{ include "haltgate.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end -}}

{{- /* The stable DNS name of a node, for peers and clients. Arguments: (list $ id). */ -}}
{{- define "haltgate.host" -}}
{{- $ := index . 0 -}}
{{- $name := include "haltgate.name" $ -}}
{{ $name }}-{{ index . 1 }}.{{ $name }}-nodes.{{ $.Release.Namespace }}.svc
{{- end -}}

{{- /* The node IDs, separated by spaces, such as "1 2 3". */ -}}
{{- define "haltgate.ids" -}}
{{- untilStep 1 (add1 .Values.replicas | int) 1 | join " " -}}
{{- end -}}

{{- /* The pod settings that nodes and jobs share. */ -}}
{{- define "haltgate.pod" -}}
automountServiceAccountToken: false
# Haltgate would interpret the HALTGATE_* service link variables as configuration.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{- define "haltgate.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end -}}

{{- /* Settings that are not in node.toml, which all nodes share. HALTGATE_NODE_ID must be defined first. */ -}}
{{- define "haltgate.settings" -}}
- name: HALTGATE_CONFIG
  value: /etc/haltgate/node.toml
- name: HALTGATE_NODE_DATA_DIR
  value: /var/lib/haltgate/node
- name: HALTGATE_TLS_CA
  value: ca.crt
- name: HALTGATE_TLS_CERT
  value: node-$(HALTGATE_NODE_ID).crt
- name: HALTGATE_TLS_KEY
  value: node-$(HALTGATE_NODE_ID).key
{{- end -}}

{{- /* A container that runs one CLI command as the admin, with the given node's configuration. Arguments: (list $ id args...). */ -}}
{{- define "haltgate.command" -}}
{{- $ := first . -}}
- name: node-{{ index . 1 }}
  {{- include "haltgate.container" $ | nindent 2 }}
  args: {{ slice . 2 | toJson }}
  env:
    - name: HALTGATE_NODE_ID
      value: {{ index . 1 | quote }}
    {{- include "haltgate.settings" $ | nindent 4 }}
    # Lists all seven possible nodes, so that the leader is included while the cluster is resized.
    - name: HALTGATE_ENDPOINTS
      value: {{ range $index := until 7 }}{{ gt $index 0 | ternary "," "" }}{{ include "haltgate.host" (list $ (add1 $index)) }}:9000{{ end }}
    - name: HALTGATE_CA
      value: /etc/haltgate/ca.crt
    - name: HALTGATE_CERT
      value: /etc/haltgate/admin.crt
    - name: HALTGATE_KEY
      value: /etc/haltgate/admin.key
  resources:
    requests:
      cpu: 10m
      memory: 32Mi
    limits:
      memory: 128Mi
  volumeMounts:
    - name: settings
      mountPath: /etc/haltgate
{{- end -}}

{{- /* The spec of a Job that retries each command until it succeeds. Arguments: (list $ commands). */ -}}
{{- define "haltgate.job" -}}
{{- $ := first . -}}
template:
  metadata:
    labels:
      {{- include "haltgate.selector" $ | nindent 6 }}
  spec:
    {{- include "haltgate.pod" $ | nindent 4 }}
    restartPolicy: OnFailure
    containers:
      {{- range last . }}
      {{- include "haltgate.command" (prepend . $) | nindent 6 }}
      {{- end }}
    volumes:
      {{- include "haltgate.volume" (list $ "admin") | nindent 6 }}
{{- end -}}

{{- /* A volume with node.toml and the named certificates. Arguments: (list $ names...). */ -}}
{{- define "haltgate.volume" -}}
{{- $ := first . -}}
{{- $userSecret := $.Values.tls.secret -}}
- name: settings
  projected:
    defaultMode: 0440
    sources:
      - configMap:
          name: {{ include "haltgate.name" $ }}
      {{- range $index, $name := rest . }}
      - secret:
          name: {{ $userSecret | default (printf "%s-%s" (include "haltgate.name" $) $name) }}
          items:
            {{- if eq $index 0 }}
            - { key: ca.crt, path: ca.crt }
            {{- end }}
            - { key: {{ empty $userSecret | ternary "tls" $name }}.crt, path: {{ $name }}.crt }
            - { key: {{ empty $userSecret | ternary "tls" $name }}.key, path: {{ $name }}.key }
      {{- end }}
{{- end -}}
