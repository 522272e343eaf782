//! The routes of `listen.https` and `listen.socket`.
//!
//! The `http-api` crate translates the HTTP API to gRPC calls. Its callers authenticate with a
//! client certificate or an API key. The console and the Slack endpoint have their own
//! authentication.
//!
//! HTTP/2 requests are gRPC calls, and so are gRPC-Web requests, which pass through any reverse
//! proxy. They are authenticated in the same way as the HTTP API, but only the agent
//! service accepts a certificate here.
//!
//! This serves gRPC clients that have no certificate. Accepting them on the gRPC port would let
//! anyone without a certificate compete with operators for that port.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::{MatchedPath, Request, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderValue, Version};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use futures::FutureExt as _;
use haltgate_http_api::{Problem, RpcClient, Rpcs};
use haltgate_protocol::rpc::Rpc;
use haltgate_protocol::{Code, RpcError};
use tonic_web::GrpcWebLayer;
use tower::{Layer as _, ServiceExt as _};

use crate::config::ConfigError;
use crate::http::admin_api;
use crate::http::console_auth;
use crate::http::login;
use crate::http::slack_buttons;
use crate::http::state::HttpState;
use crate::http::websocket;
use crate::limits::thread_limits::is_small;
use crate::net::connection;
use crate::state::ServerState;
use crate::telemetry::availability::{self, ClientCount};
use crate::telemetry::metrics::Metrics;

/// Returns all HTTP routes. They call the gRPC services in `rpcs`.
///
/// # Errors
/// Fails if a file named in `[[issuer_connections]]` cannot be used.
pub fn routes(state: &Arc<ServerState>, rpcs: Rpcs) -> Result<Router, ConfigError> {
    let http = HttpState::new(Arc::clone(state))?;
    let rpc_client = RpcClient::new(rpcs.clone());
    let console_routes = match state.config.console.enabled {
        true => console_auth::routes(&http, rpc_client.clone()),
        false => Router::new(),
    };
    let slack_routes = slack_buttons::routes(&http, rpc_client.clone());
    let admin_routes = admin_api::routes(&http, &rpc_client);
    let websocket_routes = websocket::routes(&http, rpc_client.clone());
    let api_routes =
        haltgate_http_api::router(rpc_client).layer(from_fn_with_state(Arc::clone(&http), authenticate));
    let all = api_routes
        .merge(admin_routes)
        .merge(websocket_routes)
        .merge(login::routes(&http))
        .merge(console_routes)
        .merge(slack_routes);
    Ok(all.layer(from_fn_with_state((http, rpcs), serve)))
}

/// Serves a gRPC or gRPC-Web call, and passes other requests on.
async fn serve(State((http, rpcs)): State<(Arc<HttpState>, Rpcs)>, request: Request, next: Next) -> Response {
    if is_grpc_web(request.headers()) {
        let grpc = tower::service_fn(move |request: Request<tonic::body::Body>| {
            serve_grpc(
                Arc::clone(&http),
                rpcs.clone(),
                request.map(axum::body::Body::new),
            )
            .map(Ok::<_, !>)
        });
        let Ok(mut response) = Box::pin(GrpcWebLayer::new().layer(grpc).oneshot(request)).await;
        disable_proxy_buffering(response.headers_mut());
        return response.map(axum::body::Body::new);
    }
    if request.version() == Version::HTTP_2 {
        return serve_grpc(http, rpcs, request).await;
    }
    let mut response = record_metrics(&http.state.metrics, request, next).await;
    disable_proxy_buffering(response.headers_mut());
    http.state.health.add_leader_hint(response.headers_mut());
    response
}

fn is_grpc_web(headers: &HeaderMap) -> bool {
    headers
        .get(CONTENT_TYPE)
        .is_some_and(|value| value == "application/grpc-web" || value == "application/grpc-web+proto")
}

async fn serve_grpc(http: Arc<HttpState>, rpcs: Rpcs, request: Request) -> Response {
    Box::pin(call_rpc(&http, rpcs, request))
        .await
        .unwrap_or_else(|error| {
            let mut response: Response = error.to_status().into_http();
            http.state.health.add_leader_hint(response.headers_mut());
            response
        })
}

