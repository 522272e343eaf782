//! The Tower middleware that wraps every gRPC request.
//!
//! It limits the memory that request and response bodies use, enforces a timeout, and records
//! metrics and traces. It adds Haltgate's error detail to the errors that tonic generates itself.
//! It also delays the responses of a client that causes too many errors (tarpitting).

use std::sync::Arc;
use std::time::Instant;

use futures::FutureExt as _;
use futures::future::Either;
use haltgate_decision::identity::Identity;
use haltgate_http_api::Rpcs;
use haltgate_limits::{Permit, QuotaKey, QuotaPool};
use haltgate_protocol::RpcError;
use haltgate_protocol::error::METADATA_KEY;
use haltgate_protocol::rpc::Rpc;
use opentelemetry::trace::FutureExt as _;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::service::Routes;
use tonic::{Code as Grpc, Status};
use tower::{Service as _, service_fn};

use crate::grpc::dispatch::{self, IncomingRpc};
use crate::grpc::status::{is_client_error, record_metrics, with_detail};
use crate::grpc::timeout::{REQUEST_TIMEOUT_MAX, grpc_timeout};
use crate::identity::caller::Caller;
use crate::limits::request_body::{INCOMING_BYTES_MAX, LimitedRequestBody, MULTIPLEX_MESSAGE_BYTES_MAX};
use crate::limits::response_body::{LimitedResponseBody, OUTGOING_BYTES_MAX};
use crate::limits::token_bucket::RateLimiter;
use crate::net::connection;
use crate::state::ServerState;
use crate::telemetry::availability::{ClientCount, PendingCall};
use crate::telemetry::otlp;

/// The requests per second of one identity that may be traced. Callers choose which requests are
/// sampled, and all spans share one short export queue.
const TRACES_PER_SECOND: u32 = 100;

/// Wraps Haltgate's RPCs and the standard services (health and reflection) in the middleware.
pub fn wrap(standard_services: Routes, state: &Arc<ServerState>, is_tracing: bool) -> Rpcs {
    let middleware = Arc::new(Middleware {
        standard_services,
        state: Arc::clone(state),
        traces: is_tracing.then(|| RateLimiter::new(TRACES_PER_SECOND)),
        incoming: state.admission.pools.create("request_memory", INCOMING_BYTES_MAX),
        outgoing: state
            .admission
            .pools
            .create("response_memory", OUTGOING_BYTES_MAX),
    });
    Rpcs::new(service_fn(move |request| Arc::clone(&middleware).handle(request)))
}

struct Middleware {
    standard_services: Routes,
    state: Arc<ServerState>,
    /// The rate limit for traced requests, or `None` if tracing is disabled.
    traces: Option<RateLimiter<QuotaKey>>,
    /// The memory for incomplete request messages.
    incoming: Arc<QuotaPool>,
    /// The memory for unsent responses.
    outgoing: Arc<QuotaPool>,
}

