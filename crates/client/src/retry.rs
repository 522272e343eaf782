//! The time limits of a request, and the pauses between its attempts.

use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

/// The limits on the attempts of one request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RetryPolicy {
    /// The time for all attempts.
    pub timeout: Duration,
    /// The longest time for one attempt.
    pub attempt_max: Duration,
    /// The time after which the response to an attempt is stale, and is requested again.
    pub age_max: Duration,
    /// Whether `RATE_LIMITED` is retried after the delay that the node asks for.
    pub retries_rate_limits: bool,
}

impl RetryPolicy {
    /// Returns the policy of an operator's request.
    pub fn within(timeout: Duration) -> Self {
        Self {
            timeout,
            attempt_max: timeout,
            age_max: Duration::MAX,
            retries_rate_limits: false,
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
