//! The definitions of all Prometheus metrics (docs/reference/metrics.md).
//!
//! Label values come from fixed sets to bound the cardinality. The exception is a limited number of
//! organization and model names in the usage metrics. No label has a session, agent or tool name.

use std::fmt;

use prometheus::{
    Counter, CounterVec, Gauge, GaugeVec, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec,
    IntGauge, IntGaugeVec, Opts, Registry, TextEncoder,
};

/// The label value for all organizations, models or budgets, such as when names must not be shown.
pub const ALL_NAMES: &str = "(all)";

/// The TLS port on which a connection arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Port {
    Clients,
    Https,
    Peers,
}

impl Port {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Clients => "clients",
            Self::Https => "https",
            Self::Peers => "peers",
        }
    }
}

/// Histogram buckets in seconds, from an in-memory response (0.1 ms) to the longest client
/// timeouts.
const LATENCY_BUCKETS: [f64; 16] = [
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];

/// Declares the metric families. Each row has the field, type, name, help text and labels.
macro_rules! families {
    ($($field:ident: $kind:ident $name:literal $help:literal $([$($label:literal),*])?;)*) => {
        /// The metrics of a node and their registry.
        pub struct Metrics {
            registry: Registry,
            $(pub $field: $kind,)*
        }

        impl Metrics {
            /// Creates and registers all metrics.
            ///
            /// # Errors
            /// Fails if two metrics have the same name, which is a programming error.
            pub fn new() -> Result<Self, prometheus::Error> {
                let registry = Registry::new();
                haltgate_logging::register_metrics(&registry)?;
                $(
                    let $field = $kind::new_family(Opts::new($name, $help), &[$($($label),*)?])?;
                    registry.register(Box::new($field.clone()))?;
                )*
                Ok(Self { registry, $($field,)* })
            }
        }
    };
}

