//! The public interface of a running node. Every method delegates to one component.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use haltgate_decision::{DurationNs, SessionId, Timestamp};
use haltgate_limits::QuotaPool;
use haltgate_state_machine::{Command, Reply};
use haltgate_store::{DiskSpace, Member, Progress, StateReader, StateView};
use tokio::sync::watch;

use crate::audit_log::AuditLog;
use crate::audit_signing_key::SigningKey;
use crate::drill_probe::{NodeProbe, probe_local, probe_remote};
use crate::error::{MemberError, OutOfService, Unavailable};
use crate::health::disk_space::{DiskAdmission, DiskSpaceError, WriteClass};
use crate::health::fast_failover::FastFailover;
use crate::health::leader_transfer::LeaderTransfer;
use crate::linearizable_read::LinearizableReader;
use crate::membership::bootstrap::{BootstrapConfig, Bootstrapper, RejoinOutcome};
use crate::membership::change::Membership;
use crate::peer_auth::PeerAuthorizer;
use crate::pending_call_params::ParamsReplicator;
use crate::proposal::batcher::Priority;
use crate::proposal::submit::Submitter;
use crate::recorded_arguments::ArgumentRecorder;
use crate::replica::Replica;
use crate::replica::health::NodeHealth;
use crate::status::Status;
use crate::supervisor::Supervisor;
use crate::tasks::audit_retention::ArchiveHealth;
use crate::tasks::heartbeat_buffer::HeartbeatBuffer;
use crate::tasks::snapshot_scheduler::SnapshotScheduler;
use crate::time::cluster_clock::ClusterClock;
use crate::watch_relay::WatchRelay;

/// A handle to a running node. Clones refer to the same node.
#[derive(Clone)]
pub struct Node(pub(crate) Arc<Components>);

/// The components behind a [`Node`]. None of them refers back to the node.
pub(crate) struct Components {
    pub supervisor: Supervisor,
    pub replica: Arc<Replica>,
    pub clock: Arc<ClusterClock>,
    pub failover: Arc<FastFailover>,
    pub disk: Arc<DiskAdmission>,
    pub transfer: Arc<LeaderTransfer>,
    pub submitter: Arc<Submitter>,
    pub reads: Arc<LinearizableReader>,
    pub key: Arc<SigningKey>,
    pub membership: Arc<Membership>,
    pub bootstrapper: Bootstrapper,
    pub session_heartbeats: Arc<HeartbeatBuffer>,
    pub watch_relay: WatchRelay,
    pub snapshots: Arc<SnapshotScheduler>,
    pub audit_log: Arc<AuditLog>,
    pub archive_health: Arc<ArchiveHealth>,
    pub pending_params: Arc<ParamsReplicator>,
    pub arguments: Arc<ArgumentRecorder>,
    pub auth: PeerAuthorizer,
}

impl Node {
    /// Has the leader commit and apply a command, and returns the state machine's reply.
    ///
    /// If leadership changes before the reply arrives, the command is sent again, provided that it
    /// is idempotent.
    ///
    /// # Errors
    /// Fails if no reply arrives within `timeout`. The command may still have been applied.
    pub fn propose(
        &self,
        command: Command,
        priority: Priority,
        timeout: Duration,
    ) -> impl Future<Output = Result<Reply, Unavailable>> {
        self.0.submitter.propose(command, priority, timeout)
    }

