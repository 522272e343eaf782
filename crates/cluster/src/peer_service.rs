//! The gRPC service on the peer port.
//!
//! Each handler authorizes the sender (see `auth`), decodes the request and delegates to the
//! responsible component.

pub(crate) mod auth;

use std::sync::Arc;
use std::time::Duration;

use decision::{ApprovalId, OrganizationId};
use futures::future::BoxFuture;
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{FutureExt as _, Stream, StreamExt as _, stream};
use machine::Command;
use openraft::raft::{AppendEntriesRequest, VoteResponse};
use prost::Message as _;
use prost::bytes::Bytes;
use store::{Chunk, Gap, Member, ParamsKind, Raft, Snapshot, SnapshotInfo};
use tonic::{Request, Response, Status, Streaming};
use wire::proto::haltgate::peer::v1 as peer;
use wire::proto::haltgate::peer::v1::peer_server::Peer;

use crate::drill_probe::{Prober, is_probe};
use crate::error::ProposeError;
use crate::health::disk_space::{self, DiskAdmission};
use crate::health::fast_failover::{FastFailover, WATCH_DURATION};
use crate::health::state::NodeHealth;
use crate::membership::change::Membership;
use crate::peer_service::auth::{PeerAuthorizer, PeerIdentity};
use crate::pending_params::ParamsReplicator;
use crate::proposal::batcher::Priority;
use crate::proposal::submit::Submitter;
use crate::proposal::trace;
use crate::read::LinearizableReader;
use crate::replica::Replica;
use crate::tasks::audit_archiver::AuditArchiver;
use crate::tasks::snapshot_scheduler::{SnapshotScheduler, SnapshotState};
use crate::time::cluster_clock::ClusterClock;
use crate::transport::raft_client::{CHUNK_TIMEOUT, SnapshotHeader, decode, encode};

/// A batch of responses to forwarded calls is full once it has this many bytes. It can exceed this
/// by one response and still fit into a peer message.
const RESPONSE_BATCH_BYTES: usize = 1 << 20;

type RpcResult<T> = Result<Response<T>, Status>;
type ResponseStream<T> = BoxStream<'static, Result<T, Status>>;

/// The implementation of the `Peer` gRPC service. See
/// [`Node::peer_service`](crate::Node::peer_service).
#[derive(Clone)]
#[expect(
    missing_debug_implementations,
    reason = "holds the Raft instance and connections"
)]
pub struct PeerService {
    pub(crate) auth: Arc<PeerAuthorizer>,
    pub(crate) replica: Arc<Replica>,
    pub(crate) health: Arc<NodeHealth>,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) disk: Arc<DiskAdmission>,
    pub(crate) failover: Arc<FastFailover>,
    pub(crate) submitter: Arc<Submitter>,
    pub(crate) reads: Arc<LinearizableReader>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) snapshots: Arc<SnapshotScheduler>,
    pub(crate) archiver: Arc<AuditArchiver>,
    pub(crate) params: Arc<ParamsReplicator>,
    pub(crate) prober: Arc<Prober>,
}

