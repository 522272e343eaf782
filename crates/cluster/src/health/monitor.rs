//! The two loops that monitor a node's health.
//!
//! The peer loop polls the other nodes for their clocks, their free disk space and a digest (hash)
//! of their state. It reacts in two ways:
//!
//! - A node whose clock is skewed, or whose disk is fuller than the quorum's, gives up leadership.
//!   It starts no elections unless the cluster would otherwise have no leader.
//! - A node whose data does not match the cluster's goes out of service, which means that it
//!   rejects requests and never starts an election.
//!
//! The leadership loop detects a leader that cannot reach a quorum (is isolated) or cannot commit
//! its entries.
//!
//! The digest is a running hash of each batch's changes, because a hash of the complete state would
//! need the previous value of every changed row. A row that is corrupted on disk is therefore
//! detected only when a command reads it and writes a different result.

use std::sync::Arc;
use std::time::Duration;

use haltgate_decision::Timestamp;
use haltgate_protocol::proto::haltgate::peer::v1 as peer;
use haltgate_store::Member;
use tokio::time::Instant;

use crate::error::OutOfService;
use crate::health::disk_space::{self, DiskAdmission};
use crate::health::leader_transfer::LeaderTransfer;
use crate::replica::Replica;
use crate::replica::health::DigestComparison;
use crate::replica::leadership::{Leader, LeaderState};
use crate::status::MemberStatus;
use crate::time::cluster_clock::ClusterClock;

/// How often the peers are polled.
const PEER_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often the peers are polled until a majority has reported its clock.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout of one poll. A longer round trip would make the clock sample too imprecise.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout of a leadership transfer, and also the minimum interval between attempts.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// A leader that was isolated for longer than this transfers leadership when it reconnects.
///
/// An isolated leader cannot record the heartbeats of agents, so their sessions could time out
/// although the agents are alive. The transfer starts a new Raft term, which restarts the timeout
/// of every session. The value is a third of that timeout.
const MAX_ISOLATION: Duration = Duration::from_secs(30);
/// After this many election timeouts without a leader, a node starts elections even if its clock is
/// skewed or its disk is full.
const LAST_RESORT_ELECTIONS: u32 = 5;

/// Runs the health checks and acts on their results.
pub(crate) struct Monitor {
    pub replica: Arc<Replica>,
    pub clock: Arc<ClusterClock>,
    pub disk: Arc<DiskAdmission>,
    pub transfer: Arc<LeaderTransfer>,
    /// The members listed in the configuration file.
    pub configured: Vec<Member>,
}

/// The results of polling every peer once.
#[derive(Debug, Default)]
struct PollResults {
    /// This node is the leader, or the leader of its cluster has responded.
    has_leader: bool,
    /// The leader has responded and does not list this node as a member.
    unknown_to_leader: bool,
    /// The number of responses from this node's cluster.
    same_cluster: usize,
    /// The number of responses from other clusters.
    other_cluster: usize,
    /// The cluster ID in the last response from another cluster.
    other_cluster_id: String,
    /// How many voters have the same state as this node, and how many have a different one.
    comparison: DigestComparison,
}

impl Monitor {
    /// Polls the peers and decides whether this node may serve and lead, until the node stops.
    pub async fn run_peer_loop(self: Arc<Self>) {
        let mut leader_seen = Instant::now();
        let mut last_transfer: Option<Instant> = None;
        while self.replica.is_running() {
            self.clock.clocks.resync_after_suspend();
            let round = self.poll_peers().await;
            if round.has_leader {
                leader_seen = Instant::now();
            }
            self.replica.health.set_out_of_service(self.evaluate(round));
            let out_of_service = self.replica.health.check_in_service().is_err();
            let unfit = self.is_skewed_after_resync() || self.disk.has_less_space_than_quorum();
            let last_resort =
                leader_seen.elapsed() > self.replica.options.election_max * LAST_RESORT_ELECTIONS;
            let may_elect = !out_of_service && (!unfit || last_resort);
            self.replica.raft.runtime_config().elect(may_elect);
            if (unfit || out_of_service)
                && self.replica.status().is_leader()
                && last_transfer.is_none_or(|at| at.elapsed() > TRANSFER_TIMEOUT)
            {
                last_transfer = Some(Instant::now());
                self.step_down().await;
            }
            // The skew is unknown until a majority has reported its clock.
            let interval = match self.clock.skew() {
                Some(_) => PEER_POLL_INTERVAL,
                None => FAST_POLL_INTERVAL,
            };
            tokio::time::sleep(interval).await;
        }
    }

    /// Returns whether the local clock is skewed even after the system clock has been read again.
    /// The machine may have been suspended, or its clock corrected, since the process started.
    fn is_skewed_after_resync(&self) -> bool {
        self.clock.is_skewed() && {
            self.clock.clocks.resync();
            self.clock.is_skewed()
        }
    }

