//! The write queue of the Raft log.
//!
//! Every write to the log database passes through this queue, which preserves their order. A
//! dedicated thread combines the waiting requests into one write with one sync (group commit).

use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle};

use crate::error::DiskError;
#[cfg(feature = "testing")]
use crate::kv::memory::MemoryStore;
use crate::kv::{Durability, KvStore, Op, size};

/// A callback that runs when a write has reached the requested durability or has failed.
pub(crate) type Callback = Box<dyn FnOnce(Result<(), DiskError>) + Send>;

/// Performs writes in the order in which they were submitted.
#[derive(Debug)]
pub(crate) enum Writer {
    /// A dedicated thread performs the writes. Both fields are `None` only while the writer is
    /// being dropped.
    Thread {
        queue: Option<Sender<Request>>,
        thread: Option<JoinHandle<()>>,
    },
    /// The submitting thread performs the writes, because the database is in memory.
    Immediate(Arc<dyn KvStore>),
    /// The submitting thread performs the writes, unless the simulated disk is stalled.
    #[cfg(feature = "testing")]
    Inline(MemoryStore),
}

/// A write that is waiting in the queue.
pub(crate) struct Request {
    ops: Vec<Op>,
    durability: Durability,
    done: Callback,
}

/// The limits on one combined write. A slow disk writes 8 MiB in about 30 ms.
///
/// The queue itself needs no limit, because openraft provides backpressure: a leader has only a few
/// batches in flight, and a follower waits for each append.
const GROUP_REQUESTS_MAX: usize = 1024;
const GROUP_BYTES_MAX: usize = 8 << 20;

impl Writer {
    pub fn on_thread(db: Arc<dyn KvStore>) -> std::io::Result<Self> {
        let (queue, requests) = channel();
        let thread = thread::Builder::new()
            .name("log-writer".to_owned())
            .spawn(move || write_groups(db.as_ref(), &requests))?;
        Ok(Self::Thread {
            queue: Some(queue),
            thread: Some(thread),
        })
    }

    /// Queues a write. `done` is called with its result.
    pub fn submit(&self, ops: Vec<Op>, durability: Durability, done: Callback) {
        let request = Request {
            ops,
            durability,
            done,
        };
        match self {
            Self::Thread { queue, .. } => {
                let refused = match queue {
                    Some(queue) => queue.send(request).err().map(|unsent| unsent.0),
                    None => Some(request),
                };
                if let Some(request) = refused {
                    (request.done)(Err(DiskError("the log writer thread has stopped".to_owned())));
                }
            }
            Self::Immediate(db) => (request.done)(db.write(&request.ops, request.durability)),
            #[cfg(feature = "testing")]
            Self::Inline(db) => {
                let target = db.clone();
                db.run_in_order(Box::new(move || {
                    (request.done)(target.write(&request.ops, request.durability));
                }));
            }
        }
    }
}

/// Runs the writer thread until the queue is closed. A combined write is synced if any of its
/// requests asks for that.
fn write_groups(db: &dyn KvStore, requests: &Receiver<Request>) {
    let mut failed = None;
    while let Ok(first) = requests.recv() {
        let mut bytes = size(&first.ops);
        let mut durability = first.durability;
        let mut ops = first.ops;
        let mut done = vec![first.done];
        while done.len() < GROUP_REQUESTS_MAX && bytes < GROUP_BYTES_MAX {
            let Ok(next) = requests.try_recv() else { break };
            bytes = bytes.saturating_add(size(&next.ops));
            if next.durability == Durability::Synced {
                durability = Durability::Synced;
            }
            ops.extend(next.ops);
            done.push(next.done);
        }
        // After a failed write, the contents of the log are unknown, so all later writes fail too.
        let result = match &failed {
            None => db.write(&ops, durability),
            Some(error) => Err(DiskError::clone(error)),
        };
        if let Err(error) = &result {
            failed = Some(error.clone());
        }
        for done in done {
            done(result.clone());
        }
    }
}

/// Waits for the queued writes, so that the database is closed when the log store has been dropped.
impl Drop for Writer {
    fn drop(&mut self) {
        match self {
            Self::Thread { queue, thread } => {
                *queue = None;
                if thread.take().is_some_and(|thread| thread.join().is_err()) {
                    tracing::error!("the log writer thread panicked");
                }
            }
            Self::Immediate(_) => {}
            #[cfg(feature = "testing")]
            Self::Inline(_) => {}
        }
    }
}
