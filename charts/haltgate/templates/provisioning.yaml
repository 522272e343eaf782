{{- if .Values.provisioning }}
{{- if contains "\"suspended\":false" (toJson .Values.provisioning) }}
{{- fail "provisioning: with `suspended: false`, every upgrade would undo a manual suspension; remove the key, and end a suspension with `haltgate kill release`" }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "haltgate.metadata" (list . "-provisioning") | nindent 2 }}
data:
  provisioning.json: {{ toJson .Values.provisioning | quote }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "haltgate.metadata" (list . (print "-provisioning-" (include "haltgate.revision" .))) | nindent 2 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation
    helm.sh/hook-output-log-policy: hook-failed
spec:
  # The Job may start before the cluster exists. Ten retries take about half an hour.
  backoffLimit: 10
  # `kubectl apply` can run the Job again for the same values only after it has been deleted.
  ttlSecondsAfterFinished: 60
  template:
    metadata:
      {{- include "haltgate.jobMetadata" (list . "provisioning" dict) | nindent 6 }}
    spec:
      {{- include "haltgate.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      restartPolicy: Never
      containers:
        - name: apply
          {{- include "haltgate.toolContainer" . | nindent 10 }}
          args:
            - apply
            - -f
            - /provisioning/provisioning.json
            - --timeout=30s
            - --reason=Helm release {{ .Release.Namespace }}/{{ .Release.Name }}
            {{- if .Values.provisioningPrune }}
            - --prune
            {{- end }}
          env:
            {{- include "haltgate.adminEnv" . | nindent 12 }}
          volumeMounts:
            {{- include "haltgate.adminMounts" . | nindent 12 }}
            - { name: provisioning, mountPath: /provisioning }
      volumes:
        {{- include "haltgate.adminVolumes" . | nindent 8 }}
        - { name: provisioning, configMap: { name: {{ include "haltgate.name" . }}-provisioning } }
{{- end }}
