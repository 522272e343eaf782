//! Delays between the attempts of a request to the cluster.

use std::time::Duration;

const INITIAL_DELAY: Duration = Duration::from_millis(25);

/// A delay that doubles up to a limit. It is randomized, so that waiting requests do not retry
/// together.
pub struct Backoff {
    next: Duration,
    max: Duration,
}

impl Backoff {
    pub fn up_to(max: Duration) -> Self {
        Self {
            next: INITIAL_DELAY,
            max,
        }
    }

    pub async fn wait(&mut self) {
        let percent = 50 + u32::try_from(haltgate_client::nonce() % 51).unwrap_or_default();
        let delay = (self.next * percent / 100).max(INITIAL_DELAY);
        self.next = (self.next * 2).min(self.max);
        tokio::time::sleep(delay).await;
    }
}
