# An example Alertmanager configuration. The webhook is a placeholder: replace it with your own
# receiver.
route:
  receiver: on-call
  group_by: [cluster, alertname]
  group_wait: 10s
  group_interval: 1m
  repeat_interval: 4h

receivers:
  - name: on-call
    webhook_configs:
      - url: http://127.0.0.1:9099/alerts
