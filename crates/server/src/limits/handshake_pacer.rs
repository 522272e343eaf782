//! Slows down the new HTTPS connections of a fleet that this node cannot keep up with.
//!
//! A client whose request times out opens a new connection. If the node accepted all of them, their
//! handshakes and requests would make further requests time out, and the overload would never end.
//!
//! The caller is unknown during a handshake, so the pacer remembers the source networks from which
//! an identity with a long [`Backlog`] has sent requests. Other networks never wait.
//!
//! Clients that offer HTTP/2 do not wait either. The Python and TypeScript SDKs do not offer it, but
//! browsers, curl and the LLM proxy do, so an operator can halt a fleet from the fleet's own network.
//! The pacer therefore handles only honest overload. `handshake_limit` defends against floods.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

use crate::identity::quota_key;
use crate::limits::fair_scheduler::Backlog;

/// An identity is congested while at least this many of its tasks wait for CPU time.
const CONGESTED_TASKS: usize = 128;
/// The time between two handshakes of a congested identity.
const INTERVAL: Duration = Duration::from_millis(20);
/// All networks are forgotten when there are this many.
const NETWORKS_MAX: usize = 65_536;

/// For each source network, the backlog of the identity that was most recently congested there.
#[derive(Debug, Default)]
pub struct HandshakePacer(Mutex<HashMap<Arc<str>, Weak<Backlog>>>);

/// The right to process the next ClientHello. Dropping it passes it on immediately.
pub struct Turn(OwnedMutexGuard<()>, Weak<Backlog>);

impl HandshakePacer {
    /// Records that the owner of `backlog` has sent a request from `address`.
    pub fn record(&self, address: IpAddr, backlog: &Weak<Backlog>) {
        if is_congested(backlog) {
            let mut networks = self.0.lock();
            if networks.len() >= NETWORKS_MAX {
                networks.clear();
            }
            networks.insert(quota_key::for_address(address).name(), backlog.clone());
        }
    }

    /// Waits for the turn of a handshake from `address`. Returns `None` if it needs none.
    pub async fn wait(&self, address: IpAddr) -> Option<Turn> {
        let network = quota_key::for_address(address).name();
        let backlog = self.0.lock().get(&network)?.clone();
        let turns = Arc::clone(&backlog.upgrade()?.handshake_turns);
        if !is_congested(&backlog) && turns.try_lock().is_ok() {
            return None;
        }
        Some(Turn(turns.lock_owned().await, backlog))
    }
}

impl Turn {
    /// Passes the turn on after a ClientHello was processed, with a delay during congestion.
    pub fn finish(self) {
        let Self(guard, backlog) = self;
        if is_congested(&backlog) {
            tokio::spawn(async move {
                tokio::time::sleep(INTERVAL).await;
                drop(guard);
            });
        }
    }
}

fn is_congested(backlog: &Weak<Backlog>) -> bool {
    Backlog::tasks(backlog) >= CONGESTED_TASKS
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_networks_of_a_congested_identity_wait() {
        let (pacer, backlog) = (HandshakePacer::default(), Arc::<Backlog>::default());
        let waiting_tasks = Vec::from_iter((0..CONGESTED_TASKS).map(|_| Arc::clone(&backlog)));
        let [first, second, operator] = [1, 2, 3].map(|host| IpAddr::from([192, 0, 2, host]));
        let started = Instant::now();
        for address in [first, second, first] {
            pacer.record(address, &Arc::downgrade(&backlog));
            pacer.wait(address).await.unwrap().finish();
            assert!(pacer.wait(operator).await.is_none());
        }
        assert_eq!(started.elapsed(), INTERVAL * 2);

        drop(waiting_tasks);
        pacer.wait(first).await.unwrap().finish();
        assert!(pacer.wait(first).await.is_none(), "the congestion has ended");
    }
}