    /// Polls all members and all configured nodes with the `Hello` status RPC. It also records the
    /// clock and the disk pressure that each member reports.
    ///
    /// Learners are included so that their clocks are known when they are promoted. Configured
    /// nodes are included because a node that was given another cluster's data has no other way to
    /// reach its real peers.
    async fn poll_peers(&self) -> PollResults {
        let mut others = self.replica.other_members();
        self.clock.clocks.retain_members(&others);
        for configured in &self.configured {
            let has_same_name = |other: &MemberStatus| other.member.name == configured.name;
            if configured.name != self.replica.member().name && !others.iter().any(has_same_name) {
                // The Raft ID of a node that is only in the configuration file is unknown.
                others.push(MemberStatus {
                    raft_id: 0,
                    member: configured.clone(),
                    voter: false,
                    matched: 0,
                });
            }
        }
        let requests = others.iter().map(async |other| {
            let sent = Instant::now();
            let response = self.replica.peers.hello(&other.member, POLL_TIMEOUT).await;
            (other, sent, response)
        });
        let responses = futures::future::join_all(requests).await;
        let mut round = PollResults {
            has_leader: self.replica.leadership.is_leader(),
            ..PollResults::default()
        };
        for (other, sent, response) in responses {
            let Ok(hello) = response else { continue };
            if hello.raft_id == other.raft_id && hello.cluster_id == self.replica.identity.cluster_id() {
                let reported = Timestamp::from_nanos(hello.clock_ns);
                self.clock.clocks.record(other.raft_id, reported, sent);
                self.disk.record_report(
                    other.raft_id,
                    disk_space::from_wire(hello.disk_pressure()),
                    hello.disk_allowance_bytes,
                );
            }
            self.add_response(&mut round, other, &hello);
        }
        // The only voter of a cluster is always its leader, even if it was started with another
        // cluster's data directory. Having a leader therefore does not prove that its data is
        // correct. Treat such a node as leaderless if most of its peers belong to another cluster.
        // This requires at least two peers, because a single peer could be the misconfigured one.
        let status = self.replica.status();
        let is_sole_voter = status
            .voters()
            .all(|voter| voter.raft_id == self.replica.raft_id());
        let had_other_cluster_data = matches!(
            self.replica.health.out_of_service(),
            Some(OutOfService::OtherCluster { .. })
        );
        let is_outnumbered = round.other_cluster > 1 && round.other_cluster > others.len() / 2;
        if is_sole_voter && (had_other_cluster_data || is_outnumbered) {
            round.has_leader = false;
        }
        round
    }

    /// Adds one peer's response to the results. If the peer is the leader, this also records how
    /// long its commits have been stalled. The response is ignored unless both nodes belong to a
    /// cluster.
    fn add_response(&self, round: &mut PollResults, other: &MemberStatus, hello: &peer::HelloResponse) {
        let cluster_id = self.replica.identity.cluster_id();
        if hello.cluster_id.is_empty() || cluster_id.is_empty() {
            return;
        }
        if hello.cluster_id != cluster_id {
            round.other_cluster = round.other_cluster.saturating_add(1);
            round.other_cluster_id.clone_from(&hello.cluster_id);
            return;
        }
        round.same_cluster = round.same_cluster.saturating_add(1);
        // The peer reports that it is the leader, and it is the member that this node expected.
        if hello.leader_id == hello.raft_id && hello.raft_id == other.raft_id {
            round.has_leader = true;
            round.unknown_to_leader = !hello.knows_sender;
            // A follower learns from the leader how long commits have been stalled.
            let waited = Duration::from_millis(hello.uncommitted_ms);
            let since = Instant::now().checked_sub(waited).filter(|_| !waited.is_zero());
            self.replica.health.set_uncommitted_since(since);
        }
        if other.voter {
            self.compare_digests(&mut round.comparison, hello);
        }
    }

    /// Compares the state digests at the peer's applied index or, if this node has no digest for
    /// that index, at this node's applied index. The peer is not counted if the two nodes have no
    /// recent index in common.
    fn compare_digests(&self, comparison: &mut DigestComparison, hello: &peer::HelloResponse) {
        // Returns the index and whether the digests match, or `None` if either one is missing.
        let compare = |index: u64, remote: &[u8]| {
            let local = self.replica.reader.fingerprint_at(index)?;
            (!remote.is_empty()).then(|| (index, local.as_slice() == remote))
        };
        let at_remote_index = compare(hello.applied_index, &hello.digest);
        let at_local_index = compare(hello.sender_applied_index, &hello.digest_at_sender_index);
        match at_remote_index.or(at_local_index) {
            Some((_, true)) => comparison.same = comparison.same.saturating_add(1),
            Some((index, false)) => {
                comparison.different = comparison.different.saturating_add(1);
                comparison.index = index;
            }
            None => {}
        }
    }

