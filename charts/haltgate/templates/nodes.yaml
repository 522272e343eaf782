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
  # A pod's ordinal is its node ID, so haltgate-1 is node 1.
  ordinals:
    start: 1
  # Pods must start in parallel, because a node cannot become ready without its peers.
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
            # Browsers outside the Kubernetes cluster cannot resolve the node's own DNS name.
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
          # Allows up to ten minutes for the node to read its Raft log and start listening.
          startupProbe:
            httpGet: { path: /livez, port: http }
            periodSeconds: 2
            failureThreshold: 300
          # Fails only if Raft has stopped. It passes without a quorum, which a restart cannot fix.
          livenessProbe:
            httpGet: { path: /livez, port: http }
            periodSeconds: 10
            timeoutSeconds: 5
          # The Services route calls to a node only while it is ready to decide them.
          readinessProbe:
            httpGet: { path: /readyz, port: http }
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          {{- if semverCompare ">=1.30-0" .Capabilities.KubeVersion.Version }}
          # Gives the Services time to stop routing to this pod. On SIGTERM, the node then transfers
          # leadership and finishes in-flight requests.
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
