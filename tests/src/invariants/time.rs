//! I10: one bad clock does not move log time.

use decision::{DurationNs, Timestamp};
use store::StateReader;

/// How far a node's log time may be beyond the median of the voters' clocks, and the simulation's step.
const AHEAD_MAX: DurationNs = DurationNs::from_millis(1_002);

/// Log time stays behind the median of the voters' clocks and a second; `median` is what they show now.
pub fn log_time_is_bounded(node: &str, reader: &StateReader, median: Timestamp) -> Result<(), String> {
    let log_time = reader.progress().borrow().log_time;
    let ahead = log_time.since(median);
    if ahead > AHEAD_MAX {
        return Err(format!(
            "{node}: log time {log_time} is {} ms ahead",
            ahead.millis_up()
        ));
    }
    Ok(())
}