    /// Returns the reason why this node must be out of service after a round, if there is one.
    fn evaluate(&self, round: PollResults) -> Option<OutOfService> {
        let status = self.replica.status();
        // `OtherCluster` and `Removed` are cleared only when a leader of this node's cluster lists
        // this node as a member. Otherwise, the state would change depending on which peers
        // happened to respond.
        let current = self.replica.health.out_of_service();
        let is_sticky = matches!(
            current,
            Some(OutOfService::OtherCluster { .. } | OutOfService::Removed)
        );
        if !round.has_leader && is_sticky {
            return current;
        }
        if !round.has_leader && round.same_cluster == 0 && round.other_cluster > 0 {
            return Some(OutOfService::OtherCluster {
                local: self.replica.identity.cluster_id(),
                remote: round.other_cluster_id,
            });
        }
        // A node with an empty log has not been removed; it has not joined yet.
        if status.last_log > 0 && round.unknown_to_leader {
            return Some(OutOfService::Removed);
        }
        round.comparison.out_of_service()
    }

    /// Transfers leadership to a healthy voter, if there is one.
    async fn step_down(&self) {
        let skew_ms = self.clock.skew().unwrap_or(0) / 1_000_000;
        let disk_pressure = self.disk.pressure();
        let Some(to) = self.transfer.successor() else {
            tracing::warn!(
                skew_ms,
                ?disk_pressure,
                "this leader is unhealthy, but no other voter can take over"
            );
            return;
        };
        tracing::warn!(
            skew_ms,
            ?disk_pressure,
            to,
            "this leader is unhealthy; transferring leadership"
        );
        self.transfer_to(to).await;
    }

    async fn transfer_to(&self, to: u64) {
        if let Err(error) = self.transfer.transfer(Some(to), TRANSFER_TIMEOUT).await {
            tracing::warn!(%error, "failed to transfer leadership");
        }
    }

    /// Checks this node's leadership once per heartbeat interval, until the node stops.
    ///
    /// The loop has three jobs:
    ///
    /// 1. It wakes waiting proposals as soon as the node is isolated or is no longer the leader.
    /// 2. It transfers leadership when a long isolation ends (see `MAX_ISOLATION`).
    /// 3. It suspends a leader that sends heartbeats but commits nothing. The leader stops sending
    ///    heartbeats for a while, so that the followers elect a node that may be able to replicate.
    pub async fn run_leadership_loop(self: Arc<Self>) {
        let (leadership, options) = (&self.replica.leadership, &self.replica.options);
        let stall_timeout = options.election_max * 2;
        let mut committed = 0;
        let mut uncommitted_since: Option<Instant> = None;
        let mut suspended_until: Option<Instant> = None;
        let mut isolated_since: Option<Instant> = None;
        while self.replica.is_running() {
            let now = Instant::now();
            let leader_state = match leadership.leader() {
                Leader::Local => LeaderState::Active,
                Leader::Isolated => LeaderState::Isolated,
                Leader::Remote(..) | Leader::Unknown => LeaderState::Inactive,
            };
            leadership.publish(leader_state);
            // Track the start of an isolation, and transfer leadership when a long one has ended.
            isolated_since = match leader_state {
                LeaderState::Isolated => isolated_since.or(Some(now)),
                LeaderState::Active if isolated_since.is_some_and(|since| now - since > MAX_ISOLATION) => {
                    match self.transfer.successor() {
                        Some(to) => {
                            tracing::warn!(
                                to,
                                "this leader was disconnected from the majority for a long time and could not record agent heartbeats; transferring leadership, which restarts all session timeouts"
                            );
                            self.transfer_to(to).await;
                            None
                        }
                        // The reconnected voters may not have reported their clocks yet.
                        None => isolated_since,
                    }
                }
                LeaderState::Active | LeaderState::Inactive => None,
            };
            let status = self.replica.status();
            if leader_state == LeaderState::Inactive {
                uncommitted_since = None;
            } else {
                // Measure how long entries have waited without any commit. The measurement restarts
                // whenever the commit index advances, and it stops when nothing is waiting.
                if status.committed != committed || status.last_log <= status.committed {
                    uncommitted_since = (status.last_log > status.committed).then_some(now);
                }
                committed = status.committed;
                self.replica.health.set_uncommitted_since(uncommitted_since);
            }
            if leader_state == LeaderState::Active
                && uncommitted_since.is_some_and(|since| now - since > stall_timeout)
            {
                tracing::error!(
                    committed,
                    last_log = status.last_log,
                    "this leader cannot commit its entries; suspending heartbeats to force an election"
                );
                leadership.set_suspended(true);
                suspended_until = Some(now + stall_timeout);
                uncommitted_since = None;
            }
            // End the suspension once another leader has been elected or the time is up.
            if suspended_until.is_some_and(|until| now > until || leader_state == LeaderState::Inactive) {
                leadership.set_suspended(false);
                suspended_until = None;
            }
            tokio::time::sleep(options.heartbeat).await;
        }
    }
}
