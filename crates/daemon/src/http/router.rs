//! The routes of `listen.https` and `listen.socket`, and API key authentication.
//!
//! The `gateway` crate translates the HTTP API to gRPC calls. Its callers authenticate with a
//! client certificate or an API key. The console and the Slack endpoint have their own
//! authentication.

use std::sync::Arc;
use std::time::Instant;

use axum::Router;
use axum::extract::{MatchedPath, Request, State};
use axum::http::{HeaderMap, header};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use gateway::{Problem, RpcClient, Rpcs};
use wire::{Code, RpcError};

use crate::config::ConfigError;
use crate::http::console_auth;
use crate::http::slack;
use crate::http::state::{HttpState, NO_CALLER};
use crate::identity::Identity;
use crate::identity::api_key::ApiKey;
use crate::identity::caller::{Caller, PresentedCredential};
use crate::identity::quota_key;
use crate::state::ServerState;
use crate::telemetry::metrics::Metrics;

/// Returns all HTTP routes. They call the gRPC services in `rpcs`.
///
/// # Errors
/// Fails if a file named in `[console.oidc]` cannot be used.
pub fn routes(state: &Arc<ServerState>, rpcs: Rpcs) -> Result<Router, ConfigError> {
    let http = Arc::new(HttpState::new(Arc::clone(state)));
    let metrics = Arc::new(state.metrics.clone());
    let rpc_client = RpcClient::new(rpcs, state.config.limits.pre_exec_bytes, metrics);
    let console_routes = match state.config.console.enabled {
        true => console_auth::routes(&http, rpc_client.clone())?,
        false => Router::new(),
    };
    let slack_routes = slack::routes(&http, rpc_client.clone());
    let api_routes = gateway::router(rpc_client)
        .layer(from_fn_with_state(http, authenticate))
        .layer(from_fn(gateway::fail_closed));
    let all = api_routes.merge(console_routes).merge(slack_routes);
    Ok(all.layer(from_fn_with_state(state.metrics.clone(), record_metrics)))
}

/// Records the metrics of a request. The label is the matched route, so clients cannot create new
/// label values.
async fn record_metrics(State(metrics): State<Metrics>, request: Request, next: Next) -> Response {
    let path = request.extensions().get::<MatchedPath>().cloned();
    let route = path.as_ref().map_or("other", MatchedPath::as_str);
    let started = Instant::now();
    let response = next.run(request).await;
    let latency = metrics.http_seconds.with_label_values(&[route]);
    latency.observe(started.elapsed().as_secs_f64());
    let counter = &metrics.http_total;
    counter
        .with_label_values(&[route, response.status().as_str()])
        .inc();
    response
}

/// Authenticates the caller and applies its limits to the request body.
async fn authenticate(State(http): State<Arc<HttpState>>, request: Request, next: Next) -> Response {
    let connection = request.extensions().get::<Arc<Caller>>().cloned();
    let found = match (connection, api_key(request.headers())) {
        (None, _) => {
            return Problem(RpcError::new(Code::Internal, NO_CALLER)).into_response();
        }
        (Some(connection), None) => Ok(connection),
        (Some(connection), Some(key)) => http.key_holder(&connection, key).await,
    };
    let caller = match found {
        Ok(caller) => caller,
        Err(failure) => return Problem(failure).into_response(),
    };
    if !gateway::is_public(request.uri().path())
        && let Err(failure) = http.state.admission.authenticate(&caller)
    {
        return Problem(failure).into_response();
    }
    let request = http.limit_body(request, caller);
    next.run(request).await
}

/// Returns the API key from the `Authorization` header or, if there is none, from `X-API-Key`.
fn api_key(headers: &HeaderMap) -> Option<&str> {
    let bearer = headers.get(header::AUTHORIZATION).map(|value| {
        let value = value.to_str().unwrap_or_default();
        value.strip_prefix("Bearer ").unwrap_or_default()
    });
    let from_header = || {
        headers
            .get("x-api-key")
            .map(|value| value.to_str().unwrap_or_default())
    };
    bearer.or_else(from_header)
}

impl HttpState {
    /// Returns the holder of an API key. Only digests of secrets are compared, so a timing attack
    /// reveals nothing about the secret.
    async fn key_holder(&self, connection: &Arc<Caller>, key: &str) -> Result<Arc<Caller>, RpcError> {
        let reject = |reason: &str| self.state.admission.unauthenticated("key", reason.to_owned());
        let key = ApiKey::parse(key)
            .ok_or_else(|| reject("malformed API key: expected 69 characters starting with \"hg_\""))?;
        let credential = self.credential(connection, &key.id).await?;
        // A console token must not be usable as an API key.
        let credential = credential.filter(|found| found.secret == key.digest() && found.console.is_none());
        let credential = credential.ok_or_else(|| {
            reject("unknown API key: it has expired, was revoked or was copied incorrectly")
        })?;
        let identity =
            Identity::from_holder(&credential.holder).map_err(|reason| reject(&reason.to_string()))?;
        if connection
            .identity
            .as_ref()
            .is_ok_and(|presented| presented.to_string() != credential.holder.name)
        {
            return Err(reject(
                "the client certificate and the API key belong to different identities; present only one of them",
            ));
        }
        Ok(Arc::new(Caller {
            address: connection.address,
            quota_key: quota_key::for_identity(&identity),
            credential: PresentedCredential::ApiKey(key.id),
            revocation_keys: vec![credential.holder.name],
            identity: Ok(identity),
        }))
    }
}
