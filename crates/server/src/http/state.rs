//! The state that the HTTP API, the console and the Slack endpoint share.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use haltgate_decision::{CredentialId, Digest};
use haltgate_limits::{QuotaKey, QuotaPool};
use haltgate_protocol::RpcError;
use haltgate_state_machine::query;
use haltgate_state_machine::row::Credential;
use tokio::runtime::Handle;
use tonic::body::Body;

use crate::config::ConfigError;
use crate::identity::caller::{Caller, WorkloadToken};
use crate::issuers::Issuers;
use crate::issuers::connections::Connections;
use crate::limits::fair_scheduler::FairQueues;
use crate::limits::request_body::{INCOMING_BYTES_MAX, LimitedRequestBody};
use crate::limits::token_bucket::BoundedMap;
use crate::state::ServerState;
use crate::state::cluster_access::storage_error;

/// The timeout for looking up a credential in the cluster.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of sign-ins that wait for an issuer at the same time.
const CONCURRENT_SIGN_INS_MAX: usize = 64;
/// The number of tokens that stay cached, which is one for each connection by default.
const CACHED_TOKENS: usize = 20_000;

/// The error message for a request without a [`Caller`], which the listener always attaches.
pub const NO_CALLER: &str = "internal error: the request has no connection information";

/// The server state and the limits that apply only to HTTP requests.
pub struct HttpState {
    pub state: Arc<ServerState>,
    /// The main runtime, on which the requests of users run so that they do not wait behind agents.
    pub user_runtime: Handle,
    /// The queues of console requests on that runtime.
    pub queues: FairQueues,
    pub issuers: Arc<Issuers>,
    /// Limits the number of sign-ins that wait for an issuer.
    pub sign_ins: Arc<QuotaPool>,
    /// The users who have received refresh tokens from this node.
    pub refreshing_users: RefreshingUsers,
    /// The verified JWTs, by their digest.
    pub workload_tokens: BoundedMap<Digest, Arc<WorkloadToken>>,
    /// The memory for incomplete request bodies.
    body_quota: Arc<QuotaPool>,
}

impl HttpState {
    /// Creates the state. This must be called on the main runtime.
    pub fn new(state: Arc<ServerState>) -> Result<Self, ConfigError> {
        let connections = Connections::new(&state.config.issuer_connections)?;
        Ok(Self {
            issuers: Issuers::start(state.cluster.clone(), connections),
            sign_ins: state.admission.pools.create("logins", CONCURRENT_SIGN_INS_MAX),
            refreshing_users: RefreshingUsers(BoundedMap::new(CACHED_TOKENS)),
            workload_tokens: BoundedMap::new(CACHED_TOKENS),
            user_runtime: Handle::current(),
            queues: FairQueues::new(),
            body_quota: state.admission.pools.create("request_memory", INCOMING_BYTES_MAX),
            state,
        })
    }

    /// Renders a console page on the main runtime instead of the agent runtime. A user who is
    /// stopping agents then does not wait behind their calls, and a slow identity provider cannot
    /// delay agents.
    pub async fn render_page<T: Send + 'static>(
        &self,
        page: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, RpcError> {
        let rendered = self.user_runtime.spawn(page).await;
        rendered
            .map_err(|_panicked| RpcError::internal("cannot render the page because of an internal error"))
    }

    /// Attaches `caller` to the request and charges the body to its quota.
    pub fn limit_body(&self, request: Request, caller: Arc<Caller>) -> Request {
        self.reserve_body(request, caller).0
    }

    /// Does the same as [`Self::limit_body`], and also returns a reservation. The body counts
    /// against the caller's quota until the reservation is dropped.
    pub fn reserve_body(&self, request: Request, caller: Arc<Caller>) -> (Request, impl Send + use<>) {
        let (pool, key) = (Arc::clone(&self.body_quota), caller.quota_key.clone());
        let (mut parts, body) = request.into_parts();
        parts.extensions.insert(caller);
        let body = LimitedRequestBody::new(Body::new(body), pool, key, true);
        let reservation = body.reservation();
        (
            Request::from_parts(parts, axum::body::Body::new(body)),
            reservation,
        )
    }

    /// Waits until this node has applied all committed changes, such as a new issuer. It does nothing
    /// for a client that has sent too many unknown credentials.
    pub async fn catch_up(&self, connection: &Caller) -> Result<(), RpcError> {
        if self.state.limits.check_unknown_credential(connection).is_err() {
            return Ok(());
        }
        let read = Box::pin(self.state.node.read(LOOKUP_TIMEOUT, |_| ())).await;
        read.map_err(|error| self.state.cluster.unavailable(&error))
    }

    /// Looks up an API key or a console session. A new one may not be applied on this node yet, so a
    /// local miss is followed by a rate-limited linearizable read.
    pub async fn credential(
        &self,
        connection: &Caller,
        id: &CredentialId,
    ) -> Result<Option<Credential>, RpcError> {
        let local = query::credential(&self.state.node.reader().cached(), id);
        if let Some(local) = local.map_err(storage_error)? {
            return Ok(Some(local));
        }
        self.state.limits.check_unknown_credential(connection)?;
        let read = Box::pin(
            self.state
                .node
                .read(LOOKUP_TIMEOUT, |view| query::credential(view, id)),
        )
        .await;
        read.map_err(|error| self.state.cluster.unavailable(&error))?
            .map_err(RpcError::unavailable)
    }
}

/// The share of the sign-in permits that each unused refresh token gives access to.
pub struct RefreshingUsers(BoundedMap<Digest, QuotaKey>);

impl RefreshingUsers {
    pub fn insert(&self, issuer: &str, token: &str, share: QuotaKey) {
        self.0.insert(Self::digest(issuer, token), share);
    }

    /// Returns the share and forgets the token, so that a refused token cannot occupy it again.
    pub fn take(&self, issuer: &str, token: &str) -> Option<QuotaKey> {
        self.0.remove(&Self::digest(issuer, token))
    }

    fn digest(issuer: &str, token: &str) -> Digest {
        Digest::sha256(format!("{issuer} {token}").as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::{BoundedMap, QuotaKey, RefreshingUsers};

    #[test]
    fn refresh_token_gives_its_share_once_and_only_at_its_issuer() {
        let (users, share) = (RefreshingUsers(BoundedMap::new(8)), QuotaKey::new(None, "ada"));
        users.insert("company", "token", share.clone());
        assert_eq!(users.take("other", "token"), None);
        assert_eq!(users.take("company", "token"), Some(share));
        assert_eq!(users.take("company", "token"), None);
    }
}
