# `haltgate status` fails if a member is unreachable or not ready.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "haltgate.name" . }}-status
  namespace: {{ .Release.Namespace }}
  {{- include "haltgate.jobMetadata" (list . "test" (dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation")) | nindent 2 }}
spec:
  {{- include "haltgate.pod" . | nindent 2 }}
  automountServiceAccountToken: false
  restartPolicy: Never
  containers:
    - name: status
      {{- include "haltgate.toolContainer" . | nindent 6 }}
      args: [status]
      env:
        {{- include "haltgate.adminEnv" . | nindent 8 }}
      volumeMounts:
        {{- include "haltgate.adminMounts" . | nindent 8 }}
  volumes:
    {{- include "haltgate.adminVolumes" . | nindent 4 }}
