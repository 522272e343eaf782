//! Admits one browser to the loopback console.
//!
//! Every local program and every web page can send requests to a loopback port, so the console
//! needs three defenses:
//!
//! - A session cookie, which the browser obtains with a single-use link.
//! - Checks of the `Host`, `Origin` and `Sec-Fetch-Site` headers, against DNS rebinding and
//!   cross-site requests.
//! - A random host name under `.localhost`. Browsers send a host's cookies to all of its ports, so
//!   every local web server could obtain a cookie for `localhost` or `127.0.0.1`.
//!
//! The random name is not part of the link, because the link appears in terminals and process lists.
//! The link has a fixed name, and redirects to the random one with a second single-use secret.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use axum::extract::{Request, State};
use axum::http::header::{COOKIE, HOST, ORIGIN, SET_COOKIE};
use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Redirect, Response};
use haltgate_console::{AuthenticatedUser, SIGN_IN_PATH};
use haltgate_protocol::{Code, RpcError};
use haltgate_server::ConsoleToken;

/// The start of both host names. The URL inspector reports every host under `.localhost` that starts
/// with it, so that the presets deny a guarded agent's requests on any port.
const HOST_PREFIX: &str = "haltgate-console";
/// The session cookie. It cannot be `Secure`, because not every browser accepts that without TLS.
const COOKIE_NAME: &str = "haltgate-console";
/// The time in which the link must be opened. It is long enough to forward the port over SSH.
pub const LINK_LIFETIME: Duration = Duration::from_secs(10 * 60);

/// The secrets of the console's only session, and the progress of the sign-in.
pub struct SignIn {
    user: Arc<AuthenticatedUser>,
    link_host: String,
    session_host: String,
    link: ConsoleToken,
    redirect: ConsoleToken,
    cookie: ConsoleToken,
    created_at: Instant,
    stage: Mutex<Stage>,
}

/// INVARIANT: the stage only advances, so each of the two links works once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    AwaitingLink,
    AwaitingRedirect,
    SignedIn,
    SignedOut,
}

/// Middleware that passes only the requests of the signed-in browser to the pages.
pub async fn authenticate(State(sign_in): State<Arc<SignIn>>, request: Request, next: Next) -> Response {
    let (mut parts, body) = request.into_parts();
    match sign_in.intercept(&mut parts, Instant::now()) {
        Some(response) => response,
        None => next.run(Request::from_parts(parts, body)).await,
    }
}

impl SignIn {
    pub fn new(user: AuthenticatedUser, now: Instant) -> Self {
        // Host names ignore case, so the random part is hexadecimal.
        let mut random = ConsoleToken::generate().digest().to_string();
        random.truncate(32);
        Self {
            user: Arc::new(user),
            link_host: format!("{HOST_PREFIX}.localhost"),
            session_host: format!("{HOST_PREFIX}-{random}.localhost"),
            link: ConsoleToken::generate(),
            redirect: ConsoleToken::generate(),
            cookie: ConsoleToken::generate(),
            created_at: now,
            stage: Mutex::new(Stage::AwaitingLink),
        }
    }

    /// Returns the link that the user opens.
    pub fn link(&self, port: u16) -> String {
        sign_in_url(&self.link_host, port, &self.link)
    }

    pub fn end_session(&self) {
        *self.stage() = Stage::SignedOut;
    }

    fn stage(&self) -> MutexGuard<'_, Stage> {
        self.stage.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a response if the request must not reach the pages. Otherwise, this adds the user to
    /// the request and returns `None`.
    fn intercept(&self, request: &mut Parts, now: Instant) -> Option<Response> {
        let host = request.headers.get(HOST);
        let host = host.and_then(|host| Authority::try_from(host.as_bytes()).ok());
        // The port is not checked, because it differs if the user forwards it.
        let Some(host) =
            host.filter(|host| host.host() == self.link_host || host.host() == self.session_host)
        else {
            let message = "invalid Host header: open the link that `haltgate console` prints\n";
            return Some((StatusCode::MISDIRECTED_REQUEST, message).into_response());
        };
        let is_signed_in = host.host() == self.session_host && self.has_session(&request.headers);
        if request.uri.path() == SIGN_IN_PATH {
            return Some(match is_signed_in && !is_cross_origin(request, &host) {
                true => Redirect::to("/console").into_response(),
                false => self.redeem(request, &host, now),
            });
        }
        if is_cross_origin(request, &host) {
            let message = "the request was rejected because it came from another site\n";
            return Some((StatusCode::FORBIDDEN, message).into_response());
        }
        if haltgate_console::is_public(request.uri.path()) {
            return None;
        }
        if !is_signed_in {
            return Some(sign_in_page("this browser is not signed in"));
        }
        // The pages expect an HTTPS origin, and derive their CSRF token from a node's cookie.
        request.headers.remove(ORIGIN);
        let cookie = format!("{}={}", haltgate_console::SESSION_COOKIE, self.cookie.secret());
        request.headers.remove(COOKIE);
        request
            .headers
            .extend(cookie.try_into().ok().map(|cookie| (COOKIE, cookie)));
        request.extensions.insert(Arc::clone(&self.user));
        None
    }

