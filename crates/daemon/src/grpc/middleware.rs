//! The Tower middleware that wraps every gRPC request.
//!
//! It limits the memory that request and response bodies use, enforces a timeout, and records
//! metrics and traces. It adds Haltgate's error detail to the errors that tonic generates itself.
//! It also delays the responses of a client that causes too many errors (tarpitting).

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
use wire::error::{METADATA_KEY, code_from_grpc};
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

/// The longest time from a request's headers to the response headers, including the time to receive
/// the message. A shorter client timeout takes precedence. Streams send their response headers
/// immediately.
const REQUEST_TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// The client errors per second that one identity receives without delay. Legitimate clients stay
/// far below this rate, and unlimited error responses would take CPU time from other callers.
const ERRORS_PER_SECOND: u32 = 100;

/// The requests per second of one identity that may be traced. Callers choose which requests are
/// sampled, and all spans share one short export queue.
const TRACES_PER_SECOND: u32 = 100;

/// The layer that wraps the gRPC services in [`GrpcMiddleware`].
#[derive(Debug, Clone)]
pub struct GrpcLayer {
    metrics: Metrics,
    /// The rate limit for traced requests, or `None` if tracing is disabled.
    traces: Option<Arc<RateLimiter<QuotaKey>>>,
    /// The memory for incomplete request messages.
    incoming: Arc<QuotaPool>,
    /// The memory for unsent responses.
    outgoing: Arc<QuotaPool>,
    errors: Arc<RateLimiter<QuotaKey>>,
    admin_rate: Arc<AdminRateLimiter>,
}

impl GrpcLayer {
    pub fn new(metrics: Metrics, admin_rate: Arc<AdminRateLimiter>, traces: bool) -> Self {
        Self {
            metrics,
            traces: traces.then(|| Arc::new(RateLimiter::new(TRACES_PER_SECOND))),
            incoming: QuotaPool::new(INCOMING_BYTES_MAX),
            outgoing: QuotaPool::new(OUTGOING_BYTES_MAX),
            errors: Arc::new(RateLimiter::new(ERRORS_PER_SECOND)),
            admin_rate,
        }
    }
}

impl<S> Layer<S> for GrpcLayer {
    type Service = GrpcMiddleware<S>;

    fn layer(&self, inner: S) -> GrpcMiddleware<S> {
        GrpcMiddleware {
            inner,
            layer: self.clone(),
        }
    }
}

#[derive(Debug, Clone)]
pub struct GrpcMiddleware<S> {
    inner: S,
    layer: GrpcLayer,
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
            admin_rate,
        } = self.layer.clone();
        let path = request.uri().path().to_owned();
        let caller = request.extensions().get::<Arc<Caller>>().cloned();
        let quota_key = caller.as_ref().map(|caller| caller.quota_key.clone());
        let request = match caller {
            Some(caller) => {
                request.map(|body| limit_body(body, &path, &caller, incoming, admin_rate, &metrics))
            }
            None => request,
        };
        let timeout = grpc_timeout(request.headers())
            .map_or(REQUEST_TIMEOUT_MAX, |timeout| timeout.min(REQUEST_TIMEOUT_MAX));
        let started = Instant::now();
        let may_be_traced =
            |traces: Arc<RateLimiter<QuotaKey>>| traces.take(quota_key.clone()?, started).ok();
        let span = traces
            .and_then(may_be_traced)
            .map(|()| otlp::start_span(rpc_label(&path), request.headers()));
        let future = self.inner.call(request);
        let future = match &span {
            Some(span) => Either::Left(future.with_context(span.clone())),
            None => Either::Right(future),
        };
        Box::pin(async move {
            // The timeout also bounds how long a slow sender can hold resources.
            let mut response = match tokio::time::timeout(timeout, future).await {
                Ok(result) => result?,
                Err(_elapsed) => {
                    let failure = RpcError::new(Code::DaemonUnavailable, "request timed out");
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
            let rpc = rpc_label(&path);
            metrics
                .rpc_seconds
                .with_label_values(&[rpc])
                .observe(started.elapsed().as_secs_f64());
            let grpc = Status::from_header_map(response.headers()).map_or(Grpc::Ok, |status| status.code());
            metrics
                .rpc_total
                .with_label_values(&[rpc, status_label(grpc)])
                .inc();
            if let Some(span) = span {
                otlp::end_span(&span, grpc);
            }
            let Some(quota_key) = quota_key else {
                return Ok(response);
            };
            if is_client_error(grpc) {
                let delay = errors.reserve(quota_key.clone(), Instant::now());
                // Respond before the client's deadline, because a client may treat a timeout as a
                // node failure.
                tokio::time::sleep(delay.min(timeout.saturating_sub(started.elapsed()) / 2)).await;
            }
            let permit = response.extensions_mut().remove::<Option<Arc<Permit>>>();
            Ok(response.map(|body| {
                Body::new(LimitedResponseBody::new(
                    body,
                    outgoing,
                    quota_key,
                    permit.flatten(),
                ))
            }))
        })
    }
}

