//! A node's door for its peers. What comes in is checked before it is looked at: which cluster, which copy
//! of the log it is meant for, and whether the certificate is the one of the node that is named.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use decision::{ApprovalId, OrganizationId};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, Stream, StreamExt as _, stream};
use machine::{Command, Reply};
use openraft::raft::{AppendEntriesRequest, VoteResponse};
use prost::Message as _;
use prost::bytes::Bytes;
use store::{Chunk, Gap, Member, ParamsKind, Raft, Snapshot, SnapshotInfo};
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};
use wire::proto::haltgate::peer::v1 as peer;
use wire::proto::haltgate::peer::v1::peer_server::Peer;

use crate::drill_probe::is_probe;
use crate::error::{ProposeError, Unavailable};
use crate::health::disk_space;
use crate::health::fast_failover::ATTENDED;
use crate::health::state::SnapshotState;
use crate::node::Node;
use crate::proposal::batcher::Priority;
use crate::proposal::submit::may_be_forwarded;
use crate::proposal::trace;
use crate::status::MemberStatus;
use crate::tasks::audit_archiver;
use crate::transport::raft_client::{CHUNK, SnapshotHeader, decode, encode};

/// The peer that called, as the TLS layer knows it: it puts this into the request.
#[derive(Clone)]
pub struct PeerIdentity {
    /// In its certificate.
    name: String,
    /// A stream outlives the request that opened it, and may outlive the trust in who sends it.
    counts: Arc<dyn Fn() -> Result<(), Status> + Send + Sync>,
}

impl PeerIdentity {
    /// The name in a certificate, and whether that still counts, asked for each message.
    pub fn new(name: String, counts: impl Fn() -> Result<(), Status> + Send + Sync + 'static) -> Self {
        let counts = Arc::new(counts);
        Self { name, counts }
    }
}

impl fmt::Debug for PeerIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PeerIdentity").field(&self.name).finish()
    }
}

/// The sender of Raft's messages as this node knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SenderStatus {
    Known,
    /// It uses the Raft id of another member.
    Another,
    Unknown,
}

impl SenderStatus {
    /// By name, where the id is new: a wiped node comes back under one.
    fn of(node: &Node, sender: &peer::Sender) -> Self {
        let status = node.0.status.borrow();
        let named = |known: &MemberStatus| known.member.name == sender.node;
        match status.member(sender.raft_id) {
            Some(known) if known.name == sender.node => Self::Known,
            Some(_) => Self::Another,
            None if status.members.is_empty() => Self::Known,
            None if node.lists(&sender.node) || status.members.iter().any(named) => Self::Known,
            None => Self::Unknown,
        }
    }
}

/// How long a member may take to say who leads; the message waits for it.
const VOUCH: Duration = Duration::from_millis(500);
/// How long its word holds: until the log has brought the membership, a snapshot before it.
const VOUCHED: Duration = Duration::from_secs(30);

/// The gRPC service of the peer port.
#[derive(Clone, Debug)]
pub struct PeerService {
    node: Node,
}

impl PeerService {
    pub(crate) fn new(node: Node) -> Self {
        Self { node }
    }

    /// Refuses what is not from a member of this cluster, or not for this copy of its log.
    fn admit(&self, identity: Option<&PeerIdentity>, sender: Option<&peer::Sender>) -> Result<(), Status> {
        let sender = self.identify(identity, sender)?;
        let own = self.node.cluster_id();
        if own.is_empty() || sender.cluster_id != own {
            return Err(Status::failed_precondition(format!(
                "cluster {:?} is not the cluster of this node, {own:?}",
                sender.cluster_id
            )));
        }
        if sender.to_raft_id != 0 && sender.to_raft_id != self.node.raft_id() {
            return Err(Status::failed_precondition(format!(
                "this is raft id {}, the message is for {}",
                self.node.raft_id(),
                sender.to_raft_id
            )));
        }
        Ok(())
    }

    /// As `admit`, and from a member as this node knows them. Commands and reads go to the leader, who knows.
    fn admit_member(
        &self,
        identity: Option<&PeerIdentity>,
        sender: Option<&peer::Sender>,
    ) -> Result<(), Status> {
        self.admit(identity, sender)?;
        match sender {
            Some(sender) if self.node.knows(sender.raft_id, &sender.node) => Ok(()),
            Some(_) | None => Err(Status::permission_denied(
                "the sender is not a member of this cluster",
            )),
        }
    }

