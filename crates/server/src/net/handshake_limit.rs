//! Limits concurrent TLS handshakes to defend against handshake floods.
//!
//! Clients are unauthenticated during the handshake, so each source network gets its own share of
//! the quota. An operator may be behind the same proxy as an attacker, and so have the same share.
//! When a share is exhausted, a new handshake therefore evicts a stalled one from its network
//! instead of being rejected. A network that has no handshake in progress can always evict the
//! oldest one.
//!
//! When a node fails, thousands of agents reconnect at once, often from one address. Handshakes
//! beyond the quota can therefore borrow unused file descriptors and wait for their turn.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use haltgate_limits::{Permit, QuotaKey, QuotaPool};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::limits::connections::{ConnectionTable, OpenFile};
use crate::limits::pools::Pools;

/// The maximum number of concurrent handshakes on one port, unless its connection limit is lower.
const HANDSHAKES_MAX: usize = 512;
/// The maximum number of further handshakes on borrowed file descriptors. With a longer queue,
/// clients would time out before their turn.
const BORROWED_MAX: usize = 4_096;
/// The maximum number of handshakes on one port that are signing their first response, or are in
/// Tokio's run queue to do so. Raft and open connections wait in the same queue. The later steps of
/// a handshake are not limited.
const SIGNING_MAX: usize = 16;
/// The time that a client has to send its ClientHello before it can be evicted. Real clients send
/// it immediately after connecting.
const CLIENT_HELLO_GRACE: Duration = Duration::from_millis(10);
/// The time that a client has to reply to the ServerHello before it can be evicted. It allows for
/// an intercontinental round trip. With a shorter time, many clients that connect at once would
/// evict each other, and no handshake would complete.
const CLIENT_FINISHED_GRACE: Duration = Duration::from_millis(250);
/// How long a network's new handshakes are rejected without a search after a search has found no
/// stalled one. Searching for each connection of a flood would let the listen backlog fill up.
const SEARCH_PAUSE: Duration = Duration::from_millis(2);

/// The handshakes in progress on one port.
pub struct Handshakes {
    pool: Arc<QuotaPool>,
    /// Enforces [`SIGNING_MAX`].
    signing: Arc<Semaphore>,
    /// The table that lends file descriptors, and the pool that limits how many are borrowed.
    lender: Option<(Arc<ConnectionTable>, Arc<QuotaPool>)>,
    /// Finished handshakes are removed when `pending` reaches this length.
    sweep_threshold: usize,
    /// Ordered from oldest to newest. It includes some handshakes that have finished.
    pending: VecDeque<PendingHandshake>,
    /// The network and the time of the last search that found no handshake to evict.
    failed_search: Option<(QuotaKey, Instant)>,
}

struct PendingHandshake {
    network: QuotaKey,
    started: Instant,
    is_borrowed: bool,
    /// The time at which this node finished processing the ClientHello.
    responded: Arc<OnceLock<Instant>>,
    task: JoinHandle<()>,
}

/// The right to perform one handshake. Dropping it releases the quota.
pub struct HandshakePermit {
    _permit: (Permit, Option<OpenFile>),
    signing: Arc<Semaphore>,
    responded: Arc<OnceLock<Instant>>,
}

impl HandshakePermit {
    /// Waits until this handshake may sign. Drop the permit after signing.
    pub async fn acquire_signing_permit(&self) -> Option<SemaphorePermit<'_>> {
        let permit = self.signing.acquire().await.ok();
        // Yield while holding the permit. Signing never awaits, so otherwise each thread would hold
        // at most one permit, and the limit would have no effect.
        tokio::task::yield_now().await;
        permit
    }

    /// Records that this node has processed the ClientHello, and now waits for the client.
    pub fn record_response(&self) {
        self.responded.get_or_init(Instant::now);
    }
}

impl Handshakes {
    pub fn new(connections: usize, pools: &Pools) -> Self {
        Self {
            pool: pools.create("handshakes", connections.min(HANDSHAKES_MAX)),
            signing: Arc::new(Semaphore::new(SIGNING_MAX)),
            lender: None,
            sweep_threshold: HANDSHAKES_MAX,
            pending: VecDeque::new(),
            failed_search: None,
        }
    }

