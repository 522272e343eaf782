{{- if .Values.backup.claim }}
{{- $container := include "haltgate.command" (list . 1 "backup" "/backups/$(POD)") | fromYamlArray | first }}
{{- $_ := set $container "env" (append $container.env (fromYaml "{name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}")) }}
{{- $_ := set $container "volumeMounts" (append $container.volumeMounts (dict "name" "backups" "mountPath" "/backups")) }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "haltgate.name" . }}-backup
  labels:
    {{- include "haltgate.labels" . | nindent 4 }}
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      template:
        metadata:
          labels:
            {{- include "haltgate.selector" . | nindent 12 }}
        spec:
          {{- include "haltgate.pod" . | nindent 10 }}
          restartPolicy: OnFailure
          containers:
            {{- list $container | toYaml | nindent 12 }}
          volumes:
            {{- include "haltgate.volume" (list . "admin") | nindent 12 }}
            - name: backups
              persistentVolumeClaim:
                claimName: {{ .Values.backup.claim }}
{{- end }}
