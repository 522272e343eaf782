{{- if .Values.proxy.enabled }}
{{- $name := include "haltgate.name" . }}
{{- $selector := include "haltgate.component" (list . "proxy") }}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "haltgate.metadata" (list . "-proxy") | nindent 2 }}
spec:
  {{- if hasKey .Values.proxy "replicas" }}
  replicas: {{ .Values.proxy.replicas }}
  {{- end }}
  # The old pods keep serving if the new configuration is invalid.
  strategy:
    rollingUpdate: { maxUnavailable: 0 }
  selector:
    matchLabels: {{- $selector | nindent 6 }}
  template:
    metadata:
      {{- include "haltgate.podMetadata" (list . "proxy" (dict "haltgate/config" .Values.proxy.config)) | nindent 6 }}
    spec:
      {{- include "haltgate.pod" . | nindent 6 }}
      {{- with .Values.proxy.serviceAccountName }}
      serviceAccountName: {{ . | quote }}
      {{- end }}
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 40
      containers:
        - name: proxy
          {{- include "haltgate.container" . | nindent 10 }}
          args: [proxy, --config=/etc/haltgate/proxy.toml, "--listen=0.0.0.0:4000"]
          env:
            - { name: HALTGATE_URL, value: "https://{{ $name }}-https.{{ include "haltgate.domain" . }}:8443" }
            - { name: HALTGATE_CA, value: /etc/haltgate/ca.crt }
            - { name: HALTGATE_PROXY_CERT, value: /etc/haltgate/proxy-client.crt }
            - { name: HALTGATE_PROXY_KEY, value: /etc/haltgate/proxy-client.key }
            {{- with .Values.proxy.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          envFrom: {{ toJson .Values.proxy.extraEnvFrom }}
          ports:
            - { name: proxy, containerPort: 4000 }
          livenessProbe:
            httpGet: { path: /livez, port: proxy, scheme: {{ .Values.proxy.scheme }} }
            timeoutSeconds: 5
          readinessProbe:
            httpGet: { path: /readyz, port: proxy, scheme: {{ .Values.proxy.scheme }} }
            periodSeconds: 5
            timeoutSeconds: 5
          {{- if semverCompare ">=1.30-0" .Capabilities.KubeVersion.Version }}
          lifecycle:
            preStop:
              sleep: { seconds: 5 }
          {{- end }}
          resources:
            {{- toYaml .Values.proxy.resources | nindent 12 }}
          volumeMounts:
            - { name: settings, mountPath: /etc/haltgate }
      volumes:
        - name: settings
          projected:
            defaultMode: 0440
            sources:
              {{- include "haltgate.configSources" (list "proxy.toml" .Values.proxy.configSecrets) | nindent 14 }}
              {{- include "haltgate.caSource" . | nindent 14 }}
              {{- $key := empty .Values.tls.secret | ternary "tls" "proxy" }}
              - secret:
                  name: {{ .Values.tls.secret | default (print $name "-proxy-tls") }}
                  items:
                    - { key: {{ $key }}.crt, path: proxy-client.crt }
                    - { key: {{ $key }}.key, path: proxy-client.key }
---
apiVersion: v1
kind: Service
metadata:
  {{- include "haltgate.metadata" (list . "-proxy") | nindent 2 }}
spec:
  selector: {{- $selector | nindent 4 }}
  # Each replica knows only the stored responses that it has forwarded.
  sessionAffinity: ClientIP
  ports:
    - { name: proxy, port: 4000 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "haltgate.metadata" (list . "-proxy") | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- $selector | nindent 6 }}
{{- end }}
