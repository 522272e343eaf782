//! Selects a suitable voter and transfers leadership to it.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::error::{MemberError, Rejection, Unavailable};
use crate::health::disk_space::DiskAdmission;
use crate::replica::Replica;
use crate::status::MemberStatus;
use crate::time::cluster_clock::ClusterClock;
use crate::time::log_time::is_excessive_skew;

/// A voter counts as caught up if it is at most this many entries behind the leader.
pub(crate) const MAX_LAG_ENTRIES: u64 = 1_000;
/// A voter counts as reachable if it has responded within this time.
const MAX_RESPONSE_AGE: Duration = Duration::from_secs(4);
/// How long to wait for a suitable voter. A newly elected leader does not know its followers' log
/// positions yet.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_millis(500);

/// Transfers leadership away from this node.
pub(crate) struct LeaderTransfer {
    pub replica: Arc<Replica>,
    pub clock: Arc<ClusterClock>,
    pub disk: Arc<DiskAdmission>,
}

impl LeaderTransfer {
    /// Transfers leadership to the voter with the Raft ID `to`, or to the best voter if `to` is
    /// `None`. Waits up to `timeout` for the election, and returns the new leader's Raft ID.
    pub async fn transfer(&self, to: Option<u64>, timeout: Duration) -> Result<u64, MemberError> {
        let status = self.replica.status();
        if !status.is_leader() {
            return Err(Unavailable::NoLeader.into());
        }
        let to = match to {
            // The target is already the leader, for example because this request is a retry.
            Some(to) if to == self.replica.raft_id() => return Ok(to),
            Some(to) => to,
            None => self.wait_for_successor().await?,
        };
        match status.members.iter().find(|member| member.raft_id == to) {
            None => return Err(MemberError::Unknown(format!("the node with Raft ID {to}"))),
            // A learner cannot be elected, so it cannot be the target.
            Some(learner) if !learner.voter => {
                return Err(Rejection::NotVoter(learner.member.name.clone()).into());
            }
            Some(_) => {}
        }
        let triggered = self.replica.raft.trigger().transfer_leader(to).await;
        triggered.map_err(Unavailable::raft_stopped)?;
        let mut updates = self.replica.watch_status();
        let elected = updates.wait_for(|latest| latest.term > status.term && latest.leader.is_some());
        match tokio::time::timeout(timeout, elected).await {
            // This node is the leader again. Either the target lost the election, or it transferred
            // leadership back because its audit signing key is not trusted yet (see
            // `SigningKey::required_endorser`). The caller should retry.
            Ok(Ok(latest)) if latest.is_leader() => Err(Unavailable::NoLeader.into()),
            Ok(Ok(latest)) => Ok(latest.leader.as_ref().map_or(0, |(leader, _)| *leader)),
            Ok(Err(_closed)) => Err(Unavailable::Stopped("the status watcher exited".to_owned()).into()),
            Err(_elapsed) => Err(Unavailable::Deadline.into()),
        }
    }

    /// Waits briefly until a voter can take over, and returns its Raft ID.
    async fn wait_for_successor(&self) -> Result<u64, MemberError> {
        let (mut updates, deadline) = (self.replica.watch_status(), Instant::now() + SUCCESSOR_TIMEOUT);
        while self.replica.status().is_leader() {
            if let Some(successor) = self.successor() {
                return Ok(successor);
            }
            let update = tokio::time::timeout_at(deadline, updates.changed());
            if self.replica.status().members.len() == 1 || !matches!(update.await, Ok(Ok(()))) {
                return Err(Rejection::NoSuccessor.into());
            }
        }
        Err(Unavailable::NoLeader.into())
    }

    /// Returns the Raft ID of the best voter that can take over immediately, or `None` if there is
    /// none or the voters' clocks are not known yet.
    ///
    /// A candidate must be reachable and caught up, have an accurate clock, and have no more disk
    /// pressure than this node. Candidates are ranked by disk pressure, then by whether they have a
    /// key for signing the audit log, and then by log position.
    pub fn successor(&self) -> Option<u64> {
        // A clock is accurate if it is close to the median of the voters' clocks.
        let median = self.clock.median(self.clock.clocks.local())?;
        let status = self.replica.status();
        let has_accurate_clock = |voter: &MemberStatus| {
            // A recent clock reading also shows that the voter is reachable.
            let reading = self.clock.clocks.reading(voter.raft_id, MAX_RESPONSE_AGE);
            reading.is_some_and(|reading| !is_excessive_skew(median.skew(reading)))
        };
        let local_pressure = self.disk.pressure();
        let pressure = |voter: &MemberStatus| self.disk.pressure_of(voter.raft_id).unwrap_or_default();
        let keys = self.replica.reader.keys().ok()?;
        let can_sign = |voter: &MemberStatus| {
            keys.iter()
                .any(|key| key.retired_at.is_none() && key.node == voter.member.name)
        };
        status
            .voters()
            .filter(|voter| {
                voter.raft_id != status.raft_id
                    && has_accurate_clock(voter)
                    && voter.matched.saturating_add(MAX_LAG_ENTRIES) >= status.last_log
                    && pressure(voter) <= local_pressure
            })
            .max_by_key(|voter| (Reverse(pressure(voter)), can_sign(voter), voter.matched))
            .map(|voter| voter.raft_id)
    }
}
