//! Implements openraft's network traits with the peer gRPC protocol.
//!
//! `AppendEntries` messages are sent one at a time on a long-lived stream. A separate gRPC request
//! for each message would use more CPU time than processing the entries in it.

use std::pin::pin;
use std::time::Duration;

use futures::{FutureExt as _, Stream, StreamExt as _, TryFutureExt as _, stream};
use haltgate_protocol::proto::haltgate::peer::v1 as peer;
use haltgate_protocol::proto::haltgate::peer::v1::install_snapshot_request::Part;
use haltgate_store::{Member, Raft, Snapshot, SnapshotData, Vote};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{RPCOption, RPCTypes};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{RaftNetworkFactory, RaftNetworkV2};
use prost::bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::transport::connection::{PeerConnection, TrafficClass};
use crate::transport::peer_client::Peers;

/// How long a request may take while its connection remains responsive. The peer is then probably
/// waiting for a slow disk.
const SLOW_PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a commit index update waits to be combined with the next entries.
const COMMIT_UPDATE_DELAY: Duration = Duration::from_millis(1);
/// The timeout for transferring one snapshot chunk.
pub(crate) const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);

/// The first message of a snapshot transfer.
#[derive(Serialize, Deserialize)]
pub(crate) struct SnapshotHeader {
    pub vote: Vote,
    /// The encoded `SnapshotInfo`.
    pub info: Vec<u8>,
}

/// The Raft client for one peer.
pub(crate) struct PeerRaftClient {
    peers: Peers,
    raft_id: u64,
    member: Member,
    /// The stream for append messages, or `None` if the next message must open one.
    entries: Option<EntryStream>,
}

/// A stream of append messages and their responses.
struct EntryStream {
    connection: PeerConnection,
    messages: mpsc::Sender<peer::ReplicateRequest>,
    responses: Streaming<peer::ReplicateResponse>,
}

impl EntryStream {
    /// Opens a stream and returns the response to its first message. That message is sent with the
    /// opening request, because a heartbeat cannot afford an extra round trip.
    async fn open(
        connection: &PeerConnection,
        first: peer::ReplicateRequest,
    ) -> Result<(Self, Bytes), Status> {
        let (messages, outgoing) = mpsc::channel(1);
        messages.try_send(first).map_err(|_full| stream_closed())?;
        let mut client = connection.client();
        let opened = client.replicate(ReceiverStream::new(outgoing)).await?;
        let mut stream = Self {
            connection: connection.clone(),
            messages,
            responses: opened.into_inner(),
        };
        let response = stream.response().await?;
        Ok((stream, response))
    }

    async fn send(&mut self, message: peer::ReplicateRequest) -> Result<Bytes, Status> {
        self.connection.record_request();
        let sent = self.messages.send(message).await;
        sent.map_err(|_closed| stream_closed())?;
        self.response().await
    }

    async fn response(&mut self) -> Result<Bytes, Status> {
        let response = self.responses.message().await?.ok_or_else(stream_closed)?;
        self.connection.record_response();
        Ok(response.payload)
    }
}

fn stream_closed() -> Status {
    Status::unavailable("the peer closed the replication stream")
}

/// Whether a vote request is a pre-vote, which only checks that the vote would be granted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PreVote {
    Yes,
    No,
}

impl RaftNetworkFactory<Raft> for Peers {
    type Network = PeerRaftClient;

    async fn new_client(&mut self, target: u64, node: &Member) -> PeerRaftClient {
        PeerRaftClient {
            peers: self.clone(),
            raft_id: target,
            member: node.clone(),
            entries: None,
        }
    }
}