impl Middleware {
    /// Serves one request. This limits its body, calls the service with a timeout, records the
    /// metrics and the trace, delays the response to a client error if necessary, and limits the
    /// response body.
    async fn handle(self: Arc<Self>, mut request: Request<Body>) -> Result<Response<Body>, !> {
        let rpc = Rpc::from_route(request.uri().path());
        // Unknown paths share one metric label, to bound the cardinality.
        let label = rpc.map_or("other", Rpc::path);
        let caller = request.extensions().get::<Arc<Caller>>().cloned();
        let client_count = ClientCount::read(&mut request);
        if let Some(caller) = &caller {
            let is_essential = rpc.is_some_and(connection::is_essential);
            if let Err(refusal) = connection::admit(request.extensions_mut(), caller, is_essential) {
                PendingCall::start(&self.state.metrics, rpc, &request).finish(Some(refusal.code));
                let mut response: Response<Body> = refusal.to_status().into_http();
                self.state.health.add_leader_hint(response.headers_mut());
                return Ok(response);
            }
            request = request.map(|body| self.limit_body(body, rpc, caller));
        }
        let call = PendingCall::start(&self.state.metrics, rpc, &request);
        let timeout = grpc_timeout(request.headers()).unwrap_or(REQUEST_TIMEOUT_MAX);
        let timeout = timeout.min(REQUEST_TIMEOUT_MAX);
        let started = Instant::now();
        let is_traced = match (&self.traces, &caller) {
            (Some(traces), Some(caller)) => traces.take(caller.quota_key.clone(), started).is_ok(),
            _ => false,
        };
        let span = is_traced.then(|| otlp::start_span(label, request.headers()));
        let future = match rpc {
            Some(rpc) => {
                let state = Arc::clone(&self.state);
                Either::Left(dispatch::serve(IncomingRpc { state, rpc, request }).map(Ok))
            }
            // `Routes` is always ready, so there is no need to call `poll_ready` first.
            None => Either::Right(self.standard_services.clone().call(request)),
        };
        let future = match &span {
            Some(span) => Either::Left(future.with_context(span.clone())),
            None => Either::Right(future),
        };
        // The timeout also bounds how long a slow sender can hold resources.
        let mut response = match tokio::time::timeout(timeout, future).await {
            Ok(result) => result?,
            Err(_elapsed) => RpcError::unavailable("request timed out").to_status().into_http(),
        };
        // An error without the detail header was generated by tonic rather than by a handler.
        if let Some(status) = Status::from_header_map(response.headers())
            && status.code() != Grpc::Ok
            && !response.headers().contains_key(METADATA_KEY)
        {
            response = with_detail(&status).into_http();
        }
        let failure = Status::from_header_map(response.headers()).filter(|status| status.code() != Grpc::Ok);
        let grpc = failure.as_ref().map_or(Grpc::Ok, Status::code);
        call.finish(failure.map(|status| RpcError::from_status(&status).code));
        record_metrics(&self.state.metrics, label, grpc, started);
        self.state.health.add_leader_hint(response.headers_mut());
        if let Some(span) = span {
            otlp::end_span(&span, grpc);
        }
        let Some(caller) = caller else { return Ok(response) };
        if is_client_error(grpc) {
            let time_left = timeout.saturating_sub(started.elapsed());
            self.state.limits.delay_error(&caller, time_left).await;
        }
        if let Some(count) = client_count
            && count.should_record(grpc == Grpc::Ok)
            && let Ok(identity) = self.state.admission.authenticate(&caller)
        {
            let organization = identity.organization().map(|id| id.as_str());
            count.record(&self.state.metrics, organization, response.headers_mut());
        }
        // If the response carries the permit of its call or stream, move the permit into the body,
        // which holds it until the response has been sent.
        let permit: Option<Arc<Permit>> = response.extensions_mut().remove().unwrap_or(None);
        let (pool, quota_key) = (Arc::clone(&self.outgoing), caller.quota_key.clone());
        Ok(response.map(|body| Body::new(LimitedResponseBody::new(body, pool, quota_key, permit))))
    }

    /// Applies the memory limits to a request body, and the byte rate limit if the caller is a user
    /// who belongs to an organization.
    fn limit_body(&self, body: Body, rpc: Option<Rpc>, caller: &Caller) -> Body {
        // A stream may be idle between its messages for any length of time.
        let is_unary = rpc != Some(Rpc::Multiplex);
        let pool = Arc::clone(&self.incoming);
        let mut body = LimitedRequestBody::new(body, pool, caller.quota_key.clone(), is_unary);
        if rpc == Some(Rpc::Multiplex) {
            body.limit_stream_messages(MULTIPLEX_MESSAGE_BYTES_MAX);
        }
        if let Ok(user @ Identity::User { .. }) = &caller.identity
            && let Some(organization) = user.organization().cloned()
            && rpc.is_some()
        {
            let (state, user) = (Arc::clone(&self.state), caller.quota_key.name());
            body.check_length(move |bytes| state.limits.check_admin_message(&user, &organization, bytes));
        }
        Body::new(body)
    }
}