    /// As `admit`, for Raft's own messages. A member that was away may hear of a new leader first by its messages: it
    /// takes them from whoever the configuration lists, and from the leader that a member it knows follows. A node
    /// that knows no members yet has nothing to lose.
    async fn admit_raft(
        &self,
        identity: Option<&PeerIdentity>,
        sender: Option<&peer::Sender>,
    ) -> Result<(), Status> {
        self.admit(identity, sender)?;
        let sender = sender.ok_or_else(|| Status::invalid_argument("no sender"))?;
        let admitted = match SenderStatus::of(&self.node, sender) {
            SenderStatus::Known => true,
            SenderStatus::Another => false,
            SenderStatus::Unknown => self.is_vouched_for(sender).await,
        };
        match admitted {
            true => Ok(()),
            false => Err(Status::permission_denied(
                "the sender is not a member of this cluster as far as this node knows",
            )),
        }
    }

    /// Whether a member that this node knows says that the sender leads. One question at a time: a stranger's
    /// messages keep nobody busy.
    async fn is_vouched_for(&self, sender: &peer::Sender) -> bool {
        let Ok(mut vouched) = self.node.vouched().0.try_lock() else {
            return false;
        };
        let named = (sender.raft_id, sender.node.clone());
        if let Some((whom, until)) = &*vouched
            && *whom == named
            && Instant::now() < *until
        {
            return true;
        }
        let members = self.node.status().members;
        let asking = members
            .iter()
            .filter(|known| known.raft_id != self.node.raft_id())
            .map(|known| self.node.ask(&known.member, VOUCH));
        let leads = futures::future::join_all(asking)
            .await
            .into_iter()
            .flatten()
            .any(|hello| {
                hello.cluster_id == sender.cluster_id
                    && hello.leader_id == sender.raft_id
                    && hello.leader_node == sender.node
            });
        if leads {
            *vouched = Some((named, Instant::now() + VOUCHED));
        }
        leads
    }

    /// Takes in entries, or that some are committed.
    async fn append(
        &self,
        identity: Option<&PeerIdentity>,
        sender: Option<&peer::Sender>,
        payload: &[u8],
    ) -> Result<Bytes, Status> {
        self.admit_raft(identity, sender).await?;
        let rpc: AppendEntriesRequest<Raft> = decode(payload).map_err(malformed)?;
        if !rpc.entries.is_empty() && self.node.leaves_entries_to_others() {
            return Err(Status::resource_exhausted("this node's disk is full"));
        }
        let answer = self.node.raft().append_entries(rpc).await.map_err(ended)?;
        self.node.leader_heard().now();
        encode(&answer).map_err(malformed)
    }

    /// Has another node's command decided here. Who vouches is whose certificate it is, not what the message says.
    async fn decide(
        &self,
        authenticated_by_node: String,
        command: &[u8],
        urgency: Priority,
        deadline_ms: u32,
    ) -> Result<peer::ForwardResponse, minicbor::decode::Error> {
        let bytes = command.len();
        let command = minicbor::decode(command)?;
        let decided = match may_be_forwarded(&command, &authenticated_by_node, self.node.progress().version) {
            Err(refusal) => Ok(Reply::Refused(refusal)),
            Ok(()) => {
                let within = Duration::from_millis(u64::from(deadline_ms));
                let deciding = self.node.propose_for(authenticated_by_node, command, bytes, urgency);
                let decided = tokio::time::timeout(within, deciding).await;
                decided.unwrap_or(Err(ProposeError::Unavailable(Unavailable::Deadline)))
            }
        };
        let outcome = match decided {
            Ok(reply) => peer::forward_response::Outcome::Reply(machine::row::bytes(&reply).into()),
            Err(lost) => peer::forward_response::Outcome::Unavailable(lost.to_wire().into()),
        };
        Ok(peer::ForwardResponse {
            outcome: Some(outcome),
        })
    }

