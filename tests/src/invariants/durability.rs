//! I1: nothing that was answered is lost.

use std::collections::BTreeMap;

use audit::Entry;
use machine::{Command, Reply};

use crate::history::History;

/// I1: every verdict that a client received stands in the chain, at the sequence it named.
pub fn answers_stand_in_the_chain(history: &History, chain: &[Entry]) -> Result<usize, String> {
    let by_sequence: BTreeMap<u64, &Entry> = chain.iter().map(|entry| (entry.sequence, entry)).collect();
    let mut checked = 0;
    for (attempt, reply) in history.answered() {
        let Reply::Verdict(answer) = reply else { continue };
        let Command::PreExec(call) = &attempt.command else {
            continue;
        };
        let sequence = answer.place.sequence;
        let entry = by_sequence
            .get(&sequence)
            .ok_or_else(|| format!("verdict {sequence} is not in the chain"))?;
        // A call that still waits is told so at the sequence of its HITL.
        // Where the cluster gives the numbers, the answer says which.
        let same = entry.session_id == call.session.as_str()
            && entry.call_number == answer.call_number
            && (call.call_number == 0 || entry.call_number == call.call_number)
            && (call.nonce == 0 || entry.nonce == Some(call.nonce))
            && entry.verdict == Some(answer.verdict)
            && (entry.reason == answer.reason.word() || answer.replayed);
        if !same {
            return Err(format!(
                "verdict {sequence}: the client was told {answer:?}, the chain says {entry:?}"
            ));
        }
        checked += 1;
    }
    Ok(checked)
}
