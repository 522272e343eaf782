//! Updates the metrics that describe the state of the node and the cluster.
//!
//! Cheap gauges are refreshed on every scrape. Gauges that need a scan or a contended lock are
//! refreshed on a timer, because any unauthenticated client can request a scrape. Counters follow
//! the events of the state machine.

use std::fs;
use std::ops::Range;
use std::time::Duration;

use haltgate_cluster::Node;
use haltgate_decision::{DurationNs, HaltMode, Timestamp};
use haltgate_state_machine::Event;
use haltgate_state_machine::command::Principal;
use haltgate_state_machine::query::{self, Page};
use haltgate_state_machine::row::{Fault, Key, Rows as _};
use haltgate_store::StateView;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::MissedTickBehavior;

use crate::limits::pools::ratio;
use crate::state::ServerState;
use crate::state::cluster_access::ClusterAccess;
use crate::telemetry::metrics::Metrics;

/// The maximum number of approval requests, halts or console sessions that are counted. It bounds
/// the cost of a scan.
const MAX_SCANNED_ROWS: usize = 1_000;
const COLLECT_INTERVAL: Duration = Duration::from_secs(10);
/// How often the agents' session counts are scanned. A fleet can have thousands of agent names.
const AGENT_SCAN_INTERVAL: Duration = Duration::from_secs(60);
/// How often all API keys are scanned for upcoming expiry.
const KEY_SCAN_INTERVAL: Duration = Duration::from_secs(300);
/// An API key counts as expiring if it expires within this time.
const EXPIRY_WARNING: DurationNs = DurationNs::from_secs(7 * 86_400);
/// An API key counts as in use for this long after a call. A replaced key then stops counting.
const RECENT_USE: DurationNs = DurationNs::from_secs(86_400);

