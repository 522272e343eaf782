#!/usr/bin/env python3
"""Generates the Grafana dashboards in charts/haltgate/files/dashboards.

To change a dashboard, edit this file, run `make dashboards` and commit the generated files too.
Where a panel has a corresponding alert, its thresholds are those of the alert.

The files are committed, so that users need neither Python nor the Grafana SDK.

Replicated values are aggregated with `max`, so every query must select one cluster. A total is the
largest increase on any node over the whole time range. Adding up shorter intervals could count a
charge twice, because nodes are scraped at different times.
"""

import json
from pathlib import Path

from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.models.dashboard import Dashboard

from panels import Panel, build_dashboard, graph, label_variable, ranking, tile

HOUR, DAY = 3600, 86400
USD = "currencyUSD"

LATENCY = ("green", (0.025, "orange"), (0.5, "red"))
PROXY_LATENCY = ("green", (0.25, "red"))
BUDGET = ("green", (0.8, "orange"), (1, "red"))
LIMIT = ("green", (0.7, "orange"), (0.85, "red"))
VERDICT_COLORS = {"ALLOW": "green", "DENY": "red", "HITL": "orange", "none": "purple"}


def rate_by(labels: str, counter: str) -> str:
    """Returns the rate of a counter for which each process counts only its own events."""
    return f"sum by ({labels}) (rate({counter}[$__rate_interval]))"


def rate_or_zero(labels: str, counter: str) -> str:
    """Works like `rate_by`, but draws a line at zero for a counter that has no series yet."""
    return f'{rate_by(labels, counter)} or on () label_replace(vector(0), "{labels.split(",")[0]}", "none so far", "", "")'


def availability(window: str) -> str:
    """Returns the availability. It is unknown while no node is ready, because clients report later."""
    return f"cluster:haltgate_answered:ratio_rate{window} and on () haltgate_ready == 1"


def quantile(fraction: float, histogram: str, by: str = "", matchers: str = "") -> str:
    buckets = f"{histogram}_bucket{matchers}"
    return f"histogram_quantile({fraction}, {rate_by(f'{by}, le' if by else 'le', buckets)})"


def cluster_wide(change: str, by: str = "") -> str:
    """Aggregates the rate or the increase of a counter that every node reports for the cluster.

    A sum over the nodes would count each event once per node. The maximum is taken last, because
    the nodes' counters start at different times.
    """
    if not by:
        return f"max(sum by (instance) ({change}))"
    return f"max by ({by}) (sum by (instance, {by}) ({change}))"


def per_hour(counter: str, by: str = "") -> str:
    """Returns the hourly rate of a cluster-wide counter."""
    return f"3600 * {cluster_wide(f'rate({counter}[$__rate_interval])', by)}"


def in_range(counter: str, by: str = "") -> str:
    """Returns the increase of a cluster-wide counter during the dashboard's time range."""
    return cluster_wide(f"increase({counter}[$__range])", by)


def overview() -> Dashboard:
    rows = {
        "Status": status_tiles(),
        "Fleet": fleet_panels(),
        "Verdicts": verdict_panels(),
        "Latency": latency_panels(),
        "Proxies": proxy_panels(),
        "Kill switch and approvals": control_panels(),
    }
    return build_dashboard("overview", "overview", "Whether the cluster is healthy and how it answers agents.", rows)


