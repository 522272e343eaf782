//! Linearizable reads with Raft's ReadIndex protocol.
//!
//! The leader confirms with a quorum that it is still the leader, and returns its commit index and
//! the current log time. The reading node waits until it has applied that index and then reads its
//! local state. Reads never rely on a leader lease.
//!
//! `injected_bug!` is always false in production. Tests use it to turn on a deliberate bug and
//! check that they detect it.

use std::sync::Arc;
use std::time::Duration;

use haltgate_decision::Timestamp;
use haltgate_protocol::proto::haltgate::peer::v1 as peer;
use haltgate_store::{Member, StateView, injected_bug};
use openraft::ReadPolicy;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::error::Unavailable;
use crate::replica::Replica;
use crate::replica::leadership::Leader;
use crate::supervisor::Supervisor;
use crate::time::cluster_clock::ClusterClock;
use crate::transport::connection::TrafficClass;

/// The timeout of one read index request. The connection to the leader may be dead, or the leader
/// may have lost its quorum.
const READ_INDEX_TIMEOUT: Duration = Duration::from_millis(500);
/// The pause before a failed read index request is retried.
const READ_INDEX_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// The pause after a request that served several reads, which makes the next batch larger.
const LINGER: Duration = Duration::from_millis(5);

type Responder = oneshot::Sender<Result<ReadIndex, Unavailable>>;

/// The log position and time at which a linearizable read takes place.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadIndex {
    /// The read must see all entries up to this index.
    pub index: u64,
    /// The leader's current log time, which is the cluster's clock (see `time`). The timestamp of
    /// the last entry cannot be used instead, because it may be very old on an idle cluster.
    pub now: Timestamp,
    /// The halt epoch that the leader has applied.
    pub halt_epoch: u64,
}

/// Performs linearizable reads.
pub(crate) struct LinearizableReader {
    replica: Arc<Replica>,
    clock: Arc<ClusterClock>,
    /// The reads that wait for the next read index request.
    /// The limits on requests bound its length, because it is emptied for each request.
    waiting: mpsc::UnboundedSender<Responder>,
}

impl LinearizableReader {
    pub fn start(replica: &Arc<Replica>, clock: &Arc<ClusterClock>, tasks: &Supervisor) -> Arc<Self> {
        let (waiting, receiver) = mpsc::unbounded_channel();
        let reader = Arc::new(Self {
            replica: replica.clone(),
            clock: clock.clone(),
            waiting,
        });
        tasks.spawn("the read index task", reader.clone().run(receiver));
        reader
    }

    /// Waits until the local state includes every write that completed before this call, and then
    /// runs `read` on it.
    pub async fn read<T>(
        &self,
        timeout: Duration,
        read: impl FnOnce(&StateView<'_>) -> T,
    ) -> Result<T, Unavailable> {
        let now = self.catch_up(timeout).await?;
        self.replica
            .reader
            .at_time(now, read)
            .map_err(Unavailable::storage)
    }

    /// Waits until this node has applied everything that was committed before the call, and returns
    /// the time at which to read.
    async fn catch_up(&self, timeout: Duration) -> Result<Timestamp, Unavailable> {
        let waiting = async {
            let (read_point, _) = self.retry_read_index().await?;
            if !injected_bug!(StaleRead) {
                self.replica.reader.wait_applied(read_point.index).await;
            }
            Ok(match injected_bug!(ReadAtOldTime) {
                true => self.replica.progress().log_time,
                false => read_point.now,
            })
        };
        let result = tokio::time::timeout(timeout, waiting).await;
        result.unwrap_or(Err(Unavailable::Deadline))
    }

    /// Waits until this node has applied every halt that the leader had applied at the returned
    /// time, which is after this call began. Unlike a read, this does not wait for other entries,
    /// which a slow disk can delay.
    pub async fn catch_up_with_halts(&self, timeout: Duration) -> Result<Instant, Unavailable> {
        let waiting = async {
            let (leader, requested_at) = self.retry_read_index().await?;
            let mut progress = self.replica.reader.progress();
            let applied = progress.wait_for(|local| local.halt_epoch >= leader.halt_epoch);
            let result = applied.await.map(|_| requested_at);
            result.map_err(Unavailable::storage)
        };
        let result = tokio::time::timeout(timeout, waiting).await;
        result.unwrap_or(Err(Unavailable::Deadline))
    }

    /// Returns a read index, and the time at which the successful attempt to get it began.
    async fn retry_read_index(&self) -> Result<(ReadIndex, Instant), Unavailable> {
        self.replica.health.check_in_service()?;
        loop {
            let requested_at = Instant::now();
            match self.read_index().await {
                Ok(read_point) => return Ok((read_point, requested_at)),
                Err(Unavailable::NoQuorum) => return Err(Unavailable::NoQuorum),
                Err(unavailable) if self.replica.leadership.is_leaderless() => return Err(unavailable),
                Err(_) => tokio::time::sleep(READ_INDEX_RETRY_INTERVAL).await,
            }
        }
    }

    /// Returns a read index that was requested after this call began.
    async fn read_index(&self) -> Result<ReadIndex, Unavailable> {
        if matches!(self.replica.leadership.leader(), Leader::Isolated) {
            return Err(Unavailable::NoQuorum);
        }
        let (responder, response) = oneshot::channel();
        self.waiting
            .send(responder)
            .map_err(|_stopped| Unavailable::NoLeader)?;
        response.await.unwrap_or(Err(Unavailable::NoLeader))
    }

    /// Requests one read index for all waiting reads, because each request costs a round trip to a
    /// quorum. A read that arrives during a request waits for the next request, because it could
    /// otherwise miss a write.
    ///
    /// This is a separate task, because the tasks of an overloaded tenant are polled rarely. If the
    /// callers passed a lock to each other instead, that tenant would delay everyone's reads.
    async fn run(self: Arc<Self>, mut waiting: mpsc::UnboundedReceiver<Responder>) {
        let mut batch = Vec::new();
        while waiting.recv_many(&mut batch, usize::MAX).await > 0 {
            let is_busy = batch.len() > 1;
            let result = self.request_read_index().await;
            for responder in batch.drain(..) {
                let _canceled = responder.send(result.clone());
            }
            if is_busy {
                tokio::time::sleep(LINGER).await;
            }
        }
    }

    async fn request_read_index(&self) -> Result<ReadIndex, Unavailable> {
        match self.replica.leadership.leader() {
            Leader::Local => {
                let confirming = tokio::time::timeout(READ_INDEX_TIMEOUT, self.local_read_index());
                confirming.await.unwrap_or(Err(Unavailable::Deadline))
            }
            Leader::Isolated => Err(Unavailable::NoQuorum),
            Leader::Remote(raft_id, member) => self.remote_read_index(raft_id, &member).await,
            Leader::Unknown => Err(Unavailable::NoLeader),
        }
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
        let (read, applied) = confirmed.map_err(|_not_leader| Unavailable::NoLeader)?;
        // A new leader may not have applied the halts of its predecessor yet.
        if applied.is_none_or(|applied| applied.committed_leader_id() != read.committed_leader_id()) {
            self.replica.reader.wait_applied(read.index()).await;
        }
        Ok(ReadIndex {
            halt_epoch: self.replica.progress().halt_epoch,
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
            halt_epoch: response.halt_epoch,
            now: Timestamp::from_nanos(response.now_ns),
        })
    }
}
