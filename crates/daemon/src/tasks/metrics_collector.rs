//! Updates the metrics that describe the state of the node and the cluster.
//!
//! Cheap gauges are refreshed on every scrape. Gauges that need a scan or a contended lock are
//! refreshed on a timer, because any unauthenticated client can request a scrape. Counters follow
//! the events of the state machine.

use std::fs;
use std::time::{Duration, Instant};

use cluster::Node;
use decision::{CredentialId, DurationNs, HaltMode, Timestamp};
use machine::Event;
use machine::command::Principal;
use machine::query::{self, Page};
use machine::row::{Fault, Key, Rows as _};
use store::StateView;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::MissedTickBehavior;

use crate::state::ServerState;
use crate::state::cluster_access::ClusterAccess;
use crate::telemetry::metrics::Metrics;

/// The maximum number of approval requests, halts or console sessions that are counted. It bounds
/// the cost of a scan.
const MAX_SCANNED_ROWS: usize = 1_000;
const COLLECT_INTERVAL: Duration = Duration::from_secs(10);
/// How often all API keys are scanned for upcoming expiry.
const KEY_SCAN_INTERVAL: Duration = Duration::from_secs(300);
/// An API key counts as expiring if it expires within this time.
const EXPIRY_WARNING: DurationNs = DurationNs::from_secs(7 * 86_400);

/// Refreshes the gauges that are cheap to compute. This runs on every scrape.
pub fn refresh_gauges(state: &ServerState) {
    let (metrics, status, progress) = (&state.metrics, state.node.status(), state.node.progress());
    let voters = status.members.iter().filter(|member| member.voter).count();
    let learners = status.members.len().saturating_sub(voters);
    metrics
        .raft_members
        .with_label_values(&["voter"])
        .set(gauge(voters));
    metrics
        .raft_members
        .with_label_values(&["learner"])
        .set(gauge(learners));
    metrics.raft_has_leader.set(i64::from(status.leader.is_some()));
    metrics.raft_is_leader.set(i64::from(status.is_leader()));
    metrics.raft_term.set(gauge(status.term));
    metrics.raft_last_log_index.set(gauge(status.last_log));
    metrics.raft_committed_index.set(gauge(status.committed));
    metrics.raft_applied_index.set(gauge(progress.applied_index));
    metrics.raft_snapshot_index.set(gauge(status.snapshot));
    metrics.raft_purged_index.set(gauge(status.purged));
    let health = state.node.health();
    metrics
        .raft_uncommitted_seconds
        .set(health.uncommitted_for().as_secs_f64());
    metrics
        .snapshot_failures
        .set(gauge(state.node.snapshots().failures()));
    let disk = state.node.disk_space();
    metrics.disk_free_bytes.set(gauge(disk.free_bytes));
    metrics.disk_bytes.set(gauge(disk.total_bytes));
    metrics.disk_min_free_bytes.set(gauge(disk.min_free_bytes));
    metrics
        .disk_space_low
        .set(i64::from(state.node.check_disk_space().is_err()));
    metrics.out_of_service.reset();
    if let Err(reason) = state.node.check_in_service() {
        metrics
            .out_of_service
            .with_label_values(&[reason.as_str()])
            .set(1);
    }
    for channel in &state.channels {
        let failing = channel
            .failing()
            .map_or(0, |failing| failing.since.elapsed().as_secs());
        let age = metrics
            .channel_failing_seconds
            .with_label_values(&[channel.name()]);
        age.set(gauge(failing));
        for (outcome, attempts) in channel.take_counts() {
            let family = &metrics.channel_deliveries_total;
            family
                .with_label_values(&[channel.name(), outcome])
                .inc_by(attempts);
        }
    }
    let age = |since: Option<Instant>| since.map_or(f64::NAN, |at| at.elapsed().as_secs_f64());
    metrics
        .drill_age_seconds
        .set(age(*state.health.last_drill.lock()));
    metrics
        .backup_age_seconds
        .set(age(*state.health.last_backup.lock()));
    metrics.halt_epoch.set(gauge(progress.halt_epoch));
    metrics.audit_sequence.set(gauge(progress.head_sequence));
    metrics
        .audit_missing_entries
        .set(gauge(state.node.missing_entries()));
    metrics
        .log_time_seconds
        .set(gauge(DurationNs::from_nanos(progress.log_time.nanos()).secs()));
    metrics
        .clock_skew_seconds
        .set(state.node.clock_skew().map_or(f64::NAN, seconds));
    metrics
        .log_time_ahead_seconds
        .set(Duration::from_nanos(state.node.log_time_ahead().nanos()).as_secs_f64());
    metrics
        .calls_in_flight
        .set(gauge(state.admission.in_flight.used()));
    if let Ok(Some(chain)) = state.node.reader().chain() {
        metrics.audit_sealed_sequence.set(gauge(chain.sealed_to));
    }
}