def status_tiles() -> list[list[Panel]]:
    return [
        [
            tile(
                "Leader",
                "The node that leads the cluster. Without a leader, no call receives a verdict.",
                # A leader that is cut off from the others may still report that it leads.
                "topk(1, haltgate_raft_term and haltgate_raft_is_leader == 1)",
                label="instance",
                thresholds=("green",),
            ),
            tile(
                "Ready nodes",
                "The share of the cluster's members that are ready to decide calls.",
                "sum(haltgate_ready) / max(sum by (instance) (haltgate_raft_members))",
                unit="percentunit",
                decimals=0,
                thresholds=("red", (0.51, "orange"), (1, "green")),
            ),
            tile(
                "Active halts",
                "The number of engaged kill switches, in any mode. `haltgate kill list` lists them.",
                "max(sum by (instance) (haltgate_halts_active))",
                thresholds=("green", (1, "red")),
            ),
            tile(
                "Pending approvals",
                "The number of calls that are waiting for an approver. `haltgate approvals list` shows them.",
                "max(haltgate_approvals_open)",
                thresholds=("green", (1, "orange")),
            ),
            tile(
                "Firing alerts",
                "The number of Haltgate alerts that are firing for this cluster. Prometheus lists them with their runbooks.",
                # The recorded series shows that the rules are installed.
                'count(ALERTS{alertname=~"Haltgate.*",alertstate="firing"}) or 0 * count(cluster:haltgate_verdict_seconds:rate5m)',
                thresholds=("green", (1, "red")),
            ),
            tile(
                "Backup age",
                "The time since the last complete backup was started.",
                "time() - (max(max_over_time(haltgate_last_backup_timestamp_seconds[2d])) > 0)",
                unit="s",
                decimals=0,
                thresholds=("green", (26 * HOUR, "red")),
            ),
        ],
        [
            tile(
                "Verdicts",
                "The number of verdicts per second during the last five minutes.",
                "sum(rate(haltgate_verdict_seconds_count[5m]))",
                unit="reqps",
            ),
            tile(
                "Availability (24 h)",
                "The share of the calls that received a verdict. The objective is 99.95%.",
                availability("1d"),
                unit="percentunit",
                decimals=2,
                thresholds=("red", (0.9985, "orange"), (0.9995, "green")),
            ),
            tile(
                "p99 latency",
                "The 99th percentile of the time to decide a call during the last five minutes. The objective is 25 ms.",
                "cluster:haltgate_verdict_seconds:p99_rate5m",
                unit="s",
                thresholds=LATENCY,
            ),
            tile(
                "Spend (24 h)",
                "The amount that was charged during the last 24 hours. The spend dashboard has the details.",
                cluster_wide("increase(haltgate_spend_usd_total[1d])"),
                unit=USD,
                decimals=2,
            ),
            fullest_budget_tile("haltgate_budget_used_ratio"),
            tile(
                "Drill age",
                "The time since the last successful `haltgate kill drill`. A node forgets its drills when it restarts.",
                "min(haltgate_drill_age_seconds)",
                unit="s",
                decimals=0,
            ),
        ],
    ]


def fullest_budget_tile(selector: str) -> Panel:
    return tile(
        "Fullest budget",
        "The largest share of a budget that is spent or held. Above 100%, it is overdrawn.",
        f"max({selector})",
        unit="percentunit",
        decimals=0,
        thresholds=BUDGET,
    )


def fleet_panels() -> list[list[Panel]]:
    return [
        [
            tile(
                "Client connections",
                "The open connections of agents, proxies and users to all nodes.",
                'sum(haltgate_connections{port!="peers"})',
            ),
            tile(
                "New sessions",
                "The number of sessions opened per second during the last five minutes.",
                "max(rate(haltgate_sessions_opened_total[5m]))",
                unit="ops",
            ),
            tile(
                "Fullest limit",
                "The largest share of a limit that any node uses. At about 85%, the node starts to refuse its heaviest tenant.",
                "max(haltgate_limit_used_ratio)",
                unit="percentunit",
                decimals=0,
                thresholds=LIMIT,
            ),
            tile(
                "Expiring API keys",
                "The long-lived keys that were used during the last day and expire within seven days.",
                "max(haltgate_api_keys_expiring)",
                thresholds=("green", (1, "orange")),
            ),
            tile(
                "In shadow mode",
                "The organizations and agents whose budgets, rules and breakers are suspended by shadow mode.",
                "max(haltgate_shadow_mode_scopes)",
                thresholds=("green", (1, "orange")),
            ),
        ],
        [
            graph(
                "Calls without a verdict",
                "The calls that failed after all retries. A client reports them when it next reaches a node, which can be after the outage.",
                {"counted by the {{counted_by}}": rate_by("counted_by", "haltgate_unanswered_calls_total")},
                unit="reqps",
                stacked=True,
            ),
            graph(
                "Use of limits",
                "The share of each limit that is in use on the fullest node or LLM proxy. The sizing guide explains each limit.",
                {
                    "{{limit}}": "max by (limit) (haltgate_limit_used_ratio)",
                    "proxy {{limit}}": "max by (limit) (haltgate_proxy_limit_used / haltgate_proxy_limit_capacity)",
                },
                unit="percentunit",
                thresholds=LIMIT,
            ).axis_soft_max(1),
            graph(
                "Refusals by limit",
                "The requests that a limit of a node refused. Each retry counts.",
                {"{{limit}}": rate_or_zero("limit", "haltgate_rate_limited_total")},
                unit="reqps",
            ),
        ],
        [
            *top_spenders("haltgate_spend_usd_total"),
            graph(
                "Calls that were not enforced",
                "The calls that only shadow mode or observe mode allowed.",
                {"would be blocked: {{reason}}": rate_or_zero("reason", "haltgate_observed_verdicts_total")},
                unit="reqps",
            ),
        ],
    ]


