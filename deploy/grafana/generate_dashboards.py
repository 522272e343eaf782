#!/usr/bin/env python3
"""Generates the Grafana dashboards in this directory.

To change a dashboard, edit DASHBOARDS, run this script and commit the generated JSON files too.
Each panel is a tuple of a title, a unit and a mapping from legends to PromQL expressions. In a
legend, {{instance}} is replaced with the value of that label.
"""
import json
import re
from pathlib import Path

PRE_EXEC = 'haltgate_rpc_seconds_bucket{rpc="shackle.v1.ShackleDaemon/PreExec"}'

# `or vector(0)` is needed because a labeled counter has no series before its first increment.
DASHBOARDS = {
    "overview": [
        ("Ready nodes", "none", {"ready": "sum(haltgate_ready)", "members": "max(sum by (instance) (haltgate_raft_members))"}),
        ("Availability (objective: 99.95%)", "percentunit", {
            "last hour": "cluster:haltgate_answered:ratio_rate1h",
            "last day": "cluster:haltgate_answered:ratio_rate1d",
        }),
        ("Verdict latency (objective: p99 under 25 ms)", "s", {
            "p99": "cluster:haltgate_verdict_seconds:p99_rate5m",
            "p50": f"histogram_quantile(0.5, sum by (le) (rate({PRE_EXEC}[5m])))",
        }),
        ("Verdicts", "ops", {"{{verdict}}": "sum by (verdict) (rate(haltgate_verdicts_total[5m]))"}),
        ("DENY and HITL verdicts by reason", "ops", {
            "{{reason}}": 'sum by (reason) (rate(haltgate_verdicts_total{verdict!="ALLOW"}[5m])) or vector(0)',
        }),
        ("Unavailable responses by reason", "ops", {"{{reason}}": "sum by (reason) (rate(haltgate_unavailable_total[5m])) or vector(0)"}),
        ("gRPC requests by status", "ops", {"{{status}}": "sum by (status) (rate(haltgate_rpc_total[5m]))"}),
        ("Calls in flight", "none", {"{{instance}}": "haltgate_calls_in_flight"}),
        ("Connections", "none", {"{{port}}": "sum by (port) (haltgate_connections)"}),
        ("Rate-limited requests", "ops", {"{{limit}}": "sum by (limit) (rate(haltgate_rate_limited_total[5m])) or vector(0)"}),
        ("Handshake failures", "ops", {
            "{{port}} {{reason}}": "sum by (port, reason) (rate(haltgate_handshake_failures_total[5m])) or vector(0)",
        }),
        ("Verdicts by adapter", "ops", {
            "{{adapter}} {{verdict}}": "sum by (adapter, verdict) (rate(haltgate_adapter_verdicts_total[5m])) or vector(0)",
        }),
        ("Nodes by version", "none", {"{{version}}": "count by (version) (haltgate_build_info)"}),
    ],
    "raft": [
        ("Leader", "none", {"{{instance}}": "haltgate_raft_is_leader"}),
        ("Leader changes per hour", "none", {"{{instance}}": "increase(haltgate_raft_leader_changes_total[1h])"}),
        ("Members", "none", {"{{kind}}": "max by (kind) (haltgate_raft_members)"}),
        ("Age of the oldest uncommitted entry", "s", {"{{instance}}": "haltgate_raft_uncommitted_seconds"}),
        ("Log entries appended", "ops", {"{{instance}}": "deriv(haltgate_raft_last_log_index[5m])"}),
        ("Committed entries not yet applied", "none", {"{{instance}}": "haltgate_raft_committed_index - haltgate_raft_applied_index"}),
        ("Entries retained in the log", "none", {"{{instance}}": "haltgate_raft_last_log_index - haltgate_raft_purged_index"}),
        ("Entries since the last snapshot", "none", {"{{instance}}": "haltgate_raft_applied_index - haltgate_raft_snapshot_index"}),
        ("Snapshot failures", "none", {"{{instance}}": "haltgate_snapshot_failures"}),
        ("Free disk space", "bytes", {
            "{{instance}} free": "haltgate_disk_free_bytes",
            "{{instance}} required minimum": "haltgate_disk_min_free_bytes",
        }),
        ("RocksDB write stalls", "none", {"{{instance}} {{database}}": "haltgate_storage_stalled"}),
        ("RocksDB pending compaction", "bytes", {"{{instance}} {{database}}": "haltgate_storage_compaction_pending_bytes"}),
        ("Clock skew", "s", {
            "{{instance}} ahead of the others": "haltgate_clock_skew_seconds",
            "log time ahead of the clocks": "max(haltgate_log_time_ahead_seconds)",
        }),
        ("Time until certificate expiry", "s", {"{{instance}}": "haltgate_certificate_expiry_seconds - time()"}),
    ],
    "governance": [
        ("Calls denied by the kill switch", "ops", {
            "calls": 'sum(rate(haltgate_verdicts_total{reason="run_halted"}[5m])) or vector(0)',
        }),
        ("Kill switch changes per hour, including drills", "none", {
            "engaged": "max(increase(haltgate_halts_engaged_total[1h]))",
            "released": "max(increase(haltgate_halts_released_total[1h]))",
        }),
        ("Active halts", "none", {"{{mode}}": "max by (mode) (haltgate_halts_active)"}),
        ("Applied halt epoch", "none", {"{{instance}}": "haltgate_halt_epoch"}),
        ("Unconfirmed kill switch changes", "none", {"{{instance}}": "haltgate_halt_lag_epochs"}),
        ("Time since the last successful drill", "s", {"last drill": "min(haltgate_drill_age_seconds)"}),
        ("Halt confirmation latency", "s", {
            "p99": "histogram_quantile(0.99, sum by (le) (increase(haltgate_halt_confirm_seconds_bucket[1d])))",
        }),
        ("Emergency stops", "none", {"{{instance}}": "haltgate_emergency_stop"}),
        ("Open approval requests", "none", {"open": "max(haltgate_approvals_open)"}),
        ("Age of the oldest approval request", "s", {"oldest": "max(haltgate_approvals_oldest_seconds)"}),
        ("Approval decisions per hour", "none", {"{{decision}}": "sum by (decision) (increase(haltgate_approvals_decided_total[1h]))"}),
        ("Console sessions", "none", {"signed in": "max(haltgate_console_sessions)"}),
        ("Duration of notification channel failures", "s", {"{{channel}}": "max by (channel) (haltgate_channel_failing_seconds)"}),
        ("Calls that require approval", "ops", {"calls": 'sum(rate(haltgate_verdicts_total{verdict="HITL"}[5m])) or vector(0)'}),
        ("Sessions per hour", "none", {
            "opened": "max(increase(haltgate_sessions_opened_total[1h]))",
            "ended": "max(increase(haltgate_sessions_closed_total[1h]))",
            "circuit breaker tripped": "max(increase(haltgate_circuit_trips_total[1h]))",
        }),
        ("Allowed calls per hour", "none", {
            "outcome reported": "max(increase(haltgate_holds_settled_total[1h]))",
            "outcome not reported": "max(increase(haltgate_holds_expired_total[1h]))",
        }),
        ("Reported cost that was not charged", "currencyUSD", {"last day": "max(increase(haltgate_uncharged_usd_total[1d]))"}),
        ("Audit entries", "ops", {"entries": "max(deriv(haltgate_audit_sequence[5m]))"}),
        ("Unsigned and missing audit entries", "none", {
            "unsigned": "max(haltgate_audit_sequence) - max(haltgate_audit_sealed_sequence)",
            "{{instance}} missing": "haltgate_audit_missing_entries",
        }),
        ("Authentication and authorization failures", "ops", {"{{reason}}": "sum by (reason) (rate(haltgate_auth_failures_total[5m])) or vector(0)"}),
    ],
}

