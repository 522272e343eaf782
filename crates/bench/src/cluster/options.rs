//! The settings of a benchmark.

use super::error::BenchError;

/// The load to generate, and what to measure.
#[derive(Debug)]
pub struct Options {
    /// The number of client connections, at least 1.
    pub connections: u32,
    /// Whether the connections go to all nodes instead of only the leader.
    pub spread: bool,
    /// The duration of the measurement, at least 1.
    pub seconds: u64,
    /// The request set to generate, from 1 to 4.
    pub repeat: u64,
    /// The number of requests in flight on each connection's stream, or 0 for unary requests.
    pub stream: usize,
    /// The total calls per second of an open loop, or 0 for a closed loop.
    pub rate: u32,
    /// The number of additional sessions that make no calls.
    pub idle: u64,
    /// Whether all calls that should be allowed use one session.
    pub hot: bool,
    /// Whether calls contain their parameters instead of a digest.
    pub arguments: bool,
    /// The presets that the guard extends. If there are any, parameters are sent and inspected.
    pub presets: Vec<String>,
    /// Whether health checks replace the calls.
    pub echo: bool,
    /// Whether calls use the HTTP API and report their outcomes.
    pub cycle: bool,
    /// Whether to measure the recovery of a killed follower afterward.
    pub restart: bool,
}

impl Options {
    pub(super) fn validate(&self) -> Result<(), BenchError> {
        if self.connections == 0 {
            return Err(BenchError::NoConnections);
        }
        if self.seconds == 0 {
            return Err(BenchError::NoDuration);
        }
        if !(1..=4).contains(&self.repeat) {
            return Err(BenchError::InvalidRepeat);
        }
        Ok(())
    }
}