families! {
    build_info: IntGaugeVec "haltgate_build_info" "Always 1. The label contains the software version." ["version"];
    ready: IntGauge "haltgate_ready" "1 if this node is ready to decide calls.";
    emergency_stop: IntGauge "haltgate_emergency_stop" "1 while the emergency stop of this node is engaged.";

    connections: IntGaugeVec "haltgate_connections" "Number of open connections." ["port"];
    handshake_failures_total: IntCounterVec "haltgate_handshake_failures_total"
        "Number of connections that were closed before their first request." ["port", "reason"];
    rpc_seconds: HistogramVec "haltgate_rpc_seconds" "Time from the arrival of a gRPC request to its response, in seconds." ["rpc"];
    rpc_total: IntCounterVec "haltgate_rpc_total" "Number of completed gRPC requests, by status." ["rpc", "status"];
    multiplexed_requests_total: IntCounter "haltgate_multiplexed_requests_total" "Number of requests that arrived on Multiplex streams.";
    http_seconds: HistogramVec "haltgate_http_seconds" "Time from the arrival of an HTTP request to its response headers, in seconds." ["route"];
    http_total: IntCounterVec "haltgate_http_total" "Number of completed HTTP requests, by status code." ["route", "code"];
    log_time_ahead_seconds: Gauge "haltgate_log_time_ahead_seconds" "Seconds by which log time is ahead of the voters' clocks. Log time advances more slowly until they catch up.";
    calls_in_flight: IntGauge "haltgate_calls_in_flight" "Number of agent requests in flight on this node, plus one for each 4 KiB of a request.";
    queue_wait_seconds: Histogram "haltgate_queue_wait_seconds" "Time that an agent request waited before this node began to work on it, in seconds.";
    rate_limited_total: IntCounterVec "haltgate_rate_limited_total" "Number of requests rejected by a limit." ["limit"];
    limit_used_ratio: GaugeVec "haltgate_limit_used_ratio" "Fraction of a limit that is in use, from 0 to 1." ["limit"];
    unavailable_total: IntCounterVec "haltgate_unavailable_total"
        "Number of requests that failed because the cluster was unavailable or overloaded." ["reason"];
    auth_failures_total: IntCounterVec "haltgate_auth_failures_total"
        "Number of requests that failed authentication or authorization." ["reason"];
    certificate_expiry_seconds: IntGauge "haltgate_certificate_expiry_seconds"
        "Expiry time of this node's certificate, in seconds since the Unix epoch.";
    api_keys_expiring: IntGauge "haltgate_api_keys_expiring" "Number of long-lived API keys that are in use and expire within seven days.";
    console_sessions: IntGauge "haltgate_console_sessions"
        "Number of active console sessions, capped at 1,000.";
    certificate_reloads_total: IntCounterVec "haltgate_certificate_reloads_total"
        "Number of attempts to reload changed certificate files." ["outcome"];

    verdicts_total: IntCounterVec "haltgate_verdicts_total"
        "Number of verdicts returned by this node, including replayed ones." ["verdict", "reason"];
    unanswered_calls_total: IntCounterVec "haltgate_unanswered_calls_total"
        "Number of calls that received no verdict after all retries." ["counted_by"];
    observed_verdicts_total: IntCounterVec "haltgate_observed_verdicts_total"
        "Number of calls that shadow mode or observe mode allowed, by the first reason that would have blocked them." ["reason"];
    shadow_mode_scopes: IntGauge "haltgate_shadow_mode_scopes" "Number of guards that set shadow mode, capped at 1,000.";
    verdict_seconds: Histogram "haltgate_verdict_seconds"
        "Time that this node took to return a verdict over any transport, in seconds.";
    replays_total: IntCounter "haltgate_replays_total" "Number of stored verdicts that this node returned again for retried requests.";
    inspector_faults_total: IntCounter "haltgate_inspector_faults_total"
        "Number of inspector panics. The affected arguments are treated as unresolved.";
    arguments_lost_total: IntCounterVec "haltgate_recorded_arguments_lost_total"
        "Number of records of arguments that this node dropped, or evicted before they expired." ["cause"];
    withheld_allows_total: IntCounter "haltgate_withheld_allows_total"
        "Number of ALLOW verdicts that were not sent because a halt was engaged after they were committed.";
    halt_confirm_seconds: Histogram "haltgate_halt_confirm_seconds"
        "Time from a halt request until every reachable node has applied it, in seconds.";

    sessions_opened_total: IntCounter "haltgate_sessions_opened_total" "Number of sessions opened in the cluster.";
    sessions_closed_total: IntCounter "haltgate_sessions_closed_total" "Number of sessions ended in the cluster.";
    circuit_trips_total: IntCounter "haltgate_circuit_trips_total" "Number of circuit breaker trips in the cluster.";
    holds_settled_total: IntCounter "haltgate_holds_settled_total" "Number of holds that agents settled.";
    spend_usd_total: CounterVec "haltgate_spend_usd_total" "Cost in USD that was charged in the cluster." ["organization", "model"];
    refunds_usd_total: CounterVec "haltgate_refunds_usd_total"
        "Cost in USD that late reports refunded in the cluster." ["organization", "model"];
    tokens_total: IntCounterVec "haltgate_tokens_total" "Number of tokens that agents reported to the cluster." ["organization", "model", "type"];
    budget_used_ratio: GaugeVec "haltgate_budget_used_ratio"
        "Largest fraction of a balance of the budget that is spent, held or reserved." ["organization", "budget", "period"];
    budget_at_risk_ratio: GaugeVec "haltgate_budget_at_risk_ratio"
        "Fraction that is spent of a shared balance that will run out before it resets, or else 0." ["organization", "budget", "period"];
    uncharged_usd_total: Counter "haltgate_uncharged_usd_total"
        "Reported cost in USD that was not charged because the caller's reports are not trusted.";
    fallback_priced_total: IntCounter "haltgate_fallback_priced_total"
        "Number of reports that were charged at the fallback price because their model has no price.";
    holds_expired_total: IntCounter "haltgate_holds_expired_total" "Number of holds that were settled because they expired or their session ended.";
    halts_engaged_total: IntCounter "haltgate_halts_engaged_total" "Number of halts engaged in the cluster.";
    halts_released_total: IntCounter "haltgate_halts_released_total" "Number of halts released in the cluster.";
    approvals_open: IntGauge "haltgate_approvals_open" "Number of calls that are waiting for approval, capped at 1,000.";
    approvals_oldest_seconds: Gauge "haltgate_approvals_oldest_seconds" "Age of the oldest open approval request, in seconds.";
    approvals_decided_total: IntCounterVec "haltgate_approvals_decided_total" "Number of approval decisions made through this node." ["decision"];
    approvals_waited_seconds_total: Counter "haltgate_approvals_waited_seconds_total"
        "Total waiting time of the approval requests decided through this node, in seconds.";
    halts_active: IntGaugeVec "haltgate_halts_active" "Number of engaged halts, capped at 1,000." ["mode"];
    channel_failing_seconds: IntGaugeVec "haltgate_channel_failing_seconds"
        "Age of the oldest message that a notification channel has failed to deliver, in seconds. Only the leader reports it." ["channel"];
    channel_deliveries_total: IntCounterVec "haltgate_channel_deliveries_total"
        "Number of attempts by this node to deliver a message to a notification channel." ["channel", "outcome"];
    drill_age_seconds: Gauge "haltgate_drill_age_seconds"
        "Seconds since the last successful kill switch drill run by this node, or NaN if there was none since it started.";
    last_backup_timestamp_seconds: IntGauge "haltgate_last_backup_timestamp_seconds"
        "Time at which a client last reported a stored backup to this node, in seconds since the Unix epoch, or 0 if there was none.";
    halt_epoch: IntGauge "haltgate_halt_epoch" "Halt epoch that this node has applied.";

    audit_sequence: IntGauge "haltgate_audit_sequence" "Sequence number of the newest audit entry on this node.";
    audit_sealed_sequence: IntGauge "haltgate_audit_sealed_sequence" "Sequence number of the newest audit entry that is covered by a seal.";
    audit_missing_entries: IntGauge "haltgate_audit_missing_entries"
        "Number of older audit entries that this node has yet to fetch from its peers.";
    audit_pruned_sequence: IntGauge "haltgate_audit_pruned_sequence" "Sequence number of the newest audit entry that any node has pruned.";
    audit_history_bytes: IntGauge "haltgate_audit_history_bytes" "Size of the compressed audit entries on this node.";
    audit_legal_hold: IntGauge "haltgate_audit_legal_hold" "1 if a member has placed a legal hold, which stops pruning.";
    audit_archive_bytes: IntGauge "haltgate_audit_archive_bytes" "Size of this cluster's segments in this node's archive.";
    audit_archive_pending_entries: IntGauge "haltgate_audit_archive_pending_entries"
        "Number of sealed audit entries that are not in this node's archive.";
    audit_archive_failing: IntGauge "haltgate_audit_archive_failing" "1 if the last attempt to archive or prune audit entries failed.";
    audit_archive_free_bytes: Gauge "haltgate_audit_archive_free_bytes"
        "Free space of the archive, or NaN unless it is a directory on a separate volume.";
    audit_index_lag_entries: IntGauge "haltgate_audit_index_lag_entries"
        "Number of audit entries that this node has yet to add to its search index.";
    audit_index_lag_seconds: Gauge "haltgate_audit_index_lag_seconds"
        "Age of the oldest audit entry that is missing from this node's search index, in seconds.";
    audit_index_rebuilds_total: IntCounter "haltgate_audit_index_rebuilds_total"
        "Number of times that this node has discarded an invalid or deleted search index.";
    log_time_seconds: IntGauge "haltgate_log_time_seconds" "The cluster's log time, in seconds since the Unix epoch.";
    clock_skew_seconds: Gauge "haltgate_clock_skew_seconds"
        "Seconds by which this node's clock is ahead of the voters' median, or NaN if the clocks of a majority are unknown.";

    raft_has_leader: IntGauge "haltgate_raft_has_leader" "1 if this node knows the current leader.";
    raft_is_leader: IntGauge "haltgate_raft_is_leader" "1 if this node is the leader.";
    raft_leader_changes_total: IntCounter "haltgate_raft_leader_changes_total" "Number of leader changes observed by this node.";
    raft_term: IntGauge "haltgate_raft_term" "Current Raft term.";
    raft_members: IntGaugeVec "haltgate_raft_members" "Number of cluster members, by kind." ["kind"];
    raft_last_log_index: IntGauge "haltgate_raft_last_log_index" "Index of the last entry in this node's Raft log.";
    raft_committed_index: IntGauge "haltgate_raft_committed_index" "Index of the last log entry that this node knows to be committed.";
    raft_applied_index: IntGauge "haltgate_raft_applied_index" "Index of the last log entry that this node has applied.";
    raft_snapshot_index: IntGauge "haltgate_raft_snapshot_index" "Index of the last log entry in this node's snapshot.";
    raft_purged_index: IntGauge "haltgate_raft_purged_index" "Index of the last entry that was purged from this node's Raft log.";
    raft_uncommitted_seconds: Gauge "haltgate_raft_uncommitted_seconds"
        "Age of the leader's oldest uncommitted entry as known to this node, in seconds.";
    out_of_service: IntGaugeVec "haltgate_out_of_service"
        "1 if this node rejects requests because its data is inconsistent with the cluster. The label gives the reason." ["reason"];
    disk_bytes: IntGauge "haltgate_disk_bytes" "Size of the file system that contains the data directory, in bytes.";
    disk_free_bytes: IntGauge "haltgate_disk_free_bytes" "Free space in the file system that contains the data directory, in bytes.";
    disk_min_free_bytes: IntGauge "haltgate_disk_min_free_bytes" "Free disk space below which agent calls are rejected, in bytes.";
    disk_space_low: IntGauge "haltgate_disk_space_low"
        "1 while agent calls are rejected because this node, or too many other nodes, are low on disk space.";
    storage_stalled: IntGaugeVec "haltgate_storage_stalled"
        "1 while RocksDB delays or stops writes so that compaction can catch up." ["database"];
    storage_compaction_pending_bytes: IntGaugeVec "haltgate_storage_compaction_pending_bytes"
        "Number of bytes that RocksDB has yet to compact." ["database"];
    snapshot_failures: IntGauge "haltgate_snapshot_failures" "Number of failed attempts to build a snapshot since this node started.";

    resident_memory_bytes: IntGauge "process_resident_memory_bytes" "Resident memory size in bytes.";
    cpu_seconds_total: Counter "process_cpu_seconds_total" "Total user and system CPU time in seconds.";
    open_fds: IntGauge "process_open_fds" "Number of open file descriptors.";
}

