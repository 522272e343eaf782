//! Authenticates the users of the web console.
//!
//! A user presents a client certificate, a single-use login link or the session cookie that the
//! link sets. API keys are not accepted here, and the cookie is not accepted on any other route, so
//! the HTTP API is not exposed to cross-site request forgery (CSRF). The `console` crate checks the
//! CSRF tokens of its forms.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use audit::signed_command::browser_key;
use axum::Router;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::Response;
use cluster::Priority;
use console::{AuthenticatedUser, Login};
use decision::Timestamp;
use gateway::RpcClient;
use machine::command::{Command, TouchConsoleSession};
use machine::row::{CONSOLE_IDLE_TIMEOUT, CONSOLE_TOUCH_INTERVAL, Credential};
use wire::rpc::Rpc;
use wire::{Code, RpcError};

use crate::auth::rbac::{Target, permits};
use crate::config::ConfigError;
use crate::http::oidc;
use crate::http::state::{HttpState, NO_CALLER};
use crate::identity::Identity;
use crate::identity::api_key::ConsoleToken;
use crate::identity::caller::{Caller, PresentedCredential};
use crate::identity::quota_key;

/// The timeout for extending a console session. If it expires, the next request tries again.
const EXTEND_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the routes of the console.
///
/// # Errors
/// Fails if a file named in `[console.oidc]` cannot be used.
pub fn routes(http: &Arc<HttpState>, rpc_client: RpcClient) -> Result<Router, ConfigError> {
    let pages = console::router(rpc_client)
        .layer(from_fn_with_state(Arc::clone(http), authenticate_user))
        .merge(oidc::routes(http)?);
    Ok(pages.layer(from_fn(console::security_headers)))
}

/// Authenticates the user and attaches the result to the request.
async fn authenticate_user(State(http): State<Arc<HttpState>>, request: Request, next: Next) -> Response {
    if console::is_public(request.uri().path()) {
        return next.run(request).await;
    }
    let (mut parts, body) = request.into_parts();
    let provider = http.state.config.console.provider();
    match http.user(&parts).await {
        Ok((caller, user)) => {
            parts.extensions.insert(Arc::new(user));
            let queue = http.queues.for_caller(&caller);
            let request = http.limit_body(Request::from_parts(parts, body), caller);
            // Run the request on the main runtime instead of the agent runtime, so that a user who
            // is stopping agents does not wait behind their calls.
            let response = http.user_runtime.spawn(queue.run(next.run(request)));
            response.await.unwrap_or_else(|_panicked| {
                console::sign_in_page(
                    &RpcError::new(
                        Code::Internal,
                        "cannot render the page because of an internal error",
                    ),
                    provider,
                )
            })
        }
        Err(failure) => {
            console::reload_cross_site(&parts).unwrap_or_else(|| console::sign_in_page(&failure, provider))
        }
    }
}

impl HttpState {
    async fn user(&self, request: &Parts) -> Result<(Arc<Caller>, AuthenticatedUser), RpcError> {
        let connection = request.extensions.get::<Arc<Caller>>().cloned();
        let connection = connection.ok_or_else(|| self.unauthenticated(NO_CALLER))?;
        let cookie = console::session_cookie(&request.headers);
        let link = console::link_secret(&request.uri);
        let caller = match link.or(cookie).and_then(ConsoleToken::parse) {
            Some(token) => self.token_owner(&connection, &token, link.is_some()).await?,
            None => None,
        };
        if link.is_some() && caller.is_none() {
            return Err(self.unauthenticated(
                "this login link has already been used or has expired; links are valid for one minute",
            ));
        }
        let login = match &caller {
            Some(_) => Login::Browser,
            None => Login::Certificate,
        };
        let caller = caller.unwrap_or(connection);
        let identity = self.state.admission.authenticate(&caller)?;
        let Identity::User { .. } = identity else {
            return Err(
                self.unauthenticated("only users can access the console, not agents, sidecars or nodes")
            );
        };
        if login == Login::Browser && link.is_none() && is_interactive(request) {
            self.extend_session(&caller);
        }
        let is_permitted = |rpc: &&Rpc| permits(identity, **rpc, Target::CheckedLater);
        let user = AuthenticatedUser {
            name: identity.to_string(),
            organization: identity.organization().map(|own| own.as_str().to_owned()),
            allowed_rpcs: Rpc::ALL.iter().filter(is_permitted).copied().collect(),
            login,
            signed_in_ago: self.signed_in_ago(&caller),
        };
        Ok((caller, user))
    }

