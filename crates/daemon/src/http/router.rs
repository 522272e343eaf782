//! `listen.https`: agents' RPCs as HTTP and JSON (crate `gateway`), for callers with a certificate or with a key; and the
//! console, whose callers `visitor` finds.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::{MatchedPath, Request, State};
use axum::http::{HeaderMap, header};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use cluster::QuotaPool;
use decision::CredentialId;
use gateway::{Problem, RpcClient, Rpcs};
use machine::query;
use machine::row::Credential;
use store::StateView;
use tokio::runtime::Handle;
use tonic::body::Body;
use wire::{Code, RpcError};

use crate::config::ConfigError;
use crate::http::console_auth;
use crate::http::slack;
use crate::identity::Identity;
use crate::identity::api_key::ApiKey;
use crate::identity::caller::{Caller, PresentedCredential};
use crate::identity::quota_key;
use crate::limits::fair_scheduler::FairQueues;
use crate::limits::request_body::{INCOMING_BYTES_MAX, LimitedRequestBody};
use crate::limits::token_bucket::RateLimiter;
use crate::state::ServerState;
use crate::telemetry::metrics::Metrics;

/// Keys a second from one network that this node does not know: each costs the leader a question.
const UNKNOWN_MAX: u32 = 10;
/// How long the cluster may take to say whether it knows a key.
const LOOK: Duration = Duration::from_secs(2);

/// What the port needs besides the RPCs.
pub struct HttpState {
    pub state: Arc<ServerState>,
    /// Room for bodies that are not whole.
    incoming: Arc<QuotaPool>,
    unknown: RateLimiter<Arc<str>>,
    /// Where people are served: agents' calls have threads of their own.
    pub user_runtime: Handle,
    /// Of the console's pages there.
    pub queues: FairQueues,
}

/// The port's paths, over the RPCs that gRPC serves.
///
/// # Errors
/// A file of `[console.oidc]` cannot be used.
pub fn routes(state: &Arc<ServerState>, rpcs: Rpcs) -> Result<Router, ConfigError> {
    let http = Arc::new(HttpState {
        state: Arc::clone(state),
        incoming: QuotaPool::new(INCOMING_BYTES_MAX),
        unknown: RateLimiter::new(UNKNOWN_MAX),
        user_runtime: Handle::current(),
        queues: FairQueues::new(),
    });
    let counts = Arc::new(state.metrics.clone());
    let cluster = RpcClient::new(rpcs, state.config.limits.pre_exec_bytes, counts);
    let of_people = match state.config.console.enabled {
        true => console_auth::routes(&http, cluster.clone())?,
        false => Router::new(),
    };
    let of_slack = slack::routes(&http, cluster.clone());
    let of_agents = gateway::router(cluster)
        .layer(from_fn_with_state(http, enter))
        .layer(from_fn(gateway::fail_closed));
    let all = of_agents.merge(of_people).merge(of_slack);
    Ok(all.layer(from_fn_with_state(state.metrics.clone(), measured)))
}

/// Counts a request under the path that it matched: what somebody makes up is no label.
async fn measured(State(metrics): State<Metrics>, request: Request, next: Next) -> Response {
    let path = request.extensions().get::<MatchedPath>().cloned();
    let route = path.as_ref().map_or("other", MatchedPath::as_str);
    let begun = Instant::now();
    let response = next.run(request).await;
    let took = metrics.http_seconds.with_label_values(&[route]);
    took.observe(begun.elapsed().as_secs_f64());
    let answered = &metrics.http_total;
    answered
        .with_label_values(&[route, response.status().as_str()])
        .inc();
    response
}

/// Finds who calls, and counts the body as it comes.
async fn enter(State(http): State<Arc<HttpState>>, request: Request, next: Next) -> Response {
    let connection = request.extensions().get::<Arc<Caller>>().cloned();
    let found = match (connection, shown(request.headers())) {
        (None, _) => {
            return Problem(RpcError::new(Code::Internal, "a request of no connection")).into_response();
        }
        (Some(connection), None) => Ok(connection),
        (Some(connection), Some(key)) => http.holder(&connection, key).await,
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

/// The key of a request, as agents' clients send it.
fn shown(headers: &HeaderMap) -> Option<&str> {
    let bearer = headers.get(header::AUTHORIZATION).map(|value| {
        let value = value.to_str().unwrap_or_default();
        value.strip_prefix("Bearer ").unwrap_or_default()
    });
    let named = || {
        headers
            .get("x-api-key")
            .map(|value| value.to_str().unwrap_or_default())
    };
    bearer.or_else(named)
}

impl HttpState {
    /// A request as its caller's: its body takes of that caller's share as it comes.
    pub fn limit_body(&self, mut request: Request, caller: Arc<Caller>) -> Request {
        let (room, who) = (Arc::clone(&self.incoming), caller.quota_key.clone());
        request.extensions_mut().insert(caller);
        request.map(|body| axum::body::Body::new(LimitedRequestBody::new(Body::new(body), room, who, true)))
    }

    /// Whoever holds the key that was shown. The digest of a secret is compared, so that the time it takes tells nothing of it.
    async fn holder(&self, connection: &Arc<Caller>, key: &str) -> Result<Arc<Caller>, RpcError> {
        let nobody = |reason: &str| self.state.admission.unauthenticated("key", reason.to_owned());
        let key = ApiKey::parse(key)
            .ok_or_else(|| nobody("this is no key: one begins with hg_ and has 69 letters"))?;
        let credential = self.credential(connection, &key.id).await?;
        // A browser's session is no key.
        let credential = credential.filter(|found| found.secret == key.digest() && found.console.is_none());
        let credential = credential.ok_or_else(|| {
            nobody("this key is not known: it was revoked, its time is over, or it was not copied whole")
        })?;
        let identity = Identity::from_holder(&credential.holder).map_err(|reason| nobody(&reason.to_string()))?;
        if connection
            .identity
            .as_ref()
            .is_ok_and(|shown| shown.to_string() != credential.holder.name)
        {
            return Err(nobody(
                "the certificate and the key name different identities: show one of them",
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

    /// What the cluster has of a key, or of a browser's session. One that was made a moment ago may not be here yet.
    pub async fn credential(
        &self,
        connection: &Caller,
        id: &CredentialId,
    ) -> Result<Option<Credential>, RpcError> {
        let read = |view: &StateView<'_>| query::credential(view, id);
        if let Some(here) = self.state.read_local(read)? {
            return Ok(Some(here));
        }
        if let Err(wait) = self.unknown.take(connection.quota_key.name(), Instant::now()) {
            let wait_ms = u64::try_from(wait.as_millis())
                .unwrap_or(u64::MAX)
                .saturating_add(1);
            let reason = "too many keys from this network that nobody knows";
            return Err(RpcError::new(Code::RateLimited, reason).retry_after_ms(wait_ms));
        }
        let read = self.state.node.read(LOOK, read).await;
        read.map_err(|reason| self.state.unavailable(&reason))?
            .map_err(|fault| RpcError::new(Code::DaemonUnavailable, fault.to_string()))
    }
}
