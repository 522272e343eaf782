//! Console sign-in with OpenID Connect (the authorization code flow with PKCE).
//!
//! 1. `/console/oidc` stores a random secret in a cookie and redirects to the issuer. The `state`
//!    parameter (against login CSRF), the nonce (against token replay) and the PKCE challenge
//!    (against code interception) are all derived from that secret.
//! 2. `/console/oidc/callback/ISSUER` exchanges the code and signs the user in. Each issuer has its
//!    own path, so one issuer cannot obtain the codes of another (RFC 9700, section 4.4.2).
//! 3. The user gets a console login link, exactly like a user with a certificate.
//!
//! Nodes store no login state and no tokens, so any node can complete a login that another one
//! started.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::routing::get;
use base64ct::{Base64UrlUnpadded, Encoding as _};
use form_urlencoded::Serializer;
use haltgate_decision::Digest;
use haltgate_protocol::RpcError;
use parking_lot::Mutex;

use crate::http::sign_in::NewCredential;
use crate::http::state::{HttpState, NO_CALLER};
use crate::identity::bearer_credential::ConsoleToken;
use crate::identity::caller::Caller;
use crate::issuers::claims::sanitize;
use crate::issuers::connections::{FetchError, host};
use crate::issuers::trusted_issuer::{Grant, TrustedIssuer};

const CALLBACK: &str = "/console/oidc/callback/";
/// The minimum interval between audit entries for unsolicited callbacks. Any client can send those,
/// so they must not be able to fill the audit log. The metrics count all of them.
const UNSOLICITED_AUDIT_INTERVAL: Duration = Duration::from_secs(60);

pub fn routes(http: &Arc<HttpState>) -> Router {
    let flow = CodeFlow {
        http: Arc::clone(http),
        unsolicited_audited_at: Mutex::default(),
    };
    Router::new()
        .route(haltgate_console::OIDC_PATH, get(serve))
        .route(&format!("{CALLBACK}{{issuer}}"), get(serve))
        .with_state(Arc::new(flow))
}

/// Returns the console's sign-in page, which offers each login issuer.
pub fn sign_in_page(http: &HttpState, failure: &RpcError) -> Response {
    let issuers = http.issuers.login_issuers().unwrap_or_default();
    let offered = Vec::from_iter(
        issuers
            .iter()
            .map(|issuer| (issuer.name(), host(&issuer.settings.url))),
    );
    haltgate_console::sign_in_page(failure, &offered)
}

async fn serve(State(flow): State<Arc<CodeFlow>>, request: Request) -> Response {
    let http = Arc::clone(&flow.http);
    let (parts, _) = request.into_parts();
    let result = http.render_page(Box::pin(async move { flow.handle(&parts).await }));
    let result = result.await.and_then(|response| response);
    result.unwrap_or_else(|failure| {
        let mut response = sign_in_page(&http, &failure);
        haltgate_console::set_login_cookie(&mut response, None);
        response
    })
}

struct CodeFlow {
    http: Arc<HttpState>,
    /// The time of the last audit entry for a callback that belonged to no login.
    unsolicited_audited_at: Mutex<Option<Instant>>,
}

impl CodeFlow {
    /// Starts a login, or completes it if the request is the issuer's callback.
    async fn handle(&self, request: &Parts) -> Result<Response, RpcError> {
        let connection = request.extensions.get::<Arc<Caller>>();
        let connection = connection.ok_or_else(|| RpcError::internal(NO_CALLER))?;
        let (returning, selected) = (
            request.uri.path().strip_prefix(CALLBACK),
            param(request, "issuer"),
        );
        let issuer = self
            .http
            .login_issuer(connection, returning.or(selected.as_deref()))
            .await?;
        match returning {
            Some(_) => self.finish(connection, &issuer, request).await,
            None => self.start(&issuer).await,
        }
    }