def top_spenders(charged: str) -> list[Panel]:
    return [
        ranking(
            "Top organizations",
            "The ten organizations that spent the most during the time range.",
            "{{organization}}",
            in_range(charged, "organization"),
            unit=USD,
        ).decimals(2),
        ranking(
            "Top models",
            "The ten models that cost the most during the time range. The model `(none)` represents tool calls.",
            "{{model}}",
            in_range(charged, "model"),
            unit=USD,
        ).decimals(2),
    ]


def verdict_panels() -> list[list[Panel]]:
    return [
        [
            graph(
                "Verdicts",
                "The verdicts that the nodes returned. HITL means that the call needs approval.",
                {"{{verdict}}": rate_or_zero("verdict", "haltgate_verdicts_total")},
                unit="reqps",
                stacked=True,
                colors=VERDICT_COLORS,
            ),
            graph(
                "Denials by reason",
                "The reasons of the DENY verdicts. `run_halted` means that the kill switch denied the call.",
                {"{{reason}}": rate_or_zero("reason", 'haltgate_verdicts_total{verdict="DENY"}')},
                unit="reqps",
                stacked=True,
            ),
        ],
        [
            graph(
                "Availability",
                "The share of the calls that received a verdict. A denial is a verdict. The objective is 99.95%.",
                {"preceding hour": availability("1h"), "preceding day": availability("1d")},
                unit="percentunit",
                thresholds=("red", (0.9995, "green")),
            )
            .axis_soft_min(0.999)
            .max(1),
            graph(
                "Failed attempts by reason",
                "The requests that failed because the cluster was unavailable or overloaded. Each retry counts, and the call may still have succeeded.",
                {"{{reason}}": rate_or_zero("reason", "haltgate_unavailable_total")},
                unit="reqps",
                stacked=True,
            ),
        ],
    ]


def latency_panels() -> list[list[Panel]]:
    return [
        [
            graph(
                "Verdict latency",
                "The time that a node takes to decide a call from gRPC, HTTP, a hook or a proxy. "
                "It excludes waiting for an approver. The objective is a p99 of 25 ms.",
                {
                    "p99": quantile(0.99, "haltgate_verdict_seconds"),
                    "p50": quantile(0.5, "haltgate_verdict_seconds"),
                    "p90 wait in the queue": quantile(0.9, "haltgate_queue_wait_seconds"),
                },
                unit="s",
                thresholds=LATENCY,
            ),
            graph(
                "HTTP latency (p99)",
                "The time until the response headers of the HTTP API. For calls, hooks and approvals, it includes any wait for an approver.",
                {"{{route}}": quantile(0.99, "haltgate_http_seconds", "route", '{route=~"/(v1|beta|access)/.*"}')},
                unit="s",
            ),
            graph(
                "gRPC latency (p99)",
                "The time until the response of each RPC that agents and proxies use. For a stream, it is the time until the stream opens.",
                {"{{rpc}}": quantile(0.99, "haltgate_rpc_seconds", "rpc", '{rpc=~"shackle.*"}')},
                unit="s",
            ),
        ]
    ]


