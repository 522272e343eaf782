//! Brings this node into a cluster, either by creating a new cluster or by rejoining an existing
//! one after its data directory was wiped.
//!
//! A node's Raft ID belongs to its data directory, so a wiped node returns with the same name and a
//! new Raft ID. Nodes learn each other's IDs and versions through the `Hello` status RPC.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use haltgate_protocol::proto::haltgate::peer::v1 as peer;
use haltgate_state_machine::command::{Init, Principal};
use haltgate_state_machine::{Command, Guard, Reply};
use haltgate_store::Member;
use tokio::time::Instant;

use crate::audit_signing_key::SigningKey;
use crate::error::{MemberError, Rejection, Unavailable};
use crate::membership::change::propose_with_retry;
use crate::proposal::submit::Submitter;
use crate::replica::Replica;
use crate::status::MemberStatus;
use crate::time::clock_and_entropy::Entropy;
use crate::transport::connection::TrafficClass;
use crate::transport::peer_client::{HELLO_TIMEOUT, MEMBERSHIP_RETRY_INTERVAL};

/// The initial members and settings of a new cluster.
#[derive(Debug, Clone)]
pub struct BootstrapConfig {
    /// The principal that the audit log records as the creator of the cluster.
    pub by: Principal,
    /// All initial members, including this node.
    pub members: Vec<Member>,
    /// The initial default guard, which contains the limits and rules that apply by default.
    pub default_guard: Guard,
    /// Whether organizations that have no budget may make calls.
    pub allow_unbudgeted_organizations: bool,
}

/// The result of an attempt to rejoin a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RejoinOutcome {
    /// This node is a member of the cluster.
    Member,
    /// No configured peer reported that it belongs to a cluster, so there is none to join.
    NoCluster,
}

/// Creates or rejoins a cluster.
pub(crate) struct Bootstrapper {
    pub replica: Arc<Replica>,
    pub submitter: Arc<Submitter>,
    pub key: Arc<SigningKey>,
    pub entropy: Arc<dyn Entropy>,
}

impl Bootstrapper {
    /// Creates a cluster from the members in `config`. This initializes Raft, and then commits the
    /// `Init` command, which starts the audit log.
    ///
    /// The members are contacted twice: first to check that all of them are reachable and belong to
    /// no other cluster, and then to give them the cluster ID.
    pub async fn bootstrap(&self, config: BootstrapConfig, timeout: Duration) -> Result<(), MemberError> {
        let deadline = Instant::now() + timeout;
        let (raft, local) = (&self.replica.raft, self.replica.member());
        let mut cluster_id = self.replica.identity.cluster_id();
        // The audit log exists once a cluster has been initialized.
        if self.replica.reader.chain()?.is_some() {
            return Err(MemberError::AlreadyInCluster {
                member: local.clone(),
                cluster: cluster_id,
            });
        }
        // A node that crashed during an earlier attempt continues with the ID that it had chosen.
        if cluster_id.is_empty() {
            cluster_id = self.new_cluster_id();
        }
        let others = || config.members.iter().filter(|member| member.name != local.name);
        let mut nodes = BTreeMap::from([(self.replica.raft_id(), local.clone())]);
        let mut version = self.replica.options.machine_version;
        for member in others() {
            // `false` only queries the member. In the second round, `true` makes it adopt the ID.
            let hello = self.replica.peers.hello_until(member, false, deadline).await?;
            if !hello.cluster_id.is_empty() && hello.cluster_id != cluster_id {
                return Err(MemberError::AlreadyInCluster {
                    member: member.clone(),
                    cluster: hello.cluster_id,
                });
            }
            version = version.min(hello.machine_version);
            nodes.insert(hello.raft_id, member.clone());
        }
        // The cluster starts with the newest state machine version that all members support.
        let version = version.max(haltgate_state_machine::version::OLDEST);
        self.replica.initial_version.store(version, Ordering::Relaxed);
        self.replica.identity.set_cluster_id(&cluster_id)?;
        for member in others() {
            self.replica.peers.hello_until(member, true, deadline).await?;
        }
        if !raft.is_initialized().await.map_err(Unavailable::raft_stopped)? {
            let initialized = raft.initialize(nodes).await;
            initialized.map_err(|error| Rejection::Raft(error.to_string()))?;
        }

        let init = Command::Init(Init {
            chain_id: cluster_id,
            by: config.by,
            default_guard: config.default_guard,
            allow_unbudgeted_organizations: config.allow_unbudgeted_organizations,
        });
        match propose_with_retry(&self.submitter, &init).await? {
            Reply::Refused(haltgate_state_machine::Refusal::AlreadyInitialized) | Reply::Done(_) => Ok(()),
            other => Err(Rejection::UnexpectedReply(Box::new(other)).into()),
        }
    }

