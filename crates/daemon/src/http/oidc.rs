//! People sign in at the console by OpenID Connect: a provider says who somebody is, and `[console.oidc]` whom that makes here.
//!
//! ```text
//!   /console/oidc ─► the provider ─► /console/oidc/callback ─► a code for a token, its claims, a person ─► the link that a
//!        └ cookie: what was drawn ──────────┘                                                  certificate gets, too
//! ```
//!
//! Nothing of the provider is kept: from the link on, a session is like all others. Any node may go on with what another began.

pub(crate) mod id_token;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::{Request, State};
use axum::http::request::{Builder, Parts};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::routing::get;
use base64ct::{Base64, Base64UrlUnpadded, Encoding as _};
use cluster::QuotaPool;
use decision::Digest;
use form_urlencoded::{Serializer, byte_serialize};
use jsonwebtoken::jwk::JwkSet;
use machine::command::Principal;
use outbound::HttpClient;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use wire::proto::haltgate::admin::v1::CredentialsOpenConsoleRequest;
use wire::rpc::Rpc;
use wire::{Code, RpcError};

use crate::config::{ConfigError, ConsoleSection, OidcSection};
use crate::grpc::service::credentials::open_console;
use crate::http::oidc::id_token::Claims;
use crate::http::router::HttpState;
use crate::identity::Identity;
use crate::identity::api_key::ConsoleToken;
use crate::identity::caller::{Caller, PresentedCredential};
use crate::identity::quota_key;
use crate::tls;

const CALLBACK: &str = "/console/oidc/callback";
/// Sign-ins that wait for the provider at once, each for half a minute at most.
const ASKING_MAX: usize = 64;
/// How long a provider's addresses and keys are taken for what they were.
const KNOWN: Duration = Duration::from_secs(300);
/// Letters that are quoted of others. 150: whoever could be somebody here is named whole.
const WORDS_MAX: usize = 150;
/// How often a node records what anybody can send it: strangers do not fill the log. The metric counts each.
const STRANGERS_EVERY: Duration = Duration::from_secs(60);
/// How long the cluster may take to make the link.
const LINK: Duration = Duration::from_secs(5);

/// The claims that say who somebody is. Those of an organization go together: a token that lacks one names nobody.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClaimNames {
    pub organization: Option<String>,
    pub role: Option<String>,
    pub name: String,
}

impl Default for ClaimNames {
    fn default() -> Self {
        Self {
            organization: None,
            role: None,
            // The one that no provider gives to somebody else.
            name: "sub".to_owned(),
        }
    }
}

/// Who people are of whom a token says something that `ClaimNames` cannot read.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClaimMapping {
    claim: String,
    /// What the claim is, or has among others.
    value: String,
    /// As the person's certificate has it, so that where two have to agree nobody is both. The name may be `*`.
    identity: String,
}

impl ClaimMapping {
    /// Says whether it makes people of those whom it fits, whatever their names.
    pub fn is_valid(&self) -> bool {
        Identity::parse_user(&self.of("name")).is_ok()
    }

    fn of(&self, name: &str) -> String {
        let role = self.identity.strip_suffix("/*");
        role.map_or_else(|| self.identity.clone(), |role| format!("{role}/{name}"))
    }
}

impl ConsoleSection {
    /// The host of whoever signs people in, where somebody does.
    pub fn provider(&self) -> Option<&str> {
        self.oidc.as_ref().map(OidcSection::host)
    }
}

impl OidcSection {
    /// What it names relative to the folder of the node's file.
    pub fn files(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        self.client_secret_file.iter_mut().chain(&mut self.ca)
    }

    fn host(&self) -> &str {
        let (_, rest) = self.issuer.split_once("://").unwrap_or_default();
        rest.split('/').next().unwrap_or_default()
    }

    /// Whom the claims name. A name is taken as it stands or not at all: two people never become one.
    fn person(&self, claims: &Claims) -> Result<Identity, String> {
        let one = |claim: &str| match said(claims, claim).as_slice() {
            [one] => Some(*one),
            _ => None,
        };
        let name = one(&self.claims.name).unwrap_or_default();
        // One row, and no claims beside it, so that nobody can choose among two people here.
        let row = self
            .role_mappings
            .iter()
            .find(|row| said(claims, &row.claim).contains(&&*row.value));
        let path = row.map(|row| row.of(name)).or_else(|| {
            let organization = one(self.claims.organization.as_deref()?)?;
            let role = one(self.claims.role.as_deref()?)?;
            Some(format!("org/{organization}/{role}/{name}"))
        });
        let path =
            path.ok_or("the provider knows you, but nothing that it says of you makes you anybody here")?;
        Identity::parse_user(&path).map_err(|reason| {
            format!(
                "you would be \"{}\", and that is nobody here: {reason}",
                brief(&path)
            )
        })
    }

