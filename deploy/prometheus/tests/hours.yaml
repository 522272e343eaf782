# Unit tests for the alerts that take hours to fire. They are structured like those in alerts.yaml.
rule_files: [../../../charts/haltgate/files/alerts.yaml]
evaluation_interval: 10m
# The recorded series become stale between two evaluations, so their group must run first.
group_eval_order: [haltgate-slo, haltgate-verdicts]
tests:
  # `bad` has a low but steady failure rate. `good` has a single short outage.
  - name: HaltgateCallsOftenUnanswered
    interval: 10m
    input_series:
      - {series: 'haltgate_verdict_seconds_count{cluster="bad"}', values: 0+10000x144}
      - {series: 'haltgate_unanswered_calls_total{counted_by="client",cluster="bad"}', values: 0+30x144}
      - {series: 'haltgate_verdict_seconds_count{cluster="good"}', values: 0+10000x144}
      - {series: 'haltgate_unanswered_calls_total{counted_by="client",cluster="good"}', values: 0x138 5000x6}
      - {series: 'haltgate_verdict_seconds_count{cluster="worse-now"}', values: 0+10000x144}
      - {series: 'haltgate_unanswered_calls_total{counted_by="client",cluster="worse-now"}', values: 0+10x120 1220+20x23}
      - {series: 'haltgate_verdict_seconds_count{cluster="better-now"}', values: 0+10000x144}
      - {series: 'haltgate_unanswered_calls_total{counted_by="client",cluster="better-now"}', values: 0+30x120 3610+10x23}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateCallsOftenUnanswered",alertstate="firing"})', eval_time: 1d, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  - name: HaltgateVersionsDiffer
    interval: 10m
    input_series:
      - {series: 'haltgate_build_info{version="1.0.0",instance="1",cluster="bad"}', values: 1x150}
      - {series: 'haltgate_build_info{version="1.1.0",instance="2",cluster="bad"}', values: 1x150}
      - {series: 'haltgate_build_info{version="1.0.0",instance="1",cluster="good"}', values: 1x3 _x147}
      - {series: 'haltgate_build_info{version="1.1.0",instance="2",cluster="good"}', values: 1x150}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateVersionsDiffer",alertstate="firing"})', eval_time: 25h, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  - name: HaltgateLearnerNotPromoted
    interval: 10m
    input_series:
      - {series: 'haltgate_raft_members{kind="learner",cluster="bad"}', values: 1x9}
      - {series: 'haltgate_raft_members{kind="learner",cluster="good"}', values: 1x3 0x6}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateLearnerNotPromoted",alertstate="firing"})', eval_time: 90m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  - name: HaltgateAuditLogIncomplete
    interval: 10m
    input_series:
      - {series: 'haltgate_audit_missing_entries{cluster="bad"}', values: 1x9}
      - {series: 'haltgate_audit_missing_entries{cluster="good"}', values: 5000x3 0x6}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateAuditLogIncomplete",alertstate="firing"})', eval_time: 90m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  # After one day, `bad` has space for six more days, and `good` for eight.
  - name: HaltgateDiskFillsInAWeek
    interval: 10m
    input_series:
      - {series: 'haltgate_disk_free_bytes{cluster="bad"}', values: 1508-1x144}
      - {series: 'haltgate_disk_free_bytes{cluster="good"}', values: 1796-1x144}
      - {series: 'haltgate_disk_min_free_bytes{cluster="bad"}', values: 500x144}
      - {series: 'haltgate_disk_min_free_bytes{cluster="good"}', values: 500x144}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateDiskFillsInAWeek",alertstate="firing"})', eval_time: 1d, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  - name: HaltgateAuditArchiveFillsInAWeek
    interval: 10m
    input_series:
      - {series: 'haltgate_audit_archive_free_bytes{cluster="bad"}', values: NaN 0.1008-0.0001x144}
      - {series: 'haltgate_audit_archive_free_bytes{cluster="good"}', values: 0.1296-0.0001x144}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateAuditArchiveFillsInAWeek",alertstate="firing"})', eval_time: 1d, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  - name: HaltgateAuditArchiveFailing
    interval: 10m
    input_series:
      - {series: 'haltgate_audit_archive_failing{cluster="bad"}', values: 1x4}
      - {series: 'haltgate_audit_archive_failing{cluster="good"}', values: 1 0 0 1}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateAuditArchiveFailing",alertstate="firing"})', eval_time: 30m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  # After 30 hours, the backup of `bad` is 27 hours old, and that of `good` is 25 hours old. Node 2
  # of `good` sent the newer backup and has been down since then.
  - name: HaltgateBackupOld
    interval: 10m
    input_series:
      - {series: 'haltgate_last_backup_timestamp_seconds{instance="1",cluster="bad"}', values: 0x18 10800x162}
      - {series: 'haltgate_last_backup_timestamp_seconds{instance="2",cluster="bad"}', values: 0x180}
      - {series: 'haltgate_last_backup_timestamp_seconds{instance="1",cluster="good"}', values: 1x180}
      - {series: 'haltgate_last_backup_timestamp_seconds{instance="2",cluster="good"}', values: 0x30 18000x3 _x147}
      - {series: 'haltgate_last_backup_timestamp_seconds{instance="1",cluster="worse"}', values: 1x180}
      - {series: 'haltgate_last_backup_timestamp_seconds{instance="1",cluster="never"}', values: 0x180}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateBackupOld",alertstate="firing"})', eval_time: 30h, exp_samples: [{labels: '{cluster="bad"}', value: 1}, {labels: '{cluster="worse"}', value: 1}]}
  # One node of `good` sends the first backup after a day.
  - name: HaltgateBackupMissing
    interval: 10m
    input_series:
      - {series: 'haltgate_last_backup_timestamp_seconds{instance="1",cluster="bad"}', values: 0x180}
      - {series: 'haltgate_last_backup_timestamp_seconds{instance="1",cluster="good"}', values: 0x180}
      - {series: 'haltgate_last_backup_timestamp_seconds{instance="2",cluster="good"}', values: 0x144 86400x36}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateBackupMissing",alertstate="firing"})', eval_time: 25h, exp_samples: []}
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateBackupMissing",alertstate="firing"})', eval_time: 27h, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  # Test time starts at 0, and a week is 604,800 seconds.
  - name: HaltgateCertificateExpiring
    interval: 10m
    input_series:
      - {series: 'haltgate_certificate_expiry_seconds{cluster="bad"}', values: 600000x6}
      - {series: 'haltgate_certificate_expiry_seconds{cluster="good"}', values: 700000x6}
      - {series: 'haltgate_certificate_expiry_seconds{cluster="worse"}', values: 1x6}
      - {series: 'haltgate_certificate_expiry_seconds{cluster="starting"}', values: 0x6}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateCertificateExpiring",alertstate="firing"})', eval_time: 1h, exp_samples: [{labels: '{cluster="bad"}', value: 1}, {labels: '{cluster="worse"}', value: 1}]}
  - name: HaltgateCertificateExpiresToday
    interval: 10m
    input_series:
      - {series: 'haltgate_certificate_expiry_seconds{cluster="bad"}', values: 80000x6}
      - {series: 'haltgate_certificate_expiry_seconds{cluster="good"}', values: 100000x6}
      - {series: 'haltgate_certificate_expiry_seconds{cluster="worse"}', values: 1x6}
      - {series: 'haltgate_certificate_expiry_seconds{cluster="starting"}', values: 0x6}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateCertificateExpiresToday",alertstate="firing"})', eval_time: 1h, exp_samples: [{labels: '{cluster="bad"}', value: 1}, {labels: '{cluster="worse"}', value: 1}]}
  # An old failure does not fire the alert again.
  - name: HaltgateCertificateReloadFailed
    interval: 10m
    input_series:
      - {series: 'haltgate_certificate_reloads_total{outcome="failed",cluster="bad"}', values: _x10 1x2}
      - {series: 'haltgate_certificate_reloads_total{outcome="failed",cluster="good"}', values: 1x12}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateCertificateReloadFailed",alertstate="firing"})', eval_time: 2h, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
