//! Checks that one wrong clock cannot move log time (invariant I10 in
//! `docs/internals/specification.md`).

use haltgate_decision::{DurationNs, Timestamp};
use haltgate_store::StateReader;

use crate::invariants::violation::violated;
use crate::sim::SimResult;

/// How far log time may be ahead of the median of the voters' clocks: one second plus one
/// simulation step.
const MAX_AHEAD: DurationNs = DurationNs::from_millis(1_002);

/// Checks a node's log time against `median`, the current median of the voters' clocks.
pub fn log_time_is_bounded(node: &str, reader: &StateReader, median: Timestamp) -> SimResult {
    let log_time = reader.progress().borrow().log_time;
    let ahead = log_time.since(median);
    if ahead > MAX_AHEAD {
        return violated(
            "I10",
            format!(
                "the log time {log_time} of {node} is {} ms ahead",
                ahead.millis_rounded_up()
            ),
        );
    }
    Ok(())
}
