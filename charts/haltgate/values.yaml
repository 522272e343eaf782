# Nodes: 1, 3, 5 or 7. Three go on when one is lost, five when two are.
replicas: 3

# RollingUpdate: what you change reaches one node after the other. OnDelete: each when you delete its pod, at an hour that you choose.
updateStrategy: RollingUpdate

image:
  repository: haltgate
  # The chart's appVersion where this is empty.
  tag: ""
  # Names of secrets for a private registry.
  pullSecrets: []

tls:
  # Who signs certificates, by cert-manager: the name of an Issuer. Empty: an authority that the chart makes.
  # Whoever it signs for may be anybody here, so it should sign for Haltgate alone.
  issuer: ""
  # A secret with your own certificates, in the place of cert-manager's: README.md says what is in it.
  secret: ""
  # Further names under which agents reach the nodes, such as haltgate.example.com.
  hosts: []

# Further settings of each node, in TOML, as docs/reference/configuration.md has them.
config: |
  [log]
  format = "json"

# Names of secrets with the files that `config` names, of channels or a provider: each key is a file beside the settings.
configSecrets: []

storage:
  size: 20Gi
  # The cluster's default class where this is empty. Each verdict waits for this disk: take a fast one.
  class: ""

# A CronJob that runs `haltgate backup`, each time into a new folder. It removes none: that is yours to do.
backup:
  # The name of a PersistentVolumeClaim of yours, on other disks than the nodes'. Empty: no backups.
  claim: ""
  schedule: "17 2 * * *"

resources:
  requests:
    cpu: "1"
    memory: 1Gi
  limits:
    memory: 4Gi

# Hosts that may run a node. No two nodes share one while there is another.
nodeSelector: {}
tolerations: []

# How agents reach the HTTPS port (8443): LoadBalancer opens it to those outside.
https:
  type: ClusterIP
  annotations: {}

# Ways in from outside, on port 443 of a proxy that leaves TLS to the nodes: they check certificates themselves.
passthrough:
  # A host for each port, such as grpc.haltgate.example.com, because the proxy sees nothing else. Empty: no way in to that port.
  grpc: ""
  # The console's links begin with this one.
  https: ""
  # The class of an ingress-nginx that runs with --enable-ssl-passthrough. Empty: no Ingress.
  ingressClassName: ""
  # Gateways with a TLS listener in mode Passthrough, such as { name: public, namespace: gateways }, for a TLSRoute (Gateway API 1.5).
  parentRefs: []

networkPolicy:
  enabled: true
  # Who may ask, as peers of a NetworkPolicy. Empty: everybody who has a certificate or a key.
  from: []

# What the Prometheus operator reads: a ServiceMonitor, and the alerts as a PrometheusRule.
monitoring:
  enabled: false
  # What your Prometheus selects by, such as release: prometheus.
  labels: {}
  # A ConfigMap for the sidecar of Grafana, labelled grafana_dashboard: "1". The sidecar has to search this namespace.
  dashboards: false