    /// Returns the user who owns a console session or login link, or `None` if the token is unknown
    /// or has expired.
    async fn token_owner(
        &self,
        connection: &Arc<Caller>,
        token: &ConsoleToken,
        is_link: bool,
    ) -> Result<Option<Arc<Caller>>, RpcError> {
        let found = self.credential(connection, token.id()).await?;
        let found = found.filter(|found| found.secret == token.digest());
        let Some((holder, console)) = found.and_then(|found| Some((found.holder, found.console?))) else {
            return Ok(None);
        };
        if console.is_link != is_link {
            return Ok(None);
        }
        let identity =
            Identity::parse_user(&holder.name).map_err(|reason| self.unauthenticated(&reason.to_string()))?;
        let certificate = connection.identity.as_ref().ok();
        if certificate.is_some_and(|presented| presented.to_string() != holder.name) {
            let reason = "the client certificate and the console session belong to different users; close the browser and use only one of them";
            return Err(self.unauthenticated(reason));
        }
        Ok(Some(Arc::new(Caller {
            address: connection.address,
            quota_key: quota_key::for_identity(&identity),
            credential: PresentedCredential::Console(
                token.id().clone(),
                Box::new(browser_key(token.secret())),
            ),
            revocation_keys: console.revocation_keys.into_iter().chain([holder.name]).collect(),
            identity: Ok(identity),
        })))
    }

    /// Returns the time since the user signed in. This uses the system clock, because the timestamp
    /// of the last log entry does not advance while the cluster is idle.
    fn signed_in_ago(&self, caller: &Caller) -> Duration {
        let PresentedCredential::Console(id, _) = &caller.credential else {
            return Duration::ZERO;
        };
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let row = self.state.node.reader().row::<Credential>(id).ok().flatten();
        row.map_or(Duration::MAX, |row| {
            now.saturating_sub(Duration::from_nanos(row.issued_at.nanos()))
        })
    }

    /// Extends the idle timeout of a console session, at most once per minute.
    fn extend_session(&self, caller: &Caller) {
        let PresentedCredential::Console(id, _) = &caller.credential else {
            return;
        };
        let row = self.state.node.reader().row::<Credential>(id).ok().flatten();
        let Some((expires_at, Some(console))) = row.map(|row| (row.expires_at, row.console)) else {
            return;
        };
        // The session expires according to the cluster's clock. This node's system clock is used
        // only to decide whether an extension is due.
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let now = Timestamp::from_nanos(u64::try_from(since.as_nanos()).unwrap_or(u64::MAX));
        if expires_at >= console.until
            || now.plus(CONSOLE_IDLE_TIMEOUT).since(expires_at) < CONSOLE_TOUCH_INTERVAL
        {
            return;
        }
        let (node, touch) = (self.state.node.clone(), TouchConsoleSession { id: id.clone() });
        tokio::spawn(async move {
            let result = node
                .propose(
                    Command::TouchConsoleSession(touch),
                    Priority::Call,
                    EXTEND_TIMEOUT,
                )
                .await;
            if let Err(reason) = result {
                tracing::debug!(%reason, "cannot extend a console session");
            }
        });
    }

    fn unauthenticated(&self, reason: &str) -> RpcError {
        self.state.admission.unauthenticated("console", reason.to_owned())
    }
}

/// Returns whether the user made the request, as opposed to the polling script of an open page.
fn is_interactive(request: &Parts) -> bool {
    !request.headers.contains_key("x-haltgate-poll") && !request.uri.path().ends_with("/events")
}
