//! The limits on the attempts of a request (docs/reference/http.md#timeouts-and-retries).

use std::any::Any;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use haltgate_protocol::agent::PROGRESS_INTERVAL;
use haltgate_protocol::proto::shackle::v1 as sp;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::transport::Channel;

use crate::leader_search::probe;

/// The limits on the attempts of one request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RetryPolicy {
    /// The time for all attempts.
    pub timeout: Duration,
    /// The time for which a node may be silent before the next one is tried. It doubles after
    /// each timeout.
    pub silence_max: Duration,
    /// Whether to wait longer than that for a node that answers probes. This is safe for agents,
    /// because a stuck node returns an error to them.
    pub waits_for_slow_node: bool,
    /// The age above which an ALLOW is requested again.
    pub age_max: Duration,
    /// Whether `RATE_LIMITED` is retried after the delay that the node asks for.
    pub retries_rate_limits: bool,
}

impl RetryPolicy {
    /// Returns the policy of an operator's request.
    pub fn within(timeout: Duration) -> Self {
        Self {
            timeout,
            silence_max: timeout / 2,
            waits_for_slow_node: false,
            age_max: Duration::MAX,
            retries_rate_limits: false,
        }
    }
}

/// Returns the time since the node last checked the kill switch for a response that lets a tool
/// run, or `None` for any other response. `elapsed` is the duration of the attempt.
pub(crate) fn age_of_allow(response: &dyn Any, elapsed: Duration) -> Option<Duration> {
    let checked_after_ms = match response.downcast_ref::<sp::PreExecResponse>() {
        Some(verdict) => (verdict.verdict() == sp::Verdict::Allow).then_some(verdict.checked_after_ms)?,
        None => {
            let ticket = response.downcast_ref::<sp::RedeemResponse>()?;
            ticket.redeemed.then_some(ticket.checked_after_ms)?
        }
    };
    let age = elapsed.checked_sub(Duration::from_millis(checked_after_ms));
    Some(age.unwrap_or(elapsed))
}

/// Distinguishes a slow node from a frozen one. All requests on a connection share it.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    last_response: Mutex<Option<Instant>>,
    /// Held while a probe is in flight.
    probing: tokio::sync::Mutex<()>,
}

impl Liveness {
    pub fn record_response(&self) {
        *self.last_response.lock() = Some(Instant::now());
    }

    /// Completes when the node has answered neither a request nor a probe for `limit`.
    pub async fn until_silent(&self, channel: &Channel, limit: Duration) {
        while tokio::time::timeout(limit, self.next_response(channel))
            .await
            .is_ok()
        {}
    }

    async fn next_response(&self, channel: &Channel) {
        let started = Some(Instant::now());
        let has_responded = || *self.last_response.lock() > started;
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        if has_responded() {
            return;
        }
        let _probing = self.probing.lock().await;
        if !has_responded() {
            match Box::pin(probe(channel.clone())).await {
                Some(_) => self.record_response(),
                None => std::future::pending().await,
            }
        }
    }
}

/// Returns a random duration of up to `max`, so that clients that fail together retry separately.
pub(crate) fn jitter(max: Duration) -> Duration {
    max / 1_024 * u32::from(random() % 1_024)
}

/// Returns a random number that is not suitable for secrets.
pub(crate) fn random() -> u16 {
    let [low, high, ..] = RandomState::new().hash_one(()).to_le_bytes();
    u16::from_le_bytes([low, high])
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{age_of_allow, sp};

    #[test]
    fn allow_ages_from_the_halt_check_unless_that_is_impossible() {
        let rows = [
            (sp::Verdict::Allow, 0, Some(3_000)),
            (sp::Verdict::Allow, 2_900, Some(100)),
            (sp::Verdict::Allow, 3_001, Some(3_000)),
            (sp::Verdict::Deny, 0, None),
        ];
        for (verdict, checked_after_ms, expected) in rows {
            let response = sp::PreExecResponse {
                verdict: verdict.into(),
                checked_after_ms,
                ..sp::PreExecResponse::default()
            };
            let age = age_of_allow(&response, Duration::from_secs(3));
            assert_eq!(age, expected.map(Duration::from_millis), "{response:?}");
        }
    }
}