    /// Lets handshakes beyond the quota use the file descriptors that `table` does not need.
    pub fn borrow_from(&mut self, table: Arc<ConnectionTable>) {
        self.lender = Some((table, QuotaPool::new("handshakes", BORROWED_MAX)));
    }

    /// Starts a handshake if a permit is free or can be obtained by eviction.
    ///
    /// Returns `true` if the quota was exhausted, which means that this handshake was rejected or
    /// another one was evicted. Returns `false` if a permit was free.
    pub async fn start<F>(&mut self, from: IpAddr, handshake: impl FnOnce(HandshakePermit) -> F) -> bool
    where
        F: Future<Output = ()> + Send + 'static,
    {
        if self.pending.len() >= self.sweep_threshold {
            self.remove_finished();
        }
        let network = QuotaKey::for_address(from);
        let mut permit = self.acquire(&network);
        let is_full = permit.is_none();
        if is_full && let Some(victim) = self.take_eviction_victim(&network) {
            victim.task.abort();
            let _ended = victim.task.await;
            permit = self.acquire(&network);
        }
        if let Some(permit) = permit {
            let (responded, is_borrowed) = (Arc::default(), permit.1.is_some());
            let task = tokio::spawn(handshake(HandshakePermit {
                _permit: permit,
                signing: Arc::clone(&self.signing),
                responded: Arc::clone(&responded),
            }));
            self.pending.push_back(PendingHandshake {
                network,
                started: Instant::now(),
                is_borrowed,
                responded,
                task,
            });
        }
        if is_full {
            self.pool.count_refusal();
        }
        is_full
    }

    fn acquire(&self, network: &QuotaKey) -> Option<(Permit, Option<OpenFile>)> {
        if let Some(permit) = self.pool.try_acquire(network, 1) {
            return Some((permit, None));
        }
        let (table, borrowed) = self.lender.as_ref()?;
        Some((borrowed.try_acquire(network, 1)?, Some(table.lend_file()?)))
    }

    /// Removes and returns the handshake to evict in favor of a new one from `network`.
    ///
    /// If `network` has no handshake in progress, the victim is the oldest handshake of any
    /// network, even if it has not stalled. Otherwise the victim is a stalled handshake from
    /// `network`, preferably one without a ClientHello. Returns `None` if there is no such
    /// handshake.
    fn take_eviction_victim(&mut self, network: &QuotaKey) -> Option<PendingHandshake> {
        let now = Instant::now();
        let failed_search = self.failed_search.as_ref();
        if failed_search.is_some_and(|(other, at)| other == network && now < *at + SEARCH_PAUSE) {
            return None;
        }
        self.remove_finished();
        if !self.pool.is_used_by(network) {
            // A borrowed file descriptor may no longer be available after its eviction.
            let oldest = self.pending.iter().position(|other| !other.is_borrowed)?;
            return self.pending.remove(oldest);
        }
        let lacks_client_hello = |other: &PendingHandshake| {
            other.responded.get().is_none() && other.started + CLIENT_HELLO_GRACE <= now
        };
        let lacks_client_finished = |other: &PendingHandshake| {
            let responded = other.responded.get();
            responded.is_some_and(|at| *at + CLIENT_FINISHED_GRACE <= now)
        };
        let oldest = |has_stalled: &dyn Fn(&PendingHandshake) -> bool| {
            let mut all = self.pending.iter();
            all.position(|other| has_stalled(other) && other.network == *network)
        };
        let index = oldest(&lacks_client_hello).or_else(|| oldest(&lacks_client_finished));
        if index.is_none() {
            self.failed_search = Some((network.clone(), now));
        }
        self.pending.remove(index?)
    }

    fn remove_finished(&mut self) {
        self.pending.retain(|other| !other.task.is_finished());
        self.sweep_threshold = self.pending.len() + HANDSHAKES_MAX;
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, poll_fn};
    use std::task::Poll;

