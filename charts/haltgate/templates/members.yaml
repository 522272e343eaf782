{{- /* Jobs that change the membership. New nodes join after they start, and surplus nodes are removed before their pods stop. */ -}}
{{- $name := include "haltgate.name" . }}
{{- $joins := list }}
{{- range $id := include "haltgate.ids" . | splitList " " }}
{{- $joins = append $joins (list $id "join") }}
{{- end }}
{{- $job := include "haltgate.job" (list . $joins) }}
apiVersion: batch/v1
kind: Job
metadata:
  # Jobs are immutable, so the name includes a hash of the spec. Joining again has no effect on an
  # existing member.
  name: {{ $name }}-join-{{ sha256sum $job | trunc 8 }}
  labels:
    {{- include "haltgate.labels" . | nindent 4 }}
spec:
  {{- $job | nindent 2 }}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" 0 | int }}
{{- if gt $running (int .Values.replicas) }}
{{- if eq (int .Values.replicas) 1 }}
{{- fail "replicas: cannot scale down to 1 node, because its data would no longer be replicated; use at least 3" }}
{{- end }}
{{- $removals := list }}
{{- range $id := untilStep $running (int .Values.replicas) -1 }}
{{- $removals = append $removals (list $id "members" "remove" (toString $id) "--ignore-not-found" "--justification" (printf "scaled down to %v" $.Values.replicas)) }}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-remove
  labels:
    {{- include "haltgate.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- include "haltgate.job" (list . $removals) | nindent 2 }}
{{- end }}
