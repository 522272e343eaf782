//! Starts an election early when the leader's process exits.
//!
//! Raft detects a failed leader only after the election timeout, but the connections of a process
//! close as soon as it exits. Each follower therefore keeps an idle stream open to the leader. If
//! the stream breaks and the leader is gone, the followers check that a majority has observed the
//! same, and then start elections one after another in the order of their Raft IDs. If any step
//! fails, the normal election timeout still applies.

use std::sync::Arc;
use std::time::Duration;

use haltgate_protocol::proto::haltgate::peer::v1 as peer;
use haltgate_store::{Member, Vote};
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::TransferLeaderRequest;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::health::disk_space::DiskAdmission;
use crate::replica::Replica;
use crate::status::Status;
use crate::time::cluster_clock::ClusterClock;
use crate::transport::connection::TrafficClass;

/// The leader closes each stream after this time, so that it does not keep an obsolete connection
/// open.
pub(crate) const WATCH_DURATION: Duration = Duration::from_secs(60);
/// The time within which a running node is expected to respond.
const POLL_TIMEOUT: Duration = Duration::from_millis(150);
/// The pause between two polls.
const POLL_RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// The pause before the stream is opened again if the leader has not changed.
const WATCH_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for a majority to observe the leader's exit.
const AGREEMENT_TIMEOUT: Duration = Duration::from_millis(500);
/// The time that each candidate has to win before the next one starts an election.
const ELECTION_STAGGER: Duration = Duration::from_millis(150);
/// How long a node reports an observed exit. The report expires so that one false observation
/// cannot combine with a later one to form a majority.
const OBSERVATION_TTL: Duration = Duration::from_secs(1);

/// Watches the leader's process and takes over when it exits.
pub(crate) struct FastFailover {
    replica: Arc<Replica>,
    clock: Arc<ClusterClock>,
    disk: Arc<DiskAdmission>,
    /// The latest term whose leader this node saw exit, and the time of the observation.
    observed_exit: Mutex<Option<(u64, Instant)>>,
}

impl FastFailover {
    pub fn new(replica: &Arc<Replica>, clock: &Arc<ClusterClock>, disk: &Arc<DiskAdmission>) -> Arc<Self> {
        Arc::new(Self {
            replica: replica.clone(),
            clock: clock.clone(),
            disk: disk.clone(),
            observed_exit: Mutex::default(),
        })
    }

    /// Returns the term whose leader this node has just seen exit, or 0 if there is none.
    pub fn exited_term(&self) -> u64 {
        let observed = *self.observed_exit.lock();
        observed
            .filter(|(_, at)| at.elapsed() < OBSERVATION_TTL)
            .map_or(0, |(term, _)| term)
    }

    /// Watches each successive remote leader until the node stops.
    pub async fn run(self: Arc<Self>) {
        let mut updates = self.replica.watch_status();
        while self.replica.is_running() {
            let status = updates.borrow_and_update().clone();
            let Some((raft_id, leader)) = status.leader.as_ref().filter(|(id, _)| *id != status.raft_id)
            else {
                if updates.changed().await.is_err() {
                    return;
                }
                continue;
            };
            let vote = self.current_vote();
            let is_replaced = |now: &Status| now.leader != status.leader || now.term != status.term;
            // `watch_leader` is abandoned as soon as Raft reports another leader or term.
            let stream_broke = tokio::select! {
                stream_broke = self.watch_leader(*raft_id, leader) => stream_broke,
                _ = updates.wait_for(is_replaced) => false,
            };
            if stream_broke && self.has_exited(leader).await {
                self.take_over(&status, *raft_id, vote).await;
            }
            // Pause before watching again, unless the leader changes first.
            let replaced = updates.wait_for(is_replaced);
            let _replaced = tokio::time::timeout(WATCH_RETRY_INTERVAL, replaced).await.is_ok();
        }
    }

    /// Keeps a stream open to the leader. Returns `true` when the stream breaks, or `false` if it
    /// cannot be opened.
    async fn watch_leader(&self, raft_id: u64, leader: &Member) -> bool {
        loop {
            let mut client = self.replica.peers.client(leader, TrafficClass::Urgent);
            let sender = self.replica.peers.sender(raft_id);
            let Ok(stream) = client.watch_leader(peer::WatchLeaderRequest { sender }).await else {
                return false;
            };
            // The leader sends no messages. A clean end only means that the stream has expired.
            if stream.into_inner().message().await.is_err() {
                return true;
            }
        }
    }

    /// Returns whether the leader's address is unresponsive or belongs to a node that is not the
    /// leader.
    async fn has_exited(&self, leader: &Member) -> bool {
        // The first attempt may still use the broken connection.
        for _ in 0..2 {
            match self.replica.peers.hello(leader, POLL_TIMEOUT).await {
                Ok(hello) => return hello.leader_id != hello.raft_id,
                Err(_) => tokio::time::sleep(POLL_RETRY_INTERVAL).await,
            }
        }
        true
    }

    /// Starts an election once a majority has observed the exit of `old_leader`. The caller must
    /// have read `status` and `vote` while that node was still the leader.
    ///
    /// Voters normally reject votes for some time after the leader's last heartbeat (the leader
    /// lease). To avoid that delay, this node starts the election as if the old leader had
    /// transferred leadership to it.
    async fn take_over(&self, status: &Status, old_leader: u64, vote: Vote) {
        let (started, local_id) = (Instant::now(), self.replica.raft_id());
        // A changed vote means that an election is already in progress.
        let is_obsolete = || vote.leader_id().term != status.term || self.current_vote() != vote;
        *self.observed_exit.lock() = Some((status.term, Instant::now()));
        let mut other_voters: Vec<_> = status.voters().collect();
        other_voters.retain(|voter| ![old_leader, local_id].contains(&voter.raft_id));
        while !is_obsolete() && started.elapsed() < AGREEMENT_TIMEOUT {
            let requests = other_voters.iter().map(async |voter| {
                let hello = self.replica.peers.hello(&voter.member, POLL_TIMEOUT).await.ok()?;
                // A voter agrees if it has also seen this term's leader exit.
                (hello.leader_ended_in_term == status.term).then_some(voter.raft_id)
            });
            let responses = futures::future::join_all(requests).await;
            let agreeing: Vec<u64> = responses.into_iter().flatten().collect();
            // Poll again until the agreeing voters and this node form a majority.
            if agreeing.len().saturating_add(1) <= status.voters().count() / 2 {
                tokio::time::sleep(POLL_RETRY_INTERVAL).await;
                continue;
            }
            // The voters take turns in the order of their Raft IDs, so that they do not split the
            // vote. If an earlier candidate has started an election, `is_obsolete` is true by the
            // time this node's turn comes.
            let rank = agreeing.iter().filter(|other| **other < local_id).count();
            tokio::time::sleep(ELECTION_STAGGER * u32::try_from(rank).unwrap_or(u32::MAX)).await;
            if !is_obsolete() && self.is_fit_to_lead() && status.is_voter() {
                tracing::info!(
                    old_leader,
                    "the leader's process has exited; starting an election"
                );
                let request = TransferLeaderRequest::new(vote, local_id, None);
                let _best_effort = self.replica.raft.handle_transfer_leader(request).await;
            }
            return;
        }
    }

    fn current_vote(&self) -> Vote {
        self.replica.raft.metrics().borrow_watched().vote
    }

    fn is_fit_to_lead(&self) -> bool {
        self.replica.health.check_in_service().is_ok()
            && !self.disk.has_less_space_than_quorum()
            && !self.clock.is_skewed()
    }
}