    /// Implements [`Node::rejoin`](crate::Node::rejoin).
    ///
    /// This node repeatedly sends a `Join` request to every peer that belongs to a cluster. The
    /// leader then replaces this node's previous Raft ID with the new one in the background. The
    /// loop ends when the replicated membership shows that replacement.
    pub async fn rejoin(&self, configured: &[Member]) -> Result<RejoinOutcome, MemberError> {
        let (identity, raft_id) = (&self.replica.identity, self.replica.raft_id());
        let mut contacts = configured.to_vec();
        contacts.retain(|member| member.name != identity.member.name);
        loop {
            let status = self.replica.status();
            let is_previous_raft_id =
                |known: &MemberStatus| known.member.name == identity.member.name && known.raft_id != raft_id;
            if status.member(raft_id).is_some() && !status.members.iter().any(is_previous_raft_id) {
                return Ok(RejoinOutcome::Member);
            }
            if let Some(reason) = self.replica.status().stopped {
                return Err(Unavailable::Stopped(reason).into());
            }
            let mut found_cluster = false;
            for member in contacts.clone() {
                let Ok(hello) = self.replica.peers.hello(&member, HELLO_TIMEOUT).await else {
                    continue;
                };
                if hello.cluster_id.is_empty() {
                    continue;
                }
                found_cluster = true;
                match self.request_join(&member).await {
                    // The leader accepts the request, and a follower responds with the leader's
                    // name and address instead.
                    Ok(accepted) if accepted.leader_node.is_empty() => {
                        identity.set_cluster_id(&accepted.cluster_id)?
                    }
                    Ok(redirect) => {
                        if !contacts.iter().any(|member| member.name == redirect.leader_node) {
                            contacts.push(Member {
                                name: redirect.leader_node,
                                peer: redirect.leader_peer_addr,
                                ..Member::default()
                            });
                        }
                    }
                    Err(error) => tracing::info!(
                        peer = %member,
                        error = error.message(),
                        "failed to rejoin the cluster; retrying"
                    ),
                }
            }
            if !found_cluster && identity.cluster_id().is_empty() {
                return Ok(RejoinOutcome::NoCluster);
            }
            tokio::time::sleep(MEMBERSHIP_RETRY_INTERVAL).await;
        }
    }

    async fn request_join(&self, member: &Member) -> Result<peer::JoinResponse, tonic::Status> {
        let local = self.replica.member();
        let request = peer::JoinRequest {
            // The Raft ID of the recipient is unknown, which is written as 0.
            sender: self.replica.peers.sender(0),
            grpc_addr: local.client.clone(),
            peer_addr: local.peer.clone(),
            http_addr: local.http.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            last_log_index: self.replica.status().last_log,
            machine_version: self.replica.options.machine_version,
        };
        let mut client = self.replica.peers.client(member, TrafficClass::Urgent);
        match tokio::time::timeout(HELLO_TIMEOUT, client.join(request)).await {
            Ok(response) => response.map(tonic::Response::into_inner),
            Err(_elapsed) => Err(tonic::Status::deadline_exceeded("request timed out")),
        }
    }

    /// Generates a cluster ID that is derived from random bytes and this node's public signing key.
    /// An auditor who knows the cluster ID can therefore recognize the first key that may sign the
    /// audit log.
    fn new_cluster_id(&self) -> String {
        let mut bytes = [0; 8];
        self.entropy.fill(&mut bytes);
        haltgate_audit::crypto::signer::chain_id(&bytes, &self.key.signer().public())
    }
}
