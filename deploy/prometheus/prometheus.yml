# The Prometheus configuration for deploy/compose.yaml. If you run your own Prometheus server, copy
# the job name and the intervals, because the alerts depend on them.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

# The alerts are in the Helm chart, because a chart can package only its own files. compose.yaml
# mounts them so that this path is also valid in the container.
rule_files: [../../charts/haltgate/files/alerts.yaml]

alerting:
  alertmanagers:
    - static_configs: [{ targets: ["alertmanager:9093"] }]

scrape_configs:
  - job_name: haltgate
    static_configs:
      - targets: ["node-1:9091", "node-2:9091", "node-3:9091"]
        labels: { cluster: compose }
  # Add the listen address of each `haltgate proxy` and `haltgate mcp --listen` here.
  - job_name: haltgate-proxies
    static_configs:
      - targets: []
        labels: { cluster: compose }
