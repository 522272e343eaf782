//! Membership changes and state machine version activation, which run on the leader.
//!
//! Only one change runs at a time. Each change is recorded in the audit log before Raft performs
//! it, so the log shows who requested a change even if the change is interrupted. The `by`
//! parameter of each method identifies that requester.
//!
//! Adding or removing one voter takes one log entry, but replacing a voter takes two. In between, the
//! cluster is in joint consensus, in which a commit needs a majority of both the old and the new
//! voters. If the leader fails in that state, the next leader completes the change.
//!
//! A member's Raft ID belongs to its data directory, so a wiped node returns with a new one. The
//! leader queries other nodes with the `Hello` status RPC. `injected_bug!` is always false in
//! production. Tests use it to turn on a deliberate bug.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use haltgate_protocol::proto::haltgate::peer::v1 as peer;
use haltgate_state_machine::command::{ActivateVersion, Principal, RecordMembership};
use haltgate_state_machine::{Command, Refusal, Reply};
use haltgate_store::{Member, injected_bug};
use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use tokio::time::Instant;

use crate::audit_log::AuditLog;
use crate::error::{MemberError, Rejection, Unavailable};
use crate::health::leader_transfer::MAX_LAG_ENTRIES;
use crate::proposal::batcher::Priority;
use crate::proposal::submit::Submitter;
use crate::replica::Replica;
use crate::replica::leadership::Leader;
use crate::status::{MemberReport, MemberStatus};
use crate::transport::peer_client::{HELLO_TIMEOUT, MEMBERSHIP_RETRY_INTERVAL};

/// The timeout of one step of a change, such as electing a leader, applying an entry or committing
/// the previous change.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a new node may take to catch up, including a snapshot transfer. After that, the request
/// must be repeated.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(300);
/// How often the leader checks for an interrupted change.
const RECOVERY_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Whether to skip the safety checks when a voter is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Force {
    /// Remove the voter even if the remaining voters cannot form a quorum.
    Yes,
    /// Reject an unsafe removal.
    No,
}

/// Adds, promotes, removes and polls the members of the cluster.
#[expect(missing_debug_implementations, reason = "holds the Raft instance")]
pub struct Membership {
    replica: Arc<Replica>,
    submitter: Arc<Submitter>,
    audit_log: Arc<AuditLog>,
    /// Held for the duration of a change.
    change_lock: Arc<tokio::sync::Mutex<()>>,
}

impl Membership {
    pub(crate) fn new(
        replica: &Arc<Replica>,
        submitter: &Arc<Submitter>,
        audit_log: &Arc<AuditLog>,
    ) -> Arc<Self> {
        Arc::new(Self {
            replica: replica.clone(),
            submitter: submitter.clone(),
            audit_log: audit_log.clone(),
            change_lock: Arc::default(),
        })
    }

    /// Adds a learner, which replicates the log but does not vote, and waits until it has caught
    /// up.
    ///
    /// # Errors
    /// Fails if this node is not the leader, the new node is unreachable or unsuitable, or the
    /// change is not committed.
    pub async fn add_learner(&self, by: &Principal, raft_id: u64, member: Member) -> Result<(), MemberError> {
        let _lock = self.change_lock.lock().await;
        self.add_learner_locked(by, raft_id, member).await
    }

    /// Implements `add_learner`. The caller must hold `change_lock`.
    async fn add_learner_locked(
        &self,
        by: &Principal,
        raft_id: u64,
        member: Member,
    ) -> Result<(), MemberError> {
        // The node must adopt the cluster ID before it accepts log entries, and `true` asks it to.
        let deadline = Instant::now() + STEP_TIMEOUT;
        let hello = self.replica.peers.hello_until(&member, true, deadline).await?;
        if hello.raft_id != raft_id {
            return Err(MemberError::Rejected(Rejection::RaftIdMismatch {
                member,
                actual: hello.raft_id,
                expected: raft_id,
            }));
        }
        self.check_can_join(raft_id, &member, hello.applied_index, hello.machine_version)?;
        self.record(by, RecordMembership::adding(member.name.clone(), raft_id))
            .await?;
        // `false` tells openraft not to wait for the learner, because the next line does that.
        retry_while_in_progress(|| self.replica.raft.add_learner(raft_id, member.clone(), false)).await?;
        self.wait_until_caught_up(raft_id).await
    }

