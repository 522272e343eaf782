//! Checks that a call is allowed at most once (invariant I3 in `docs/internals/specification.md`).
//!
//! A call is identified by its session and its nonce. A client may also give it a request ID, which
//! makes it safe to retry.
//!
//! `PreExec` is the command that requests a verdict for a call. The audit chain records every
//! verdict under a sequence number.

use std::collections::BTreeMap;

use haltgate_audit::Entry;
use haltgate_decision::{Reason, Verdict};
use haltgate_state_machine::{Command, Reply};

use crate::history::History;
use crate::invariants::violation::violated;
use crate::sim::SimResult;

/// Checks that the audit chain has at most one ALLOW for each nonce of a session.
pub fn no_nonce_is_allowed_twice(chain: &[Entry]) -> SimResult {
    let mut seen: BTreeMap<(&str, u64), u64> = BTreeMap::new();
    for entry in chain.iter().filter(|entry| entry.verdict == Some(Verdict::Allow)) {
        let nonce = entry
            .nonce
            .ok_or_else(|| format!("entry {} is an ALLOW without a nonce", entry.sequence))?;
        if let Some(earlier) = seen.insert((&entry.session_id, nonce), entry.sequence) {
            let (session, sequence) = (&entry.session_id, entry.sequence);
            return violated(
                "I3",
                format!(
                    "nonce {nonce} of {session} was allowed twice, in audit entries {earlier} and {sequence}"
                ),
            );
        }
    }
    Ok(())
}

/// Checks that no call without a request ID was denied as a duplicate. The client sends such a call
/// only once, so a duplicate means that a node has sent it again.
pub fn calls_without_id_are_not_resent(history: &History, organization: &str) -> SimResult {
    for (attempt, reply) in history.answered() {
        if let (Command::PreExec(call), Reply::Verdict(response)) = (&attempt.command, reply)
            && call.request.is_none()
            && call
                .by
                .organization
                .as_ref()
                .is_some_and(|id| id.as_str() == organization)
            && response.reason == Reason::DuplicateNonce
        {
            return violated(
                "I3",
                format!("call {} was sent twice: {response:?}", call.call_number),
            );
        }
    }
    Ok(())
}

/// Checks that a retried request is allowed at most once, and never after a permanent denial.
/// Returns the number of retries that were decided at a new sequence number.
pub fn retries_agree(history: &History) -> SimResult<usize> {
    // These maps contain the audit sequence number of each request's first verdict, first ALLOW and
    // first permanent denial.
    let mut first: BTreeMap<(String, String, u64), u64> = BTreeMap::new();
    let mut allowed: BTreeMap<(String, String, u64), u64> = BTreeMap::new();
    let mut denied: BTreeMap<(String, String, u64), u64> = BTreeMap::new();
    let mut retried = 0;
    for (attempt, reply) in history.answered() {
        let (Command::PreExec(call), Reply::Verdict(response)) = (&attempt.command, reply) else {
            continue;
        };
        let Some(request) = &call.request else { continue };
        // The cluster remembers a request ID only for a limited time, after which another call may
        // reuse it. The key therefore includes the nonce.
        let key = (call.session.to_string(), request.id.to_string(), call.nonce);
        let sequence = response.position.sequence;
        if *first.entry(key.clone()).or_insert(sequence) != sequence {
            retried += 1;
        }
        match response.verdict {
            // Compare sequence numbers and not arrival order, because a delayed ALLOW can reach the
            // client after a denial that was decided later.
            Verdict::Allow => {
                let first_allowed = *allowed.entry(key.clone()).or_insert(sequence);
                let was_denied = denied.get(&key).is_some_and(|denied| *denied < sequence);
                if first_allowed != sequence || was_denied {
                    return violated(
                        "I3",
                        format!("{key:?} was allowed at {first_allowed}, then {response:?}"),
                    );
                }
            }
            Verdict::Deny if is_permanent(&response.reason) => {
                denied.entry(key).or_insert(sequence);
            }
            Verdict::Deny | Verdict::Hitl => {}
        }
    }
    Ok(retried)
}

/// Returns whether a denial is permanent, which means that neither an operator nor the passage of
/// time can change it.
fn is_permanent(reason: &Reason) -> bool {
    matches!(
        reason,
        Reason::DuplicateNonce
            | Reason::ToolNotAllowed
            | Reason::Policy(_)
            | Reason::MaxRepeatExceeded
            | Reason::NameRepeatExceeded
            | Reason::LoopDetected
    )
}
