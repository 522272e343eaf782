//! Checks that an acknowledged verdict is never lost (invariant I1 in
//! `docs/internals/specification.md`).
//!
//! Every response names the sequence number of the entry that records its verdict.

use std::collections::BTreeMap;

use haltgate_audit::Entry;
use haltgate_state_machine::{Command, Reply};

use crate::history::History;
use crate::invariants::violation::violated;
use crate::sim::SimResult;

/// Checks that every verdict that a client received is in the chain, at the sequence number in the
/// response. Returns the number of verdicts.
pub fn verdicts_are_in_the_chain(history: &History, chain: &[Entry]) -> SimResult<usize> {
    let by_sequence: BTreeMap<u64, &Entry> = chain.iter().map(|entry| (entry.sequence, entry)).collect();
    let mut checked = 0;
    for (attempt, reply) in history.answered() {
        let Reply::Verdict(response) = reply else { continue };
        let Command::PreExec(call) = &attempt.command else {
            continue;
        };
        let sequence = response.position.sequence;
        let entry = by_sequence
            .get(&sequence)
            .ok_or_else(|| format!("I1 is violated: verdict {sequence} is not in the chain"))?;
        // Some fields may legitimately differ. A request with a call number or nonce of 0 asks the
        // cluster to assign one. The retry of a call that is waiting for approval refers to the
        // original audit entry, but has a different reason.
        let matches = entry.session_id == call.session.as_str()
            && entry.call_number == response.call_number
            && (call.call_number == 0 || entry.call_number == call.call_number)
            && (call.nonce == 0 || entry.nonce == Some(call.nonce))
            && entry.verdict == Some(response.verdict)
            && (entry.reason == response.reason.code() || response.replayed);
        if !matches {
            return violated(
                "I1",
                format!("the client received {response:?}, but the chain has {entry:?}"),
            );
        }
        checked += 1;
    }
    Ok(checked)
}
