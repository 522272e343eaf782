//! Conversion of a session to a `shackle.v1.SessionState` message.

use decision::breaker::limits::Window;
use decision::{Timestamp, ToolName};
use machine::Guard;
use machine::query::SessionView;
use machine::row::Session;

use crate::agent::nanoseconds;
use crate::enum_map;
use crate::money;
use crate::proto::shackle::v1 as proto;

/// The amount of detail to include about a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DetailLevel {
    /// Includes all fields.
    Full,
    /// Omits the per-tool counters and the metadata, to keep lists of sessions small.
    Summary,
}

/// Converts a session to a message.
pub fn state(view: &SessionView, detail: DetailLevel) -> proto::SessionState {
    let SessionView {
        id,
        session,
        account,
        guard,
        guard_path,
        halted_by,
        labels,
        now,
        log_index,
    } = view;
    let account = account.as_ref();
    let last = session.last_call.as_ref();
    let windows = open_windows(session, guard, *now);
    let is_full = detail == DetailLevel::Full;
    proto::SessionState {
        session_id: id.as_str().to_owned(),
        agent_id: session.agent.as_str().to_owned(),
        organization_id: session.organization.as_str().to_owned(),
        status: enum_map::session_status(session.status).into(),
        budget_initial_usd: account
            .and_then(|account| account.granted())
            .map_or(0.0, money::to_dollars),
        budget_remaining_usd: account
            .and_then(|account| account.available())
            .map_or(0.0, money::to_dollars),
        // A session may have no account, for example if it spends from its organization's budget.
        // In that case, report the total cost of the session's own calls.
        budget_spent_usd: money::to_dollars(account.map_or(session.cost, |account| account.spent)),
        total_calls: session.total_calls,
        repeat_counts: last
            .filter(|_| is_full)
            .map(|last| (last.tool.as_str().to_owned(), last.repeats))
            .into_iter()
            .collect(),
        window_counts: windows
            .iter()
            .filter(|_| is_full)
            .map(|(tool, usage)| (tool.as_str().to_owned(), usage.calls))
            .collect(),
        circuit_tripped: session.trip.is_some(),
        circuit_trip_reason: session
            .trip
            .as_ref()
            .map(|trip| trip.reason.code().into_owned())
            .unwrap_or_default(),
        circuit_tripped_at_ns: session.trip.as_ref().map_or(0, |trip| nanoseconds(trip.at)),
        // Each tool has its own window, but SP/1.0 has only one field. Report the oldest open
        // window.
        window_start_ns: windows
            .iter()
            .map(|(_, usage)| nanoseconds(usage.start))
            .min()
            .unwrap_or(0),
        window_duration_s: guard.window.map_or(0, |window| {
            u32::try_from(window.duration.secs()).unwrap_or(u32::MAX)
        }),
        window_max_calls: guard.window.map_or(0, |window| window.max_calls),
        last_tool_name: last.map(|last| last.tool.as_str().to_owned()).unwrap_or_default(),
        last_tool_params_hash: last
            .and_then(|last| last.digest)
            .map(|digest| digest.as_bytes().to_vec())
            .unwrap_or_default(),
        last_activity_ns: nanoseconds(session.last_activity),
        metadata: session
            .metadata
            .iter()
            .filter(|_| is_full)
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect(),
        budget_held_nanos: account.map_or(0, |account| account.held.nanos()),
        overdraft_nanos: account.map_or(0, |account| account.overdraft().nanos()),
        open_approvals: u32::try_from(session.waiting.len()).unwrap_or(u32::MAX),
        guard_path: guard_path.iter().map(ToString::to_string).collect(),
        labels: crate::agent::labels::counts(labels),
        log_index: *log_index,
        halted_by: halted_by.as_ref().map_or(String::new(), ToString::to_string),
    }
}

/// Returns the tools whose call window is open at `now`, with their windows.
fn open_windows<'s>(session: &'s Session, guard: &Guard, now: Timestamp) -> Vec<(&'s ToolName, &'s Window)> {
    let Some(window) = guard.window else {
        return Vec::new();
    };
    let open = |usage: &Window| usage.at(now, window.duration).calls > 0;
    session.windows.iter().filter(|(_, usage)| open(usage)).collect()
}
