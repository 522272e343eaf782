//! PreExecStream: many questions on one connection, decided side by side, answered in their order.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::{Permit, QuotaKey};
use futures::{FutureExt as _, StreamExt as _, stream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Status, Streaming};
use wire::proto::shackle::v1 as proto;
use wire::{Code, RpcError};

use crate::auth::admission::RequestContext;
use crate::grpc::middleware::with_detail;
use crate::grpc::service::Streamed;
use crate::grpc::subscription::{LIVENESS_INTERVAL, StreamLiveness};
use crate::identity::caller::Caller;
use crate::limits::fair_scheduler;
use crate::pipeline::pre_exec;
use crate::state::ServerState;

type Answer = Result<proto::PreExecResponse, Status>;

/// A question or its answer, and whoever asked it.
type Asked<T> = Result<(T, RequestContext), Status>;

/// An answer, and the place that its question takes in the stream until it is read.
type Decided = (Asked<proto::PreExecResponse>, Option<OwnedSemaphorePermit>);

/// What came on a stream and waits for a place: with its part of the room for such, or with whoever reads on when it has
/// one.
type Waiting = (
    Result<proto::PreExecRequest, Status>,
    Result<Permit, oneshot::Sender<()>>,
);

/// What one takes in memory beside its own bytes.
const QUESTION: usize = 1 << 10;

/// Answers a stream. A question that fails ends it.
pub async fn pre_exec_stream(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    incoming: Streaming<proto::PreExecRequest>,
) -> Result<Streamed<proto::PreExecResponse>, RpcError> {
    let (ahead, waiting) = mpsc::unbounded_channel();
    let (decided, in_order) = mpsc::channel(state.config.limits.stream_in_flight);
    let (state, caller) = (Arc::clone(state), Arc::clone(&ctx.caller));
    fair_scheduler::spawn(read(
        Arc::clone(&state),
        ctx.caller.quota_key.clone(),
        Arc::clone(&caller),
        incoming,
        ahead,
    ));
    fair_scheduler::spawn(decide(Arc::clone(&state), caller, waiting, decided));
    let answers = Answers {
        state,
        in_order,
        told: ctx.arrived,
    };
    Ok(Box::pin(stream::unfold(Some(answers), |answers| async {
        let mut answers = answers?;
        let answer = answers.next().await?;
        let goes_on = answer.is_ok();
        Some((answer, goes_on.then_some(answers)))
    })))
}

/// Takes in what was written ahead: HTTP/2 gives a connection up that leaves many small frames unread. Where too much of it
/// waits on this node, the client's stream does.
async fn read(
    state: Arc<ServerState>,
    who: QuotaKey,
    caller: Arc<Caller>,
    mut incoming: Streaming<proto::PreExecRequest>,
    ahead: mpsc::UnboundedSender<Waiting>,
) {
    let mut draining = state.draining.clone();
    loop {
        let message = tokio::select! {
            message = incoming.message() => message.transpose(),
            _ = draining.wait_for(|draining| *draining) => return,
            () = ahead.closed() => return,
            // Whoever asks nothing has to go as well.
            status = no_longer_holds(&state, &caller) => Some(Err(status)),
        };
        let Some(message) = message else { return };
        let is_last = message.is_err();
        let bytes = message.as_ref().map_or(0, prost::Message::encoded_len);
        let bytes = bytes.saturating_add(QUESTION);
        let (begun, begins) = oneshot::channel();
        let place = state.admission.stream_buffer.take(&who, bytes).ok_or(begun);
        let has_room = place.is_ok();
        if ahead.send((message, place)).is_err() || is_last || (!has_room && begins.await.is_err()) {
            return;
        }
    }
}

/// Has the questions decided side by side, so many at once, all in one task.
async fn decide(
    state: Arc<ServerState>,
    caller: Arc<Caller>,
    waiting: mpsc::UnboundedReceiver<Waiting>,
    decided: mpsc::Sender<Decided>,
) {
    let max = state.config.limits.stream_in_flight;
    let places = Arc::new(Semaphore::new(max));
    let mut answers = UnboundedReceiverStream::new(waiting)
        .then(|waiting| async {
            let place = Arc::clone(&places).acquire_owned().await.ok();
            (admit(&state, &caller, waiting).await, place)
        })
        .take_until(decided.closed())
        .map(|(admitted, place)| answer(&state, admitted).map(|answer| (answer, place)))
        .buffered(max)
        .boxed();
    // INVARIANT: what was admitted goes its whole road, or a held call would lack its arguments. A slow reader holds up none:
    // there is room for an answer to each place.
    while let Some(answer) = answers.next().await {
        let _gone = decided.send(answer).await;
    }
}

/// Each question is admitted by itself: the stream may outlive the certificate.
async fn admit(
    state: &ServerState,
    caller: &Arc<Caller>,
    (message, ahead): Waiting,
) -> Asked<proto::PreExecRequest> {
    if let Err(begun) = ahead {
        // Whoever read it has gone where this fails.
        let _gone = begun.send(());
    }
    let message = message.map_err(|status| with_detail(&status))?;
    let timeout = Duration::from_millis(state.config.limits.deadline_ms);
    let ctx = state.admit_streamed(caller, &message.session_id, timeout).await;
    Ok((message, ctx.map_err(|failure| state.status(failure))?))
}

/// Ends when the caller's certificate does, or the trust in it, or when nobody leads this node.
async fn no_longer_holds(state: &Arc<ServerState>, caller: &Arc<Caller>) -> Status {
    let mut leave = StreamLiveness::new(state, caller);
    loop {
        tokio::time::sleep(LIVENESS_INTERVAL).await;
        if let Err(status) = leave.check() {
            return status;
        }
    }
}

async fn answer(
    state: &Arc<ServerState>,
    admitted: Asked<proto::PreExecRequest>,
) -> Asked<proto::PreExecResponse> {
    let (message, ctx) = admitted?;
    let answer = AssertUnwindSafe(pre_exec::pre_exec(state, &ctx, message)).catch_unwind();
    let broken = |_panic| {
        Err(RpcError::new(
            Code::Internal,
            "the question could not be answered",
        ))
    };
    let answer = answer.await.unwrap_or_else(broken);
    Ok((answer.map_err(|failure| state.status(failure))?, ctx.completed()))
}

/// Answers in the order of their questions.
struct Answers {
    state: Arc<ServerState>,
    in_order: mpsc::Receiver<Decided>,
    /// When this node was last told by the leader what stands.
    told: Instant,
}

impl Answers {
    /// The next one, when HTTP/2 has room for it: what it says is looked at then, as it may have waited long for those before
    /// it, and for its reader.
    async fn next(&mut self) -> Option<Answer> {
        let (answer, mut ctx) = match self.in_order.recv().await?.0 {
            Ok(answered) => answered,
            Err(status) => return Some(Err(status)),
        };
        let now = Instant::now();
        ctx.arrived = ctx.arrived.max(self.told);
        let asks_leader = ctx.arrived.elapsed() >= pre_exec::LOCAL_STATE_MAX_AGE;
        let ctx = ctx.with_timeout(Duration::from_millis(self.state.config.limits.deadline_ms));
        if let Err(failure) = pre_exec::revalidate(&self.state, &ctx, &answer).await {
            return Some(Err(self.state.status(failure)));
        }
        if asks_leader && answer.verdict() == proto::Verdict::Allow {
            self.told = now;
        }
        Some(Ok(answer))
    }
}
