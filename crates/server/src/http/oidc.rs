//! Console login with OpenID Connect (the authorization code flow with PKCE).
//!
//! 1. `/console/oidc` stores a random secret in a cookie and redirects to the identity provider.
//!    The `state` parameter (against login CSRF), the nonce (against token replay) and the PKCE
//!    challenge (against code interception) are all derived from that secret.
//! 2. `/console/oidc/callback` exchanges the code for an ID token, validates the token and maps its
//!    claims to a user. Claims that the token lacks are requested from the userinfo endpoint.
//! 3. The user gets a console login link, exactly like a user with a certificate.
//!
//! Nodes store no login state and no tokens, so any node can complete a login that another one
//! started. Requests to the provider use an HTTP client with SSRF protection.

mod claims;
pub(crate) mod id_token;

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::{Request, State};
use axum::http::request::{Builder, Parts};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::routing::get;
use base64ct::{Base64, Base64UrlUnpadded, Encoding as _};
use form_urlencoded::{Serializer, byte_serialize};
use haltgate_cluster::QuotaPool;
use haltgate_decision::Digest;
use haltgate_http_client::HttpClient;
use haltgate_state_machine::command::Principal;
use haltgate_wire::RpcError;
use haltgate_wire::proto::haltgate::admin::v1::CredentialsOpenConsoleRequest;
use haltgate_wire::rpc::Rpc;
use jsonwebtoken::jwk::JwkSet;
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::config::{ConfigError, OidcSection};
use crate::grpc::service::credentials::open_console;
use crate::http::oidc::claims::{ClaimError, lacks_configured_claim, map_claims, sanitize};
use crate::http::oidc::id_token::{Claims, IdTokenError};
use crate::http::state::{HttpState, NO_CALLER};
use crate::identity::Identity;
use crate::identity::bearer_credential::ConsoleToken;
use crate::identity::caller::{Caller, PresentedCredential};
use crate::tls;

