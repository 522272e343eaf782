//! Forwards calls from a follower to the leader in batches, over one bidirectional stream.
//!
//! A separate gRPC request for each call would use more CPU time than deciding the call. Each call
//! on the stream has a sequence number, so the leader can respond in any order.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use haltgate_protocol::proto::haltgate::peer::v1 as peer;
use haltgate_protocol::proto::haltgate::peer::v1::forward_response::Outcome;
use haltgate_store::Member;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::proposal::forward_queue::{Call, ForwardQueue, MAX_CALLS_PER_MESSAGE, millis_until};
use crate::proposal::submit::Submitter;
use crate::transport::connection::{PeerConnection, TrafficClass};
use crate::transport::peer_client::Peers;

/// How long the leader may take to accept the stream.
const OPEN_TIMEOUT: Duration = Duration::from_millis(500);
/// The pause after a failed attempt to open the stream.
const OPEN_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How often an idle stream checks whether this node's TLS configuration has changed.
const GENERATION_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps a stream open to each successive remote leader until the node stops.
pub(crate) async fn run(submitter: Arc<Submitter>) {
    let (replica, peers) = (&submitter.replica, &submitter.replica.peers);
    let mut updates = replica.watch_status();
    while replica.is_running() {
        let leader = updates.borrow_and_update().leader.clone();
        if let Some((raft_id, member)) = leader.as_ref().filter(|(id, _)| *id != replica.raft_id()) {
            let leader_changed = updates.wait_for(|latest| latest.leader != leader);
            let Some(stream) = CallStream::open(peers, *raft_id, member).await else {
                let _changed = tokio::time::timeout(OPEN_RETRY_INTERVAL, leader_changed).await;
                continue;
            };
            stream.run(peers, &submitter.forward_queue, leader_changed).await;
        } else if updates.changed().await.is_err() {
            return;
        }
    }
}

/// A stream to the leader and the calls that are waiting for a response on it.
struct CallStream {
    /// The leader's Raft ID.
    leader: u64,
    connection: PeerConnection,
    requests: mpsc::Sender<peer::ForwardCallsRequest>,
    responses: Streaming<peer::ForwardCallsResponse>,
    /// The calls that have been sent, by sequence number.
    in_flight: BTreeMap<u64, Call>,
    /// The sequence number of the last call that was sent.
    last_number: u64,
}

impl CallStream {
    /// Opens a stream and waits for the leader to accept it, so that no call is lost on a stream
    /// that the leader rejects. Returns `None` if the leader rejects it or does not respond in
    /// time.
    async fn open(peers: &Peers, leader: u64, member: &Member) -> Option<Self> {
        let connection = peers.pool.connection(member, TrafficClass::Calls);
        let (requests, outgoing) = mpsc::channel(1);
        let mut client = connection.client();
        let opening = client.forward_calls(ReceiverStream::new(outgoing));
        let opened = tokio::time::timeout(OPEN_TIMEOUT, opening).await.ok()?.ok()?;
        Some(Self {
            leader,
            connection,
            requests,
            responses: opened.into_inner(),
            in_flight: BTreeMap::new(),
            last_number: 0,
        })
    }

    /// Sends calls and delivers responses until the leader changes, the stream ends or the
    /// connection must be replaced. A background task then waits for the outstanding responses.
    async fn run(mut self, peers: &Peers, queue: &ForwardQueue, leader_changed: impl Future) {
        // The generation changes with this node's TLS configuration, and the stream must then be
        // opened again on a new connection.
        let generation = peers.pool.generation();
        let mut receiver = queue.open(self.leader, self.connection.clone());
        let (requests, mut unsent) = (self.requests.clone(), Vec::new());
        let mut leader_changed = pin!(leader_changed);
        while peers.pool.generation() == generation {
            tokio::select! {
                // While the stream applies backpressure, calls accumulate into larger batches.
                Ok(permit) = requests.reserve(), if !unsent.is_empty() => {
                    let calls = self.mark_in_flight(&mut unsent);
                    self.connection.record_request();
                    permit.send(peer::ForwardCallsRequest { sender: peers.sender(self.leader), calls });
                }
                _ = receiver.calls.recv_many(&mut unsent, MAX_CALLS_PER_MESSAGE), if unsent.is_empty() => {}
                message = self.responses.message() => if !self.deliver(message) { break },
                _ = &mut receiver.closed => break,
                _ = &mut leader_changed => break,
                () = tokio::time::sleep(GENERATION_POLL_INTERVAL) => {}
            }
        }
        queue.close();
        receiver.calls.close();
        while let Ok(call) = receiver.calls.try_recv() {
            unsent.push(call);
        }
        // These calls never left this node, so they can be retried even if they are not idempotent.
        for call in unsent {
            let outcome = Some(Outcome::Unavailable(peer::Unavailable::NotLeader.into()));
            let _caller_gone = call.responder.send(peer::ForwardResponse { outcome });
        }
        if let Some(deadline) = self.in_flight.values().map(|call| call.deadline).max() {
            tokio::spawn(tokio::time::timeout_at(deadline, self.drain()));
        }
    }

    /// Assigns sequence numbers to the calls whose callers are still waiting, and returns their
    /// wire form.
    fn mark_in_flight(&mut self, unsent: &mut Vec<Call>) -> Vec<peer::ForwardedCall> {
        let awaited = unsent.drain(..).filter(|call| !call.responder.is_closed());
        let numbered = awaited.map(|mut call| {
            self.last_number = self.last_number.wrapping_add(1);
            let forwarded = peer::ForwardedCall {
                number: self.last_number,
                command: std::mem::take(&mut call.command),
                deadline_ms: millis_until(call.deadline),
                traceparent: std::mem::take(&mut call.traceparent),
            };
            self.in_flight.insert(self.last_number, call);
            forwarded
        });
        numbered.collect()
    }

    /// Delivers responses until no call is in flight or the stream ends.
    async fn drain(mut self) {
        while !self.in_flight.is_empty() {
            let message = self.responses.message().await;
            if !self.deliver(message) {
                return;
            }
        }
    }

    /// Passes the responses in a message to their callers. Returns `false` if the stream has ended.
    fn deliver(&mut self, message: Result<Option<peer::ForwardCallsResponse>, Status>) -> bool {
        let Ok(Some(message)) = message else {
            return false;
        };
        self.connection.record_response();
        for result in message.answers {
            if let (Some(call), Some(response)) = (self.in_flight.remove(&result.number), result.response) {
                let _caller_gone = call.responder.send(response);
            }
        }
        true
    }
}
