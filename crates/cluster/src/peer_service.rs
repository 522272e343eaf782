//! The gRPC service on the peer port.
//!
//! Each handler authorizes the sender (see `peer_auth`), decodes the request and delegates to
//! the responsible component.
//!
//! The RPCs carry Raft's own messages, the commands and reads that followers forward to the leader,
//! status polls, and the data that bypasses the Raft log: old audit entries, the parameters of
//! calls that await approval, and recorded arguments.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{FutureExt as _, Stream, StreamExt as _, stream};
use haltgate_archive::EntryRange;
use haltgate_decision::{ApprovalId, OrganizationId};
use haltgate_protocol::proto::haltgate::peer::v1 as peer;
use haltgate_protocol::proto::haltgate::peer::v1::peer_server::{Peer, PeerServer};
use haltgate_protocol::proto::shackle::v1::UpdateWatchRequest;
use haltgate_state_machine::Command;
use haltgate_store::{Chunk, ParamsKind, Raft, SnapshotInfo};
use openraft::raft::{AppendEntriesRequest, StreamAppendResult, VoteResponse};
use prost::Message as _;
use prost::bytes::Bytes;
use tonic::{Request, Response, Status, Streaming};

use crate::drill_probe::{is_probe, probe_local};
use crate::health::disk_space;
use crate::health::fast_failover::WATCH_DURATION;
use crate::node::{Components, Node};
use crate::peer_auth::{self, PeerIdentity};
use crate::proposal::batcher::Priority;
use crate::proposal::submit::Submitter;
use crate::proposal::trace;
use crate::tasks::audit_history;
use crate::tasks::snapshot_scheduler::SnapshotState;
use crate::transport::connection::PEER_MESSAGE_MAX;
use crate::transport::raft_client::{CHUNK_TIMEOUT, SnapshotHeader, decode, encode};

/// A batch of responses to forwarded calls is full once it has this many bytes. It can exceed this
/// by one response and still fit into a peer message.
const RESPONSE_BATCH_BYTES: usize = 1 << 20;

type RpcResult<T> = Result<Response<T>, Status>;
type ResponseStream<T> = BoxStream<'static, Result<T, Status>>;

/// The implementation of the `Peer` gRPC service. See [`Node::peer_service`].
#[derive(Clone)]
#[expect(missing_debug_implementations, reason = "holds the Raft instance")]
pub struct PeerService(Arc<Components>);