    /// Rejects a node that does not support the active state machine version or that has the log of
    /// a removed member.
    fn check_can_join(
        &self,
        raft_id: u64,
        member: &Member,
        last_log_index: u64,
        supported: u32,
    ) -> Result<(), Rejection> {
        check_version(member, supported, self.replica.progress().version)?;
        // A node that has a log but is not a member was removed. Its Raft ID is never reused,
        // because its votes and acknowledgments belong to a membership that no longer includes it.
        if last_log_index > 0 && self.replica.status().member(raft_id).is_none() {
            return Err(Rejection::RemovedLog(member.clone()));
        }
        Ok(())
    }

    /// Waits until a node has replicated all entries that this leader has now. A voter that lacks
    /// them cannot help to commit new entries.
    async fn wait_until_caught_up(&self, raft_id: u64) -> Result<(), MemberError> {
        let mut metrics = self.replica.raft.metrics();
        let target = metrics.borrow_watched().last_log_index;
        let waiting = async {
            loop {
                {
                    let metrics = metrics.borrow_watched();
                    let matched = metrics.replication.as_ref().and_then(|all| all.get(&raft_id));
                    if matched.is_some_and(|matched| matched.as_ref().map(|log_id| log_id.index) >= target) {
                        return Ok(());
                    }
                    if metrics.state != openraft::ServerState::Leader {
                        return Err(Unavailable::NoLeader);
                    }
                }
                let stopped = |_closed| Unavailable::Stopped("Raft stopped".to_owned());
                metrics.changed().await.map_err(stopped)?;
            }
        };
        let result = tokio::time::timeout(CATCH_UP_TIMEOUT, waiting).await;
        Ok(result.unwrap_or(Err(Unavailable::Deadline))?)
    }

    /// Promotes a learner to a voter once it has caught up. Does nothing if it is already a voter.
    ///
    /// # Errors
    /// Fails if this node is not the leader, the learner is unknown, the resulting voters could not
    /// form a quorum, or the change is not committed.
    pub async fn promote(&self, by: &Principal, raft_id: u64) -> Result<(), MemberError> {
        let _lock = self.change_lock.lock().await;
        if self.voter_ids().contains(&raft_id) && !self.replica.status().membership_changing {
            return Ok(());
        }
        if self.replica.status().member(raft_id).is_none() {
            return Err(MemberError::Unknown(format!("the node with Raft ID {raft_id}")));
        }
        self.wait_until_caught_up(raft_id).await?;
        let mut voters = self.voter_ids();
        voters.insert(raft_id);
        self.check_quorum(&voters).await?;
        let change = ChangeMembers::AddVoterIds(BTreeSet::from([raft_id]));
        self.change(by, change, RecordMembership::promoting(raft_id))
            .await
    }

    /// Removes a voter or a learner. The audit log records `reason`.
    ///
    /// # Errors
    /// Fails if this node is not the leader or the change is not committed. Unless the removal is
    /// forced, it also fails if only one voter would remain, if the remaining voters could not form
    /// a quorum, or if most of them lack part of the audit log.
    pub async fn remove(
        &self,
        by: &Principal,
        raft_id: u64,
        force: Force,
        reason: &str,
    ) -> Result<(), MemberError> {
        let _lock = self.change_lock.lock().await;
        self.finish_change_locked().await?;
        let removed = BTreeSet::from([raft_id]);
        let mut voters = self.voter_ids();
        let change = if voters.remove(&raft_id) {
            if force == Force::No {
                if voters.len() == 1 {
                    return Err(Rejection::SingleVoter.into());
                }
                self.check_quorum(&voters).await?;
                self.check_audit_log_survives(&voters, raft_id).await?;
            }
            ChangeMembers::RemoveVoters(removed)
        } else {
            ChangeMembers::RemoveNodes(removed)
        };
        let description = RecordMembership::removing(raft_id, force == Force::Yes, reason);
        self.change(by, change, description).await
    }

