//! Puts what the cluster knows of itself into the metrics.

use std::fs;
use std::time::Duration;

use decision::{CredentialId, DurationNs, HaltMode, Timestamp};
use machine::Event;
use machine::command::Principal;
use machine::query::{self, Page};
use machine::row::{Fault, Key, Rows as _};
use store::StateView;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::MissedTickBehavior;

use crate::state::ServerState;

/// Approvals, halts and browsers that are counted: whoever has more knows enough.
const COUNTED_MAX: usize = 1_000;
const LOOK_EVERY: Duration = Duration::from_secs(10);
/// How often all keys are looked through, and how soon an end is that somebody has to see to.
const KEYS_EVERY: Duration = Duration::from_secs(300);
const ENDS_SOON: DurationNs = DurationNs::from_secs(7 * 86_400);

/// Sets the gauges to what is true now; for a scrape.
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
    let standing = state.node.health();
    metrics
        .raft_uncommitted_seconds
        .set(standing.uncommitted_for().as_secs_f64());
    metrics.snapshot_failures.set(gauge(state.node.snapshots().failures()));
    let disk = state.node.disk_space();
    metrics.disk_free_bytes.set(gauge(disk.free_bytes));
    metrics.disk_bytes.set(gauge(disk.total_bytes));
    metrics.disk_min_free_bytes.set(gauge(disk.wanted_bytes));
    metrics
        .disk_space_low
        .set(i64::from(state.node.check_disk_space().is_err()));
    metrics.out_of_service.reset();
    if let Err(reason) = state.node.check_in_service() {
        metrics.out_of_service.with_label_values(&[reason.as_str()]).set(1);
    }
    for channel in &state.channels {
        let failing = channel
            .failing()
            .map_or(0, |failing| failing.since.elapsed().as_secs());
        let gauge_of = metrics
            .channel_failing_seconds
            .with_label_values(&[channel.name()]);
        gauge_of.set(gauge(failing));
        for (outcome, more) in channel.take_counts() {
            let family = &metrics.channel_deliveries_total;
            family.with_label_values(&[channel.name(), outcome]).inc_by(more);
        }
    }
    let drilled = state.drilled.borrow().map(|at| at.elapsed().as_secs_f64());
    metrics.drill_age_seconds.set(drilled.unwrap_or(f64::NAN));
    let backed_up = state.backed_up.borrow().map(|at| at.elapsed().as_secs_f64());
    metrics.backup_age_seconds.set(backed_up.unwrap_or(f64::NAN));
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
    metrics.calls_in_flight.set(gauge(state.admission.in_flight.taken()));
    if let Ok(Some(chain)) = state.node.reader().chain() {
        metrics.audit_sealed_sequence.set(gauge(chain.sealed_to));
    }
}

/// Looks at what this process uses, as Linux says it (proc(5)).
fn look_at_process(state: &ServerState) {
    let metrics = &state.metrics;
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mut words = status.split_whitespace().skip_while(|word| *word != "VmRSS:");
    let kib: u64 = words.nth(1).and_then(|word| word.parse().ok()).unwrap_or(0);
    metrics.resident_memory_bytes.set(gauge(kib.saturating_mul(1024)));
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let (_, after_name) = stat.rsplit_once(')').unwrap_or_default();
    // Its own time and the kernel's, in hundredths of a second.
    let times = after_name.split_whitespace().skip(11).take(2);
    let used = times.filter_map(|word| word.parse::<f64>().ok()).sum::<f64>() / 100.0;
    let counted = &metrics.cpu_seconds_total;
    counted.inc_by((used - counted.get()).max(0.0));
    let open = fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
    metrics.open_fds.set(gauge(open));
}

/// Looks at how far RocksDB is behind. A scrape does not: this takes a lock that writers take.
fn look_at_storage(state: &ServerState) {
    let metrics = &state.metrics;
    for (database, backlog) in state.node.reader().backlogs() {
        let stalled = metrics.storage_stalled.with_label_values(&[database]);
        stalled.set(i64::from(backlog.stalls));
        let pending = &metrics.storage_compaction_pending_bytes;
        pending
            .with_label_values(&[database])
            .set(gauge(backlog.compaction_bytes));
    }
}

fn look_at_console(state: &ServerState) {
    if let Ok(browsers) = state.read_local(signed_in) {
        state.metrics.console_sessions.set(gauge(browsers));
    }
}

