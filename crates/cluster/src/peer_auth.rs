//! Authenticates and authorizes requests from other nodes.
//!
//! Every request names its sender, and that name must match the TLS certificate. Except for `Hello`
//! and `Join`, a request must also carry this node's cluster ID, be addressed to this node's Raft
//! ID and come from a member. These checks run before the payload is decoded.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use haltgate_protocol::proto::haltgate::peer::v1 as peer;
use haltgate_store::Member;
use tokio::time::Instant;
use tonic::Status;

use crate::replica::Replica;

/// The timeout for asking the known members whether an unknown sender is their leader. The sender's
/// message is not processed until they respond.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a confirmation is cached. This allows time for the new membership to arrive in the log,
/// possibly after a snapshot.
const CONFIRMATION_TTL: Duration = Duration::from_secs(30);

/// The authenticated node behind a request. The TLS layer adds it to the request's extensions.
#[derive(Clone)]
pub struct PeerIdentity {
    /// The node name in the certificate.
    pub(crate) name: String,
    /// Fails if the certificate has expired or been revoked since the connection was opened.
    pub(crate) revalidate: Arc<dyn Fn() -> Result<(), Status> + Send + Sync>,
}

impl PeerIdentity {
    /// Creates an identity from the node name in a certificate.
    ///
    /// `revalidate` must fail once the certificate has expired or been revoked. It is called for
    /// every message, because a stream can outlive the certificate that opened it.
    pub fn new(name: String, revalidate: impl Fn() -> Result<(), Status> + Send + Sync + 'static) -> Self {
        let revalidate = Arc::new(revalidate);
        Self { name, revalidate }
    }
}

impl fmt::Debug for PeerIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PeerIdentity").field(&self.name).finish()
    }
}

/// Checks that the certificate is valid and belongs to the node that the message names.
pub(crate) fn authenticate<'a>(
    identity: &Option<PeerIdentity>,
    sender: &'a Option<peer::Sender>,
) -> Result<&'a peer::Sender, Status> {
    let no_sender = || Status::invalid_argument("the message has no sender");
    let sender = sender.as_ref().ok_or_else(no_sender)?;
    let identity = identity.as_ref().ok_or_else(missing_certificate)?;
    (identity.revalidate)()?;
    if identity.name == sender.node {
        return Ok(sender);
    }
    Err(Status::permission_denied(format!(
        "the certificate belongs to node {}, but the message claims to be from node {}",
        identity.name, sender.node
    )))
}

pub(crate) fn missing_certificate() -> Status {
    Status::unauthenticated("a node certificate is required")
}

/// Decides whether the sender of a request is part of this node's cluster.
pub(crate) struct PeerAuthorizer {
    replica: Arc<Replica>,
    /// The names of the members listed in the configuration file.
    configured: BTreeSet<String>,
    /// The Raft ID and name of the last unknown leader that a member confirmed, and the time at
    /// which the confirmation expires.
    confirmed_leader: tokio::sync::Mutex<Option<((u64, String), Instant)>>,
}

impl PeerAuthorizer {
    pub fn new(replica: &Arc<Replica>, configured: &[Member]) -> Self {
        Self {
            replica: replica.clone(),
            configured: configured.iter().map(|member| member.name.clone()).collect(),
            confirmed_leader: tokio::sync::Mutex::default(),
        }
    }

    /// Accepts only a sender whose Raft ID and name are in this node's membership.
    ///
    /// A new member can still forward commands and reads, because it sends them to the leader,
    /// which always has the current membership.
    pub fn check_member(
        &self,
        identity: &Option<PeerIdentity>,
        sender: &Option<peer::Sender>,
    ) -> Result<(), Status> {
        let sender = self.check_destination(identity, sender)?;
        match self.replica.borrow_status().member(sender.raft_id) {
            Some(member) if member.name == sender.node => Ok(()),
            Some(_) | None => Err(Status::permission_denied(
                "the sender is not a member of this cluster",
            )),
        }
    }

