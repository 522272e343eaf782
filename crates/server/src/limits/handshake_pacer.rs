//! Slows down the new HTTPS connections of a fleet that this node cannot keep up with.
//!
//! A client whose request times out opens a new connection. If the node accepted all of them, their
//! handshakes and requests would make further requests time out, and the overload would never end.
//! An operator behind the same address could not connect to halt the fleet.
//!
//! The caller is unknown during a handshake, so the SDKs put a *fleet label* into their ClientHello.
//! It is an extra ALPN protocol that depends on their API key, so other tenants cannot guess it. The
//! pacer remembers which agent last used each label. The handshakes of an organization then take
//! turns, and the next turn starts when the delay in that agent's scheduling queue is short.
//! Handshakes with unknown labels take turns within their source network, without a pause.
//!
//! A client without a label never waits here. The pacer therefore handles only honest overload, and
//! `handshake_limit` defends against floods.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use haltgate_limits::QuotaKey;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use crate::limits::fair_scheduler::FairQueue;

/// A scheduling queue is congested while a task waits longer than this. The limit is low because each
/// call is queued several times.
const CONGESTED_WAIT: Duration = Duration::from_millis(15);
/// The longest time between two handshakes of an organization, so that its agents can always
/// reconnect eventually.
const INTERVAL_MAX: Duration = Duration::from_millis(200);
/// All labels are forgotten when there are this many labels or locks.
const ENTRIES_MAX: usize = 65_536;

/// The number in an ALPN protocol such as `haltgate-3fa90c12`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct FleetLabel(u32);

impl FleetLabel {
    /// Returns the label among a client's ALPN `protocols`, if there is one.
    pub fn find<'a>(mut protocols: impl Iterator<Item = &'a [u8]>) -> Option<Self> {
        let digits = protocols.find_map(|protocol| protocol.strip_prefix(b"haltgate-"))?;
        u32::from_str_radix(str::from_utf8(digits).ok()?, 16)
            .ok()
            .map(Self)
    }
}

/// The lock with which handshakes take turns.
type TurnLock = Arc<tokio::sync::Mutex<()>>;

/// Decides when labeled handshakes may proceed.
#[derive(Debug, Default)]
pub struct HandshakePacer(Mutex<Fleets>);

#[derive(Debug, Default)]
struct Fleets {
    by_label: HashMap<FleetLabel, (TurnLock, FairQueue)>,
    /// The lock of each organization and source network, by name.
    locks: HashMap<Arc<str>, TurnLock>,
}

impl Fleets {
    /// Returns the lock of the key's organization, or of the key itself if it has none.
    fn lock_for(&mut self, key: &QuotaKey) -> TurnLock {
        if self.by_label.len().max(self.locks.len()) >= ENTRIES_MAX {
            *self = Self::default();
        }
        let name = key.names().last().cloned().unwrap_or_default();
        Arc::clone(self.locks.entry(name).or_default())
    }
}

impl HandshakePacer {
    /// Records that `agent`, whose tasks wait in `queue`, has connected with `label`.
    pub fn record(&self, label: FleetLabel, agent: &QuotaKey, queue: FairQueue) {
        let mut fleets = self.0.lock();
        let lock = fleets.lock_for(agent);
        fleets.by_label.insert(label, (lock, queue));
    }

    /// Waits for the turn of a handshake from `address`.
    pub async fn wait(&self, label: FleetLabel, address: IpAddr) -> Turn {
        let known = self.0.lock().by_label.get(&label).cloned();
        let (lock, queue) = known.unwrap_or_else(|| {
            let network = QuotaKey::for_address(address);
            (self.0.lock().lock_for(&network), FairQueue::default())
        });
        Turn(lock.lock_owned().await, queue)
    }
}

/// The right to process the next ClientHello. Dropping it passes it on immediately.
pub struct Turn(OwnedMutexGuard<()>, FairQueue);

impl Turn {
    /// Passes the turn on after a ClientHello was processed, with a delay during congestion.
    pub fn finish(self) {
        let Self(guard, queue) = self;
        tokio::spawn(async move {
            let _still_congested = tokio::time::timeout(INTERVAL_MAX, until_uncongested(queue)).await;
            drop(guard);
        });
    }
}

async fn until_uncongested(queue: FairQueue) {
    loop {
        let queued_at = Instant::now();
        queue.clone().run(async {}).await;
        if queued_at.elapsed() <= CONGESTED_WAIT {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::limits::fair_scheduler::FairQueues;

    const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    #[test]
    fn label_is_found_among_the_protocols() {
        let find = |protocol| FleetLabel::find(["http/1.1", protocol].map(str::as_bytes).into_iter());
        assert_eq!(find("haltgate-0000001f"), Some(FleetLabel(31)));
        assert_eq!(["h2", "haltgate-", "haltgate-123456789"].map(find), [None; 3]);
    }

    #[tokio::test]
    async fn unknown_labels_take_turns_within_their_network() {
        let pacer = HandshakePacer::default();
        let _turn = pacer.wait(FleetLabel(1), ADDRESS).await;
        let must_wait = |address| pacer.wait(FleetLabel(2), address).now_or_never().is_none();
        assert!(must_wait(ADDRESS));
        assert!(!must_wait(IpAddr::from([192, 0, 2, 1])));
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_handshakes_of_a_congested_organization_wait() {
        let (pacer, queues) = (HandshakePacer::default(), FairQueues::new());
        for (label, organization, agent) in [
            (1, "acme", "first"),
            (2, "acme", "second"),
            (3, "other", "neighbor"),
        ] {
            let agent = QuotaKey::new(Some(organization), agent);
            pacer.record(FleetLabel(label), &agent, queues.for_key(&agent));
        }

        // A task that gets a slot but is never polled again blocks the organization's queue.
        let queue = queues.for_key(&QuotaKey::new(Some("acme"), "third"));
        let mut blocker = Box::pin(queue.run(async {}));
        let queue = queues.for_key(&QuotaKey::new(Some("acme"), "fourth"));
        assert!(queue.run(async { (&mut blocker).now_or_never() }).await.is_none());

        let time_for_handshakes = async |labels: [u32; 3]| {
            let started = Instant::now();
            for label in labels {
                pacer.wait(FleetLabel(label), ADDRESS).await.finish();
            }
            started.elapsed()
        };
        assert_eq!(time_for_handshakes([1, 2, 1]).await, INTERVAL_MAX * 2);
        assert_eq!(time_for_handshakes([3, 4, 3]).await, Duration::ZERO);

        drop(blocker);
        assert_eq!(time_for_handshakes([1, 2, 1]).await, Duration::ZERO);
    }
}