    /// The certificate names the node that the message names.
    fn identify<'s>(
        &self,
        identity: Option<&PeerIdentity>,
        sender: Option<&'s peer::Sender>,
    ) -> Result<&'s peer::Sender, Status> {
        let sender = sender.ok_or_else(|| Status::invalid_argument("no sender"))?;
        let identity = identity.ok_or_else(|| Status::unauthenticated("no node certificate"))?;
        (identity.counts)()?;
        if identity.name == sender.node {
            return Ok(sender);
        }
        Err(Status::permission_denied(format!(
            "the certificate is node {}'s, the message says {}",
            identity.name, sender.node
        )))
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    async fn hello(
        &self,
        request: Request<peer::HelloRequest>,
    ) -> Result<Response<peer::HelloResponse>, Status> {
        let identity = request.extensions().get::<PeerIdentity>().cloned();
        let hello = request.into_inner();
        let sender = self.identify(identity.as_ref(), hello.sender.as_ref())?;
        if hello.bootstrap && !sender.cluster_id.is_empty() {
            self.node
                .adopt(&sender.cluster_id)
                .map_err(|error| Status::failed_precondition(error.to_string()))?;
        }
        let status = self.node.status();
        let knows_sender = status.member(sender.raft_id).is_some();
        let progress = self.node.progress();
        let digest = |index| {
            let digest = self.node.reader().digest_at(index);
            digest.map_or_else(Default::default, |digest| digest.to_vec().into())
        };
        let uncommitted = self.node.standing().uncommitted_for();
        let member = self.node.member();
        let (leader_id, leader_node) = status
            .leader
            .map_or((0, String::new()), |(id, leader)| (id, leader.name));
        Ok(Response::new(peer::HelloResponse {
            cluster_id: self.node.cluster_id(),
            raft_id: self.node.raft_id(),
            node: member.name.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            leader_id,
            term: status.term,
            grpc_addr: member.client.clone(),
            peer_addr: member.peer.clone(),
            http_addr: member.http.clone(),
            halt_epoch: progress.halt_epoch,
            applied_index: progress.applied_index,
            leader_node,
            clock_ns: self.node.clocks().own().nanos(),
            knows_sender,
            digest: digest(progress.applied_index),
            sender_applied_index: hello.applied_index,
            digest_at_sender_index: digest(hello.applied_index),
            missing_entries: self.node.missing_entries(),
            uncommitted_ms: u64::try_from(uncommitted.as_millis()).unwrap_or(u64::MAX),
            wants_snapshot: self.node.standing().building() >= SnapshotState::Wanted,
            machine_version: self.node.options().machine_version,
            builds_snapshot: self.node.standing().building() == SnapshotState::UnderWay,
            disk_pressure: disk_space::to_wire(self.node.disk_space().disk_pressure).into(),
            leader_ended_in_term: self.node.standing().ended_term(),
        }))
    }

    async fn append_entries(
        &self,
        request: Request<peer::AppendEntriesRequest>,
    ) -> Result<Response<peer::AppendEntriesResponse>, Status> {
        let identity = request.extensions().get::<PeerIdentity>().cloned();
        let message = request.into_inner();
        let payload = self.append(identity.as_ref(), message.sender.as_ref(), &message.payload);
        Ok(Response::new(peer::AppendEntriesResponse {
            payload: payload.await?,
        }))
    }

    type ReplicateStream = Pin<Box<dyn Stream<Item = Result<peer::ReplicateResponse, Status>> + Send>>;

    async fn replicate(
        &self,
        request: Request<Streaming<peer::ReplicateRequest>>,
    ) -> Result<Response<Self::ReplicateStream>, Status> {
        let identity = request.extensions().get::<PeerIdentity>().cloned();
        let state = (self.clone(), identity, request.into_inner());
        let answers = stream::try_unfold(state, async |(door, identity, mut messages)| {
            let Some(message) = messages.message().await? else {
                return Ok(None);
            };
            let payload = door.append(identity.as_ref(), message.sender.as_ref(), &message.payload);
            let answer = peer::ReplicateResponse {
                payload: payload.await?,
            };
            Ok(Some((answer, (door, identity, messages))))
        });
        Ok(Response::new(Box::pin(answers)))
    }

    async fn vote(
        &self,
        request: Request<peer::VoteRequest>,
    ) -> Result<Response<peer::VoteResponse>, Status> {
        let identity = request.extensions().get::<PeerIdentity>().cloned();
        let message = request.into_inner();
        self.admit_raft(identity.as_ref(), message.sender.as_ref())
            .await?;
        let rpc = decode(&message.payload).map_err(malformed)?;
        let raft = self.node.raft();
        let answer: VoteResponse<Raft> = match message.pre_vote {
            true => raft.pre_vote(rpc).await.map_err(ended)?,
            false => raft.vote(rpc).await.map_err(ended)?,
        };
        Ok(Response::new(peer::VoteResponse {
            payload: encode(&answer).map_err(malformed)?,
        }))
    }

    async fn transfer_leader(
        &self,
        request: Request<peer::TransferLeaderRequest>,
    ) -> Result<Response<peer::TransferLeaderResponse>, Status> {
        let identity = request.extensions().get::<PeerIdentity>().cloned();
        let message = request.into_inner();
        self.admit_raft(identity.as_ref(), message.sender.as_ref())
            .await?;
        let rpc = decode(&message.payload).map_err(malformed)?;
        let answer = self
            .node
            .raft()
            .handle_transfer_leader(rpc)
            .await
            .map_err(ended)?;
        Ok(Response::new(peer::TransferLeaderResponse {
            payload: encode(&answer).map_err(malformed)?,
        }))
    }

    type WatchLeaderStream = Pin<Box<dyn Stream<Item = Result<peer::WatchLeaderResponse, Status>> + Send>>;

    async fn watch_leader(
        &self,
        request: Request<peer::WatchLeaderRequest>,
    ) -> Result<Response<Self::WatchLeaderStream>, Status> {
        let identity = request.extensions().get::<PeerIdentity>().cloned();
        self.admit_member(identity.as_ref(), request.into_inner().sender.as_ref())?;
        let over = stream::once(tokio::time::sleep(ATTENDED));
        Ok(Response::new(Box::pin(over.filter_map(|()| async { None }))))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<peer::InstallSnapshotRequest>>,
    ) -> Result<Response<peer::InstallSnapshotResponse>, Status> {
        use peer::install_snapshot_request::Part;
        let identity = request.extensions().get::<PeerIdentity>().cloned();
        let mut parts = request.into_inner();
        let first = parts
            .next()
            .await
            .ok_or_else(|| Status::invalid_argument("an empty stream"))??;
        self.admit_raft(identity.as_ref(), first.sender.as_ref()).await?;
        let Some(Part::Header(header)) = first.part else {
            return Err(Status::invalid_argument("a snapshot begins with its header"));
        };
        let header: SnapshotHeader = decode(&header).map_err(malformed)?;
        let info = SnapshotInfo::decode(&header.info).map_err(malformed)?;
        let meta = info.meta();
        let mut receiving = self.node.snapshots().receive(info).map_err(storage)?;
        let silent = |_elapsed| Status::deadline_exceeded("no chunk came");
        // Whatever ends it, the next transfer goes on from there.
        while let Some(part) = tokio::time::timeout(CHUNK, parts.next()).await.map_err(silent)? {
            let Some(Part::Chunk(chunk)) = part?.part else {
                return Err(Status::invalid_argument("a chunk was expected"));
            };
            let sha256 = <[u8; 32]>::try_from(&chunk.sha256[..]).map_err(malformed)?;
            let chunk = Chunk {
                number: chunk.number,
                sha256,
                bytes: chunk.data.into(),
            };
            receiving.chunk(chunk).map_err(storage)?;
        }
        // Whoever began it may have been cut off meanwhile.
        self.admit_raft(identity.as_ref(), first.sender.as_ref()).await?;
        let snapshot = Snapshot {
            meta,
            snapshot: receiving.finish().await.map_err(storage)?,
        };
        let answer = self
            .node
            .raft()
            .install_full_snapshot(header.vote, snapshot)
            .await
            .map_err(ended)?;
        Ok(Response::new(peer::InstallSnapshotResponse {
            payload: encode(&answer).map_err(malformed)?,
        }))
    }

    async fn snapshot_progress(
        &self,
        request: Request<peer::SnapshotProgressRequest>,
    ) -> Result<Response<peer::SnapshotProgressResponse>, Status> {
        let identity = request.extensions().get::<PeerIdentity>().cloned();
        let message = request.into_inner();
        self.admit_raft(identity.as_ref(), message.sender.as_ref())
            .await?;
        let info = SnapshotInfo::decode(&message.info).map_err(malformed)?;
        Ok(Response::new(peer::SnapshotProgressResponse {
            next_chunk: self.node.snapshots().received(&info),
        }))
    }

    async fn forward(
        &self,
        request: Request<peer::ForwardRequest>,
    ) -> Result<Response<peer::ForwardResponse>, Status> {
        let identity = request.extensions().get::<PeerIdentity>().cloned();
        let message = request.into_inner();
        self.admit_member(identity.as_ref(), message.sender.as_ref())?;
        let node = identity.map_or_else(String::new, |identity| identity.name);
        let urgency = if message.urgent {
            Priority::Urgent
        } else {
            Priority::Call
        };
        let deciding = self.decide(node, &message.command, urgency, message.deadline_ms);
        let decided = trace::continued(message.traceparent, "propose", deciding);
        Ok(Response::new(decided.await.map_err(malformed)?))
    }

    type ForwardCallsStream = Pin<Box<dyn Stream<Item = Result<peer::ForwardCallsResponse, Status>> + Send>>;

    async fn forward_calls(
        &self,
        request: Request<Streaming<peer::ForwardCallsRequest>>,
    ) -> Result<Response<Self::ForwardCallsStream>, Status> {
        let identity = request.extensions().get::<PeerIdentity>().cloned();
        let identity = identity.ok_or_else(|| Status::unauthenticated("no node certificate"))?;
        let answers = answers(self.clone(), identity, request.into_inner());
        Ok(Response::new(Box::pin(answers)))
    }

    async fn probe(
        &self,
        request: Request<peer::ProbeRequest>,
    ) -> Result<Response<peer::ProbeResponse>, Status> {
        let identity = request.extensions().get::<PeerIdentity>().cloned();
        let message = request.into_inner();
        self.admit_member(identity.as_ref(), message.sender.as_ref())?;
        let command: Command = minicbor::decode(&message.command).map_err(malformed)?;
        if !is_probe(&command) {
            return Err(Status::permission_denied(
                "a probe is a call of the organization of drills",
            ));
        }
        let within = Duration::from_millis(u64::from(message.deadline_ms));
        let (outcome, halt_epoch) = self.node.probe_here(command, within).await;
        Ok(Response::new(peer::ProbeResponse {
            outcome: Some(match outcome {
                Ok(reply) => peer::probe_response::Outcome::Reply(machine::row::bytes(&reply).into()),
                Err(error) => peer::probe_response::Outcome::Error(error),
            }),
            halt_epoch,
        }))
    }

    async fn read_index(
        &self,
        request: Request<peer::ReadIndexRequest>,
    ) -> Result<Response<peer::ReadIndexResponse>, Status> {
        let identity = request.extensions().get::<PeerIdentity>().cloned();
        let message = request.into_inner();
        self.admit_member(identity.as_ref(), message.sender.as_ref())?;
        let answer = match self.node.read_point_here().await {
            Ok(point) => peer::ReadIndexResponse {
                index: point.index,
                now_ns: point.now.nanos(),
                unavailable: 0,
            },
            Err(unavailable) => peer::ReadIndexResponse {
                unavailable: ProposeError::Unavailable(unavailable).to_wire().into(),
                ..peer::ReadIndexResponse::default()
            },
        };
        Ok(Response::new(answer))
    }

    async fn put_pending_params(
        &self,
        request: Request<peer::PutPendingParamsRequest>,
    ) -> Result<Response<peer::PutPendingParamsResponse>, Status> {
        let identity = request.extensions().get::<PeerIdentity>().cloned();
        let message = request.into_inner();
        self.admit_member(identity.as_ref(), message.sender.as_ref())?;
        let organization = OrganizationId::parse(&message.organization_id).map_err(malformed)?;
        let approval = ApprovalId::parse(&message.approval_id).map_err(malformed)?;
        let part = match message.successor {
            true => ParamsKind::successor(&message.params)
                .ok_or_else(|| malformed("arguments without a digest"))?,
            false => ParamsKind::Call,
        };
        let kept = self
            .node
            .keep_held(&organization, &approval, part, &message.params);
        Ok(Response::new(peer::PutPendingParamsResponse { held: kept.is_ok() }))
    }

    async fn get_pending_params(
        &self,
        request: Request<peer::GetPendingParamsRequest>,
    ) -> Result<Response<peer::GetPendingParamsResponse>, Status> {
        let identity = request.extensions().get::<PeerIdentity>().cloned();
        let message = request.into_inner();
        self.admit_member(identity.as_ref(), message.sender.as_ref())?;
        let approval = ApprovalId::parse(&message.approval_id).map_err(malformed)?;
        let params = self.node.give_held(&approval, &message);
        Ok(Response::new(peer::GetPendingParamsResponse {
            held: params.is_some(),
            params: params.unwrap_or_default().into(),
        }))
    }

    type ReadArchiveStream = Pin<Box<dyn Stream<Item = Result<peer::ReadArchiveResponse, Status>> + Send>>;

    async fn read_archive(
        &self,
        request: Request<peer::ReadArchiveRequest>,
    ) -> Result<Response<Self::ReadArchiveStream>, Status> {
        let identity = request.extensions().get::<PeerIdentity>().cloned();
        let message = request.into_inner();
        self.admit_member(identity.as_ref(), message.sender.as_ref())?;
        let gap = Gap {
            from: message.from,
            to: message.to,
        };
        let counts = move || identity.as_ref().map_or(Ok(()), |identity| (identity.counts)());
        Ok(Response::new(Box::pin(audit_archiver::read(
            &self.node, gap, counts,
        ))))
    }

    async fn join(
        &self,
        request: Request<peer::JoinRequest>,
    ) -> Result<Response<peer::JoinResponse>, Status> {
        let identity = request.extensions().get::<PeerIdentity>().cloned();
        let message = request.into_inner();
        let sender = self.identify(identity.as_ref(), message.sender.as_ref())?;
        if !sender.cluster_id.is_empty() && sender.cluster_id != self.node.cluster_id() {
            return Err(Status::failed_precondition(format!(
                "cluster {:?} is not the cluster of this node",
                sender.cluster_id
            )));
        }
        let member = Member {
            name: sender.node.clone(),
            peer: message.peer_addr,
            client: message.grpc_addr,
            http: message.http_addr,
        };
        let answer = self
            .node
            .admit_again(
                sender.raft_id,
                member,
                message.last_log_index,
                message.machine_version,
            )
            .map_err(|error| Status::failed_precondition(error.to_string()))?;
        Ok(Response::new(answer))
    }
}

