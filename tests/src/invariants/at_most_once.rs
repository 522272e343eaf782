//! I3: a call runs once.

use std::collections::BTreeMap;

use audit::Entry;
use decision::{Reason, Verdict};
use machine::{Command, Reply};

use crate::history::History;

/// I3: one ALLOW at most is on record for each nonce of a session.
pub fn no_nonce_is_allowed_twice(chain: &[Entry]) -> Result<(), String> {
    let mut seen: BTreeMap<(&str, u64), u64> = BTreeMap::new();
    for entry in chain.iter().filter(|entry| entry.verdict == Some(Verdict::Allow)) {
        let nonce = entry
            .nonce
            .ok_or_else(|| format!("{}: an ALLOW without a nonce", entry.sequence))?;
        if let Some(earlier) = seen.insert((&entry.session_id, nonce), entry.sequence) {
            return Err(format!(
                "nonce {nonce} of {} at {earlier} and {}",
                entry.session_id, entry.sequence
            ));
        }
    }
    Ok(())
}

/// I3: a call without a request id, which its client sends once, is not told that it was a repetition: no node sends it
/// again.
pub fn no_plain_call_repeats_itself(history: &History, organization: &str) -> Result<(), String> {
    for (attempt, reply) in history.answered() {
        if let (Command::PreExec(call), Reply::Verdict(answer)) = (&attempt.command, reply)
            && call.request.is_none()
            && call
                .by
                .organization
                .as_ref()
                .is_some_and(|of| of.as_str() == organization)
            && answer.reason == Reason::DuplicateNonce
        {
            return Err(format!("call {} repeats itself: {answer:?}", call.call_number));
        }
    }
    Ok(())
}

/// I3: a request that was asked again was allowed once, and stays denied where its reason does not pass.
pub fn retries_agree(history: &History) -> Result<usize, String> {
    let mut first: BTreeMap<(String, String, u64), u64> = BTreeMap::new();
    let mut allowed: BTreeMap<(String, String, u64), u64> = BTreeMap::new();
    let mut denied: BTreeMap<(String, String, u64), u64> = BTreeMap::new();
    let mut retried = 0;
    for (attempt, reply) in history.answered() {
        let (Command::PreExec(call), Reply::Verdict(answer)) = (&attempt.command, reply) else {
            continue;
        };
        let Some(request) = &call.request else { continue };
        // An id may come again for another call, once the window has left the first behind.
        let key = (call.session.to_string(), request.id.to_string(), call.nonce);
        let told = answer.place.sequence;
        if *first.entry(key.clone()).or_insert(told) != told {
            retried += 1;
        }
        match answer.verdict {
            // The ALLOW that was lost may come after the denial of a halt.
            Verdict::Allow => {
                let released = *allowed.entry(key.clone()).or_insert(told);
                let stayed = denied.get(&key).is_some_and(|denied| *denied < told);
                if released != told || stayed {
                    return Err(format!("{key:?}: allowed at {released}, then {answer:?}"));
                }
            }
            Verdict::Deny if is_final(&answer.reason) => {
                denied.entry(key).or_insert(told);
            }
            Verdict::Deny | Verdict::Hitl => {}
        }
    }
    Ok(retried)
}

/// Says whether no operator, and no passing of time, can make the same request fare better.
fn is_final(reason: &Reason) -> bool {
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