    /// Accepts a sender of Raft messages.
    ///
    /// A node that was offline may have an outdated membership and must still accept the new
    /// leader's messages. It therefore also accepts nodes from the configuration file, and a leader
    /// that a known member confirms.
    pub async fn check_raft_peer(
        &self,
        identity: &Option<PeerIdentity>,
        sender: &Option<peer::Sender>,
    ) -> Result<(), Status> {
        let sender = self.check_destination(identity, sender)?;
        let is_allowed = match self.classify(sender) {
            SenderStatus::Known => true,
            SenderStatus::Conflicting => false,
            SenderStatus::Unknown => self.is_confirmed_leader(sender).await,
        };
        match is_allowed {
            true => Ok(()),
            false => Err(Status::permission_denied(
                "the sender is not a member of this cluster as far as this node knows",
            )),
        }
    }

    /// Authenticates the sender and checks that the message is for this cluster and this Raft ID.
    fn check_destination<'a>(
        &self,
        identity: &Option<PeerIdentity>,
        sender: &'a Option<peer::Sender>,
    ) -> Result<&'a peer::Sender, Status> {
        let sender = authenticate(identity, sender)?;
        let (cluster_id, raft_id) = (self.replica.identity.cluster_id(), self.replica.raft_id());
        if cluster_id.is_empty() || sender.cluster_id != cluster_id {
            return Err(wrong_cluster(sender, &cluster_id));
        }
        // Zero means that the sender does not know this node's Raft ID.
        if sender.to_raft_id != 0 && sender.to_raft_id != raft_id {
            return Err(Status::failed_precondition(format!(
                "the message is for Raft ID {}, but this node has Raft ID {raft_id}",
                sender.to_raft_id
            )));
        }
        Ok(sender)
    }

    fn classify(&self, sender: &peer::Sender) -> SenderStatus {
        let status = self.replica.borrow_status();
        let mut names = status.members.iter().map(|known| &known.member.name);
        match status.member(sender.raft_id) {
            Some(known) if known.name == sender.node => SenderStatus::Known,
            Some(_) => SenderStatus::Conflicting,
            // A node without a membership has no data to protect yet.
            None if status.members.is_empty() => SenderStatus::Known,
            // A wiped node returns with a new Raft ID, so the name is sufficient.
            None if self.configured.contains(&sender.node) || names.any(|name| *name == sender.node) => {
                SenderStatus::Known
            }
            None => SenderStatus::Unknown,
        }
    }

    /// Returns whether a known member reports the sender as its leader. Only one check runs at a
    /// time, so that messages from an unknown node cannot overload the members.
    async fn is_confirmed_leader(&self, sender: &peer::Sender) -> bool {
        let Ok(mut cached) = self.confirmed_leader.try_lock() else {
            return false;
        };
        let claimed = (sender.raft_id, sender.node.clone());
        if let Some((leader, expires)) = &*cached
            && *leader == claimed
            && Instant::now() < *expires
        {
            return true;
        }
        let others = self.replica.other_members();
        let requests = others
            .iter()
            .map(|other| self.replica.peers.hello(&other.member, CONFIRMATION_TIMEOUT));
        let responses = futures::future::join_all(requests).await;
        let is_confirmed = responses.into_iter().flatten().any(|hello| {
            hello.cluster_id == sender.cluster_id
                && hello.leader_id == sender.raft_id
                && hello.leader_node == sender.node
        });
        if is_confirmed {
            *cached = Some((claimed, Instant::now() + CONFIRMATION_TTL));
        }
        is_confirmed
    }
}

/// How the sender of a Raft message relates to this node's membership and configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SenderStatus {
    /// The sender is a member, or it has the name of a member or of a configured node.
    Known,
    /// The sender uses the Raft ID of a different member.
    Conflicting,
    /// Neither the membership nor the configuration mentions the sender.
    Unknown,
}

pub(crate) fn wrong_cluster(sender: &peer::Sender, local_cluster_id: &str) -> Status {
    Status::failed_precondition(format!(
        "the sender belongs to cluster {:?}, but this node belongs to cluster {local_cluster_id:?}",
        sender.cluster_id
    ))
}
