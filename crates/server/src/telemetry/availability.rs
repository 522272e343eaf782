//! Counts the calls that received no verdict (docs/operations/monitoring.md#availability).
//!
//! A node cannot derive this number from its errors. A client retries one call many times and on
//! several nodes, and some attempts reach no node at all. The SDKs therefore count the calls that
//! they give up on, and send the count in [`UNANSWERED_CALLS_HEADER`]. Only for a client without
//! that header does the node count each failed request as one call.

use std::time::{Duration, Instant};

use haltgate_protocol::rpc::{Rpc, UNANSWERED_CALLS_HEADER, UNANSWERED_CALLS_MAX};
use prometheus::IntCounter;
use tonic::codegen::http::{HeaderMap, Request};

use crate::telemetry::metrics::Metrics;

/// The longest time after which an error response still acknowledges a count. A slower error is
/// usually a timeout, which the client no longer waits for. It would send the same count again.
const ERROR_DELAY_MAX: Duration = Duration::from_millis(25);

/// The number of unanswered calls that a client sent with a request. It is also a request
/// extension, so that the RPCs behind an HTTP request know that their client counts for itself.
#[derive(Debug, Clone, Copy)]
pub struct ClientCount {
    calls: u32,
    arrived: Instant,
}

impl ClientCount {
    /// Reads the header. Returns `None` if it is absent or invalid.
    pub fn read<B>(request: &mut Request<B>) -> Option<Self> {
        let text = request.headers().get(UNANSWERED_CALLS_HEADER)?.to_str().ok()?;
        let calls = text.parse().ok().filter(|calls| *calls <= UNANSWERED_CALLS_MAX)?;
        let arrived = Instant::now();
        let count = Self { calls, arrived };
        request.extensions_mut().insert(count);
        Some(count)
    }

    /// Returns whether there is anything to record, and the client is likely to see the response.
    pub fn should_record(self, is_success: bool) -> bool {
        self.calls > 0 && (is_success || self.arrived.elapsed() < ERROR_DELAY_MAX)
    }

    /// Records the count of an authenticated client, and acknowledges it in the response.
    pub fn record(self, metrics: &Metrics, organization: Option<&str>, response: &mut HeaderMap) {
        let counter = metrics.unanswered_calls_total.with_label_values(&["client"]);
        counter.inc_by(self.calls.into());
        // Only identical lines are rate limited, so this one omits the agent and the count.
        tracing::info!(organization, "a client reported calls that received no verdict");
        response.insert(UNANSWERED_CALLS_HEADER, self.calls.into());
    }
}

/// A call from a client that does not count for itself. Dropping it counts the call as unanswered,
/// which includes a client that disconnects before the response.
#[derive(Debug)]
pub struct PendingCall<'m>(Option<&'m Metrics>);

impl<'m> PendingCall<'m> {
    /// Tracks the request if it is such a call. [`ClientCount::read`] must have seen the request.
    pub fn start<B>(metrics: &'m Metrics, rpc: Option<Rpc>, request: &Request<B>) -> Self {
        let is_tracked =
            rpc.is_some_and(Rpc::leads_to_verdict) && request.extensions().get::<ClientCount>().is_none();
        Self(is_tracked.then_some(metrics))
    }

    /// Ends the call. `error` is the code with which it failed, if any.
    pub fn finish(mut self, error: Option<haltgate_protocol::Code>) {
        let is_unanswered = error.is_some_and(haltgate_protocol::Code::lowers_availability);
        self.0.take_if(|_| !is_unanswered);
    }
}

impl Drop for PendingCall<'_> {
    fn drop(&mut self) {
        if let Some(metrics) = self.0 {
            counted_by_node(metrics).inc();
        }
    }
}

/// Returns the counter for the unanswered calls of clients that do not count for themselves.
pub fn counted_by_node(metrics: &Metrics) -> IntCounter {
    metrics.unanswered_calls_total.with_label_values(&["node"])
}
