//! Nobody has all of a runtime's threads. A runtime takes its tasks as they come, so whoever has a thousand that are ready
//! would be served a thousand times before the next. Each caller's tasks have a queue of their own instead, which all threads
//! but one serve: others at that port wait for a few of its steps, not for all.
//!
//! This is no rate: a fleet under one certificate is served as fast as those threads can.

use std::collections::HashMap;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Poll;

use cluster::QuotaKey;
use futures::task::AtomicWaker;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio_util::sync::PollSemaphore;

use crate::identity::caller::Caller;

tokio::task_local! {
    static CURRENT: (FairQueue, Arc<Bypass>);
}

/// The queues of one port.
#[derive(Debug)]
pub struct FairQueues {
    /// How many steps of one queue run at once.
    threads: usize,
    named: Mutex<Named>,
}

#[derive(Debug, Default)]
struct Named {
    queues: HashMap<Arc<str>, Arc<Semaphore>>,
    /// With so many, those that nobody uses are forgotten.
    swept_at: usize,
}

/// An identity's, then its organization's. The default is none: nothing waits.
#[derive(Debug, Clone, Default)]
pub struct FairQueue(Vec<Arc<Semaphore>>);

/// Lets a task take one step out of its turn.
#[derive(Debug, Default)]
struct Bypass {
    is_given: AtomicBool,
    task: AtomicWaker,
}

impl FairQueues {
    /// For tasks of the runtime that this is called on.
    pub fn new() -> Self {
        let all = Handle::current().metrics().num_workers();
        Self {
            threads: all.saturating_sub(1).max(1),
            named: Mutex::default(),
        }
    }

    /// Nodes and cluster-wide roles have none. A tenant's people have each their own, and none together: a halt does not wait
    /// for colleagues' long lists.
    pub fn for_caller(&self, caller: &Caller) -> FairQueue {
        match &caller.identity {
            Ok(identity) if identity.organization().is_none() => FairQueue::default(),
            Ok(_) if !caller.is_agent() => self.for_key(&QuotaKey::new(None, &caller.quota_key.name())),
            Ok(_) | Err(_) => self.for_key(&caller.quota_key),
        }
    }

    pub fn for_key(&self, who: &QuotaKey) -> FairQueue {
        let mut named = self.named.lock().unwrap_or_else(PoisonError::into_inner);
        if named.queues.len() >= named.swept_at {
            named.queues.retain(|_, queue| Arc::strong_count(queue) > 1);
            named.swept_at = named.queues.len().saturating_mul(2);
        }
        let queues = who.names().map(|name| {
            let queue = named.queues.entry(Arc::clone(name));
            Arc::clone(queue.or_insert_with(|| Arc::new(Semaphore::new(self.threads))))
        });
        FairQueue(queues.collect())
    }
}

impl FairQueue {
    /// Does the work, each step in its turn. What waits for a socket, a timer or the leader has no turn meanwhile.
    ///
    /// INVARIANT: this is polled whenever its task is woken. A turn that is not taken is missed by all behind it.
    pub fn run<F: Future>(self, work: F) -> impl Future<Output = F::Output> + use<F> {
        let mut queues = Vec::from_iter(self.0.iter().cloned().map(PollSemaphore::new));
        let (mut turns, pass) = (Vec::new(), Arc::<Bypass>::default());
        let mut work = Box::pin(CURRENT.scope((self, Arc::clone(&pass)), work));
        poll_fn(move |context| {
            // Its identity's turn is kept while it waits for its organization's: so colleagues alternate there.
            while let Some(queue) = queues.get_mut(turns.len())
                && let Poll::Ready(turn) = queue.poll_acquire(context)
            {
                turns.push(turn);
            }
            let has_turn = turns.len() == queues.len();
            pass.task.register(context.waker());
            if !pass.is_given.swap(false, Ordering::AcqRel) && !has_turn {
                return Poll::Pending;
            }
            let stepped = work.as_mut().poll(context);
            if has_turn {
                turns.clear();
            }
            stepped
        })
    }
}

/// The queue of the task that asks, where it has one, and that task's pass.
fn current() -> Option<(FairQueue, Arc<Bypass>)> {
    let current = CURRENT.try_with(Clone::clone).ok();
    current.filter(|(queue, _)| !queue.0.is_empty())
}

/// Begins a task in the queue of the one that calls this.
pub fn spawn(work: impl Future<Output: Send> + Send + 'static) {
    match current() {
        Some((queue, _)) => tokio::spawn(queue.run(work)),
        None => tokio::spawn(work),
    };
}

