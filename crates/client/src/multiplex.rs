//! Sends PreExec and PostExec requests over shared `Multiplex` streams.
//!
//! A stream only saves the cost of a unary RPC. Whenever no stream can carry a request, the pool
//! sends it as a unary RPC instead, so streams add no new errors and need no retry logic.
//!
//! The node authenticates a stream with the credential that opened it, so each API key has its own
//! stream. A stream is opened only after a unary request with its credential has succeeded. Invalid
//! keys therefore cannot occupy the limited number of streams.

use std::any::Any;
use std::collections::HashMap;
use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use haltgate_decision::NanoUsd;
use haltgate_protocol::error::METADATA_KEY;
use haltgate_protocol::proto::shackle::v1 as sp;
use haltgate_protocol::proto::shackle::v1::multiplex_request::Request as Item;
use haltgate_protocol::proto::shackle::v1::multiplex_response::Result as Outcome;
use haltgate_protocol::proto::shackle::v1::shackle_daemon_client::ShackleDaemonClient;
use haltgate_protocol::rpc::{NOT_LEADER_HEADER, Unary};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{mpsc, oneshot};
use tonic::metadata::{AsciiMetadataValue, MetadataValue};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

/// The maximum number of streams to one node. It leaves most of a connection's 1,024 concurrent
/// requests for unary RPCs, and most of the node's streams for watching halts.
const STREAMS_MAX: usize = 64;
/// The number of requests that may wait to be written to one stream. It fills one batch of the
/// leader.
const QUEUED_MAX: usize = 256;
/// The size of the largest request on a stream. A larger one would delay the requests behind it,
/// and a node rejects messages of more than 32 KiB.
const REQUEST_BYTES_MAX: usize = 16 << 10;
/// A stream closes after this time without a request, which makes room for a busier API key.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The time after the end of a stream, or a failure to open it, before it is opened again.
const REOPEN_DELAY: Duration = Duration::from_secs(1);

/// The streams to one node, by the value of their `authorization` header. Dropping this closes
/// them after their pending requests have been answered.
#[derive(Debug, Default)]
pub(crate) struct Streams(Mutex<HashMap<Option<AsciiMetadataValue>, Arc<Stream>>>);

#[derive(Debug)]
struct Stream {
    requests: mpsc::Sender<sp::MultiplexRequest>,
    waiters: Arc<Waiters>,
    next_id: AtomicU64,
}

/// The callers that wait for a response, by correlation ID. The value is `None` before the stream
/// is open and after it has ended.
type Waiters = Mutex<Option<HashMap<u64, oneshot::Sender<sp::MultiplexResponse>>>>;