impl Node {
    /// Returns the gRPC service for the peer port. The TLS layer must add a [`PeerIdentity`] to the
    /// extensions of every request.
    pub fn peer_service(&self) -> PeerServer<PeerService> {
        PeerServer::new(PeerService(self.0.clone()))
            .max_decoding_message_size(PEER_MESSAGE_MAX)
            .max_encoding_message_size(PEER_MESSAGE_MAX)
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    /// Reports this node's identity, clock and status. Peers use the response for health checks,
    /// fast failover, snapshot scheduling and membership changes.
    async fn hello(&self, request: Request<peer::HelloRequest>) -> RpcResult<peer::HelloResponse> {
        let (identity, message) = split(request);
        let sender = peer_auth::authenticate(&identity, &message.sender)?;
        let local = &self.0.replica.identity;
        // A node that is creating a cluster, or adding this node to one, gives it the cluster ID.
        if message.bootstrap && !sender.cluster_id.is_empty() {
            local
                .set_cluster_id(&sender.cluster_id)
                .map_err(precondition_failed)?;
        }
        let status = self.0.replica.status();
        let knows_sender = status.member(sender.raft_id).is_some();
        let progress = self.0.replica.progress();
        let digest = |index| {
            let digest = self.0.replica.reader.fingerprint_at(index);
            digest.map_or_else(Default::default, |digest| digest.to_vec().into())
        };
        let uncommitted = self.0.replica.health.uncommitted_for();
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
            clock_ns: self.0.clock.clocks.local().nanos(),
            knows_sender,
            // The sender compares state digests to detect divergence. The two nodes may have
            // applied different entries, so the response has a digest at each node's index.
            digest: digest(progress.applied_index),
            sender_applied_index: message.applied_index,
            digest_at_sender_index: digest(message.applied_index),
            missing_entries: self.0.audit_log.missing_count(),
            uncommitted_ms: u64::try_from(uncommitted.as_millis()).unwrap_or(u64::MAX),
            wants_snapshot: self.0.snapshots.state() != SnapshotState::Idle,
            machine_version: self.0.replica.options.machine_version,
            builds_snapshot: self.0.snapshots.state() == SnapshotState::Building,
            disk_pressure: disk_space::to_wire(self.0.disk.pressure()).into(),
            disk_allowance_bytes: self.0.disk.local_allowance(),
            leader_ended_in_term: self.0.failover.exited_term(),
        }))
    }

    async fn append_entries(
        &self,
        request: Request<peer::AppendEntriesRequest>,
    ) -> RpcResult<peer::AppendEntriesResponse> {
        let (identity, message) = split(request);
        let payload = self.append(&identity, &message.sender, &message.payload).await?;
        Ok(Response::new(peer::AppendEntriesResponse { payload }))
    }

    type ReplicateStream = ResponseStream<peer::ReplicateResponse>;

    /// Handles a stream of append messages, one at a time.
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
            let appending = service.append(&identity, &message.sender, &message.payload);
            let payload = appending.await?;
            let response = peer::ReplicateResponse { payload };
            Ok(Some((response, (service, identity, messages))))
        });
        Ok(Response::new(Box::pin(responses)))
    }

    async fn vote(&self, request: Request<peer::VoteRequest>) -> RpcResult<peer::VoteResponse> {
        let (identity, message) = split(request);
        self.0.auth.check_raft_peer(&identity, &message.sender).await?;
        let rpc = decode(&message.payload).map_err(malformed)?;
        let response: VoteResponse<Raft> = match message.pre_vote {
            true => self.0.replica.raft.pre_vote(rpc).await.map_err(raft_stopped)?,
            false => self.0.replica.raft.vote(rpc).await.map_err(raft_stopped)?,
        };
        let payload = encode(&response).map_err(malformed)?;
        Ok(Response::new(peer::VoteResponse { payload }))
    }

    async fn transfer_leader(
        &self,
        request: Request<peer::TransferLeaderRequest>,
    ) -> RpcResult<peer::TransferLeaderResponse> {
        let (identity, message) = split(request);
        self.0.auth.check_raft_peer(&identity, &message.sender).await?;
        let rpc = decode(&message.payload).map_err(malformed)?;
        let response = self.0.replica.raft.handle_transfer_leader(rpc).await;
        let payload = encode(&response.map_err(raft_stopped)?).map_err(malformed)?;
        Ok(Response::new(peer::TransferLeaderResponse { payload }))
    }

    type WatchLeaderStream = ResponseStream<peer::WatchLeaderResponse>;

    /// Holds a stream open without sending anything. A follower learns that this process has exited
    /// when the stream breaks (see `health::fast_failover`).
    async fn watch_leader(
        &self,
        request: Request<peer::WatchLeaderRequest>,
    ) -> RpcResult<Self::WatchLeaderStream> {
        let (identity, message) = split(request);
        self.0.auth.check_member(&identity, &message.sender)?;
        let expiry = stream::once(tokio::time::sleep(WATCH_DURATION));
        Ok(Response::new(Box::pin(expiry.filter_map(|()| async { None }))))
    }

    /// Receives a snapshot, which consists of a header and then the chunks, and installs it.
    async fn install_snapshot(
        &self,
        request: Request<Streaming<peer::InstallSnapshotRequest>>,
    ) -> RpcResult<peer::InstallSnapshotResponse> {
        use peer::install_snapshot_request::Part;
        let (identity, mut parts) = split(request);
        let first = parts.next().await;
        let first = first.ok_or_else(|| malformed("the snapshot stream is empty"))??;
        self.0.auth.check_raft_peer(&identity, &first.sender).await?;
        let Some(Part::Header(header)) = first.part else {
            return Err(malformed("the snapshot stream must begin with a header"));
        };
        let header: SnapshotHeader = decode(&header).map_err(malformed)?;
        let info = SnapshotInfo::decode(&header.info).map_err(malformed)?;
        let mut receiving = self.0.snapshots.store.receive(info).map_err(storage_failed)?;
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
        self.0.auth.check_raft_peer(&identity, &first.sender).await?;
        let snapshot = receiving.finish().await.map_err(storage_failed)?.into_snapshot();
        let installing = self.0.replica.raft.install_full_snapshot(header.vote, snapshot);
        let payload = encode(&installing.await.map_err(raft_stopped)?).map_err(malformed)?;
        Ok(Response::new(peer::InstallSnapshotResponse { payload }))
    }

    /// Returns the chunk at which an interrupted snapshot transfer can resume.
    async fn snapshot_progress(
        &self,
        request: Request<peer::SnapshotProgressRequest>,
    ) -> RpcResult<peer::SnapshotProgressResponse> {
        let (identity, message) = split(request);
        self.0.auth.check_raft_peer(&identity, &message.sender).await?;
        let info = SnapshotInfo::decode(&message.info).map_err(malformed)?;
        let next_chunk = self.0.snapshots.store.received(&info);
        Ok(Response::new(peer::SnapshotProgressResponse { next_chunk }))
    }

    /// Proposes one command that a follower has forwarded.
    async fn forward(&self, request: Request<peer::ForwardRequest>) -> RpcResult<peer::ForwardResponse> {
        let (identity, message) = split(request);
        self.0.auth.check_member(&identity, &message.sender)?;
        let node = identity.map_or_else(String::new, |identity| identity.name);
        let priority = match message.urgent {
            true => Priority::Urgent,
            false => Priority::Call,
        };
        let submitter = &self.0.submitter;
        let proposal = submitter.propose_forwarded(node, &message.command, priority, message.deadline_ms);
        let response = trace::in_remote_span(message.traceparent, "propose", proposal);
        Ok(Response::new(response.await.map_err(malformed)?))
    }

    type ForwardCallsStream = ResponseStream<peer::ForwardCallsResponse>;

    /// Proposes a stream of agent calls that a follower forwards in batches.
    async fn forward_calls(
        &self,
        request: Request<Streaming<peer::ForwardCallsRequest>>,
    ) -> RpcResult<Self::ForwardCallsStream> {
        let (identity, messages) = split(request);
        let identity = identity.ok_or_else(peer_auth::missing_certificate)?;
        let responses = self.clone().serve_calls(identity, messages);
        Ok(Response::new(Box::pin(responses)))
    }

    /// Submits the test call of a drill, which is a self-test of the kill switch.
    async fn probe(&self, request: Request<peer::ProbeRequest>) -> RpcResult<peer::ProbeResponse> {
        let (identity, message) = split(request);
        self.0.auth.check_member(&identity, &message.sender)?;
        let command: Command = minicbor::decode(&message.command).map_err(malformed)?;
        if !is_probe(&command) {
            return Err(Status::permission_denied(
                "a probe must be a call from the drill organization",
            ));
        }
        let timeout = Duration::from_millis(u64::from(message.deadline_ms));
        let (outcome, halt_epoch) = probe_local(&self.0.submitter, command, timeout).await;
        let outcome = Some(match outcome {
            Ok(reply) => {
                peer::probe_response::Outcome::Reply(haltgate_state_machine::row::bytes(&reply).into())
            }
            Err(error) => peer::probe_response::Outcome::Error(error.to_string()),
        });
        Ok(Response::new(peer::ProbeResponse { outcome, halt_epoch }))
    }

    /// Returns the log index that a follower must apply before it serves a linearizable read.
    async fn read_index(
        &self,
        request: Request<peer::ReadIndexRequest>,
    ) -> RpcResult<peer::ReadIndexResponse> {
        let (identity, message) = split(request);
        self.0.auth.check_member(&identity, &message.sender)?;
        Ok(Response::new(match self.0.reads.local_read_index().await {
            Ok(point) => peer::ReadIndexResponse {
                index: point.index,
                now_ns: point.now.nanos(),
                halt_epoch: point.halt_epoch,
                unavailable: 0,
            },
            Err(unavailable) => peer::ReadIndexResponse {
                unavailable: unavailable.to_wire().into(),
                ..peer::ReadIndexResponse::default()
            },
        }))
    }

    /// Stores the parameters of a call that awaits approval. `successor` is set if they are an
    /// approver's edited version. In the response, `held` says whether this node stored them.
    async fn put_pending_params(
        &self,
        request: Request<peer::PutPendingParamsRequest>,
    ) -> RpcResult<peer::PutPendingParamsResponse> {
        let (identity, message) = split(request);
        self.0.auth.check_member(&identity, &message.sender)?;
        let organization = OrganizationId::parse(&message.organization_id).map_err(malformed)?;
        let approval = ApprovalId::parse(&message.approval_id).map_err(malformed)?;
        let kind = match message.successor {
            true => ParamsKind::successor(&message.params)
                .ok_or_else(|| malformed("cannot compute the digest of the parameters"))?,
            false => ParamsKind::Call,
        };
        let params = &self.0.pending_params;
        let stored = params.put_local(&organization, &approval, kind, &message.params);
        let held = stored.is_ok();
        Ok(Response::new(peer::PutPendingParamsResponse { held }))
    }

    /// Returns the stored parameters of a call. `held` is false if this node does not have them.
    async fn get_pending_params(
        &self,
        request: Request<peer::GetPendingParamsRequest>,
    ) -> RpcResult<peer::GetPendingParamsResponse> {
        let (identity, message) = split(request);
        self.0.auth.check_member(&identity, &message.sender)?;
        let approval = ApprovalId::parse(&message.approval_id).map_err(malformed)?;
        let params = self.0.pending_params.get_local(&approval, &message);
        Ok(Response::new(peer::GetPendingParamsResponse {
            held: params.is_some(),
            params: params.unwrap_or_default().into(),
        }))
    }

    async fn copy_arguments(
        &self,
        request: Request<peer::CopyArgumentsRequest>,
    ) -> RpcResult<peer::CopyArgumentsResponse> {
        let (identity, message) = split(request);
        self.0.auth.check_member(&identity, &message.sender)?;
        let response = self.0.arguments.serve_copy(message.after).await;
        // The sender may have been removed or revoked while the request was waiting.
        self.0.auth.check_member(&identity, &message.sender)?;
        response.map(Response::new).map_err(storage_failed)
    }

    async fn find_arguments(
        &self,
        request: Request<peer::FindArgumentsRequest>,
    ) -> RpcResult<peer::FindArgumentsResponse> {
        let (identity, message) = split(request);
        self.0.auth.check_member(&identity, &message.sender)?;
        let query = minicbor::decode(&message.query).map_err(malformed)?;
        let response = self.0.arguments.serve_find(query).await;
        response.map(Response::new).map_err(storage_failed)
    }

    async fn confirm_erasure(
        &self,
        request: Request<peer::ConfirmErasureRequest>,
    ) -> RpcResult<peer::ConfirmErasureResponse> {
        let (identity, message) = split(request);
        self.0.auth.check_member(&identity, &message.sender)?;
        let erased = self.0.arguments.erase_through(message.log_index).await;
        erased.map_err(storage_failed)?;
        Ok(Response::new(peer::ConfirmErasureResponse {}))
    }

    async fn relay_watch_update(
        &self,
        request: Request<peer::RelayWatchUpdateRequest>,
    ) -> RpcResult<peer::RelayWatchUpdateResponse> {
        let (identity, message) = split(request);
        self.0.auth.check_member(&identity, &message.sender)?;
        let update = UpdateWatchRequest::decode(message.update).map_err(malformed)?;
        let accepted = self.0.watch_relay.receive(&message.caller, &update);
        Ok(Response::new(peer::RelayWatchUpdateResponse { accepted }))
    }

    type ReadAuditRangeStream = ResponseStream<peer::ReadAuditRangeResponse>;

    /// Streams old audit entries to a node that lacks them.
    async fn read_audit_range(
        &self,
        request: Request<peer::ReadAuditRangeRequest>,
    ) -> RpcResult<Self::ReadAuditRangeStream> {
        let (identity, peer::ReadAuditRangeRequest { sender, from, to }) = split(request);
        self.0.auth.check_member(&identity, &sender)?;
        let identity = identity.ok_or_else(peer_auth::missing_certificate)?;
        let responses = audit_history::serve(self.0.audit_log.clone(), EntryRange { from, to }, identity);
        Ok(Response::new(Box::pin(responses)))
    }

    /// Handles the request of a node that wants to rejoin after its data directory was wiped.
    async fn join(&self, request: Request<peer::JoinRequest>) -> RpcResult<peer::JoinResponse> {
        let (identity, message) = split(request);
        let sender = peer_auth::authenticate(&identity, &message.sender)?;
        let cluster_id = self.0.replica.identity.cluster_id();
        if !sender.cluster_id.is_empty() && sender.cluster_id != cluster_id {
            return Err(peer_auth::wrong_cluster(sender, &cluster_id));
        }
        let response = self.0.membership.handle_join(sender, &message);
        response.map(Response::new).map_err(precondition_failed)
    }
}

