# Service levels and alerts, over the metrics of docs/reference/metrics.md.
#
# Name the scrape job `haltgate` and scrape every 15 to 30 seconds. Where one Prometheus watches several clusters, give their
# targets a label `cluster`. `page` wakes somebody, `ticket` waits for the morning. `runbook_url` is a path in this repository:
# put the address in front of it where your people read it.
groups:
  # A verdict is there for 99.95 % of the calls, and 99 % of them within 25 ms. A denial is a verdict. Calls beyond their own
  # share (in_flight) and size (too_large) do not count against it.
  - name: haltgate-levels
    rules:
      - record: cluster:haltgate_answered:ratio_rate2m
        expr: |
          sum by (cluster) (rate(haltgate_verdicts_total[2m]) or 0 * rate(haltgate_unavailable_total{why!~"in_flight|too_large"}[2m]))
          / sum by (cluster) (rate(haltgate_verdicts_total[2m]) or rate(haltgate_unavailable_total{why!~"in_flight|too_large"}[2m]))
      - record: cluster:haltgate_answered:ratio_rate1h
        expr: |
          sum by (cluster) (rate(haltgate_verdicts_total[1h]) or 0 * rate(haltgate_unavailable_total{why!~"in_flight|too_large"}[1h]))
          / sum by (cluster) (rate(haltgate_verdicts_total[1h]) or rate(haltgate_unavailable_total{why!~"in_flight|too_large"}[1h]))
      - record: cluster:haltgate_answered:ratio_rate1d
        expr: |
          sum by (cluster) (rate(haltgate_verdicts_total[1d]) or 0 * rate(haltgate_unavailable_total{why!~"in_flight|too_large"}[1d]))
          / sum by (cluster) (rate(haltgate_verdicts_total[1d]) or rate(haltgate_unavailable_total{why!~"in_flight|too_large"}[1d]))
      # Of gRPC's PreExec: no metric has the time of an answer over HTTP or in a stream.
      - record: cluster:haltgate_verdict_seconds:rate5m
        expr: sum by (cluster) (rate(haltgate_rpc_seconds_count{rpc="shackle.v1.ShackleDaemon/PreExec"}[5m]))
      - record: cluster:haltgate_verdict_seconds:p99_rate5m
        expr: |
          histogram_quantile(0.99,
            sum by (cluster, le) (rate(haltgate_rpc_seconds_bucket{rpc="shackle.v1.ShackleDaemon/PreExec"}[5m])))

  - name: haltgate-verdicts
    rules:
      # A node that does not answer counts as one that decides nothing.
      - alert: HaltgateNoVerdicts
        expr: max by (cluster) (haltgate_ready or 0 * up{job="haltgate"}) == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: No node decides anything. Every guarded agent stands still.
          runbook_url: docs/runbooks/no-verdicts.md
      # At this pace a month's failures are used up in two days. The short window ends it soon after the trouble.
      - alert: HaltgateCallsUnanswered
        expr: cluster:haltgate_answered:ratio_rate1h < 1 - 14.4 * 0.0005 and cluster:haltgate_answered:ratio_rate2m < 1 - 14.4 * 0.0005
        for: 3m
        labels: {severity: page}
        annotations:
          summary: "Calls get no verdict: {{ $value | humanizePercentage }} of the last hour's were answered."
          runbook_url: docs/runbooks/no-verdicts.md
      # In ten days. `for` is longer than the window, so that one bad minute is not enough.
      - alert: HaltgateCallsOftenUnanswered
        expr: cluster:haltgate_answered:ratio_rate1d < 1 - 3 * 0.0005 and cluster:haltgate_answered:ratio_rate1h < 1 - 3 * 0.0005
        for: 90m
        labels: {severity: ticket}
        annotations:
          summary: "Again and again calls get no verdict: {{ $value | humanizePercentage }} of the last day's were answered."
          runbook_url: docs/runbooks/no-verdicts.md
      # 250 ms is what the client library waits for. Below one call a second a single slow one would be the 99th percentile.
      - alert: HaltgateVerdictsTooLate
        expr: cluster:haltgate_verdict_seconds:p99_rate5m > 0.25 and cluster:haltgate_verdict_seconds:rate5m > 1
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "Verdicts come after agents gave up: one in a hundred takes {{ $value | humanizeDuration }} or longer."
          runbook_url: docs/runbooks/slow.md
      - alert: HaltgateVerdictsSlow
        expr: cluster:haltgate_verdict_seconds:p99_rate5m > 0.025 and cluster:haltgate_verdict_seconds:rate5m > 1
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: "Verdicts are slow: one in a hundred takes {{ $value | humanizeDuration }} or longer, 25 ms are promised."
          runbook_url: docs/runbooks/slow.md
      # A rolling restart of five nodes makes at most five.
      - alert: HaltgateFrequentLeaderChanges
        expr: max by (cluster) (increase(haltgate_raft_leader_changes_total[30m])) > 8
        labels: {severity: ticket}
        annotations:
          summary: The leader changed about {{ printf "%.0f" $value }} times in half an hour. Calls wait each time.
          runbook_url: docs/runbooks/slow.md

  - name: haltgate-nodes
    rules:
      - alert: HaltgateNodeDown
        expr: up{job="haltgate"} == 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: Node {{ $labels.instance }} does not answer.
          runbook_url: docs/runbooks/node-down.md
      # What has an alert of its own is left out.
      - alert: HaltgateNodeNotReady
        expr: haltgate_ready == 0 unless haltgate_emergency_stop == 1 unless haltgate_disk_space_low == 1
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: Node {{ $labels.instance }} runs, and decides nothing.
          runbook_url: docs/runbooks/node-down.md
      # Of three voters two are left, of five three. Fewer than three have no margin to lose.
      - alert: HaltgateQuorumAtRisk
        expr: |
          (sum by (cluster) (haltgate_raft_has_leader) > 0) <= floor(max by (cluster) (haltgate_raft_members{kind="voter"}) / 2) + 1
          and max by (cluster) (haltgate_raft_members{kind="voter"}) > 2
        for: 15m
        labels: {severity: page}
        annotations:
          summary: Only {{ $value }} nodes are left. If one more is lost, nothing is decided any more.
          runbook_url: docs/runbooks/node-down.md
      # A node that was removed says so too; somebody wanted that.
      - alert: HaltgateNodeDiverged
        expr: haltgate_out_of_service{reason!="removed"} == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "The data of node {{ $labels.instance }} is not its cluster's: {{ $labels.reason }}."
          runbook_url: docs/runbooks/diverged.md
      - alert: HaltgateLearnerNotPromoted
        expr: max by (cluster) (haltgate_raft_members{kind="learner"}) > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: A node joined an hour ago and has no vote yet.
          runbook_url: docs/runbooks/members.md
      - alert: HaltgateVersionsDiffer
        expr: count by (cluster) (count by (cluster, version) (haltgate_build_info)) > 1
        for: 1d
        labels: {severity: ticket}
        annotations:
          summary: Nodes have run different releases for a day. An upgrade was not finished.
          runbook_url: docs/runbooks/members.md
      - alert: HaltgateMetricsAbsent
        expr: absent(up{job="haltgate"})
        for: 10m
        labels: {severity: page}
        annotations:
          summary: Prometheus knows no node of Haltgate. None of the other alerts can fire.
          runbook_url: docs/runbooks/metrics-absent.md
      - alert: HaltgateNodeMetricsAbsent
        expr: max by (cluster) (sum by (cluster, instance) (haltgate_raft_members)) > count by (cluster) (up{job="haltgate"})
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: The cluster has {{ $value }} members, and Prometheus does not know all of them.
          runbook_url: docs/runbooks/metrics-absent.md

  - name: haltgate-halts
    rules:
      # Of a node that does not answer the last value counts: it may have hung before it heard. One that says that it is not ready
      # decides nothing, and its epoch may be another cluster's.
      - record: haltgate_halt_lag_epochs
        expr: |
          max by (cluster) (haltgate_halt_epoch and on (cluster, instance) haltgate_ready == 1) - on (cluster) group_right ()
          (last_over_time(haltgate_halt_epoch[1d]) and on (cluster, instance) up{job="haltgate"} unless on (cluster, instance) haltgate_ready == 0)
      - alert: HaltgateHaltNotConfirmed
        expr: haltgate_halt_lag_epochs > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: Node {{ $labels.instance }} has not confirmed the last order of the kill switch.
          runbook_url: docs/runbooks/halt-not-confirmed.md
      - alert: HaltgateHaltSlow
        expr: |
          sum by (cluster) (increase(haltgate_halt_confirm_seconds_count[1h]))
          - sum by (cluster) (increase(haltgate_halt_confirm_seconds_bucket{le="2.5"}[1h])) > 0
        labels: {severity: ticket}
        annotations:
          summary: An order to halt took longer than 2.5 s to reach every node that answers.
          runbook_url: docs/runbooks/halt-not-confirmed.md
      - alert: HaltgateCallsHalted
        expr: sum by (cluster) (rate(haltgate_verdicts_total{reason="run_halted"}[5m])) > 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: The kill switch is engaged, and agents still ask.
          runbook_url: docs/runbooks/halted.md
      - alert: HaltgateEmergencyStop
        expr: haltgate_emergency_stop == 1
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: Somebody stopped node {{ $labels.instance }} on its machine. It allows nothing until that is lifted.
          runbook_url: docs/runbooks/halted.md

  - name: haltgate-storage
    rules:
      - alert: HaltgateDiskFull
        expr: haltgate_disk_space_low == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: Node {{ $labels.instance }} refuses agents' calls, because disks have too little room.
          runbook_url: docs/runbooks/disk.md
      - alert: HaltgateDiskNearlyFull
        expr: haltgate_disk_free_bytes < 1.5 * haltgate_disk_min_free_bytes
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: The disk of node {{ $labels.instance }} has {{ $value | humanize1024 }}B left. Soon it will refuse agents' calls.
          runbook_url: docs/runbooks/disk.md
      - alert: HaltgateWritesStall
        expr: avg_over_time(haltgate_storage_stalled[10m]) > 0.25
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: The disk of node {{ $labels.instance }} does not keep up, and writes to its {{ $labels.database }} are held back.
          runbook_url: docs/runbooks/slow.md
      - alert: HaltgateSnapshotsFail
        expr: delta(haltgate_snapshot_failures[1h]) > 0
        labels: {severity: ticket}
        annotations:
          summary: Node {{ $labels.instance }} could not write a snapshot. Its log grows until it can.
          runbook_url: docs/runbooks/disk.md
      # What was there five minutes ago is signed by now.
      - alert: HaltgateAuditLogUnsigned
        expr: max by (cluster) (haltgate_audit_sealed_sequence) < max by (cluster) (haltgate_audit_sequence offset 5m)
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: Nobody signs the audit record.
          runbook_url: docs/runbooks/audit-log.md
      - alert: HaltgateAuditLogIncomplete
        expr: haltgate_audit_missing_entries > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: Node {{ $labels.instance }} lacks {{ $value }} old audit entries, and does not get them.
          runbook_url: docs/runbooks/audit-log.md

  - name: haltgate-trust
    rules:
      # Certificates that are meant to last less than two weeks need other numbers here. A node that just started shows 0.
      - alert: HaltgateCertificateExpiring
        expr: (haltgate_certificate_expiry_seconds > 0) - time() < 7 * 86400
        labels: {severity: ticket}
        annotations:
          summary: The certificate of node {{ $labels.instance }} ends in {{ $value | humanizeDuration }}.
          runbook_url: docs/runbooks/certificate.md
      - alert: HaltgateCertificateExpiresToday
        expr: (haltgate_certificate_expiry_seconds > 0) - time() < 86400
        labels: {severity: page}
        annotations:
          summary: The certificate of node {{ $labels.instance }} ends in {{ $value | humanizeDuration }}. Then the node is out.
          runbook_url: docs/runbooks/certificate.md
      # The series begins with its first event, which `increase` would not see.
      - alert: HaltgateCertificateReloadFailed
        expr: |
          haltgate_certificate_reloads_total{outcome="ignored"}
          > (haltgate_certificate_reloads_total{outcome="ignored"} offset 1h or 0 * haltgate_certificate_reloads_total{outcome="ignored"})
        labels: {severity: ticket}
        annotations:
          summary: Node {{ $labels.instance }} cannot use its new certificate, and goes on with the old one.
          runbook_url: docs/runbooks/certificate.md
      - alert: HaltgateHandshakesFail
        expr: sum by (cluster, port, reason) (rate(haltgate_handshake_failures_total[5m])) > 1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "Connections to the port `{{ $labels.port }}` fail before their first request: {{ $labels.reason }}."
          runbook_url: docs/runbooks/auth-failures.md
      - alert: HaltgateIdentitiesRefused
        expr: sum by (cluster, reason) (rate(haltgate_auth_failures_total[5m])) > 1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "Somebody is refused again and again for who they are: {{ $labels.reason }}."
          runbook_url: docs/runbooks/auth-failures.md
      # A slow network hides a part of the difference, and never adds to it: what was seen within two minutes counts.
      - alert: HaltgateClockWrong
        expr: max_over_time(haltgate_clock_skew_seconds[2m]) > 1 or min_over_time(haltgate_clock_skew_seconds[2m]) < -1
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: The clock of node {{ $labels.instance }} is {{ $value | humanizeDuration }} off.
          runbook_url: docs/runbooks/clock.md
      - alert: HaltgateLogTimeAhead
        expr: max by (cluster) (haltgate_log_time_ahead_seconds) > 5
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: The cluster's time is {{ $value | humanizeDuration }} ahead, because clocks were wrong. Leases and approvals end late.
          runbook_url: docs/runbooks/clock.md

  - name: haltgate-agents
    rules:
      # A fleet of thousands may want a higher number.
      - alert: HaltgateCircuitsTrip
        expr: max by (cluster) (increase(haltgate_circuit_trips_total[15m])) > 20
        labels: {severity: ticket}
        annotations:
          summary: "About {{ printf \"%.0f\" $value }} sessions were stopped for their behaviour within 15 minutes."
          runbook_url: docs/runbooks/circuits.md
      # A question is open for five minutes, unless its guard says otherwise.
      - alert: HaltgateApprovalsUnanswered
        expr: max by (cluster) (haltgate_approvals_oldest_seconds) > 180
        labels: {severity: ticket}
        annotations:
          summary: A call has waited {{ $value | humanizeDuration }} for a person. Soon it is over, and the agent has its answer from nobody.
          runbook_url: docs/runbooks/approvals.md
      - alert: HaltgateChannelFails
        expr: max by (cluster, channel) (haltgate_channel_failing_seconds) > 120
        labels: {severity: ticket}
        annotations:
          summary: The approval channel `{{ $labels.channel }}` has taken no message for {{ $value | humanizeDuration }}. People do not hear of calls that wait.
          runbook_url: docs/runbooks/channels.md
      - alert: HaltgateCostsNotBooked
        expr: max by (cluster) (increase(haltgate_uncharged_usd_total[1h])) > 0
        labels: {severity: ticket}
        annotations:
          summary: Within the last hour, agents say they spent about {{ printf "%.0f" $value }} USD more than accounts show.
          runbook_url: docs/runbooks/costs.md
      - alert: HaltgateCallsNotReported
        expr: |
          max by (cluster) (increase(haltgate_holds_expired_total[1h])) > 20
          and max by (cluster) (increase(haltgate_holds_expired_total[1h])) > max by (cluster) (increase(haltgate_holds_settled_total[1h]))
        labels: {severity: ticket}
        annotations:
          summary: Most allowed calls are never reported as done. They are charged at what was expected of them.
          runbook_url: docs/runbooks/costs.md