/// Reads the resource usage of this process from `/proc` (see proc(5)).
fn collect_process(metrics: &Metrics) {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mut fields = status.split_whitespace().skip_while(|field| *field != "VmRSS:");
    let kib: u64 = fields.nth(1).and_then(|field| field.parse().ok()).unwrap_or(0);
    metrics.resident_memory_bytes.set(gauge(kib.saturating_mul(1024)));
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let (_, after_name) = stat.rsplit_once(')').unwrap_or_default();
    // User and system time, in hundredths of a second.
    let times = after_name.split_whitespace().skip(11).take(2);
    let used = times.filter_map(|field| field.parse::<f64>().ok()).sum::<f64>() / 100.0;
    let counted = &metrics.cpu_seconds_total;
    counted.inc_by((used - counted.get()).max(0.0));
    let open = fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
    metrics.open_fds.set(gauge(open));
}

/// Reads RocksDB's compaction backlog. This takes a lock that writers also need.
fn collect_storage(node: &Node, metrics: &Metrics) {
    for (database, backlog) in node.reader().backlogs() {
        let stalled = metrics.storage_stalled.with_label_values(&[database]);
        stalled.set(i64::from(backlog.stalled));
        let pending = &metrics.storage_compaction_pending_bytes;
        pending
            .with_label_values(&[database])
            .set(gauge(backlog.compaction_bytes));
    }
}

fn collect_console(cluster: &ClusterAccess, metrics: &Metrics) {
    if let Ok(sessions) = cluster.read_local(console_sessions) {
        metrics.console_sessions.set(gauge(sessions));
    }
}

/// Counts console sessions, excluding unused login links.
fn console_sessions(view: &StateView<'_>) -> Result<usize, Fault> {
    let [first, last] =
        [String::new(), char::MAX.to_string()].map(|user| Key::ConsoleIndex(user, CredentialId::below_all()));
    let mut found = Vec::new();
    for (key, _) in view.scan(&first, &last, MAX_SCANNED_ROWS)? {
        if let Key::ConsoleIndex(_, id) = key {
            found.extend(query::credential(view, &id)?.and_then(|row| row.console));
        }
    }
    Ok(found.iter().filter(|console| !console.is_link).count())
}

/// Counts the engaged halts by mode.
fn collect_halts(cluster: &ClusterAccess, metrics: &Metrics) {
    let first = Page {
        limit: MAX_SCANNED_ROWS,
        after: None,
    };
    let principal = Principal::cluster_wide("metrics");
    let Ok(halts) = cluster.read_local(|view| query::halts(view, &principal, first)) else {
        return;
    };
    for mode in [HaltMode::Drain, HaltMode::Pause, HaltMode::Halt] {
        let count = halts.items.iter().filter(|(_, halt)| halt.mode == mode).count();
        let family = &metrics.halts_active;
        family.with_label_values(&[mode.as_str()]).set(gauge(count));
    }
}

/// Counts the open approval requests and measures the age of the oldest.
fn collect_approvals(cluster: &ClusterAccess, metrics: &Metrics) {
    let Ok(opened) = cluster.read_local(open_approvals) else {
        return;
    };
    let now = cluster.node.progress().log_time;
    metrics.approvals_open.set(gauge(opened.len()));
    let waited = now.since(opened.into_iter().min().unwrap_or(now));
    metrics
        .approvals_oldest_seconds
        .set(Duration::from_nanos(waited.nanos()).as_secs_f64());
}

