#!/usr/bin/env python3
"""Writes the dashboards beside it: change the tables, run it, commit both.

A row is a panel: title, unit, and what it draws as {legend: expression}. A legend such as {{instance}} is a label's value.
"""
import json
import re
from pathlib import Path

PRE_EXEC = 'haltgate_rpc_seconds_bucket{rpc="shackle.v1.ShackleDaemon/PreExec"}'

# `or vector(0)`: counters with labels have no series before their first event.
DASHBOARDS = {
    "overview": [
        ("Nodes that decide", "none", {"ready": "sum(haltgate_ready)", "members": "max(sum by (instance) (haltgate_raft_members))"}),
        ("Calls that got a verdict (99.95 % promised)", "percentunit", {
            "last hour": "cluster:haltgate_answered:ratio_rate1h",
            "last day": "cluster:haltgate_answered:ratio_rate1d",
        }),
        ("Time to a verdict (99 % within 25 ms promised)", "s", {
            "99 %": "cluster:haltgate_verdict_seconds:p99_rate5m",
            "50 %": f"histogram_quantile(0.5, sum by (le) (rate({PRE_EXEC}[5m])))",
        }),
        ("Verdicts", "ops", {"{{verdict}}": "sum by (verdict) (rate(haltgate_verdicts_total[5m]))"}),
        ("Why not allowed", "ops", {
            "{{reason}}": 'sum by (reason) (rate(haltgate_verdicts_total{verdict!="ALLOW"}[5m])) or vector(0)',
        }),
        ("Requests without an answer", "ops", {"{{reason}}": "sum by (reason) (rate(haltgate_unavailable_total[5m])) or vector(0)"}),
        ("Requests by status", "ops", {"{{status}}": "sum by (status) (rate(haltgate_rpc_total[5m]))"}),
        ("Calls under way", "none", {"{{instance}}": "haltgate_calls_in_flight"}),
        ("Connections", "none", {"{{port}}": "sum by (port) (haltgate_connections)"}),
        ("Refused for their rate", "ops", {"{{limit}}": "sum by (limit) (rate(haltgate_rate_limited_total[5m])) or vector(0)"}),
        ("Connections that failed", "ops", {
            "{{port}} {{reason}}": "sum by (port, reason) (rate(haltgate_handshake_failures_total[5m])) or vector(0)",
        }),
        ("Calls by hooks and proxies", "ops", {
            "{{adapter}} {{verdict}}": "sum by (adapter, verdict) (rate(haltgate_adapter_verdicts_total[5m])) or vector(0)",
        }),
        ("Releases", "none", {"{{version}}": "count by (version) (haltgate_build_info)"}),
    ],
    "raft": [
        ("Leader", "none", {"{{instance}}": "haltgate_raft_is_leader"}),
        ("Changes of leader", "none", {"{{instance}}": "increase(haltgate_raft_leader_changes_total[1h])"}),
        ("Members", "none", {"{{kind}}": "max by (kind) (haltgate_raft_members)"}),
        ("Oldest entry that waits for a quorum", "s", {"{{instance}}": "haltgate_raft_uncommitted_seconds"}),
        ("Log entries", "ops", {"{{instance}}": "deriv(haltgate_raft_last_log_index[5m])"}),
        ("Entries not applied yet", "none", {"{{instance}}": "haltgate_raft_committed_index - haltgate_raft_applied_index"}),
        ("Entries in the log", "none", {"{{instance}}": "haltgate_raft_last_log_index - haltgate_raft_purged_index"}),
        ("Entries since the snapshot", "none", {"{{instance}}": "haltgate_raft_applied_index - haltgate_raft_snapshot_index"}),
        ("Snapshots that failed", "none", {"{{instance}}": "haltgate_snapshot_failures"}),
        ("Room on the disk", "bytes", {
            "{{instance}} free": "haltgate_disk_free_bytes",
            "{{instance}} refuses calls below": "haltgate_disk_min_free_bytes",
        }),
        ("Writes that RocksDB holds back", "none", {"{{instance}} {{database}}": "haltgate_storage_stalled"}),
        ("What RocksDB has to rewrite", "bytes", {"{{instance}} {{database}}": "haltgate_storage_compaction_pending_bytes"}),
        ("Clocks", "s", {
            "{{instance}} ahead of the others": "haltgate_clock_skew_seconds",
            "log time ahead of the clocks": "max(haltgate_log_time_ahead_seconds)",
        }),
        ("Time left of certificates", "s", {"{{instance}}": "haltgate_certificate_expiry_seconds - time()"}),
    ],
    "governance": [
        ("Calls denied by the kill switch", "ops", {
            "calls": 'sum(rate(haltgate_verdicts_total{reason="run_halted"}[5m])) or vector(0)',
        }),
        ("Orders of the kill switch, drills included", "none", {
            "engaged": "max(increase(haltgate_halts_engaged_total[1h]))",
            "released": "max(increase(haltgate_halts_released_total[1h]))",
        }),
        ("Halts that are engaged", "none", {"{{mode}}": "max by (mode) (haltgate_halts_active)"}),
        ("Newest order that each node has applied", "none", {"{{instance}}": "haltgate_halt_epoch"}),
        ("Orders that a node has not confirmed", "none", {"{{instance}}": "haltgate_halt_lag_epochs"}),
        ("Time since a drill passed", "s", {"newest": "min(haltgate_drill_age_seconds)"}),
        ("Time until every node had stopped", "s", {
            "99 %": "histogram_quantile(0.99, sum by (le) (increase(haltgate_halt_confirm_seconds_bucket[1d])))",
        }),
        ("Nodes stopped on their machine", "none", {"{{instance}}": "haltgate_emergency_stop"}),
        ("Calls that wait for people", "none", {"open": "max(haltgate_approvals_open)"}),
        ("The longest wait for a person", "s", {"oldest": "max(haltgate_approvals_oldest_seconds)"}),
        ("What people decided", "none", {"{{decision}}": "sum by (decision) (increase(haltgate_approvals_decided_total[1h]))"}),
        ("Browsers at the console", "none", {"signed in": "max(haltgate_console_sessions)"}),
        ("Channels that take nothing", "s", {"{{channel}}": "max by (channel) (haltgate_channel_failing_seconds)"}),
        ("Calls put to people", "ops", {"calls": 'sum(rate(haltgate_verdicts_total{verdict="HITL"}[5m])) or vector(0)'}),
        ("Sessions", "none", {
            "opened": "max(increase(haltgate_sessions_opened_total[1h]))",
            "ended": "max(increase(haltgate_sessions_closed_total[1h]))",
            "stopped for their behaviour": "max(increase(haltgate_circuit_trips_total[1h]))",
        }),
        ("Allowed calls", "none", {
            "reported": "max(increase(haltgate_holds_settled_total[1h]))",
            "never reported": "max(increase(haltgate_holds_expired_total[1h]))",
        }),
        ("Spent, and not on the accounts", "currencyUSD", {"last day": "max(increase(haltgate_uncharged_usd_total[1d]))"}),
        ("Audit entries", "ops", {"entries": "max(deriv(haltgate_audit_sequence[5m]))"}),
        ("Audit entries not signed, or missing", "none", {
            "not signed": "max(haltgate_audit_sequence) - max(haltgate_audit_sealed_sequence)",
            "{{instance}} lacks": "haltgate_audit_missing_entries",
        }),
        ("Refused for who they are", "ops", {"{{reason}}": "sum by (reason) (rate(haltgate_auth_failures_total[5m])) or vector(0)"}),
    ],
}