#[tonic::async_trait]
impl Peer for PeerService {
    async fn hello(&self, request: Request<peer::HelloRequest>) -> RpcResult<peer::HelloResponse> {
        let (identity, message) = split(request);
        let sender = auth::authenticate(identity.as_ref(), message.sender.as_ref())?;
        let local = &self.replica.identity;
        if message.bootstrap && !sender.cluster_id.is_empty() {
            local
                .set_cluster_id(&sender.cluster_id)
                .map_err(precondition_failed)?;
        }
        let status = self.replica.status();
        let knows_sender = status.member(sender.raft_id).is_some();
        let progress = self.replica.progress();
        let digest = |index| {
            let digest = self.replica.reader.fingerprint_at(index);
            digest.map_or_else(Default::default, |digest| digest.to_vec().into())
        };
        let uncommitted = self.health.uncommitted_for();
        let (leader_id, leader_node) = status
            .leader
            .map_or((0, String::new()), |(id, leader)| (id, leader.name));
        Ok(Response::new(peer::HelloResponse {
            cluster_id: local.cluster_id(),
            raft_id: local.raft_id,
            node: local.member.name.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            leader_id,
            term: status.term,
            grpc_addr: local.member.client.clone(),
            peer_addr: local.member.peer.clone(),
            http_addr: local.member.http.clone(),
            halt_epoch: progress.halt_epoch,
            applied_index: progress.applied_index,
            leader_node,
            clock_ns: self.clock.clocks.local().nanos(),
            knows_sender,
            digest: digest(progress.applied_index),
            sender_applied_index: message.applied_index,
            digest_at_sender_index: digest(message.applied_index),
            missing_entries: self.archiver.missing_entries(),
            uncommitted_ms: u64::try_from(uncommitted.as_millis()).unwrap_or(u64::MAX),
            wants_snapshot: self.snapshots.state() != SnapshotState::Idle,
            machine_version: self.replica.options.machine_version,
            builds_snapshot: self.snapshots.state() == SnapshotState::Building,
            disk_pressure: disk_space::to_wire(self.disk.pressure()).into(),
            leader_ended_in_term: self.failover.exited_term(),
        }))
    }

    async fn append_entries(
        &self,
        request: Request<peer::AppendEntriesRequest>,
    ) -> RpcResult<peer::AppendEntriesResponse> {
        let (identity, message) = split(request);
        let payload = self
            .append(identity.as_ref(), message.sender.as_ref(), &message.payload)
            .await?;
        Ok(Response::new(peer::AppendEntriesResponse { payload }))
    }

    type ReplicateStream = ResponseStream<peer::ReplicateResponse>;

    async fn replicate(
        &self,
        request: Request<Streaming<peer::ReplicateRequest>>,
    ) -> RpcResult<Self::ReplicateStream> {
        let (identity, messages) = split(request);
        let state = (self.clone(), identity, messages);
        let responses = stream::try_unfold(state, async |(service, identity, mut messages)| {
            let Some(message) = messages.message().await? else {
                return Ok(None);
            };
            let payload = service
                .append(identity.as_ref(), message.sender.as_ref(), &message.payload)
                .await?;
            Ok(Some((
                peer::ReplicateResponse { payload },
                (service, identity, messages),
            )))
        });
        Ok(Response::new(Box::pin(responses)))
    }

    async fn vote(&self, request: Request<peer::VoteRequest>) -> RpcResult<peer::VoteResponse> {
        let (identity, message) = split(request);
        self.auth
            .check_raft_peer(identity.as_ref(), message.sender.as_ref())
            .await?;
        let rpc = decode(&message.payload).map_err(malformed)?;
        let response: VoteResponse<Raft> = match message.pre_vote {
            true => self.replica.raft.pre_vote(rpc).await.map_err(raft_stopped)?,
            false => self.replica.raft.vote(rpc).await.map_err(raft_stopped)?,
        };
        let payload = encode(&response).map_err(malformed)?;
        Ok(Response::new(peer::VoteResponse { payload }))
    }

    async fn transfer_leader(
        &self,
        request: Request<peer::TransferLeaderRequest>,
    ) -> RpcResult<peer::TransferLeaderResponse> {
        let (identity, message) = split(request);
        self.auth
            .check_raft_peer(identity.as_ref(), message.sender.as_ref())
            .await?;
        let rpc = decode(&message.payload).map_err(malformed)?;
        let response = self.replica.raft.handle_transfer_leader(rpc).await;
        let payload = encode(&response.map_err(raft_stopped)?).map_err(malformed)?;
        Ok(Response::new(peer::TransferLeaderResponse { payload }))
    }

    type WatchLeaderStream = ResponseStream<peer::WatchLeaderResponse>;

