//! The local Raft replica, on which the other components are built.
//!
//! The replica holds the openraft instance and the applied state. It converts openraft's metrics
//! into a [`Status`] of plain values, so that most code does not depend on openraft's types.

pub(crate) mod health;
pub(crate) mod leadership;

use std::sync::Arc;
use std::sync::atomic::AtomicU32;

use haltgate_store::{Member, Progress, StateReader};
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use tokio::sync::watch;

use crate::raft_config::{Metrics, Options, RaftNode, target_voter_ids};
use crate::replica::health::NodeHealth;
use crate::replica::leadership::{Leader, Leadership};
use crate::status::{MemberStatus, Role, Status};
use crate::supervisor::Supervisor;
use crate::transport::local_identity::LocalIdentity;
use crate::transport::peer_client::Peers;

/// This node's Raft instance, applied state and view of the cluster.
pub(crate) struct Replica {
    pub raft: RaftNode,
    pub identity: LocalIdentity,
    pub options: Options,
    pub reader: StateReader,
    pub leadership: Leadership,
    pub health: NodeHealth,
    /// The connections to the other replicas.
    pub peers: Peers,
    /// The state machine version that this node proposes until the cluster has been initialized.
    pub initial_version: AtomicU32,
    status: watch::Receiver<Status>,
    /// The fatal error that the supervisor has reported, if any.
    failure: watch::Receiver<Option<String>>,
}

impl Replica {
    /// Creates the replica and spawns the task that keeps its status current.
    pub fn start(
        raft: RaftNode,
        peers: Peers,
        options: Options,
        reader: StateReader,
        supervisor: &Supervisor,
    ) -> Arc<Self> {
        let (publisher, status) = watch::channel(Status {
            raft_id: peers.identity.raft_id,
            ..Status::default()
        });
        let replica = Arc::new(Self {
            leadership: Leadership::new(raft.clone(), options.election_max),
            raft,
            identity: peers.identity.clone(),
            peers,
            health: NodeHealth::default(),
            initial_version: AtomicU32::new(haltgate_state_machine::VERSION),
            options,
            reader,
            status,
            failure: supervisor.watch_failure(),
        });
        supervisor.spawn("the status watcher", replica.clone().publish_status(publisher));
        replica
    }

    pub fn raft_id(&self) -> u64 {
        self.identity.raft_id
    }

    pub fn member(&self) -> &Member {
        &self.identity.member
    }

    pub fn progress(&self) -> Progress {
        *self.reader.progress().borrow()
    }

    pub fn status(&self) -> Status {
        self.status.borrow().clone()
    }