/// Refreshes the gauges that are cheap to compute. This runs on every scrape.
pub fn refresh_gauges(state: &ServerState) {
    let (metrics, node) = (&state.metrics, &state.node);
    let (status, progress) = (node.status(), node.progress());
    let voters = status.members.iter().filter(|member| member.voter).count();
    let learners = status.members.len().saturating_sub(voters);
    for (kind, count) in [("voter", voters), ("learner", learners)] {
        metrics.raft_members.with_label_values(&[kind]).set(gauge(count));
    }
    metrics.raft_has_leader.set(i64::from(status.leader.is_some()));
    metrics.raft_is_leader.set(i64::from(status.is_leader()));
    metrics.raft_term.set(gauge(status.term));
    metrics.raft_last_log_index.set(gauge(status.last_log));
    metrics.raft_committed_index.set(gauge(status.committed));
    metrics.raft_applied_index.set(gauge(progress.applied_index));
    metrics.raft_snapshot_index.set(gauge(status.snapshot));
    metrics.raft_purged_index.set(gauge(status.purged));
    let uncommitted = node.health().uncommitted_for();
    metrics.raft_uncommitted_seconds.set(uncommitted.as_secs_f64());
    metrics.snapshot_failures.set(gauge(node.snapshots().failures()));
    let (disk, is_low) = (node.disk_space(), node.check_disk_space().is_err());
    metrics.disk_free_bytes.set(gauge(disk.free_bytes));
    metrics.disk_bytes.set(gauge(disk.total_bytes));
    metrics.disk_min_free_bytes.set(gauge(disk.min_free_bytes));
    metrics.disk_space_low.set(i64::from(is_low));
    let [used, usable] =
        [disk.free_bytes, disk.min_free_bytes].map(|free| disk.total_bytes.saturating_sub(free));
    metrics
        .limit_used_ratio
        .with_label_values(&["disk"])
        .set(ratio(used, usable));
    state.admission.pools.collect_metrics(metrics);
    let out_of_service = &metrics.out_of_service;
    out_of_service.reset();
    if let Err(reason) = node.check_in_service() {
        out_of_service.with_label_values(&[reason.as_str()]).set(1);
    }
    let (failing, deliveries) = (
        &metrics.channel_failing_seconds,
        &metrics.channel_deliveries_total,
    );
    // A deleted channel must not keep an alert firing.
    failing.reset();
    for channel in state.notifier.monitored() {
        let name = channel.name();
        let age = channel.failing().map(|failure| failure.since.elapsed().as_secs());
        failing.with_label_values(&[name]).set(gauge(age.unwrap_or(0)));
        for (outcome, attempts) in channel.take_counts() {
            deliveries.with_label_values(&[name, outcome]).inc_by(attempts);
        }
    }
    for (cause, count) in node.arguments().take_losses() {
        metrics
            .arguments_lost_total
            .with_label_values(&[cause])
            .inc_by(count);
    }
    let last_drill = *state.health.last_drill.lock();
    metrics
        .drill_age_seconds
        .set(last_drill.map_or(f64::NAN, |at| at.elapsed().as_secs_f64()));
    metrics
        .last_backup_timestamp_seconds
        .set(gauge(state.health.last_backup.unix_seconds()));
    metrics.halt_epoch.set(gauge(progress.halt_epoch));
    metrics.audit_sequence.set(gauge(progress.head_sequence));
    metrics.audit_missing_entries.set(gauge(node.missing_entries()));
    let index = &state.indexer.index;
    let indexed = index.status().sequence;
    let lag_entries = progress.head_sequence.saturating_sub(indexed);
    metrics.audit_index_lag_entries.set(gauge(lag_entries));
    // The age is unknown while this node is still fetching that entry from a peer.
    let lag_seconds = node.reader().entry(indexed + 1).map_or(f64::NAN, |oldest| {
        oldest.map_or(0.0, |oldest| seconds(progress.log_time.since(oldest.timestamp)))
    });
    metrics.audit_index_lag_seconds.set(lag_seconds);
    metrics.audit_index_rebuilds_total.inc_by(index.take_rebuilds());
    let log_time = DurationNs::from_nanos(progress.log_time.nanos());
    metrics.log_time_seconds.set(gauge(log_time.secs()));
    let skew = node.clock_skew().map_or(f64::NAN, signed_seconds);
    metrics.clock_skew_seconds.set(skew);
    metrics.log_time_ahead_seconds.set(seconds(node.log_time_ahead()));
    let in_flight = state.admission.in_flight.used();
    metrics.calls_in_flight.set(gauge(in_flight));
    if let Ok(Some(chain)) = node.reader().chain() {
        metrics.audit_sealed_sequence.set(gauge(chain.sealed_to));
        let retention = chain.retention.unwrap_or_default();
        metrics.audit_pruned_sequence.set(gauge(retention.pruned_to));
        let pending = node
            .audit_log()
            .count_unarchived(retention.discarded_to + 1, chain.sealed_to);
        metrics.audit_archive_pending_entries.set(gauge(pending));
    }
    let (log, archive) = (node.audit_log(), node.archive_health());
    metrics.audit_history_bytes.set(gauge(log.history_bytes()));
    metrics.audit_legal_hold.set(node.has_legal_hold().into());
    metrics.audit_archive_bytes.set(gauge(log.archive_bytes()));
    metrics.audit_archive_failing.set(archive.is_failing().into());
    let free_mib = archive
        .free_bytes()
        .map(|bytes| u32::try_from(bytes >> 20).unwrap_or(u32::MAX));
    metrics
        .audit_archive_free_bytes
        .set(free_mib.map_or(f64::NAN, |mib| f64::from(mib) * 1_048_576.0));
}

/// Reads the resource usage of this process from `/proc` (see proc(5)).
fn collect_process(metrics: &Metrics) {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mut fields = status.split_whitespace().skip_while(|field| *field != "VmRSS:");
    let kib: u64 = fields.nth(1).and_then(|field| field.parse().ok()).unwrap_or(0);
    metrics.resident_memory_bytes.set(gauge(kib.saturating_mul(1024)));
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The second field is the process name in parentheses, which may contain spaces. `utime` and
    // `stime` are the 12th and 13th fields after it.
    let (_, after_name) = stat.rsplit_once(')').unwrap_or_default();
    // User and system time, in hundredths of a second.
    let times = after_name.split_whitespace().skip(11).take(2);
    let used = times.filter_map(|field| field.parse::<f64>().ok()).sum::<f64>() / 100.0;
    let counted = &metrics.cpu_seconds_total;
    counted.inc_by((used - counted.get()).max(0.0));
    // Since Linux 6.2, the directory's size is the count, which saves listing every connection.
    let open = match fs::metadata("/proc/self/fd").map_or(0, |directory| directory.len()) {
        0 => gauge(fs::read_dir("/proc/self/fd").map_or(0, Iterator::count)),
        size => gauge(size),
    };
    metrics.open_fds.set(open);
}

/// Reads RocksDB's compaction backlog. This takes a lock that writers also need.
fn collect_storage(node: &Node, metrics: &Metrics) {
    for (database, backlog) in node.reader().backlogs() {
        let stalled = metrics.storage_stalled.with_label_values(&[database]);
        stalled.set(i64::from(backlog.stalled));
        let pending = metrics
            .storage_compaction_pending_bytes
            .with_label_values(&[database]);
        pending.set(gauge(backlog.compaction_bytes));
    }
}

