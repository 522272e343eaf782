//! The routes of `listen.https` and `listen.socket`, and API key authentication.
//!
//! The `gateway` crate translates the HTTP API to gRPC calls. Its callers authenticate with a
//! client certificate or an API key. The console and the Slack endpoint have their own
//! authentication.

use std::sync::Arc;
use std::time::Instant;

use axum::Router;
use axum::extract::{MatchedPath, Request, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderValue};
use axum::middleware::{Next, from_fn, from_fn_with_state, map_response};
use axum::response::Response;
use gateway::{Problem, RpcClient, Rpcs};
use machine::row::{Read as _, RevokedApiKey};
use wire::RpcError;

use crate::config::ConfigError;
use crate::http::console_auth;
use crate::http::slack_buttons;
use crate::http::state::{HttpState, NO_CALLER};
use crate::identity::Identity;
use crate::identity::bearer_credential::ApiKey;
use crate::identity::caller::{Caller, PresentedCredential};
use crate::state::ServerState;
use crate::telemetry::metrics::Metrics;

/// Returns all HTTP routes. They call the gRPC services in `rpcs`.
///
/// # Errors
/// Fails if a file named in `[console.oidc]` cannot be used.
pub fn routes(state: &Arc<ServerState>, rpcs: Rpcs) -> Result<Router, ConfigError> {
    let http = Arc::new(HttpState::new(Arc::clone(state)));
    let rpc_client = RpcClient::new(rpcs, state.metrics.clone());
    let console_routes = match state.config.console.enabled {
        true => console_auth::routes(&http, rpc_client.clone())?,
        false => Router::new(),
    };
    let slack_routes = slack_buttons::routes(&http, rpc_client.clone());
    let api_routes = gateway::router(rpc_client)
        .layer(from_fn_with_state(http, authenticate))
        .layer(from_fn(gateway::fail_closed));
    let all = api_routes.merge(console_routes).merge(slack_routes);
    let all = all.layer(map_response(disable_proxy_buffering));
    Ok(all.layer(from_fn_with_state(state.metrics.clone(), record_metrics)))
}

/// Sets a header that makes a reverse proxy forward each event immediately. By default, nginx
/// waits until its buffer is full, which would delay the announcement of a halt indefinitely.
async fn disable_proxy_buffering(mut response: Response) -> Response {
    let headers = response.headers_mut();
    if headers
        .get(CONTENT_TYPE)
        .is_some_and(|value| value == "text/event-stream")
    {
        headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    }
    response
}

/// Records the metrics of a request. The label is the matched route, so clients cannot create new
/// label values.
async fn record_metrics(State(metrics): State<Arc<Metrics>>, request: Request, next: Next) -> Response {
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
    let connection = request.extensions().get::<Arc<Caller>>().cloned();
    let mut caller = connection.ok_or_else(|| Problem(RpcError::internal(NO_CALLER)))?;
    if let Some(key) = api_key(request.headers()) {
        caller = http.key_holder(&caller, key).await.map_err(Problem)?;
    }
    if !gateway::is_public(request.uri().path()) {
        http.state.admission.authenticate(&caller).map_err(Problem)?;
    }
    // A call that waits for an approver keeps its arguments in memory until it is answered.
    let (request, _reservation) = http.reserve_body(request, caller);
    Ok(next.run(request).await)
}

/// Returns the API key from the `Authorization` header or, if there is none, from `X-API-Key`. A
/// malformed header results in an empty key, which is then rejected.
fn api_key(headers: &HeaderMap) -> Option<&str> {
    let text = |name| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    match text("authorization") {
        Some(value) => Some(value.strip_prefix("Bearer ").unwrap_or_default()),
        None => text("x-api-key"),
    }
}

impl HttpState {
    /// Returns the holder of an API key. Only digests of secrets are compared, so a timing attack
    /// reveals nothing about the secret.
    async fn key_holder(&self, connection: &Arc<Caller>, key: &str) -> Result<Arc<Caller>, RpcError> {
        let reject = |reason: &str| self.state.admission.unauthenticated("key", reason);
        let key = ApiKey::parse(key)
            .ok_or_else(|| reject("malformed API key: expected 69 characters starting with \"hg_\""))?;
        let revoked = self
            .state
            .cluster
            .read_local(|view| view.get::<RevokedApiKey>(&key.id))?;
        if let Some(revoked) = revoked.filter(|revoked| revoked.secret == key.digest()) {
            let failures = &self.state.admission.failures;
            failures.record_revoked(revoked.holder, &format!("API key {}", key.id));
            return Err(reject("this API key was revoked; ask an admin for a new one"));
        }
        let credential = self.credential(connection, &key.id).await?;
        // A console token must not be usable as an API key.
        let credential = credential.filter(|found| found.secret == key.digest() && found.console.is_none());
        let credential = credential.ok_or_else(|| {
            reject("unknown API key: it has expired, was revoked or was copied incorrectly")
        })?;
        let identity =
            Identity::from_holder(&credential.holder).map_err(|reason| reject(&reason.to_string()))?;
        let certificate = connection.identity.as_ref();
        if certificate.is_ok_and(|presented| presented.to_string() != credential.holder.name) {
            return Err(reject(
                "the client certificate and the API key belong to different identities; present only one of them",
            ));
        }
        let credential = PresentedCredential::ApiKey(key.id);
        Ok(Arc::new(Caller::new(identity, connection.address, credential)))
    }
}
