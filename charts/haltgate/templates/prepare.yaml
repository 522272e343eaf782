{{- /* The Job that validates the values and creates the CA, before Helm changes any other object. */ -}}
{{- if and .Values.tls.issuer .Values.tls.secret }}
{{- fail "tls: both issuer and secret are set; choose one source of certificates" }}
{{- end }}
{{- if and .Values.restore.claim (not (hasPrefix "/backups/" .Values.restore.from)) }}
{{- fail "restore.from: must be a directory in /backups, such as /backups/haltgate, because restore.claim is set" }}
{{- end }}
{{- $name := include "haltgate.name" . }}
{{- /*
Helm creates the Secrets and ConfigMaps of a parent chart after this Job, so the Job treats those of
the nodes as optional. Once nodes are running, a missing one would stop a node, and is an error.
*/}}
{{- $env := deepCopy .Values.extraEnv }}
{{- $envFrom := include "haltgate.envFrom" (list . .Values.extraEnvFrom) | fromJsonArray }}
{{- $files := include "haltgate.configSources" (list "node.toml" .Values.configSecrets) | fromYamlArray }}
{{- $isRunning := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- range concat $env $envFrom $files }}
{{- range $field, $reference := pick (.valueFrom | default .) "secret" "secretRef" "secretKeyRef" "configMapRef" "configMapKeyRef" }}
{{- $kind := hasPrefix "secret" $field | ternary "Secret" "ConfigMap" }}
{{- if and $isRunning (not $reference.optional) (not (lookup "v1" $kind $.Release.Namespace $reference.name)) }}
{{- fail (printf "the nodes could not restart, because the %s %s does not exist; create it first, in a separate upgrade if it belongs to this release" $kind $reference.name) }}
{{- end }}
{{- $_ := set $reference "optional" true }}
{{- end }}
{{- end }}
{{- $hook := dict "helm.sh/hook" "pre-install,pre-upgrade,pre-rollback" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- /* RBAC cannot limit `create` to certain names, so only this temporary account has that verb. */}}
{{- $rules := print (include "haltgate.renewalRules" .) "\n" `- { apiGroups: [""], resources: [secrets, configmaps], verbs: [create] }` }}
{{- with .Values.configSecrets }}
{{- $rules = print $rules "\n" `- { apiGroups: [""], resources: [secrets], verbs: [get], resourceNames: ` (toJson .) " }" }}
{{- end }}
{{ include "haltgate.rbac" (list . "-prepare" $rules $hook) }}
{{- with .Values.provisioning }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "haltgate.metadata" (list $ "-prepare") | nindent 2 }}
  annotations:
    {{- toYaml $hook | nindent 4 }}
data:
  provisioning.json: {{ toJson . | quote }}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "haltgate.metadata" (list . (print "-prepare-" (include "haltgate.revision" .))) | nindent 2 }}
  annotations:
    {{- toYaml $hook | nindent 4 }}
    helm.sh/hook-weight: "1"
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 600
  template:
    metadata:
      {{- include "haltgate.jobMetadata" (list . "prepare" (dict "haltgate/config" (include "haltgate.nodeConfig" .) "haltgate/proxy" .Values.proxy.config)) | nindent 6 }}
    spec:
      {{- include "haltgate.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}-prepare
      restartPolicy: Never
      containers:
        - name: prepare
          {{- include "haltgate.toolContainer" . | nindent 10 }}
          args:
            - kubernetes
            - prepare
            {{- include "haltgate.certificateArgs" . | nindent 12 }}
            {{- range .Values.configSecrets }}
            - --config-secret={{ . }}
            {{- end }}
            {{- if or .Values.tls.issuer .Values.tls.secret }}
            - --external-certificates
            {{- end }}
          env:
            - { name: HALTGATE_NODE_ID, value: "1" }
            {{- include "haltgate.nodeEnv" . | nindent 12 }}
            {{- with $env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          envFrom: {{ toJson $envFrom }}
          volumeMounts:
            - { name: settings, mountPath: /etc/haltgate }
            - { name: tmp, mountPath: /tmp }
        {{- if .Values.provisioning }}
        - name: check-provisioning
          {{- include "haltgate.toolContainer" . | nindent 10 }}
          args: [apply, --check, -f, /etc/haltgate/provisioning.json]
          volumeMounts:
            - { name: settings, mountPath: /etc/haltgate }
        {{- end }}
        {{- if .Values.proxy.enabled }}
        - name: check-proxy
          {{- include "haltgate.toolContainer" . | nindent 10 }}
          args: [proxy, --check, --config=/etc/haltgate/proxy.toml]
          volumeMounts:
            - { name: proxy, mountPath: /etc/haltgate }
        {{- end }}
      volumes:
        {{- if .Values.proxy.enabled }}
        - name: proxy
          projected:
            defaultMode: 0440
            sources:
              - downwardAPI:
                  items:
                    - { path: proxy.toml, fieldRef: { apiVersion: v1, fieldPath: "metadata.annotations['haltgate/proxy']" } }
        {{- end }}
        - { name: tmp, emptyDir: {} }
        - name: settings
          projected:
            defaultMode: 0440
            sources:
              {{- toYaml $files | nindent 14 }}
              {{- if .Values.provisioning }}
              - configMap: { name: {{ $name }}-prepare }
              {{- end }}
