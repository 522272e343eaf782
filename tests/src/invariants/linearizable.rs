//! I9: the log is the order in which clients saw things happen.

use std::time::Duration;

use decision::DurationNs;
use machine::Reply;

use crate::history::History;

/// Of the simulation: so far two clocks that are right may differ.
const STEP: DurationNs = DurationNs::from_millis(2);

/// A verdict or a read comes after every verdict and halt that was answered before it was asked. Gives the number of reads.
pub fn nothing_is_stale(history: &History) -> Result<usize, String> {
    let answered_before = |invoked: Duration| {
        let before = history
            .answered()
            .filter(|(attempt, _)| attempt.returned < invoked);
        let places = before.filter_map(|(_, reply)| match reply {
            Reply::Verdict(answer) => Some(answer.place.log_index),
            Reply::Halt(halt) => Some(halt.place.log_index),
            _ => None,
        });
        places.max().unwrap_or(0)
    };
    for (attempt, reply) in history.answered() {
        if let Reply::Verdict(answer) = reply
            && !answer.replayed
            && answer.place.log_index <= answered_before(attempt.invoked)
        {
            return Err(format!("a verdict before what was answered earlier: {attempt:?}"));
        }
    }
    match history
        .reads
        .iter()
        .find(|read| read.applied < answered_before(read.invoked))
    {
        Some(read) => Err(format!("a stale read: {read:?}")),
        None => Ok(history.reads.len()),
    }
}

/// A read is at the time at which it was asked, however long nothing was written. Only where all clocks are right.
pub fn reads_are_of_now(history: &History) -> Result<(), String> {
    match history.reads.iter().find(|read| read.behind > STEP) {
        Some(read) => Err(format!("a read at an old time: {read:?}")),
        None => Ok(()),
    }
}
