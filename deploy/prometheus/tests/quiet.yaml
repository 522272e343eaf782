# No alert may fire during one hour of a healthy cluster with light traffic. The hour includes a
# rolling restart (nodes 1, 2 and 3 at minutes 10, 12 and 14) and a brief loss of the leader at
# minute 30, during which three calls fail.
rule_files: [../../../charts/haltgate/files/alerts.yaml]
evaluation_interval: 15s
tests:
  - name: quiet
    interval: 15s
    input_series:
      - {series: 'up{job="haltgate",instance="1"}', values: 1x39 0x3 1x195}
      - {series: 'up{job="haltgate",instance="2"}', values: 1x47 0x3 1x187}
      - {series: 'up{job="haltgate",instance="3"}', values: 1x55 0x3 1x179}
      - {series: 'haltgate_ready{instance="1"}', values: 1x39 _x4 0x1 1x73 0 1x120}
      - {series: 'haltgate_ready{instance="2"}', values: 1x47 _x4 0x1 1x65 0 1x120}
      - {series: 'haltgate_ready{instance="3"}', values: 1x55 _x4 0x1 1x57 0 1x120}
      - {series: 'haltgate_raft_has_leader{instance="1"}', values: 1x39 _x4 0x1 1x73 0 1x120}
      - {series: 'haltgate_raft_has_leader{instance="2"}', values: 1x47 _x4 0x1 1x65 0 1x120}
      - {series: 'haltgate_raft_has_leader{instance="3"}', values: 1x55 _x4 0x1 1x57 0 1x120}
      - {series: 'haltgate_raft_leader_changes_total{instance="1"}', values: 1x39 _x4 0x1 1x7 2x65 3x120}
      - {series: 'haltgate_raft_leader_changes_total{instance="2"}', values: 1x39 2x7 _x4 0x1 1x65 2x120}
      - {series: 'haltgate_raft_leader_changes_total{instance="3"}', values: 1x39 2x7 3x7 _x4 0x1 1x57 2x120}
      - {series: 'haltgate_raft_members{instance="1",kind="voter"}', values: 3x240}
      - {series: 'haltgate_raft_members{instance="1",kind="learner"}', values: 0x240}
      - {series: 'haltgate_build_info{instance="1",version="1.0.0"}', values: 1x39 _x200}
      - {series: 'haltgate_build_info{instance="1",version="1.1.0"}', values: _x44 1x195}
      - {series: 'haltgate_build_info{instance="2",version="1.0.0"}', values: 1x47 _x200}
      - {series: 'haltgate_certificate_expiry_seconds{instance="1"}', values: 9000000x39 _x4 0x1 9000000x190}
      - {series: 'haltgate_halt_epoch{instance="1"}', values: 4x39 _x4 4x195}
      - {series: 'haltgate_halt_epoch{instance="2"}', values: 4x240}
      - {series: 'haltgate_audit_sequence{instance="1"}', values: 100+1x240}
      - {series: 'haltgate_audit_sealed_sequence{instance="1"}', values: 99+1x240}
      - {series: 'haltgate_verdicts_total{instance="1",verdict="ALLOW",reason="within_thresholds"}', values: 1+1x240}
      - {series: 'haltgate_verdicts_total{instance="1",verdict="DENY",reason="budget_exhausted"}', values: 1+1x240}
      - {series: 'haltgate_unanswered_calls_total{instance="2",counted_by="client"}', values: 1x118 4x120}
      - {series: 'haltgate_verdict_seconds_count{instance="1"}', values: 2+2x240}
    promql_expr_test:
      - {expr: 'count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[1h]))', eval_time: 1h, exp_samples: []}
  # 10,000 agents make 500 calls a second. They start within a minute, and at minute 30 a third of
  # them reconnect and retry. Some of them loop, and some users reach their personal budgets.
  - name: quiet fleet
    interval: 1m
    input_series:
      - {series: 'up{job="haltgate"}', values: 1x60}
      - {series: 'haltgate_ready', values: 1x60}
      - {series: 'haltgate_verdict_seconds_count', values: 0+30000x60}
      - {series: 'haltgate_unavailable_total{reason="no_leader"}', values: 0x29 20000x30}
      - {series: 'haltgate_unanswered_calls_total{counted_by="client"}', values: 0x60}
      - {series: 'haltgate_limit_used_ratio{limit="connections"}', values: 0.4x29 0.6x30}
      - {series: 'haltgate_limit_used_ratio{limit="handshakes"}', values: 1x1 0x27 1x1 0x28}
      - {series: 'haltgate_rate_limited_total{limit="handshakes"}', values: 0 5000x28 9000x30}
      - {series: 'haltgate_circuit_trips_total', values: 0+10x60}
      - {series: 'haltgate_budget_used_ratio{budget="per-user"}', values: 1x60}
      - {series: 'haltgate_budget_at_risk_ratio{budget="per-user"}', values: 0x60}
      - {series: 'haltgate_spend_usd_total{organization="acme"}', values: 0+300x60}
      - {series: 'haltgate_shadow_mode_scopes', values: 3x60}
    promql_expr_test:
      - {expr: 'count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[1h]))', eval_time: 1h, exp_samples: []}
