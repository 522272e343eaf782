//! The current user, the console's cookies, and CSRF tokens.
//!
//! A user authenticates with either a session cookie or a client certificate. Browsers send both
//! automatically, so every form also needs a CSRF token. The token is a hash of an `HttpOnly`
//! cookie, and any node can verify it without shared state.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{FromRequestParts, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, header};
use axum::middleware::Next;
use axum::response::Response;
use haltgate_decision::{Digest, hex};
use haltgate_http_api::{CallerClient, RpcClient};
use haltgate_protocol::rpc::{Rpc, ServerStreaming, Unary};
use haltgate_protocol::{Code, RpcError};
use tonic::Streaming;

/// The session cookie. The `__Host-` prefix makes browsers accept it only from this exact host,
/// over TLS, and for the path `/`.
pub const SESSION_COOKIE: &str = "__Host-haltgate";
/// The cookie from which the CSRF token is derived for users with a client certificate. It does not
/// authenticate the user.
const CSRF_COOKIE: &str = "__Host-haltgate-forms";

/// The cookie that identifies an OIDC login while the browser is at the identity provider.
const LOGIN_COOKIE: &str = "__Host-haltgate-signin";
/// The time that a user has to complete an OIDC login.
const LOGIN_TIMEOUT_SECS: u32 = 600;
/// Deciding an approval request or releasing a halt (an engaged kill switch) requires a login
/// within this time, because another person could be using an unattended browser.
const RECENT_LOGIN_MAX_AGE: Duration = Duration::from_secs(15 * 60);

/// The authenticated user of a request. The server stores this in the request's
/// extensions as an `Arc`.
#[derive(Debug)]
pub struct AuthenticatedUser {
    /// The user's identity, such as `org/acme/approver/ada`.
    pub name: String,
    /// The identity that decides approval requests, if the user has a separate one for that.
    pub approver_name: Option<String>,
    /// The user's organization, or `None` for a user with cluster-wide scope.
    pub organization: Option<String>,
    /// The RPCs that the user's role permits. Pages use this only to hide controls; the RPCs
    /// enforce authorization themselves.
    pub allowed_rpcs: BTreeSet<Rpc>,
    /// How the user authenticated.
    pub login: Login,
    /// The time since the user authenticated. A client certificate authenticates every request.
    pub signed_in_ago: Duration,
}

impl AuthenticatedUser {
    /// Returns whether the user is a member without any other role.
    pub(crate) fn is_only_member(&self) -> bool {
        self.allowed_rpcs.contains(&Rpc::AccountGet) && !self.allowed_rpcs.contains(&Rpc::SessionsList)
    }
}

/// The method by which a console user authenticated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Login {
    /// A TLS client certificate.
    Certificate,
    /// A session cookie, obtained by opening a sign-in link in this browser.
    Browser,
}

/// Returns the value of the session cookie, if the request has one.
pub fn session_cookie(headers: &HeaderMap) -> Option<&str> {
    find_cookie(headers, SESSION_COOKIE)
}

/// Returns the value of the OIDC login cookie, if a login is in progress in this browser.
pub fn login_cookie(headers: &HeaderMap) -> Option<&str> {
    find_cookie(headers, LOGIN_COOKIE)
}

fn find_cookie<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    let values = headers.get_all(header::COOKIE).iter();
    let mut pairs = values
        .filter_map(|line| line.to_str().ok())
        .flat_map(|line| line.split(';'));
    pairs.find_map(|pair| pair.trim().strip_prefix(name)?.strip_prefix('='))
}

/// The user and the CSRF token, which [`csrf_layer`] stores in the request's extensions.
#[derive(Clone)]
struct CsrfSession(Arc<AuthenticatedUser>, Arc<str>);

/// The context of a console request. Handlers use it to call RPCs as the current user and to render
/// pages and forms.
#[derive(Debug)]
pub struct PageContext {
    client: CallerClient,
    pub user: Arc<AuthenticatedUser>,
    /// The CSRF token that every form must submit. It is derived from an `HttpOnly` cookie, so
    /// pages on other origins cannot compute it.
    pub csrf_token: Arc<str>,
}

impl PageContext {
    /// Calls a unary RPC as the current user.
    pub async fn call<M: Unary>(&self, request: M) -> Result<M::Reply, RpcError> {
        self.client.call(request).await
    }

    /// Calls a server-streaming RPC as the current user.
    pub async fn subscribe<M: ServerStreaming>(&self, request: M) -> Result<Streaming<M::Reply>, RpcError> {
        self.client.subscribe(request).await
    }