def proxy_panels() -> list[list[Panel]]:
    return [
        [
            graph(
                "LLM proxy: requests",
                "The requests to `haltgate proxy` that have ended, by outcome.",
                {"{{outcome}}": rate_by("outcome", "haltgate_proxy_requests_total")},
                unit="reqps",
                stacked=True,
                colors={"completed": "green", "denied": "red"},
            ),
            graph(
                "LLM proxy: added latency (p99)",
                "The time that each proxy waits for a verdict, including the network. "
                "The time until the hold also includes waiting for budget or for an approver.",
                {
                    "{{instance}} verdict": quantile(0.99, "haltgate_proxy_verdict_duration_seconds", "instance"),
                    "{{instance}} hold": quantile(0.99, "haltgate_proxy_hold_duration_seconds", "instance"),
                },
                unit="s",
                thresholds=PROXY_LATENCY,
            ),
            graph(
                "LLM proxy: request duration (p99)",
                "The duration of the whole request, most of which is the provider's time.",
                {"{{upstream}}": quantile(0.99, "haltgate_proxy_request_duration_seconds", "upstream", '{upstream!=""}')},
                unit="s",
            ),
        ],
        [
            graph(
                "MCP proxy: calls",
                "The tool calls through `haltgate mcp --listen`, by final verdict. `none` means that the cluster was unavailable.",
                {"{{verdict}}": rate_by("verdict", "haltgate_mcp_calls_total")},
                unit="reqps",
                stacked=True,
                colors=VERDICT_COLORS,
            ),
            graph(
                "MCP proxy: added latency (p99)",
                "The time that each proxy waits for a verdict, including the network. It excludes waiting for an approver.",
                {"{{instance}}": quantile(0.99, "haltgate_mcp_verdict_duration_seconds", "instance")},
                unit="s",
                thresholds=PROXY_LATENCY,
            ),
            graph(
                "MCP proxy: call duration (p99)",
                "The duration of the whole call, including approval and the MCP server's time.",
                {"{{instance}}": quantile(0.99, "haltgate_mcp_call_duration_seconds", "instance")},
                unit="s",
            ),
        ],
    ]


def control_panels() -> list[list[Panel]]:
    return [
        [
            graph(
                "Halts and emergency stops",
                "The engaged kill switches by mode, and the nodes whose emergency stop is engaged.",
                {"{{mode}}": "max by (mode) (haltgate_halts_active)", "emergency stop": "sum(haltgate_emergency_stop)"},
                colors={"halt": "red", "pause": "orange", "drain": "yellow", "emergency stop": "purple"},
            )
            .decimals(0)
            .axis_soft_max(1),
            graph(
                "Unconfirmed kill switch changes",
                "The number of changes that a node has not applied. A node that stays above zero may have missed a halt.",
                {"{{instance}}": "haltgate_halt_lag_epochs"},
                thresholds=("green", (1, "red")),
            )
            .decimals(0)
            .axis_soft_max(1),
            graph(
                "Halt confirmation latency",
                "The time until every reachable node has applied a halt, for the halts of the preceding day.",
                {"p99": "histogram_quantile(0.99, sum by (le) (increase(haltgate_halt_confirm_seconds_bucket[1d])))"},
                unit="s",
                thresholds=("green", (2.5, "red")),
            ),
        ],
        [
            graph(
                "Approval waiting time",
                "The age of the oldest pending request, and of the oldest message that each notification channel has failed to deliver.",
                {
                    "oldest request": "max(haltgate_approvals_oldest_seconds)",
                    "channel {{channel}}": "max by (channel) (haltgate_channel_failing_seconds)",
                },
                unit="s",
                thresholds=("green", (180, "red")),
            ),
            graph(
                "Approval decisions",
                "The decisions that approvers made during the preceding hour.",
                {"{{decision}}": "sum by (decision) (increase(haltgate_approvals_decided_total[1h]))"},
                stacked=True,
                colors={"approve": "green", "reject": "red"},
            ).decimals(0),
            graph(
                "Sessions",
                "The sessions that were opened, ended or stopped by a circuit breaker during the preceding hour.",
                {
                    "opened": "max(increase(haltgate_sessions_opened_total[1h]))",
                    "ended": "max(increase(haltgate_sessions_closed_total[1h]))",
                    "circuit breaker tripped": "max(increase(haltgate_circuit_trips_total[1h]))",
                },
                colors={"circuit breaker tripped": "red"},
            ).decimals(0),
        ],
    ]


