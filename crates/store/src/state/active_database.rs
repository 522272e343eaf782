//! Tracks the active state database, and publishes apply progress and events.
//!
//! The state database holds the result of applying the Raft log. Installing a snapshot creates a
//! new database, which replaces the active one. An event is a notification that applying a command
//! produces, such as a change to the kill switch.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use haltgate_decision::Timestamp;
use haltgate_state_machine::Event;
use haltgate_state_machine::row::{Fault, Read as _, Rows};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{broadcast, watch};

use crate::db_keys;
use crate::error::{DiskError, StoreError};
use crate::format::codec;
use crate::format::type_config::{LogId, StoredMembership};
use crate::kv::{Keyspace, KvStore as _, Read};
use crate::state::row_cache::StateDb;

/// The information that the log store, the state machine and all readers share.
#[derive(Debug)]
pub(crate) struct CurrentState {
    /// The active database. Installing a snapshot replaces it.
    state: RwLock<Arc<StateDb>>,
    applied: Mutex<Applied>,
    /// The index of the first log entry that is not durable on this node.
    first_unwritten: AtomicU64,
    /// Publishes a summary of the state whenever entries have been applied.
    pub progress: watch::Sender<Progress>,
    /// Publishes the events of each group of applied entries.
    pub events: broadcast::Sender<Arc<Vec<Event>>>,
    /// The subset of `events` that streaming RPCs wait for.
    pub watched_events: broadcast::Sender<Arc<Vec<Event>>>,
    /// The state fingerprint (a hash of all changes so far) after each recent log index. Nodes
    /// compare fingerprints at the same index to detect divergence.
    fingerprints: Mutex<VecDeque<(u64, [u8; 32])>>,
}

/// The number of fingerprints to retain. This covers several seconds at full load, and a peer's
/// report is about one second old.
const FINGERPRINTS_MAX: usize = 8_192;

/// How far the log has been applied, and how much of the result has been synced.
#[derive(Debug, Clone, Copy)]
struct Applied {
    /// The last applied entry.
    last: Option<LogId>,
    /// The last applied entry that is known to survive power loss.
    durable: Option<LogId>,
}

/// A summary of the applied state. It is published after each group of applied entries and after
/// each snapshot installation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Progress {
    /// The index of the last applied log entry, or 0 if there is none.
    pub applied_index: u64,
    /// The number of changes to the kill switch.
    pub halt_epoch: u64,
    /// The sequence number of the newest audit entry, or 0 if there is none.
    pub head_sequence: u64,
    /// The hash of the newest audit entry.
    pub head_hash: [u8; 32],
    /// A hash of the audit log and of all row changes so far. It is the same on all nodes at the
    /// same log index.
    pub fingerprint: [u8; 32],
    /// The cluster's monotonic clock (log time) at the last applied batch.
    pub log_time: Timestamp,
    /// The active state machine version, or 0 if the cluster is not initialized.
    pub version: u32,
}

/// The number of event lists that a subscriber can fall behind. After that, it misses events and
/// must read the state again.
const EVENT_BACKLOG_MAX: usize = 1024;

impl CurrentState {
    pub fn new(state: Arc<StateDb>, applied: Option<LogId>, progress: Progress) -> Self {
        Self {
            state: RwLock::new(state),
            applied: Mutex::new(Applied {
                last: applied,
                durable: None,
            }),
            first_unwritten: AtomicU64::new(0),
            fingerprints: Mutex::new(VecDeque::from([(progress.applied_index, progress.fingerprint)])),
            progress: watch::Sender::new(progress),
            events: broadcast::Sender::new(EVENT_BACKLOG_MAX),
            watched_events: broadcast::Sender::new(EVENT_BACKLOG_MAX),
        }
    }

    /// Returns the index of the first log entry that is not durable on this node. A quorum of other
    /// nodes may have committed it already.
    pub fn first_unwritten(&self) -> u64 {
        self.first_unwritten.load(Ordering::Acquire)
    }

    /// Records that the log entries below `until` are durable.
    pub fn set_first_unwritten(&self, until: u64) {
        self.first_unwritten.store(until, Ordering::Release);
    }