/// A call that is being decided for another node.
type Deciding = BoxFuture<'static, peer::ForwardedAnswer>;

/// Bytes of answers in one message, and one answer more: they fit into what a peer takes.
const ANSWERS_BYTES: usize = 1 << 20;

/// Decides the calls of a stream, and answers together whatever is decided.
fn answers(
    door: PeerService,
    identity: PeerIdentity,
    calls: Streaming<peer::ForwardCallsRequest>,
) -> impl Stream<Item = Result<peer::ForwardCallsResponse, Status>> + Send {
    let deciding = FuturesUnordered::<Deciding>::new();
    stream::try_unfold((door, identity, calls, deciding), async |mut state| {
        let (door, identity, calls, deciding) = &mut state;
        loop {
            tokio::select! {
                message = calls.next() => {
                    let Some(message) = message.transpose()? else { return Ok(None) };
                    door.admit_member(Some(identity), message.sender.as_ref())?;
                    let decide = |call| decided(door.clone(), identity.name.clone(), call);
                    deciding.extend(message.calls.into_iter().map(decide));
                }
                Some(first) = deciding.next(), if !deciding.is_empty() => {
                    let (mut bytes, mut answers) = (first.encoded_len(), vec![first]);
                    while bytes < ANSWERS_BYTES && let Some(Some(answer)) = deciding.next().now_or_never() {
                        bytes = bytes.saturating_add(answer.encoded_len());
                        answers.push(answer);
                    }
                    return Ok(Some((peer::ForwardCallsResponse { answers }, state)));
                }
            }
        }
    })
}

/// A call that cannot be read has an answer without a response, and disturbs no other.
fn decided(door: PeerService, authenticated_by_node: String, call: peer::ForwardedCall) -> Deciding {
    Box::pin(async move {
        let deciding = door.decide(authenticated_by_node, &call.command, Priority::Call, call.deadline_ms);
        peer::ForwardedAnswer {
            number: call.number,
            response: trace::continued(call.traceparent, "propose", deciding).await.ok(),
        }
    })
}

fn malformed(error: impl std::fmt::Display) -> Status {
    Status::invalid_argument(error.to_string())
}

fn storage(error: impl std::fmt::Display) -> Status {
    Status::internal(error.to_string())
}

/// Raft has ended: the process is about to.
fn ended(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}
