//! Determines whether an unknown outcome or an abort prevents a call (built-in rule U1).

use haltgate_decision::ToolName;
use haltgate_decision::facts::OutcomeBlock;
use haltgate_decision::tool_catalog::Sink;

use crate::command::PreExec;
use crate::guard::applicable_guards::GuardPath;
use crate::row::outcome::{OpenCall, TRACKED_CALLS_MAX, TrackedCalls, UnresolvedPolicy};
use crate::row::{Call, Fault, Read as _, Rows, Session};
use crate::work_limit::MATCH_STEPS_MAX;

/// Returns what prevents a new call, if anything does.
pub(crate) fn check_new_call(
    rows: &(impl Rows + ?Sized),
    session: &Session,
    path: &GuardPath,
    call: &PreExec,
) -> Result<Option<OutcomeBlock>, Fault> {
    let Some(tracked) = relevant_calls(rows, session, path, &call.tool)? else {
        return Ok(None);
    };
    if tracked.has_unresolved() {
        return Ok(Some(OutcomeBlock::Unresolved));
    }
    // A dead process looks like a slow one until its hold expires, and an agent that restarts in
    // that time usually repeats its last call.
    let is_identical = |running: &OpenCall| {
        running.digest == call.digest && running.tool.as_str().eq_ignore_ascii_case(call.tool.as_str())
    };
    let must_wait = path.effective().unresolved == UnresolvedPolicy::Serialize
        || tracked.calls.len() >= TRACKED_CALLS_MAX
        || tracked.calls.iter().any(is_identical);
    Ok(must_wait.then_some(OutcomeBlock::Pending))
}

/// Returns what prevents an allowed call from starting now, for a retry or a ticket.
pub(crate) fn check_allowed_call(
    rows: &(impl Rows + ?Sized),
    session: &Session,
    path: &GuardPath,
    call: &Call,
) -> Result<Option<OutcomeBlock>, Fault> {
    if call.aborted().is_some() {
        return Ok(Some(OutcomeBlock::Aborted));
    }
    let tracked = relevant_calls(rows, session, path, &call.tool)?;
    Ok(tracked
        .filter(TrackedCalls::has_unresolved)
        .map(|_| OutcomeBlock::Unresolved))
}

/// Reads the agent's tracked calls, unless they cannot affect a call to `tool`.
fn relevant_calls(
    rows: &(impl Rows + ?Sized),
    session: &Session,
    path: &GuardPath,
    tool: &ToolName,
) -> Result<Option<TrackedCalls>, Fault> {
    match tracks(path, tool) {
        true => rows.get(&(session.organization.clone(), session.agent.clone())),
        false => Ok(None),
    }
}

/// Returns whether calls to a tool are tracked, and can be blocked by other tracked calls.
pub fn tracks(path: &GuardPath, tool: &ToolName) -> bool {
    path.effective().unresolved != UnresolvedPolicy::Ignore
        && !tool.is_model_call()
        && !is_read_only(path, tool)
}

/// Returns whether the catalog exempts a tool. A guard below the one that sets `unresolved` cannot
/// exempt a tool, because that would loosen the higher guard.
fn is_read_only(path: &GuardPath, tool: &ToolName) -> bool {
    // The guards can have grown since an allowed call was checked against this limit.
    if path.tool_steps(tool) > MATCH_STEPS_MAX {
        return false;
    }
    let (mut is_exempt, mut may_exempt) = (false, true);
    for (_, guard) in path.configured() {
        for entry in guard
            .catalog()
            .iter()
            .filter(|entry| entry.tool.matches_ignore_case(tool))
        {
            // Fetching a web page is egress, but it is safe to repeat.
            if entry.sinks.iter().any(|sink| *sink != Sink::Egress) {
                return false;
            }
            is_exempt |= may_exempt && entry.read_only && entry.tool.matches(tool);
        }
        may_exempt &= guard.unresolved == UnresolvedPolicy::Ignore;
    }
    is_exempt
}
