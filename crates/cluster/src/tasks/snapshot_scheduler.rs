//! Decides when to build a snapshot, which allows the Raft log to be purged.
//!
//! A snapshot is due when the log has grown by enough entries or bytes, or has become too old. The
//! nodes report their progress to each other in the `Hello` status RPC, so that only one of them
//! builds a snapshot at a time.
//!
//! openraft receives only finished snapshots, because it treats a failed build as fatal. All nodes
//! reach the threshold at about the same time, so full disks could otherwise stop them all. The
//! purged log is compacted explicitly, because RocksDB would never reclaim it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use haltgate_protocol::proto::haltgate::peer::v1 as peer;
use haltgate_store::{SnapshotData, Snapshots, StoreError};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::error::Unavailable;
use crate::replica::Replica;

/// How often the scheduler checks whether a snapshot is due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a failed build. The usual cause is a full disk, which does not clear quickly.
const BUILD_RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// How long a peer may take to report its snapshot state.
const PEER_TIMEOUT: Duration = Duration::from_millis(500);

/// The progress of this node's next scheduled snapshot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum SnapshotState {
    #[default]
    Idle,
    /// A snapshot is due, and the node is checking whether another node goes first.
    Wanted,
    Building,
}

/// Builds snapshots on a schedule and on request.
#[expect(missing_debug_implementations, reason = "holds the Raft instance")]
pub struct SnapshotScheduler {
    replica: Arc<Replica>,
    pub(crate) store: Snapshots,
    /// The state that this node reports to its peers.
    state: Mutex<SnapshotState>,
    failures: AtomicU64,
}

impl SnapshotScheduler {
    pub(crate) fn new(replica: &Arc<Replica>, store: Snapshots) -> Arc<Self> {
        Arc::new(Self {
            replica: replica.clone(),
            store,
            state: Mutex::default(),
            failures: AtomicU64::default(),
        })
    }

    /// Builds a snapshot of the applied state and purges the log, except for the retained entries.
    ///
    /// If the log is too large or too old, it is purged up to the previous snapshot, which is still
    /// far enough behind the applied index.
    ///
    /// # Errors
    /// Fails if the disk is full or faulty, another snapshot is being built, or Raft has stopped.
    pub async fn build(&self) -> Result<(), Unavailable> {
        let (is_long, previous) = (self.is_log_long(), self.replica.status().snapshot);
        self.store.build().await.map_err(Unavailable::storage)?;
        // The store has built the snapshot. This trigger only makes openraft adopt it, which lets
        // openraft purge the log.
        let trigger = self.replica.raft.trigger();
        trigger.snapshot().await.map_err(Unavailable::raft_stopped)?;
        if is_long && previous > 0 {
            let purged = trigger.purge_log(previous).await;
            purged.map_err(Unavailable::raft_stopped)?;
        }
        Ok(())
    }

    /// Builds and returns a snapshot for a backup. A snapshot that is already being built may be
    /// too old, so this waits for it to finish and builds another.
    ///
    /// # Errors
    /// Fails if the disk is full or faulty, or Raft has stopped.
    pub async fn backup(&self) -> Result<SnapshotData, Unavailable> {
        let snapshot = loop {
            match self.store.build().await {
                Err(StoreError::Busy(_)) => tokio::time::sleep(POLL_INTERVAL).await,
                built => break built.map_err(Unavailable::storage)?,
            }
        };
        let triggered = self.replica.raft.trigger().snapshot().await;
        triggered.map_err(Unavailable::raft_stopped)?;
        Ok(snapshot)
    }

    /// Returns the number of scheduled snapshots that have failed since the node started.
    pub fn failures(&self) -> u64 {
        self.failures.load(Ordering::Relaxed)
    }

    pub(crate) fn state(&self) -> SnapshotState {
        *self.state.lock()
    }

    /// Builds snapshots when they are due and reclaims the space of purged entries, until the node
    /// stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut last_failure: Option<Instant> = None;
        // `reclaimed` is the last purged index whose disk space has been reclaimed. Starting from
        // zero also reclaims the entries that were purged during startup.
        let mut reclaimed = 0;
        while self.replica.is_running() {
            tokio::time::sleep(POLL_INTERVAL).await;
            let purged = self.replica.status().purged;
            if purged > reclaimed {
                reclaimed = purged;
                if let Err(error) = self.store.compact_log().await {
                    tracing::warn!(%error, "failed to reclaim the disk space of purged log entries");
                }
            }
            let may_retry = last_failure.is_none_or(|at| at.elapsed() >= BUILD_RETRY_INTERVAL);
            if may_retry && self.is_due() && self.try_claim_slot().await {
                last_failure = match self.build().await {
                    Ok(()) => None,
                    Err(error) => {
                        tracing::warn!(
                            %error,
                            "failed to build a snapshot; the log cannot be purged until one succeeds"
                        );
                        self.failures.fetch_add(1, Ordering::Relaxed);
                        Some(Instant::now())
                    }
                };
            }
            *self.state.lock() = SnapshotState::Idle;
        }
    }

    /// Returns whether enough entries have accumulated since the last snapshot, the log is too
    /// large or too old, or the current snapshot is missing or corrupt although entries have been
    /// purged.
    fn is_due(&self) -> bool {
        let status = self.replica.status();
        let usable = self.store.current().filter(|current| !current.is_corrupt());
        let covered = usable.and_then(|usable| usable.info().applied);
        let new_entries = status.applied.saturating_sub(status.snapshot);
        new_entries >= self.replica.options.snapshot_every
            || new_entries > 0 && self.is_log_long()
            // No usable snapshot covers the purged entries, so a follower that needs them cannot
            // catch up.
            || covered.map_or(0, |id| id.index) < status.purged
    }

    /// Returns whether the log has used half of its size or age limit since the last snapshot. The
    /// log is purged only up to the previous snapshot, so it covers two snapshot intervals, and
    /// each may use half of the limit.
    fn is_log_long(&self) -> bool {
        let options = &self.replica.options;
        self.store.log_growth() >= options.log_bytes / 2 || self.store.age() >= options.log_age / 2
    }

    /// Tries to become the only node that is building a snapshot. Returns `true` if this node may
    /// build one now.
    ///
    /// The node sets its state to `Wanted` and polls its peers. It gives up if a peer is building a
    /// snapshot, or wants to and has a lower Raft ID. It then sets its state to `Building` and
    /// polls again. If two nodes reach that step at the same time, at least one of them gives up.
    async fn try_claim_slot(&self) -> bool {
        *self.state.lock() = SnapshotState::Wanted;
        let has_precedence = |raft_id, hello: &peer::HelloResponse| {
            hello.builds_snapshot || hello.wants_snapshot && raft_id < self.replica.raft_id()
        };
        if self.any_peer(has_precedence).await {
            return false;
        }
        *self.state.lock() = SnapshotState::Building;
        !self.any_peer(|_, hello| hello.builds_snapshot).await
    }

    /// Polls the other members and returns whether any response satisfies `predicate`.
    async fn any_peer(&self, predicate: impl Fn(u64, &peer::HelloResponse) -> bool) -> bool {
        let others = self.replica.other_members();
        let requests = others
            .iter()
            .map(|other| self.replica.peers.hello(&other.member, PEER_TIMEOUT));
        let responses = futures::future::join_all(requests).await;
        let mut responses = others.iter().zip(responses);
        responses.any(|(other, response)| response.is_ok_and(|hello| predicate(other.raft_id, &hello)))
    }
}
