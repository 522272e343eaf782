# Unit tests for the alerts. Each alert must fire for the cluster `bad` and must not fire for the
# cluster `good`, which is close to the threshold.
rule_files: [../../../charts/haltgate/files/alerts.yaml]
evaluation_interval: 1m
tests:
  - name: HaltgateMetricsAbsent
    interval: 1m
    input_series:
      - {series: 'up{job="haltgate"}', values: 0x20 _x20}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="HaltgateMetricsAbsent",alertstate="firing"})', eval_time: 20m, exp_samples: []}
      - {expr: 'count(ALERTS{alertname="HaltgateMetricsAbsent",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{}', value: 1}]}
  - name: HaltgateMetricsAbsent for one of two clusters
    interval: 1m
    input_series:
      - {series: 'up{job="haltgate",cluster="bad"}', values: 1x20 _x20}
      - {series: 'up{job="haltgate",cluster="good"}', values: 1x40}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateMetricsAbsent",alertstate="firing"})', eval_time: 40m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  - name: HaltgateMetricsAbsent for a job that never existed
    interval: 1m
    input_series:
      - {series: 'up{job="other"}', values: 1x20}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="HaltgateMetricsAbsent",alertstate="firing"})', eval_time: 20m, exp_samples: [{labels: '{}', value: 1}]}
  # One node of `good` is ready.
  - name: HaltgateNoVerdicts
    interval: 1m
    input_series:
      - {series: 'haltgate_ready{instance="1",cluster="bad"}', values: 0x9}
      - {series: 'haltgate_ready{instance="2",cluster="bad"}', values: _x9}
      - {series: 'up{job="haltgate",instance="2",cluster="bad"}', values: 0x9}
      - {series: 'haltgate_ready{instance="1",cluster="good"}', values: 0x9}
      - {series: 'haltgate_ready{instance="2",cluster="good"}', values: 1x9}
      - {series: 'up{job="haltgate",instance="2",cluster="good"}', values: 1x9}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateNoVerdicts",alertstate="firing"})', eval_time: 5m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  # In `bad`, 1% of the calls fail. In `good`, 0.5% do.
  - name: HaltgateCallsUnanswered
    interval: 1m
    input_series:
      - {series: 'haltgate_verdict_seconds_count{cluster="bad"}', values: 0+1000x90}
      - {series: 'haltgate_unanswered_calls_total{counted_by="client",cluster="bad"}', values: 0+10x90}
      - {series: 'haltgate_verdict_seconds_count{cluster="good"}', values: 0+1000x90}
      - {series: 'haltgate_unanswered_calls_total{counted_by="client",cluster="good"}', values: 0+5x90}
      - {series: 'haltgate_verdict_seconds_count{cluster="worse-now"}', values: 0+1000x90}
      - {series: 'haltgate_unanswered_calls_total{counted_by="client",cluster="worse-now"}', values: 0+5x80 410+10x9}
      - {series: 'haltgate_verdict_seconds_count{cluster="better-now"}', values: 0+1000x90}
      - {series: 'haltgate_unanswered_calls_total{counted_by="client",cluster="better-now"}', values: 0+10x80 805+5x9}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateCallsUnanswered",alertstate="firing"})', eval_time: 90m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  # Of 100 calls, 85 receive a verdict. The others cause 1,200 failed attempts.
  - name: availability counts calls and refusals, but not attempts
    interval: 1m
    input_series:
      - {series: 'haltgate_verdict_seconds_count', values: 0+85x5}
      - {series: 'haltgate_unanswered_calls_total{counted_by="client"}', values: 0+10x5}
      - {series: 'haltgate_unanswered_calls_total{counted_by="node"}', values: 0+5x5}
      - {series: 'haltgate_unavailable_total{reason="no_leader"}', values: 0+1200x5}
    promql_expr_test:
      - {expr: 'round(100 * cluster:haltgate_answered:ratio_rate2m)', eval_time: 5m, exp_samples: [{labels: '{}', value: 85}]}
      - {expr: 'round(100 * cluster:haltgate_answered:ratio_rate1h)', eval_time: 5m, exp_samples: [{labels: '{}', value: 85}]}
      - {expr: 'round(100 * cluster:haltgate_answered:ratio_rate1d)', eval_time: 5m, exp_samples: [{labels: '{}', value: 85}]}
  - name: HaltgateVerdictsTooLate
    interval: 1m
    input_series:
      - {series: 'haltgate_verdict_seconds_bucket{le="0.5",cluster="bad"}', values: 0+68x15}
      - {series: 'haltgate_verdict_seconds_bucket{le="1",cluster="bad"}', values: 0+70x15}
      - {series: 'haltgate_verdict_seconds_bucket{le="+Inf",cluster="bad"}', values: 0+70x15}
      - {series: 'haltgate_verdict_seconds_count{cluster="bad"}', values: 0+70x15}
      - {series: 'haltgate_verdict_seconds_bucket{le="0.5",cluster="good"}', values: 0+70x15}
      - {series: 'haltgate_verdict_seconds_bucket{le="1",cluster="good"}', values: 0+70x15}
      - {series: 'haltgate_verdict_seconds_bucket{le="+Inf",cluster="good"}', values: 0+70x15}
      - {series: 'haltgate_verdict_seconds_count{cluster="good"}', values: 0+70x15}
      - {series: 'haltgate_verdict_seconds_bucket{le="0.5",cluster="idle"}', values: 0+1x15}
      - {series: 'haltgate_verdict_seconds_bucket{le="1",cluster="idle"}', values: 0+50x15}
      - {series: 'haltgate_verdict_seconds_bucket{le="+Inf",cluster="idle"}', values: 0+50x15}
      - {series: 'haltgate_verdict_seconds_count{cluster="idle"}', values: 0+50x15}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateVerdictsTooLate",alertstate="firing"})', eval_time: 15m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  # `good` is also slow, but it has only 50 calls per minute.
  - name: HaltgateVerdictsSlow
    interval: 1m
    input_series:
      - {series: 'haltgate_verdict_seconds_bucket{le="0.025",cluster="bad"}', values: 0+68x45}
      - {series: 'haltgate_verdict_seconds_bucket{le="0.05",cluster="bad"}', values: 0+70x45}
      - {series: 'haltgate_verdict_seconds_bucket{le="+Inf",cluster="bad"}', values: 0+70x45}
      - {series: 'haltgate_verdict_seconds_count{cluster="bad"}', values: 0+70x45}
      - {series: 'haltgate_verdict_seconds_bucket{le="0.025",cluster="good"}', values: 0+1x45}
      - {series: 'haltgate_verdict_seconds_bucket{le="0.05",cluster="good"}', values: 0+50x45}
      - {series: 'haltgate_verdict_seconds_bucket{le="+Inf",cluster="good"}', values: 0+50x45}
      - {series: 'haltgate_verdict_seconds_count{cluster="good"}', values: 0+50x45}
      - {series: 'haltgate_verdict_seconds_bucket{le="0.025",cluster="quick"}', values: 0+70x45}
      - {series: 'haltgate_verdict_seconds_bucket{le="0.05",cluster="quick"}', values: 0+70x45}
      - {series: 'haltgate_verdict_seconds_bucket{le="+Inf",cluster="quick"}', values: 0+70x45}
      - {series: 'haltgate_verdict_seconds_count{cluster="quick"}', values: 0+70x45}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateVerdictsSlow",alertstate="firing"})', eval_time: 45m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  # `good` has a p90 just below 1 s. `idle` also waits, but it has only 50 requests per minute.
  - name: HaltgateRequestsQueued
    interval: 1m
    input_series:
      - {series: 'haltgate_queue_wait_seconds_bucket{le="0.5",cluster="bad"}', values: 0+0x15}
      - {series: 'haltgate_queue_wait_seconds_bucket{le="1",cluster="bad"}', values: 0+62x15}
      - {series: 'haltgate_queue_wait_seconds_bucket{le="2.5",cluster="bad"}', values: 0+70x15}
      - {series: 'haltgate_queue_wait_seconds_bucket{le="+Inf",cluster="bad"}', values: 0+70x15}
      - {series: 'haltgate_queue_wait_seconds_count{cluster="bad"}', values: 0+70x15}
      - {series: 'haltgate_queue_wait_seconds_bucket{le="0.5",cluster="good"}', values: 0+0x15}
      - {series: 'haltgate_queue_wait_seconds_bucket{le="1",cluster="good"}', values: 0+64x15}
      - {series: 'haltgate_queue_wait_seconds_bucket{le="2.5",cluster="good"}', values: 0+70x15}
      - {series: 'haltgate_queue_wait_seconds_bucket{le="+Inf",cluster="good"}', values: 0+70x15}
      - {series: 'haltgate_queue_wait_seconds_count{cluster="good"}', values: 0+70x15}
      - {series: 'haltgate_queue_wait_seconds_bucket{le="0.5",cluster="idle"}', values: 0+0x15}
      - {series: 'haltgate_queue_wait_seconds_bucket{le="1",cluster="idle"}', values: 0+1x15}
      - {series: 'haltgate_queue_wait_seconds_bucket{le="2.5",cluster="idle"}', values: 0+50x15}
      - {series: 'haltgate_queue_wait_seconds_bucket{le="+Inf",cluster="idle"}', values: 0+50x15}
      - {series: 'haltgate_queue_wait_seconds_count{cluster="idle"}', values: 0+50x15}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateRequestsQueued",alertstate="firing"})', eval_time: 15m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  # `bad` has eight calls per minute. `idle` is also slow, but it has only four.
  - name: HaltgateModelProxySlow
    interval: 1m
    input_series:
      - {series: 'haltgate_proxy_verdict_duration_seconds_bucket{le="0.25",cluster="bad"}', values: 0+4x25}
      - {series: 'haltgate_proxy_verdict_duration_seconds_bucket{le="0.5",cluster="bad"}', values: 0+8x25}
      - {series: 'haltgate_proxy_verdict_duration_seconds_bucket{le="+Inf",cluster="bad"}', values: 0+8x25}
      - {series: 'haltgate_proxy_verdict_duration_seconds_count{cluster="bad"}', values: 0+8x25}
      - {series: 'haltgate_proxy_verdict_duration_seconds_bucket{le="0.25",cluster="good"}', values: 0+8x25}
      - {series: 'haltgate_proxy_verdict_duration_seconds_bucket{le="0.5",cluster="good"}', values: 0+8x25}
      - {series: 'haltgate_proxy_verdict_duration_seconds_bucket{le="+Inf",cluster="good"}', values: 0+8x25}
      - {series: 'haltgate_proxy_verdict_duration_seconds_count{cluster="good"}', values: 0+8x25}
      - {series: 'haltgate_proxy_verdict_duration_seconds_bucket{le="0.25",cluster="idle"}', values: 0+2x25}
      - {series: 'haltgate_proxy_verdict_duration_seconds_bucket{le="0.5",cluster="idle"}', values: 0+4x25}
      - {series: 'haltgate_proxy_verdict_duration_seconds_bucket{le="+Inf",cluster="idle"}', values: 0+4x25}
      - {series: 'haltgate_proxy_verdict_duration_seconds_count{cluster="idle"}', values: 0+4x25}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateModelProxySlow",alertstate="firing"})', eval_time: 25m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  # `bad` has eight calls per minute. `idle` is also slow, but it has only four.
  - name: HaltgateMcpProxySlow
    interval: 1m
    input_series:
      - {series: 'haltgate_mcp_verdict_duration_seconds_bucket{le="0.25",cluster="bad"}', values: 0+4x25}
      - {series: 'haltgate_mcp_verdict_duration_seconds_bucket{le="0.5",cluster="bad"}', values: 0+8x25}
      - {series: 'haltgate_mcp_verdict_duration_seconds_bucket{le="+Inf",cluster="bad"}', values: 0+8x25}
      - {series: 'haltgate_mcp_verdict_duration_seconds_count{cluster="bad"}', values: 0+8x25}
      - {series: 'haltgate_mcp_verdict_duration_seconds_bucket{le="0.25",cluster="good"}', values: 0+8x25}
      - {series: 'haltgate_mcp_verdict_duration_seconds_bucket{le="0.5",cluster="good"}', values: 0+8x25}
      - {series: 'haltgate_mcp_verdict_duration_seconds_bucket{le="+Inf",cluster="good"}', values: 0+8x25}
      - {series: 'haltgate_mcp_verdict_duration_seconds_count{cluster="good"}', values: 0+8x25}
      - {series: 'haltgate_mcp_verdict_duration_seconds_bucket{le="0.25",cluster="idle"}', values: 0+2x25}
      - {series: 'haltgate_mcp_verdict_duration_seconds_bucket{le="0.5",cluster="idle"}', values: 0+4x25}
      - {series: 'haltgate_mcp_verdict_duration_seconds_bucket{le="+Inf",cluster="idle"}', values: 0+4x25}
      - {series: 'haltgate_mcp_verdict_duration_seconds_count{cluster="idle"}', values: 0+4x25}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateMcpProxySlow",alertstate="firing"})', eval_time: 25m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  # The leader changes nine times in `bad` and seven times in `good`.
  - name: HaltgateFrequentLeaderChanges
    interval: 1m
    input_series:
      - {series: 'haltgate_raft_leader_changes_total{cluster="bad"}', values: 0x10 1+1x8 9x10}
      - {series: 'haltgate_raft_leader_changes_total{cluster="good"}', values: 0x10 1+1x6 7x12}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateFrequentLeaderChanges",alertstate="firing"})', eval_time: 30m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  - name: HaltgateNodeDown
    interval: 1m
    input_series:
      - {series: 'up{job="haltgate",cluster="bad"}', values: 0x9}
      - {series: 'up{job="haltgate",cluster="good"}', values: 1 0 1x7}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateNodeDown",alertstate="firing"})', eval_time: 5m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  # The node in `good` is not ready because its emergency stop is engaged.
  - name: HaltgateNodeNotReady
    interval: 1m
    input_series:
      - {series: 'haltgate_ready{instance="1",cluster="bad"}', values: 0x9}
      - {series: 'haltgate_emergency_stop{instance="1",cluster="bad"}', values: 0x9}
      - {series: 'haltgate_ready{instance="1",cluster="good"}', values: 0x9}
      - {series: 'haltgate_emergency_stop{instance="1",cluster="good"}', values: 1x9}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateNodeNotReady",alertstate="firing"})', eval_time: 5m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  # The third node of `good` recovers before the alert fires.
  - name: HaltgateQuorumAtRisk
    interval: 1m
    input_series:
      - {series: 'haltgate_raft_has_leader{instance="1",cluster="bad"}', values: 1x20}
      - {series: 'haltgate_raft_has_leader{instance="2",cluster="bad"}', values: 1x20}
      - {series: 'haltgate_raft_has_leader{instance="3",cluster="bad"}', values: 0x20}
      - {series: 'haltgate_raft_members{kind="voter",instance="1",cluster="bad"}', values: 3x20}
      - {series: 'haltgate_raft_has_leader{instance="1",cluster="good"}', values: 1x20}
      - {series: 'haltgate_raft_has_leader{instance="2",cluster="good"}', values: 1x20}
      - {series: 'haltgate_raft_has_leader{instance="3",cluster="good"}', values: 0x9 1x10}
      - {series: 'haltgate_raft_members{kind="voter",instance="1",cluster="good"}', values: 3x20}
      - {series: 'haltgate_raft_has_leader{cluster="worse"}', values: 1x20}
      - {series: 'haltgate_raft_members{kind="voter",cluster="worse"}', values: 3x20}
      - {series: 'haltgate_raft_has_leader{cluster="small"}', values: 1x20}
      - {series: 'haltgate_raft_members{kind="voter",cluster="small"}', values: 2x20}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateQuorumAtRisk",alertstate="firing"})', eval_time: 20m, exp_samples: [{labels: '{cluster="bad"}', value: 1}, {labels: '{cluster="worse"}', value: 1}]}
  - name: HaltgateNodeDiverged
    interval: 1m
    input_series:
      - {series: 'haltgate_out_of_service{reason="diverged",cluster="bad"}', values: 1x9}
      - {series: 'haltgate_out_of_service{reason="removed",cluster="good"}', values: 1x9}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateNodeDiverged",alertstate="firing"})', eval_time: 5m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  # The third node of `good` is down, but it is still a scrape target.
  - name: HaltgateNodeMetricsAbsent
    interval: 1m
    input_series:
      - {series: 'haltgate_raft_members{kind="voter",cluster="bad"}', values: 3x20}
      - {series: 'up{job="haltgate",instance="1",cluster="bad"}', values: 1x20}
      - {series: 'up{job="haltgate",instance="2",cluster="bad"}', values: 1x20}
      - {series: 'up{job="haltgate",instance="3",cluster="bad"}', values: _x20}
      - {series: 'haltgate_raft_members{kind="voter",cluster="good"}', values: 3x20}
      - {series: 'up{job="haltgate",instance="1",cluster="good"}', values: 1x20}
      - {series: 'up{job="haltgate",instance="2",cluster="good"}', values: 1x20}
      - {series: 'up{job="haltgate",instance="3",cluster="good"}', values: 0x20}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateNodeMetricsAbsent",alertstate="firing"})', eval_time: 20m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  # Node 2 of `bad` hangs before the halt. In `good`, node 3 is new and node 4 has another cluster's
  # data.
  - name: HaltgateHaltNotConfirmed
    interval: 1m
    input_series:
      - {series: 'haltgate_ready{instance="1",cluster="bad"}', values: 1x10}
      - {series: 'haltgate_halt_epoch{instance="1",cluster="bad"}', values: 4x5 5x5}
      - {series: 'haltgate_halt_epoch{instance="2",cluster="bad"}', values: 4x3 _x7}
      - {series: 'up{job="haltgate",instance="2",cluster="bad"}', values: 1x3 0x7}
      - {series: 'haltgate_ready{instance="1",cluster="good"}', values: 1x10}
      - {series: 'haltgate_halt_epoch{instance="1",cluster="good"}', values: 4x5 5x5}
      - {series: 'haltgate_halt_epoch{instance="2",cluster="good"}', values: 4x6 5x4}
      - {series: 'up{job="haltgate",instance="2",cluster="good"}', values: 1x10}
      - {series: 'haltgate_ready{instance="3",cluster="good"}', values: 0x10}
      - {series: 'haltgate_halt_epoch{instance="3",cluster="good"}', values: 0x10}
      - {series: 'up{job="haltgate",instance="3",cluster="good"}', values: 1x10}
      - {series: 'haltgate_ready{instance="4",cluster="good"}', values: 0x10}
      - {series: 'haltgate_halt_epoch{instance="4",cluster="good"}', values: 9x10}
      - {series: 'up{job="haltgate",instance="4",cluster="good"}', values: 1x10}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateHaltNotConfirmed",alertstate="firing"})', eval_time: 10m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  - name: HaltgateHaltSlow
    interval: 1m
    input_series:
      - {series: 'haltgate_halt_confirm_seconds_count{cluster="bad"}', values: 0x10 1x20}
      - {series: 'haltgate_halt_confirm_seconds_bucket{le="2.5",cluster="bad"}', values: 0x30}
      - {series: 'haltgate_halt_confirm_seconds_count{cluster="good"}', values: 0x10 1x20}
      - {series: 'haltgate_halt_confirm_seconds_bucket{le="2.5",cluster="good"}', values: 0x10 1x20}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateHaltSlow",alertstate="firing"})', eval_time: 30m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  - name: HaltgateCallsHalted
    interval: 1m
    input_series:
      - {series: 'haltgate_verdicts_total{verdict="DENY",reason="run_halted",cluster="bad"}', values: 0+1x10}
      - {series: 'haltgate_verdicts_total{verdict="DENY",reason="run_halted",cluster="good"}', values: 0x10}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateCallsHalted",alertstate="firing"})', eval_time: 10m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  - name: HaltgateApprovalsUnanswered
    interval: 1m
    input_series:
      - {series: 'haltgate_approvals_oldest_seconds{cluster="bad"}', values: 181x9}
      - {series: 'haltgate_approvals_oldest_seconds{cluster="good"}', values: 180x9}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateApprovalsUnanswered",alertstate="firing"})', eval_time: 5m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  - name: HaltgateChannelFails
    interval: 1m
    input_series:
      - {series: 'haltgate_channel_failing_seconds{cluster="bad",channel="on-call"}', values: 121x9}
      - {series: 'haltgate_channel_failing_seconds{cluster="good",channel="on-call"}', values: 120x9}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateChannelFails",alertstate="firing"})', eval_time: 4m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  - name: HaltgateEmergencyStop
    interval: 1m
    input_series:
      - {series: 'haltgate_emergency_stop{cluster="bad"}', values: 1x9}
      - {series: 'haltgate_emergency_stop{cluster="good"}', values: 0x9}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateEmergencyStop",alertstate="firing"})', eval_time: 5m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  - name: HaltgateDiskFull
    interval: 1m
    input_series:
      - {series: 'haltgate_disk_space_low{cluster="bad"}', values: 1x9}
      - {series: 'haltgate_disk_space_low{cluster="good"}', values: 0x9}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateDiskFull",alertstate="firing"})', eval_time: 5m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  - name: HaltgateDiskNearlyFull
    interval: 1m
    input_series:
      - {series: 'haltgate_disk_free_bytes{cluster="bad"}', values: 2900x20}
      - {series: 'haltgate_disk_min_free_bytes{cluster="bad"}', values: 2000x20}
      - {series: 'haltgate_disk_free_bytes{cluster="good"}', values: 3100x20}
      - {series: 'haltgate_disk_min_free_bytes{cluster="good"}', values: 2000x20}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateDiskNearlyFull",alertstate="firing"})', eval_time: 15m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  - name: HaltgateLimitNearlyReached
    interval: 1m
    input_series:
      - {series: 'haltgate_limit_used_ratio{limit="connections",cluster="bad"}', values: 0.75x20}
      - {series: 'haltgate_limit_used_ratio{limit="connections",cluster="good"}', values: 0.65x20}
      - {series: 'haltgate_limit_used_ratio{limit="connections",cluster="burst"}', values: 0.3x14 1x5}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateLimitNearlyReached",alertstate="firing"})', eval_time: 20m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  - name: HaltgateProxyLimitNearlyReached
    interval: 1m
    input_series:
      - {series: 'haltgate_proxy_limit_used{limit="connections",cluster="bad"}', values: 75x20}
      - {series: 'haltgate_proxy_limit_used{limit="connections",cluster="good"}', values: 65x20}
      - {series: 'haltgate_proxy_limit_capacity{limit="connections",cluster="bad"}', values: 100x20}
      - {series: 'haltgate_proxy_limit_capacity{limit="connections",cluster="good"}', values: 100x20}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateProxyLimitNearlyReached",alertstate="firing"})', eval_time: 20m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  - name: HaltgateLimitRefusesRequests
    interval: 1m
    input_series:
      - {series: 'haltgate_rate_limited_total{limit="disk",cluster="bad"}', values: 0+5x20}
      - {series: 'haltgate_rate_limited_total{limit="disk",cluster="burst"}', values: 0x16 900+900x3}
      - {series: 'haltgate_rate_limited_total{limit="calls",cluster="good"}', values: 0+500x20}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateLimitRefusesRequests",alertstate="firing"})', eval_time: 20m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  - name: HaltgateApiKeysExpiring
    interval: 1m
    input_series:
      - {series: 'haltgate_api_keys_expiring{cluster="bad"}', values: 1x10}
      - {series: 'haltgate_api_keys_expiring{cluster="good"}', values: 0x10}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateApiKeysExpiring",alertstate="firing"})', eval_time: 10m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  # In `good`, one user has also used up a personal balance.
  - name: HaltgateBudgetNearlyEmpty
    interval: 1m
    input_series:
      - {series: 'haltgate_budget_at_risk_ratio{cluster="bad"}', values: 0.91x5}
      - {series: 'haltgate_budget_at_risk_ratio{cluster="good"}', values: 0.89x5}
      - {series: 'haltgate_budget_used_ratio{cluster="good"}', values: 1x5}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateBudgetNearlyEmpty",alertstate="firing"})', eval_time: 5m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  - name: HaltgateWritesStall
    interval: 1m
    input_series:
      - {series: 'haltgate_storage_stalled{database="state",cluster="bad"}', values: 0x10 1x3 0x9}
      - {series: 'haltgate_storage_stalled{database="state",cluster="good"}', values: 0x10 1x1 0x11}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateWritesStall",alertstate="firing"})', eval_time: 20m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  # An old failure does not fire the alert again.
  - name: HaltgateSnapshotsFail
    interval: 1m
    input_series:
      - {series: 'haltgate_snapshot_failures{cluster="bad"}', values: 0x10 1x50}
      - {series: 'haltgate_snapshot_failures{cluster="good"}', values: 1x60}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateSnapshotsFail",alertstate="firing"})', eval_time: 1h, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  # `good` signs each entry about a minute after it is written.
  - name: HaltgateAuditLogUnsigned
    interval: 1m
    input_series:
      - {series: 'haltgate_audit_sequence{cluster="bad"}', values: 0+50x30}
      - {series: 'haltgate_audit_sealed_sequence{cluster="bad"}', values: 0+50x5 250x25}
      - {series: 'haltgate_audit_sequence{cluster="good"}', values: 0+50x30}
      - {series: 'haltgate_audit_sealed_sequence{cluster="good"}', values: -60+50x30}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateAuditLogUnsigned",alertstate="firing"})', eval_time: 30m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  - name: HaltgateHandshakesFail
    interval: 1m
    input_series:
      - {series: 'haltgate_handshake_failures_total{port="clients",reason="tls",cluster="bad"}', values: 0+65x20}
      - {series: 'haltgate_handshake_failures_total{port="clients",reason="tls",cluster="good"}', values: 0+55x20}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateHandshakesFail",alertstate="firing"})', eval_time: 20m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  - name: HaltgateIdentitiesRefused
    interval: 1m
    input_series:
      - {series: 'haltgate_auth_failures_total{reason="key",cluster="bad"}', values: 0+65x20}
      - {series: 'haltgate_auth_failures_total{reason="key",cluster="good"}', values: 0+55x20}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateIdentitiesRefused",alertstate="firing"})', eval_time: 20m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  - name: HaltgateClockWrong
    interval: 1m
    input_series:
      - {series: 'haltgate_clock_skew_seconds{cluster="bad"}', values: -1.1x9}
      - {series: 'haltgate_clock_skew_seconds{cluster="good"}', values: -0.9x9}
      - {series: 'haltgate_clock_skew_seconds{instance="2",cluster="bad"}', values: 1.1x9}
      - {series: 'haltgate_clock_skew_seconds{instance="2",cluster="good"}', values: 0.9x9}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateClockWrong",alertstate="firing"})', eval_time: 5m, exp_samples: [{labels: '{cluster="bad"}', value: 2}]}
  - name: HaltgateLogTimeAhead
    interval: 1m
    input_series:
      - {series: 'haltgate_log_time_ahead_seconds{cluster="bad"}', values: 5.5x10}
      - {series: 'haltgate_log_time_ahead_seconds{cluster="good"}', values: 5x10}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateLogTimeAhead",alertstate="firing"})', eval_time: 10m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  - name: HaltgateCircuitsTrip
    interval: 1m
    input_series:
      - {series: 'haltgate_circuit_trips_total{cluster="bad"}', values: 0x10 21x10}
      - {series: 'haltgate_circuit_trips_total{cluster="good"}', values: 0x10 18x10}
      - {series: 'haltgate_circuit_trips_total{cluster="fleet"}', values: 0x10 400x10}
      - {series: 'haltgate_verdict_seconds_count{cluster="bad"}', values: 0+1000x20}
      - {series: 'haltgate_verdict_seconds_count{cluster="good"}', values: 0+100x20}
      - {series: 'haltgate_verdict_seconds_count{cluster="fleet"}', values: 0+30000x20}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateCircuitsTrip",alertstate="firing"})', eval_time: 20m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  - name: HaltgateCostsNotBooked
    interval: 1m
    input_series:
      - {series: 'haltgate_uncharged_usd_total{cluster="bad"}', values: 0x10 0.01x20}
      - {series: 'haltgate_uncharged_usd_total{cluster="good"}', values: 40x30}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateCostsNotBooked",alertstate="firing"})', eval_time: 30m, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
  - name: HaltgateCallsNotReported
    interval: 1m
    input_series:
      - {series: 'haltgate_holds_expired_total{cluster="bad"}', values: 0x30 21x30}
      - {series: 'haltgate_holds_settled_total{cluster="bad"}', values: 0x30 20x30}
      - {series: 'haltgate_holds_expired_total{cluster="good"}', values: 0x30 21x30}
      - {series: 'haltgate_holds_settled_total{cluster="good"}', values: 0+50x60}
      - {series: 'haltgate_holds_expired_total{cluster="idle"}', values: 0x30 19x30}
      - {series: 'haltgate_holds_settled_total{cluster="idle"}', values: 0x60}
    promql_expr_test:
      - {expr: 'count by (cluster) (ALERTS{alertname="HaltgateCallsNotReported",alertstate="firing"})', eval_time: 1h, exp_samples: [{labels: '{cluster="bad"}', value: 1}]}