/// Counts console sessions, excluding unused login links.
fn collect_console(view: &StateView<'_>, metrics: &Metrics) -> Result<(), Fault> {
    let (first, last) = haltgate_state_machine::row::key::login_index_range(None);
    let mut found = Vec::new();
    for (key, _) in view.scan(&first, &last, MAX_SCANNED_ROWS)? {
        if let Key::LoginIndex(_, id) = key {
            found.extend(query::credential(view, &id)?.and_then(|row| row.console));
        }
    }
    found.retain(|console| !console.is_link);
    metrics.console_sessions.set(gauge(found.len()));
    Ok(())
}

/// Finds the agent or organization that is closest to its limit on sessions.
fn collect_sessions(view: &StateView<'_>, metrics: &Metrics) -> Result<(), Fault> {
    let usage = query::session_limit_usage(view)?.into_iter();
    let highest = usage
        .map(|(live, max)| f64::from(live) / f64::from(max))
        .fold(0.0, f64::max);
    metrics
        .limit_used_ratio
        .with_label_values(&["sessions"])
        .set(highest);
    Ok(())
}

fn collect_shadow_mode(view: &StateView<'_>, metrics: &Metrics) -> Result<(), Fault> {
    let scopes = query::shadow_guards(view, None, page(None))?.items;
    metrics.shadow_mode_scopes.set(gauge(scopes.len()));
    Ok(())
}

/// Counts the engaged halts by mode.
fn collect_halts(view: &StateView<'_>, metrics: &Metrics) -> Result<(), Fault> {
    let halts = query::halts(view, &Principal::cluster_wide("metrics"), page(None))?;
    for mode in [HaltMode::Drain, HaltMode::Pause, HaltMode::Halt] {
        let count = halts.items.iter().filter(|(_, halt)| halt.mode == mode).count();
        let family = &metrics.halts_active;
        family.with_label_values(&[mode.as_str()]).set(gauge(count));
    }
    Ok(())
}

/// Counts the open approval requests and measures the age of the oldest.
fn collect_approvals(view: &StateView<'_>, metrics: &Metrics, now: Timestamp) -> Result<(), Fault> {
    let mut open = query::approvals(view, &Principal::cluster_wide("metrics"), false, page(None))?.items;
    open.retain(|(_, approval)| approval.status.is_open());
    metrics.approvals_open.set(gauge(open.len()));
    let oldest = open.iter().map(|(_, approval)| approval.opened_at).min();
    let waited = now.since(oldest.unwrap_or(now));
    metrics.approvals_oldest_seconds.set(seconds(waited));
    Ok(())
}

/// Returns the request for the page of a scan that follows the cursor `after`.
fn page<T>(after: Option<T>) -> Page<T> {
    let limit = MAX_SCANNED_ROWS;
    Page { limit, after }
}

/// Counts the API keys that expire soon and must be replaced.
fn collect_api_keys(cluster: &ClusterAccess, metrics: &Metrics) {
    let principal = Principal::cluster_wide("metrics");
    let now = cluster.now();
    let (mut after, mut expiring) = (None, 0_usize);
    loop {
        let Ok(keys) = cluster.read_local(|view| query::credentials(view, &principal, page(after))) else {
            return;
        };
        let matching = keys
            .items
            .iter()
            .filter(|(_, key)| needs_replacement(key.issued_at..key.expires_at, key.last_used_at, now));
        expiring = expiring.saturating_add(matching.count());
        after = keys.next;
        if after.is_none() {
            break;
        }
    }
    metrics.api_keys_expiring.set(gauge(expiring));
}

/// Returns whether the expiry of an API key is about to stop an agent. A key that was issued for no
/// longer than the warning period is meant to expire.
fn needs_replacement(validity: Range<Timestamp>, last_used: Option<Timestamp>, now: Timestamp) -> bool {
    validity.end < now.plus(EXPIRY_WARNING)
        && validity.end > validity.start.plus(EXPIRY_WARNING)
        && last_used.is_some_and(|used| now < used.plus(RECENT_USE))
}

