//! `PreExecStream`, which decides many calls concurrently and returns the responses in request
//! order.
//!
//! Each request is a PreExec, with which an agent asks whether it may call a tool. The verdict
//! ALLOW permits the call. It is checked again before it is sent, because the kill switch may have
//! been engaged while the response was waiting.
//!
//! A stream has three stages. [`read`] buffers incoming requests, [`decide`] admits (rate-limits
//! and authorizes) and decides them, and [`Responses`] checks each ALLOW again when the client is
//! ready to receive it. Limits slow a stream down (backpressure) instead of failing its requests.

use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{FutureExt as _, StreamExt as _, stream};
use haltgate_cluster::Permit;
use haltgate_wire::RpcError;
use haltgate_wire::proto::shackle::v1 as proto;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Status, Streaming};

use crate::auth::admission::RequestContext;
use crate::grpc::middleware::with_detail;
use crate::grpc::service::ResponseStream;
use crate::grpc::subscription::{LIVENESS_INTERVAL, StreamLiveness};
use crate::identity::caller::Caller;
use crate::limits::fair_scheduler;
use crate::state::ServerState;
use crate::telemetry::availability;
use crate::verdict_pipeline::pre_exec;

/// A request or a response, with its context.
type WithContext<T> = Result<(T, RequestContext), Status>;

/// A response and its slot. A stream has `limits.stream_in_flight` slots. A request takes one
/// before it is admitted and keeps it until its response is taken for sending, so a client that
/// stops reading also stops the admission of its requests.
type Decided = (WithContext<proto::PreExecResponse>, Option<OwnedSemaphorePermit>);

/// A request that has been read but not yet admitted.
///
/// The second element is `Ok` with a permit if memory was reserved for the request. `Err` is not a
/// failure. It means that the reader has paused because the quota is exhausted, and contains the
/// channel that resumes it.
type Buffered = (
    Result<proto::PreExecRequest, Status>,
    Result<Permit, oneshot::Sender<()>>,
);

/// The estimated memory overhead of a buffered request, in addition to its encoded size.
const REQUEST_OVERHEAD_BYTES: usize = 1 << 10;

/// Serves a stream. The first request that fails ends it.
pub async fn pre_exec_stream(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    incoming: Streaming<proto::PreExecRequest>,
) -> Result<ResponseStream<proto::PreExecResponse>, RpcError> {
    let (buffer, waiting) = mpsc::unbounded_channel();
    let (decided, in_order) = mpsc::channel(state.config.limits.stream_in_flight);
    let (state, caller) = (Arc::clone(state), Arc::clone(&ctx.caller));
    fair_scheduler::spawn(read(Arc::clone(&state), Arc::clone(&caller), incoming, buffer));
    fair_scheduler::spawn(decide(Arc::clone(&state), caller, waiting, decided));
    let responses = Responses {
        state,
        in_order,
        synced_at: ctx.arrived,
    };
    // The state of `unfold` becomes `None` after an error, which ends the stream.
    Ok(Box::pin(stream::unfold(Some(responses), |responses| async {
        let mut responses = responses?;
        let response = responses.next().await?;
        if let Err(status) = &response
            && RpcError::from_status(status).code.lowers_availability()
        {
            availability::counted_by_node(&responses.state.metrics).inc();
        }
        let continues = response.is_ok();
        Some((response, continues.then_some(responses)))
    })))
}

/// Reads requests eagerly, because the HTTP/2 library closes a connection that has many small
/// unread frames. If the buffer quota is exhausted, this stops reading, which applies backpressure
/// to the client.
async fn read(
    state: Arc<ServerState>,
    caller: Arc<Caller>,
    mut incoming: Streaming<proto::PreExecRequest>,
    buffer: mpsc::UnboundedSender<Buffered>,
) {
    let mut draining = state.health.draining.clone();
    let mut drained = pin!(draining.wait_for(|draining| *draining).map(drop));
    let (mut closed, mut invalid) = (pin!(buffer.closed()), pin!(until_invalid(&state, &caller)));
    loop {
        let message = tokio::select! {
            message = incoming.message() => message.transpose(),
            () = &mut drained => return,
            () = &mut closed => return,
            // An idle stream must also end when its credential becomes invalid.
            status = &mut invalid => Some(Err(status)),
        };
        let Some(message) = message else { return };
        let is_last = message.is_err();
        let bytes = message.as_ref().map_or(0, prost::Message::encoded_len);
        let bytes = bytes.saturating_add(REQUEST_OVERHEAD_BYTES);
        let mut resumed = None;
        let permit = state
            .admission
            .stream_buffer
            .try_acquire(&caller.quota_key, bytes);
        let permit = permit.ok_or_else(|| {
            let (sender, receiver) = oneshot::channel();
            resumed = Some(receiver);
            sender
        });
        // Without a permit, the request is still buffered, but reading pauses until `admit` has
        // taken that request. A stream therefore exceeds its quota by at most one request.
        if buffer.send((message, permit)).is_err() || is_last {
            return;
        }
        if let Some(resumed) = resumed
            && resumed.await.is_err()
        {
            return;
        }
    }
}