    /// Read each time, so that another one counts at once.
    fn secret(&self) -> Result<Option<String>, ConfigError> {
        let wrong = |message: String| ConfigError::Invalid {
            key: "console.oidc.client_secret_file",
            message,
        };
        let read = |file: &Path| {
            tls::check_owner_only(file).map_err(|error| wrong(error.to_string()))?;
            let text = fs::read_to_string(file);
            text.map_err(|error| wrong(format!("{}: {error}", file.display())))
        };
        let text = self.client_secret_file.as_deref().map(read).transpose()?;
        Ok(text.map(|text| text.trim().to_owned()))
    }
}

/// The way to the provider, as far as files tell.
///
/// # Errors
/// One of them cannot be used.
pub fn way(section: &OidcSection) -> Result<HttpClient, ConfigError> {
    section.secret()?;
    HttpClient::new(section.ca.as_deref(), section.allow_private_addresses).map_err(|error| ConfigError::Invalid {
        key: "console.oidc.ca",
        message: error.to_string(),
    })
}

/// The paths of a sign-in; none where no provider is set. It is not asked before somebody comes.
///
/// # Errors
/// A file of `[console.oidc]` cannot be used.
pub fn routes(http: &Arc<HttpState>) -> Result<Router, ConfigError> {
    let Some(section) = &http.state.config.console.oidc else {
        return Ok(Router::new());
    };
    // Another node of this process may have done it.
    let _same = id_token::BY_RING.install_default();
    let provider = Provider {
        http: Arc::clone(http),
        section: section.clone(),
        way: way(section)?,
        asking: QuotaPool::new(ASKING_MAX),
        known: Mutex::default(),
        stranger_recorded: Mutex::default(),
    };
    let paths = Router::new()
        .route(console::PROVIDER, get(serve))
        .route(CALLBACK, get(serve));
    Ok(paths.with_state(Arc::new(provider)))
}

async fn serve(State(provider): State<Arc<Provider>>, request: Request) -> Response {
    let http = Arc::clone(&provider.http);
    // A provider that is slow takes no thread, and no place, of agents.
    let answering = http.user_runtime.spawn(async move {
        let (parts, _) = request.into_parts();
        provider.answer(&parts).await
    });
    let answer = answering
        .await
        .unwrap_or_else(|_panicked| Err(RpcError::new(Code::Internal, "the page could not be made")));
    answer.unwrap_or_else(|failure| {
        let mut response = console::strangers(&failure, http.state.config.console.provider());
        console::keep_sign_in(&mut response, None);
        response
    })
}

/// Whoever signs people in, as this node reaches them.
struct Provider {
    http: Arc<HttpState>,
    section: OidcSection,
    way: HttpClient,
    asking: Arc<QuotaPool>,
    known: Mutex<Option<(Instant, Arc<ProviderMetadata>)>>,
    stranger_recorded: Mutex<Option<Instant>>,
}

/// What a provider says of itself.
struct ProviderMetadata {
    places: DiscoveryDocument,
    keys: JwkSet,
}

#[derive(Deserialize)]
struct DiscoveryDocument {
    issuer: String,
    authorization_endpoint: String,
    token_endpoint: String,
    jwks_uri: String,
}

/// One at a time is read, so that a kind of key from after our time takes none of the others along.
#[derive(Deserialize)]
struct Keys {
    keys: Vec<Value>,
}

/// What a code is exchanged for. The rest is not for us.
#[derive(Deserialize)]
struct Token {
    id_token: String,
}

impl Provider {
    async fn answer(&self, request: &Parts) -> Result<Response, RpcError> {
        let state = &self.http.state;
        let stranger = |reason: String| self.http.unauthenticated(&reason);
        let connection = request.extensions.get::<Arc<Caller>>();
        let connection = connection.ok_or_else(|| stranger("a request of no connection".to_owned()))?;
        let _place = state.admission.acquire(&self.asking, connection, 1)?;
        if request.uri.path() != CALLBACK {
            return self.begin().await.map_err(stranger);
        }
        let identity = self.end(request).await.map_err(stranger)?;
        let caller = Arc::new(Caller {
            address: connection.address,
            quota_key: quota_key::for_identity(&identity),
            credential: PresentedCredential::Oidc,
            revocation_keys: vec![identity.to_string()],
            identity: Ok(identity),
        });
        let ask = state.admit(Some(&caller), Rpc::CredentialsOpenConsole, LINK)?;
        let link = open_console(state, &ask, CredentialsOpenConsoleRequest::default()).await?;
        let mut response = console::go_on(&link.secret);
        console::keep_sign_in(&mut response, None);
        Ok(response)
    }