def spend() -> Dashboard:
    selected = 'organization=~"$organization"'
    charged = f"haltgate_spend_usd_total{{{selected}}}"
    tokens = f"haltgate_tokens_total{{{selected}}}"
    budgets = f"haltgate_budget_used_ratio{{{selected}}}"
    budget_legend = "{{organization}}: {{budget}}, {{period}}"
    fullest_budgets = f"max by (organization, budget, period) ({budgets})"
    top_organizations, top_models = top_spenders(charged)
    rows = {
        "Totals": [
            [
                tile(
                    "Spend",
                    "The amount that was charged during the time range, before refunds. "
                    "Prometheus estimates it from samples, and `haltgate usage` has the exact amount.",
                    in_range(charged),
                    unit=USD,
                    decimals=2,
                ),
                tile(
                    "Refunds",
                    "The amount that late reports and corrections gave back during the time range.",
                    in_range(f"haltgate_refunds_usd_total{{{selected}}}"),
                    unit=USD,
                    decimals=2,
                ),
                tile(
                    "Spend (1 h)",
                    "The amount that was charged during the last hour of the time range.",
                    cluster_wide(f"increase({charged}[1h])"),
                    unit=USD,
                    decimals=2,
                ),
                tile(
                    "Input tokens",
                    "The input tokens that were reported during the time range.",
                    in_range(f'haltgate_tokens_total{{{selected},type="input"}}'),
                ),
                tile(
                    "Output tokens",
                    "The output tokens that were reported during the time range.",
                    in_range(f'haltgate_tokens_total{{{selected},type="output"}}'),
                ),
                fullest_budget_tile(budgets),
            ]
        ],
        "Spend": [
            [
                graph(
                    "Spend per hour by organization",
                    "The rate of spending. To see the spend of each agent, use the console or `haltgate usage --by agent`.",
                    {"{{organization}}": per_hour(charged, "organization")},
                    unit=USD,
                    stacked=True,
                ).interval("5m"),
                top_organizations,
            ],
            [
                graph(
                    "Spend per hour by model",
                    "The rate of spending. The model `(none)` represents tool calls.",
                    {"{{model}}": per_hour(charged, "model")},
                    unit=USD,
                    stacked=True,
                ).interval("5m"),
                top_models,
            ],
        ],
        "Budgets": [
            [
                graph(
                    "Budget use",
                    "The share of the limit that is spent or held, for the fullest balance of each budget.",
                    {budget_legend: fullest_budgets},
                    unit="percentunit",
                    thresholds=BUDGET,
                ).axis_soft_max(1),
                ranking(
                    "Budgets closest to their limit",
                    "The current share of the limit that is spent or held. `haltgate budget show NAME` lists the balances.",
                    budget_legend,
                    fullest_budgets,
                    unit="percentunit",
                    thresholds=BUDGET,
                    maximum=1,
                ),
            ]
        ],
        "Tokens": [
            [
                graph(
                    "Tokens per hour by model",
                    "The rate of input and output tokens together.",
                    {"{{model}}": per_hour(tokens, "model")},
                    stacked=True,
                ).interval("5m"),
                graph(
                    "Tokens per hour by type",
                    "The rates of input and output tokens. Input includes cached tokens.",
                    {"{{type}}": per_hour(tokens, "type")},
                    stacked=True,
                ).interval("5m"),
            ]
        ],
        "Accuracy of the charges (all organizations)": [
            [
                graph(
                    "Reported outcomes",
                    "The allowed calls of the preceding hour. A call whose outcome is not reported is charged at its estimate by default.",
                    {
                        "reported": "max(increase(haltgate_holds_settled_total[1h]))",
                        "not reported": "max(increase(haltgate_holds_expired_total[1h]))",
                    },
                    colors={"reported": "green", "not reported": "red"},
                ).decimals(0),
                graph(
                    "Inexact charges",
                    "The calls of the preceding hour whose model has no price, or whose usage the LLM proxy had to estimate.",
                    {
                        "fallback price": "max(increase(haltgate_fallback_priced_total[1h]))",
                        "estimated usage": "sum(increase(haltgate_proxy_estimated_calls_total[1h]))",
                    },
                ).decimals(0),
                graph(
                    "Reported cost that was not charged",
                    "The cost of the preceding hour that callers reported above their holds although their reports are not trusted.",
                    {"not charged": "max(increase(haltgate_uncharged_usd_total[1h]))"},
                    unit=USD,
                    colors={"not charged": "red"},
                ),
            ]
        ],
    }
    description = (
        "Spend, tokens and budget use by organization and model. If the only name is (all), set listen.tenant_labels to true on the nodes."
    )
    organization = label_variable("organization", "haltgate_spend_usd_total")
    return build_dashboard("spend", "spend", description, rows, since="now-24h", variables=(organization,))


