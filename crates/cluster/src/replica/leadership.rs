//! Tracks the current leader and whether it is usable.
//!
//! Raft keeps reporting a leader that has crashed or lost its quorum until a new term begins. This
//! module combines Raft's view with the time of the last contact, so that requests fail quickly
//! instead of waiting for their deadlines.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use haltgate_store::Member;
use openraft::async_runtime::WatchReceiver as _;
use openraft::{Instant as _, ServerState};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::raft_config::{Metrics, RaftNode};

/// This node's knowledge of the leader.
pub(crate) struct Leadership {
    raft: RaftNode,
    /// The maximum election timeout.
    election_max: Duration,
    /// When the last append message from a leader arrived.
    last_contact: Mutex<Option<Instant>>,
    /// The latest term in which this node was the leader, and when that was first observed.
    elected: Mutex<Option<(u64, Instant)>>,
    /// When the leader became unreachable. `None` while it is reachable.
    leaderless_since: Mutex<Option<Instant>>,
    /// Whether this leader has stopped sending heartbeats to force an election.
    suspended: AtomicBool,
    /// Wakes the callers that are waiting for a commit when this node stops being the leader.
    leading: watch::Sender<LeaderState>,
}

/// The location of the leader, as far as this node knows.
pub(crate) enum Leader {
    /// This node is the leader.
    Local,
    /// This node is the leader, but it is suspended or has had no response from a quorum for longer
    /// than the election timeout.
    Isolated,
    /// The member with this Raft ID is the leader.
    Remote(u64, Member),
    /// There is no leader, or it is unresponsive.
    Unknown,
}

/// Whether this node is acting as the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaderState {
    /// This node is the leader and can reach a quorum.
    Active,
    /// See [`Leader::Isolated`].
    Isolated,
    /// This node is not the leader.
    Inactive,
}

impl Leadership {
    pub fn new(raft: RaftNode, election_max: Duration) -> Self {
        Self {
            raft,
            election_max,
            last_contact: Mutex::default(),
            elected: Mutex::default(),
            leaderless_since: Mutex::new(Some(Instant::now())),
            suspended: AtomicBool::new(false),
            leading: watch::Sender::new(LeaderState::Inactive),
        }
    }

    /// Returns the current leader and updates the state behind [`Self::is_leaderless`].
    pub fn leader(&self) -> Leader {
        let leader = self.leader_in(&self.raft.metrics().borrow_watched());
        match leader {
            Leader::Local if self.suspended.load(Ordering::SeqCst) => return Leader::Isolated,
            Leader::Local => self.mark_reachable(),
            Leader::Unknown => self.mark_unreachable(),
            Leader::Isolated | Leader::Remote(..) => {}
        }
        leader
    }

    /// Returns the leader according to `metrics`, without regard to suspension.
    pub fn leader_in(&self, metrics: &Metrics) -> Leader {
        let membership = metrics.membership_config.membership();
        if metrics.state == ServerState::Leader {
            // A newly elected leader has a quorum's votes, but no responses to its heartbeats yet.
            let unconfirmed_for = match metrics.last_quorum_acked {
                Some(acked) => acked.elapsed(),
                None => self.time_since_election(metrics.current_term),
            };
            let is_isolated = unconfirmed_for > self.election_max && membership.voter_ids().count() > 1;
            return match is_isolated {
                true => Leader::Isolated,
                false => Leader::Local,
            };
        }
        let is_recent = |contact: Instant| contact.elapsed() <= self.election_max * 2;
        let remote = metrics.current_leader.filter(|leader| *leader != metrics.id);
        match remote.and_then(|id| Some((id, membership.get_node(&id)?))) {
            Some((id, member)) if self.last_contact.lock().is_some_and(is_recent) => {
                Leader::Remote(id, member.clone())
            }
            Some(_) | None => Leader::Unknown,
        }
    }

    /// Returns the time since this node first noticed that it is the leader in `term`.
    fn time_since_election(&self, term: u64) -> Duration {
        let mut elected = self.elected.lock();
        match *elected {
            Some((elected_term, since)) if elected_term == term => since.elapsed(),
            Some(_) | None => {
                *elected = Some((term, Instant::now()));
                Duration::ZERO
            }
        }
    }

    /// Returns whether this node is the leader and is not isolated.
    pub fn is_leader(&self) -> bool {
        matches!(self.leader(), Leader::Local)
    }

    /// Records that an append message from a leader has arrived.
    pub fn record_contact(&self) {
        *self.last_contact.lock() = Some(Instant::now());
    }

    /// Stops or resumes this leader's heartbeats. Reads and proposals would also act as heartbeats,
    /// so a suspended leader counts as isolated and rejects them.
    pub fn set_suspended(&self, suspended: bool) {
        self.suspended.store(suspended, Ordering::SeqCst);
        self.raft.runtime_config().heartbeat(!suspended);
    }

    /// Publishes this node's state to the callers of [`Self::lost`].
    pub fn publish(&self, leading: LeaderState) {
        self.leading
            .send_if_modified(|current| std::mem::replace(current, leading) != leading);
    }

    /// Waits until this node is isolated or is no longer the leader.
    pub async fn lost(&self) -> LeaderState {
        let mut leading = self.leading.subscribe();
        let lost = leading.wait_for(|leading| *leading != LeaderState::Active).await;
        lost.map_or(LeaderState::Inactive, |leading| *leading)
    }

    /// Returns whether no leader has been reachable for two election timeouts. Requests then fail
    /// immediately instead of waiting for an election.
    pub fn is_leaderless(&self) -> bool {
        let since = *self.leaderless_since.lock();
        since.is_some_and(|since| since.elapsed() > self.election_max * 2)
    }

    /// Starts the timer behind `is_leaderless`, unless it is already running.
    pub fn mark_unreachable(&self) {
        self.leaderless_since.lock().get_or_insert_with(Instant::now);
    }

    /// Clears the timer behind `is_leaderless`.
    pub fn mark_reachable(&self) {
        *self.leaderless_since.lock() = None;
    }
}
