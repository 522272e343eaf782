//! Around every gRPC request: its message comes whole and soon or not at all, time and status are measured, errors that
//! gRPC makes by itself get a detail, and whoever makes hardly anything but errors waits for them. Answers are counted
//! until they are read.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use cluster::{Permit, QuotaKey, QuotaPool};
use futures::future::Either;
use opentelemetry::trace::FutureExt as _;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request, Response};
use tonic::metadata::MetadataValue;
use tonic::{Code as Grpc, Status};
use tower::{Layer, Service};
use wire::error::{METADATA_KEY, without_detail};
use wire::rpc::Rpc;
use wire::{Code, RpcError};

use crate::grpc::dispatch::grpc_timeout;
use crate::identity::Identity;
use crate::identity::caller::Caller;
use crate::limits::admin_rate::AdminRateLimiter;
use crate::limits::request_body::{INCOMING_BYTES_MAX, LimitedRequestBody};
use crate::limits::response_body::{LimitedResponseBody, OUTGOING_BYTES_MAX};
use crate::limits::token_bucket::RateLimiter;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::otlp;

/// The longest that a call takes from its headers to its answer, its message included, where its client grants no less. Streams
/// answer at once.
const CALL_MAX: Duration = Duration::from_secs(30);

/// Errors a second that one identity is told; more wait for their turn. No honest one makes as many, and telling them
/// takes the processors from everybody else.
const ERRORS_MAX: u32 = 100;

/// Requests a second of one identity that may be traced: a caller says itself which shall be, and the spans of all wait in one
/// short queue.
const TRACED_MAX: u32 = 100;

/// Puts `Outer` around the services of the clients' port.
#[derive(Debug, Clone)]
pub struct GrpcLayer {
    metrics: Metrics,
    /// Where requests are traced: how many of each identity.
    traces: Option<Arc<RateLimiter<QuotaKey>>>,
    /// Room for the bytes of messages that have not come to their end.
    incoming: Arc<QuotaPool>,
    /// And for those of answers that nobody has read.
    outgoing: Arc<QuotaPool>,
    errors: Arc<RateLimiter<QuotaKey>>,
    pace: Arc<AdminRateLimiter>,
}

impl GrpcLayer {
    pub fn new(metrics: Metrics, pace: Arc<AdminRateLimiter>, traces: bool) -> Self {
        Self {
            metrics,
            traces: traces.then(|| Arc::new(RateLimiter::new(TRACED_MAX))),
            incoming: QuotaPool::new(INCOMING_BYTES_MAX),
            outgoing: QuotaPool::new(OUTGOING_BYTES_MAX),
            errors: Arc::new(RateLimiter::new(ERRORS_MAX)),
            pace,
        }
    }
}

impl<S> Layer<S> for GrpcLayer {
    type Service = GrpcMiddleware<S>;

    fn layer(&self, inner: S) -> GrpcMiddleware<S> {
        GrpcMiddleware {
            inner,
            around: self.clone(),
        }
    }
}

#[derive(Debug, Clone)]
pub struct GrpcMiddleware<S> {
    inner: S,
    around: GrpcLayer,
}

impl<S> Service<Request<Body>> for GrpcMiddleware<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, S::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let GrpcLayer {
            metrics,
            traces,
            incoming,
            outgoing,
            errors,
            pace,
        } = self.around.clone();
        let path = request.uri().path().to_owned();
        let caller = request.extensions().get::<Arc<Caller>>().cloned();
        let who = caller.as_ref().map(|caller| caller.quota_key.clone());
        let request = match caller {
            Some(caller) => request.map(|body| counted(body, &path, &caller, incoming, pace, &metrics)),
            None => request,
        };
        let granted = grpc_timeout(request.headers()).map_or(CALL_MAX, |granted| granted.min(CALL_MAX));
        let begun = Instant::now();
        let may_be_traced = |traces: Arc<RateLimiter<QuotaKey>>| traces.take(who.clone()?, begun).ok();
        let span = traces
            .and_then(may_be_traced)
            .map(|()| otlp::start_span(named(&path), request.headers()));
        let answering = self.inner.call(request);
        let answering = match &span {
            Some(span) => Either::Left(answering.with_context(span.clone())),
            None => Either::Right(answering),
        };
        Box::pin(async move {
            // A call whose message does not come to its end holds a place for so long and no longer.
            let mut response = match tokio::time::timeout(granted, answering).await {
                Ok(answered) => answered?,
                Err(_elapsed) => {
                    let failure = RpcError::new(
                        Code::DaemonUnavailable,
                        "the call did not come to its end in time",
                    );
                    failure.to_status().into_http()
                }
            };
            let status = Status::from_header_map(response.headers());
            if let Some(status) = &status
                && status.code() != Grpc::Ok
                && !has_detail(response.headers())
            {
                response = with_detail(status).into_http();
            }
            let rpc = named(&path);
            metrics
                .rpc_seconds
                .with_label_values(&[rpc])
                .observe(begun.elapsed().as_secs_f64());
            let grpc = Status::from_header_map(response.headers()).map_or(Grpc::Ok, |status| status.code());
            metrics.rpc_total.with_label_values(&[rpc, word(grpc)]).inc();
            if let Some(span) = span {
                otlp::end_span(&span, grpc);
            }
            let Some(who) = who else { return Ok(response) };
            if is_callers_own(grpc) {
                let turn = errors.reserve(who.clone(), Instant::now());
                // It still comes in the time that a caller grants, who may hold silence against the node.
                tokio::time::sleep(turn.min(granted.saturating_sub(begun.elapsed()) / 2)).await;
            }
            let place = response.extensions_mut().remove::<Option<Arc<Permit>>>();
            Ok(
                response
                    .map(|body| Body::new(LimitedResponseBody::new(body, outgoing, who, place.flatten()))),
            )
        })
    }
}