    async fn watch_leader(
        &self,
        request: Request<peer::WatchLeaderRequest>,
    ) -> RpcResult<Self::WatchLeaderStream> {
        let (identity, message) = split(request);
        self.auth
            .check_member(identity.as_ref(), message.sender.as_ref())?;
        let expiry = stream::once(tokio::time::sleep(WATCH_DURATION));
        Ok(Response::new(Box::pin(expiry.filter_map(|()| async { None }))))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<peer::InstallSnapshotRequest>>,
    ) -> RpcResult<peer::InstallSnapshotResponse> {
        use peer::install_snapshot_request::Part;
        let (identity, mut parts) = split(request);
        let first = parts
            .next()
            .await
            .ok_or_else(|| malformed("the snapshot stream is empty"))??;
        self.auth
            .check_raft_peer(identity.as_ref(), first.sender.as_ref())
            .await?;
        let Some(Part::Header(header)) = first.part else {
            return Err(malformed("the snapshot stream must begin with a header"));
        };
        let header: SnapshotHeader = decode(&header).map_err(malformed)?;
        let info = SnapshotInfo::decode(&header.info).map_err(malformed)?;
        let meta = info.meta();
        let mut receiving = self.snapshots.store.receive(info).map_err(storage_failed)?;
        let timed_out = |_elapsed| Status::deadline_exceeded("timed out waiting for a snapshot chunk");
        // If this loop is interrupted for any reason, the next transfer resumes after the last
        // chunk.
        while let Some(part) = tokio::time::timeout(CHUNK_TIMEOUT, parts.next())
            .await
            .map_err(timed_out)?
        {
            let Some(Part::Chunk(chunk)) = part?.part else {
                return Err(malformed("expected a snapshot chunk"));
            };
            let chunk = Chunk {
                number: chunk.number,
                sha256: <[u8; 32]>::try_from(&chunk.sha256[..]).map_err(malformed)?,
                bytes: chunk.data.into(),
            };
            receiving.chunk(chunk).map_err(storage_failed)?;
        }
        // The sender may have been revoked during the transfer.
        self.auth
            .check_raft_peer(identity.as_ref(), first.sender.as_ref())
            .await?;
        let snapshot = Snapshot {
            meta,
            snapshot: receiving.finish().await.map_err(storage_failed)?,
        };
        let response = self
            .replica
            .raft
            .install_full_snapshot(header.vote, snapshot)
            .await;
        let payload = encode(&response.map_err(raft_stopped)?).map_err(malformed)?;
        Ok(Response::new(peer::InstallSnapshotResponse { payload }))
    }

    async fn snapshot_progress(
        &self,
        request: Request<peer::SnapshotProgressRequest>,
    ) -> RpcResult<peer::SnapshotProgressResponse> {
        let (identity, message) = split(request);
        self.auth
            .check_raft_peer(identity.as_ref(), message.sender.as_ref())
            .await?;
        let info = SnapshotInfo::decode(&message.info).map_err(malformed)?;
        let next_chunk = self.snapshots.store.received(&info);
        Ok(Response::new(peer::SnapshotProgressResponse { next_chunk }))
    }

    async fn forward(&self, request: Request<peer::ForwardRequest>) -> RpcResult<peer::ForwardResponse> {
        let (identity, message) = split(request);
        self.auth
            .check_member(identity.as_ref(), message.sender.as_ref())?;
        let node = identity.map_or_else(String::new, |identity| identity.name);
        let priority = match message.urgent {
            true => Priority::Urgent,
            false => Priority::Call,
        };
        let proposal =
            self.submitter
                .propose_forwarded(node, &message.command, priority, message.deadline_ms);
        let response = trace::in_remote_span(message.traceparent, "propose", proposal);
        Ok(Response::new(response.await.map_err(malformed)?))
    }

    type ForwardCallsStream = ResponseStream<peer::ForwardCallsResponse>;

    async fn forward_calls(
        &self,
        request: Request<Streaming<peer::ForwardCallsRequest>>,
    ) -> RpcResult<Self::ForwardCallsStream> {
        let (identity, messages) = split(request);
        let identity = identity.ok_or_else(auth::missing_certificate)?;
        Ok(Response::new(Box::pin(
            self.clone().serve_calls(identity, messages),
        )))
    }