    /// Sends the browser to the provider.
    async fn begin(&self) -> Result<Response, String> {
        let (section, known) = (&self.section, self.known(KNOWN).await?);
        let drawn = ConsoleToken::generate();
        let challenge = Base64UrlUnpadded::encode_string(drawn.digest().as_bytes());
        let query = Serializer::new(String::new())
            .append_pair("response_type", "code")
            .append_pair("client_id", &section.client_id)
            .append_pair("redirect_uri", &self.callback())
            .append_pair("scope", &section.scopes)
            .append_pair("state", &seen("state", &drawn))
            .append_pair("nonce", &seen("nonce", &drawn))
            .append_pair("code_challenge", &challenge)
            .append_pair("code_challenge_method", "S256")
            .finish();
        let place = &known.places.authorization_endpoint;
        let joint = if place.contains('?') { '&' } else { '?' };
        let mut response = Redirect::to(&format!("{place}{joint}{query}")).into_response();
        console::keep_sign_in(&mut response, Some(drawn.secret()));
        Ok(response)
    }

    /// Finds out who came back.
    async fn end(&self, request: &Parts) -> Result<Identity, String> {
        let query = request.uri.query().unwrap_or_default();
        let said = |name: &str| {
            let mut pairs = form_urlencoded::parse(query.as_bytes());
            pairs.find_map(|(known, text)| (known == name).then(|| text.into_owned()))
        };
        let drawn = console::sign_in_under_way(&request.headers).and_then(ConsoleToken::parse);
        // Whoever leads a browser here with a code of their own would have it signed in as themselves.
        let drawn = drawn.filter(|drawn| said("state").as_ref() == Some(&seen("state", drawn)));
        let drawn = drawn.ok_or_else(|| {
            self.stray("this sign-in was not begun in this browser, or is over: begin again")
        })?;
        let host = self.section.host();
        // Another provider's code is not taken to this one.
        if said("iss").is_some_and(|issuer| issuer != self.section.issuer) {
            return Err(self.stray(&format!("this does not come from {host}")));
        }
        let code = said("code").ok_or_else(|| {
            let reason = said("error").unwrap_or_else(|| "nothing".to_owned());
            format!("{host} says {}", brief(&reason))
        })?;
        let mut known = self.known(KNOWN).await?;
        let token = self.exchange(&known.places.token_endpoint, &code, &drawn).await?;
        if id_token::key_of(&token, &known.keys).is_none() {
            // It may sign with a key that it did not have a minute ago.
            known = self.known(Duration::ZERO).await?;
        }
        let named = self.named(&token, &known.keys, &seen("nonce", &drawn));
        named.inspect_err(|reason| self.record(reason))
    }

    /// Whom a token names that was given for this sign-in.
    fn named(&self, token: &str, keys: &JwkSet, nonce: &str) -> Result<Identity, String> {
        let section = &self.section;
        let claims = id_token::verified(token, keys, &section.issuer, &section.client_id);
        let claims = claims.map_err(|reason| format!("the provider's token does not count: {reason}"))?;
        if claims.get("nonce").and_then(Value::as_str) != Some(nonce) {
            return Err("the provider's token is for another sign-in".to_owned());
        }
        section.person(&claims)
    }

    /// Refuses what came back from no sign-in of ours, in words that have nothing of the stranger's in them.
    fn stray(&self, reason: &str) -> String {
        let mut last = self
            .stranger_recorded
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if last.is_none_or(|at| at.elapsed() >= STRANGERS_EVERY) {
            *last = Some(Instant::now());
            self.record(reason);
        }
        reason.to_owned()
    }

    /// Has the audit log say who came back in vain.
    fn record(&self, reason: &str) {
        let by = Principal::of_cluster(format!("oidc/{}", self.section.host()));
        let admission = &self.http.state.admission;
        let rpc = Rpc::CredentialsOpenConsole;
        admission
            .failures
            .record(&admission.node, by, rpc, reason.to_owned());
    }

    /// Gives the code back for the token that says who somebody is.
    async fn exchange(&self, place: &str, code: &str, drawn: &ConsoleToken) -> Result<String, String> {
        let (asked, form) = self.exchanged(place, code, drawn)?;
        let token: Token = self.ask(asked, form).await?;
        Ok(token.id_token)
    }