impl Streams {
    /// Sends a request on the credential's stream, and returns what the unary RPC would return.
    /// `timeout` is only sent to the node, so the caller must enforce it.
    ///
    /// Returns `None` if no stream can take the request, or if the stream ends before the response
    /// arrives. In the second case, the node may have executed the request, so the request must be
    /// idempotent.
    pub async fn call<M: Unary>(
        &self,
        authorization: &Option<AsciiMetadataValue>,
        message: &M,
        timeout: Duration,
    ) -> Option<Result<Response<M::Reply>, Status>> {
        if message.encoded_len() > REQUEST_BYTES_MAX {
            return None;
        }
        let stream = Arc::clone(self.0.lock().get(authorization)?);
        let item = to_item(message)?;
        let correlation_id = stream.next_id.fetch_add(1, Ordering::Relaxed);
        let (sender, receiver) = oneshot::channel();
        stream.waiters.lock().as_mut()?.insert(correlation_id, sender);
        let _remove_waiter = DropGuard::new(&stream.waiters, |waiters| {
            if let Some(waiters) = waiters.lock().as_mut() {
                waiters.remove(&correlation_id);
            }
        });
        stream.requests.try_reserve().ok()?.send(sp::MultiplexRequest {
            correlation_id,
            // Zero would select the node's default timeout.
            timeout_ms: u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX).max(1),
            request: Some(item),
        });
        let received = receiver.await.ok()?;
        let response: Box<dyn Any> = match received.result? {
            Outcome::PreExec(verdict) => Box::new(Response::new(verdict)),
            Outcome::PostExec(result) => {
                let charged = NanoUsd::new(result.charged_nanos);
                Box::new(haltgate_protocol::agent::report::response(
                    charged,
                    result.warnings,
                ))
            }
            Outcome::Error(error) => return Some(Err(to_status(error))),
        };
        let mut response = *response.downcast::<Response<M::Reply>>().ok()?;
        if received.not_leader {
            let value = AsciiMetadataValue::from_static("1");
            response.metadata_mut().insert(NOT_LEADER_HEADER, value);
        }
        Some(Ok(response))
    }

    /// Opens a stream for the credential in the background, unless it has one or the limit has been
    /// reached.
    pub fn open(self: &Arc<Self>, channel: &Channel, authorization: &Option<AsciiMetadataValue>) {
        let mut streams = self.0.lock();
        if streams.len() >= STREAMS_MAX || streams.contains_key(authorization) {
            return;
        }
        let (requests, queued) = mpsc::channel(QUEUED_MAX);
        let waiters = Arc::<Waiters>::default();
        let stream = Stream {
            requests,
            waiters: Arc::clone(&waiters),
            next_id: AtomicU64::new(0),
        };
        streams.insert(authorization.clone(), Arc::new(stream));
        let mut request = Request::new(outgoing(queued, Arc::clone(&waiters)));
        if let Some(value) = authorization {
            request.metadata_mut().insert("authorization", value.clone());
        }
        let (all, channel, authorization) = (Arc::downgrade(self), channel.clone(), authorization.clone());
        tokio::spawn(async move {
            // The error is not needed, because each waiter repeats its request as a unary RPC.
            let _ended = receive(channel, request, &waiters).await;
            *waiters.lock() = None;
            tokio::time::sleep(REOPEN_DELAY).await;
            if let Some(all) = all.upgrade() {
                all.0.lock().remove(&authorization);
            }
        });
    }
}

/// Returns the queued requests, except those whose callers have stopped waiting. The result ends
/// when the stream has been idle for `IDLE_TIMEOUT`.
fn outgoing(
    queued: mpsc::Receiver<sp::MultiplexRequest>,
    waiters: Arc<Waiters>,
) -> impl futures::Stream<Item = sp::MultiplexRequest> + Send + 'static {
    futures::stream::unfold((queued, waiters), |(mut queued, waiters)| async move {
        loop {
            let Ok(request) = tokio::time::timeout(IDLE_TIMEOUT, queued.recv()).await else {
                // A request that was queued just before this is still received.
                queued.close();
                continue;
            };
            let request = request?;
            let id = request.correlation_id;
            let is_awaited = waiters.lock().as_ref().is_some_and(|all| all.contains_key(&id));
            if is_awaited {
                return Some((request, (queued, waiters)));
            }
        }
    })
}

/// Opens a stream and passes each response to its waiter, until the stream ends.
async fn receive(
    channel: Channel,
    request: Request<impl futures::Stream<Item = sp::MultiplexRequest> + Send + 'static>,
    waiters: &Waiters,
) -> Result<(), Status> {
    let mut client = ShackleDaemonClient::new(channel);
    let mut responses = client.multiplex(request).await?.into_inner();
    *waiters.lock() = Some(HashMap::new());
    while let Some(response) = responses.message().await? {
        let id = response.correlation_id;
        let waiter = waiters.lock().as_mut().and_then(|all| all.remove(&id));
        if let Some(waiter) = waiter {
            let _sent = waiter.send(response);
        }
    }
    Ok(())
}

/// Wraps a request for a stream. Returns `None` if streams do not carry its type.
fn to_item(message: &dyn Any) -> Option<Item> {
    match message.downcast_ref::<sp::PreExecRequest>() {
        Some(call) => Some(Item::PreExec(call.clone())),
        None => message.downcast_ref().cloned().map(Item::PostExec),
    }
}

/// Builds the status with which the unary RPC would have failed.
fn to_status(error: sp::MultiplexError) -> Status {
    let detail = error.detail.unwrap_or_default();
    let encoded = MetadataValue::from_bytes(&detail.encode_to_vec());
    let mut status = Status::new(error.grpc_code.into(), detail.message);
    status.metadata_mut().insert_bin(METADATA_KEY, encoded);
    status
}