def internals() -> Dashboard:
    rows = {
        "Raft": raft_panels(),
        "Requests and connections": request_panels(),
        "Storage": storage_panels(),
        "Audit log": audit_panels(),
        "Nodes": node_panels(),
    }
    return build_dashboard("internals", "cluster internals", "Replication, storage and resources of each node.", rows)


def raft_panels() -> list[list[Panel]]:
    return [
        [
            graph(
                "Leader",
                "The value is 1 for the node that leads the cluster.",
                {"{{instance}}": "haltgate_raft_is_leader"},
            ).decimals(0),
            graph(
                "Leader changes",
                "The leader changes that each node observed during the preceding 30 minutes. Each change delays calls.",
                {"{{instance}}": "increase(haltgate_raft_leader_changes_total[30m])"},
                thresholds=("green", (8, "red")),
            ).decimals(0),
            graph(
                "Members",
                "The voting members, and the learners that are still copying the data.",
                {"{{kind}}": "max by (kind) (haltgate_raft_members)"},
            ).decimals(0),
        ],
        [
            graph(
                "Log entries appended",
                "The rate at which each node's Raft log grows. One entry can contain many commands.",
                {"{{instance}}": "deriv(haltgate_raft_last_log_index[$__rate_interval])"},
                unit="ops",
            ),
            graph(
                "Age of the oldest uncommitted entry",
                "This grows when the leader cannot write to a majority of the nodes.",
                {"{{instance}}": "haltgate_raft_uncommitted_seconds"},
                unit="s",
                thresholds=LATENCY,
            ),
            graph(
                "Entries not yet applied",
                "The committed entries that each node has yet to apply. A node that stays above zero is falling behind.",
                {"{{instance}}": "scalar(max(haltgate_raft_committed_index)) - haltgate_raft_applied_index"},
            ).decimals(0),
        ],
    ]


def request_panels() -> list[list[Panel]]:
    return [
        [
            graph(
                "gRPC requests by status",
                "The completed gRPC requests. A denial has the status OK.",
                {"{{status}}": rate_by("status", "haltgate_rpc_total")},
                unit="reqps",
                stacked=True,
            ),
            graph(
                "HTTP requests by status",
                "The completed requests to the HTTP API and the console.",
                {"{{code}}": rate_by("code", "haltgate_http_total")},
                unit="reqps",
                stacked=True,
            ),
            graph(
                "Verdict latency by node (p99)",
                "The time that each node takes to decide a call. If all nodes are slow, examine the leader.",
                {"{{instance}}": quantile(0.99, "haltgate_verdict_seconds", "instance")},
                unit="s",
                thresholds=LATENCY,
            ),
            graph(
                "Calls in flight",
                "The agent requests that are waiting or in progress on each node. Each 4 KiB of a request counts once more.",
                {"{{instance}}": "haltgate_calls_in_flight"},
            ).decimals(0),
        ],
        [
            graph(
                "Connections",
                "The open connections to all nodes, by port.",
                {"{{port}}": "sum by (port) (haltgate_connections)"},
                stacked=True,
            ).decimals(0),
            graph(
                "Handshake failures",
                "The connections that were closed before their first request.",
                {"{{port}} {{reason}}": rate_or_zero("port, reason", "haltgate_handshake_failures_total")},
                unit="ops",
                thresholds=("green", (1, "red")),
            ),
            graph(
                "Rejected credentials and permissions",
                "The requests that failed authentication or authorization, by the check that failed.",
                {"{{reason}}": rate_or_zero("reason", "haltgate_auth_failures_total")},
                unit="reqps",
                thresholds=("green", (1, "red")),
            ),
        ],
    ]


