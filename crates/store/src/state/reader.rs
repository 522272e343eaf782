use std::fmt;
use std::io;
use std::sync::Arc;

use audit::{Entry, KeyRing, Seal};
use decision::{Digest, Timestamp};
use machine::Event;
use machine::row::{Chain, Cluster, Fault, Key, LeaderTerm, Read as _, Row, Rows, Table};
use sha2::{Digest as _, Sha256};
use tokio::sync::{broadcast, watch};

use crate::audit::reader::ChainView;
use crate::data_dir::DataDir;
use crate::error::StoreError;
use crate::executor::Executor;
use crate::keys;
use crate::kv::{Backlog, Keyspace, KvStore, Read};
use crate::raft::type_config::{LogId, StoredMembership};
use crate::state::current::{CurrentState, Progress, read_meta};
use crate::state::row_cache::CachedReader;
use crate::state::rows::DiskRows;

/// Reads the state, beside the one that applies to it.
#[derive(Debug, Clone)]
pub struct StateReader {
    // Dropped in this order: the database closes, the directory is unlocked.
    live: Arc<CurrentState>,
    archive: Arc<dyn KvStore>,
    log: Arc<dyn KvStore>,
    _home: Arc<dyn DataDir>,
    work: Executor,
}

/// The state at one applied index; it is the machine's `Rows`.
pub struct StateView<'v> {
    view: &'v dyn Read,
    archive: &'v dyn Read,
    applied: Option<LogId>,
    membership: StoredMembership,
    /// What time it is, where the reader knows better than the last entry.
    now: Timestamp,
}

/// What two replicas agree on where they applied the same entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateHash {
    /// SHA-256 over every row's key and value, each with its length, in key order. Seals are no part of it: each node archives
    /// them when it can.
    pub hash: Digest,
    pub applied_index: u64,
    pub head_sequence: u64,
}

impl StateReader {
    pub(crate) fn new(
        live: Arc<CurrentState>,
        archive: Arc<dyn KvStore>,
        log: Arc<dyn KvStore>,
        home: Arc<dyn DataDir>,
        work: Executor,
    ) -> Self {
        Self {
            live,
            archive,
            log,
            _home: home,
            work,
        }
    }