impl PeerService {
    /// Handles one Raft append message, which carries log entries or only the commit index.
    async fn append(
        &self,
        identity: &Option<PeerIdentity>,
        sender: &Option<peer::Sender>,
        payload: &[u8],
    ) -> Result<Bytes, Status> {
        self.0.auth.check_raft_peer(identity, sender).await?;
        let rpc: AppendEntriesRequest<Raft> = decode(payload).map_err(malformed)?;
        if !rpc.entries.is_empty() && self.0.disk.should_reject_entries() {
            return Err(Status::resource_exhausted("this node's disk is full"));
        }
        let response = self.0.replica.raft.append_entries(rpc).await;
        // `StreamAppendResult` omits openraft's conflict hint. After a conflict, the leader
        // therefore finds the last matching entry by binary search.
        let response: StreamAppendResult<Raft> = response.map_err(raft_stopped)?.map_err(Into::into);
        // The message shows that the leader is alive.
        self.0.replica.leadership.record_contact();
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
        // Each step accepts new calls until a response is ready, and then yields a batch.
        stream::try_unfold((self, identity, messages, in_flight), async |mut state| {
            let (service, identity, messages, in_flight) = &mut state;
            loop {
                tokio::select! {
                    message = messages.next() => {
                        let Some(message) = message.transpose()? else { return Ok(None) };
                        service.0.auth.check_member(&Some(identity.clone()), &message.sender)?;
                        let propose = |call| propose_call(service.0.submitter.clone(), identity.name.clone(), call);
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
        let response = trace::in_remote_span(call.traceparent, "propose", proposal).await;
        peer::ForwardedAnswer {
            number: call.number,
            response: response.ok(),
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