    /// Borrows the status without copying it. Updates block until the guard is dropped.
    pub fn borrow_status(&self) -> watch::Ref<'_, Status> {
        self.status.borrow()
    }

    pub fn watch_status(&self) -> watch::Receiver<Status> {
        self.status.clone()
    }

    /// Returns all voters and learners except this node.
    pub fn other_members(&self) -> Vec<MemberStatus> {
        let mut members = self.status().members;
        members.retain(|member| member.raft_id != self.raft_id());
        members
    }

    /// Returns whether a current member has placed a legal hold on the audit log.
    pub fn has_legal_hold(&self) -> Result<bool, haltgate_store::StoreError> {
        let (holds, members) = (self.reader.retention()?.legal_holds, self.status().members);
        Ok(members.iter().any(|known| holds.contains(&known.member.name)))
    }

    /// Returns the reason why the node has stopped, or `None` if it is running.
    pub fn stop_reason(&self) -> Option<String> {
        let failure = self.failure.borrow().clone();
        failure.or_else(|| self.status.borrow().stopped.clone())
    }

    pub fn is_running(&self) -> bool {
        self.stop_reason().is_none()
    }

    /// Waits until Raft stops or a supervised task fails, and returns the reason.
    pub async fn stopped(&self) -> String {
        let (mut status, mut failure) = (self.status.clone(), self.failure.clone());
        let reason = tokio::select! {
            status = status.wait_for(|status| status.stopped.is_some()) => {
                status.ok().and_then(|status| status.stopped.clone())
            }
            failure = failure.wait_for(Option::is_some) => failure.ok().and_then(|reason| reason.clone()),
        };
        reason.unwrap_or_else(|| "the status watcher exited".to_owned())
    }

    /// Publishes the status until Raft stops.
    ///
    /// Changes of leadership and membership are published immediately. Log indexes change with
    /// every entry, so they are published only once per heartbeat interval.
    async fn publish_status(self: Arc<Self>, publisher: watch::Sender<Status>) {
        let mut metrics = self.raft.metrics();
        loop {
            let (status, published_fields) = {
                let metrics = metrics.borrow_watched();
                (self.status_from(&metrics), urgent_fields(&metrics))
            };
            let stopped = status.stopped.is_some();
            publisher.send_if_modified(|current| {
                let modified = *current != status;
                *current = status;
                modified
            });
            if stopped {
                return;
            }
            // This returns `true` when an urgent field has changed, and `false` if Raft has
            // stopped.
            let changed = async {
                while urgent_fields(&metrics.borrow_watched()) == published_fields {
                    if metrics.changed().await.is_err() {
                        return false;
                    }
                }
                true
            };
            // The timeout also detects an unresponsive leader, which causes no change in the
            // metrics.
            let is_running = tokio::time::timeout(self.options.heartbeat, changed).await;
            if !is_running.unwrap_or(true) {
                publisher.send_modify(|status| {
                    status.stopped.get_or_insert_with(|| "Raft stopped".to_owned());
                });
                return;
            }
        }
    }

    fn status_from(&self, metrics: &Metrics) -> Status {
        let membership = metrics.membership_config.membership();
        let voters = target_voter_ids(metrics);
        let index = |log_id: &Option<haltgate_store::LogId>| log_id.as_ref().map_or(0, |log_id| log_id.index);
        let matched = |id: u64| {
            let replicated = metrics.replication.as_ref().and_then(|all| all.get(&id));
            replicated.map_or(0, index)
        };
        let leader = match self.leadership.leader_in(metrics) {
            Leader::Local => membership
                .get_node(&metrics.id)
                .map(|member| (metrics.id, member.clone())),
            Leader::Remote(id, member) => Some((id, member)),
            Leader::Isolated | Leader::Unknown => None,
        };
        let cluster_id = self.identity.cluster_id();
        Status {
            raft_id: metrics.id,
            cluster_id: (!cluster_id.is_empty()).then_some(cluster_id),
            role: match metrics.state {
                ServerState::Learner => Role::Learner,
                ServerState::Follower => Role::Follower,
                ServerState::Candidate => Role::Candidate,
                ServerState::Leader => Role::Leader,
                ServerState::Shutdown => Role::Stopped,
            },
            term: metrics.current_term,
            leader,
            members: membership
                .nodes()
                .map(|(id, member)| MemberStatus {
                    raft_id: *id,
                    member: member.clone(),
                    voter: voters.contains(id),
                    matched: matched(*id),
                })
                .collect(),
            membership_changing: membership.get_joint_config().len() > 1,
            last_log: metrics.last_log_index.unwrap_or(0),
            committed: index(&metrics.local_committed),
            applied: index(&metrics.last_applied),
            snapshot: index(&metrics.snapshot),
            purged: index(&metrics.purged),
            stopped: match (&metrics.running_state, metrics.state) {
                (Err(fatal), _) => Some(fatal.to_string()),
                (Ok(()), ServerState::Shutdown) => Some("shut down".to_owned()),
                (Ok(()), _) => None,
            },
        }
    }
}

/// Returns the metrics whose changes must be published immediately.
fn urgent_fields(metrics: &Metrics) -> impl PartialEq + use<> {
    (
        metrics.state,
        metrics.vote,
        metrics.current_leader,
        *metrics.membership_config.log_id(),
        metrics.running_state.is_err(),
    )
}