/// Returns the time at which each open approval request was created.
fn open_approvals(view: &StateView<'_>) -> Result<Vec<Timestamp>, Fault> {
    let first = Page {
        limit: MAX_SCANNED_ROWS,
        after: None,
    };
    let listed = query::approvals(view, &Principal::cluster_wide("metrics"), false, first)?;
    let opened = listed
        .items
        .iter()
        .filter(|(_, approval)| approval.status.is_open());
    Ok(opened.map(|(_, approval)| approval.opened_at).collect())
}

/// Counts the API keys that expire soon and must be replaced.
fn collect_api_keys(cluster: &ClusterAccess, metrics: &Metrics) {
    let principal = Principal::cluster_wide("metrics");
    let soon = cluster.node.progress().log_time.plus(EXPIRY_WARNING);
    let (mut after, mut expiring) = (None, 0_usize);
    loop {
        let page = Page {
            limit: MAX_SCANNED_ROWS,
            after,
        };
        let Ok(keys) = cluster.read_local(|view| query::credentials(view, &principal, page)) else {
            return;
        };
        let matching = keys.items.iter().filter(|(_, key)| key.expires_at < soon);
        expiring = expiring.saturating_add(matching.count());
        after = keys.next;
        if after.is_none() {
            break;
        }
    }
    metrics.api_keys_expiring.set(gauge(expiring));
}

/// Updates the counters and the expensive gauges until the store closes.
pub async fn run(state: &ServerState) {
    let metrics = &state.metrics;
    metrics
        .build_info
        .with_label_values(&[env!("CARGO_PKG_VERSION")])
        .set(1);
    // Initialize each series to 0. Otherwise Prometheus would miss its first increase.
    for decision in ["approve", "reject", "modify", "defer", "escalate"] {
        let _zero = metrics.approvals_decided_total.with_label_values(&[decision]);
    }
    let mut events = state.node.reader().events();
    let mut changed = state.node.watch_status();
    let mut leader = None;
    let mut collect = tokio::time::interval(COLLECT_INTERVAL);
    let mut key_scan = tokio::time::interval(KEY_SCAN_INTERVAL);
    collect.set_missed_tick_behavior(MissedTickBehavior::Delay);
    key_scan.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = collect.tick() => {
                collect_approvals(&state.cluster, metrics);
                collect_halts(&state.cluster, metrics);
                collect_console(&state.cluster, metrics);
                collect_storage(&state.node, metrics);
                collect_process(metrics);
            }
            _ = key_scan.tick() => collect_api_keys(&state.cluster, metrics),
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
                let now = changed.borrow_and_update().leader.as_ref().map(|(raft_id, _)| *raft_id);
                if now.is_some() && now != leader {
                    metrics.raft_leader_changes_total.inc();
                    leader = now;
                }
            }
        }
    }
}

fn count(metrics: &Metrics, event: &Event) {
    match event {
        Event::Approval { .. } | Event::CircuitReset { .. } | Event::GuardsMoved => {}
        Event::Settled { uncharged } => {
            metrics.holds_settled_total.inc();
            metrics
                .uncharged_usd_total
                .inc_by(wire::money::to_dollars(*uncharged));
        }
        Event::HoldExpired => metrics.holds_expired_total.inc(),
        Event::Tripped { .. } => metrics.circuit_trips_total.inc(),
        Event::Engaged { .. } => metrics.halts_engaged_total.inc(),
        Event::Released { .. } => metrics.halts_released_total.inc(),
        Event::SessionOpened => metrics.sessions_opened_total.inc(),
        Event::SessionClosed { .. } => metrics.sessions_closed_total.inc(),
    }
}

fn seconds(nanos: i64) -> f64 {
    let span = Duration::from_nanos(nanos.unsigned_abs()).as_secs_f64();
    if nanos < 0 { -span } else { span }
}

fn gauge(value: impl TryInto<i64>) -> i64 {
    value.try_into().unwrap_or(i64::MAX)
}
