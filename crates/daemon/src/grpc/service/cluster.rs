//! `Cluster`: members and their log.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::{BootstrapConfig, Force, MemberStatus, Role, Unavailable};
use machine::command::Principal;
use store::Member;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use wire::proto::haltgate::admin::v1 as proto;
use wire::{Code, RpcError, ValidationError, admin};

use crate::auth::admission::RequestContext;
use crate::auth::signing_cas;
use crate::grpc::service::Streamed;
use crate::identity::Identity;
use crate::identity::caller::Caller;
use crate::state::{ServerState, node_id};
use crate::tasks::readiness::warnings;

/// How long the members may take to say that they are there.
const ASK_NODE: Duration = Duration::from_millis(500);

pub async fn init(
    door: &Arc<ServerState>,
    ask: &RequestContext,
    message: proto::ClusterInitRequest,
) -> Result<proto::ClusterInitResponse, RpcError> {
    if let Identity::Node(id) = ask.identity
        && id != door.config.node.id
    {
        let why = "a node forms its own configuration's cluster only".to_owned();
        return Err(door.admission.refuse(ask, "role", why));
    }
    let members = wanted_members(door, &message)?;
    wire::request_id(&message.request_id)?;
    let is_formed = door.read_local(|view| machine::row::Read::chain(view))?.is_some();
    if is_formed {
        same_members(door, &members)?;
    } else {
        let founding = founding(door, ask.principal(), members)?;
        door.node
            // Who does not answer is told before the caller's time is up.
            .bootstrap(founding, ask.time_left() * 9 / 10)
            .await
            .map_err(|error| door.member_failure(&error))?;
    }
    Ok(proto::ClusterInitResponse {
        cluster_id: door.node.cluster_id(),
        members: listed(door).await,
        created: !is_formed,
    })
}

/// Those that the message names, else those of the configuration: all different, this node among them.
fn wanted_members(door: &ServerState, message: &proto::ClusterInitRequest) -> Result<Vec<Member>, RpcError> {
    let members = if message.members.is_empty() {
        door.config.members()
    } else {
        message
            .members
            .iter()
            .map(|member| named(member).map_err(|error| error.within("members")))
            .collect::<Result<Vec<_>, _>>()?
    };
    let own = &door.node.member().name;
    let names = names(&members);
    if names.len() != members.len() || !names.contains(own.as_str()) {
        let why = format!("must be different nodes, this one ({own}) among them");
        return Err(ValidationError::new("members", why).into());
    }
    Ok(members)
}

/// Forming a cluster again is no error where it is the same one.
fn same_members(door: &ServerState, members: &[Member]) -> Result<(), RpcError> {
    let known: Vec<Member> = door
        .node
        .status()
        .members
        .into_iter()
        .map(|known| known.member)
        .collect();
    if known.len() == members.len() && names(&known) == names(members) {
        return Ok(());
    }
    let what = "a cluster with other members exists already: nodes are added to it one by one";
    Err(RpcError::new(Code::FailedPrecondition, what))
}

fn names(members: &[Member]) -> BTreeSet<&str> {
    members.iter().map(|member| member.name.as_str()).collect()
}

