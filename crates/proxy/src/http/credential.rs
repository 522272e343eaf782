//! The credential with which the proxy authorizes its requests to an upstream.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use haltgate_cloud_credentials::{Credentials, SigningScope};
use haltgate_http_client::forwarding::is_api_key;
use haltgate_model_api::{Cloud, Family, Provider};
use hyper::HeaderMap;
use hyper::header::{AUTHORIZATION, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use parking_lot::Mutex;
use reqwest::Url;
use tokio::sync::OnceCell;

use crate::config::{Secret, Upstream};

/// How often a key file is read again.
const KEY_FILE_INTERVAL: Duration = Duration::from_secs(1);
/// The start of the `Authorization` header of a request with an AWS signature.
const SIGNATURE_SCHEME: &str = "AWS4-";

pub enum Credential {
    /// The client's own credential is forwarded.
    PassThrough {
        /// The AWS credentials of the user who started a private proxy, which are loaded on first use.
        local_aws: Option<OnceCell<Option<Credentials>>>,
    },
    Key(Mutex<Key>),
    Cloud {
        credentials: Credentials,
        /// The region for an AWS signature. It is empty for the other clouds.
        region: String,
        tokens: RecentTokens,
    },
}

/// The current and the previous token of cloud credentials, which a response may quote.
#[derive(Default)]
pub struct RecentTokens(Mutex<Vec<Secret>>);

/// A provider key, which may change in its file.
pub struct Key {
    current: Secret,
    /// The key before the last change, which an open response may still quote.
    previous: Option<Secret>,
    file: Option<PathBuf>,
    read_at: Instant,
    has_read_error: bool,
}

/// What the proxy does with the signature on a client's request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Signature {
    /// The request has none, or the proxy replaces the client's credential.
    Absent,
    /// The proxy forwards it, so it must not change the request.
    Kept,
    /// The proxy has the same credentials as the client, and signs the changed request with them.
    Replaced { region: String },
}

impl Credential {
    /// Loads the credential of an upstream. The error is a message for the operator.
    pub async fn load(upstream: &Upstream, url: &Url, is_private: bool) -> Result<Self, String> {
        if let Some(key) = &upstream.api_key {
            check_key(key)?;
            return Ok(Self::Key(Mutex::new(Key {
                current: key.clone(),
                previous: None,
                file: upstream.api_key_file.clone(),
                read_at: Instant::now(),
                has_read_error: false,
            })));
        }
        let (cloud, region) = match upstream.cloud() {
            None => {
                let local_aws = is_private.then(OnceCell::new);
                return Ok(Self::PassThrough { local_aws });
            }
            Some(Cloud::Aws) => {
                // In the provider's own hosts, the region is the last label with a hyphen.
                let host = url.host_str().filter(|host| Provider::from_host(host).is_some());
                let region = upstream
                    .region
                    .as_deref()
                    .or(host.and_then(|host| host.rsplit('.').find(|label| label.contains('-'))));
                let region = region.ok_or("its URL does not show the AWS region; set `region`")?;
                (haltgate_cloud_credentials::Cloud::Aws, region.to_owned())
            }
            Some(Cloud::Google) => (haltgate_cloud_credentials::Cloud::Google, String::new()),
            Some(Cloud::Azure) => (haltgate_cloud_credentials::Cloud::Azure, String::new()),
        };
        let credentials = Credentials::load(cloud)
            .await
            .map_err(|error| error.to_string())?;
        Ok(Self::Cloud {
            credentials,
            region,
            tokens: RecentTokens::default(),
        })
    }

    /// Decides what to do with the AWS signature of a request, if it has one.
    pub async fn signature(&self, headers: &HeaderMap) -> Signature {
        let (Self::PassThrough { local_aws }, Some(header)) = (self, signature_header(headers)) else {
            return Signature::Absent;
        };
        // The header has `Credential=KEY_ID/DATE/REGION/SERVICE/aws4_request`.
        let mut scope = header.split_once("Credential=").unwrap_or_default().1.split('/');
        if let (Some(key_id), Some(region), Some(local)) = (scope.next(), scope.nth(1), local_aws)
            && let Some(credentials) = local
                .get_or_init(|| Box::pin(Credentials::load_local_aws()))
                .await
            && credentials.access_key_id().await.as_deref() == Some(key_id)
        {
            let region = region.to_owned();
            return Signature::Replaced { region };
        }
        Signature::Kept
    }

