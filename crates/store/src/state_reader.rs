//! Read access to the state and the audit log, concurrently with the task that applies log entries.
//!
//! These reads are local. A caller that needs a linearizable read must first wait until the
//! leader's read index has been applied.
//!
//! The state consists of rows, which are key-value records. A node that has installed a snapshot
//! may lack old audit entries until it has fetched (backfilled) them from a peer.

use std::fmt;
use std::sync::Arc;

use haltgate_audit::{Entry, KeyRing, Seal};
use haltgate_decision::{Digest, Timestamp};
use haltgate_state_machine::Event;
use haltgate_state_machine::row::{Chain, Fault, Key, LeaderTerm, Read as _, Retention, Row, Rows, Table};
use sha2::{Digest as _, Sha256};
use tokio::sync::{broadcast, watch};

use crate::audit::reader::{self, BlockCache, ChainView};
use crate::context::StoreContext;
use crate::db_keys;
use crate::error::StoreError;
use crate::format::type_config::{LogId, StoredMembership};
use crate::kv::{Backlog, Keyspace, KvStore, Read};
use crate::state::active_database::{Progress, read_meta};
use crate::state::row_cache::CachedReader;
use crate::state::rows::DbRows;

/// A handle for reading the state.
///
/// Unless stated otherwise, its methods fail only if a database fails or is corrupt.
#[derive(Debug, Clone)]
pub struct StateReader {
    // Fields are dropped in order, so the databases are closed before the directory is unlocked.
    pub(crate) history: Arc<dyn KvStore>,
    pub(crate) log: Arc<dyn KvStore>,
    pub(crate) ctx: StoreContext,
    pub(crate) block_cache: Arc<BlockCache>,
}

/// A consistent view of the state at one applied index. Rows are read through the [`Rows`] trait.
pub struct StateView<'v> {
    view: &'v dyn Read,
    history: &'v dyn Read,
    block_cache: &'v BlockCache,
    applied: Option<LogId>,
    membership: StoredMembership,
    /// A lower bound for the log time (the cluster's monotonic clock) that this view reports.
    now: Timestamp,
}

/// A hash of the state. It is the same on all replicas that have applied the same entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateHash {
    /// The SHA-256 hash of all length-prefixed keys and values, in key order. Seals are excluded,
    /// because each node moves them to its history at different times.
    pub hash: Digest,
    /// The index of the last applied log entry.
    pub applied_index: u64,
    /// The sequence number of the newest audit entry.
    pub head_sequence: u64,
}