impl RaftNetworkV2<Raft> for PeerRaftClient {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Raft>,
        option: RPCOption,
    ) -> Result<AppendResult<Raft>, RPCError<Raft>> {
        let payload = encode(&rpc)?;
        let connection = self.connection();
        // The stream is put back only after a response, so a failure or a cancellation closes it.
        // Otherwise, a late response would be mistaken for the response to the next message. A
        // stream on a connection that the pool has replaced is not reused either.
        let mut stream = self.entries.take();
        stream = stream.filter(|stream| stream.connection.is_same(&connection));
        let exchange = self.exchange(&connection, &mut stream, &payload);
        let response = self
            .await_response(RPCTypes::AppendEntries, option, &connection, exchange)
            .await;
        if response.is_ok() {
            self.entries = stream;
        }
        let result: StreamAppendResult<Raft> = decode(&response?)?;
        Ok(result.map_err(Into::into))
    }

    /// Sends one request at a time, like openraft's default implementation, so entries that arrive
    /// in the meantime are batched. Unlike the default, it combines a commit index update with the
    /// next entries if they arrive soon.
    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<Raft>, RPCError<Raft>>>, RPCError<Raft>>>
    where
        S: Stream<Item = AppendEntriesRequest<Raft>> + Send + Unpin + 'static,
    {
        // The state becomes `None` after an error or a rejection, which ends the response stream.
        let responses = stream::unfold(Some((self, requests.fuse())), move |state| {
            let option = option.clone();
            async move {
                let (target, mut requests) = state?;
                let request = next_request(&mut requests).await?;
                match target.append_entries(request, option).await {
                    Ok(result) => {
                        let is_success = result.is_ok();
                        Some((Ok(result), is_success.then_some((target, requests))))
                    }
                    Err(error) => Some((Err(error), None)),
                }
            }
        });
        let responses: BoxStream<'s, _> = Box::pin(responses);
        std::future::ready(Ok(responses)).boxed()
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Raft>,
        option: RPCOption,
    ) -> Result<VoteResponse<Raft>, RPCError<Raft>> {
        self.request_vote(rpc, PreVote::No, option).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Raft>,
        option: RPCOption,
    ) -> Result<VoteResponse<Raft>, RPCError<Raft>> {
        self.request_vote(rpc, PreVote::Yes, option).await
    }

    /// Streams a snapshot to the peer as a header followed by chunks, and waits until the peer has
    /// installed it. An interrupted transfer resumes at the first chunk that the peer lacks.
    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Raft>, StreamingError<Raft>> {
        if snapshot.snapshot.is_corrupt() {
            return Err(StreamingError::Unreachable(Unreachable::new(&SendError::Corrupt)));
        }
        let header = SnapshotHeader {
            vote,
            info: snapshot.snapshot.info().encode(),
        };
        let mut client = self.peers.client(&self.member, TrafficClass::Snapshots);
        // Only a few chunks are in flight, which bounds the memory use on both nodes.
        let (parts, receiver) = mpsc::channel(4);
        let installing = async {
            let from = self.chunks_received(&header).await;
            let first = peer::InstallSnapshotRequest {
                sender: self.sender(),
                part: Some(Part::Header(encode(&header)?)),
            };
            let mut response = pin!(client.install_snapshot(ReceiverStream::new(receiver)));
            let sending = send_chunks(parts, first, &snapshot.snapshot, from);
            // A response that arrives before all chunks have been sent is a rejection.
            let response = tokio::select! {
                response = &mut response => response,
                sent = sending => {
                    sent.map_err(|error| Unreachable::new(&error))?;
                    let installed = tokio::time::timeout(option.hard_ttl(), response).await;
                    installed.map_err(|_elapsed| self.timeout(RPCTypes::InstallSnapshot, option.hard_ttl()))?
                }
            };
            let response = response.map_err(|status| Unreachable::new(&status))?;
            decode(&response.into_inner().payload).map_err(StreamingError::<Raft>::from)
        };
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            response = installing => response,
        }
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<Raft>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Raft>, RPCError<Raft>> {
        let request = peer::TransferLeaderRequest {
            sender: self.sender(),
            payload: encode(&rpc)?,
        };
        let connection = self.connection();
        let mut client = connection.client();
        let call = client.transfer_leader(request);
        let response = self
            .await_response(RPCTypes::TransferLeader, option, &connection, call)
            .await?;
        decode(&response.into_inner().payload)
    }
}

/// Returns the next request to send, or `None` when there are no more. A request without entries,
/// which only updates the commit index, is skipped if another follows immediately, because the
/// response to the later request covers both.
async fn next_request<S>(requests: &mut S) -> Option<AppendEntriesRequest<Raft>>
where
    S: Stream<Item = AppendEntriesRequest<Raft>> + Unpin,
{
    let mut request = requests.next().await?;
    while request.entries.is_empty()
        && let Ok(Some(next)) = tokio::time::timeout(COMMIT_UPDATE_DELAY, requests.next()).await
    {
        request = next;
    }
    Some(request)
}

/// Sends a snapshot's header and then its chunks, starting with chunk number `from`.
async fn send_chunks(
    parts: mpsc::Sender<peer::InstallSnapshotRequest>,
    header: peer::InstallSnapshotRequest,
    snapshot: &SnapshotData,
    from: u64,
) -> Result<(), SendError> {
    let send = |part| {
        parts
            .send_timeout(part, CHUNK_TIMEOUT)
            .map_err(|_| SendError::Stalled)
    };
    send(header).await?;
    for number in from..snapshot.info().chunks {
        let chunk = snapshot.chunk(number)?;
        let part = Part::Chunk(peer::SnapshotChunk {
            number,
            data: chunk.bytes.into(),
            sha256: chunk.sha256.to_vec().into(),
        });
        let request = peer::InstallSnapshotRequest {
            sender: None,
            part: Some(part),
        };
        send(request).await?;
    }
    Ok(())
}