    /// Checks that `voters` could commit the next entry, which requires a majority of them to be
    /// both reachable and caught up.
    async fn check_quorum(&self, voters: &BTreeSet<u64>) -> Result<(), Rejection> {
        let status = self.replica.status();
        let is_voter = |member: &&MemberStatus| voters.contains(&member.raft_id);
        // Each check returns a description of the problem, or `None` if the voter is available.
        let checks = status.members.iter().filter(is_voter).map(async |known| {
            if known.raft_id == self.replica.raft_id() {
                return None;
            }
            let is_caught_up = known.matched.saturating_add(MAX_LAG_ENTRIES) >= status.last_log;
            match self.replica.peers.hello_member(known, HELLO_TIMEOUT).await {
                Some(_) if is_caught_up => None,
                Some(_) => Some(format!("node {} is still catching up", known.member.name)),
                None => Some(format!("node {} is unreachable", known.member.name)),
            }
        });
        let results = futures::future::join_all(checks).await;
        let problems: Vec<String> = results.into_iter().flatten().collect();
        let (voters, available) = (voters.len(), voters.len().saturating_sub(problems.len()));
        if available > voters / 2 {
            return Ok(());
        }
        Err(Rejection::NoQuorum {
            available,
            voters,
            problems: problems.join(", "),
        })
    }

    /// Checks that a majority of `voters` has the complete audit log, if the leaving node has it. A
    /// node that joined recently may still be fetching old entries.
    async fn check_audit_log_survives(&self, voters: &BTreeSet<u64>, leaving: u64) -> Result<(), Rejection> {
        let reports = self.poll(HELLO_TIMEOUT).await;
        let is_complete = |raft_id: &u64| {
            // `halt_epoch` (a counter of kill switch changes) is set only if the member responded.
            let mut responders = reports.iter().filter(|report| report.halt_epoch.is_some());
            responders.any(|report| report.raft_id == *raft_id && report.missing_entries == 0)
        };
        let (complete, voters) = (voters.iter().filter(|id| is_complete(id)).count(), voters.len());
        if complete > voters / 2 || !is_complete(&leaving) {
            return Ok(());
        }
        Err(Rejection::IncompleteAuditLog { complete, voters })
    }

    /// Handles the `Join` request of a node whose data directory was wiped. Such a node has the
    /// name of an existing member but a new Raft ID.
    ///
    /// A follower redirects the node to the leader. The leader responds immediately and replaces
    /// the old Raft ID in a background task.
    pub(crate) fn handle_join(
        self: &Arc<Self>,
        sender: &peer::Sender,
        request: &peer::JoinRequest,
    ) -> Result<peer::JoinResponse, MemberError> {
        let status = self.replica.status();
        match self.replica.leadership.leader() {
            Leader::Local => {}
            Leader::Remote(_, leader) => {
                return Ok(peer::JoinResponse {
                    cluster_id: self.replica.identity.cluster_id(),
                    leader_node: leader.name,
                    leader_peer_addr: leader.peer,
                });
            }
            Leader::Isolated | Leader::Unknown => return Err(Unavailable::NoLeader.into()),
        }
        let raft_id = sender.raft_id;
        let member = Member {
            name: sender.node.clone(),
            peer: request.peer_addr.clone(),
            client: request.grpc_addr.clone(),
            http: request.http_addr.clone(),
        };
        let id_if_same_name =
            |known: &MemberStatus| (known.member.name == member.name).then_some(known.raft_id);
        let mut old_ids: BTreeSet<u64> = status.members.iter().filter_map(id_if_same_name).collect();
        if old_ids.is_empty() {
            return Err(MemberError::Unknown(format!("node {}", member.name)));
        }
        self.check_can_join(raft_id, &member, request.last_log_index, request.machine_version)?;
        old_ids.remove(&raft_id);
        // If there is no old Raft ID, an operator has already added the node as a learner, and
        // there is nothing to replace. If another change holds the lock or the cluster is in joint
        // consensus, do nothing, because the node repeats its request.
        if !old_ids.is_empty()
            && !status.membership_changing
            && let Ok(lock) = self.change_lock.clone().try_lock_owned()
        {
            let membership = self.clone();
            tokio::spawn(async move {
                let node = member.name.clone();
                match membership.replace(raft_id, member, &old_ids).await {
                    Ok(()) => tracing::info!(node, raft_id, "a wiped node has rejoined the cluster"),
                    Err(error) => tracing::warn!(
                        node,
                        raft_id,
                        %error,
                        "a node that restarted with an empty data directory failed to rejoin; it will retry"
                    ),
                }
                drop(lock);
            });
        }
        Ok(peer::JoinResponse {
            cluster_id: self.replica.identity.cluster_id(),
            ..peer::JoinResponse::default()
        })
    }