/// Decides up to `limits.stream_in_flight` requests concurrently within one task.
async fn decide(
    state: Arc<ServerState>,
    caller: Arc<Caller>,
    waiting: mpsc::UnboundedReceiver<Buffered>,
    decided: mpsc::Sender<Decided>,
) {
    let max = state.config.limits.stream_in_flight;
    let slots = Arc::new(Semaphore::new(max));
    let mut responses = UnboundedReceiverStream::new(waiting)
        .then(|waiting| async {
            let slot = Arc::clone(&slots).acquire_owned().await.ok();
            (admit(&state, &caller, waiting).await, slot)
        })
        .take_until(decided.closed())
        .map(|(admitted, slot)| respond(&state, admitted).map(|response| (response, slot)))
        .buffered(max)
        .boxed();
    // INVARIANT: an admitted request always runs to completion. Otherwise a call that needs
    // approval could be committed without its parameters being stored. A slow client cannot block
    // this, because the channel has capacity for every slot.
    while let Some(response) = responses.next().await {
        let _sent = decided.send(response).await;
    }
}

/// Admits one request. Each is authorized separately, because the stream can outlive the
/// certificate.
async fn admit(
    state: &ServerState,
    caller: &Arc<Caller>,
    (message, memory_permit): Buffered,
) -> WithContext<proto::PreExecRequest> {
    if let Err(resume) = memory_permit {
        // This fails only if the reader has already ended.
        let _sent = resume.send(());
    }
    let message = message.map_err(|status| with_detail(&status))?;
    let timeout = Duration::from_millis(state.config.limits.deadline_ms);
    let ctx = state.admit_streamed(caller, &message.session_id, timeout).await;
    Ok((message, ctx.map_err(|failure| state.cluster.status(failure))?))
}

/// Completes when the caller's credential becomes invalid or the node loses its leader.
async fn until_invalid(state: &Arc<ServerState>, caller: &Arc<Caller>) -> Status {
    let liveness = StreamLiveness::new(state, caller);
    loop {
        tokio::time::sleep(LIVENESS_INTERVAL).await;
        if let Err(status) = liveness.check() {
            return status;
        }
    }
}

/// Decides one admitted request. A panic becomes an error response, because it would otherwise also
/// abort the other requests that run in this task.
async fn respond(
    state: &Arc<ServerState>,
    admitted: WithContext<proto::PreExecRequest>,
) -> WithContext<proto::PreExecResponse> {
    let (message, ctx) = admitted?;
    let response = AssertUnwindSafe(pre_exec::pre_exec(state, &ctx, message)).catch_unwind();
    let on_panic = |_panic| Err(RpcError::internal("internal error while deciding the call"));
    match response.await.unwrap_or_else(on_panic) {
        Ok(response) => Ok((response, ctx.completed())),
        Err(failure) => Err(state.cluster.status(failure)),
    }
}

/// The responses of a stream, in request order.
struct Responses {
    state: Arc<ServerState>,
    in_order: mpsc::Receiver<Decided>,
    /// The time when this node last confirmed with the leader that its state is current.
    synced_at: Instant,
}

impl Responses {
    /// Returns the next response. This runs when HTTP/2 is ready to send it. An ALLOW is
    /// revalidated at this point, because it may have waited a long time for earlier responses or
    /// for the client.
    async fn next(&mut self) -> Option<Result<proto::PreExecResponse, Status>> {
        let (response, mut ctx) = match self.in_order.recv().await?.0 {
            Ok(decided) => decided,
            Err(status) => return Some(Err(status)),
        };
        let now = Instant::now();
        // `revalidate` treats `ctx.arrived` as the last time that this node's state was known to be
        // current, and contacts the leader if that was too long ago. Use the later of the verdict's
        // time (set by `RequestContext::completed`) and the stream's last contact with the leader,
        // so that a backlog of responses needs only one round trip.
        ctx.arrived = ctx.arrived.max(self.synced_at);
        // This must match the condition under which `revalidate` contacts the leader.
        let contacts_leader = ctx.arrived.elapsed() >= pre_exec::LOCAL_STATE_MAX_AGE;
        let ctx = ctx.with_timeout(Duration::from_millis(self.state.config.limits.deadline_ms));
        if let Err(failure) = pre_exec::revalidate(&self.state, &ctx, &response).await {
            return Some(Err(self.state.cluster.status(failure)));
        }
        if contacts_leader && response.verdict() == proto::Verdict::Allow {
            self.synced_at = now;
        }
        Some(Ok(response))
    }
}