    /// Exchanges the link for the redirect, or the redirect for the session cookie.
    fn redeem(&self, request: &Parts, host: &Authority, now: Instant) -> Response {
        // A browser may prefetch a link while the user is still pasting it.
        if request.method != Method::GET || request.headers.contains_key("sec-purpose") {
            return sign_in_page("open this link directly in a browser");
        }
        let is_current = now.duration_since(self.created_at) <= LINK_LIFETIME;
        let secret = haltgate_console::link_secret(&request.uri).filter(|_| is_current);
        let presents = |token| secret.is_some_and(|secret| is_secret_of(token, secret));
        let mut stage = self.stage();
        match *stage {
            Stage::AwaitingLink if presents(&self.link) => {
                *stage = Stage::AwaitingRedirect;
                let port = host.port_u16().unwrap_or(80);
                Redirect::to(&sign_in_url(&self.session_host, port, &self.redirect)).into_response()
            }
            Stage::AwaitingRedirect if presents(&self.redirect) && host.host() == self.session_host => {
                *stage = Stage::SignedIn;
                let secret = self.cookie.secret();
                let cookie = format!("{COOKIE_NAME}={secret}; Path=/; HttpOnly; SameSite=Strict");
                // This page starts a same-site navigation, which includes the cookie.
                ([(SET_COOKIE, cookie)], haltgate_console::continue_sign_in("")).into_response()
            }
            Stage::AwaitingLink | Stage::AwaitingRedirect | Stage::SignedIn | Stage::SignedOut => {
                sign_in_page("this sign-in link has already been used or has expired")
            }
        }
    }

    fn has_session(&self, headers: &HeaderMap) -> bool {
        let lines = headers
            .get_all(COOKIE)
            .iter()
            .filter_map(|line| line.to_str().ok());
        let pairs = lines.flat_map(|line| line.split(';'));
        let mut values = pairs.filter_map(|pair| pair.trim().strip_prefix(COOKIE_NAME)?.strip_prefix('='));
        *self.stage() == Stage::SignedIn && values.any(|value| is_secret_of(&self.cookie, value))
    }
}

/// Returns whether a page on another origin, which includes another port, caused the request. Only a
/// request that changes nothing may omit the `Origin` header.
fn is_cross_origin(request: &Parts, host: &Authority) -> bool {
    let has_wrong_origin = match request.headers.get(ORIGIN) {
        Some(origin) => *origin != format!("http://{host}"),
        None => !request.method.is_safe(),
    };
    let site = request.headers.get("sec-fetch-site");
    has_wrong_origin || site.is_some_and(|site| site != "same-origin" && site != "none")
}

/// Returns whether `text` is the token's secret. It compares digests to prevent a timing attack.
fn is_secret_of(token: &ConsoleToken, text: &str) -> bool {
    ConsoleToken::parse(text).is_some_and(|presented| presented.digest() == token.digest())
}

fn sign_in_url(host: &str, port: u16, token: &ConsoleToken) -> String {
    format!("http://{host}:{port}{SIGN_IN_PATH}?link={}", token.secret())
}

fn sign_in_page(reason: &str) -> Response {
    haltgate_console::sign_in_page(&RpcError::new(Code::Unauthenticated, reason), &[])
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use haltgate_console::Login;

    use super::*;

    fn new_sign_in(now: Instant) -> SignIn {
        let user = AuthenticatedUser {
            name: "cluster/admin/root".to_owned(),
            approver_name: None,
            organization: None,
            allowed_rpcs: BTreeSet::new(),
            login: Login::Browser,
            signed_in_ago: Duration::ZERO,
        };
        SignIn::new(user, now)
    }

    fn get(url: &str) -> Parts {
        let uri: axum::http::Uri = url.parse().unwrap();
        let request = Request::get(&uri).header(HOST, uri.authority().unwrap().as_str());
        request.body(()).unwrap().into_parts().0
    }

    #[test]
    fn link_expires() {
        let now = Instant::now();
        let sign_in = new_sign_in(now);
        let open_after = |delay| sign_in.intercept(&mut get(&sign_in.link(1234)), now + delay);
        let late = open_after(LINK_LIFETIME + Duration::from_secs(1));
        assert_eq!(late.unwrap().status(), StatusCode::UNAUTHORIZED);
        assert_eq!(open_after(LINK_LIFETIME).unwrap().status(), StatusCode::SEE_OTHER);
    }

    #[test]
    fn cookie_is_never_set_for_the_fixed_host_name() {
        let now = Instant::now();
        let sign_in = new_sign_in(now);
        sign_in.intercept(&mut get(&sign_in.link(1234)), now);
        let sets_cookie = |host| {
            let response = sign_in.intercept(&mut get(&sign_in_url(host, 1234, &sign_in.redirect)), now);
            response.unwrap().headers().contains_key(SET_COOKIE)
        };
        assert!(!sets_cookie(&sign_in.link_host));
        assert!(sets_cookie(&sign_in.session_host));
    }
}
