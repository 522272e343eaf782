{{- if .Values.monitoring.dashboards }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "haltgate.name" . }}-dashboards
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "haltgate.labels" . | nindent 4 }}
    grafana_dashboard: "1"
data:
  {{- range $path, $_ := .Files.Glob "files/dashboards/*.json" }}
  # The prefix avoids name conflicts, because the sidecar stores all dashboards in one directory.
  haltgate-{{ base $path }}: |
    {{- $.Files.Get $path | trim | nindent 4 }}
  {{- end }}
{{- end }}
