//! The `authorize-v1` benchmark workload (see `docs/internals/benchmark-method.md`).
//!
//! This crate generates the calls for each connection and collects the measurements.
//! [`cluster`] sends the calls to Haltgate. For comparison, this package's `authorize` binary
//! sends the same calls to Redis or etcd. Its `fleet` binary simulates thousands of SDK clients.
//!
//! The arguments and the output of `haltgate bench` belong in `cli`, and code that starts nodes in
//! `local-node`. A microbenchmark belongs in the crate that it measures.

#![deny(missing_docs)]

mod call_generator;
pub mod cluster;
mod measurements;
pub mod sdk_requests;

use std::time::{Duration, Instant};

pub use call_generator::{Call, Calls, Pool, SharedCounters};
pub use measurements::Measurements;

/// How long calls are sent before the measurement starts, as the workload specifies.
pub const WARMUP: Duration = Duration::from_secs(2);

/// A connection to the system under test.
pub trait Decider: Send {
    /// The error for a call that did not receive a response.
    type Error: std::error::Error + Send;

    /// Sends one call and returns its verdict. Returns `None` if the target makes no decisions, as
    /// in the echo baseline.
    fn decide(&mut self, call: Call) -> impl Future<Output = Result<Option<Verdict>, Self::Error>> + Send;
}

/// The decision of the system under test for one call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    /// Whether the call may run.
    pub allows: bool,
    /// The reason string, such as `budget_exhausted`.
    pub reason: String,
}

/// Sends calls one at a time until `end`. Calls that are sent before `start` are the warm-up.
pub async fn run_closed_loop(
    decider: &mut impl Decider,
    calls: &mut Calls,
    start: Instant,
    end: Instant,
) -> Measurements {
    let mut measurements = Measurements::default();
    loop {
        let (call, sent_at) = (calls.next(), Instant::now());
        if sent_at >= end {
            return measurements;
        }
        let pool = call.pool;
        match decider.decide(call).await {
            Ok(verdict) => measurements.record(pool, verdict, sent_at, start),
            Err(error) => {
                measurements.record_error(error);
                // Avoid a busy loop if calls fail immediately.
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    }
}
