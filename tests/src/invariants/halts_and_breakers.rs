//! Checks that the audit chain has no ALLOW while a halt is engaged or a circuit breaker is open
//! (invariant I4 in `docs/internals/specification.md`).

use std::collections::BTreeSet;

use haltgate_audit::{Detail, Entry, Kind};
use haltgate_decision::Verdict;

use crate::invariants::violation::violated;
use crate::sim::SimResult;

/// Checks that the organization has no ALLOW between the engagement and the release of its halt.
pub fn no_allow_while_engaged_in_the_chain(chain: &[Entry], organization: &str) -> SimResult {
    let mut engaged = false;
    for entry in chain {
        let scope = format!("org/{organization}");
        match &entry.detail {
            Detail::Engaged { scope: halted, .. } if *halted == scope => engaged = true,
            Detail::HaltLifted { scope: halted, .. } if *halted == scope => engaged = false,
            _ if engaged
                && entry.kind == Kind::Verdict
                && entry.organization_id == organization
                && entry.verdict == Some(Verdict::Allow) =>
            {
                return violated(
                    "I4",
                    format!("entry {} is an ALLOW during a halt", entry.sequence),
                );
            }
            _ => {}
        }
    }
    Ok(())
}

/// Checks that a session has no ALLOW from the time that its circuit breaker trips until it is
/// reset.
pub fn no_allow_while_tripped(chain: &[Entry]) -> SimResult {
    let mut tripped = BTreeSet::new();
    for entry in chain {
        match (entry.kind, entry.verdict) {
            (Kind::CircuitTripped, _) => drop(tripped.insert(entry.session_id.as_str())),
            (Kind::CircuitReset, _) => {
                // If the reset names an earlier session of a run, the detail has the open one.
                let session = match &entry.detail {
                    Detail::OpenSession { session_id } => session_id,
                    _ => &entry.session_id,
                };
                tripped.remove(session.as_str());
            }
            (Kind::Verdict, Some(Verdict::Allow)) if tripped.contains(entry.session_id.as_str()) => {
                return violated(
                    "I4",
                    format!(
                        "entry {} is an ALLOW while the circuit breaker is open",
                        entry.sequence
                    ),
                );
            }
            _ => {}
        }
    }
    Ok(())
}

/// Checks that an organization has no ALLOW in any session after a circuit breaker first trips.
/// Returns the number of denials.
///
/// The organization must have a single agent, whose breaker blocks all of its sessions and is never
/// reset.
pub fn no_allow_after_agent_breaker_trips(chain: &[Entry], organization: &str) -> SimResult<usize> {
    let entries = chain.iter().filter(|entry| entry.organization_id == organization);
    let after_trip = entries.skip_while(|entry| entry.kind != Kind::CircuitTripped);
    let mut verdicts = after_trip.filter(|entry| entry.kind == Kind::Verdict);
    verdicts.try_fold(0, |denials, entry| match entry.verdict {
        Some(Verdict::Allow) => violated(
            "I4",
            format!(
                "entry {} is an ALLOW for an agent whose circuit breaker is open",
                entry.sequence
            ),
        ),
        _ => Ok(denials + 1),
    })
}
