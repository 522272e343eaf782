//! Sends calls to the system under test, one at a time.

use std::time::{Duration, Instant};

use crate::call_generator::{Call, Calls};
use crate::measurements::{Measurements, Verdict};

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
