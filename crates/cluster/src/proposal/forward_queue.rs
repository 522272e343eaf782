//! The queue of calls that a follower is about to forward to the leader.
//!
//! Callers put calls into the queue, and `forward_stream` sends them in batches. The queue is open
//! only while there is a stream to the leader.

use std::time::Duration;

use haltgate_protocol::proto::haltgate::peer::v1 as peer;
use parking_lot::Mutex;
use prost::bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::error::Unavailable;
use crate::proposal::trace;
use crate::transport::connection::PeerConnection;

/// The maximum number of calls in one stream message.
pub(crate) const MAX_CALLS_PER_MESSAGE: usize = 256;
/// Larger commands are forwarded in separate requests, so that a full batch fits into one message.
const MAX_CALL_BYTES: usize = 16 << 10;
/// The capacity of the queue, which equals that of the leader's queue.
const MAX_QUEUED_CALLS: usize = 4_096;

/// The sending side of the queue. It contains `None` while there is no stream to the leader.
#[derive(Default)]
pub(crate) struct ForwardQueue(Mutex<Option<ForwardSender>>);

struct ForwardSender {
    /// The Raft ID of the leader that the stream is connected to.
    leader: u64,
    connection: PeerConnection,
    calls: mpsc::Sender<Call>,
    /// Dropping this completes [`ForwardReceiver::closed`].
    _open: oneshot::Sender<()>,
}

/// The receiving side of the queue.
pub(crate) struct ForwardReceiver {
    pub calls: mpsc::Receiver<Call>,
    /// Completes when the queue is closed.
    pub closed: oneshot::Receiver<()>,
}

/// An encoded command that is waiting for the leader's response.
pub(crate) struct Call {
    pub command: Bytes,
    /// The W3C trace context, which is empty if the call is not traced.
    pub traceparent: String,
    pub deadline: Instant,
    pub responder: oneshot::Sender<peer::ForwardResponse>,
}

impl ForwardQueue {
    /// Queues a command for the stream to `leader` and returns the channel on which the response
    /// arrives. The channel closes if the stream breaks.
    ///
    /// Returns `None` if the command must be sent in a separate request, and an error if the queue
    /// is full.
    pub fn send(
        &self,
        leader: u64,
        command: &Bytes,
        deadline: Instant,
    ) -> Result<Option<oneshot::Receiver<peer::ForwardResponse>>, Unavailable> {
        let sender = self.0.lock();
        let sender = match &*sender {
            Some(sender) if sender.leader == leader && command.len() <= MAX_CALL_BYTES => sender,
            Some(_) | None => return Ok(None),
        };
        let (responder, response) = oneshot::channel();
        let call = Call {
            command: command.clone(),
            traceparent: trace::traceparent(),
            deadline,
            responder,
        };
        match sender.calls.try_send(call) {
            Ok(()) => Ok(Some(response)),
            Err(mpsc::error::TrySendError::Full(_)) => Err(Unavailable::Overloaded),
            Err(mpsc::error::TrySendError::Closed(_)) => Ok(None),
        }
    }

    /// Starts accepting calls for `leader`. The owner of the receiver sends them over `connection`.
    pub fn open(&self, leader: u64, connection: PeerConnection) -> ForwardReceiver {
        let (sender, calls) = mpsc::channel(MAX_QUEUED_CALLS);
        let (open, closed) = oneshot::channel();
        *self.0.lock() = Some(ForwardSender {
            leader,
            connection,
            calls: sender,
            _open: open,
        });
        ForwardReceiver { calls, closed }
    }

    /// Stops accepting calls until a new stream is opened. Calls that were already sent still
    /// receive their responses.
    pub fn close(&self) {
        *self.0.lock() = None;
    }

    /// Closes the queue if its connection is unresponsive, and returns whether it did. A caller
    /// uses this after its own call received no response.
    pub fn close_if_unresponsive(&self) -> bool {
        let is_unresponsive = |sender: &mut ForwardSender| sender.connection.is_unresponsive();
        let closed = self.0.lock().take_if(is_unresponsive);
        closed.is_some()
    }
}

/// Returns the time that remains until `deadline`, for a `deadline_ms` field.
pub(crate) fn millis_until(deadline: Instant) -> u32 {
    millis(deadline.saturating_duration_since(Instant::now()))
}

/// Converts a timeout for a `deadline_ms` field.
pub(crate) fn millis(timeout: Duration) -> u32 {
    u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX)
}
