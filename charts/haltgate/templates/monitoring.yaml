{{- if .Values.monitoring.enabled }}
{{- $name := include "haltgate.name" . }}
{{- $labels := merge (include "haltgate.labels" . | fromYaml) .Values.monitoring.labels | toYaml | nindent 4 }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels: {{- $labels }}
spec:
  # The alerts require the job name `haltgate`, regardless of the release name.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "haltgate.nodes" . | nindent 6 }}
  endpoints:
    - port: http
{{- with .Files.Get "files/alerts.yaml" }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{- $labels }}
spec:
  {{- . | trim | replace "\n\n" "\n" | nindent 2 }}
{{- end }}
{{- end }}
