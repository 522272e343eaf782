//! The timeouts, retries and failover of `sdk/python/haltgate/_transport/client_logic.py`.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use haltgate_client::nonce;
use http_body_util::BodyExt;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use super::connection::{Cluster, Connection, Failure, Request, wait_for};
use super::event::{Kind, Log};

/// The time for all attempts of a request.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The time for the first response. It doubles after each timeout, and connecting gets twice as long.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// An ALLOW that takes longer is requested again, because a halt may have overtaken it.
const MAX_VERDICT_AGE: Duration = Duration::from_millis(500);
const OVERLOADED: &str = "reached the limit `queue`";
const MAX_IDLE_TIME: Duration = Duration::from_secs(28);
const MIN_BACKOFF: Duration = Duration::from_millis(10);
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// Sends one agent's requests, one at a time.
pub struct Client {
    cluster: Arc<Cluster>,
    /// The nodes in the order in which to try them, starting with the current one.
    nodes: Vec<SocketAddr>,
    /// The open connections, and the times of their latest requests.
    idle: HashMap<SocketAddr, (Connection, Instant)>,
    log: Log,
    /// The number of failed attempts of the latest request.
    pub failures: usize,
}

impl Client {
    pub fn new(cluster: Arc<Cluster>, log: Log) -> Self {
        Self {
            nodes: shuffled(&cluster.nodes),
            cluster,
            idle: HashMap::new(),
            log,
            failures: 0,
        }
    }

    /// Tries the nodes in rotation, and returns the first valid response or the last failure.
    pub async fn send<T: DeserializeOwned>(&mut self, request: &Request) -> Result<T, Failure> {
        let deadline = Instant::now() + TIMEOUT;
        let (mut response_timeout, mut backoff) = (RESPONSE_TIMEOUT, MIN_BACKOFF);
        let mut was_stale = false;
        self.failures = 0;
        loop {
            let started = SystemTime::now();
            let failure = match self.attempt(request, response_timeout, deadline).await {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            };
            self.failures += 1;
            self.log.record(Kind::AttemptFailed, started, &failure);
            if matches!(failure, Failure::StaleVerdict) {
                was_stale = !was_stale;
                if was_stale && Instant::now() < deadline {
                    continue;
                }
            }
            let Some(mut retry_after) = failure.retry_after() else {
                return Err(failure);
            };
            if matches!(&failure, Failure::Rejected { detail, .. } if detail.contains(OVERLOADED))
                && Instant::now() + TIMEOUT / 2 < deadline
            {
                retry_after = retry_after.max(MAX_BACKOFF);
            } else {
                self.nodes.rotate_left(1);
                if self.failures < self.nodes.len()
                    && !matches!(failure, Failure::Rejected { status: 429, .. })
                {
                    retry_after = Duration::ZERO;
                }
            }
            backoff = backoff.max(retry_after).min(MAX_BACKOFF);
            let pause = retry_after + backoff / 2 + random_part(backoff / 2);
            if Instant::now() + pause >= deadline {
                return Err(failure);
            }
            sleep(pause).await;
            backoff *= 2;
            if matches!(failure, Failure::Timeout(_)) {
                response_timeout *= 2;
            }
        }
    }

    async fn attempt<T: DeserializeOwned>(
        &mut self,
        request: &Request,
        response_timeout: Duration,
        deadline: Instant,
    ) -> Result<T, Failure> {
        let after = |timeout: Duration| deadline.min(Instant::now() + timeout);
        let node = self.nodes.first().copied();
        let node = node.ok_or_else(|| std::io::Error::other("there are no nodes"))?;
        let mut connection = match self.idle.remove(&node) {
            Some((connection, used_at)) if used_at.elapsed() <= MAX_IDLE_TIME => connection,
            _ => self.cluster.connect(node, after(response_timeout * 2)).await?,
        };
        let sent_at = Instant::now();
        let exchange = async { Ok(connection.send(request).await?.collect().await?.to_bytes()) };
        let response = wait_for("a response", after(response_timeout), exchange).await;
        if matches!(response, Ok(_) | Err(Failure::Rejected { .. })) && connection.is_reusable {
            self.idle.insert(node, (connection, sent_at));
        }
        let body = response?;
        let is_allow = || String::from_utf8_lossy(&body).contains(r#""verdict":"ALLOW""#);
        if sent_at.elapsed() > MAX_VERDICT_AGE && is_allow() {
            return Err(Failure::StaleVerdict);
        }
        Ok(serde_json::from_slice(&body)?)
    }
}

/// Returns the nodes in a random order. For three nodes, that is the SDK's choice of a random first
/// node and a random direction.
pub fn shuffled(nodes: &[SocketAddr]) -> Vec<SocketAddr> {
    let mut nodes = nodes.to_vec();
    nodes.sort_by_cached_key(|_| nonce());
    nodes
}

/// Returns a uniformly distributed duration below `limit`.
pub fn random_part(limit: Duration) -> Duration {
    const STEPS: u32 = 1_000_000;
    limit * u32::try_from(nonce() % u64::from(STEPS)).unwrap_or_default() / STEPS
}