impl Metrics {
    /// Encodes all metrics in the Prometheus text format.
    pub fn text(&self) -> Result<String, prometheus::Error> {
        TextEncoder::new().encode_to_string(&self.registry.gather())
    }
}

/// Omits the metric families, whose output would be very long.
impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Metrics").finish_non_exhaustive()
    }
}

/// A common constructor for the metric types.
trait Family: Sized {
    fn new_family(opts: Opts, labels: &[&str]) -> Result<Self, prometheus::Error>;
}

macro_rules! impl_family {
    ($($kind:ty),* => $create:expr) => {$(
        impl Family for $kind {
            fn new_family(opts: Opts, labels: &[&str]) -> Result<Self, prometheus::Error> {
                let create: fn(Opts, &[&str]) -> _ = $create;
                create(opts, labels)
            }
        }
    )*};
}

impl_family!(Counter, IntCounter, Gauge, IntGauge => |opts, _| Self::with_opts(opts));
impl_family!(CounterVec, GaugeVec, IntCounterVec, IntGaugeVec => Self::new);
impl_family!(Histogram => |opts, _| Self::with_opts(with_buckets(opts)));
impl_family!(HistogramVec => |opts, labels| Self::new(with_buckets(opts), labels));

fn with_buckets(opts: Opts) -> HistogramOpts {
    HistogramOpts::from(opts).buckets(LATENCY_BUCKETS.to_vec())
}

#[cfg(test)]
mod tests {
    use super::Metrics;

    #[test]
    fn metrics_register_and_encode() {
        let metrics = Metrics::new().unwrap();
        metrics
            .verdicts_total
            .with_label_values(&["ALLOW", "within_thresholds"])
            .inc();
        let text = metrics.text().unwrap();
        assert!(
            text.contains("haltgate_verdicts_total{reason=\"within_thresholds\",verdict=\"ALLOW\"} 1"),
            "{text}"
        );
        assert!(text.contains("haltgate_halt_epoch 0"));
    }
}
