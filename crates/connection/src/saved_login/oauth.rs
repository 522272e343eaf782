//! A client for a node's `/v1/oauth` routes. The node passes each grant to the issuer.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use haltgate_http_client::{describe_error, read_up_to, trusted_client};
use reqwest::{RequestBuilder, Url};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::error::LoginError;

/// The time limit for a request, which includes the node's own requests to the issuer.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The largest response. The list of all issuers is much smaller.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Returns a cluster's URL as `https://HOST[:PORT]`. The scheme may be omitted.
pub fn normalize_url(text: &str) -> Result<String, LoginError> {
    let scheme = if text.contains("://") { "" } else { "https://" };
    let url = Url::parse(&format!("{scheme}{text}")).ok();
    let origin = url.filter(|url| url.scheme() == "https").and_then(|url| {
        let origin = url.origin().ascii_serialization();
        (url.as_str() == format!("{origin}/")).then_some(origin)
    });
    origin.ok_or_else(|| LoginError::InvalidUrl(text.to_owned()))
}

pub(super) struct OAuthClient {
    url: String,
    http: reqwest::Client,
}

/// A login issuer.
#[derive(Deserialize)]
pub(super) struct Issuer {
    pub name: String,
    /// `None` if the node cannot reach the issuer.
    pub authorization_endpoint: Option<String>,
    pub client_id: String,
    pub scopes: String,
    #[serde(default)]
    pub supports_device_flow: bool,
}

#[derive(Deserialize)]
struct IssuerList {
    issuers: Vec<Issuer>,
}

/// The response to a successful grant.
#[derive(Deserialize)]
pub(super) struct Tokens {
    pub access_token: String,
    pub expires_in: u32,
    pub refresh_token: Option<String>,
    pub user: String,
    pub organization: String,
    pub identities: Vec<String>,
    pub proxy_url: Option<String>,
}

/// An error response (RFC 6749, section 5.2).
#[derive(Deserialize)]
pub(super) struct Refusal {
    #[serde(skip)]
    status: u16,
    pub error: String,
    error_description: Option<String>,
    /// The new refresh token, if the issuer replaced it before the sign-in failed.
    pub refresh_token: Option<String>,
}

impl OAuthClient {
    pub fn new(url: &str, ca: Option<&Path>) -> Result<Self, LoginError> {
        let parsed = Url::parse(url).map_err(|_| LoginError::InvalidUrl(url.to_owned()))?;
        let http = trusted_client(&parsed, ca).map_err(|error| LoginError::Options(error.to_string()))?;
        Ok(Self {
            url: url.to_owned(),
            http,
        })
    }

    /// Returns the `requested` issuer, or else the only one.
    pub async fn issuer(&self, requested: Option<&str>) -> Result<Issuer, LoginError> {
        let request = self.http.get(format!("{}/v1/oauth/issuers", self.url));
        let issuers = self.send::<IssuerList>(request).await??.issuers;
        let names = Vec::from_iter(issuers.iter().map(|issuer| issuer.name.as_str())).join(", ");
        let is_only_choice = requested.is_none() && issuers.len() == 1;
        let is_chosen = |issuer: &Issuer| is_only_choice || requested == Some(issuer.name.as_str());
        issuers.into_iter().find(is_chosen).ok_or_else(|| {
            LoginError::Options(match names.is_empty() {
                true => "this cluster has no issuer for people; an admin can add one with `haltgate access issuer set`".to_owned(),
                false => format!("pass --issuer with one of the available issuers: {names}"),
            })
        })
    }

    pub async fn token(&self, grant: &Value) -> Result<Result<Tokens, Refusal>, LoginError> {
        self.post("token", grant).await
    }

    pub async fn post<T: DeserializeOwned>(
        &self,
        route: &str,
        body: &Value,
    ) -> Result<Result<T, Refusal>, LoginError> {
        let request = self.http.post(format!("{}/v1/oauth/{route}", self.url));
        self.send(
            request
                .header("content-type", "application/json")
                .body(body.to_string()),
        )
        .await
    }

    /// Sends a request. The outer error means that no node answered it.
    async fn send<T: DeserializeOwned>(
        &self,
        request: RequestBuilder,
    ) -> Result<Result<T, Refusal>, LoginError> {
        let unreachable = |cause: String| LoginError::Unreachable(self.url.clone(), cause);
        let response = request
            .timeout(TIMEOUT)
            .send()
            .await
            .map_err(|error| unreachable(describe_error(error)))?;
        let response = read_up_to(response, RESPONSE_BYTES_MAX)
            .await
            .map_err(|error| unreachable(error.to_string()))?;
        let (status, body) = (response.status().as_u16(), response.body());
        let parsed = match response.status().is_success() {
            true => serde_json::from_slice::<T>(body).map(Ok),
            false => {
                serde_json::from_slice::<Refusal>(body).map(|refusal| Err(Refusal { status, ..refusal }))
            }
        };
        parsed.map_err(|_| unreachable(format!("unexpected response with the HTTP status {status}")))
    }
}

impl Refusal {
    pub const fn is_temporary(&self) -> bool {
        self.status == 429 || self.status >= 500
    }

    /// Returns whether the issuer itself refused the grant, which is final.
    pub fn is_grant_invalid(&self) -> bool {
        self.status == 400 && self.error == "invalid_grant"
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.error_description.as_ref().unwrap_or(&self.error))
    }
}

impl From<Refusal> for LoginError {
    fn from(refusal: Refusal) -> Self {
        match refusal.is_temporary() {
            true => Self::Unavailable(refusal.to_string()),
            false => Self::Refused(refusal.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{IssuerList, normalize_url};

    #[test]
    fn list_can_contain_an_unreachable_issuer() {
        let text = r#"{"issuers":[{"name":"a","authorization_endpoint":null,"client_id":"c","scopes":""}]}"#;
        assert_eq!(serde_json::from_str::<IssuerList>(text).unwrap().issuers.len(), 1);
    }

    #[test]
    fn url_is_reduced_to_an_https_origin() {
        for (text, expected) in [
            ("https://Gate.example:443/", Some("https://gate.example")),
            ("gate.example:8443", Some("https://gate.example:8443")),
            ("https://[::1]:8443", Some("https://[::1]:8443")),
            ("http://gate.example", None),
            ("https://gate.example/console", None),
            ("https://gate.example@other.example", None),
            ("unix:///run/haltgate.sock", None),
            ("", None),
        ] {
            assert_eq!(normalize_url(text).ok().as_deref(), expected, "{text}");
        }
    }
}
