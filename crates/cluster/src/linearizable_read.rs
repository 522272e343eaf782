//! Linearizable reads with Raft's ReadIndex protocol.
//!
//! The leader confirms with a quorum that it is still the leader, and returns its commit index and
//! the current log time. The reading node waits until it has applied that index and then reads its
//! local state. Reads never rely on a leader lease.
//!
//! `injected_bug!` is always false in production. Tests use it to turn on a deliberate bug and
//! check that they detect it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use haltgate_decision::Timestamp;
use haltgate_store::{Member, StateView, injected_bug};
use haltgate_wire::proto::haltgate::peer::v1 as peer;
use openraft::ReadPolicy;
use tokio::time::Instant;

use crate::error::Unavailable;
use crate::replica::Replica;
use crate::replica::leadership::Leader;
use crate::time::cluster_clock::ClusterClock;
use crate::transport::connection::TrafficClass;

/// The timeout of one read index request. The connection to the leader may be dead, or the leader
/// may have lost its quorum.
const READ_INDEX_TIMEOUT: Duration = Duration::from_millis(500);
/// The pause before a failed read index request is retried.
const READ_INDEX_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The log position and time at which a linearizable read takes place.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadIndex {
    /// The read must see all entries up to this index.
    pub index: u64,
    /// The leader's current log time, which is the cluster's clock (see `time`). The timestamp of
    /// the last entry cannot be used instead, because it may be very old on an idle cluster.
    pub now: Timestamp,
}

/// Performs linearizable reads.
pub(crate) struct LinearizableReader {
    replica: Arc<Replica>,
    clock: Arc<ClusterClock>,
    /// The number of read index requests that have been started.
    requests: AtomicU64,
    /// The sequence number and result of the latest successful request. The lock is held while a
    /// request is in flight.
    latest: tokio::sync::Mutex<Option<(u64, ReadIndex)>>,
}

impl LinearizableReader {
    pub fn new(replica: &Arc<Replica>, clock: &Arc<ClusterClock>) -> Self {
        Self {
            replica: replica.clone(),
            clock: clock.clone(),
            requests: AtomicU64::default(),
            latest: tokio::sync::Mutex::default(),
        }
    }

    /// Waits until the local state includes every write that completed before this call, and then
    /// runs `read` on it.
    pub async fn read<T>(
        &self,
        timeout: Duration,
        read: impl FnOnce(&StateView<'_>) -> T,
    ) -> Result<T, Unavailable> {
        self.replica.health.check_in_service()?;
        let deadline = Instant::now() + timeout;
        let reading = async {
            let read_point = loop {
                match self.read_index().await {
                    Ok(read_point) => break read_point,
                    Err(Unavailable::NoQuorum) => return Err(Unavailable::NoQuorum),
                    Err(unavailable) if self.replica.leadership.is_leaderless() => return Err(unavailable),
                    Err(_) => tokio::time::sleep(READ_INDEX_RETRY_INTERVAL).await,
                }
            };
            if !injected_bug!(StaleRead) {
                self.replica.reader.wait_applied(read_point.index).await;
            }
            let now = match injected_bug!(ReadAtOldTime) {
                true => self.replica.progress().log_time,
                false => read_point.now,
            };
            let result = self.replica.reader.at_time(now, read);
            result.map_err(Unavailable::storage)
        };
        tokio::time::timeout_at(deadline, reading)
            .await
            .unwrap_or(Err(Unavailable::Deadline))
    }

    /// Returns a read index that was requested after this call began.
    ///
    /// Each request costs a round trip to a quorum, so one result is shared by all callers that
    /// were waiting when the request started. This keeps a client that floods the node with reads
    /// from delaying other clients.
    async fn read_index(&self) -> Result<ReadIndex, Unavailable> {
        if matches!(self.replica.leadership.leader(), Leader::Isolated) {
            return Err(Unavailable::NoQuorum);
        }
        // Requests are numbered in the order in which they start. A result can be reused only if
        // its number is greater than this count. An earlier request could miss a write that
        // completed just before this call.
        let started_before = self.requests.load(Ordering::Acquire);
        let mut latest = self.latest.lock().await;
        if let Some((number, read_point)) = *latest
            && number > started_before
        {
            return Ok(read_point);
        }
        let number = self.requests.fetch_add(1, Ordering::AcqRel).wrapping_add(1);
        let read_point = match self.replica.leadership.leader() {
            Leader::Local => {
                let confirming = tokio::time::timeout(READ_INDEX_TIMEOUT, self.local_read_index());
                confirming.await.unwrap_or(Err(Unavailable::Deadline))?
            }
            Leader::Isolated => return Err(Unavailable::NoQuorum),
            Leader::Remote(raft_id, member) => self.remote_read_index(raft_id, &member).await?,
            Leader::Unknown => return Err(Unavailable::NoLeader),
        };
        *latest = Some((number, read_point));
        Ok(read_point)
    }

    /// Confirms with a quorum that this node is the leader, and returns its read index.
    pub async fn local_read_index(&self) -> Result<ReadIndex, Unavailable> {
        self.replica.health.check_in_service()?;
        match self.replica.leadership.leader() {
            Leader::Local => {}
            Leader::Isolated => return Err(Unavailable::NoQuorum),
            Leader::Remote(..) | Leader::Unknown => return Err(Unavailable::NoLeader),
        }
        let confirmed = self.replica.raft.get_read_log_id(ReadPolicy::ReadIndex).await;
        let (read, _applied) = confirmed.map_err(|_not_leader| Unavailable::NoLeader)?;
        Ok(ReadIndex {
            index: read.index(),
            now: self.clock.log_time().ok_or(Unavailable::NoClock)?,
        })
    }

    /// Requests the read index from a remote leader.
    async fn remote_read_index(&self, raft_id: u64, leader: &Member) -> Result<ReadIndex, Unavailable> {
        let peers = &self.replica.peers;
        let sender = peers.sender(raft_id);
        let mut client = peers.client(leader, TrafficClass::Calls);
        let request = client.read_index(peer::ReadIndexRequest { sender });
        let response = match tokio::time::timeout(READ_INDEX_TIMEOUT, request).await {
            Ok(Ok(response)) => response.into_inner(),
            Ok(Err(_status)) => {
                self.replica.leadership.mark_unreachable();
                return Err(Unavailable::NoLeader);
            }
            Err(_elapsed) => {
                peers.pool.drop_if_unresponsive(leader, TrafficClass::Calls);
                return Err(Unavailable::Deadline);
            }
        };
        self.replica.leadership.mark_reachable();
        // `unavailable` is an error code, and 0 means success.
        if response.unavailable != 0 {
            return Err(match Unavailable::from_wire(response.unavailable) {
                // `LeaderChanged` tells a caller that its command may have been applied, which
                // makes no sense for a read.
                Unavailable::LeaderChanged => Unavailable::NoLeader,
                unavailable => unavailable,
            });
        }
        Ok(ReadIndex {
            index: response.index,
            now: Timestamp::from_nanos(response.now_ns),
        })
    }
}