/// Has HTTP/2 begin a connection's requests in that connection's queue.
///
/// INVARIANT: each step of a request gives its connection a pass. The connection writes what the request has answered, and an
/// ALLOW that was compared with the kill switch must not wait for another turn.
#[derive(Debug, Clone, Copy)]
pub struct FairExecutor;

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for FairExecutor {
    fn execute(&self, request: F) {
        let Some((_, connection)) = current() else {
            return spawn(request);
        };
        let mut request = Box::pin(request);
        spawn(poll_fn(move |context| {
            let stepped = request.as_mut().poll(context);
            connection.is_given.store(true, Ordering::Release);
            connection.task.wake();
            stepped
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

    const SOON: Duration = Duration::from_secs(10);

    fn who(organization: &str, identity: &str) -> QuotaKey {
        QuotaKey::new(Some(organization), &format!("{organization}/{identity}"))
    }

    /// Each of eve's steps keeps its thread until the test is over.
    #[test]
    fn whoever_has_work_for_all_threads_leaves_one() {
        // Threads, and under how many names she comes.
        for (threads, names) in [(2, 1), (2, 16), (4, 1), (4, 16)] {
            let runtime = Builder::new_multi_thread().worker_threads(threads).build();
            let runtime = runtime.unwrap();
            let _on_it = runtime.enter();
            let queues = FairQueues::new();
            let (begun, begins) = mpsc::channel();
            let (over, is_over) = mpsc::channel::<()>();
            let is_over = Arc::new(Mutex::new(is_over));
            for number in 0..16 {
                let (begun, is_over) = (begun.clone(), Arc::clone(&is_over));
                let step = async move {
                    let _heard = begun.send("eve");
                    let _over = is_over.lock().unwrap().recv();
                };
                let eve = queues.for_key(&who("acme", &format!("eve-{}", number % names)));
                // As a connection begins its requests.
                tokio::spawn(eve.run(async { FairExecutor.execute(step) }));
            }
            for _ in 1..threads {
                assert_eq!(begins.recv_timeout(SOON), Ok("eve"), "she has all but one");
            }
            let ada = queues.for_key(&who("globex", "ada"));
            tokio::spawn(ada.run(async move { begun.send("ada") }));
            assert_eq!(begins.recv_timeout(SOON), Ok("ada"), "{threads} threads");
            drop(over);
        }
    }

    #[tokio::test]
    async fn a_colleague_waits_for_one_step_of_who_has_many() {
        let queues = FairQueues::new();
        let (eve, bob) = (queues.for_key(&who("acme", "eve")), queues.for_key(&who("acme", "bob")));
        let under_way = Arc::clone(&eve.0[1]).try_acquire_owned().unwrap();
        let (done, order) = mpsc::channel();
        let comers = [("eve", &eve), ("eve", &eve), ("eve", &eve), ("bob", &bob)];
        let tasks = comers.map(|(name, queue)| {
            let done = done.clone();
            let mut step = Box::pin(queue.clone().run(async move { done.send(name) }));
            assert!(step.as_mut().now_or_never().is_none(), "{name} waits");
            tokio::spawn(step)
        });
        drop(under_way);
        futures::future::join_all(tasks).await;
        assert_eq!(Vec::from_iter(order.try_iter()), ["eve", "bob", "eve", "eve"]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_is_written_without_another_turn() {
        let fleet = FairQueues::new().for_key(&who("acme", "fleet"));
        let mut backlog = Box::pin(Arc::clone(&fleet.0[0]).acquire_owned());
        let (answer, answered) = oneshot::channel();
        let connection = fleet.run(async {
            FairExecutor.execute(async move {
                // Who comes next takes the turn, and keeps it.
                assert!(backlog.as_mut().now_or_never().is_none());
                drop(answer.send(backlog));
            });
            answered.await.is_ok()
        });
        // Not in a timeout's own task: that would look at it once more.
        let written = tokio::time::timeout(SOON, tokio::spawn(connection)).await;
        assert!(written.unwrap().unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn who_waits_is_aborted_or_panics_keeps_no_turn() {
        let eve = FairQueues::new().for_key(&who("acme", "eve"));
        let under_way = Arc::clone(&eve.0[1]).try_acquire_owned().unwrap();
        let (_never, waits) = oneshot::channel::<()>();
        let aborted = tokio::spawn(eve.clone().run(async {}));
        tokio::spawn(eve.clone().run(waits));
        tokio::spawn(eve.clone().run(async { panic!("on purpose") }));
        tokio::task::yield_now().await;
        aborted.abort();
        drop(under_way);
        assert!(tokio::time::timeout(SOON, eve.run(async {})).await.is_ok());
    }

    #[tokio::test]
    async fn queues_that_nobody_uses_are_forgotten() {
        let queues = FairQueues::new();
        let used = queues.for_key(&who("acme", "ada"));
        for number in 0..10_000 {
            queues.for_key(&who(&format!("org-{number}"), "eve"));
            assert!(queues.named.lock().unwrap().queues.len() <= 8);
        }
        assert!(Arc::ptr_eq(&used.0[0], &queues.for_key(&who("acme", "ada")).0[0]));
    }
}