def storage_panels() -> list[list[Panel]]:
    return [
        [
            graph(
                "Free disk space",
                "A node rejects agent calls when its free space falls below the required minimum.",
                {"{{instance}}": "haltgate_disk_free_bytes", "required minimum": "max(haltgate_disk_min_free_bytes)"},
                unit="bytes",
                colors={"required minimum": "red"},
            ),
            graph(
                "RocksDB pending compaction",
                "The data that RocksDB has yet to compact. If it keeps growing, the disk is too slow.",
                {"{{instance}} {{database}}": "haltgate_storage_compaction_pending_bytes"},
                unit="bytes",
            ),
            graph(
                "RocksDB write stalls",
                "The share of the preceding ten minutes during which RocksDB delayed writes.",
                {"{{instance}} {{database}}": "avg_over_time(haltgate_storage_stalled[10m])"},
                unit="percentunit",
                thresholds=("green", (0.25, "red")),
            ).axis_soft_max(1),
        ],
        [
            graph(
                "Entries in the Raft log",
                "The entries that each node retains. It purges old entries after a snapshot.",
                {"{{instance}}": "haltgate_raft_last_log_index - haltgate_raft_purged_index"},
            ),
            graph(
                "Entries since the last snapshot",
                "This drops each time that a node completes a snapshot.",
                {"{{instance}}": "haltgate_raft_applied_index - haltgate_raft_snapshot_index"},
            ),
            graph(
                "Snapshot failures",
                "The failed attempts to build a snapshot since each node started.",
                {"{{instance}}": "haltgate_snapshot_failures"},
                thresholds=("green", (1, "red")),
            )
            .decimals(0)
            .axis_soft_max(1),
        ],
    ]


def audit_panels() -> list[list[Panel]]:
    return [
        [
            graph(
                "Audit entries",
                "The rate at which the audit log grows.",
                {"entries": "max(deriv(haltgate_audit_sequence[$__rate_interval]))"},
                unit="ops",
            ),
            graph(
                "Unsigned and missing audit entries",
                "The newest entries that are not signed yet, and the old entries that each node has yet to fetch from its peers.",
                {
                    "unsigned": "max(haltgate_audit_sequence) - max(haltgate_audit_sealed_sequence)",
                    "missing on {{instance}}": "haltgate_audit_missing_entries",
                },
            ).decimals(0),
        ]
    ]


def node_panels() -> list[list[Panel]]:
    return [
        [
            graph(
                "CPU",
                "The CPU time that each node uses. 100% is one core.",
                {"{{instance}}": 'rate(process_cpu_seconds_total{job="haltgate"}[$__rate_interval])'},
                unit="percentunit",
            ),
            graph(
                "Memory",
                "The resident memory of each node.",
                {"{{instance}}": 'process_resident_memory_bytes{job="haltgate"}'},
                unit="bytes",
            ),
            graph(
                "Open files",
                "The file descriptors of each node, including its connections.",
                {"{{instance}}": 'process_open_fds{job="haltgate"}'},
            ),
        ],
        [
            graph(
                "Clock skew",
                "How far each node's clock is ahead of the others, and how far log time is ahead of the clocks.",
                {"{{instance}}": "haltgate_clock_skew_seconds", "log time": "max(haltgate_log_time_ahead_seconds)"},
                unit="s",
                thresholds=("red", (-1, "green"), (1, "red")),
            )
            .axis_soft_min(-1)
            .axis_soft_max(1),
            graph(
                "Time until certificate expiry",
                "A node cannot serve clients or reach its peers after its certificate expires.",
                {"{{instance}}": "(haltgate_certificate_expiry_seconds > 0) - time()"},
                unit="s",
                thresholds=("red", (DAY, "orange"), (7 * DAY, "green")),
            ),
            graph(
                "Nodes by version",
                "More than one version should appear only during an upgrade.",
                {"{{version}}": "count by (version) (haltgate_build_info)"},
                stacked=True,
            ).decimals(0),
        ],
    ]


def files() -> dict[Path, str]:
    """Returns the path and the text of each dashboard's JSON file."""
    directory = Path(__file__).resolve().parents[2] / "charts/haltgate/files/dashboards"
    return {
        directory / f"{build.__name__}.json": json.dumps(build(), cls=JSONEncoder, indent=1) + "\n"
        for build in (overview, spend, internals)
    }


if __name__ == "__main__":
    for path, text in files().items():
        path.write_text(text)