    use tokio::sync::mpsc;
    use tokio::sync::oneshot::{self, error::TryRecvError};

    use super::{ConnectionTable, Duration, HANDSHAKES_MAX, Handshakes, Pools, SIGNING_MAX};

    /// Starts a handshake that never completes. The returned closure reports whether it is still
    /// running.
    async fn stall(
        handshakes: &mut Handshakes,
        from: &str,
        sends_hello: bool,
    ) -> impl FnMut() -> bool + use<> {
        let (alive, mut watch) = oneshot::channel::<()>();
        let handshake = |permit: super::HandshakePermit| async move {
            let _alive = alive;
            if sends_hello {
                permit.record_response();
            }
            pending().await
        };
        handshakes.start(from.parse().unwrap(), handshake).await;
        tokio::task::yield_now().await;
        move || watch.try_recv() == Err(TryRecvError::Empty)
    }

    async fn is_admitted(handshakes: &mut Handshakes, from: &str, sends_hello: bool) -> bool {
        let mut is_running = stall(handshakes, from, sends_hello).await;
        is_running()
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_handshake_is_evicted_by_same_network() {
        let mut handshakes = Handshakes::new(4_096, &Pools::default());
        // All addresses of one IPv6 /64 share a quota.
        let mut distant_client = stall(&mut handshakes, "2001:db8::1", true).await;
        let mut idle_client = stall(&mut handshakes, "2001:db8::2", false).await;
        for host in 2..HANDSHAKES_MAX / 8 * 7 {
            assert!(is_admitted(&mut handshakes, &format!("2001:db8::{host:x}"), true).await);
        }
        assert!(
            !is_admitted(&mut handshakes, "2001:db8::3", true).await,
            "no handshake has stalled yet"
        );
        tokio::time::advance(Duration::from_millis(10)).await;
        assert!(is_admitted(&mut handshakes, "2001:db8::3", true).await);
        assert!(!idle_client() && distant_client());
        assert!(
            !is_admitted(&mut handshakes, "2001:db8::3", true).await,
            "a client that sent its ClientHello gets one round trip"
        );
        tokio::time::advance(Duration::from_millis(240)).await;
        assert!(is_admitted(&mut handshakes, "2001:db8::3", true).await);
        assert!(!distant_client());
        for other in ["2001:db8:0:1::1", "::ffff:192.0.2.1"] {
            assert!(is_admitted(&mut handshakes, other, false).await, "{other}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn burst_from_one_address_borrows_only_unused_files() {
        for (connections, expected) in [(16_000, 3_000), (800, 448 + 700)] {
            let (pools, mut admitted) = (Pools::default(), 0);
            let mut handshakes = Handshakes::new(connections, &pools);
            handshakes.borrow_from(ConnectionTable::for_clients(connections, &pools));
            for _ in 0..3_000 {
                admitted += usize::from(is_admitted(&mut handshakes, "192.0.2.1", true).await);
            }
            assert_eq!(admitted, expected);
            assert!(is_admitted(&mut handshakes, "192.0.2.2", true).await);
        }
    }

    #[tokio::test]
    async fn flood_delays_other_tasks_by_a_limited_number_of_signatures() {
        let mut handshakes = Handshakes::new(4_096, &Pools::default());
        let (sender, mut signatures) = mpsc::unbounded_channel();
        for _ in 0..200 {
            let sender = sender.clone();
            let sign = |permit: super::HandshakePermit| async move {
                let _signing = permit.acquire_signing_permit().await;
                sender.send(()).unwrap();
            };
            handshakes.start([192, 0, 2, 1].into(), sign).await;
        }
        let mut total = 0;
        // This task requeues itself after each poll.
        let other_task = poll_fn(move |context| {
            let signed = std::iter::from_fn(|| signatures.try_recv().ok()).count();
            assert!(signed <= SIGNING_MAX, "{signed}");
            total += signed;
            context.waker().wake_by_ref();
            if total < 200 {
                Poll::Pending
            } else {
                Poll::Ready(())
            }
        });
        tokio::spawn(other_task).await.unwrap();
    }
}