SOURCE = {"type": "prometheus", "uid": "${source}"}


def filter_by_cluster(expression: str) -> str:
    """Restricts every selector in the expression to the cluster selected on the dashboard."""
    matcher = 'cluster=~"$cluster"'
    # First extend the selectors that already have braces, and then add braces to the others.
    filtered = re.sub(r"\b((?:cluster:)?haltgate_[\w:]+)\{", rf"\1{{{matcher},", expression)
    return re.sub(r"\b((?:cluster:)?haltgate_[\w:]+)(?![\w:{])", rf"\1{{{matcher}}}", filtered)


def panel(number: int, title: str, unit: str, queries: dict[str, str]) -> dict:
    """Returns a time series panel. Panels are numbered from 0 and placed three to a row."""
    return {
        "id": number + 1,
        "type": "timeseries",
        "title": title,
        "datasource": SOURCE,
        "gridPos": {"x": number % 3 * 8, "y": number // 3 * 8, "w": 8, "h": 8},
        "fieldConfig": {"defaults": {"unit": unit}, "overrides": []},
        "targets": [
            {"refId": chr(ord("A") + index), "datasource": SOURCE, "expr": filter_by_cluster(expression), "legendFormat": legend}
            for index, (legend, expression) in enumerate(queries.items())
        ],
    }


def dashboard(name: str) -> dict:
    clusters = "label_values(haltgate_build_info, cluster)"
    return {
        "uid": f"haltgate-{name}",
        "title": f"Haltgate: {name}",
        "tags": ["haltgate"],
        "schemaVersion": 39,
        "refresh": "30s",
        "time": {"from": "now-3h", "to": "now"},
        "templating": {"list": [
            {"name": "source", "label": "Prometheus", "type": "datasource", "query": "prometheus"},
            # "All" also matches targets that have no `cluster` label.
            {"name": "cluster", "type": "query", "datasource": SOURCE, "query": clusters, "refresh": 2,
             "includeAll": True, "allValue": ".*", "current": {"text": "All", "value": "$__all"}},
        ]},
        "panels": [panel(number, *row) for number, row in enumerate(DASHBOARDS[name])],
    }


def files() -> dict[Path, str]:
    directory = Path(__file__).parent
    return {directory / f"{name}.json": json.dumps(dashboard(name), indent=1) + "\n" for name in DASHBOARDS}


if __name__ == "__main__":
    for path, text in files().items():
        path.write_text(text)
