//! Fair sharing of CPU time between tenants.
//!
//! Tokio polls ready tasks in arrival order, so a caller with a thousand ready tasks would be
//! served a thousand times before the next caller. This module gives each caller its own queue,
//! which is a semaphore that a task must acquire each time it is polled. The semaphore has one slot
//! fewer than there are worker threads. Other callers on the same port therefore wait for a few
//! polls instead of the whole backlog.
//!
//! This is not a rate limit. A fleet of agents that shares one certificate is served as fast as
//! those threads allow.
//!
//! A task that feeds a response stream must be started with this module's `spawn`, because
//! `tokio::spawn` would bypass the queue.

use std::collections::HashMap;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;

use futures::task::AtomicWaker;
use haltgate_limits::QuotaKey;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio_util::sync::PollSemaphore;

use crate::identity::caller::Caller;

tokio::task_local! {
    /// The queue and the bypass of the task that is being polled. Tasks that it spawns use the same
    /// queue.
    static CURRENT: (FairQueue, Arc<Bypass>);
}

/// The queues of one port.
#[derive(Debug)]
pub struct FairQueues {
    /// The number of tasks of one queue that may be polled at the same time.
    threads: usize,
    map: Mutex<QueueMap>,
}

#[derive(Debug, Default)]
struct QueueMap {
    /// The semaphore of each identity and organization, by name.
    queues: HashMap<Arc<str>, Arc<Semaphore>>,
    /// Unused queues are removed when the map reaches this size.
    sweep_threshold: usize,
}

/// The queue of one caller. The default value never waits.
#[derive(Debug, Clone, Default)]
pub struct FairQueue {
    /// The semaphores of an identity and of its organization, in that order.
    semaphores: Vec<Arc<Semaphore>>,
    /// The queue to which all tasks of a connection move once it has been authenticated.
    successor: Option<Arc<OnceLock<FairQueue>>>,
}

/// Allows a task to be polled once without waiting in its queue. `FairExecutor` grants this to the
/// task of a connection, and its comment explains why.
#[derive(Debug, Default)]
struct Bypass {
    /// Whether the next poll may skip the queue. That poll clears the flag.
    is_granted: AtomicBool,
    /// Wakes the task when the bypass is granted.
    task: AtomicWaker,
}

impl FairQueues {
    /// Creates the queues for the current Tokio runtime.
    pub fn new() -> Self {
        let workers = Handle::current().metrics().num_workers();
        Self {
            threads: workers.saturating_sub(1).max(1),
            map: Mutex::default(),
        }
    }

    /// Returns the queue of a caller.
    ///
    /// - Nodes and cluster-wide users never wait.
    /// - A user of an organization waits only in that user's own queue, so a halt does not wait for
    ///   another user's expensive requests.
    /// - An agent or a member waits in both its own queue and its organization's queue.
    pub fn for_caller(&self, caller: &Caller) -> FairQueue {
        match &caller.identity {
            Ok(identity) if identity.organization().is_none() && !caller.is_agent() => FairQueue::default(),
            Ok(identity) if !caller.is_agent() && !identity.is_member() => {
                self.for_key(&QuotaKey::new(None, &caller.quota_key.name()))
            }
            Ok(_) | Err(_) => self.for_key(&caller.quota_key),
        }
    }

    /// Returns the queue of the key's identity and organization, and creates their semaphores if
    /// necessary.
    pub fn for_key(&self, key: &QuotaKey) -> FairQueue {
        let mut map = self.map.lock();
        if map.queues.len() >= map.sweep_threshold {
            // A semaphore that only this map refers to is not used by any task.
            map.queues.retain(|_, queue| Arc::strong_count(queue) > 1);
            map.sweep_threshold = map.queues.len().saturating_mul(2);
        }
        let mut queue = FairQueue::default();
        for name in key.names() {
            let create = || Arc::new(Semaphore::new(self.threads));
            let semaphore = map.queues.entry(Arc::clone(name)).or_insert_with(create);
            queue.semaphores.push(Arc::clone(semaphore));
        }
        queue
    }
}

impl FairQueue {
    /// Returns a queue whose tasks can later be moved with [`Self::move_to`].
    pub fn movable(mut self) -> Self {
        self.successor = Some(Arc::default());
        self
    }