    async fn probe(&self, request: Request<peer::ProbeRequest>) -> RpcResult<peer::ProbeResponse> {
        let (identity, message) = split(request);
        self.auth
            .check_member(identity.as_ref(), message.sender.as_ref())?;
        let command: Command = minicbor::decode(&message.command).map_err(malformed)?;
        if !is_probe(&command) {
            return Err(Status::permission_denied(
                "a probe must be a call from the drill organization",
            ));
        }
        let timeout = Duration::from_millis(u64::from(message.deadline_ms));
        let (outcome, halt_epoch) = self.prober.probe_local(command, timeout).await;
        let outcome = Some(match outcome {
            Ok(reply) => peer::probe_response::Outcome::Reply(machine::row::bytes(&reply).into()),
            Err(error) => peer::probe_response::Outcome::Error(error.to_string()),
        });
        Ok(Response::new(peer::ProbeResponse { outcome, halt_epoch }))
    }

    async fn read_index(
        &self,
        request: Request<peer::ReadIndexRequest>,
    ) -> RpcResult<peer::ReadIndexResponse> {
        let (identity, message) = split(request);
        self.auth
            .check_member(identity.as_ref(), message.sender.as_ref())?;
        Ok(Response::new(match self.reads.local_read_index().await {
            Ok(point) => peer::ReadIndexResponse {
                index: point.index,
                now_ns: point.now.nanos(),
                unavailable: 0,
            },
            Err(unavailable) => peer::ReadIndexResponse {
                unavailable: ProposeError::from(unavailable).to_wire().into(),
                ..peer::ReadIndexResponse::default()
            },
        }))
    }

    async fn put_pending_params(
        &self,
        request: Request<peer::PutPendingParamsRequest>,
    ) -> RpcResult<peer::PutPendingParamsResponse> {
        let (identity, message) = split(request);
        self.auth
            .check_member(identity.as_ref(), message.sender.as_ref())?;
        let organization = OrganizationId::parse(&message.organization_id).map_err(malformed)?;
        let approval = ApprovalId::parse(&message.approval_id).map_err(malformed)?;
        let kind = match message.successor {
            true => ParamsKind::successor(&message.params)
                .ok_or_else(|| malformed("cannot compute the digest of the parameters"))?,
            false => ParamsKind::Call,
        };
        let stored = self
            .params
            .put_local(&organization, &approval, kind, &message.params);
        Ok(Response::new(peer::PutPendingParamsResponse {
            held: stored.is_ok(),
        }))
    }

    async fn get_pending_params(
        &self,
        request: Request<peer::GetPendingParamsRequest>,
    ) -> RpcResult<peer::GetPendingParamsResponse> {
        let (identity, message) = split(request);
        self.auth
            .check_member(identity.as_ref(), message.sender.as_ref())?;
        let approval = ApprovalId::parse(&message.approval_id).map_err(malformed)?;
        let params = self.params.get_local(&approval, &message);
        Ok(Response::new(peer::GetPendingParamsResponse {
            held: params.is_some(),
            params: params.unwrap_or_default().into(),
        }))
    }

    type ReadArchiveStream = ResponseStream<peer::ReadArchiveResponse>;

    async fn read_archive(
        &self,
        request: Request<peer::ReadArchiveRequest>,
    ) -> RpcResult<Self::ReadArchiveStream> {
        let (identity, peer::ReadArchiveRequest { sender, from, to }) = split(request);
        self.auth.check_member(identity.as_ref(), sender.as_ref())?;
        let revalidate = move || {
            identity
                .as_ref()
                .map_or(Ok(()), |identity| (identity.revalidate)())
        };
        Ok(Response::new(Box::pin(
            self.archiver.serve(Gap { from, to }, revalidate),
        )))
    }

