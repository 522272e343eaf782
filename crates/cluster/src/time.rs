//! Clocks and log time.
//!
//! The state machine never reads a clock. Instead, the leader writes a timestamp, called log time,
//! into each log entry. Every expiry and rate window depends on log time, so the leader does not
//! trust its own clock alone: it stays close to the median of the voters' clocks.

pub(crate) mod clock_and_entropy;
pub(crate) mod cluster_clock;
pub(crate) mod log_time;
pub(crate) mod peer_clocks;