/// Applies the memory limits to a request body, and the byte rate limit if the caller is a tenant
/// user.
fn limit_body(
    body: Body,
    path: &str,
    caller: &Caller,
    pool: Arc<QuotaPool>,
    admin_rate: Arc<AdminRateLimiter>,
    metrics: &Metrics,
) -> Body {
    let rpc = Rpc::from_route(path);
    // A stream may be idle between its messages for any length of time.
    let is_unary = rpc != Some(Rpc::PreExecStream);
    let mut body = LimitedRequestBody::new(body, pool, caller.quota_key.clone(), is_unary);
    if let Ok(Identity::User {
        organization: Some(organization),
        ..
    }) = &caller.identity
        && rpc.is_some()
    {
        let (user, organization) = (caller.quota_key.name(), organization.clone());
        let rejected = metrics.rate_limited_total.clone();
        body.check_length(move |bytes| {
            let result = admin_rate.check_message(&user, &organization, bytes, Instant::now());
            result.inspect_err(|_| rejected.with_label_values(&["bytes"]).inc())
        });
    }
    Body::new(body)
}

/// Returns whether a status is the client's fault, so that a retry would fail again. Transient
/// errors are never delayed.
const fn is_client_error(grpc: Grpc) -> bool {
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

/// Adds Haltgate's error detail to a status that tonic generated, and maps it to the code in the
/// specification.
pub fn with_detail(status: &Status) -> Status {
    let undecodable = status.code() == Grpc::Internal && status.message().contains("failed to decode");
    let failure = match status.code() {
        Grpc::Internal if undecodable => RpcError::new(Code::InvalidRequest, status.message()),
        Grpc::OutOfRange => RpcError::new(Code::MessageTooLarge, status.message()),
        // Keep the status code, because probes and tools rely on it.
        other => {
            let failure = RpcError::new(code_from_grpc(other), status.message());
            let mut status = status.clone();
            let detail = MetadataValue::from_bytes(&failure.to_detail());
            status.metadata_mut().insert_bin(METADATA_KEY, detail);
            return status;
        }
    };
    failure.to_status()
}

/// Returns the metric label of a path. Unknown paths share the label `other` to bound the
/// cardinality.
fn rpc_label(route: &str) -> &'static str {
    Rpc::from_route(route).map_or("other", Rpc::path)
}

const fn status_label(grpc: Grpc) -> &'static str {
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
    use super::{rpc_label, with_detail};
    use tonic::{Code as Grpc, Status};
    use wire::{Code, RpcError};

    #[test]
    fn tonic_errors_get_error_detail() {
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
    fn unknown_paths_share_one_label() {
        assert_eq!(
            rpc_label("/shackle.v1.ShackleDaemon/PreExec"),
            "shackle.v1.ShackleDaemon/PreExec"
        );
        assert_eq!(rpc_label("/grpc.health.v1.Health/Check"), "other");
        assert_eq!(rpc_label("/anything"), "other");
    }
}