impl StateReader {
    /// Calls `read` with a consistent view of the state.
    ///
    /// The view is limited to the call, because an open view prevents RocksDB from discarding
    /// overwritten rows.
    ///
    /// # Errors
    /// Fails if the database fails or is corrupt.
    pub fn at<T>(&self, read: impl FnOnce(&StateView<'_>) -> T) -> Result<T, StoreError> {
        self.at_time(Timestamp::ZERO, read)
    }

    /// Calls `read` with a consistent view in which log time is at least `now`, so that everything
    /// that has expired by then appears expired.
    ///
    /// # Errors
    /// Fails if the database fails or is corrupt.
    pub fn at_time<T>(
        &self,
        now: Timestamp,
        read: impl FnOnce(&StateView<'_>) -> T,
    ) -> Result<T, StoreError> {
        let state = self.ctx.current.state();
        let view = state.db.view();
        let (applied, membership) = read_meta(view.as_ref())?;
        Ok(read(&StateView {
            view: view.as_ref(),
            history: self.history.as_ref(),
            block_cache: &self.block_cache,
            applied,
            membership,
            now,
        }))
    }

    /// Reads one row without creating a view. This is cheaper, but a second read may see a later
    /// state.
    ///
    /// # Errors
    /// Fails if the database fails or is corrupt.
    pub fn row<T: Table>(&self, id: &T::Id) -> Result<Option<T>, StoreError> {
        let state = self.ctx.current.state();
        DbRows(state.db.as_ref()).get(id).map_err(StoreError::corrupt)
    }

    /// Returns a reader that uses the row cache. Its reads are not consistent with each other, so
    /// use it only if each row is checked on its own, or if the state machine checks them again.
    pub fn cached(&self) -> CachedReader {
        CachedReader(self.ctx.current.state())
    }

    /// Subscribes to the apply progress.
    ///
    /// A borrowed value holds a read lock, which blocks the state machine. Borrowing again while the
    /// state machine waits causes a deadlock. Copy the value at once, and use
    /// [`Self::wait_applied`] to wait for an entry.
    pub fn progress(&self) -> watch::Receiver<Progress> {
        self.ctx.current.progress.subscribe()
    }

    /// Waits until the log entry at `index` has been applied. It has no timeout.
    pub async fn wait_applied(&self, index: u64) {
        let mut progress = self.progress();
        // `wait_for` cannot fail, because `self` keeps the sender alive.
        drop(
            progress
                .wait_for(|progress| progress.applied_index >= index)
                .await,
        );
    }

    /// Returns the state fingerprint after a log entry, or `None` if that entry was not applied
    /// recently. Two nodes whose fingerprints differ at the same index have diverged.
    pub fn fingerprint_at(&self, log_index: u64) -> Option<[u8; 32]> {
        self.ctx.current.fingerprint_at(log_index)
    }

    /// Subscribes to all future events. A subscriber must read the state again if it lags behind,
    /// or if a snapshot installation makes `applied_index` jump.
    pub fn events(&self) -> broadcast::Receiver<Arc<Vec<Event>>> {
        self.ctx.current.events.subscribe()
    }

    /// Subscribes to [the events that streaming RPCs wait for](Event::is_watched). An empty list
    /// means that a snapshot was installed.
    pub fn watched_events(&self) -> broadcast::Receiver<Arc<Vec<Event>>> {
        self.ctx.current.watched_events.subscribe()
    }

    /// Reads one audit entry. See [`StateView::entry`].
    pub fn entry(&self, sequence: u64) -> Result<Option<Entry>, StoreError> {
        self.at(|view| view.entry(sequence))?
    }

    /// Reads consecutive audit entries. See [`StateView::entries`].
    pub fn entries(&self, from: u64, max: usize) -> Result<Vec<Entry>, StoreError> {
        self.at(|view| view.entries(from, max))?
    }

    /// Reads consecutive seals. See [`StateView::seals_from`].
    pub fn seals_from(&self, sequence: u64, max: usize) -> Result<Vec<Seal>, StoreError> {
        self.at(|view| view.seals_from(sequence, max))?
    }

    /// Reads the seal that covers an entry, and all entries of that seal. Returns `None` if the
    /// entry is not sealed yet, and fails if this node does not have it.
    pub fn sealed_range(&self, sequence: u64) -> Result<Option<(Seal, Vec<Entry>)>, StoreError> {
        self.at(|view| view.chain_view().sealed_range(sequence))?
    }

    /// Reads what the nodes have reported about pruning the audit log.
    pub fn retention(&self) -> Result<Retention, StoreError> {
        reader::retention(self.ctx.current.state().db.as_ref())
    }

    /// Reads the public keys of the audit log.
    pub fn keys(&self) -> Result<KeyRing, StoreError> {
        let keys = self.at(|view| view.keys())?.map_err(StoreError::corrupt)?;
        Ok(keys.unwrap_or_default())
    }

    /// Reads the head of the audit log. Returns `None` if the cluster is not initialized.
    pub fn chain(&self) -> Result<Option<Chain>, StoreError> {
        self.at(|view| view.chain().map_err(StoreError::corrupt))?
    }

    /// Returns whether any timer has expired at `now`. This uses the timer cache, so it is much
    /// cheaper than a scan.
    pub fn is_due(&self, now: Timestamp) -> Result<bool, StoreError> {
        let state = self.ctx.current.state();
        let is_due = state.timers.lock().is_due(state.db.as_ref(), now);
        is_due.map_err(StoreError::corrupt)
    }

    /// Makes all applied entries durable.
    pub async fn flush(&self) -> Result<(), StoreError> {
        self.ctx.flush_state().await
    }

    /// Returns the last applied entry that is known to be durable.
    pub fn durable_applied(&self) -> Option<LogId> {
        self.ctx.current.durable()
    }

    /// Returns the name and the compaction backlog of each database.
    pub fn backlogs(&self) -> [(&'static str, Backlog); 3] {
        [
            ("log", self.log.backlog()),
            ("state", self.ctx.current.state().db.backlog()),
            ("history", self.history.backlog()),
        ]
    }

    /// Hashes all rows of one view on a blocking thread.
    pub async fn state_hash(&self) -> Result<StateHash, StoreError> {
        let reader = self.clone();
        self.run(move || reader.at(|view| view.hash())?).await?
    }

    /// Runs a slow read on a blocking thread, or inline in a simulation.
    pub async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, StoreError> {
        self.ctx.executor.run("reading the state", job).await
    }
}

impl StateView<'_> {
    /// Returns the ID of the last applied log entry.
    pub fn applied(&self) -> Option<LogId> {
        self.applied
    }

    /// Returns the last applied membership.
    pub fn membership(&self) -> &StoredMembership {
        &self.membership
    }

    /// Reads one audit entry. Returns `None` if it does not exist yet.
    ///
    /// # Errors
    /// Fails if a database fails, or if this node has not backfilled the entry yet.
    pub fn entry(&self, sequence: u64) -> Result<Option<Entry>, StoreError> {
        self.chain_view().entry(sequence)
    }

    /// Reads up to `max` consecutive audit entries, starting at `from` and stopping at the first
    /// gap.
    ///
    /// # Errors
    /// Fails if a database fails, or if this node has not backfilled the first entry yet.
    pub fn entries(&self, from: u64, max: usize) -> Result<Vec<Entry>, StoreError> {
        self.chain_view().entries(from, max)
    }

    /// Reads up to `max` consecutive seals, starting with the one that covers `sequence`.
    ///
    /// # Errors
    /// Fails if a database fails, or if this node has not backfilled the first seal yet.
    pub fn seals_from(&self, sequence: u64, max: usize) -> Result<Vec<Seal>, StoreError> {
        self.chain_view().seals_from(sequence, max)
    }

    fn chain_view(&self) -> ChainView<'_> {
        ChainView {
            recent: self.view,
            history: self.history,
            cache: self.block_cache,
        }
    }

    fn hash(&self) -> Result<StateHash, StoreError> {
        let mut hash = Sha256::new();
        let mut update = |bytes: &[u8]| {
            hash.update(u64::try_from(bytes.len()).unwrap_or(u64::MAX).to_be_bytes());
            hash.update(bytes);
        };
        self.view.visit(Keyspace::Rows, &[], None, &mut |key, value| {
            if key.first() != Some(&db_keys::table::SEAL) {
                update(key);
                update(value);
            }
            true
        })?;
        let chain = self.chain().map_err(StoreError::corrupt)?;
        Ok(StateHash {
            hash: Digest::new(hash.finalize().into()),
            applied_index: self.applied.map_or(0, |id| id.index),
            head_sequence: chain.map_or(0, |chain| chain.head.sequence),
        })
    }
}

impl Rows for StateView<'_> {
    fn read(&self, key: &Key) -> Result<Option<Row>, Fault> {
        let mut row = DbRows(self.view).read(key)?;
        if let Some(Row::Cluster(cluster)) = &mut row {
            cluster.now = cluster.now.max(self.now);
            // The cluster row records a new leader's term only when that leader's first command is
            // applied. If the applied log ID has a newer term, report that term as starting now.
            // Session timeouts depend on the start of the term, so a read could otherwise report a
            // session as expired although the next command would not.
            if let (Some(applied), Some(recorded)) = (self.applied, cluster.leader_term)
                && recorded.term < applied.leader_id.term
            {
                cluster.leader_term = Some(LeaderTerm {
                    term: applied.leader_id.term,
                    since: cluster.now,
                });
            }
        }
        Ok(row)
    }

    fn scan(&self, from: &Key, until: &Key, limit: usize) -> Result<Vec<(Key, Row)>, Fault> {
        DbRows(self.view).scan(from, until, limit)
    }
}

impl fmt::Debug for StateView<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateView")
            .field("applied", &self.applied)
            .finish_non_exhaustive()
    }
}
