//! Who looks at a page, and the token that its forms carry.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{FromRequestParts, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, header};
use axum::middleware::Next;
use axum::response::Response;
use decision::{Digest, hex};
use wire::rpc::Rpc;
use wire::{Code, RpcError};

/// What a browser's session is known by. `__Host-`: from this very host, over TLS, for all of it.
const SESSION: &str = "__Host-haltgate";
/// What the forms of a person are bound to who shows a certificate: it says nothing of who they are.
const FORMS: &str = "__Host-haltgate-forms";

/// What a sign-in is known by while its browser is at a provider's.
const SIGN_IN: &str = "__Host-haltgate-signin";
/// Seconds that somebody may take there.
const SIGN_IN_SECONDS: u32 = 600;
/// How long a sign-in is good for deciding and releasing: a browser that was left open may be in other hands.
const LATELY: Duration = Duration::from_secs(15 * 60);

/// Whom a page is for. Whoever serves the paths puts it into the request's extensions.
#[derive(Debug)]
pub struct AuthenticatedUser {
    /// As certificates have it: `org/acme/approver/ada`.
    pub name: String,
    pub organization: Option<String>,
    /// What the role has. Pages offer nothing else; the RPCs refuse it whatever a page offers.
    pub may: BTreeSet<Rpc>,
    pub login: Login,
    /// How long ago they showed who they are. A certificate is shown each time.
    pub signed_in_ago: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Login {
    Certificate,
    /// By a link that was opened here.
    Browser,
}

/// What a browser's session is known by, where a request has it.
pub fn cookie(headers: &HeaderMap) -> Option<&str> {
    named(headers, SESSION)
}

/// What a sign-in is known by that began in this browser.
pub fn sign_in_under_way(headers: &HeaderMap) -> Option<&str> {
    named(headers, SIGN_IN)
}

fn named<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    let all = headers.get_all(header::COOKIE).iter();
    let mut pairs = all
        .filter_map(|line| line.to_str().ok())
        .flat_map(|line| line.split(';'));
    pairs.find_map(|pair| pair.trim().strip_prefix(name)?.strip_prefix('='))
}

/// The visitor, as pages and forms need it.
#[derive(Debug, Clone)]
pub struct PageContext {
    visitor: Arc<AuthenticatedUser>,
    /// What every form has to say: a page of another origin cannot know it.
    pub token: Arc<str>,
}

impl PageContext {
    pub fn may(&self, rpc: Rpc) -> bool {
        self.visitor.may.contains(&rpc)
    }

    pub fn name(&self) -> &str {
        &self.visitor.name
    }

    pub fn organization(&self) -> Option<&str> {
        self.visitor.organization.as_deref()
    }

    pub fn login(&self) -> Login {
        self.visitor.login
    }

    /// Refuses whoever has to sign in again before deciding or releasing.
    pub fn require_recent_login(&self) -> Result<(), RpcError> {
        if self.visitor.signed_in_ago <= LATELY {
            return Ok(());
        }
        let minutes = LATELY.as_secs() / 60;
        let why =
            format!("you signed in more than {minutes} minutes ago: sign out, sign in again, and repeat it");
        Err(RpcError::new(Code::PermissionDenied, why))
    }
}

impl<S: Sync> FromRequestParts<S> for PageContext {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(parts.extensions.get::<Self>().cloned().unwrap_or_else(nobody))
    }
}

/// Only where the paths are served without a visitor: it may do nothing, and no form of it is taken.
fn nobody() -> PageContext {
    PageContext {
        visitor: Arc::new(AuthenticatedUser {
            name: String::new(),
            organization: None,
            may: BTreeSet::new(),
            login: Login::Certificate,
            signed_in_ago: Duration::MAX,
        }),
        token: random().into(),
    }
}

/// Binds the forms of a page to a cookie: the session's own, or one that is given for nothing else.
pub async fn csrf_layer(mut request: Request, next: Next) -> Response {
    let Some(visitor) = request.extensions().get::<Arc<AuthenticatedUser>>().cloned() else {
        return next.run(request).await;
    };
    let name = match visitor.login {
        Login::Browser => SESSION,
        Login::Certificate => FORMS,
    };
    let had = named(request.headers(), name).filter(|text| text.len() >= 32);
    let given = had.is_none().then(random);
    let text = had.or(given.as_deref()).unwrap_or_default();
    let token = Digest::sha256(format!("haltgate console form v1\n{text}").as_bytes());
    let token = token.to_string().into();
    request.extensions_mut().insert(PageContext { visitor, token });
    let mut response = next.run(request).await;
    if let Some(given) = given.filter(|_| name == FORMS) {
        give(&mut response, FORMS, &given);
    }
    response
}

/// Opens a session in this browser.
pub fn sign_in(response: &mut Response, secret: &str) {
    give(response, SESSION, secret);
}

/// Forgets it.
pub fn sign_out(response: &mut Response) {
    set(
        response,
        format!("{SESSION}=; Path=/; Secure; HttpOnly; SameSite=Strict; Max-Age=0"),
    );
}

/// Has the browser keep what its sign-in is known by; none: forget it. Lax, because the browser comes back from elsewhere.
pub fn keep_sign_in(response: &mut Response, secret: Option<&str>) {
    let (secret, seconds) = secret.map_or(("", 0), |secret| (secret, SIGN_IN_SECONDS));
    set(
        response,
        format!("{SIGN_IN}={secret}; Path=/; Secure; HttpOnly; SameSite=Lax; Max-Age={seconds}"),
    );
}

fn give(response: &mut Response, name: &str, value: &str) {
    set(
        response,
        format!("{name}={value}; Path=/; Secure; HttpOnly; SameSite=Strict"),
    );
}

fn set(response: &mut Response, cookie: String) {
    if let Ok(cookie) = HeaderValue::try_from(cookie) {
        response.headers_mut().append(header::SET_COOKIE, cookie);
    }
}

/// 256 random bits.
#[expect(
    clippy::expect_used,
    reason = "without randomness no form and no request can be told from another"
)]
pub fn random() -> String {
    let mut drawn = [0; 32];
    getrandom::fill(&mut drawn).expect("the operating system's random source");
    hex(&drawn)
}