/// Serves an agent's call to the agent service, or a user's call to another service.
async fn call_rpc(http: &HttpState, rpcs: Rpcs, request: Request) -> Result<Response, RpcError> {
    let (mut parts, body) = request.into_parts();
    let has_bearer = parts.headers.contains_key(axum::http::header::AUTHORIZATION);
    let Some(rpc) = Rpc::from_route(parts.uri.path()).filter(|rpc| rpc.is_agent_rpc() || has_bearer) else {
        let reason = "over HTTP/2 and without a login, this port serves only the gRPC service \
            shackle.v1.ShackleDaemon; use HTTP/1.1 for the HTTP API, and `haltgate login` or the gRPC port \
            and a client certificate for other services";
        return Err(RpcError::new(Code::PermissionDenied, reason));
    };
    let caller = http.caller(&parts).await?;
    // Reject the caller before its message is read.
    http.state.admission.authenticate(&caller)?;
    if !rpc.is_agent_rpc() {
        http.state.admission.authorize(&caller, rpc, Duration::ZERO)?;
    }
    parts.extensions.insert(caller);
    let call = rpcs.oneshot(Request::from_parts(parts, tonic::body::Body::new(body)));
    let Ok(response) = match rpc.is_agent_rpc() {
        true => call.await,
        // The request runs on the main runtime, so that a halt does not wait behind agents' calls.
        false => http.user_runtime.spawn(call).await.map_err(RpcError::internal)?,
    };
    Ok(response.map(axum::body::Body::new))
}

/// Sets a header that makes a reverse proxy forward each event immediately. By default, nginx
/// waits until its buffer is full, which would delay the announcement of a halt indefinitely.
fn disable_proxy_buffering(headers: &mut HeaderMap) {
    if is_grpc_web(headers)
        || headers
            .get(CONTENT_TYPE)
            .is_some_and(|value| value == "text/event-stream")
    {
        headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    }
}

/// Records the metrics of a request. The label is the matched route, so clients cannot create new
/// label values.
async fn record_metrics(metrics: &Metrics, request: Request, next: Next) -> Response {
    let path = request.extensions().get::<MatchedPath>().cloned();
    let route = path.as_ref().map_or("other", MatchedPath::as_str);
    let started = Instant::now();
    let response = next.run(request).await;
    let latency = metrics.http_seconds.with_label_values(&[route]);
    latency.observe(started.elapsed().as_secs_f64());
    let (counter, status) = (&metrics.http_total, response.status());
    counter.with_label_values(&[route, status.as_str()]).inc();
    response
}

/// Authenticates the caller and applies its limits to the request body.
async fn authenticate(
    State(http): State<Arc<HttpState>>,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let caller = http.caller(&parts).await.map_err(Problem)?;
    let mut request = Request::from_parts(parts, body);
    let client_count = ClientCount::read(&mut request);
    let mut admitted = Ok(());
    if !haltgate_http_api::is_public(request.uri().path()) {
        http.state.admission.authenticate(&caller).map_err(Problem)?;
        let route = request.extensions().get::<MatchedPath>();
        let route = route.map_or("", MatchedPath::as_str);
        // An agent whose event stream is refused learns about halts by polling.
        let is_essential = route.ends_with("/outcome") || route == "/v1/events/poll";
        admitted = connection::admit(request.extensions_mut(), &caller, is_essential);
    }
    let mut response = match admitted {
        Ok(()) => {
            let is_small = is_small(request.body());
            // A call that waits for an approver keeps its arguments in memory until it is answered.
            let (request, _reservation) = http.reserve_body(request, Arc::clone(&caller));
            let serving = pin!(next.run(request));
            match is_small {
                true => serving.await,
                false => {
                    http.state
                        .thread_limits
                        .run_for_agent(&caller.quota_key, serving)
                        .await
                }
            }
        }
        Err(refusal) => {
            if client_count.is_none() && haltgate_http_api::leads_to_verdict(request.uri().path()) {
                availability::counted_by_node(&http.state.metrics).inc();
            }
            Problem(refusal).into_response()
        }
    };
    if let Some(count) = client_count
        && count.should_record(response.status().is_success())
        && let Ok(identity) = http.state.admission.authenticate(&caller)
    {
        let organization = identity.organization().map(|id| id.as_str());
        count.record(&http.state.metrics, organization, response.headers_mut());
    }
    Ok(response)
}
