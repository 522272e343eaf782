//! Sends requests to issuers, with the settings in `[[issuer_connections]]`.
//!
//! An admin chooses an issuer's URLs through the API, so they are subject to SSRF protection. Only
//! the node's configuration can lift it or attach a secret, and only for the prefixes that it lists.

use std::fs;
use std::path::Path;
use std::sync::OnceLock;

use axum::http::request::Builder;
use axum::http::{Request, StatusCode, header};
use base64ct::{Base64, Encoding as _};
use form_urlencoded::{Serializer, byte_serialize};
use haltgate_http_client::{CaError, HttpClient, HttpError};
use haltgate_state_machine::row::issuer::Issuer;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::config::ConfigError;
use crate::config::issuer_connection::IssuerConnection;
use crate::issuers::claims::sanitize;
use crate::tls;

/// The HTTP clients for all issuers.
pub struct Connections {
    listed: Vec<(IssuerConnection, HttpClient)>,
    /// The client for all other URLs. It is created on demand, because loading the system's CAs
    /// would delay the start of every node.
    public: OnceLock<Result<HttpClient, CaError>>,
}

/// The reason why a request to an issuer failed. Untrusted text has passed through [`sanitize`].
#[derive(Debug, Clone, thiserror::Error)]
pub enum FetchError {
    #[error("cannot reach {0}: {1}")]
    Unreachable(String, String),
    #[error(
        "{0} has a private address or does not use HTTPS; to permit it, add its URL to [[issuer_connections]] in each node's configuration"
    )]
    Blocked(String),
    #[error("{host} rejected a request: HTTP {status} {error}")]
    Rejected {
        host: String,
        status: u16,
        error: String,
    },
    #[error("{0} sent a malformed response")]
    Malformed(String),
    #[error("the issuer's url is {configured}, but its discovery document reports {reported}")]
    WrongIssuer { configured: String, reported: String },
    #[error("the issuer's discovery document has no {0}")]
    NoEndpoint(&'static str),
    #[error("the issuer has not sent its keys yet; try again")]
    Pending,
    #[error(
        "the token's signing key is unknown, and this node has just fetched the issuer's keys; try again"
    )]
    TooSoon,
    #[error("this node cannot read a secret in [[issuer_connections]]; see its log")]
    Secret,
}

impl FetchError {
    /// Returns whether the issuer has refused a grant for good. Glewlwyd sends no body.
    pub fn is_invalid_grant(&self) -> bool {
        matches!(self, Self::Rejected { status, error, .. } if error.starts_with("invalid_grant") || (*status == 400 && error.is_empty()))
    }
}

#[derive(Deserialize)]
struct ErrorResponse {
    error: String,
    error_description: Option<String>,
}

impl Connections {
    /// Creates the clients.
    ///
    /// # Errors
    /// Fails if a CA file or a secret cannot be used.
    pub fn new(settings: &[IssuerConnection]) -> Result<Self, ConfigError> {
        let mut listed = Vec::new();
        for connection in settings {
            token(connection)?;
            client_secret(connection)?;
            let client = HttpClient::new(connection.ca.as_deref(), true, connection.proxy.as_ref());
            let client = client.map_err(|error| ConfigError::invalid("issuer_connections.ca", error))?;
            listed.push((connection.clone(), client));
        }
        Ok(Self {
            listed,
            public: OnceLock::new(),
        })
    }

    /// Reads a discovery document or a key set.
    pub async fn get<T: DeserializeOwned>(&self, url: &str) -> Result<T, FetchError> {
        match self.secret(url, token)? {
            Some(token) => self.get_with_token(url, &token).await,
            None => self.send(url, Request::get(url), String::new()).await,
        }
    }

    /// Reads a resource with a bearer token.
    pub async fn get_with_token<T: DeserializeOwned>(&self, url: &str, token: &str) -> Result<T, FetchError> {
        let request = Request::get(url).header(header::AUTHORIZATION, format!("Bearer {token}"));
        self.send(url, request, String::new()).await
    }