    /// Adds a wiped node as a learner and, once it has caught up, swaps it for its old Raft IDs in
    /// a single change. It becomes a voter only if it was one before.
    async fn replace(
        &self,
        raft_id: u64,
        member: Member,
        old_ids: &BTreeSet<u64>,
    ) -> Result<(), MemberError> {
        // If two machines use the same certificate by mistake, the running member stays.
        for known in self.replica.status().members {
            if old_ids.contains(&known.raft_id)
                && self
                    .replica
                    .peers
                    .hello_member(&known, HELLO_TIMEOUT)
                    .await
                    .is_some()
            {
                return Err(Rejection::DuplicateName(known.member, known.raft_id).into());
            }
        }
        let by = Principal::cluster_wide(format!("node/{}", member.name));
        self.add_learner_locked(&by, raft_id, member).await?;
        let mut voters = self.voter_ids();
        let change = if voters.is_disjoint(old_ids) {
            ChangeMembers::RemoveNodes(old_ids.clone())
        } else {
            voters.retain(|id| !old_ids.contains(id));
            voters.insert(raft_id);
            ChangeMembers::ReplaceAllVoters(voters)
        };
        self.change(&by, change, format!("replace {old_ids:?} by {raft_id}"))
            .await
    }

    /// Completes interrupted changes while this node is the leader. A cluster must not stay in
    /// joint consensus, because every commit then needs a majority of both sets of voters.
    pub(crate) async fn run_recovery_loop(self: Arc<Self>) {
        while self.replica.is_running() {
            tokio::time::sleep(RECOVERY_POLL_INTERVAL).await;
            if self.replica.leadership.is_leader()
                && self.replica.status().membership_changing
                && !injected_bug!(JointStepLost)
                && let Err(error) = self.finish_change().await
            {
                tracing::warn!(%error, "failed to complete an interrupted membership change; retrying");
            }
        }
    }

    /// Completes a change that was left in joint consensus. Does nothing if a change is still
    /// running on this node.
    async fn finish_change(&self) -> Result<(), MemberError> {
        let Ok(_lock) = self.change_lock.try_lock() else {
            return Ok(());
        };
        self.finish_change_locked().await
    }

    /// Implements `finish_change`. The caller must hold `change_lock`.
    async fn finish_change_locked(&self) -> Result<(), MemberError> {
        if !self.replica.status().membership_changing {
            return Ok(());
        }
        let voters = self.voter_ids();
        let by = Principal::cluster_wide(format!("node/{}", self.replica.member().name));
        let description = format!("finish change to {voters:?}");
        tracing::warn!(?voters, "completing an interrupted membership change");
        let change = ChangeMembers::ReplaceAllVoters(voters);
        self.change(&by, change, description).await
    }

    /// Activates a newer state machine version after checking that every member supports it. The
    /// default is the newest version of this binary. Returns the version and the log index at which
    /// it took effect.
    ///
    /// # Errors
    /// Fails if a member is unreachable or does not support the version, or if the membership
    /// changes concurrently.
    pub async fn activate_version(
        &self,
        by: &Principal,
        version: Option<u32>,
    ) -> Result<(u32, u64), MemberError> {
        let _lock = self.change_lock.lock().await;
        let version = version.unwrap_or(self.replica.options.machine_version);
        let members = self.replica.status().members;
        let requests = members.iter().map(async |known| {
            if known.raft_id == self.replica.raft_id() {
                return Some(self.replica.options.machine_version);
            }
            let hello = self.replica.peers.hello_member(known, HELLO_TIMEOUT).await?;
            Some(hello.machine_version)
        });
        let responses = futures::future::join_all(requests).await;
        for (known, supported) in members.iter().zip(responses) {
            let Some(supported) = supported else {
                return Err(MemberError::Unreachable {
                    member: known.member.clone(),
                    reason: format!("cannot confirm that it supports state machine version {version}"),
                });
            };
            if !injected_bug!(VersionGateOff) {
                check_version(&known.member, supported, version)?;
            }
        }
        // The command lists the members that were checked, so that the state machine can reject it
        // if the membership has changed by the time it is applied.
        let mut members: Vec<u64> = members.iter().map(|known| known.raft_id).collect();
        members.sort_unstable();
        let activate = Command::ActivateVersion(ActivateVersion {
            by: by.clone(),
            version,
            members,
        });
        let reply = self.submitter.propose(activate, Priority::Urgent, STEP_TIMEOUT);
        match reply.await? {
            Reply::Done(position) => Ok((version, position.log_index)),
            Reply::Refused(refusal) => Err(Rejection::StateMachine(refusal).into()),
            other => Err(Rejection::UnexpectedReply(Box::new(other)).into()),
        }
    }