SOURCE = {"type": "prometheus", "uid": "${source}"}


def of_cluster(expression: str) -> str:
    """Puts the chosen cluster into each selector."""
    chosen = 'cluster=~"$cluster"'
    inside = re.sub(r"\b((?:cluster:)?haltgate_[\w:]+)\{", rf"\1{{{chosen},", expression)
    return re.sub(r"\b((?:cluster:)?haltgate_[\w:]+)(?![\w:{])", rf"\1{{{chosen}}}", inside)


def panel(number: int, title: str, unit: str, lines: dict[str, str]) -> dict:
    return {
        "id": number + 1,
        "type": "timeseries",
        "title": title,
        "datasource": SOURCE,
        "gridPos": {"x": number % 3 * 8, "y": number // 3 * 8, "w": 8, "h": 8},
        "fieldConfig": {"defaults": {"unit": unit}, "overrides": []},
        "targets": [
            {"refId": chr(ord("A") + at), "datasource": SOURCE, "expr": of_cluster(expression), "legendFormat": legend}
            for at, (legend, expression) in enumerate(lines.items())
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
            # Targets without a label `cluster` are in "All".
            {"name": "cluster", "type": "query", "datasource": SOURCE, "query": clusters, "refresh": 2,
             "includeAll": True, "allValue": ".*", "current": {"text": "All", "value": "$__all"}},
        ]},
        "panels": [panel(number, *row) for number, row in enumerate(DASHBOARDS[name])],
    }


def files() -> dict[Path, str]:
    folder = Path(__file__).parent
    return {folder / f"{name}.json": json.dumps(dashboard(name), indent=1) + "\n" for name in DASHBOARDS}


if __name__ == "__main__":
    for path, text in files().items():
        path.write_text(text)
