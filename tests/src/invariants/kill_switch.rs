//! Checks that the kill switch blocks calls from the moment that the `Engage` request returns
//! (invariant I5 in `docs/internals/specification.md`).
//!
//! `Engage` starts a halt for a scope, such as an organization, and `Release` ends it. `PreExec` is
//! the command that requests a verdict for a tool call.

use std::time::Duration;

use haltgate_decision::Verdict;
use haltgate_state_machine::command::{DetectorReport, Engage};
use haltgate_state_machine::{Command, Reply, Scope};

use crate::history::History;
use crate::invariants::violation::violated;
use crate::sim::SimResult;

/// Checks that no call received an ALLOW if it started after `Engage` had returned and finished
/// before `Release` was invoked. Returns the number of such intervals.
pub fn no_allow_after_engage_returned(history: &History, organization: &str) -> SimResult<usize> {
    // The periods in which the organization was halted. An end of `Duration::MAX` means that the
    // halt has not been released yet.
    let mut intervals: Vec<(Duration, Duration)> = Vec::new();
    let scope: Scope = format!("org/{organization}").parse()?;
    let mut attempts: Vec<_> = history.attempts.iter().collect();
    attempts.sort_by_key(|attempt| attempt.invoked);
    for attempt in attempts {
        // An interval starts when an `Engage` or a detector's report succeeds, unless one is already
        // open. It ends when a `Release` is sent, even without a reply, because that command may
        // have been applied.
        match (&attempt.command, &attempt.reply) {
            (
                Command::Engage(Engage { scope: stopped, .. })
                | Command::DetectorReport(DetectorReport { scope: stopped, .. }),
                Some(Reply::Halt(halt)),
            ) if *stopped == scope
                && halt.engaged
                && intervals.last().is_none_or(|(_, end)| *end < Duration::MAX) =>
            {
                intervals.push((attempt.returned, Duration::MAX));
            }
            (Command::Release(release), _) if release.scope == scope => {
                if let Some((_, end)) = intervals.last_mut().filter(|(_, end)| *end == Duration::MAX) {
                    *end = attempt.invoked;
                }
            }
            _ => {}
        }
    }
    for (attempt, reply) in history.answered() {
        let (Command::PreExec(call), Reply::Verdict(response)) = (&attempt.command, reply) else {
            continue;
        };
        let during_halt = intervals
            .iter()
            .any(|(from, until)| attempt.invoked > *from && attempt.returned < *until);
        let is_in_scope = call
            .by
            .organization
            .as_ref()
            .is_some_and(|id| id.as_str() == organization);
        if response.verdict == Verdict::Allow && during_halt && is_in_scope {
            return violated(
                "I5",
                format!(
                    "ALLOW at {:?}, after Engage returned: {response:?}",
                    attempt.returned
                ),
            );
        }
    }
    Ok(intervals.len())
}
