//! The queue in which agents' requests wait until this node has room to work on them.
//!
//! An agent that waits for its verdict sends nothing else, so waiting slows a fleet down at no cost,
//! whereas a refused request comes back. Few requests are worked on at a time, so the tasks that read
//! requests, send verdicts and announce halts stay fast however many requests wait.
//!
//! The slots are a [`QuotaPool`], so a light organization or identity finds a free one at once.
//! `limits.in_flight` bounds the number and the size of the waiting requests.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use haltgate_limits::{Permit, QuotaKey, QuotaPool, RoundRobinQueue};
use haltgate_protocol::rpc::Rpc;
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// The slots for each CPU. Three nodes with two CPUs each then admit enough calls to fill a log entry.
/// Many more slots would let ALLOWs grow too old while they wait for a CPU.
const SLOTS_PER_CPU: usize = 48;

/// The queues of a node. Reports and the lookups of their sessions never wait behind new calls.
#[derive(Debug)]
pub struct Entrance {
    sessions: Queue,
    calls: Queue,
    reports: Queue,
}

impl Entrance {
    pub fn new() -> Self {
        // With more slots, the nodes of a cluster together could fill the leader's queue.
        let cpus = std::thread::available_parallelism().map_or(2, |cpus| cpus.get().clamp(2, 8));
        let slots = cpus * SLOTS_PER_CPU;
        Self {
            sessions: Queue::new(slots),
            calls: Queue::new(slots),
            reports: Queue::new(slots),
        }
    }

    /// Returns the queue of an RPC. Halts, events and heartbeats have none.
    pub const fn queue_for(&self, rpc: Rpc) -> Option<&Queue> {
        match rpc {
            Rpc::Register => Some(&self.sessions),
            Rpc::PreExec | Rpc::Redeem => Some(&self.calls),
            Rpc::PostExec | Rpc::EndSession => Some(&self.reports),
            _ => None,
        }
    }
}

/// Gives free slots to the organizations in turn, and within each one to its identities in turn.
#[derive(Debug)]
pub struct Queue {
    slots: Arc<QuotaPool>,
    /// The organizations that have waiting requests, in the order in which they are served.
    waiting: Mutex<VecDeque<Organization>>,
}

#[derive(Debug)]
struct Organization {
    name: Option<Arc<str>>,
    requests: RoundRobinQueue<Arc<str>, (QuotaKey, oneshot::Sender<Permit>)>,
}

/// The right to work on one request. Dropping it admits the next one.
#[derive(Debug)]
pub struct Slot<'a> {
    queue: &'a Queue,
    permit: Option<Permit>,
}

impl Queue {
    fn new(slots: usize) -> Self {
        Self {
            slots: QuotaPool::new("queue", slots),
            waiting: Mutex::default(),
        }
    }