    /// Posts a form as the issuer's OAuth client. `endpoint` receives the client secret, so it must
    /// come from that issuer's discovery document.
    pub async fn post<T: DeserializeOwned>(
        &self,
        issuer: &Issuer,
        endpoint: &str,
        fields: &[(&str, &str)],
    ) -> Result<T, FetchError> {
        let mut request =
            Request::post(endpoint).header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
        let mut fields = fields.to_vec();
        // Another tenant under the same prefix could name its own endpoint to obtain the secret.
        let is_listed = self
            .find(&issuer.url)
            .is_some_and(|(connection, _)| connection.prefix() == issuer.url.trim_end_matches('/'));
        if is_listed && let Some(secret) = self.secret(&issuer.url, client_secret)? {
            let encoded = |text: &str| byte_serialize(text.as_bytes()).collect::<String>();
            let pair = format!("{}:{}", encoded(&issuer.audience), encoded(&secret));
            request = request.header(
                header::AUTHORIZATION,
                format!("Basic {}", Base64::encode_string(pair.as_bytes())),
            );
        } else {
            fields.push(("client_id", &issuer.audience));
        }
        let form = Serializer::new(String::new()).extend_pairs(fields).finish();
        self.send(endpoint, request, form).await
    }

    async fn send<T: DeserializeOwned>(
        &self,
        url: &str,
        request: Builder,
        body: String,
    ) -> Result<T, FetchError> {
        let host = sanitize(host(url));
        let failed = |reason: String| FetchError::Unreachable(host.clone(), reason);
        let client = match self.find(url) {
            Some((_, client)) => client,
            None => {
                let public = self.public.get_or_init(|| HttpClient::new(None, false, None));
                public.as_ref().map_err(|error| failed(error.to_string()))?
            }
        };
        let request = request
            .header(header::ACCEPT, "application/json, application/jwk-set+json")
            .header(header::USER_AGENT, "haltgate")
            .body(body.into_bytes())
            .map_err(|error| failed(error.to_string()))?;
        let response = client.send(request).await.map_err(|error| match error {
            HttpError::PrivateAddress(_) | HttpError::InvalidUrl(_) => FetchError::Blocked(host.clone()),
            other => failed(other.to_string()),
        })?;
        if response.status() != StatusCode::OK {
            let ErrorResponse {
                error,
                error_description,
            } = serde_json::from_slice(response.body()).unwrap_or_else(|_| ErrorResponse {
                error: if response.body().is_empty() {
                    ""
                } else {
                    "without an OAuth error"
                }
                .to_owned(),
                error_description: None,
            });
            let error = Vec::from_iter([error].into_iter().chain(error_description)).join(": ");
            let (status, error) = (response.status().as_u16(), sanitize(&error));
            return Err(FetchError::Rejected { host, status, error });
        }
        // Discard the parser's error, because it could quote the response.
        serde_json::from_slice(response.body()).map_err(|_| FetchError::Malformed(host))
    }

    /// Reads a secret for `url`. It is not cached, so a new one takes effect immediately.
    fn secret(
        &self,
        url: &str,
        read: fn(&IssuerConnection) -> Result<Option<String>, ConfigError>,
    ) -> Result<Option<String>, FetchError> {
        let secret = self
            .find(url)
            .map_or(Ok(None), |(connection, _)| read(connection));
        secret.map_err(|error| {
            tracing::error!(%error, "cannot read a secret for an issuer");
            FetchError::Secret
        })
    }

    fn find(&self, url: &str) -> Option<&(IssuerConnection, HttpClient)> {
        let covering = self
            .listed
            .iter()
            .filter(|(connection, _)| connection.covers(url));
        covering.max_by_key(|(connection, _)| connection.prefix().len())
    }
}

/// Returns the host and port of a URL.
pub fn host(url: &str) -> &str {
    let (_, rest) = url.split_once("://").unwrap_or_default();
    rest.split(['/', '?']).next().unwrap_or_default()
}

/// Reads `token_file`. Its permissions are not checked, because Kubernetes sets them.
fn token(connection: &IssuerConnection) -> Result<Option<String>, ConfigError> {
    let file = connection.token_file.as_deref();
    file.map(|file| read_trimmed("issuer_connections.token_file", file))
        .transpose()
}

fn client_secret(connection: &IssuerConnection) -> Result<Option<String>, ConfigError> {
    const KEY: &str = "issuer_connections.client_secret_file";
    let Some(file) = &connection.client_secret_file else {
        return Ok(None);
    };
    tls::check_owner_only(file).map_err(|error| ConfigError::invalid(KEY, error))?;
    read_trimmed(KEY, file).map(Some)
}

fn read_trimmed(key: &'static str, file: &Path) -> Result<String, ConfigError> {
    let text = fs::read_to_string(file).map(|text| text.trim().to_owned());
    text.map_err(|error| ConfigError::invalid(key, format!("cannot read {}: {error}", file.display())))
}