    /// Moves the current and future tasks of a movable queue, unless they have already moved.
    pub fn move_to(&self, queue: impl FnOnce() -> Self) {
        if let Some(successor) = &self.successor {
            successor.get_or_init(queue);
        }
    }

    fn waiters(&self) -> Vec<PollSemaphore> {
        self.semaphores.iter().cloned().map(PollSemaphore::new).collect()
    }

    /// Wraps `work` so that each poll waits for a slot in the queue. A future that waits for I/O, a
    /// timer or the leader occupies no slot.
    ///
    /// INVARIANT: the returned future must be polled whenever its task is woken. Otherwise it keeps
    /// a granted slot and blocks the tasks behind it.
    pub fn run<F: Future>(self, work: F) -> impl Future<Output = F::Output> + use<F> {
        let (mut queues, mut successor) = (self.waiters(), self.successor.clone());
        let (mut slots, bypass) = (Vec::new(), Arc::<Bypass>::default());
        let mut work = Box::pin(CURRENT.scope((self, Arc::clone(&bypass)), work));
        poll_fn(move |context| {
            if let Some(moved) = successor.as_deref().and_then(OnceLock::get) {
                (queues, successor) = (moved.waiters(), None);
                slots.clear();
            }
            // The identity's slot is held while waiting for the organization's slot, so the
            // identities of one organization take turns.
            while let Some(queue) = queues.get_mut(slots.len())
                && let Poll::Ready(slot) = queue.poll_acquire(context)
            {
                slots.push(slot);
            }
            let has_slot = slots.len() == queues.len();
            bypass.task.register(context.waker());
            if !bypass.is_granted.swap(false, Ordering::AcqRel) && !has_slot {
                return Poll::Pending;
            }
            let polled = work.as_mut().poll(context);
            // Release the slots after each poll, so that the task goes to the back of the queue. A
            // task that used the bypass instead keeps its place.
            if has_slot {
                slots.clear();
            }
            polled
        })
    }
}

/// Returns the queue and the bypass of the current task, if it has a queue.
fn current() -> Option<(FairQueue, Arc<Bypass>)> {
    let current = CURRENT.try_with(Clone::clone).ok();
    current.filter(|(queue, _)| !queue.semaphores.is_empty())
}

/// Spawns a task in the same queue as the current task.
pub fn spawn(work: impl Future<Output: Send> + Send + 'static) {
    match current() {
        Some((queue, _)) => tokio::spawn(queue.run(work)),
        None => tokio::spawn(work),
    };
}