    /// Returns the identity under which the user's decisions about approval requests are recorded.
    pub fn approver_name(&self) -> &str {
        self.user.approver_name.as_ref().unwrap_or(&self.user.name)
    }

    /// Returns whether the user's role permits an RPC.
    pub fn can_call(&self, rpc: Rpc) -> bool {
        self.user.allowed_rpcs.contains(&rpc)
    }

    /// Fails if the user must sign in again before deciding an approval or releasing a halt.
    pub fn require_recent_login(&self) -> Result<(), RpcError> {
        if self.user.signed_in_ago <= RECENT_LOGIN_MAX_AGE {
            return Ok(());
        }
        let minutes = RECENT_LOGIN_MAX_AGE.as_secs() / 60;
        let message = format!(
            "this action requires a sign-in within the last {minutes} minutes; sign out, sign in again, and retry"
        );
        Err(RpcError::new(Code::PermissionDenied, message))
    }
}

impl FromRequestParts<RpcClient> for PageContext {
    type Rejection = !;

    async fn from_request_parts(parts: &mut Parts, client: &RpcClient) -> Result<Self, !> {
        let CsrfSession(user, csrf_token) = parts.extensions.get().cloned().unwrap_or_else(anonymous);
        Ok(Self {
            client: CallerClient::from_request_parts(parts, client).await?,
            user,
            csrf_token,
        })
    }
}

/// Returns the session for a request without an authenticated user. It has no permissions, and its
/// random CSRF token matches no form.
fn anonymous() -> CsrfSession {
    let user = AuthenticatedUser {
        name: String::new(),
        approver_name: None,
        organization: None,
        allowed_rpcs: BTreeSet::new(),
        login: Login::Certificate,
        signed_in_ago: Duration::MAX,
    };
    CsrfSession(Arc::new(user), random_token().into())
}

/// Middleware that derives the CSRF token and stores it in the request. It sets
/// the CSRF cookie if a user with a client certificate does not have one yet.
pub async fn csrf_layer(mut request: Request, next: Next) -> Response {
    let Some(user) = request.extensions().get::<Arc<AuthenticatedUser>>().cloned() else {
        return next.run(request).await;
    };
    let name = match user.login {
        Login::Browser => SESSION_COOKIE,
        Login::Certificate => CSRF_COOKIE,
    };
    // The token is a hash of the cookie's value. A cookie that is missing, or too short to be
    // unguessable, is replaced by a random value.
    let existing = find_cookie(request.headers(), name).filter(|text| text.len() >= 32);
    let generated = existing.is_none().then(random_token);
    let secret = existing.or(generated.as_deref()).unwrap_or_default();
    let csrf_token = Digest::sha256(format!("haltgate console form v1\n{secret}").as_bytes());
    let csrf_token = csrf_token.to_string().into();
    request.extensions_mut().insert(CsrfSession(user, csrf_token));
    let mut response = next.run(request).await;
    if let Some(generated) = generated.filter(|_| name == CSRF_COOKIE) {
        set_cookie(&mut response, CSRF_COOKIE, &generated, "SameSite=Strict");
    }
    response
}

/// Sets the session cookie.
pub fn set_session_cookie(response: &mut Response, secret: &str) {
    set_cookie(response, SESSION_COOKIE, secret, "SameSite=Strict");
}

/// Deletes the session cookie.
pub fn delete_session_cookie(response: &mut Response) {
    set_cookie(response, SESSION_COOKIE, "", "SameSite=Strict; Max-Age=0");
}

/// Sets the OIDC login cookie, or deletes it if `secret` is `None`. It uses `SameSite=Lax` because
/// the browser returns from the identity provider's site.
pub fn set_login_cookie(response: &mut Response, secret: Option<&str>) {
    let (secret, seconds) = secret.map_or(("", 0), |secret| (secret, LOGIN_TIMEOUT_SECS));
    let attributes = format!("SameSite=Lax; Max-Age={seconds}");
    set_cookie(response, LOGIN_COOKIE, secret, &attributes);
}

fn set_cookie(response: &mut Response, name: &str, value: &str, attributes: &str) {
    let cookie = format!("{name}={value}; Path=/; Secure; HttpOnly; {attributes}");
    if let Ok(cookie) = HeaderValue::try_from(cookie) {
        response.headers_mut().append(header::SET_COOKIE, cookie);
    }
}

/// Returns 256 random bits in hexadecimal.
#[expect(
    clippy::expect_used,
    reason = "CSRF protection is not safe without a random source"
)]
fn random_token() -> String {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).expect("the operating system's random source is unavailable");
    hex(&bytes)
}