pub async fn status(
    door: &Arc<ServerState>,
    _: &RequestContext,
    message: proto::ClusterStatusRequest,
) -> Result<proto::ClusterStatusResponse, RpcError> {
    let node = &door.node;
    let hash = if message.with_state_hash {
        let hash = node.reader().state_hash().await;
        Some(hash.map_err(|error| RpcError::new(Code::DaemonUnavailable, error.to_string()))?)
    } else {
        None
    };
    let members = listed(door).await;
    let chain = door.read_local(|view| machine::row::Read::chain(view))?;
    let (status, progress) = (node.status(), node.progress());
    let not_ready = door.readiness_failures();
    Ok(proto::ClusterStatusResponse {
        node_id: node_id(node.member()),
        raft_id: node.raft_id(),
        cluster_id: node.cluster_id(),
        role: role(&status).into(),
        leader_id: status.leader.as_ref().map_or(0, |(raft_id, _)| *raft_id),
        term: status.term,
        // Raft's own figures are up to a heartbeat old.
        last_log_index: status.last_log.max(progress.applied_index),
        applied_index: progress.applied_index,
        purged_index: status.purged,
        snapshot_index: status.snapshot,
        members,
        halt_epoch: progress.halt_epoch,
        chain_head: chain.as_ref().map(|chain| proto::ChainHead {
            sequence: chain.head.sequence,
            hash: chain.head.hash.to_vec(),
        }),
        state_hash: hash
            .as_ref()
            .map(|hash| hash.hash.as_bytes().to_vec())
            .unwrap_or_default(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        sealed_to: chain.map_or(0, |chain| chain.sealed_to),
        state_hash_index: hash.map_or(0, |hash| hash.applied_index),
        active_version: progress.version,
        newest_version: machine::VERSION,
        log_time_ahead_ms: node.log_time_ahead().nanos() / 1_000_000,
        membership_changing: status.membership_changing,
        warnings: warnings(door),
        ready: not_ready.is_empty(),
        not_ready,
    })
}

pub async fn members(
    door: &Arc<ServerState>,
    _: &RequestContext,
    _: proto::ClusterMembersRequest,
) -> Result<proto::ClusterMembersResponse, RpcError> {
    let members = listed(door).await;
    let status = door.node.status();
    Ok(proto::ClusterMembersResponse {
        members,
        leader_id: status.leader.map_or(0, |(raft_id, _)| raft_id),
        log_index: door.node.progress().applied_index,
    })
}

pub async fn add_learner(
    door: &Arc<ServerState>,
    ask: &RequestContext,
    message: proto::ClusterAddLearnerRequest,
) -> Result<proto::ClusterAddLearnerResponse, RpcError> {
    let member = message
        .member
        .ok_or_else(|| ValidationError::new("member", "is needed"))?;
    let raft_id = member.raft_id;
    let member = named(&member).map_err(|error| error.within("member"))?;
    known("raft_id", raft_id).map_err(|error| error.within("member"))?;
    wire::request_id(&message.request_id)?;
    leads(door)?;
    let by = ask.principal();
    let log_index = within(door, ask, Box::pin(door.node.add_learner(&by, raft_id, member))).await?;
    Ok(proto::ClusterAddLearnerResponse { log_index })
}

pub async fn promote(
    door: &Arc<ServerState>,
    ask: &RequestContext,
    message: proto::ClusterPromoteRequest,
) -> Result<proto::ClusterPromoteResponse, RpcError> {
    let raft_id = message.raft_id;
    known("raft_id", raft_id)?;
    wire::request_id(&message.request_id)?;
    leads(door)?;
    is_member(door, raft_id)?;
    let log_index = within(door, ask, Box::pin(door.node.promote(&ask.principal(), raft_id))).await?;
    Ok(proto::ClusterPromoteResponse { log_index })
}

pub async fn remove(
    door: &Arc<ServerState>,
    ask: &RequestContext,
    message: proto::ClusterRemoveRequest,
) -> Result<proto::ClusterRemoveResponse, RpcError> {
    let raft_id = message.raft_id;
    known("raft_id", raft_id)?;
    admin::justification(&message.justification)?;
    wire::request_id(&message.request_id)?;
    leads(door)?;
    is_member(door, raft_id)?;
    let force = if message.force { Force::Yes } else { Force::No };
    let by = ask.principal();
    let removed = door.node.remove(&by, raft_id, force, &message.justification);
    let log_index = within(door, ask, Box::pin(removed)).await?;
    Ok(proto::ClusterRemoveResponse { log_index })
}

pub async fn transfer_leader(
    door: &Arc<ServerState>,
    ask: &RequestContext,
    message: proto::ClusterTransferLeaderRequest,
) -> Result<proto::ClusterTransferLeaderResponse, RpcError> {
    let to = message.to_raft_id;
    wire::request_id(&message.request_id)?;
    leads(door)?;
    let to = (to != 0).then_some(to);
    let moved = door.node.transfer_leader(to, ask.time_left()).await;
    let leader_id = moved.map_err(|error| door.member_failure(&error))?;
    let term = door.node.status().term;
    Ok(proto::ClusterTransferLeaderResponse { leader_id, term })
}

pub async fn activate_version(
    door: &Arc<ServerState>,
    ask: &RequestContext,
    message: proto::ClusterActivateVersionRequest,
) -> Result<proto::ClusterActivateVersionResponse, RpcError> {
    let wanted = message.version;
    wire::request_id(&message.request_id)?;
    let wanted = (wanted != 0).then_some(wanted);
    let activated = door.node.activate_version(&ask.principal(), wanted).await;
    let (version, log_index) = activated.map_err(|error| door.member_failure(&error))?;
    Ok(proto::ClusterActivateVersionResponse { version, log_index })
}

pub async fn retire_key(
    door: &Arc<ServerState>,
    ask: &RequestContext,
    message: proto::ClusterRetireKeyRequest,
) -> Result<proto::ClusterRetireKeyResponse, RpcError> {
    let place = door
        .propose(ask, admin::retire_key(&message, ask.principal())?)
        .await?;
    Ok(proto::ClusterRetireKeyResponse {
        log_index: place.log_index,
    })
}

pub async fn snapshot(
    door: &Arc<ServerState>,
    ask: &RequestContext,
    message: proto::ClusterSnapshotRequest,
) -> Result<proto::ClusterSnapshotResponse, RpcError> {
    wire::request_id(&message.request_id)?;
    let applied = door.node.progress().applied_index;
    let begun = door.node.snapshot().await;
    begun.map_err(|error| door.unavailable(&error))?;
    let mut changed = door.node.changed();
    let built = changed.wait_for(|status| status.snapshot >= applied || status.stopped.is_some());
    match tokio::time::timeout(ask.time_left(), built).await {
        Ok(Ok(status)) if status.stopped.is_none() => Ok(proto::ClusterSnapshotResponse {
            snapshot_index: status.snapshot,
        }),
        Ok(_) => Err(door.unavailable(&Unavailable::Stopped("Raft ended".to_owned()))),
        Err(_elapsed) => Err(door.unavailable(&Unavailable::Deadline)),
    }
}

pub async fn backup(
    door: &Arc<ServerState>,
    ask: &RequestContext,
    message: proto::ClusterBackupRequest,
) -> Result<Streamed<proto::ClusterBackupResponse>, RpcError> {
    let chain = match message.local {
        true => door.read_local(|view| machine::row::Read::chain(view))?,
        false => door.read(ask, |view| machine::row::Read::chain(view)).await?,
    };
    chain.ok_or(machine::Refusal::NotInitialized)?;
    tracing::info!(by = ask.principal().name, message.local, "a backup is taken");
    let (door, caller) = (Arc::clone(door), Arc::clone(&ask.caller));
    let (sender, receiver) = mpsc::channel(1);
    // A large state takes longer to write down than anybody waits for the beginning of an answer.
    tokio::spawn(async move {
        if let Err(failure) = send_backup(&door, &caller, &sender).await {
            let _gone = sender.send(Err(door.status(failure))).await;
        }
    });
    Ok(Box::pin(ReceiverStream::new(receiver)))
}

async fn send_backup(
    door: &ServerState,
    caller: &Arc<Caller>,
    to: &mpsc::Sender<Result<proto::ClusterBackupResponse, Status>>,
) -> Result<(), RpcError> {
    let began = Instant::now();
    let built = door.node.backup().await;
    for data in built.map_err(|error| door.unavailable(&error))?.file() {
        door.admission.authenticate(caller)?;
        let data = data.map_err(|error| RpcError::new(Code::DaemonUnavailable, error.to_string()))?;
        if to.send(Ok(proto::ClusterBackupResponse { data })).await.is_err() {
            return Ok(());
        }
    }
    door.backed_up.send_replace(Some(began));
    Ok(())
}

/// The members, and which of them answer.
pub async fn listed(door: &ServerState) -> Vec<proto::Member> {
    let heard = door.node.hear(ASK_NODE).await;
    let status = door.node.status();
    let of = |raft_id| heard.iter().find(|node| node.raft_id == raft_id);
    let shown = |known: &MemberStatus| proto::Member {
        node_id: node_id(&known.member),
        raft_id: known.raft_id,
        grpc_addr: known.member.client.clone(),
        peer_addr: known.member.peer.clone(),
        http_addr: known.member.http.clone(),
        voter: known.voter,
        matched_index: known.matched,
        reachable: of(known.raft_id).is_some_and(|node| node.halt_epoch.is_some()),
        missing_entries: of(known.raft_id).map_or(0, |node| node.missing_entries),
    };
    let mut members: Vec<_> = status.members.iter().map(shown).collect();
    members.sort_by_key(|member| (member.node_id, member.raft_id));
    members
}

/// Members and authorities are the leader's to change: whoever asks another node is sent there.
pub fn leads(door: &ServerState) -> Result<(), RpcError> {
    if door.node.status().leads() {
        return Ok(());
    }
    Err(RpcError::new(
        Code::DaemonUnavailable,
        "this node does not lead: ask the leader",
    ))
}

fn is_member(door: &ServerState, raft_id: u64) -> Result<(), RpcError> {
    match door.node.status().member(raft_id) {
        Some(_) => Ok(()),
        None => Err(RpcError::new(
            Code::NotFound,
            format!("there is no member with the Raft id {raft_id}"),
        )),
    }
}

/// Waits for a change of membership, and gives the log index that this node has then.
async fn within(
    door: &ServerState,
    ask: &RequestContext,
    change: impl Future<Output = Result<(), cluster::MemberError>>,
) -> Result<u64, RpcError> {
    match tokio::time::timeout(ask.time_left(), change).await {
        Ok(Ok(())) => Ok(door.node.progress().applied_index),
        Ok(Err(error)) => Err(door.member_failure(&error)),
        Err(_elapsed) => Err(door.unavailable(&Unavailable::Deadline)),
    }
}

/// What a cluster of these members begins with, by this node's configuration.
pub fn founding(
    door: &ServerState,
    by: Principal,
    members: Vec<Member>,
) -> Result<BootstrapConfig, RpcError> {
    let default_guard = door
        .config
        .default_guard()
        .map_err(|error| RpcError::new(Code::FailedPrecondition, error.to_string()))?;
    let authorities =
        signing_cas::first(&door.config).map_err(|why| RpcError::new(Code::FailedPrecondition, why))?;
    Ok(BootstrapConfig {
        authorities: Some(authorities),
        by,
        members,
        default_guard,
        allow_unbudgeted_organizations: door.config.cluster.allow_unbudgeted_organizations,
    })
}

fn role(status: &cluster::Status) -> proto::NodeRole {
    match status.role {
        Role::Leader => proto::NodeRole::Leader,
        Role::Follower => proto::NodeRole::Follower,
        Role::Candidate => proto::NodeRole::Candidate,
        Role::Learner
            if status
                .members
                .iter()
                .any(|member| member.raft_id == status.raft_id) =>
        {
            proto::NodeRole::Learner
        }
        Role::Learner => proto::NodeRole::Pristine,
        Role::Stopped => proto::NodeRole::Unspecified,
    }
}

fn named(member: &proto::Member) -> Result<Member, ValidationError> {
    let id = u32::try_from(member.node_id).ok().filter(|id| *id > 0);
    let id = id.ok_or_else(|| ValidationError::new("node_id", "must be a configured node id"))?;
    for (field, address) in [("peer_addr", &member.peer_addr), ("grpc_addr", &member.grpc_addr)] {
        if address.is_empty() || address.len() > 256 {
            return Err(ValidationError::new(field, "must be host:port"));
        }
    }
    Ok(Member {
        name: id.to_string(),
        peer: member.peer_addr.clone(),
        client: member.grpc_addr.clone(),
        http: member.http_addr.clone(),
    })
}

fn known(field: &'static str, raft_id: u64) -> Result<(), ValidationError> {
    if raft_id == 0 {
        Err(ValidationError::new(field, "must be a Raft id"))
    } else {
        Ok(())
    }
}