    async fn join(&self, request: Request<peer::JoinRequest>) -> RpcResult<peer::JoinResponse> {
        let (identity, message) = split(request);
        let sender = auth::authenticate(identity.as_ref(), message.sender.as_ref())?;
        let cluster_id = self.replica.identity.cluster_id();
        if !sender.cluster_id.is_empty() && sender.cluster_id != cluster_id {
            return Err(auth::wrong_cluster(sender, &cluster_id));
        }
        let member = Member {
            name: sender.node.clone(),
            peer: message.peer_addr,
            client: message.grpc_addr,
            http: message.http_addr,
        };
        self.membership
            .handle_join(
                sender.raft_id,
                member,
                message.last_log_index,
                message.machine_version,
            )
            .map(Response::new)
            .map_err(precondition_failed)
    }
}

impl PeerService {
    /// Handles one Raft append message, which carries log entries or only the commit index.
    async fn append(
        &self,
        identity: Option<&PeerIdentity>,
        sender: Option<&peer::Sender>,
        payload: &[u8],
    ) -> Result<Bytes, Status> {
        self.auth.check_raft_peer(identity, sender).await?;
        let rpc: AppendEntriesRequest<Raft> = decode(payload).map_err(malformed)?;
        if !rpc.entries.is_empty() && self.disk.should_reject_entries() {
            return Err(Status::resource_exhausted("this node's disk is full"));
        }
        let response = self
            .replica
            .raft
            .append_entries(rpc)
            .await
            .map_err(raft_stopped)?;
        self.replica.leadership.record_contact();
        encode(&response).map_err(malformed)
    }

    /// Proposes the calls on a forwarding stream concurrently. Responses that are ready at the same
    /// time are sent in one message.
    fn serve_calls(
        self,
        identity: PeerIdentity,
        messages: Streaming<peer::ForwardCallsRequest>,
    ) -> impl Stream<Item = Result<peer::ForwardCallsResponse, Status>> + Send {
        let in_flight = FuturesUnordered::<PendingCall>::new();
        stream::try_unfold((self, identity, messages, in_flight), async |mut state| {
            let (service, identity, messages, in_flight) = &mut state;
            loop {
                tokio::select! {
                    message = messages.next() => {
                        let Some(message) = message.transpose()? else { return Ok(None) };
                        service.auth.check_member(Some(identity), message.sender.as_ref())?;
                        let propose = |call| propose_call(service.submitter.clone(), identity.name.clone(), call);
                        in_flight.extend(message.calls.into_iter().map(propose));
                    }
                    Some(first) = in_flight.next(), if !in_flight.is_empty() => {
                        let (mut bytes, mut batch) = (first.encoded_len(), vec![first]);
                        while bytes < RESPONSE_BATCH_BYTES && let Some(Some(next)) = in_flight.next().now_or_never() {
                            bytes = bytes.saturating_add(next.encoded_len());
                            batch.push(next);
                        }
                        return Ok(Some((peer::ForwardCallsResponse { answers: batch }, state)));
                    }
                }
            }
        })
    }
}

/// A forwarded call that has been proposed and is waiting for its reply.
type PendingCall = BoxFuture<'static, peer::ForwardedAnswer>;

/// Proposes one call from a forwarding stream. A call that cannot be decoded gets an empty response
/// and does not affect the other calls.
fn propose_call(submitter: Arc<Submitter>, node: String, call: peer::ForwardedCall) -> PendingCall {
    Box::pin(async move {
        let proposal = submitter.propose_forwarded(node, &call.command, Priority::Call, call.deadline_ms);
        peer::ForwardedAnswer {
            number: call.number,
            response: trace::in_remote_span(call.traceparent, "propose", proposal)
                .await
                .ok(),
        }
    })
}

/// Splits a request into the identity from the TLS layer and the message.
fn split<T>(request: Request<T>) -> (Option<PeerIdentity>, T) {
    (request.extensions().get().cloned(), request.into_inner())
}

fn malformed(error: impl ToString) -> Status {
    Status::invalid_argument(error.to_string())
}

fn precondition_failed(error: impl ToString) -> Status {
    Status::failed_precondition(error.to_string())
}

fn storage_failed(error: impl ToString) -> Status {
    Status::internal(error.to_string())
}

/// Reports that Raft has stopped, which means that the process is about to exit.
fn raft_stopped(error: impl ToString) -> Status {
    Status::unavailable(error.to_string())
}