/// An executor that runs the HTTP/2 requests of a connection in that connection's queue.
///
/// INVARIANT: after each poll of a request, the connection's task may be polled once without
/// waiting in the queue. That task writes the response. If it had to wait, a halt could be engaged
/// between the final kill switch check and the moment an ALLOW is sent.
#[derive(Debug, Clone, Copy)]
pub struct FairExecutor;

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for FairExecutor {
    fn execute(&self, request: F) {
        // Hyper calls this from the connection's task, so the current bypass is the connection's.
        let Some((_, connection_bypass)) = current() else {
            return spawn(request);
        };
        let mut request = Box::pin(request);
        spawn(poll_fn(move |context| {
            let polled = request.as_mut().poll(context);
            connection_bypass.is_granted.store(true, Ordering::Release);
            connection_bypass.task.wake();
            polled
        }));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use futures::FutureExt as _;
    use hyper::rt::Executor as _;
    use tokio::runtime::Builder;
    use tokio::sync::oneshot;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    fn key(organization: &str, identity: &str) -> QuotaKey {
        QuotaKey::new(Some(organization), &format!("{organization}/{identity}"))
    }

    /// Each of Eve's tasks blocks its thread until the test ends.
    #[test]
    fn busy_tenant_leaves_one_thread_free() {
        // The number of worker threads and the number of identities that Eve uses.
        for (threads, identities) in [(2, 1), (2, 16), (4, 1), (4, 16)] {
            let runtime = Builder::new_multi_thread().worker_threads(threads).build();
            let runtime = runtime.unwrap();
            let _guard = runtime.enter();
            let queues = FairQueues::new();
            let (started_tx, started_rx) = mpsc::channel();
            let (finish_tx, finish_rx) = mpsc::channel::<()>();
            let finish_rx = Arc::new(Mutex::new(finish_rx));
            for number in 0..16 {
                let (started_tx, finish_rx) = (started_tx.clone(), Arc::clone(&finish_rx));
                let step = async move {
                    let _sent = started_tx.send("eve");
                    let _finished = finish_rx.lock().recv();
                };
                let eve = queues.for_key(&key("acme", &format!("eve-{}", number % identities)));
                // Spawn the task in the way that a connection spawns its requests.
                tokio::spawn(eve.run(async { FairExecutor.execute(step) }));
            }
            for _ in 1..threads {
                assert_eq!(
                    started_rx.recv_timeout(TIMEOUT),
                    Ok("eve"),
                    "Eve gets all threads but one"
                );
            }
            let ada = queues.for_key(&key("globex", "ada"));
            tokio::spawn(ada.run(async move { started_tx.send("ada") }));
            assert_eq!(started_rx.recv_timeout(TIMEOUT), Ok("ada"), "{threads} threads");
            drop(finish_tx);
        }
    }

    #[tokio::test]
    async fn identities_of_one_organization_take_turns() {
        let queues = FairQueues::new();
        let (eve, bob) = (
            queues.for_key(&key("acme", "eve")),
            queues.for_key(&key("acme", "bob")),
        );
        let slot = Arc::clone(&eve.semaphores[1]).try_acquire_owned().unwrap();
        let (done, order) = mpsc::channel();
        let arrivals = [("eve", &eve), ("eve", &eve), ("eve", &eve), ("bob", &bob)];
        let tasks = arrivals.map(|(name, queue)| {
            let done = done.clone();
            let mut step = Box::pin(queue.clone().run(async move { done.send(name) }));
            assert!(step.as_mut().now_or_never().is_none(), "{name} waits");
            tokio::spawn(step)
        });
        drop(slot);
        futures::future::join_all(tasks).await;
        assert_eq!(Vec::from_iter(order.try_iter()), ["eve", "bob", "eve", "eve"]);
    }

    #[tokio::test(start_paused = true)]
    async fn response_is_written_without_queueing_again() {
        let fleet = FairQueues::new().for_key(&key("acme", "fleet"));
        let mut backlog = Box::pin(Arc::clone(&fleet.semaphores[0]).acquire_owned());
        let (response_tx, response_rx) = oneshot::channel();
        let connection = fleet.run(async {
            FairExecutor.execute(async move {
                // The next waiter acquires the slot and never releases it.
                assert!(backlog.as_mut().now_or_never().is_none());
                drop(response_tx.send(backlog));
            });
            response_rx.await.is_ok()
        });
        // Use a separate task, because the timeout would poll the future once more on expiry.
        let written = tokio::time::timeout(TIMEOUT, tokio::spawn(connection)).await;
        assert!(written.unwrap().unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn idle_aborted_and_panicked_tasks_release_slots() {
        let eve = FairQueues::new().for_key(&key("acme", "eve"));
        let slot = Arc::clone(&eve.semaphores[1]).try_acquire_owned().unwrap();
        let (_never, waits) = oneshot::channel::<()>();
        let aborted = tokio::spawn(eve.clone().run(async {}));
        tokio::spawn(eve.clone().run(waits));
        tokio::spawn(eve.clone().run(async { panic!("on purpose") }));
        tokio::task::yield_now().await;
        aborted.abort();
        drop(slot);
        assert!(tokio::time::timeout(TIMEOUT, eve.run(async {})).await.is_ok());
    }

    #[tokio::test]
    async fn unused_queues_are_removed() {
        let queues = FairQueues::new();
        let used = queues.for_key(&key("acme", "ada"));
        for number in 0..10_000 {
            queues.for_key(&key(&format!("org-{number}"), "eve"));
            assert!(queues.map.lock().queues.len() <= 8);
        }
        assert!(Arc::ptr_eq(
            &used.semaphores[0],
            &queues.for_key(&key("acme", "ada")).semaphores[0]
        ));
    }

    #[tokio::test]
    async fn moved_task_no_longer_waits_behind_its_address() {
        let queues = FairQueues::new();
        let address = queues.for_key(&QuotaKey::new(None, "192.0.2.1")).movable();
        let _busy = Arc::clone(&address.semaphores[0]).try_acquire_owned().unwrap();
        let mut task = Box::pin(address.clone().run(async {}));
        assert!(task.as_mut().now_or_never().is_none());
        address.move_to(|| queues.for_key(&key("acme", "ada")));
        assert!(task.now_or_never().is_some());
    }
}