    fn exchanged(&self, place: &str, code: &str, drawn: &ConsoleToken) -> Result<(Builder, String), String> {
        let section = &self.section;
        let mut form = Serializer::new(String::new());
        form.append_pair("grant_type", "authorization_code")
            .append_pair("code", code)
            .append_pair("redirect_uri", &self.callback())
            .append_pair("code_verifier", drawn.secret());
        let encoded = |text: &str| byte_serialize(text.as_bytes()).collect::<String>();
        let id = &section.client_id;
        let kind = "application/x-www-form-urlencoded";
        let mut asked = Request::post(place).header(header::CONTENT_TYPE, kind);
        let secret = section.secret().map_err(|error| {
            tracing::error!(%error, "nobody can sign in by OpenID Connect");
            "this node cannot read the secret that it has with the provider: its log says why"
        })?;
        match secret {
            Some(secret) => {
                let both = format!("{}:{}", encoded(id), encoded(&secret));
                let shown = format!("Basic {}", Base64::encode_string(both.as_bytes()));
                asked = asked.header(header::AUTHORIZATION, shown);
            }
            None => {
                form.append_pair("client_id", id);
            }
        }
        Ok((asked, form.finish()))
    }

    /// What the provider said of itself, not longer ago than this.
    async fn known(&self, ago: Duration) -> Result<Arc<ProviderMetadata>, String> {
        let lately = self.known.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if let Some((_, known)) = lately.filter(|(at, _)| at.elapsed() < ago) {
            return Ok(known);
        }
        let issuer = &self.section.issuer;
        let folder = issuer.trim_end_matches('/');
        let place = format!("{folder}/.well-known/openid-configuration");
        let places: DiscoveryDocument = self.ask(Request::get(place), String::new()).await?;
        if places.issuer != *issuer {
            let itself = brief(&places.issuer);
            return Err(format!(
                "console.oidc.issuer is {issuer}, and the provider there calls itself {itself}"
            ));
        }
        let keys: Keys = self.ask(Request::get(&places.jwks_uri), String::new()).await?;
        let keys = id_token::readable(keys.keys);
        let known = Arc::new(ProviderMetadata { places, keys });
        let mut lately = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        *lately = Some((Instant::now(), Arc::clone(&known)));
        Ok(known)
    }

    async fn ask<T: DeserializeOwned>(&self, asked: Builder, form: String) -> Result<T, String> {
        let host = self.section.host();
        let asked = asked
            .header(header::ACCEPT, "application/json")
            .body(form.into_bytes());
        let asked = asked.map_err(|error| format!("{host} cannot be asked: {error}"))?;
        let answer = self.way.send(asked).await;
        let answer = answer.map_err(|error| format!("{host} does not answer: {error}"))?;
        if answer.status() != StatusCode::OK {
            #[derive(Deserialize, Default)]
            struct Refused {
                error: String,
            }
            let Refused { error } = serde_json::from_slice(answer.body()).unwrap_or_default();
            return Err(format!(
                "{host} refused: {} {}",
                answer.status().as_u16(),
                brief(&error)
            ));
        }
        // The error would quote what it could not read.
        serde_json::from_slice(answer.body())
            .map_err(|_| format!("{host} answered something else than was asked"))
    }

    /// Where the provider sends browsers back to; it has to know the address.
    fn callback(&self) -> String {
        let console = self.http.state.config.console_url().unwrap_or_default();
        format!("{console}{CALLBACK}")
    }
}

/// What a claim says: one thing, or several. Whoever may write any address beside their name is not who has it.
fn said<'c>(claims: &'c Claims, claim: &str) -> Vec<&'c str> {
    let is_proven = claim != "email" || claims.get("email_verified") == Some(&Value::Bool(true));
    match claims.get(claim).filter(|_| is_proven) {
        Some(Value::String(one)) => vec![one],
        Some(Value::Array(all)) => all.iter().filter_map(Value::as_str).collect(),
        _ => Vec::new(),
    }
}

/// Words of others, as far as a page and the audit log need them, with nothing in them that cannot be seen.
fn brief(text: &str) -> String {
    text.escape_debug().take(WORDS_MAX).collect()
}

/// What others may see of what was drawn for a sign-in.
fn seen(what: &str, drawn: &ConsoleToken) -> String {
    Digest::of(format!("haltgate sign-in {what} v1\n{}", drawn.secret()).as_bytes()).to_string()
}

#[cfg(test)]
mod tests;