    /// Reads from a view that what is applied meanwhile does not change.
    ///
    /// A view ends with the call: one that is held keeps every overwritten row on disk.
    ///
    /// # Errors
    /// The disk fails, or what it holds is damaged.
    pub fn at<T>(&self, read: impl FnOnce(&StateView<'_>) -> T) -> Result<T, StoreError> {
        self.at_time(Timestamp::ZERO, read)
    }

    /// As `at`, and log time has moved on to `now` where the last entry is older: what is over by then is over.
    ///
    /// # Errors
    /// As `at`.
    pub fn at_time<T>(
        &self,
        now: Timestamp,
        read: impl FnOnce(&StateView<'_>) -> T,
    ) -> Result<T, StoreError> {
        let state = self.live.state();
        let view = state.disk.view();
        let (applied, membership) = read_meta(view.as_ref())?;
        Ok(read(&StateView {
            view: view.as_ref(),
            archive: self.archive.as_ref(),
            applied,
            membership,
            now,
        }))
    }

    /// Reads one row as it is now; cheaper than a view, and the next row may be of a later position.
    ///
    /// # Errors
    /// As `at`.
    pub fn row<T: Table>(&self, id: &T::Id) -> Result<Option<T>, StoreError> {
        let state = self.live.state();
        DiskRows(state.disk.as_ref()).get(id).map_err(damaged)
    }

    /// Reads what every call reads, for what never changes or is checked again in the log.
    pub fn glance(&self) -> CachedReader {
        CachedReader(self.live.state())
    }

    /// How far the state is applied; changes are seen by waiting on it.
    pub fn progress(&self) -> watch::Receiver<Progress> {
        self.live.progress()
    }

    /// What the head of the audit chain was once this log entry was applied. Two nodes that differ at one position
    /// have different histories from there on.
    pub fn digest_at(&self, log_index: u64) -> Option<[u8; 32]> {
        self.live.digest_at(log_index)
    }

    /// What happens from now on. A watcher that lags, and every watcher after a jump of `applied_index` (a
    /// snapshot was installed), reads the state again.
    pub fn events(&self) -> broadcast::Receiver<Arc<Vec<Event>>> {
        self.live.events()
    }

    /// Of these, [what streams wait for](Event::is_followed). An empty list says that a snapshot was installed.
    pub fn followed(&self) -> broadcast::Receiver<Arc<Vec<Event>>> {
        self.live.followed()
    }

    /// Reads one audit entry.
    pub fn entry(&self, sequence: u64) -> Result<Option<Entry>, StoreError> {
        self.at(|view| view.entry(sequence))?
    }

    /// Reads audit entries in order, at most `max`, from this sequence on.
    pub fn entries(&self, from: u64, max: usize) -> Result<Vec<Entry>, StoreError> {
        self.at(|view| view.entries(from, max))?
    }

    /// Reads seals in order, at most `max`, from the one that covers this sequence on.
    pub fn seals_from(&self, sequence: u64, max: usize) -> Result<Vec<Seal>, StoreError> {
        self.at(|view| view.seals_from(sequence, max))?
    }

    /// Reads the keys that may sign the chain.
    pub fn keys(&self) -> Result<KeyRing, StoreError> {
        self.at(|view| view.keys().map(Option::unwrap_or_default).map_err(damaged))?
    }

    /// Reads where the audit chain stands; none before the cluster was initialised.
    pub fn chain(&self) -> Result<Option<Chain>, StoreError> {
        self.at(|view| view.chain().map_err(damaged))?
    }

    /// Says whether any work is due at this time; cheap, where a view would step over all that was done.
    pub fn is_due(&self, now: Timestamp) -> Result<bool, StoreError> {
        let state = self.live.state();
        let due = state.due.lock().is_due(state.disk.as_ref(), now);
        due.map_err(damaged)
    }

    /// Makes all that was applied survive power loss.
    pub async fn flush(&self) -> Result<(), StoreError> {
        let live = Arc::clone(&self.live);
        Ok(self.run(move || live.flush()).await??)
    }

    /// How far the state survives power loss, as far as is known without a flush.
    pub fn durable_applied(&self) -> Option<LogId> {
        self.live.durable()
    }

    /// How far each of the node's databases is behind.
    pub fn backlogs(&self) -> [(&'static str, Backlog); 3] {
        [
            ("log", self.log.backlog()),
            ("state", self.live.state().disk.backlog()),
            ("archive", self.archive.backlog()),
        ]
    }

    /// Hashes all rows of one view; RocksDB's on a blocking thread.
    pub async fn state_hash(&self) -> Result<StateHash, StoreError> {
        let reader = self.clone();
        self.run(move || reader.at(|view| view.hash())?).await?
    }

    /// Does what takes milliseconds where nobody waits behind it: on a blocking thread, but in a simulation.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, StoreError> {
        let ended = |error: io::Error| StoreError::File {
            what: "reading the state".to_owned(),
            source: error,
        };
        self.work.run(work).await.map_err(ended)
    }
}

impl StateView<'_> {
    /// The log entry that was applied last.
    pub fn applied(&self) -> Option<LogId> {
        self.applied
    }

    /// The membership that was applied last.
    pub fn membership(&self) -> &StoredMembership {
        &self.membership
    }

    /// # Errors
    /// The disk fails, or the entry is not on this node yet.
    pub fn entry(&self, sequence: u64) -> Result<Option<Entry>, StoreError> {
        self.chain_view().entry(sequence)
    }

    /// # Errors
    /// The disk fails, or the first of them is not on this node yet.
    pub fn entries(&self, from: u64, max: usize) -> Result<Vec<Entry>, StoreError> {
        self.chain_view().entries(from, max)
    }

    /// # Errors
    /// As `entries`.
    pub fn seals_from(&self, sequence: u64, max: usize) -> Result<Vec<Seal>, StoreError> {
        self.chain_view().seals_from(sequence, max)
    }

    fn chain_view(&self) -> ChainView<'_> {
        ChainView {
            recent: self.view,
            archive: self.archive,
        }
    }

    fn hash(&self) -> Result<StateHash, StoreError> {
        let mut hash = Sha256::new();
        let mut update = |bytes: &[u8]| {
            hash.update(u64::try_from(bytes.len()).unwrap_or(u64::MAX).to_be_bytes());
            hash.update(bytes);
        };
        self.view.visit(Keyspace::Rows, &[], None, &mut |key, value| {
            if key.first() != Some(&keys::table::SEAL) {
                update(key);
                update(value);
            }
            true
        })?;
        Ok(StateHash {
            hash: Digest::new(hash.finalize().into()),
            applied_index: self.applied.map_or(0, |id| id.index),
            head_sequence: self
                .chain()
                .map_err(damaged)?
                .map_or(0, |chain| chain.head.sequence),
        })
    }
}

impl Rows for StateView<'_> {
    fn read(&self, key: &Key) -> Result<Option<Row>, Fault> {
        let row = DiskRows(self.view).read(key)?;
        Ok(row.map(|row| match row {
            Row::Cluster(cluster) => {
                let now = cluster.now.max(self.now);
                // Its first command will say so.
                let led_anew = self.applied.filter(|applied| {
                    let term = applied.leader_id.term;
                    cluster.led.is_some_and(|led| led.term < term)
                });
                let led = led_anew.map(|applied| LeaderTerm {
                    term: applied.leader_id.term,
                    since: now,
                });
                Row::Cluster(Cluster {
                    now,
                    led: led.or(cluster.led),
                    ..cluster
                })
            }
            other => other,
        }))
    }

    fn scan(&self, from: &Key, until: &Key, limit: usize) -> Result<Vec<(Key, Row)>, Fault> {
        DiskRows(self.view).scan(from, until, limit)
    }
}

impl fmt::Debug for StateView<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateView")
            .field("applied", &self.applied)
            .finish_non_exhaustive()
    }
}

fn damaged(fault: Fault) -> StoreError {
    StoreError::Damaged(fault.to_string())
}