/// Counts browsers' sessions. A link that nobody has opened is none.
fn signed_in(view: &StateView<'_>) -> Result<usize, Fault> {
    let [first, last] = [String::new(), char::MAX.to_string()]
        .map(|person| Key::ConsoleOf(person, CredentialId::below_all()));
    let mut found = Vec::new();
    for (key, _) in view.scan(&first, &last, COUNTED_MAX)? {
        if let Key::ConsoleOf(_, id) = key {
            found.extend(query::credential(view, &id)?.and_then(|row| row.console));
        }
    }
    Ok(found.iter().filter(|console| !console.is_link).count())
}

/// Looks at what is stopped, by mode.
fn look_at_halts(state: &ServerState) {
    let first = Page {
        limit: COUNTED_MAX,
        after: None,
    };
    let by = Principal::of_cluster("metrics");
    let Ok(halts) = state.read_local(|view| query::halts(view, &by, first)) else {
        return;
    };
    for mode in [HaltMode::Drain, HaltMode::Pause, HaltMode::Halt] {
        let of_mode = halts.items.iter().filter(|(_, halt)| halt.mode == mode).count();
        let family = &state.metrics.halts_active;
        family.with_label_values(&[mode.as_str()]).set(gauge(of_mode));
    }
}

/// Looks at what waits for people. A scrape does not: anybody may ask for one, and this reads many rows.
fn look_at_approvals(state: &ServerState) {
    let Ok(waits) = state.read_local(waiting_for_people) else {
        return;
    };
    let (metrics, now) = (&state.metrics, state.node.progress().log_time);
    metrics.approvals_open.set(gauge(waits.len()));
    let waited = now.since(waits.into_iter().min().unwrap_or(now));
    metrics
        .approvals_oldest_seconds
        .set(Duration::from_nanos(waited.nanos()).as_secs_f64());
}

/// Since when calls wait for a person.
fn waiting_for_people(view: &StateView<'_>) -> Result<Vec<Timestamp>, Fault> {
    let first = Page {
        limit: COUNTED_MAX,
        after: None,
    };
    let kept = query::approvals(view, &Principal::of_cluster("metrics"), false, first)?;
    let waits = kept
        .items
        .iter()
        .filter(|(_, approval)| approval.status.is_open());
    Ok(waits.map(|(_, approval)| approval.opened_at).collect())
}

/// Looks at keys that end soon: whoever shows them needs others until then.
fn look_at_keys(state: &ServerState) {
    let by = Principal::of_cluster("metrics");
    let soon = state.node.progress().log_time.plus(ENDS_SOON);
    let (mut after, mut ending) = (None, 0_usize);
    loop {
        let page = Page {
            limit: COUNTED_MAX,
            after,
        };
        let Ok(keys) = state.read_local(|view| query::credentials(view, &by, page)) else {
            return;
        };
        let these = keys.items.iter().filter(|(_, key)| key.expires_at < soon);
        ending = ending.saturating_add(these.count());
        after = keys.next;
        if after.is_none() {
            break;
        }
    }
    state.metrics.api_keys_expiring.set(gauge(ending));
}

/// Counts what happens, until the state ends.
pub async fn run(state: &ServerState) {
    let metrics = &state.metrics;
    metrics
        .build_info
        .with_label_values(&[env!("CARGO_PKG_VERSION")])
        .set(1);
    // What has not happened yet is 0, or the first time would not show.
    for decision in ["approve", "reject", "modify", "defer", "escalate"] {
        let _zero = metrics.approvals_decided_total.with_label_values(&[decision]);
    }
    let mut events = state.node.reader().events();
    let mut changed = state.node.watch_status();
    let mut leader = None;
    let mut look = tokio::time::interval(LOOK_EVERY);
    let mut keys = tokio::time::interval(KEYS_EVERY);
    look.set_missed_tick_behavior(MissedTickBehavior::Delay);
    keys.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = look.tick() => {
                look_at_approvals(state);
                look_at_halts(state);
                look_at_console(state);
                look_at_storage(state);
                look_at_process(state);
            }
            _ = keys.tick() => look_at_keys(state),
            happened = events.recv() => match happened {
                Ok(happened) => happened.iter().for_each(|event| count(state, event)),
                // Counters may miss some: they are for looking at, the chain has all.
                Err(RecvError::Lagged(missed)) => tracing::debug!(missed, "events were missed"),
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

fn count(state: &ServerState, event: &Event) {
    let metrics = &state.metrics;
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