fn counted(
    body: Body,
    path: &str,
    caller: &Caller,
    room: Arc<QuotaPool>,
    pace: Arc<AdminRateLimiter>,
    metrics: &Metrics,
) -> Body {
    let rpc = Rpc::at(path);
    // A stream of questions may pause as long as it likes between two of them.
    let whole = rpc != Some(Rpc::PreExecStream);
    let mut body = LimitedRequestBody::new(body, room, caller.quota_key.clone(), whole);
    if let Ok(Identity::User {
        organization: Some(of),
        ..
    }) = &caller.identity
        && rpc.is_some()
    {
        let (person, of) = (caller.quota_key.name(), of.clone());
        let refused = metrics.rate_limited_total.clone();
        body.check_length(move |bytes| {
            let heard = pace.check_message(&person, &of, bytes, Instant::now());
            heard.inspect_err(|_| refused.with_label_values(&["bytes"]).inc())
        });
    }
    Body::new(body)
}

/// Says whether an error would come again however often one asks. What the cluster lacks for the moment is told at once.
const fn is_callers_own(grpc: Grpc) -> bool {
    matches!(
        grpc,
        Grpc::InvalidArgument
            | Grpc::NotFound
            | Grpc::PermissionDenied
            | Grpc::Unauthenticated
            | Grpc::Unimplemented
    )
}

fn has_detail(headers: &HeaderMap) -> bool {
    headers.contains_key(METADATA_KEY)
}

/// Gives an error that gRPC's own code made the detail that ours have, and the code of the specification.
pub fn with_detail(status: &Status) -> Status {
    let undecodable = status.code() == Grpc::Internal && status.message().contains("failed to decode");
    let failure = match status.code() {
        Grpc::Internal if undecodable => RpcError::new(Code::InvalidRequest, status.message()),
        Grpc::OutOfRange => RpcError::new(Code::MessageTooLarge, status.message()),
        // Its status stays: probes and tools know it.
        other => {
            let failure = RpcError::new(without_detail(other), status.message());
            let mut status = status.clone();
            let detail = MetadataValue::from_bytes(&failure.to_detail());
            status.metadata_mut().insert_bin(METADATA_KEY, detail);
            return status;
        }
    };
    failure.to_status()
}

/// An RPC as metrics name it: one of ours, or `other`.
fn named(route: &str) -> &'static str {
    Rpc::at(route).map_or("other", Rpc::path)
}

const fn word(grpc: Grpc) -> &'static str {
    match grpc {
        Grpc::Ok => "OK",
        Grpc::Cancelled => "CANCELLED",
        Grpc::Unknown => "UNKNOWN",
        Grpc::InvalidArgument => "INVALID_ARGUMENT",
        Grpc::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Grpc::NotFound => "NOT_FOUND",
        Grpc::AlreadyExists => "ALREADY_EXISTS",
        Grpc::PermissionDenied => "PERMISSION_DENIED",
        Grpc::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Grpc::FailedPrecondition => "FAILED_PRECONDITION",
        Grpc::Aborted => "ABORTED",
        Grpc::OutOfRange => "OUT_OF_RANGE",
        Grpc::Unimplemented => "UNIMPLEMENTED",
        Grpc::Internal => "INTERNAL",
        Grpc::Unavailable => "UNAVAILABLE",
        Grpc::DataLoss => "DATA_LOSS",
        Grpc::Unauthenticated => "UNAUTHENTICATED",
    }
}

#[cfg(test)]
mod tests {
    use super::{named, with_detail};
    use tonic::{Code as Grpc, Status};
    use wire::{Code, RpcError};

    #[test]
    fn errors_of_grpc_itself_get_a_detail() {
        let rows = [
            (
                Status::out_of_range("too large"),
                Grpc::ResourceExhausted,
                Code::MessageTooLarge,
            ),
            (
                Status::internal("failed to decode Protobuf message: x"),
                Grpc::InvalidArgument,
                Code::InvalidRequest,
            ),
            (Status::internal("other"), Grpc::Internal, Code::Internal),
            (
                Status::unimplemented("no such path"),
                Grpc::Unimplemented,
                Code::InvalidRequest,
            ),
            (
                Status::cancelled("gone"),
                Grpc::Cancelled,
                Code::DaemonUnavailable,
            ),
        ];
        for (status, grpc, code) in rows {
            let detailed = with_detail(&status);
            assert_eq!(detailed.code(), grpc);
            assert_eq!(RpcError::from_status(&detailed).code, code, "{status}");
        }
    }

    #[test]
    fn paths_of_others_are_not_labels() {
        assert_eq!(
            named("/shackle.v1.ShackleDaemon/PreExec"),
            "shackle.v1.ShackleDaemon/PreExec"
        );
        assert_eq!(named("/grpc.health.v1.Health/Check"), "other");
        assert_eq!(named("/anything"), "other");
    }
}