    /// Polls every member, including this node. The result also lists the members that did not
    /// respond within `timeout`.
    pub async fn poll(&self, timeout: Duration) -> Vec<MemberReport> {
        let poll_one = |known: MemberStatus| async move {
            let response = if known.raft_id == self.replica.raft_id() {
                Some((self.replica.progress().halt_epoch, self.audit_log.missing_count()))
            } else {
                let hello = self.replica.peers.hello_member(&known, timeout).await;
                hello.map(|hello| (hello.halt_epoch, hello.missing_entries))
            };
            MemberReport {
                raft_id: known.raft_id,
                member: known.member,
                halt_epoch: response.map(|(halt_epoch, _)| halt_epoch),
                missing_entries: response.map_or(0, |(_, missing)| missing),
            }
        };
        futures::future::join_all(self.replica.status().members.into_iter().map(poll_one)).await
    }

    fn voter_ids(&self) -> BTreeSet<u64> {
        let status = self.replica.status();
        status.voters().map(|voter| voter.raft_id).collect()
    }

    /// Records a change in the audit log and then has Raft perform it.
    async fn change(
        &self,
        by: &Principal,
        change: ChangeMembers<u64, Member>,
        description: String,
    ) -> Result<(), MemberError> {
        self.record(by, description).await?;
        // `false` removes a former voter completely instead of keeping it as a learner.
        retry_while_in_progress(|| self.replica.raft.change_membership(change.clone(), false)).await
    }

    /// Records a change in the audit log. The change must not proceed if this fails.
    async fn record(&self, by: &Principal, change: String) -> Result<(), MemberError> {
        let command = Command::RecordMembership(RecordMembership {
            by: by.clone(),
            change,
        });
        match propose_with_retry(&self.submitter, &command).await? {
            // A cluster that is still being bootstrapped has no audit log.
            Reply::Refused(refusal) if refusal != Refusal::NotInitialized => {
                Err(Rejection::StateMachine(refusal).into())
            }
            _ => Ok(()),
        }
    }
}

/// Rejects a node whose newest `supported` state machine version is older than `required`.
fn check_version(member: &Member, supported: u32, required: u32) -> Result<(), Rejection> {
    if supported >= required {
        return Ok(());
    }
    Err(Rejection::UnsupportedVersion {
        member: member.clone(),
        supported,
        required,
    })
}

/// Retries a Raft membership change until the previous one has been committed, because Raft accepts
/// only one at a time.
async fn retry_while_in_progress<T, F>(change: impl Fn() -> F) -> Result<(), MemberError>
where
    F: Future<Output = Result<T, RaftError<haltgate_store::Raft, ClientWriteError<haltgate_store::Raft>>>>,
{
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        match change().await {
            Ok(_) => return Ok(()),
            Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_),
            ))) if Instant::now() < deadline => tokio::time::sleep(MEMBERSHIP_RETRY_INTERVAL).await,
            Err(error) => return Err(Rejection::Raft(error.to_string()).into()),
        }
    }
}

/// Proposes a command and retries on any error. Immediately after a membership change, the leader
/// may not have reached a quorum of the new voters yet.
pub(crate) async fn propose_with_retry(
    submitter: &Submitter,
    command: &Command,
) -> Result<Reply, Unavailable> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        let reply = submitter.propose(command.clone(), Priority::Urgent, STEP_TIMEOUT);
        match reply.await {
            Ok(reply) => return Ok(reply),
            Err(unavailable) if Instant::now() > deadline => return Err(unavailable),
            Err(_) => tokio::time::sleep(MEMBERSHIP_RETRY_INTERVAL).await,
        }
    }
}
