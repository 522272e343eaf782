//! The workload authorize-v1 (docs/internals/benchmark-method.md): which calls come on which connection, and what came of them.
//! `haltgate bench` sends them to Haltgate, the binary `authorize` beside this file to systems of others.

mod calls;
mod measured;

use std::time::{Duration, Instant};

pub use calls::{Call, Calls, HEALTHY, OTHERS, PREPARED, Pool, Shared};
pub use measured::Measured;

/// Whoever decides the calls.
pub trait Decider: Send {
    /// Has one call decided: whether it may run, and in a word why; no verdict at all where nothing is decided.
    fn decide(&mut self, call: Call) -> impl Future<Output = Result<Option<Verdict>, String>> + Send;
}

/// An answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    pub allows: bool,
    pub reason: String,
}

/// A closed loop: asks each call once the one before was answered.
pub async fn ask(decider: &mut impl Decider, calls: &mut Calls, start: Instant, end: Instant) -> Measured {
    let mut measured = Measured::default();
    loop {
        let (call, due) = (calls.next(), Instant::now());
        if due >= end {
            return measured;
        }
        let pool = call.pool;
        match decider.decide(call).await {
            Ok(verdict) => measured.take(pool, verdict, due, start),
            Err(why) => {
                measured.error(why);
                // An error that comes back at once would spin.
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    }
}