    /// Performs a linearizable read. The view reflects every reply that was returned before this
    /// call. Its time is the leader's current log time, which is the cluster's clock.
    pub fn read<T>(
        &self,
        timeout: Duration,
        read: impl FnOnce(&StateView<'_>) -> T,
    ) -> impl Future<Output = Result<T, Unavailable>> {
        self.0.reads.read(timeout, read)
    }

    /// Waits until this node has applied every halt that was in force at the returned time, which
    /// is after this call began.
    ///
    /// # Errors
    /// Fails if no quorum has confirmed the leader within `timeout`.
    pub async fn catch_up_with_halts(&self, timeout: Duration) -> Result<std::time::Instant, Unavailable> {
        Ok(self.0.reads.catch_up_with_halts(timeout).await?.into_std())
    }

    /// Returns a reader for the locally applied state, which may lag behind the leader's.
    pub fn reader(&self) -> &StateReader {
        &self.0.replica.reader
    }

    /// Returns how much of the log this node has applied.
    pub fn progress(&self) -> Progress {
        self.0.replica.progress()
    }

    /// Returns this node's name and addresses.
    pub fn member(&self) -> &Member {
        self.0.replica.member()
    }

    /// Returns the Raft ID of this node's data directory.
    pub fn raft_id(&self) -> u64 {
        self.0.replica.raft_id()
    }

    /// Returns the cluster ID, which is empty until the node belongs to a cluster.
    pub fn cluster_id(&self) -> String {
        self.0.replica.identity.cluster_id()
    }

    /// Returns this node's current view of itself and the cluster.
    pub fn status(&self) -> Status {
        self.0.replica.status()
    }

    /// Returns a receiver that is notified when the status changes.
    pub fn watch_status(&self) -> watch::Receiver<Status> {
        self.0.replica.watch_status()
    }

    /// Returns the results of this node's health checks.
    pub fn health(&self) -> &NodeHealth {
        &self.0.replica.health
    }

    /// Checks that this node may serve requests.
    ///
    /// # Errors
    /// Fails if this node's data does not match its cluster's.
    pub fn check_in_service(&self) -> Result<(), OutOfService> {
        self.health().check_in_service()
    }

    /// Returns the latest measurement of this node's disk.
    pub fn disk_space(&self) -> DiskSpace {
        self.0.disk.local.space()
    }

    /// Checks that there is enough disk space to accept agent calls.
    ///
    /// # Errors
    /// Fails if this node, or a majority of the voters, is low on disk space.
    pub fn check_disk_space(&self) -> Result<(), DiskSpaceError> {
        self.0.disk.check(WriteClass::Call)
    }

    /// Returns the recent writes, in bytes, above which an organization must be refused. Returns
    /// `None` while this node and a majority of the voters have plenty of disk space.
    pub fn disk_allowance(&self) -> Option<u64> {
        self.0.disk.allowance()
    }

    /// Returns whether this node is much lower on disk space than a majority of the voters, so
    /// that another node would probably accept a request that this one refuses.
    pub fn is_disk_pressure_local(&self) -> bool {
        self.0.disk.is_pressure_local()
    }

    /// Returns the pools that limit the leader's queues.
    pub fn queue_pools(&self) -> [Arc<QuotaPool>; 2] {
        self.0.submitter.queues.pools()
    }

    /// Returns how many nanoseconds this node's clock is ahead of (positive) or behind (negative)
    /// the median of the voters' clocks. Returns `None` until a majority has reported its clock.
    pub fn clock_skew(&self) -> Option<i64> {
        self.0.clock.skew()
    }

    /// Returns the current time. The applied log time is not enough, because it stands still in an
    /// idle cluster.
    pub fn now(&self) -> Timestamp {
        let local = self.0.clock.clocks.local();
        let agreed = self
            .0
            .clock
            .median(local)
            .map_or(local, |median| median.clamp_clock(local));
        agreed.max(self.progress().log_time)
    }

    /// Returns how far log time is ahead of the voters' clocks. Returns zero if it is not ahead or
    /// if the clocks are unknown.
    pub fn log_time_ahead(&self) -> DurationNs {
        self.0.clock.log_time_ahead()
    }

    /// Returns the number of older audit entries that this node has yet to fetch from its peers.
    pub fn missing_entries(&self) -> u64 {
        self.0.audit_log.missing_count()
    }

    /// Returns a reader for the whole audit log, including the entries that have been pruned.
    pub fn audit_log(&self) -> &AuditLog {
        &self.0.audit_log
    }

    /// Returns the state of this node's audit archive.
    pub fn archive_health(&self) -> &ArchiveHealth {
        &self.0.archive_health
    }

    /// Returns whether a member is known to have placed a legal hold on the audit log.
    pub fn has_legal_hold(&self) -> bool {
        self.0.replica.has_legal_hold().unwrap_or(false)
    }

    /// Records that a session's agent is alive. Heartbeats are committed in batches, several
    /// seconds later.
    pub fn record_heartbeat(&self, session: SessionId) {
        self.0.session_heartbeats.insert(session);
    }

    /// Returns the relay for clients' updates of their event streams.
    pub fn watch_relay(&self) -> &WatchRelay {
        &self.0.watch_relay
    }

    /// Returns the key with which this node signs the audit log.
    pub fn signing_key(&self) -> &SigningKey {
        &self.0.key
    }

    /// Returns the interface for building snapshots and backups.
    pub fn snapshots(&self) -> &SnapshotScheduler {
        &self.0.snapshots
    }

    /// Returns the interface for storing and fetching the parameters of calls that await approval.
    pub fn pending_params(&self) -> &ParamsReplicator {
        &self.0.pending_params
    }

    /// Returns the interface for recording, finding and erasing the arguments of past calls.
    pub fn arguments(&self) -> &Arc<ArgumentRecorder> {
        &self.0.arguments
    }

    /// Returns the interface for adding, promoting, removing and polling members.
    pub fn membership(&self) -> &Membership {
        &self.0.membership
    }

    /// Creates a new cluster from the members in `config`.
    ///
    /// # Errors
    /// Fails if a member does not respond within `timeout` or already belongs to a cluster.
    pub async fn bootstrap(&self, config: BootstrapConfig, timeout: Duration) -> Result<(), MemberError> {
        self.0.bootstrapper.bootstrap(config, timeout).await
    }

    /// Rejoins the cluster of the `configured` peers after this node's data directory was wiped.
    ///
    /// Returns when this node is a member, or immediately if no peer belongs to a cluster. If the
    /// cluster has no member with this node's name, this waits until an operator adds the node.
    ///
    /// # Errors
    /// Fails if Raft has stopped or if the cluster ID cannot be stored.
    pub async fn rejoin(&self, configured: &[Member]) -> Result<RejoinOutcome, MemberError> {
        self.0.bootstrapper.rejoin(configured).await
    }

    /// Transfers leadership to the voter `to`, or to the most suitable voter if `to` is `None`, and
    /// returns the new leader's Raft ID.
    ///
    /// # Errors
    /// Fails if this node is not the leader or if no other voter takes over within `timeout`.
    pub async fn transfer_leader(&self, to: Option<u64>, timeout: Duration) -> Result<u64, MemberError> {
        self.0.transfer.transfer(to, timeout).await
    }

    /// Submits the test call of a drill (a self-test of the kill switch) through the given member,
    /// which may be this node.
    pub async fn probe(&self, raft_id: u64, member: Member, call: &Command, timeout: Duration) -> NodeProbe {
        let (outcome, halt_epoch) = if raft_id == self.raft_id() {
            probe_local(&self.0.submitter, call.clone(), timeout).await
        } else {
            probe_remote(&self.0.replica.peers, raft_id, &member, call, timeout).await
        };
        NodeProbe {
            raft_id,
            member,
            outcome,
            halt_epoch,
        }
    }

    /// Wraps an essential task so that the node stops if the task panics. The task may return
    /// normally.
    pub fn supervise<F>(&self, name: &'static str, task: F) -> impl Future<Output = ()> + Send + use<F>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.0.supervisor.supervise(name, task)
    }

    /// Reports a fatal error, which makes [`Node::stopped`] return `reason`.
    pub fn fail(&self, reason: String) {
        self.0.supervisor.fail(reason);
    }

    /// Waits until Raft stops or an essential task fails, and returns the reason. The process must
    /// then exit, so that it serves no further requests.
    pub async fn stopped(&self) -> String {
        self.0.replica.stopped().await
    }

    /// Stops Raft and then the background tasks. Queued commands fail with
    /// [`Unavailable::Stopped`].
    pub async fn shutdown(&self) {
        // Writes that are waiting for free disk space would otherwise block the shutdown.
        self.0.disk.local.close();
        self.0.arguments.close().await;
        if let Err(error) = self.0.replica.raft.try_shutdown().await {
            tracing::warn!(%error, "Raft did not shut down cleanly");
        }
        self.0.supervisor.abort_all().await;
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node")
            .field("raft_id", &self.raft_id())
            .field("member", self.member())
            .finish_non_exhaustive()
    }
}
