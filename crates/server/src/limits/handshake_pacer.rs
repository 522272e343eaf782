//! Slows down the new HTTPS connections of a fleet that this node cannot keep up with.
//!
//! A client whose request times out opens a new connection. If the node accepted all of them, their
//! handshakes and requests would make further requests time out, and the overload would never end.
//! An operator behind the same address could not connect to halt the fleet.
//!
//! The caller is unknown during a handshake, so the SDKs put a *fleet label* into their ClientHello.
//! It is an extra ALPN protocol, such as `haltgate-3f`, that depends on their API key. The pacer
//! remembers which agent last used each label from each source network. The handshakes of an
//! organization then take turns, and the next turn starts when that agent's scheduling queue is
//! short. The queue is measured in time, so this works on a machine of any speed.
//!
//! A client without a label never waits here. The pacer therefore handles only honest overload, and
//! `handshake_limit` defends against floods.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use haltgate_cluster::QuotaKey;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use crate::identity::quota_key;
use crate::limits::fair_scheduler::FairQueue;

/// A scheduling queue is congested while a task waits longer than this. A call waits several times.
const CONGESTED_WAIT: Duration = Duration::from_millis(15);
/// The longest time between two handshakes of an organization, so that its agents can always
/// reconnect eventually.
const INTERVAL_MAX: Duration = Duration::from_millis(200);
/// All sources are forgotten when there are this many.
const SOURCES_MAX: usize = 65_536;

/// The source network and the fleet label of a connection.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Source(Arc<str>, u8);

impl Source {
    /// Returns `None` if the client's ALPN `protocols` contain no fleet label.
    pub fn new<'a>(address: IpAddr, mut protocols: impl Iterator<Item = &'a [u8]>) -> Option<Self> {
        let digits = protocols.find_map(|protocol| protocol.strip_prefix(b"haltgate-"))?;
        let label = u8::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()?;
        Some(Self(quota_key::for_address(address).name(), label))
    }
}

/// The lock with which the handshakes of one organization take turns.
type TurnLock = Arc<tokio::sync::Mutex<()>>;

/// Decides when the handshakes from each [`Source`] may proceed.
#[derive(Debug, Default)]
pub struct HandshakePacer(Mutex<Fleets>);

#[derive(Debug, Default)]
struct Fleets {
    by_source: HashMap<Source, (TurnLock, FairQueue)>,
    by_organization: HashMap<Option<Arc<str>>, TurnLock>,
}

impl HandshakePacer {
    /// Records that `agent`, whose tasks wait in `queue`, has connected from `source`.
    pub fn record(&self, source: Source, agent: &QuotaKey, queue: FairQueue) {
        let mut fleets = self.0.lock();
        if fleets.by_source.len().max(fleets.by_organization.len()) >= SOURCES_MAX {
            *fleets = Fleets::default();
        }
        let organization = agent.names().last().cloned();
        let lock = Arc::clone(fleets.by_organization.entry(organization).or_default());
        fleets.by_source.insert(source, (lock, queue));
    }

    /// Waits for the turn of a handshake. Returns `None` if no agent is known to use `source`.
    pub async fn wait(&self, source: &Source) -> Option<Turn> {
        let (lock, queue) = self.0.lock().by_source.get(source)?.clone();
        Some(Turn(lock.lock_owned().await, queue))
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

    fn source(host: u8, protocol: &str) -> Option<Source> {
        let protocols = ["http/1.1", protocol].map(str::as_bytes);
        Source::new([192, 0, 2, host].into(), protocols.into_iter())
    }

    #[test]
    fn ordinary_client_has_no_label() {
        for protocol in ["h2", "haltgate-", "haltgate-100"] {
            assert_eq!(source(1, protocol), None);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_handshakes_of_a_congested_organization_wait() {
        let (pacer, queues) = (HandshakePacer::default(), FairQueues::new());
        let connect = |host, label, organization, agent| {
            let (source, agent) = (
                source(host, label).unwrap(),
                QuotaKey::new(Some(organization), agent),
            );
            pacer.record(source.clone(), &agent, queues.for_key(&agent));
            source
        };
        let first = connect(1, "haltgate-01", "acme", "first");
        let second = connect(2, "haltgate-02", "acme", "second");
        let neighbor = connect(1, "haltgate-03", "other", "neighbor");

        // A task that gets a slot but is never polled again blocks the organization's queue.
        let queue = queues.for_key(&QuotaKey::new(Some("acme"), "third"));
        let mut blocker = Box::pin(queue.run(async {}));
        let queue = queues.for_key(&QuotaKey::new(Some("acme"), "fourth"));
        assert!(queue.run(async { (&mut blocker).now_or_never() }).await.is_none());

        let time_for_handshakes = async |sources: [&Source; 3]| {
            let started = Instant::now();
            for source in sources {
                pacer.wait(source).await.unwrap().finish();
            }
            started.elapsed()
        };
        assert_eq!(
            time_for_handshakes([&first, &second, &first]).await,
            INTERVAL_MAX * 2
        );
        assert_eq!(time_for_handshakes([&neighbor; 3]).await, Duration::ZERO);
        assert!(pacer.wait(&source(3, "haltgate-01").unwrap()).await.is_none());

        drop(blocker);
        assert_eq!(time_for_handshakes([&first; 3]).await, Duration::ZERO);
    }
}