    /// Waits for a slot. Returns `None` if none became free within `timeout`.
    pub async fn enter(&self, key: &QuotaKey, timeout: Duration) -> Option<Slot<'_>> {
        // The slot is created first, so that it also passes on a permit that arrives just as this
        // future is canceled.
        let mut slot = Slot {
            queue: self,
            permit: None,
        };
        slot.permit = Some(match self.acquire_or_join(key) {
            Ok(permit) => permit,
            Err(receiver) => tokio::time::timeout(timeout, receiver).await.ok()?.ok()?,
        });
        Some(slot)
    }

    /// Takes a free slot, or else returns the channel on which one will arrive.
    fn acquire_or_join(&self, key: &QuotaKey) -> Result<Permit, oneshot::Receiver<Permit>> {
        let mut waiting = self.waiting.lock();
        if let Some(permit) = self.slots.try_acquire(key, 1) {
            return Ok(permit);
        }
        let name = key.names().last().cloned();
        if !waiting.iter().any(|other| other.name == name) {
            let (name, requests) = (name.clone(), RoundRobinQueue::default());
            waiting.push_back(Organization { name, requests });
        }
        let (sender, receiver) = oneshot::channel();
        if let Some(organization) = waiting.iter_mut().find(|other| other.name == name) {
            organization.requests.push(key.name(), (key.clone(), sender));
        }
        Err(receiver)
    }

    /// Releases `permit`, and admits waiting requests until no organization's next one fits. Both
    /// happen under one lock, so that a new request cannot take the slot first.
    fn release(&self, permit: Option<Permit>) {
        let mut waiting = self.waiting.lock();
        drop(permit);
        let mut blocked = 0;
        while blocked < waiting.len()
            && let Some(mut organization) = waiting.pop_front()
        {
            let Some((key, _)) = organization.requests.peek() else {
                continue;
            };
            match self.slots.try_acquire(key, 1) {
                Some(permit) => {
                    // If the caller has left, this drops the permit.
                    let _sent = organization.requests.pop().map(|(_, sender)| sender.send(permit));
                    organization.requests.tick();
                    blocked = 0;
                }
                None => blocked += 1,
            }
            waiting.push_back(organization);
        }
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        self.queue.release(self.permit.take());
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::future::LocalBoxFuture;
    use futures::{FutureExt as _, poll};
    use haltgate_limits::QuotaKey;

    use super::{Queue, Slot};

    const TIMEOUT: Duration = Duration::from_secs(5);

    type Entering<'a> = LocalBoxFuture<'a, Option<Slot<'a>>>;

    fn enter<'a>(queue: &'a Queue, organization: &str, agent: &str) -> Entering<'a> {
        let key = QuotaKey::new(Some(organization), &format!("{organization}/{agent}"));
        async move { queue.enter(&key, TIMEOUT).await }.boxed_local()
    }

    /// Takes slots for different agents of `acme` until one has to wait.
    fn fill(queue: &Queue) -> Vec<Slot<'_>> {
        let slots = (0..).map_while(|agent| enter(queue, "acme", &agent.to_string()).now_or_never());
        slots.flatten().collect()
    }

    async fn wait<'a>(queue: &'a Queue, agent: &str) -> Entering<'a> {
        let mut entering = enter(queue, "acme", agent);
        assert!(poll!(&mut entering).is_pending());
        entering
    }

    #[tokio::test]
    async fn another_organization_does_not_wait_behind_a_flood() {
        let queue = Queue::new(128);
        let slots = fill(&queue);
        let _waiting = wait(&queue, "flood").await;
        assert!((100..128).contains(&slots.len()), "{}", slots.len());
        assert!(enter(&queue, "globex", "bot").now_or_never().is_some());
    }

    #[tokio::test]
    async fn agents_take_turns() {
        let queue = Queue::new(128);
        let mut slots = fill(&queue);
        let first = wait(&queue, "flood").await;
        let mut second = wait(&queue, "flood").await;
        let neighbor = wait(&queue, "neighbor").await;
        slots.truncate(slots.len() - 2);
        let admitted = [first, neighbor].map(|entering| entering.now_or_never().flatten());
        assert!(admitted.iter().all(Option::is_some));
        assert!(poll!(&mut second).is_pending());
    }

    #[tokio::test]
    async fn released_slot_goes_to_the_waiting_request() {
        let queue = Queue::new(1);
        for _ in 0..500 {
            let slots = fill(&queue);
            let first = wait(&queue, "bot").await;
            std::thread::scope(|scope| {
                let release = scope.spawn(|| drop(slots));
                while !release.is_finished() {
                    assert!(enter(&queue, "acme", "bot").now_or_never().is_none());
                }
            });
            assert!(first.await.is_some());
        }
    }

    #[tokio::test]
    async fn callers_that_leave_pass_their_slots_on() {
        let queue = Queue::new(1);
        let slots = fill(&queue);
        let leaves_early = wait(&queue, "bot").await;
        let leaves_at_its_turn = wait(&queue, "bot").await;
        let stays = wait(&queue, "bot").await;
        drop(leaves_early);
        drop(slots);
        drop(leaves_at_its_turn);
        assert!(stays.now_or_never().flatten().is_some());
        assert_eq!((queue.slots.used(), queue.waiting.lock().len()), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_ends_at_the_timeout() {
        let queue = Queue::new(1);
        let _slots = fill(&queue);
        assert!(enter(&queue, "acme", "bot").await.is_none());
    }
}
