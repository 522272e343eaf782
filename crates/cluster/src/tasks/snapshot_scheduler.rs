//! When snapshots are built: one node at a time, when enough was applied, and again later where the disk was full.

use std::time::Duration;

use store::{SnapshotData, StoreError};
use tokio::time::Instant;
use wire::proto::haltgate::peer::v1 as peer;

use crate::error::Unavailable;
use crate::health::state::SnapshotState;
use crate::node::Node;

/// How often a node looks whether a snapshot is due.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The pause after one that failed: what filled the disk does not go away in a second.
const AFTER_FAILURE: Duration = Duration::from_secs(30);
/// How long another node may take to say whether it builds.
const ASK: Duration = Duration::from_millis(500);

impl Node {
    /// Builds a snapshot of what is applied; the log behind it is purged up to its margin. A log that is long in bytes or
    /// age begins with the snapshot before: far enough behind what is applied, too.
    ///
    /// # Errors
    /// The disk is full or fails, one is being built, or Raft has ended.
    pub async fn snapshot(&self) -> Result<(), Unavailable> {
        let (is_long, before) = (self.is_log_long(), self.status().snapshot);
        let built = self.snapshots().build().await;
        built.map_err(|error| Unavailable::Storage(error.to_string()))?;
        let raft = self.raft().trigger();
        let ended = |fatal: openraft::errors::Fatal<store::Raft>| Unavailable::Stopped(fatal.to_string());
        raft.snapshot().await.map_err(ended)?;
        if is_long && before > 0 {
            raft.purge_log(before).await.map_err(ended)?;
        }
        Ok(())
    }

    /// Builds a snapshot of what is applied, for a backup; after one that is being built, which may be older than wanted.
    ///
    /// # Errors
    /// The disk is full or fails, or Raft has ended.
    pub async fn backup(&self) -> Result<SnapshotData, Unavailable> {
        let built = loop {
            match self.snapshots().build().await {
                Err(StoreError::Busy(_)) => tokio::time::sleep(LOOK_EVERY).await,
                built => break built.map_err(|error| Unavailable::Storage(error.to_string()))?,
            }
        };
        let told = self.raft().trigger().snapshot().await;
        told.map_err(|fatal| Unavailable::Stopped(fatal.to_string()))?;
        Ok(built)
    }

    fn is_snapshot_due(&self) -> bool {
        let status = self.status();
        let usable = self.snapshots().current().filter(|current| !current.is_damaged());
        let reaches = usable.and_then(|usable| usable.info().applied);
        let applied = status.applied.saturating_sub(status.snapshot);
        applied >= self.options().snapshot_every
            || applied > 0 && self.is_log_long()
            // None has what was purged: who needs that must not wait for the next one.
            || reaches.map_or(0, |id| id.index) < status.purged
    }

    /// Whether the log has grown, since the last snapshot, by half of what it may have: it reaches back to the one
    /// before.
    fn is_log_long(&self) -> bool {
        let (snapshots, options) = (self.snapshots(), self.options());
        snapshots.log_growth() >= options.log_bytes / 2 || snapshots.age() >= options.log_age / 2
    }

    /// Takes the turn to build, where no other node has it. Whoever wants it says so before it asks; of two that want
    /// it the lower id goes first, and of two that took it at the same moment neither does.
    async fn takes_turn(&self) -> bool {
        self.standing().builds(SnapshotState::Wanted);
        let first = |raft_id, hello: &peer::HelloResponse| {
            hello.builds_snapshot || hello.wants_snapshot && raft_id < self.raft_id()
        };
        if self.any_other(first).await {
            return false;
        }
        self.standing().builds(SnapshotState::UnderWay);
        !self.any_other(|_, hello| hello.builds_snapshot).await
    }

    /// Whether this is true of any node that answers.
    async fn any_other(&self, is: impl Fn(u64, &peer::HelloResponse) -> bool) -> bool {
        let others = self.status().members;
        let asking = others
            .iter()
            .filter(|known| known.raft_id != self.raft_id())
            .map(async |known| (known.raft_id, self.ask(&known.member, ASK).await));
        let answers = futures::future::join_all(asking).await;
        answers
            .iter()
            .any(|(raft_id, answer)| answer.as_ref().is_ok_and(|hello| is(*raft_id, hello)))
    }
}

/// Builds a snapshot whenever one is due.
pub(crate) async fn keep(node: Node) {
    let mut failed: Option<Instant> = None;
    // The start may have purged, too.
    let mut given_back = 0;
    while node.is_running() {
        tokio::time::sleep(LOOK_EVERY).await;
        let purged = node.status().purged;
        if purged > given_back {
            given_back = purged;
            if let Err(error) = node.snapshots().give_back_purged().await {
                tracing::warn!(%error, "the room of purged log entries was not given back");
            }
        }
        let rests = failed.is_some_and(|at| at.elapsed() < AFTER_FAILURE);
        if rests || !node.is_snapshot_due() || !node.takes_turn().await {
            node.standing().builds(SnapshotState::No);
            continue;
        }
        failed = match node.snapshot().await {
            Ok(()) => None,
            Err(error) => {
                tracing::warn!(%error, "no snapshot could be built; the log stays as it is until one can");
                node.standing().snapshot_failed();
                Some(Instant::now())
            }
        };
        node.standing().builds(SnapshotState::No);
    }
}
