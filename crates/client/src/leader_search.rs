//! Finds the endpoint of the leader, so that requests avoid the extra hop through a follower.
//!
//! A node that is not the leader adds a header to its responses. The header contains no address,
//! because a client may know the nodes by other addresses than those that they advertise. Instead,
//! the client probes its own endpoints in the background and looks for a response without the
//! header. No request waits for a probe, so an unreachable leader causes no delay.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use haltgate_protocol::rpc::NOT_LEADER_HEADER;
use tokio::time::Instant;
use tonic::Request;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic_prost::ProstCodec;

use crate::status::error_detail;

/// A search starts after this many responses from followers within `HINT_WINDOW`. Clients that send
/// fewer requests stay where they are, so a fleet's connections do not all move to the leader.
const HINTS_MIN: u32 = 16;
const HINT_WINDOW: Duration = Duration::from_secs(10);
/// The minimum time between searches, which limits how often a client can switch nodes.
const SEARCH_INTERVAL: Duration = Duration::from_secs(5);
/// The timeout of a probe, including the TLS handshake.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The route of a probe, which needs no credential. The gRPC port serves it and the HTTPS port
/// rejects it, but both responses show whether the node is the leader.
const PROBE_ROUTE: &str = "/grpc.health.v1.Health/Check";

/// Decides when to search for the leader.
#[derive(Debug, Default)]
pub(crate) struct SearchSchedule {
    hints: u32,
    window_start: Option<Instant>,
    last_search: Option<Instant>,
}

impl SearchSchedule {
    /// Counts a response from a follower, and returns whether a search should start now.
    pub fn record_hint(&mut self) -> bool {
        if self.window_start.is_none_or(|at| at.elapsed() >= HINT_WINDOW) {
            (self.hints, self.window_start) = (0, Some(Instant::now()));
        }
        self.hints = self.hints.saturating_add(1);
        let is_recent = self.last_search.is_some_and(|at| at.elapsed() < SEARCH_INTERVAL);
        if self.hints < HINTS_MIN || is_recent {
            return false;
        }
        (self.hints, self.last_search) = (0, Some(Instant::now()));
        true
    }
}

/// Probes the candidates concurrently, and returns the index of the first that is the leader.
pub(crate) async fn find_leader(candidates: Vec<(usize, Channel)>) -> Option<usize> {
    let mut probes = FuturesUnordered::new();
    for (index, channel) in candidates {
        probes.push(async move { (index, tokio::time::timeout(PROBE_TIMEOUT, probe(channel)).await) });
    }
    while let Some((index, result)) = probes.next().await {
        if result == Ok(Some(true)) {
            return Some(index);
        }
    }
    None
}

/// Returns whether the node is the leader, or `None` if it did not respond.
pub(crate) async fn probe(channel: Channel) -> Option<bool> {
    let mut grpc = Grpc::new(channel);
    grpc.ready().await.ok()?;
    let (path, codec) = (
        PathAndQuery::from_static(PROBE_ROUTE),
        ProstCodec::<(), ()>::default(),
    );
    match grpc.unary(Request::new(()), path, codec).await {
        Ok(response) => Some(!response.metadata().contains_key(NOT_LEADER_HEADER)),
        // An error without a detail comes from the connection or a load balancer.
        Err(status) => error_detail(&status).map(|_| !status.metadata().contains_key(NOT_LEADER_HEADER)),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::SearchSchedule;

    #[tokio::test(start_paused = true)]
    async fn only_a_busy_client_searches_for_the_leader() {
        let mut schedule = SearchSchedule::default();
        for _ in 0..100 {
            assert!(!schedule.record_hint());
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert!((0..16).any(|_| schedule.record_hint()));
    }
}
