{{- $name := include "haltgate.name" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels:
    {{- include "haltgate.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ .Values.replicas }}
  # The pod haltgate-1 is node 1: the number is the node's id.
  ordinals:
    start: 1
  # All at once: a cluster forms, and comes back, only together.
  podManagementPolicy: Parallel
  updateStrategy:
    type: {{ .Values.updateStrategy }}
  selector:
    matchLabels: &nodes
      {{- include "haltgate.nodes" . | nindent 6 }}
  template:
    metadata:
      labels: *nodes
      annotations:
        checksum/config: {{ include (print .Template.BasePath "/config.yaml") . | sha256sum }}
    spec:
      {{- include "haltgate.pod" . | nindent 6 }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: *nodes
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: *nodes
      containers:
        - name: haltgate
          {{- include "haltgate.container" . | nindent 10 }}
          args: [server]
          env:
            - name: HALTGATE_NODE_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            {{- include "haltgate.settings" . | nindent 12 }}
            - name: HALTGATE_LISTEN_HTTP
              value: 0.0.0.0:9091
            - name: HALTGATE_LISTEN_HTTPS
              value: 0.0.0.0:8443
            {{- with .Values.passthrough.https }}
            # No browser outside finds a node by the node's own name.
            - name: HALTGATE_CONSOLE_URL
              value: https://{{ . }}
            {{- end }}
            - name: HALTGATE_CLUSTER_BOOTSTRAP
              value: "true"
          ports:
            - { name: grpc, containerPort: 9000 }
            - { name: peer, containerPort: 9001 }
            - { name: http, containerPort: 9091 }
            - { name: https, containerPort: 8443 }
          # It has read its log, and listens: up to ten minutes.
          startupProbe:
            httpGet: { path: /livez, port: http }
            periodSeconds: 2
            failureThreshold: 300
          # It takes part. Only one whose Raft has ended is started again: without a quorum a restart mends nothing.
          livenessProbe:
            httpGet: { path: /livez, port: http }
            periodSeconds: 10
            timeoutSeconds: 5
          # It can decide: agents are sent to it.
          readinessProbe:
            httpGet: { path: /readyz, port: http }
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          {{- if semverCompare ">=1.30-0" .Capabilities.KubeVersion.Version }}
          # Time for the services to send nobody here any more. SIGTERM then hands leadership on and ends what is under way.
          lifecycle:
            preStop:
              sleep: { seconds: 5 }
          {{- end }}
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - name: settings
              mountPath: /etc/haltgate
            - name: data
              mountPath: /var/lib/haltgate
      terminationGracePeriodSeconds: 40
      volumes:
        {{- $certificates := include "haltgate.ids" . | replace " " " node-" | print "node-" | splitList " " }}
        {{- include "haltgate.volume" (concat (list .) $certificates) | nindent 8 }}
              {{- range .Values.configSecrets }}
              - secret:
                  name: {{ . | quote }}
              {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.class }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
