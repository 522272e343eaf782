//! Raft's messages, as openraft asks for them, over the peers' gRPC. Entries go one after another in one stream: a request for
//! each would cost both nodes more than the entry.

use std::pin::pin;
use std::time::Duration;

use futures::{FutureExt as _, Stream, StreamExt as _, stream};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{RPCOption, RPCTypes};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{RaftNetworkFactory, RaftNetworkV2};
use prost::bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use store::{Member, Raft, Snapshot, SnapshotData, Vote};
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::SendTimeoutError;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};
use wire::proto::haltgate::peer::v1 as peer;
use wire::proto::haltgate::peer::v1::install_snapshot_request::Part;

use crate::transport::connection::{PeerConnection, Peers, TrafficClass};
use crate::transport::local_identity::LocalIdentity;

/// How long an answer may take where others are answered meanwhile: it waits for a slow disk.
const SLOW_DISK: Duration = Duration::from_secs(5);
/// How long word of what is committed waits for the next entries to travel with.
const COMMITTED: Duration = Duration::from_millis(1);
/// How long a peer may take to take in one chunk of a snapshot.
pub(crate) const CHUNK: Duration = Duration::from_secs(10);

/// What a snapshot begins with.
#[derive(Serialize, Deserialize)]
pub(crate) struct SnapshotHeader {
    pub vote: Vote,
    /// A `SnapshotInfo`, encoded.
    pub info: Vec<u8>,
}

/// Opens a network to each peer that Raft names.
pub(crate) struct Network {
    pub whoami: LocalIdentity,
    pub peers: Peers,
}

/// One peer, as Raft sees it.
pub(crate) struct Target {
    whoami: LocalIdentity,
    peers: Peers,
    raft_id: u64,
    member: Member,
    entries: Option<EntryStream>,
    /// The peer is of a release that takes each message as a request.
    has_no_streams: bool,
}

/// A stream of entries, and of their answers.
struct EntryStream {
    line: PeerConnection,
    messages: mpsc::Sender<peer::ReplicateRequest>,
    answers: Streaming<peer::ReplicateResponse>,
}

impl EntryStream {
    /// Its first message goes with the request that opens it: a heartbeat has no time for another way there and back.
    async fn open(line: &PeerConnection, first: peer::ReplicateRequest) -> Result<(Self, Bytes), Status> {
        let (messages, outgoing) = mpsc::channel(1);
        messages.try_send(first).map_err(|_full| ended())?;
        let opened = line.client().replicate(ReceiverStream::new(outgoing)).await?;
        let mut stream = Self {
            line: line.clone(),
            messages,
            answers: opened.into_inner(),
        };
        let answer = stream.answer().await?;
        Ok((stream, answer))
    }

    async fn ask(&mut self, message: peer::ReplicateRequest) -> Result<Bytes, Status> {
        self.line.asks();
        self.messages.send(message).await.map_err(|_closed| ended())?;
        self.answer().await
    }

    async fn answer(&mut self) -> Result<Bytes, Status> {
        let answer = self.answers.message().await?.ok_or_else(ended)?;
        self.line.hears();
        Ok(answer.payload)
    }
}

fn ended() -> Status {
    Status::unavailable("the peer has ended the stream")
}

/// Whether a vote is asked for, or only whether it would be granted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PreVote {
    Yes,
    No,
}

impl RaftNetworkFactory<Raft> for Network {
    type Network = Target;

    async fn new_client(&mut self, target: u64, node: &Member) -> Target {
        Target {
            whoami: self.whoami.clone(),
            peers: self.peers.clone(),
            raft_id: target,
            member: node.clone(),
            entries: None,
            has_no_streams: false,
        }
    }
}

impl RaftNetworkV2<Raft> for Target {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Raft>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<Raft>, RPCError<Raft>> {
        let payload = encode(&rpc)?;
        let line = self.line();
        // Put back once it has answered: a stream that did not is closed.
        let mut open = self.entries.take().filter(|open| open.line.is(&line));
        let mut has_no_streams = self.has_no_streams;
        let asking = self.exchange(&line, &mut open, &mut has_no_streams, &payload);
        let answer = self.within(RPCTypes::AppendEntries, option, &line, asking).await;
        // Whoever comes back may be of another release.
        self.has_no_streams = has_no_streams && answer.is_ok();
        if answer.is_ok() {
            self.entries = open;
        }
        decode(&answer?)
    }