    /// Redirects the browser to the issuer.
    async fn start(&self, issuer: &TrustedIssuer) -> Result<Response, RpcError> {
        let endpoint = issuer
            .authorization_endpoint()
            .await
            .map_err(|error| self.failed(&error))?;
        // This token is only used as a random secret. It is not a console session. The secret is
        // the PKCE verifier, and its SHA-256 digest is the challenge.
        let attempt = ConsoleToken::generate();
        let challenge = Base64UrlUnpadded::encode_string(attempt.digest().as_bytes());
        // The console has no use for a refresh token.
        let scopes = Vec::from_iter(
            issuer
                .scopes()
                .split(' ')
                .filter(|scope| *scope != "offline_access"),
        );
        let query = Serializer::new(String::new())
            .append_pair("response_type", "code")
            .append_pair("client_id", &issuer.settings.audience)
            .append_pair("redirect_uri", &self.redirect_uri(issuer))
            .append_pair("scope", &scopes.join(" "))
            .append_pair("state", &derive("state", issuer, &attempt))
            .append_pair("nonce", &derive("nonce", issuer, &attempt))
            .append_pair("code_challenge", &challenge)
            .append_pair("code_challenge_method", "S256")
            .finish();
        let separator = if endpoint.contains('?') { '&' } else { '?' };
        let mut response = Redirect::to(&format!("{endpoint}{separator}{query}")).into_response();
        haltgate_console::set_login_cookie(&mut response, Some(attempt.secret()));
        Ok(response)
    }

    /// Validates the issuer's callback and forwards the browser to a new console link.
    async fn finish(
        &self,
        connection: &Caller,
        issuer: &TrustedIssuer,
        request: &Parts,
    ) -> Result<Response, RpcError> {
        let attempt = haltgate_console::login_cookie(&request.headers).and_then(ConsoleToken::parse);
        // Prevent login CSRF, in which an attacker signs the victim's browser in with the
        // attacker's code.
        let Some(attempt) =
            attempt.filter(|attempt| param(request, "state") == Some(derive("state", issuer, attempt)))
        else {
            let reason = "this login was not started in this browser or has expired; sign in again";
            return Err(self.unsolicited(issuer, reason));
        };
        if param(request, "iss").is_some_and(|url| url != issuer.settings.url) {
            return Err(self.unsolicited(issuer, "the response does not come from the selected issuer"));
        }
        let Some(code) = param(request, "code") else {
            let error = sanitize(param(request, "error").as_deref().unwrap_or("no reason given"));
            return Err(self
                .http
                .unauthenticated(format!("the issuer returned no authorization code: {error}")));
        };
        let _permit = self.http.admit_sign_in(connection, issuer, None).await?;
        let grant = Grant::Code {
            code: &code,
            verifier: attempt.secret(),
            redirect_uri: &self.redirect_uri(issuer),
            nonce: &derive("nonce", issuer, &attempt),
        };
        let tokens = issuer
            .exchange(grant)
            .await
            .map_err(|error| self.failed(&error))?;
        let link = ConsoleToken::generate();
        let credential = NewCredential {
            id: link.id().clone(),
            secret: link.digest(),
            for_console: true,
        };
        self.http.sign_in(issuer, grant, &tokens, credential).await?;
        let mut response = haltgate_console::continue_sign_in(link.secret());
        haltgate_console::set_login_cookie(&mut response, None);
        Ok(response)
    }

    fn failed(&self, error: &FetchError) -> RpcError {
        match error {
            FetchError::Rejected { status: 400, .. } => self.http.unauthenticated(error),
            _ => RpcError::unavailable(error.to_string()),
        }
    }

    /// Rejects a callback that belongs to no login, and audits at most one per interval.
    fn unsolicited(&self, issuer: &TrustedIssuer, reason: &'static str) -> RpcError {
        let mut last = self.unsolicited_audited_at.lock();
        if last.is_none_or(|at| at.elapsed() >= UNSOLICITED_AUDIT_INTERVAL) {
            *last = Some(Instant::now());
            self.http.audit_failed_sign_in(issuer, reason.to_owned());
        }
        self.http.unauthenticated(reason)
    }

    /// Returns the redirect URI, which must be registered with the issuer.
    fn redirect_uri(&self, issuer: &TrustedIssuer) -> String {
        let console = self.http.state.config.console_url().unwrap_or_default();
        format!("{console}{CALLBACK}{}", issuer.name())
    }
}

fn param(request: &Parts, name: &str) -> Option<String> {
    let mut pairs = form_urlencoded::parse(request.uri.query()?.as_bytes());
    pairs.find_map(|(key, value)| (key == name).then(|| value.into_owned()))
}

/// Derives a public value, such as `state` or `nonce`, from the secret of a login.
fn derive(purpose: &str, issuer: &TrustedIssuer, attempt: &ConsoleToken) -> String {
    let text = format!(
        "haltgate sign-in {purpose} v1\n{}\n{}",
        issuer.name(),
        attempt.secret()
    );
    Digest::sha256(text.as_bytes()).to_string()
}