    /// Adds the credential to a request for a path of `family`. The error is a message for the log.
    pub async fn authorize(
        &self,
        request: &mut Parts,
        body: &[u8],
        (provider, family): (&Provider, Family),
        signature: &Signature,
    ) -> Result<(), String> {
        let (credentials, region) = match (self, signature) {
            (Self::Key(key), _) => {
                let (name, value) = key_header(provider, family, &key.lock().refresh())?;
                request.headers.insert(name, value);
                return Ok(());
            }
            (
                Self::Cloud {
                    credentials, region, ..
                },
                _,
            ) => (credentials, region),
            (Self::PassThrough { local_aws }, Signature::Replaced { region }) => {
                let credentials = local_aws
                    .as_ref()
                    .and_then(OnceCell::get)
                    .and_then(Option::as_ref);
                (credentials.ok_or("the AWS credentials are missing")?, region)
            }
            (Self::PassThrough { .. }, Signature::Absent | Signature::Kept) => return Ok(()),
        };
        let scope = SigningScope {
            service: &provider.signing_name,
            region,
        };
        let authorized = Box::pin(credentials.authorize(request, body, scope)).await;
        authorized.map_err(|error| error.to_string())?;
        if let Self::Cloud { tokens, .. } = self {
            tokens.record(&request.headers);
        }
        Ok(())
    }

    /// Returns the provider keys or cloud tokens that a response could quote.
    pub fn keys(&self) -> Vec<Secret> {
        match self {
            Self::PassThrough { .. } => Vec::new(),
            Self::Key(key) => {
                let key = key.lock();
                key.previous.iter().chain([&key.current]).cloned().collect()
            }
            Self::Cloud { tokens, .. } => tokens.0.lock().clone(),
        }
    }
}

impl RecentTokens {
    /// Records the token in the headers of an authorized request.
    fn record(&self, headers: &HeaderMap) {
        let header = |name: &str| headers.get(name)?.to_str().ok();
        let bearer = header("authorization").and_then(|value| value.strip_prefix("Bearer "));
        let token = bearer.or(header("x-amz-security-token")).map(Secret::new);
        let mut tokens = self.0.lock();
        if let Some(token) = token.filter(|token| !tokens.contains(token)) {
            tokens.insert(0, token);
            tokens.truncate(2);
        }
    }
}

impl Key {
    /// Returns the key, after reading its file again if that is due.
    fn refresh(&mut self) -> Secret {
        if let Some(file) = self
            .file
            .as_ref()
            .filter(|_| self.read_at.elapsed() >= KEY_FILE_INTERVAL)
        {
            self.read_at = Instant::now();
            let read = Secret::read(file).and_then(|key| check_key(&key).map(|()| key));
            if let (Err(error), false) = (&read, self.has_read_error) {
                tracing::warn!(%error, "cannot reload a provider key, so the previous one stays in use");
            }
            self.has_read_error = read.is_err();
            if let Some(key) = read.ok().filter(|key| *key != self.current) {
                self.previous = Some(std::mem::replace(&mut self.current, key));
            }
        }
        self.current.clone()
    }
}

/// Returns the `Authorization` header of a request that has an AWS signature.
fn signature_header(headers: &HeaderMap) -> Option<&str> {
    let header = headers.get(AUTHORIZATION)?.to_str().ok()?;
    header.starts_with(SIGNATURE_SCHEME).then_some(header)
}

fn check_key(key: &Secret) -> Result<(), String> {
    if is_api_key(key.expose()) {
        return Err("its key is a Haltgate API key; give the proxy the provider's key".to_owned());
    }
    HeaderValue::try_from(key.expose()).map_err(|_| "its key has invalid characters")?;
    Ok(())
}

fn key_header(
    provider: &Provider,
    family: Family,
    key: &Secret,
) -> Result<(HeaderName, HeaderValue), String> {
    let key = key.expose();
    let (name, value) = match (provider.key_header.as_deref(), family) {
        (Some(name), _) => (name, key.to_owned()),
        (None, Family::OpenAi | Family::Bedrock) => ("authorization", format!("Bearer {key}")),
        (None, Family::Anthropic) => ("x-api-key", key.to_owned()),
        (None, Family::Gemini) => ("x-goog-api-key", key.to_owned()),
    };
    let mut value = HeaderValue::try_from(value).map_err(|error| error.to_string())?;
    value.set_sensitive(true);
    Ok((
        HeaderName::try_from(name).map_err(|error| error.to_string())?,
        value,
    ))
}
