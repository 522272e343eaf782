# The number of nodes: 1, 3, 5 or 7. Three nodes tolerate one failure, and five tolerate two.
replicas: 3

# RollingUpdate applies changes to one node at a time. OnDelete applies them to a node only when you
# delete its pod.
updateStrategy: RollingUpdate

image:
  repository: haltgate
  # Defaults to the chart's appVersion.
  tag: ""
  # The names of Secrets with credentials for a private registry.
  pullSecrets: []

tls:
  # The name of a cert-manager Issuer. If it is empty, the chart creates a CA. Use an Issuer that is
  # dedicated to Haltgate, because anyone who can request certificates from it can assume any
  # Haltgate identity.
  issuer: ""
  # The name of a Secret with your own certificates, to use instead of cert-manager. See "Use your
  # own certificates" in README.md.
  secret: ""
  # Additional DNS names for the node certificates, such as haltgate.example.com.
  hosts: []

# Additional configuration for every node, in TOML. See docs/reference/configuration.md.
#
# The spend dashboard shows `(all)` in place of organizations and models unless the first line is
# `listen.tenant_labels = true`. Any pod that can reach the metrics port can then read those names.
config: |
  [log]
  format = "json"

# The names of Secrets with files that `config` refers to, such as the secrets of notification
# channels or an OIDC provider. Each key is mounted as a file next to the configuration file.
configSecrets: []

storage:
  size: 20Gi
  # The StorageClass. If it is empty, the cluster's default is used. Choose fast storage, because
  # every verdict waits for a disk write.
  class: ""

# A CronJob that runs `haltgate backup`. Each run writes a new directory. You must delete old
# backups yourself.
backup:
  # The name of an existing PersistentVolumeClaim, which should not share disks with the nodes. If
  # it is empty, backups are disabled.
  claim: ""
  schedule: "17 2 * * *"

resources:
  requests:
    cpu: "1"
    memory: 1Gi
  limits:
    memory: 4Gi

# Selects the hosts that may run a node. Nodes share a host only if no other host is eligible.
nodeSelector: {}
tolerations: []

# The Service for the HTTPS port (8443). Use LoadBalancer to expose it outside the cluster.
https:
  type: ClusterIP
  annotations: {}

# External access through port 443 of a TLS passthrough proxy. The proxy must not terminate TLS,
# because the nodes verify client certificates themselves.
passthrough:
  # The host name for the gRPC port, such as grpc.haltgate.example.com. If it is empty, the port is
  # not exposed. Each port needs its own host name, because the proxy routes by SNI.
  grpc: ""
  # The host name for the HTTPS port. Links to the console also use it.
  https: ""
  # The class of an ingress-nginx controller that runs with --enable-ssl-passthrough. If it is
  # empty, no Ingress is created.
  ingressClassName: ""
  # The Gateways to which TLSRoutes are attached (Gateway API 1.5), such as
  # { name: public, namespace: gateways }. Each needs a TLS listener in Passthrough mode.
  parentRefs: []

networkPolicy:
  enabled: true
  # The NetworkPolicy peers that may connect to the gRPC and HTTPS ports. If it is empty, any source
  # may connect. Clients always need a certificate or an API key.
  from: []

monitoring:
  # Creates a ServiceMonitor and a PrometheusRule with the alerts, for the Prometheus Operator.
  # The metrics and alerts of this release have the label cluster="NAMESPACE/RELEASE".
  enabled: false
  # The labels by which your Prometheus selects these resources, such as release: prometheus.
  labels: {}
  # The URL at which your team reads docs/runbooks, for the links in the alerts, such as
  # https://git.example.com/haltgate/blob/main/docs/runbooks. If it is empty, the links point to
  # /user/runbooks on Prometheus, which works only if Prometheus serves the runbooks.
  runbookUrl: ""
  # Creates a ConfigMap with the dashboards, labeled grafana_dashboard: "1". Grafana's sidecar must
  # be configured to search this namespace. The dashboards can show any release, so enable this for
  # only one release.
  dashboards: false
