//! TLS handshakes under way at a port. Nobody has a name yet, so all who come from one network, or through one proxy, share
//! their room: whoever has stalled makes way for who comes next, who may be an operator.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cluster::{Permit, QuotaKey, QuotaPool};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::identity::quota_key;
use crate::limits::fair_scheduler::{FairQueue, FairQueues};

/// Those of one network may be as many as are left for all others. No more than a port has connections.
pub const HANDSHAKES_MAX: usize = 512;
/// How long one keeps its place, whoever comes, before its ClientHello: that follows the connection at once.
const SILENT_KEPT: Duration = Duration::from_millis(10);
/// And after the answer to it: a round trip over an ocean. Else a fleet that connects all at once would finish no handshake.
/// Between the two it waits for this node, and has not stalled: else nobody would last until answered, where answers are slow.
const ANSWERED_KEPT: Duration = Duration::from_millis(250);

pub struct Handshakes {
    room: Arc<QuotaPool>,
    /// They share their threads with Raft.
    queues: [FairQueues; 2],
    /// The oldest first.
    under_way: VecDeque<PendingHandshake>,
}

struct PendingHandshake {
    network: QuotaKey,
    began: Instant,
    steps: Arc<HandshakeProgress>,
    task: JoinHandle<()>,
}

/// How far a handshake has come.
#[derive(Default)]
struct HandshakeProgress {
    has_greeted: AtomicBool,
    answered: OnceLock<Instant>,
}

/// A handshake's place, until it is dropped.
pub struct HandshakePermit {
    _place: Permit,
    steps: Arc<HandshakeProgress>,
    queues: [FairQueue; 2],
}

impl HandshakePermit {
    /// Computes the answer to a whole ClientHello in its turn, which gives the rest of the handshake. That has a queue of its
    /// own: in one, whoever has hung up would keep its place behind all answers, and an operator would wait until it counts as
    /// stalled.
    pub async fn respond<F: Future>(&self, compute: impl FnOnce() -> F) -> F::Output {
        let [answers, rests] = self.queues.clone();
        self.steps.has_greeted.store(true, Ordering::Relaxed);
        let rest = answers.run(futures::future::lazy(|_| compute())).await;
        self.steps.answered.get_or_init(Instant::now);
        rests.run(rest).await
    }
}

impl Handshakes {
    pub fn new(connections: usize) -> Self {
        Self {
            room: QuotaPool::new(connections.min(HANDSHAKES_MAX)),
            queues: [FairQueues::new(), FairQueues::new()],
            under_way: VecDeque::new(),
        }
    }

    /// Runs a handshake where there is room for it, or can be made. Says whether that cost one its place: this or another.
    pub async fn start<F>(&mut self, from: IpAddr, shake: impl FnOnce(HandshakePermit) -> F) -> bool
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.under_way.retain(|other| !other.task.is_finished());
        let network = quota_key::for_address(from);
        let mut place = self.room.take(&network, 1);
        let is_full = place.is_none();
        if is_full && let Some(stalled) = self.stalled(&network) {
            stalled.task.abort();
            let _ended = stalled.task.await;
            place = self.room.take(&network, 1);
        }
        if let Some(place) = place {
            let steps = Arc::<HandshakeProgress>::default();
            let task = tokio::spawn(shake(HandshakePermit {
                _place: place,
                steps: Arc::clone(&steps),
                queues: self.queues.each_ref().map(|queues| queues.for_key(&network)),
            }));
            self.under_way.push_back(PendingHandshake {
                network,
                began: Instant::now(),
                steps,
                task,
            });
        }
        is_full
    }

    /// Who makes way: for a network that has no place, the oldest of all; else one of its own, a silent one first.
    fn stalled(&mut self, network: &QuotaKey) -> Option<PendingHandshake> {
        if !self.room.has(network) {
            return self.under_way.pop_front();
        }
        let now = Instant::now();
        let is_silent = |other: &PendingHandshake| {
            other.began + SILENT_KEPT <= now && !other.steps.has_greeted.load(Ordering::Relaxed)
        };
        let is_late = |other: &PendingHandshake| {
            other
                .steps
                .answered
                .get()
                .is_some_and(|at| *at + ANSWERED_KEPT <= now)
        };
        let oldest = |has_stalled: &dyn Fn(&PendingHandshake) -> bool| {
            let mut all = self.under_way.iter();
            all.position(|other| has_stalled(other) && other.network == *network)
        };
        let place = oldest(&is_silent).or_else(|| oldest(&is_late))?;
        self.under_way.remove(place)
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::sync::oneshot::{self, error::TryRecvError};

    use super::{Duration, HANDSHAKES_MAX, Handshakes};

    /// Begins one that never ends; gives whether it is still under way.
    async fn stall(all: &mut Handshakes, from: &str, greets: bool) -> impl FnMut() -> bool + use<> {
        let (alive, mut watch) = oneshot::channel::<()>();
        let shake = |shaking: super::HandshakePermit| async move {
            let _alive = alive;
            if greets {
                shaking.respond(pending::<()>).await;
            }
            pending().await
        };
        all.start(from.parse().unwrap(), shake).await;
        tokio::task::yield_now().await;
        move || watch.try_recv() == Err(TryRecvError::Empty)
    }

    async fn holds(all: &mut Handshakes, from: &str, greets: bool) -> bool {
        let mut is_under_way = stall(all, from, greets).await;
        is_under_way()
    }

    #[tokio::test(start_paused = true)]
    async fn who_has_stalled_makes_way_for_the_next_of_its_network() {
        let mut all = Handshakes::new(4_096);
        // All addresses of one IPv6 network are one.
        let mut far = stall(&mut all, "2001:db8::1", true).await;
        let mut silent = stall(&mut all, "2001:db8::2", false).await;
        for host in 2..HANDSHAKES_MAX / 2 {
            assert!(holds(&mut all, &format!("2001:db8::{host:x}"), true).await);
        }
        assert!(
            !holds(&mut all, "2001:db8::3", true).await,
            "nobody has stalled yet"
        );
        tokio::time::advance(Duration::from_millis(10)).await;
        assert!(holds(&mut all, "2001:db8::3", true).await);
        assert!(!silent() && far());
        assert!(
            !holds(&mut all, "2001:db8::3", true).await,
            "who has greeted has a round trip"
        );
        tokio::time::advance(Duration::from_millis(240)).await;
        assert!(holds(&mut all, "2001:db8::3", true).await);
        assert!(!far());
        for other in ["2001:db8:0:1::1", "::ffff:192.0.2.1"] {
            assert!(holds(&mut all, other, false).await, "{other}");
        }
    }

    #[tokio::test]
    async fn who_waits_for_its_answer_has_not_stalled() {
        // One place for a network.
        let mut all = Handshakes::new(2);
        let (alive, mut watch) = oneshot::channel::<()>();
        let (answered, is_answered) = oneshot::channel();
        let shake = |shaking: super::HandshakePermit| async move {
            let _alive = alive;
            let slowly = || {
                std::thread::sleep(super::ANSWERED_KEPT);
                answered.send(()).unwrap();
                pending()
            };
            shaking.respond(slowly).await
        };
        all.start("192.0.2.1".parse().unwrap(), shake).await;
        is_answered.await.unwrap();
        assert!(!holds(&mut all, "192.0.2.1", true).await);
        assert_eq!(watch.try_recv(), Err(TryRecvError::Empty));
    }
}
