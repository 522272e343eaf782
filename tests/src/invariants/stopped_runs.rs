//! Checks that a stop applies to all sessions of its run until a user lifts it (invariant I17 in
//! `docs/internals/specification.md`).
//!
//! A stop is a halt, an operator's pause or a tripped circuit breaker.

use std::collections::BTreeMap;

use haltgate_audit::{Detail, Entry, Kind};
use haltgate_decision::{HaltMode, Verdict};
use haltgate_state_machine::{Command, Reply};

use crate::history::History;
use crate::invariants::violation::violated;
use crate::sim::SimResult;

/// Checks that no session of a stopped run has an ALLOW. Returns the number of calls that were not
/// allowed because of a stop that was made in another session of their run.
pub fn no_allow_in_a_stopped_run(history: &History, chain: &[Entry]) -> SimResult<usize> {
    let runs = runs_by_session(history);
    let run_of = |scope: &String| runs.get(scope).unwrap_or(scope).clone();
    // For each run, this has the kinds of its current stops and the scope that each one named.
    let mut stops = BTreeMap::<String, BTreeMap<&str, String>>::new();
    let mut carried_over = 0;
    for entry in chain {
        let session = format!("session/{}", entry.session_id);
        let (scope, kind, is_stopped) = match (entry.kind, entry.detail.clone()) {
            (_, Detail::Engaged { scope, mode, .. }) if mode != HaltMode::Drain => (scope, "halt", true),
            (_, Detail::HaltLifted { scope, .. }) => (scope, "halt", false),
            (Kind::SessionPaused, _) => (session, "pause", true),
            (Kind::SessionUnpaused, _) => (session, "pause", false),
            // The reason `circuit_open` means that the stop belongs to the agent, not to the run.
            (Kind::CircuitTripped, _) if entry.reason != "circuit_open" => (session, "trip", true),
            (Kind::CircuitReset, _) => (session, "trip", false),
            (Kind::Verdict, _) => {
                let current = stops.entry(run_of(&session)).or_default();
                if entry.verdict == Some(Verdict::Allow) && !current.is_empty() {
                    let sequence = entry.sequence;
                    return violated("I17", format!("entry {sequence} is an ALLOW despite {current:?}"));
                }
                carried_over += usize::from(current.values().any(|named| *named != session));
                continue;
            }
            _ => continue,
        };
        let current = stops.entry(run_of(&scope)).or_default();
        match is_stopped {
            true => current.insert(kind, scope),
            false => current.remove(kind),
        };
    }
    Ok(carried_over)
}

/// Returns the scope of each session's run by the scope of the session, as the clients saw them.
fn runs_by_session(history: &History) -> BTreeMap<String, String> {
    let mut runs = BTreeMap::new();
    for (attempt, reply) in history.answered() {
        if let (Command::Register(register), Reply::Registered(registered)) = (&attempt.command, reply)
            && let (None, Some(key)) = (&register.resume, &register.session_key)
        {
            let run = format!("org/{}/agent/{}/run/{key}", register.organization, register.agent);
            runs.insert(format!("session/{}", registered.session), run);
        }
    }
    runs
}