#[derive(Debug, thiserror::Error)]
enum SendError {
    #[error(transparent)]
    Unreadable(#[from] haltgate_store::StoreError),
    #[error(
        "cannot send the snapshot to the peer: the snapshot is corrupt, and this node must build a new one first"
    )]
    Corrupt,
    #[error("the peer stopped accepting snapshot chunks")]
    Stalled,
}

impl PeerRaftClient {
    /// Returns the chunk number at which to resume an interrupted transfer, or 0 if the peer does
    /// not report one.
    async fn chunks_received(&self, header: &SnapshotHeader) -> u64 {
        let request = peer::SnapshotProgressRequest {
            sender: self.sender(),
            info: header.info.clone().into(),
        };
        let mut client = self.peers.client(&self.member, TrafficClass::Snapshots);
        let response = tokio::time::timeout(CHUNK_TIMEOUT, client.snapshot_progress(request)).await;
        match response {
            Ok(Ok(response)) => response.into_inner().next_chunk,
            Ok(Err(_)) | Err(_) => 0,
        }
    }

    async fn request_vote(
        &mut self,
        rpc: VoteRequest<Raft>,
        pre_vote: PreVote,
        option: RPCOption,
    ) -> Result<VoteResponse<Raft>, RPCError<Raft>> {
        let request = peer::VoteRequest {
            sender: self.sender(),
            payload: encode(&rpc)?,
            pre_vote: pre_vote == PreVote::Yes,
        };
        let connection = self.connection();
        let mut client = connection.client();
        let response = self
            .await_response(RPCTypes::Vote, option, &connection, client.vote(request))
            .await?;
        decode(&response.into_inner().payload)
    }

    /// Sends an append message on the open stream, or on a new stream if that fails because the
    /// peer has restarted, for example. Raft tolerates duplicate append messages.
    async fn exchange(
        &self,
        connection: &PeerConnection,
        saved_stream: &mut Option<EntryStream>,
        payload: &Bytes,
    ) -> Result<Bytes, Status> {
        let message = || peer::ReplicateRequest {
            sender: self.sender(),
            payload: payload.clone(),
        };
        if let Some(stream) = saved_stream
            && let Ok(response) = stream.send(message()).await
        {
            return Ok(response);
        }
        let (stream, response) = EntryStream::open(connection, message()).await?;
        *saved_stream = Some(stream);
        Ok(response)
    }

    fn connection(&self) -> PeerConnection {
        self.peers.pool.connection(&self.member, TrafficClass::Raft)
    }

    fn sender(&self) -> Option<peer::Sender> {
        self.peers.sender(self.raft_id)
    }

    /// Waits for a response until openraft's timeout, or up to `SLOW_PEER_TIMEOUT` while the
    /// connection remains responsive. openraft never cancels a vote or a heartbeat, and it sends no
    /// further heartbeat to the peer until this function returns.
    async fn await_response<T>(
        &self,
        action: RPCTypes,
        option: RPCOption,
        connection: &PeerConnection,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, RPCError<Raft>> {
        let started = Instant::now();
        let mut call = pin!(call);
        loop {
            match tokio::time::timeout(option.hard_ttl(), &mut call).await {
                Ok(Ok(response)) => return Ok(response),
                // The connection was refused or the peer rejected the request. `Unreachable` makes
                // openraft back off.
                Ok(Err(status)) => return Err(RPCError::Unreachable(Unreachable::new(&status))),
                Err(_elapsed) => {
                    // Another caller may already have replaced this connection in the pool.
                    let pool = &self.peers.pool;
                    let is_unresponsive = pool.drop_if_unresponsive(&self.member, TrafficClass::Raft)
                        || connection.is_unresponsive();
                    if is_unresponsive || started.elapsed() >= SLOW_PEER_TIMEOUT {
                        return Err(RPCError::Timeout(self.timeout(action, started.elapsed())));
                    }
                }
            }
        }
    }

    fn timeout(&self, action: RPCTypes, timeout: Duration) -> Timeout<Raft> {
        Timeout {
            action,
            id: self.peers.identity.raft_id,
            target: self.raft_id,
            timeout,
        }
    }
}

/// Encodes an openraft message as the opaque payload of a peer message.
pub(crate) fn encode<T: Serialize>(value: &T) -> Result<Bytes, RPCError<Raft>> {
    match minicbor_serde::to_vec(value) {
        Ok(bytes) => Ok(bytes.into()),
        Err(error) => Err(RPCError::Network(NetworkError::new(&error))),
    }
}

/// Decodes an openraft message from the payload of a peer message.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, RPCError<Raft>> {
    minicbor_serde::from_slice(bytes).map_err(|error| RPCError::Network(NetworkError::new(&error)))
}