/// Updates the counters and the expensive gauges until the store closes.
pub async fn run(state: &ServerState) {
    let (metrics, cluster) = (&state.metrics, &state.cluster);
    let version = env!("CARGO_PKG_VERSION");
    metrics.build_info.with_label_values(&[version]).set(1);
    // Initialize each series to 0. Otherwise Prometheus would miss its first increase.
    for counted_by in ["client", "node"] {
        let _zero = metrics.unanswered_calls_total.with_label_values(&[counted_by]);
    }
    for decision in ["approve", "reject", "modify", "defer", "escalate"] {
        let _zero = metrics.approvals_decided_total.with_label_values(&[decision]);
    }
    let mut events = state.node.reader().events();
    let mut changed = state.node.watch_status();
    let mut leader = None;
    let mut collect = tokio::time::interval(COLLECT_INTERVAL);
    let mut key_scan = tokio::time::interval(KEY_SCAN_INTERVAL);
    let mut agent_scan = tokio::time::interval(AGENT_SCAN_INTERVAL);
    agent_scan.set_missed_tick_behavior(MissedTickBehavior::Delay);
    collect.set_missed_tick_behavior(MissedTickBehavior::Delay);
    key_scan.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = collect.tick() => {
                // If a read fails, its gauges keep their previous values.
                let now = state.node.progress().log_time;
                let _approvals = cluster.read_local(|view| collect_approvals(view, metrics, now));
                let _shadow = cluster.read_local(|view| collect_shadow_mode(view, metrics));
                let _halts = cluster.read_local(|view| collect_halts(view, metrics));
                let _console = cluster.read_local(|view| collect_console(view, metrics));
                state.limits.collect_metrics();
                collect_storage(&state.node, metrics);
                collect_process(metrics);
            }
            _ = agent_scan.tick() => {
                let _sessions = cluster.read_local(|view| collect_sessions(view, metrics));
            }
            _ = key_scan.tick() => collect_api_keys(cluster, metrics),
            batch = events.recv() => match batch {
                Ok(batch) => batch.iter().for_each(|event| count(metrics, event)),
                // The counters are best effort. The audit log is the complete record.
                Err(RecvError::Lagged(missed)) => tracing::debug!(missed, "the metrics collector missed some events"),
                Err(RecvError::Closed) => return,
            },
            status = changed.changed() => {
                if status.is_err() {
                    return;
                }
                let current_leader = changed.borrow_and_update().leader.as_ref().map(|(raft_id, _)| *raft_id);
                if current_leader.is_some() && current_leader != leader {
                    metrics.raft_leader_changes_total.inc();
                    leader = current_leader;
                }
            }
        }
    }
}

/// Increments the counters for one event of the state machine. A hold is budget that is reserved
/// for an allowed call, and it is settled when the agent reports the actual cost.
fn count(metrics: &Metrics, event: &Event) {
    match event {
        Event::Approval { .. }
        | Event::CircuitReset { .. }
        | Event::CallAborted { .. }
        | Event::ApplicableHaltsChanged { .. } => {}
        Event::Settled {
            uncharged,
            is_fallback,
        } => {
            metrics.fallback_priced_total.inc_by(u64::from(*is_fallback));
            metrics.holds_settled_total.inc();
            let dollars = haltgate_protocol::money::to_dollars(*uncharged);
            metrics.uncharged_usd_total.inc_by(dollars);
        }
        Event::HoldExpired => metrics.holds_expired_total.inc(),
        Event::Tripped { .. } => metrics.circuit_trips_total.inc(),
        Event::Engaged { .. } => metrics.halts_engaged_total.inc(),
        Event::Released { .. } => metrics.halts_released_total.inc(),
        Event::SessionOpened => metrics.sessions_opened_total.inc(),
        Event::SessionClosed { .. } => metrics.sessions_closed_total.inc(),
    }
}

fn seconds(duration: DurationNs) -> f64 {
    Duration::from_nanos(duration.nanos()).as_secs_f64()
}

fn signed_seconds(nanos: i64) -> f64 {
    let span = Duration::from_nanos(nanos.unsigned_abs()).as_secs_f64();
    if nanos < 0 { -span } else { span }
}

fn gauge(value: impl TryInto<i64>) -> i64 {
    value.try_into().unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use haltgate_decision::{DurationNs, Timestamp};

    use super::needs_replacement;

    #[test]
    fn only_long_lived_keys_in_use_count_as_expiring() {
        let day = |number: u64| Timestamp::ZERO.plus(DurationNs::from_secs(number * 86_400));
        for (case, issued, expires, used, expected) in [
            ("in use", 0, 90, Some(85), true),
            ("replaced", 0, 90, Some(83), false),
            ("never used", 0, 90, None, false),
            ("short-lived", 83, 90, Some(85), false),
            ("valid for longer", 0, 93, Some(85), false),
        ] {
            assert_eq!(
                needs_replacement(day(issued)..day(expires), used.map(day), day(85)),
                expected,
                "{case}"
            );
        }
    }
}
