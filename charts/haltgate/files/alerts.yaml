# Recording rules and alerts for Haltgate. docs/operations/monitoring.md explains how to use them.
#
# Name the nodes' scrape job `haltgate`, scrape the proxies in another job, and scrape every 15 to
# 30 seconds. If one Prometheus server monitors several clusters, add a `cluster` label to their
# targets. Every rule must keep that label.
#
# The severity `page` needs an immediate response, and `ticket` can wait for working hours. Each
# `runbook_url` points to Prometheus itself, which serves the runbooks if it is started with
# `--web.user-assets` set to the directory `docs`. An alert needs an absolute link, and the
# documentation has no public address.
groups:
  # Service level objectives: 99.95% of calls receive a verdict, and 99% receive it within 25 ms. A
  # denial is a verdict. A call that a limit refuses is a failure, and its retries are not counted.
  - name: haltgate-slo
    rules:
      - record: cluster:haltgate_answered:ratio_rate2m
        expr: |
          sum by (cluster) (rate(haltgate_verdict_seconds_count[2m]))
          / sum by (cluster) (rate(haltgate_verdict_seconds_count[2m]) or rate(haltgate_unanswered_calls_total[2m]))
      - record: cluster:haltgate_answered:ratio_rate1h
        expr: |
          sum by (cluster) (rate(haltgate_verdict_seconds_count[1h]))
          / sum by (cluster) (rate(haltgate_verdict_seconds_count[1h]) or rate(haltgate_unanswered_calls_total[1h]))
      - record: cluster:haltgate_answered:ratio_rate1d
        expr: |
          sum by (cluster) (rate(haltgate_verdict_seconds_count[1d]))
          / sum by (cluster) (rate(haltgate_verdict_seconds_count[1d]) or rate(haltgate_unanswered_calls_total[1d]))
      # Latency covers all calls: gRPC, streams, the HTTP API, the hooks and both proxies.
      - record: cluster:haltgate_verdict_seconds:rate5m
        expr: sum by (cluster) (rate(haltgate_verdict_seconds_count[5m]))
      - record: cluster:haltgate_verdict_seconds:p99_rate5m
        expr: histogram_quantile(0.99, sum by (cluster, le) (rate(haltgate_verdict_seconds_bucket[5m])))

  - name: haltgate-verdicts
    rules:
      # A node that cannot be scraped is treated as not ready.
      - alert: HaltgateNoVerdicts
        expr: max by (cluster) (haltgate_ready or 0 * up{job="haltgate"}) == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: No Haltgate node is ready, so all guarded tool calls are blocked.
          runbook_url: "{{ $externalURL }}/user/runbooks/no-verdicts.md"
      # A burn rate of 14.4 uses up the monthly error budget in two days. The short window resolves
      # the alert soon after the outage ends.
      - alert: HaltgateCallsUnanswered
        expr: cluster:haltgate_answered:ratio_rate1h < 1 - 14.4 * 0.0005 and cluster:haltgate_answered:ratio_rate2m < 1 - 14.4 * 0.0005
        for: 3m
        labels: {severity: page}
        annotations:
          summary: >-
            Only {{ $value | humanizePercentage }} of the calls in the last hour received a verdict.
          runbook_url: "{{ $externalURL }}/user/runbooks/no-verdicts.md"
      # A burn rate of 3 uses up the monthly error budget in ten days. `for` is longer than the
      # short window, so that a single bad minute does not fire the alert.
      - alert: HaltgateCallsOftenUnanswered
        expr: cluster:haltgate_answered:ratio_rate1d < 1 - 3 * 0.0005 and cluster:haltgate_answered:ratio_rate1h < 1 - 3 * 0.0005
        for: 90m
        labels: {severity: ticket}
        annotations:
          summary: >-
            Calls fail intermittently. Only {{ $value | humanizePercentage }} of the calls in the
            last day received a verdict.
          runbook_url: "{{ $externalURL }}/user/runbooks/no-verdicts.md"
      # The latency alerts require more than one call per second, because with less traffic a
      # single slow call would determine the percentile.
      - alert: HaltgateVerdictsTooLate
        expr: cluster:haltgate_verdict_seconds:p99_rate5m > 0.5 and cluster:haltgate_verdict_seconds:rate5m > 1
        for: 5m
        labels: {severity: page}
        annotations:
          summary: >-
            The p99 verdict latency is {{ $value | humanizeDuration }}, so agents are delayed.
          runbook_url: "{{ $externalURL }}/user/runbooks/slow.md"
      - alert: HaltgateVerdictsSlow
        expr: cluster:haltgate_verdict_seconds:p99_rate5m > 0.025 and cluster:haltgate_verdict_seconds:rate5m > 1
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: >-
            The p99 verdict latency is {{ $value | humanizeDuration }}, which exceeds the objective
            of 25 ms.
          runbook_url: "{{ $externalURL }}/user/runbooks/slow.md"
      - alert: HaltgateRequestsQueued
        expr: |
          histogram_quantile(0.9, sum by (cluster, instance, le) (rate(haltgate_queue_wait_seconds_bucket[5m]))) > 1
          and sum by (cluster, instance) (rate(haltgate_queue_wait_seconds_count[5m])) > 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: >-
            Node {{ $labels.instance }} is overloaded. The p90 wait in its queue is
            {{ $value | humanizeDuration }}.
          runbook_url: "{{ $externalURL }}/user/runbooks/slow.md"
      # The proxies measure the round trip, so these alerts also detect a slow network or an
      # overloaded proxy. A proxy has less traffic than a cluster, so they require less traffic but
      # a longer time.
      - alert: HaltgateModelProxySlow
        expr: |
          histogram_quantile(0.99, sum by (cluster, instance, le) (rate(haltgate_proxy_verdict_duration_seconds_bucket[5m]))) > 0.25
          and sum by (cluster, instance) (rate(haltgate_proxy_verdict_duration_seconds_count[5m])) > 0.1
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: >-
            The p99 verdict latency at the LLM proxy {{ $labels.instance }} is
            {{ $value | humanizeDuration }}.
          runbook_url: "{{ $externalURL }}/user/runbooks/slow.md"
      - alert: HaltgateMcpProxySlow
        expr: |
          histogram_quantile(0.99, sum by (cluster, instance, le) (rate(haltgate_mcp_verdict_duration_seconds_bucket[5m]))) > 0.25
          and sum by (cluster, instance) (rate(haltgate_mcp_verdict_duration_seconds_count[5m])) > 0.1
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: >-
            The p99 verdict latency at the MCP proxy {{ $labels.instance }} is
            {{ $value | humanizeDuration }}.
          runbook_url: "{{ $externalURL }}/user/runbooks/slow.md"
      # A rolling restart of five nodes causes at most five leader changes.
      - alert: HaltgateFrequentLeaderChanges
        expr: max by (cluster) (increase(haltgate_raft_leader_changes_total[30m])) > 8
        labels: {severity: ticket}
        annotations:
          summary: >-
            The leader changed about {{ printf "%.0f" $value }} times in 30 minutes. Each change
            delays calls.
          runbook_url: "{{ $externalURL }}/user/runbooks/slow.md"

  - name: haltgate-nodes
    rules:
      - alert: HaltgateNodeDown
        expr: up{job="haltgate"} == 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: Node {{ $labels.instance }} is unreachable.
          runbook_url: "{{ $externalURL }}/user/runbooks/node-down.md"
      # Emergency stops and low disk space are excluded because they have their own alerts.
      - alert: HaltgateNodeNotReady
        expr: haltgate_ready == 0 unless haltgate_emergency_stop == 1 unless haltgate_disk_space_low == 1
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: Node {{ $labels.instance }} is running but is not ready to decide calls.
          runbook_url: "{{ $externalURL }}/user/runbooks/node-down.md"
      # Fires when two of three voters, or three of five, are left. Clusters with fewer than three
      # voters are excluded because they never tolerate a failure.
      - alert: HaltgateQuorumAtRisk
        expr: |
          (sum by (cluster) (haltgate_raft_has_leader) > 0) <= floor(max by (cluster) (haltgate_raft_members{kind="voter"}) / 2) + 1
          and max by (cluster) (haltgate_raft_members{kind="voter"}) > 2
        for: 15m
        labels: {severity: page}
        annotations:
          summary: Only {{ $value }} nodes are up. One more failure will lose quorum.
          runbook_url: "{{ $externalURL }}/user/runbooks/node-down.md"
      # A removed node is also out of service, but that is intentional.
      - alert: HaltgateNodeDiverged
        expr: haltgate_out_of_service{reason!="removed"} == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: >-
            Node {{ $labels.instance }} is out of service because its data is inconsistent with the
            cluster ({{ $labels.reason }}).
          runbook_url: "{{ $externalURL }}/user/runbooks/diverged.md"
      - alert: HaltgateLearnerNotPromoted
        expr: max by (cluster) (haltgate_raft_members{kind="learner"}) > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: A node joined more than an hour ago and is still a learner.
          runbook_url: "{{ $externalURL }}/user/runbooks/members.md"
      - alert: HaltgateVersionsDiffer
        expr: count by (cluster) (count by (cluster, version) (haltgate_build_info)) > 1
        for: 1d
        labels: {severity: ticket}
        annotations:
          summary: Nodes have been running different versions for a day. Finish the upgrade.
          runbook_url: "{{ $externalURL }}/user/runbooks/members.md"
      # `absent` alone would miss a cluster that disappears while another one is still scraped.
      - alert: HaltgateMetricsAbsent
        expr: |
          (group by (cluster) (last_over_time(up{job="haltgate"}[1d])) unless group by (cluster) (up{job="haltgate"}))
          or on () group by (cluster) (absent(up{job="haltgate"}))
        for: 10m
        labels: {severity: page}
        annotations:
          summary: Prometheus has no targets for this cluster, so no other alert can fire for it.
          runbook_url: "{{ $externalURL }}/user/runbooks/metrics-absent.md"
      - alert: HaltgateNodeMetricsAbsent
        expr: max by (cluster) (sum by (cluster, instance) (haltgate_raft_members)) > count by (cluster) (up{job="haltgate"})
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: The cluster has {{ $value }} members, but Prometheus does not scrape all of them.
          runbook_url: "{{ $externalURL }}/user/runbooks/metrics-absent.md"

  - name: haltgate-limits
    rules:
      # A node starts to refuse its heaviest tenant at about 85%. The average and the `for` delay
      # filter out the burst when a fleet starts or reconnects.
      - alert: HaltgateLimitNearlyReached
        expr: max by (cluster, limit) (avg_over_time(haltgate_limit_used_ratio[5m])) > 0.7
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: >-
            A node uses {{ $value | humanizePercentage }} of its limit `{{ $labels.limit }}`.
          runbook_url: "{{ $externalURL }}/user/runbooks/limits.md"
      - alert: HaltgateProxyLimitNearlyReached
        expr: max by (cluster, limit) (avg_over_time(haltgate_proxy_limit_used[5m]) / haltgate_proxy_limit_capacity) > 0.7
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: >-
            An LLM proxy uses {{ $value | humanizePercentage }} of its limit `{{ $labels.limit }}`.
          runbook_url: "{{ $externalURL }}/user/runbooks/limits.md"
      # This also covers clients that exit before they can report their unanswered calls. The
      # excluded limits slow down a single client, and say nothing about capacity.
      - alert: HaltgateLimitRefusesRequests
        expr: sum by (cluster, limit) (rate(haltgate_rate_limited_total{limit!~"calls|admin|admin_stop|bytes|unknown_keys"}[2m])) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: >-
            The limit `{{ $labels.limit }}` has been refusing requests for ten minutes.
          runbook_url: "{{ $externalURL }}/user/runbooks/limits.md"

  - name: haltgate-halts
    rules:
      # The number of kill switch changes that a node has not applied. For an unreachable node, the
      # last known epoch is used, because the node may have hung before it received the halt. A node
      # that reports that it is not ready is excluded: it decides no calls, and its epoch may belong
      # to another cluster.
      - record: haltgate_halt_lag_epochs
        expr: |
          max by (cluster) (haltgate_halt_epoch and on (cluster, instance) haltgate_ready == 1) - on (cluster) group_right ()
          (last_over_time(haltgate_halt_epoch[1d]) and on (cluster, instance) up{job="haltgate"} unless on (cluster, instance) haltgate_ready == 0)
      - alert: HaltgateHaltNotConfirmed
        expr: haltgate_halt_lag_epochs > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: Node {{ $labels.instance }} has not confirmed the latest kill switch change.
          runbook_url: "{{ $externalURL }}/user/runbooks/halt-not-confirmed.md"
      - alert: HaltgateHaltSlow
        expr: |
          sum by (cluster) (increase(haltgate_halt_confirm_seconds_count[1h]))
          - sum by (cluster) (increase(haltgate_halt_confirm_seconds_bucket{le="2.5"}[1h])) > 0
        labels: {severity: ticket}
        annotations:
          summary: A halt took longer than 2.5 s to be applied on every reachable node.
          runbook_url: "{{ $externalURL }}/user/runbooks/halt-not-confirmed.md"
      - alert: HaltgateCallsHalted
        expr: sum by (cluster) (rate(haltgate_verdicts_total{reason="run_halted"}[5m])) > 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: The kill switch is engaged and is denying calls.
          runbook_url: "{{ $externalURL }}/user/runbooks/halted.md"
      - alert: HaltgateEmergencyStop
        expr: haltgate_emergency_stop == 1
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: >-
            The emergency stop is engaged on node {{ $labels.instance }}. The node allows no calls
            until it is lifted.
          runbook_url: "{{ $externalURL }}/user/runbooks/halted.md"

  - name: haltgate-storage
    rules:
      - alert: HaltgateDiskFull
        expr: haltgate_disk_space_low == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: Node {{ $labels.instance }} is rejecting agent calls because of low disk space.
          runbook_url: "{{ $externalURL }}/user/runbooks/disk.md"
      - alert: HaltgateDiskNearlyFull
        expr: haltgate_disk_free_bytes < 1.5 * haltgate_disk_min_free_bytes
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: >-
            Node {{ $labels.instance }} has only {{ $value | humanize1024 }}B of free disk space and
            will soon reject agent calls.
          runbook_url: "{{ $externalURL }}/user/runbooks/disk.md"
      # The predictions use a whole day, so that a daily peak does not look like a trend.
      - alert: HaltgateDiskFillsInAWeek
        expr: predict_linear(haltgate_disk_free_bytes[1d], 7 * 86400) < haltgate_disk_min_free_bytes
        for: 6h
        labels: {severity: ticket}
        annotations:
          summary: At the current rate, the data disk of node {{ $labels.instance }} fills within a week.
          runbook_url: "{{ $externalURL }}/user/runbooks/audit-archive.md"
      # The metric is NaN while a node starts. `>= 0` removes those samples.
      - alert: HaltgateAuditArchiveFillsInAWeek
        expr: predict_linear((haltgate_audit_archive_free_bytes >= 0)[1d:10m], 7 * 86400) < 0
        for: 6h
        labels: {severity: ticket}
        annotations:
          summary: At the current rate, the audit archive of node {{ $labels.instance }} fills within a week.
          runbook_url: "{{ $externalURL }}/user/runbooks/audit-archive.md"
      - alert: HaltgateAuditArchiveFailing
        expr: haltgate_audit_archive_failing == 1
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: Node {{ $labels.instance }} cannot archive the audit log, so it is not pruning it.
          runbook_url: "{{ $externalURL }}/user/runbooks/audit-archive.md"
      - alert: HaltgateWritesStall
        expr: avg_over_time(haltgate_storage_stalled[10m]) > 0.25
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: >-
            RocksDB is stalling writes to the {{ $labels.database }} database on node
            {{ $labels.instance }} because the disk cannot keep up.
          runbook_url: "{{ $externalURL }}/user/runbooks/slow.md"
      - alert: HaltgateSnapshotsFail
        expr: delta(haltgate_snapshot_failures[1h]) > 0
        labels: {severity: ticket}
        annotations:
          summary: >-
            Node {{ $labels.instance }} failed to build a snapshot. Its Raft log will grow until a
            snapshot succeeds.
          runbook_url: "{{ $externalURL }}/user/runbooks/disk.md"
      # Both backup alerts allow a daily backup to be two hours late. Only the node that sent a
      # backup reports it, so they use a range in case that node is down or has been replaced.
      - alert: HaltgateBackupOld
        expr: time() - (max by (cluster) (max_over_time(haltgate_last_backup_timestamp_seconds[2d])) > 0) > 26 * 3600
        labels: {severity: ticket}
        annotations:
          summary: The last complete backup is {{ $value | humanizeDuration }} old.
          runbook_url: "{{ $externalURL }}/user/runbooks/backup.md"
      - alert: HaltgateBackupMissing
        expr: max by (cluster) (max_over_time(haltgate_last_backup_timestamp_seconds[2d])) == 0
        for: 26h
        labels: {severity: ticket}
        annotations:
          summary: The cluster has been running for more than a day, and no node has sent a backup.
          runbook_url: "{{ $externalURL }}/user/runbooks/backup.md"
      # Every entry that existed five minutes ago should be signed by now.
      - alert: HaltgateAuditLogUnsigned
        expr: max by (cluster) (haltgate_audit_sealed_sequence) < max by (cluster) (haltgate_audit_sequence offset 5m)
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: New audit log entries are not being signed.
          runbook_url: "{{ $externalURL }}/user/runbooks/audit-log.md"
      - alert: HaltgateAuditLogIncomplete
        expr: haltgate_audit_missing_entries > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: >-
            Node {{ $labels.instance }} is missing {{ $value }} old audit entries and has not been
            able to fetch them for an hour.
          runbook_url: "{{ $externalURL }}/user/runbooks/audit-log.md"

  - name: haltgate-trust
    rules:
      # Lower the expiry thresholds if your certificates are valid for less than two weeks. `> 0`
      # excludes a node that has just started and does not report an expiry time yet.
      - alert: HaltgateCertificateExpiring
        expr: (haltgate_certificate_expiry_seconds > 0) - time() < 7 * 86400
        labels: {severity: ticket}
        annotations:
          summary: >-
            The certificate of node {{ $labels.instance }} expires in
            {{ $value | humanizeDuration }}.
          runbook_url: "{{ $externalURL }}/user/runbooks/certificate.md"
      - alert: HaltgateCertificateExpiresToday
        expr: (haltgate_certificate_expiry_seconds > 0) - time() < 86400
        labels: {severity: page}
        annotations:
          summary: >-
            The certificate of node {{ $labels.instance }} expires in
            {{ $value | humanizeDuration }}. The node will then be unable to serve clients or reach
            its peers.
          runbook_url: "{{ $externalURL }}/user/runbooks/certificate.md"
      # This does not use `increase`, which would miss the first failure because the series does not
      # exist before it.
      - alert: HaltgateCertificateReloadFailed
        expr: |
          haltgate_certificate_reloads_total{outcome="failed"}
          > (haltgate_certificate_reloads_total{outcome="failed"} offset 1h or 0 * haltgate_certificate_reloads_total{outcome="failed"})
        labels: {severity: ticket}
        annotations:
          summary: >-
            Node {{ $labels.instance }} could not load its new certificate and is still using the
            old one.
          runbook_url: "{{ $externalURL }}/user/runbooks/certificate.md"
      - alert: HaltgateApiKeysExpiring
        expr: max by (cluster) (haltgate_api_keys_expiring) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: >-
            {{ $value }} API keys that are in use expire within seven days.
          runbook_url: "{{ $externalURL }}/user/runbooks/api-keys.md"
      - alert: HaltgateHandshakesFail
        expr: sum by (cluster, port, reason) (rate(haltgate_handshake_failures_total[5m])) > 1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: >-
            Connections to the `{{ $labels.port }}` port are failing before their first request
            ({{ $labels.reason }}).
          runbook_url: "{{ $externalURL }}/user/runbooks/auth-failures.md"
      - alert: HaltgateIdentitiesRefused
        expr: sum by (cluster, reason) (rate(haltgate_auth_failures_total[5m])) > 1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: >-
            Requests are repeatedly failing authentication or authorization ({{ $labels.reason }}).
          runbook_url: "{{ $externalURL }}/user/runbooks/auth-failures.md"
      # Network delay can only make the measured skew smaller, so the alert uses the largest skew of
      # the last two minutes.
      - alert: HaltgateClockWrong
        expr: max_over_time(haltgate_clock_skew_seconds[2m]) > 1 or min_over_time(haltgate_clock_skew_seconds[2m]) < -1
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: >-
            The clock of node {{ $labels.instance }} is off by {{ $value | humanizeDuration }}.
          runbook_url: "{{ $externalURL }}/user/runbooks/clock.md"
      - alert: HaltgateLogTimeAhead
        expr: max by (cluster) (haltgate_log_time_ahead_seconds) > 5
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: >-
            Log time is {{ $value | humanizeDuration }} ahead of the nodes' clocks after a clock
            error. Leases and approval requests will expire late.
          runbook_url: "{{ $externalURL }}/user/runbooks/clock.md"

  - name: haltgate-agents
    rules:
      # A large fleet always has a few loops, so this fires only if more than one call in 1,000
      # trips a breaker.
      - alert: HaltgateCircuitsTrip
        expr: |
          max by (cluster) (increase(haltgate_circuit_trips_total[15m])) > 20
          and max by (cluster) (increase(haltgate_circuit_trips_total[15m])) > 0.001 * sum by (cluster) (increase(haltgate_verdict_seconds_count[15m]))
        labels: {severity: ticket}
        annotations:
          summary: >-
            Circuit breakers stopped about {{ printf "%.0f" $value }} sessions in the last 15
            minutes.
          runbook_url: "{{ $externalURL }}/user/runbooks/circuits.md"
      # An approval request expires after five minutes, unless its guard sets another lifetime.
      - alert: HaltgateApprovalsUnanswered
        expr: max by (cluster) (haltgate_approvals_oldest_seconds) > 180
        labels: {severity: ticket}
        annotations:
          summary: >-
            A call has been waiting for approval for {{ $value | humanizeDuration }}. It will not
            run if the request expires.
          runbook_url: "{{ $externalURL }}/user/runbooks/approvals.md"
      - alert: HaltgateChannelFails
        expr: max by (cluster, channel) (haltgate_channel_failing_seconds) > 120
        labels: {severity: ticket}
        annotations:
          summary: >-
            Notification channel `{{ $labels.channel }}` has been failing for
            {{ $value | humanizeDuration }}. Approvers are not being notified of pending calls.
          runbook_url: "{{ $externalURL }}/user/runbooks/channels.md"
      - alert: HaltgateCostsNotBooked
        expr: max by (cluster) (increase(haltgate_uncharged_usd_total[1h])) > 0
        labels: {severity: ticket}
        annotations:
          summary: >-
            In the last hour, agents reported about {{ printf "%.0f" $value }} USD that was not
            charged to any budget.
          runbook_url: "{{ $externalURL }}/user/runbooks/costs.md"
      - alert: HaltgateCallsNotReported
        expr: |
          max by (cluster) (increase(haltgate_holds_expired_total[1h])) > 20
          and max by (cluster) (increase(haltgate_holds_expired_total[1h])) > max by (cluster) (increase(haltgate_holds_settled_total[1h]))
        labels: {severity: ticket}
        annotations:
          summary: >-
            Agents are not reporting the outcome of most allowed calls. These calls are charged at
            their estimated cost.
          runbook_url: "{{ $externalURL }}/user/runbooks/costs.md"
      # The metric leaves out the balances of single users and agents, and budgets that will last
      # until they reset.
      - alert: HaltgateBudgetNearlyEmpty
        expr: max by (cluster, organization, budget, period) (haltgate_budget_at_risk_ratio) > 0.9
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: >-
            {{ $value | humanizePercentage }} of the budget `{{ $labels.budget }}` of
            {{ $labels.organization }} is spent. Calls are denied when it is empty.
          runbook_url: "{{ $externalURL }}/user/runbooks/spend.md"

  # This group runs less often, because it reads a week of samples.
  - name: haltgate-spend
    interval: 2m
    rules:
      - record: organization:haltgate_spend_usd:increase1h
        expr: |
          max by (cluster, organization) (
            sum by (cluster, instance, organization) (increase(haltgate_spend_usd_total{organization!="(other)"}[1h]))
          )
      # The baseline is the busiest hour of a whole week, so that a Monday morning or a weekly job
      # is not a spike. The last condition waits until the organization has that much history.
      - alert: HaltgateSpendSpike
        expr: |
          organization:haltgate_spend_usd:increase1h > 20
          and organization:haltgate_spend_usd:increase1h > 3 * max_over_time(organization:haltgate_spend_usd:increase1h[7d] offset 3h)
          and last_over_time(organization:haltgate_spend_usd:increase1h[3d] offset 7d)
        for: 4m
        labels: {severity: ticket}
        annotations:
          summary: >-
            {{ $labels.organization }} spent about {{ printf "%.0f" $value }} USD in the last hour,
            more than three times as much as in its busiest hour of the past week.
          runbook_url: "{{ $externalURL }}/user/runbooks/spend.md"
