//! Where calls wait that go to the leader together.

use std::sync::{Mutex, MutexGuard, PoisonError};

use futures::FutureExt as _;
use prost::bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use wire::proto::haltgate::peer::v1 as peer;

use crate::error::{ProposeError, Unavailable};
use crate::proposal::trace;
use crate::transport::connection::PeerConnection;

/// Calls in one message, each of at most so many bytes: larger commands travel alone. Together they fit into a message.
pub(crate) const TOGETHER_MAX: usize = 256;
const CALL_BYTES_MAX: usize = 16 << 10;
/// Calls that wait to be sent. The leader takes fewer.
const WAITING_MAX: usize = 4_096;

/// Where calls are handed over, while there is a stream to the leader.
#[derive(Default)]
pub(crate) struct ForwardQueue(Mutex<Option<ForwardSender>>);

struct ForwardSender {
    leader: u64,
    line: PeerConnection,
    calls: mpsc::Sender<Call>,
    /// Ends with this.
    _open: oneshot::Sender<()>,
}

/// The other end.
pub(crate) struct ForwardReceiver {
    pub calls: mpsc::Receiver<Call>,
    /// Comes when no more calls do.
    pub closed: oneshot::Receiver<()>,
}

pub(crate) struct Call {
    pub command: Bytes,
    pub traceparent: String,
    pub deadline: Instant,
    pub answer: oneshot::Sender<peer::ForwardResponse>,
}

impl ForwardQueue {
    /// Sends a command with others. None where it has to travel alone; the answer is none where the stream broke.
    pub fn send(
        &self,
        leader: u64,
        command: &Bytes,
        deadline: Instant,
    ) -> Option<Result<impl Future<Output = Option<peer::ForwardResponse>> + use<>, ProposeError>> {
        let way = self.way();
        let way = way.as_ref().filter(|way| way.leader == leader)?;
        if command.len() > CALL_BYTES_MAX {
            return None;
        }
        let (answer, answered) = oneshot::channel();
        let call = Call {
            command: command.clone(),
            traceparent: trace::traceparent(),
            deadline,
            answer,
        };
        match way.calls.try_send(call) {
            Ok(()) => Some(Ok(answered.map(Result::ok))),
            Err(mpsc::error::TrySendError::Full(_)) => {
                Some(Err(ProposeError::Unavailable(Unavailable::Overloaded)))
            }
            Err(mpsc::error::TrySendError::Closed(_)) => None,
        }
    }

    /// Takes calls for this leader from now on; whoever gives them out carries them over this line.
    pub fn open(&self, leader: u64, line: PeerConnection) -> ForwardReceiver {
        let (sender, calls) = mpsc::channel(WAITING_MAX);
        let (open, closed) = oneshot::channel();
        *self.way() = Some(ForwardSender {
            leader,
            line,
            calls: sender,
            _open: open,
        });
        ForwardReceiver { calls, closed }
    }

    /// Takes no more calls; another stream is opened. What was sent is still answered.
    pub fn close(&self) {
        *self.way() = None;
    }

    /// For whoever got no answer: closes the way where nobody else got one either, and says so.
    pub fn no_answer(&self) -> bool {
        let mut way = self.way();
        let is_silent = way.as_ref().is_some_and(|way| way.line.is_silent());
        if is_silent {
            *way = None;
        }
        is_silent
    }

    fn way(&self) -> MutexGuard<'_, Option<ForwardSender>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