    /// Returns the active database.
    pub fn state(&self) -> Arc<StateDb> {
        Arc::clone(&self.state.read())
    }

    /// Switches to a newly installed database and returns the old one, which it retires.
    #[must_use = "dropping the old database can block, because that closes and deletes it"]
    pub fn replace(&self, state: Arc<StateDb>, applied: Option<LogId>, progress: Progress) -> Arc<StateDb> {
        let mut slot = self.state.write();
        // The old directory is deleted when its last reader has finished.
        slot.db.retire();
        let old = std::mem::replace(&mut *slot, state);
        *self.applied.lock() = Applied {
            last: applied,
            durable: applied,
        };
        *self.fingerprints.lock() = VecDeque::from([(progress.applied_index, progress.fingerprint)]);
        self.progress.send_replace(progress);
        // An empty list tells the subscribers that a snapshot was installed.
        let _ = self.watched_events.send(Arc::default());
        old
    }

    /// Makes all applied entries durable.
    pub fn flush(&self) -> Result<(), DiskError> {
        // Holding the lock prevents the database from being replaced during the sync.
        let state = self.state.read();
        // Read this before the sync, because entries that are applied during the sync may not be
        // included in it.
        let last = self.applied.lock().last;
        state.db.flush()?;
        let mut applied = self.applied.lock();
        applied.durable = applied.durable.max(last);
        Ok(())
    }

    /// Returns the last applied entry that is known to be durable.
    pub fn durable(&self) -> Option<LogId> {
        self.applied.lock().durable
    }

    /// Publishes the progress and events of a group of applied entries, once readers can see it.
    pub fn publish(
        &self,
        last: Option<LogId>,
        progress: Progress,
        new_fingerprints: Vec<(u64, [u8; 32])>,
        events: Vec<Event>,
    ) {
        self.applied.lock().last = last;
        {
            let mut fingerprints = self.fingerprints.lock();
            fingerprints.extend(new_fingerprints);
            let excess = fingerprints.len().saturating_sub(FINGERPRINTS_MAX);
            fingerprints.drain(..excess);
        }
        self.progress.send_replace(progress);
        // Sending fails only if there are no subscribers.
        let watched_events = events.iter().filter(|event| event.is_watched());
        let watched_events: Vec<Event> = watched_events.cloned().collect();
        if !watched_events.is_empty() {
            let _ = self.watched_events.send(Arc::new(watched_events));
        }
        if !events.is_empty() {
            let _ = self.events.send(Arc::new(events));
        }
    }

    /// Returns the state fingerprint after log entry `index`, if that entry was applied recently.
    pub fn fingerprint_at(&self, index: u64) -> Option<[u8; 32]> {
        let fingerprints = self.fingerprints.lock();
        let position = fingerprints.binary_search_by_key(&index, |(index, _)| *index);
        let (_, fingerprint) = fingerprints.get(position.ok()?)?;
        Some(*fingerprint)
    }
}

impl Progress {
    /// Reads the progress from rows that reflect the log up to `applied`.
    pub fn load(rows: &impl Rows, applied: Option<LogId>) -> Result<Self, Fault> {
        let mut progress = Self {
            applied_index: applied.map_or(0, |id| id.index),
            ..Self::default()
        };
        if let Some(cluster) = rows.cluster()? {
            progress.halt_epoch = cluster.halt_epoch;
            progress.log_time = cluster.now;
            progress.version = cluster.version;
        }
        if let Some(chain) = rows.chain()? {
            progress.head_sequence = chain.head.sequence;
            progress.head_hash = chain.head.hash;
            progress.fingerprint = chain.fingerprint();
        }
        Ok(progress)
    }
}

/// Reads the applied log ID and the membership.
pub(crate) fn read_meta(view: &dyn Read) -> Result<(Option<LogId>, StoredMembership), StoreError> {
    use codec::{decode_log_id, decode_membership};
    let meta = Keyspace::StateMeta;
    let applied = codec::read(view, meta, db_keys::APPLIED, "applied log ID", decode_log_id)?;
    let membership = codec::read(view, meta, db_keys::MEMBERSHIP, "membership", decode_membership)?;
    Ok((applied, membership.unwrap_or_default()))
}