const CALLBACK: &str = "/console/oidc/callback";
/// The maximum number of logins that wait for the provider at the same time. Each waits for at most
/// 10 seconds per request.
const CONCURRENT_LOGINS_MAX: usize = 64;
/// How long the provider's discovery document and keys are cached.
const METADATA_TTL: Duration = Duration::from_secs(300);
/// The minimum interval between audit entries for unsolicited callbacks. Any client can send those,
/// so they must not be able to fill the audit log. The metrics count all of them.
const UNSOLICITED_AUDIT_INTERVAL: Duration = Duration::from_secs(60);
/// The timeout for creating the login link in the cluster.
const LINK_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason why a login failed. Untrusted text in the fields has passed through [`sanitize`].
#[derive(Debug, thiserror::Error)]
enum LoginError {
    #[error("this login was not started in this browser or has expired; sign in again")]
    StateMismatch,
    #[error("the login response does not come from the configured identity provider, {0}")]
    IssuerMismatch(String),
    #[error("the identity provider {host} returned no authorization code: {error}")]
    NoCode { host: String, error: String },
    #[error("this node cannot read its OIDC client secret; see the server log")]
    ClientSecret,
    #[error("console.oidc.issuer is {configured}, but the identity provider reports the issuer {reported}")]
    Discovery { configured: String, reported: String },
    #[error("cannot reach {0}: {1}")]
    Request(String, Box<dyn std::error::Error + Send + Sync>),
    #[error("the identity provider {host} rejected a login request: HTTP {status} {error}")]
    Rejected {
        host: String,
        status: u16,
        error: String,
    },
    #[error("the identity provider {0} sent a malformed response")]
    MalformedResponse(String),
    #[error("invalid ID token: {0}")]
    IdToken(#[from] IdTokenError),
    #[error("the ID token lacks a configured claim, and the userinfo request failed: {0}")]
    Userinfo(Box<LoginError>),
    #[error("the userinfo response describes a different user than the ID token")]
    UserinfoSubject,
    #[error(transparent)]
    Claims(#[from] ClaimError),
}

/// Reads the client secret. It is read for each login, so a new secret takes effect immediately.
fn client_secret(section: &OidcSection) -> Result<Option<String>, ConfigError> {
    const KEY: &str = "console.oidc.client_secret_file";
    let read = |file: &Path| {
        tls::check_owner_only(file).map_err(|error| ConfigError::invalid(KEY, error))?;
        let text = fs::read_to_string(file);
        text.map_err(|error| ConfigError::invalid(KEY, format!("cannot read {}: {error}", file.display())))
    };
    let text = section.client_secret_file.as_deref().map(read).transpose()?;
    Ok(text.map(|text| text.trim().to_owned()))
}

/// Creates the HTTP client for requests to the provider.
///
/// # Errors
/// Fails if the client secret or the CA file cannot be used.
pub fn http_client(section: &OidcSection) -> Result<HttpClient, ConfigError> {
    client_secret(section)?;
    HttpClient::new(
        section.ca.as_deref(),
        section.allow_private_addresses,
        section.proxy.as_ref(),
    )
    .map_err(|error| ConfigError::invalid("console.oidc.ca", error))
}

/// Returns the login routes, if a provider is configured. The provider is not contacted until the
/// first login.
///
/// # Errors
/// Fails if a file named in `[console.oidc]` cannot be used.
pub fn routes(http: &Arc<HttpState>) -> Result<Router, ConfigError> {
    let Some(section) = &http.state.config.console.oidc else {
        return Ok(Router::new());
    };
    // This fails harmlessly if another node in this process has already installed it.
    let _installed = id_token::RING_PROVIDER.install_default();
    let provider = Provider {
        http: Arc::clone(http),
        section: section.clone(),
        client: http_client(section)?,
        logins: http.state.admission.pools.create("logins", CONCURRENT_LOGINS_MAX),
        metadata: Mutex::default(),
        unsolicited_audited_at: Mutex::default(),
    };
    let paths = Router::new()
        .route(haltgate_console::OIDC_PATH, get(serve))
        .route(CALLBACK, get(serve));
    Ok(paths.with_state(Arc::new(provider)))
}

async fn serve(State(provider): State<Arc<Provider>>, request: Request) -> Response {
    let http = Arc::clone(&provider.http);
    let (parts, _) = request.into_parts();
    let result = http.render_page(async move { provider.handle(&parts).await });
    let result = result.await.and_then(|response| response);
    result.unwrap_or_else(|failure| {
        let mut response = haltgate_console::sign_in_page(&failure, http.state.config.console.provider());
        haltgate_console::set_login_cookie(&mut response, None);
        response
    })
}

/// The client for the identity provider.
struct Provider {
    http: Arc<HttpState>,
    section: OidcSection,
    client: HttpClient,
    /// Limits the number of logins that wait for the provider.
    logins: Arc<QuotaPool>,
    /// The cached metadata and the time when it was fetched.
    metadata: Mutex<Option<(Instant, Arc<ProviderMetadata>)>>,
    /// The time of the last audit entry for a callback that belonged to no login.
    unsolicited_audited_at: Mutex<Option<Instant>>,
}

/// The endpoints and signing keys that the provider publishes.
struct ProviderMetadata {
    discovery: DiscoveryDocument,
    keys: JwkSet,
}

#[derive(Deserialize)]
struct DiscoveryDocument {
    issuer: String,
    authorization_endpoint: String,
    token_endpoint: String,
    jwks_uri: String,
    userinfo_endpoint: Option<String>,
}

/// A JWK set whose keys are parsed individually, so that an unknown key type does not invalidate
/// the others.
#[derive(Deserialize)]
struct RawKeySet {
    keys: Vec<Value>,
}

/// The response of the token endpoint. The access token is used only for the userinfo request.
#[derive(Deserialize)]
struct TokenResponse {
    id_token: String,
    access_token: Option<String>,
}

impl Provider {
    /// Starts a login, or completes it if the request is the provider's callback.
    async fn handle(&self, request: &Parts) -> Result<Response, RpcError> {
        let state = &self.http.state;
        let reject = |error: LoginError| self.http.unauthenticated(error);
        let connection = request.extensions.get::<Arc<Caller>>();
        let connection = connection.ok_or_else(|| self.http.unauthenticated(NO_CALLER))?;
        let _permit = state.admission.acquire(&self.logins, connection, 1)?;
        if request.uri.path() != CALLBACK {
            return self.start_login().await.map_err(reject);
        }
        let identity = self.finish_login(request).await.map_err(reject)?;
        let caller = Arc::new(Caller::new(
            identity,
            connection.address,
            PresentedCredential::Oidc,
        ));
        let ctx = state.admit(Some(&caller), Rpc::CredentialsOpenConsole, LINK_TIMEOUT)?;
        let link = open_console(state, &ctx, CredentialsOpenConsoleRequest::default()).await?;
        let mut response = haltgate_console::continue_sign_in(&link.secret);
        haltgate_console::set_login_cookie(&mut response, None);
        Ok(response)
    }

    /// Redirects the browser to the provider.
    async fn start_login(&self) -> Result<Response, LoginError> {
        let (section, metadata) = (&self.section, self.metadata(METADATA_TTL).await?);
        // This token is only used as a random secret. It is not a console session. The secret is
        // the PKCE verifier, and its SHA-256 digest is the challenge.
        let login = ConsoleToken::generate();
        let challenge = Base64UrlUnpadded::encode_string(login.digest().as_bytes());
        let query = Serializer::new(String::new())
            .append_pair("response_type", "code")
            .append_pair("client_id", &section.client_id)
            .append_pair("redirect_uri", &self.callback())
            .append_pair("scope", &section.scopes)
            .append_pair("state", &derive("state", &login))
            .append_pair("nonce", &derive("nonce", &login))
            .append_pair("code_challenge", &challenge)
            .append_pair("code_challenge_method", "S256")
            .finish();
        let endpoint = &metadata.discovery.authorization_endpoint;
        let separator = if endpoint.contains('?') { '&' } else { '?' };
        let mut response = Redirect::to(&format!("{endpoint}{separator}{query}")).into_response();
        haltgate_console::set_login_cookie(&mut response, Some(login.secret()));
        Ok(response)
    }

    /// Validates the callback from the provider and returns the user.
    async fn finish_login(&self, request: &Parts) -> Result<Identity, LoginError> {
        let query = request.uri.query().unwrap_or_default();
        let param = |name: &str| {
            let mut pairs = form_urlencoded::parse(query.as_bytes());
            pairs.find_map(|(key, value)| (key == name).then(|| value.into_owned()))
        };
        let login = haltgate_console::login_cookie(&request.headers).and_then(ConsoleToken::parse);
        // Prevent login CSRF, in which an attacker signs the victim's browser in with the
        // attacker's code.
        let login = login.filter(|login| param("state").as_ref() == Some(&derive("state", login)));
        let login = login.ok_or_else(|| self.unsolicited(LoginError::StateMismatch))?;
        let host = self.section.host();
        // Prevent mix-up attacks (RFC 9207): never send another provider's code to this one.
        if param("iss").is_some_and(|issuer| issuer != self.section.issuer) {
            return Err(self.unsolicited(LoginError::IssuerMismatch(host.to_owned())));
        }
        let code = param("code").ok_or_else(|| LoginError::NoCode {
            host: host.to_owned(),
            error: sanitize(param("error").as_deref().unwrap_or("no reason given")),
        })?;
        let mut metadata = self.metadata(METADATA_TTL).await?;
        let (builder, form) = self.token_request(&metadata.discovery.token_endpoint, &code, &login)?;
        let tokens: TokenResponse = self.fetch(builder, form).await?;
        if id_token::find_key(&tokens.id_token, &metadata.keys).is_none() {
            // The provider may have rotated its keys since they were cached.
            metadata = self.metadata(Duration::ZERO).await?;
        }
        let user = self
            .authenticate(&tokens, &metadata, &derive("nonce", &login))
            .await;
        user.inspect_err(|error| self.audit(error))
    }

    /// Validates an ID token for this login and returns its user.
    async fn authenticate(
        &self,
        tokens: &TokenResponse,
        metadata: &ProviderMetadata,
        nonce: &str,
    ) -> Result<Identity, LoginError> {
        let section = &self.section;
        let claims = id_token::verify(
            &tokens.id_token,
            &metadata.keys,
            &section.issuer,
            &section.client_id,
        )?;
        if claims.get("nonce").and_then(Value::as_str) != Some(nonce) {
            return Err(IdTokenError::Nonce.into());
        }
        let subject = claims.get("sub").cloned();
        let mut sources = vec![claims];
        if lacks_configured_claim(section, &sources)
            && let Some(endpoint) = &metadata.discovery.userinfo_endpoint
            && let Some(access_token) = &tokens.access_token
        {
            // A failure ends the login. Otherwise, an outage could select a different mapping.
            let request =
                Request::get(endpoint).header(header::AUTHORIZATION, format!("Bearer {access_token}"));
            let userinfo = self.fetch::<Claims>(request, String::new()).await;
            let userinfo = userinfo.map_err(|error| LoginError::Userinfo(Box::new(error)))?;
            // Prevent token substitution (OpenID Connect Core 1.0, section 5.3.2).
            if userinfo.get("sub") != subject.as_ref() {
                return Err(LoginError::UserinfoSubject);
            }
            sources.push(userinfo);
        }
        Ok(map_claims(section, &sources)?)
    }

    /// Audits a callback that belongs to no login, at most once per interval. `error` must not
    /// contain text from the request.
    fn unsolicited(&self, error: LoginError) -> LoginError {
        let mut last = self.unsolicited_audited_at.lock();
        if last.is_none_or(|at| at.elapsed() >= UNSOLICITED_AUDIT_INTERVAL) {
            *last = Some(Instant::now());
            self.audit(&error);
        }
        error
    }

    /// Records a failed login in the audit log.
    fn audit(&self, error: &LoginError) {
        let by = Principal::cluster_wide(format!("oidc/{}", self.section.host()));
        let (state, rpc) = (&self.http.state, Rpc::CredentialsOpenConsole);
        let failures = &state.admission.failures;
        failures.record(by, rpc.path(), error.to_string());
    }

    /// Builds the request and the form that exchange an authorization code for an ID token.
    fn token_request(
        &self,
        endpoint: &str,
        code: &str,
        login: &ConsoleToken,
    ) -> Result<(Builder, String), LoginError> {
        let section = &self.section;
        let mut form = Serializer::new(String::new());
        form.append_pair("grant_type", "authorization_code")
            .append_pair("code", code)
            .append_pair("redirect_uri", &self.callback())
            .append_pair("code_verifier", login.secret());
        let encoded = |text: &str| byte_serialize(text.as_bytes()).collect::<String>();
        let id = &section.client_id;
        let kind = "application/x-www-form-urlencoded";
        let mut builder = Request::post(endpoint).header(header::CONTENT_TYPE, kind);
        let secret = client_secret(section).map_err(|error| {
            tracing::error!(%error, "cannot read the OIDC client secret; OIDC logins will fail");
            LoginError::ClientSecret
        })?;
        if let Some(secret) = secret {
            let id_and_secret = format!("{}:{}", encoded(id), encoded(&secret));
            let credentials = format!("Basic {}", Base64::encode_string(id_and_secret.as_bytes()));
            builder = builder.header(header::AUTHORIZATION, credentials);
        } else {
            form.append_pair("client_id", id);
        }
        Ok((builder, form.finish()))
    }

    /// Returns the provider's metadata, and fetches it if the cached copy is older than `max_age`.
    async fn metadata(&self, max_age: Duration) -> Result<Arc<ProviderMetadata>, LoginError> {
        let cached = self.metadata.lock().clone();
        if let Some((_, metadata)) = cached.filter(|(at, _)| at.elapsed() < max_age) {
            return Ok(metadata);
        }
        let issuer = &self.section.issuer;
        let base_url = issuer.trim_end_matches('/');
        let url = format!("{base_url}/.well-known/openid-configuration");
        let discovery: DiscoveryDocument = self.fetch(Request::get(url), String::new()).await?;
        if discovery.issuer != *issuer {
            let (configured, reported) = (issuer.clone(), sanitize(&discovery.issuer));
            return Err(LoginError::Discovery { configured, reported });
        }
        let keys: RawKeySet = self
            .fetch(Request::get(&discovery.jwks_uri), String::new())
            .await?;
        let keys = id_token::signing_keys(keys.keys);
        let metadata = Arc::new(ProviderMetadata { discovery, keys });
        *self.metadata.lock() = Some((Instant::now(), Arc::clone(&metadata)));
        Ok(metadata)
    }

    /// Sends a request to the provider and parses the JSON response.
    async fn fetch<T: DeserializeOwned>(&self, builder: Builder, form: String) -> Result<T, LoginError> {
        let host = self.section.host().to_owned();
        let request = builder
            .header(header::ACCEPT, "application/json")
            .body(form.into_bytes());
        let request = request.map_err(|error| LoginError::Request(host.clone(), error.into()))?;
        let response = self.client.send(request).await;
        let response = response.map_err(|error| LoginError::Request(host.clone(), error.into()))?;
        if response.status() != StatusCode::OK {
            #[derive(Deserialize, Default)]
            struct ErrorResponse {
                error: String,
            }
            let ErrorResponse { error } = serde_json::from_slice(response.body()).unwrap_or_default();
            let (status, error) = (response.status().as_u16(), sanitize(&error));
            return Err(LoginError::Rejected { host, status, error });
        }
        // Discard the parser's error, because it could quote the response.
        serde_json::from_slice(response.body()).map_err(|_| LoginError::MalformedResponse(host))
    }

    /// Returns the redirect URI, which must be registered with the provider.
    fn callback(&self) -> String {
        let console = self.http.state.config.console_url().unwrap_or_default();
        format!("{console}{CALLBACK}")
    }
}

/// Derives a public value, such as `state` or `nonce`, from the secret of a login.
fn derive(purpose: &str, login: &ConsoleToken) -> String {
    Digest::sha256(format!("haltgate sign-in {purpose} v1\n{}", login.secret()).as_bytes()).to_string()
}

#[cfg(test)]
mod tests;
