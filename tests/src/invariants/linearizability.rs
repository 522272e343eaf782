//! Checks that the order of the log matches the order that clients observe (invariant I9 in
//! `docs/internals/specification.md`).

use std::time::Duration;

use haltgate_decision::DurationNs;
use haltgate_state_machine::Reply;

use crate::history::History;
use crate::invariants::violation::violated;
use crate::sim::SimResult;

/// The length of a simulation step. Two correct clocks may differ by this much.
const STEP: DurationNs = DurationNs::from_millis(2);

/// Checks that every verdict and read is ordered after all verdicts and halts that were returned
/// before it was invoked. Returns the number of reads.
pub fn history_is_linearizable(history: &History) -> SimResult<usize> {
    // Returns the highest log index that any client had received before the given time.
    let highest_index_before = |invoked: Duration| {
        let before = history
            .answered()
            .filter(|(attempt, _)| attempt.returned < invoked);
        let indexes = before.filter_map(|(_, reply)| match reply {
            Reply::Verdict(response) => Some(response.position.log_index),
            Reply::Halt(halt) => Some(halt.position.log_index),
            _ => None,
        });
        indexes.max().unwrap_or(0)
    };
    for (attempt, reply) in history.answered() {
        // A replayed verdict is the stored answer to an earlier attempt, so its old index is
        // correct.
        if let Reply::Verdict(response) = reply
            && !response.replayed
            && response.position.log_index <= highest_index_before(attempt.invoked)
        {
            return violated(
                "I9",
                format!("a verdict is ordered before an earlier response: {attempt:?}"),
            );
        }
    }
    match history
        .reads
        .iter()
        .find(|read| read.applied < highest_index_before(read.invoked))
    {
        Some(read) => violated("I9", format!("a read returned stale state: {read:?}")),
        None => Ok(history.reads.len()),
    }
}

/// Checks that every read observed the time of its invocation, even on an idle cluster. This
/// applies only if all clocks are correct.
pub fn reads_use_current_time(history: &History) -> SimResult {
    match history.reads.iter().find(|read| read.time_lag > STEP) {
        Some(read) => violated("I9", format!("a read observed an old time: {read:?}")),
        None => Ok(()),
    }
}
