//! The timeouts, retries and failover of `sdk/python/haltgate/_transport/client_logic.py`.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use haltgate_client::nonce;
use http_body_util::BodyExt;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, timeout};

use super::connection::{Cluster, Connection, Failure, Request, wait_for};
use super::event::{Kind, Log};

/// The time for all attempts of a request.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The time for which a node may be silent. It doubles after each timeout.
const MAX_SILENCE: Duration = Duration::from_secs(3);
/// An ALLOW that is older is requested again, because a halt may have overtaken it.
const MAX_VERDICT_AGE: Duration = Duration::from_millis(500);
const MAX_IDLE_TIME: Duration = Duration::from_secs(55);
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
        let (mut max_silence, mut backoff) = (MAX_SILENCE, MIN_BACKOFF);
        let mut was_stale = false;
        self.failures = 0;
        loop {
            let started = SystemTime::now();
            let failure = match self.attempt(request, max_silence, deadline).await {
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
            let time_left = deadline.saturating_duration_since(Instant::now());
            if !retry_after.is_zero() && started.elapsed().unwrap_or_default() > time_left {
                return Err(failure);
            }
            if !matches!(failure, Failure::Rejected { status: 429, .. }) {
                self.nodes.rotate_left(1);
                if self.failures < self.nodes.len() {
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
                max_silence *= 2;
            }
        }
    }

    async fn attempt<T: DeserializeOwned>(
        &mut self,
        request: &Request,
        max_silence: Duration,
        deadline: Instant,
    ) -> Result<T, Failure> {
        let after = |timeout: Duration| deadline.min(Instant::now() + timeout);
        let node = self.nodes.first().copied();
        let node = node.ok_or_else(|| std::io::Error::other("there are no nodes"))?;
        let mut connection = match self.idle.remove(&node) {
            Some((connection, used_at)) if used_at.elapsed() <= MAX_IDLE_TIME => connection,
            _ => self.cluster.connect(node, after(max_silence)).await?,
        };
        let sent_at = Instant::now();
        let progress = Arc::clone(&connection.progress);
        let silence = async { while timeout(max_silence, progress.notified()).await.is_ok() {} };
        let exchange = async { Ok(connection.send(request).await?.collect().await?.to_bytes()) };
        let response = tokio::select! {
            response = wait_for("a response", deadline, exchange) => response,
            () = silence => Err(Failure::Timeout("a sign of life")),
        };
        let age = sent_at.elapsed().saturating_sub(connection.checked_after);
        if matches!(response, Ok(_) | Err(Failure::Rejected { .. })) && connection.is_reusable {
            self.idle.insert(node, (connection, sent_at));
        }
        let body = response?;
        let is_allow = || String::from_utf8_lossy(&body).contains(r#""verdict":"ALLOW""#);
        if age > MAX_VERDICT_AGE && is_allow() {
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