    /// One after another, as openraft's own: what waits while one is under way goes together. But word of what is committed
    /// goes with the next entries, where these come soon.
    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<StreamAppendResult<Raft>, RPCError<Raft>>>, RPCError<Raft>>>
    where
        S: Stream<Item = AppendEntriesRequest<Raft>> + Send + Unpin + 'static,
    {
        let answers = stream::unfold(Some((self, requests.fuse())), move |state| {
            let option = option.clone();
            async move {
                let (target, mut requests) = state?;
                let request = next_request(&mut requests).await?;
                let prev = request.prev_log_id;
                let last = request.entries.last().map(|entry| entry.log_id).or(prev);
                match target.append_entries(request, option).await {
                    Ok(answer) => {
                        let is_whole = answer.is_success();
                        let result = answer.into_stream_result(prev, last);
                        Some((Ok(result), is_whole.then_some((target, requests))))
                    }
                    Err(error) => Some((Err(error), None)),
                }
            }
        });
        let answers: BoxStream<'s, _> = Box::pin(answers);
        std::future::ready(Ok(answers)).boxed()
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Raft>,
        option: RPCOption,
    ) -> Result<VoteResponse<Raft>, RPCError<Raft>> {
        self.ask_vote(rpc, PreVote::No, option).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Raft>,
        option: RPCOption,
    ) -> Result<VoteResponse<Raft>, RPCError<Raft>> {
        self.ask_vote(rpc, PreVote::Yes, option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Raft>, StreamingError<Raft>> {
        if snapshot.snapshot.is_damaged() {
            return Err(StreamingError::Unreachable(Unreachable::new(&SendError::Due)));
        }
        let header = SnapshotHeader {
            vote,
            info: snapshot.snapshot.info().encode(),
        };
        let mut client = self.peers.client(&self.member, TrafficClass::Snapshots);
        // A few chunks in flight: memory stays bounded on both sides.
        let (parts, receiver) = mpsc::channel(4);
        let installing = async {
            let from = self.chunks_received(&header).await;
            let first = peer::InstallSnapshotRequest {
                sender: self.sender(),
                part: Some(Part::Header(encode(&header).map_err(streaming)?)),
            };
            let mut answer = pin!(client.install_snapshot(ReceiverStream::new(receiver)));
            let sending = send_chunks(parts, first, &snapshot.snapshot, from);
            // An answer that comes before the end is a refusal.
            let answer = tokio::select! {
                answer = &mut answer => answer,
                sent = sending => {
                    sent.map_err(|error| StreamingError::Unreachable(Unreachable::new(&error)))?;
                    let installed = tokio::time::timeout(option.hard_ttl(), answer).await;
                    installed.map_err(|_elapsed| {
                        StreamingError::Timeout(self.timeout(RPCTypes::InstallSnapshot, option.hard_ttl()))
                    })?
                }
            };
            let answer = answer.map_err(|status| StreamingError::Unreachable(Unreachable::new(&status)))?;
            decode(&answer.into_inner().payload).map_err(streaming)
        };
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            answer = installing => answer,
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
        let line = self.line();
        let mut client = line.client();
        let asking = client.transfer_leader(request);
        let answer = self
            .within(RPCTypes::TransferLeader, option, &line, asking)
            .await?;
        decode(&answer.into_inner().payload)
    }
}

/// What is sent next. An answer to the later of two requests answers both.
async fn next_request<S>(requests: &mut S) -> Option<AppendEntriesRequest<Raft>>
where
    S: Stream<Item = AppendEntriesRequest<Raft>> + Unpin,
{
    let mut request = requests.next().await?;
    while request.entries.is_empty()
        && let Ok(Some(next)) = tokio::time::timeout(COMMITTED, requests.next()).await
    {
        request = next;
    }
    Some(request)
}

/// Sends a snapshot's header, then its chunks from this one on.
async fn send_chunks(
    parts: mpsc::Sender<peer::InstallSnapshotRequest>,
    header: peer::InstallSnapshotRequest,
    snapshot: &SnapshotData,
    from: u64,
) -> Result<(), SendError> {
    parts.send_timeout(header, CHUNK).await?;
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
        parts.send_timeout(request, CHUNK).await?;
    }
    Ok(())
}

#[derive(Debug, thiserror::Error)]
enum SendError {
    #[error(transparent)]
    Unreadable(#[from] store::StoreError),
    #[error("this node has to build another snapshot first")]
    Due,
    #[error("the peer takes in no more of the snapshot")]
    Stuck(#[from] SendTimeoutError<peer::InstallSnapshotRequest>),
}

impl Target {
    /// Where an earlier transfer of this snapshot was cut off; a peer that cannot say begins anew.
    async fn chunks_received(&self, header: &SnapshotHeader) -> u64 {
        let request = peer::SnapshotProgressRequest {
            sender: self.sender(),
            info: header.info.clone().into(),
        };
        let mut client = self.peers.client(&self.member, TrafficClass::Snapshots);
        let answer = tokio::time::timeout(CHUNK, client.snapshot_progress(request)).await;
        match answer {
            Ok(Ok(answer)) => answer.into_inner().next_chunk,
            Ok(Err(_)) | Err(_) => 0,
        }
    }

    async fn ask_vote(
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
        let line = self.line();
        let mut client = line.client();
        let answer = self
            .within(RPCTypes::Vote, option, &line, client.vote(request))
            .await?;
        decode(&answer.into_inner().payload)
    }

    /// Asks in the stream that is open, else in a new one. Entries may come twice, so that a peer which has started again
    /// meanwhile is asked once more.
    async fn exchange(
        &self,
        line: &PeerConnection,
        open: &mut Option<EntryStream>,
        has_no_streams: &mut bool,
        payload: &Bytes,
    ) -> Result<Bytes, Status> {
        let message = || peer::ReplicateRequest {
            sender: self.sender(),
            payload: payload.clone(),
        };
        if let Some(stream) = open
            && let Ok(answer) = stream.ask(message()).await
        {
            return Ok(answer);
        }
        if !*has_no_streams {
            match EntryStream::open(line, message()).await {
                Ok((stream, answer)) => {
                    *open = Some(stream);
                    return Ok(answer);
                }
                Err(status) if status.code() == Code::Unimplemented => *has_no_streams = true,
                Err(status) => return Err(status),
            }
        }
        let peer::ReplicateRequest { sender, payload } = message();
        let asked = line
            .client()
            .append_entries(peer::AppendEntriesRequest { sender, payload })
            .await;
        asked.map(|answer| answer.into_inner().payload)
    }

    fn line(&self) -> PeerConnection {
        self.peers.line(&self.member, TrafficClass::Raft)
    }

    fn sender(&self) -> Option<peer::Sender> {
        Some(self.whoami.sender(self.raft_id))
    }

    /// Waits for an answer as long as Raft wants to, and longer while the peer answers others.
    async fn within<T>(
        &self,
        action: RPCTypes,
        option: RPCOption,
        line: &PeerConnection,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, RPCError<Raft>> {
        let asked = Instant::now();
        let mut call = pin!(call);
        loop {
            match tokio::time::timeout(option.hard_ttl(), &mut call).await {
                Ok(Ok(answer)) => return Ok(answer),
                // A refused connection or a wrong peer: no use in asking again at once.
                Ok(Err(status)) => return Err(RPCError::Unreachable(Unreachable::new(&status))),
                Err(_elapsed) => {
                    // Another may have given this connection up already.
                    let is_silent =
                        self.peers.no_answer(&self.member, TrafficClass::Raft) || line.is_silent();
                    if is_silent || asked.elapsed() >= SLOW_DISK {
                        return Err(RPCError::Timeout(self.timeout(action, asked.elapsed())));
                    }
                }
            }
        }
    }

    fn timeout(&self, action: RPCTypes, timeout: Duration) -> Timeout<Raft> {
        Timeout {
            action,
            id: self.whoami.raft_id,
            target: self.raft_id,
            timeout,
        }
    }
}

pub(crate) fn encode<T: Serialize>(value: &T) -> Result<Bytes, RPCError<Raft>> {
    match minicbor_serde::to_vec(value) {
        Ok(bytes) => Ok(bytes.into()),
        Err(error) => Err(RPCError::Network(NetworkError::new(&error))),
    }
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, RPCError<Raft>> {
    minicbor_serde::from_slice(bytes).map_err(|error| RPCError::Network(NetworkError::new(&error)))
}

fn streaming(error: RPCError<Raft>) -> StreamingError<Raft> {
    match error {
        RPCError::Timeout(timeout) => StreamingError::Timeout(timeout),
        RPCError::Unreachable(unreachable) => StreamingError::Unreachable(unreachable),
        RPCError::Network(network) => StreamingError::Network(network),
        RPCError::RemoteError(remote) => match remote.source {},
    }
}
