//! A client for a node's `/v1/login` routes, with which a user signs in or confirms an action.

use std::path::Path;
use std::time::{Duration, Instant};

use haltgate_http_client::{describe_error, read_up_to, trusted_client};
use haltgate_protocol::codec::Bytes;
use haltgate_protocol::rpc::Rpc;
use haltgate_terminal::output;
use reqwest::{RequestBuilder, Url};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::error::LoginError;
use crate::browser::launch_browser;

/// The time limit for a request, which includes the node's own requests to the issuer.
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The number of failed polls in a row after which the user gets the error.
const FAILED_POLLS_MAX: u32 = 20;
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

pub(super) struct LoginApi {
    url: String,
    http: reqwest::Client,
}

/// What the cluster says about a login.
#[derive(Debug, Clone, serde::Serialize, Deserialize)]
pub struct Profile {
    /// The user's name.
    pub user: String,
    /// The user's organization.
    pub organization: String,
    /// The user's identities.
    pub identities: Vec<String>,
    /// The URL of the company's LLM proxy.
    pub proxy_url: Option<String>,
    /// The URL of the console.
    pub console_url: Option<String>,
    /// The number of seconds between the refreshes of the login.
    pub(super) refresh_seconds: u32,
}

/// A request that waits for the user's browser.
#[derive(Deserialize)]
struct Pending {
    /// The token of a new login.
    token: Option<String>,
    code: String,
    url: String,
    expires_in: u64,
}

#[derive(Deserialize)]
struct Problem {
    detail: String,
}

impl LoginApi {
    pub fn new(url: &str, ca: Option<&Path>) -> Result<Self, LoginError> {
        let parsed = Url::parse(url).map_err(|_| LoginError::InvalidUrl(url.to_owned()))?;
        let http = trusted_client(&parsed, ca).map_err(|error| LoginError::Options(error.to_string()))?;
        Ok(Self {
            url: url.to_owned(),
            http,
        })
    }

    /// Asks the user to sign in, and returns the token of the new login.
    pub async fn sign_in(&self) -> Result<(String, Profile), LoginError> {
        let pending: Pending = self.send(self.post("")).await?;
        let (token, Pending { code, url, .. }) = (pending.token.clone().unwrap_or_default(), &pending);
        output::report(&format!(
            "To sign in, open this page on any device and type the code {code}:\n  {url}"
        ));
        let profile = self.wait(&token, &pending).await?;
        Ok((token, profile))
    }

    /// Asks the user to confirm an encoded request.
    pub async fn confirm(&self, token: &str, rpc: Rpc, request: Bytes) -> Result<Profile, LoginError> {
        let request = self
            .post(&format!("?rpc={}", rpc.route()))
            .bearer_auth(token)
            .body(request);
        let pending: Pending = self.send(request).await?;
        let Pending { code, url, .. } = &pending;
        output::report(&format!(
            "To confirm this, open this page on any device and check that it shows the code {code}:\n  {url}"
        ));
        if !output::is_interactive() {
            output::hint("unattended programs need a service key or a certificate instead of a login");
        }
        self.wait(token, &pending).await.map_err(|error| match error {
            LoginError::Refused(reason) => LoginError::NotConfirmed(reason),
            other => other,
        })
    }

    /// Returns the current profile. The node first refreshes the login if that is due.
    pub async fn profile(&self, token: &str) -> Result<Profile, LoginError> {
        self.send(self.post("/poll").bearer_auth(token)).await
    }

    async fn wait(&self, token: &str, pending: &Pending) -> Result<Profile, LoginError> {
        // The desktop would pass a URL with another scheme to an arbitrary program.
        if pending.url.starts_with("https://") {
            launch_browser(&pending.url);
        }
        let (started, mut failures) = (Instant::now(), 0_u32);
        while started
            .elapsed()
            .saturating_add(POLL_INTERVAL.saturating_mul(4))
            .as_secs()
            < pending.expires_in
        {
            tokio::time::sleep(POLL_INTERVAL).await;
            match self
                .send(
                    self.post(&format!("/poll?code={}", pending.code))
                        .bearer_auth(token),
                )
                .await
            {
                Ok(Some(profile)) => return Ok(profile),
                Ok(None) => failures = 0,
                Err(LoginError::Unavailable(_) | LoginError::Unreachable(..))
                    if failures < FAILED_POLLS_MAX =>
                {
                    failures = failures.saturating_add(1);
                }
                Err(error) => return Err(error),
            }
        }
        Err(LoginError::Refused(
            "the code has expired; run this command again".to_owned(),
        ))
    }

    fn post(&self, rest: &str) -> RequestBuilder {
        self.http
            .post(format!("{}/v1/login{rest}", self.url))
            .body("")
            .timeout(TIMEOUT)
    }

    async fn send<T: DeserializeOwned>(&self, request: RequestBuilder) -> Result<T, LoginError> {
        let unreachable = |cause: String| LoginError::Unreachable(self.url.clone(), cause);
        let response = request
            .send()
            .await
            .map_err(|error| unreachable(describe_error(error)))?;
        let response = read_up_to(response, RESPONSE_BYTES_MAX).await;
        let response = response.map_err(|error| unreachable(error.to_string()))?;
        let status = response.status();
        let unexpected = |_| {
            unreachable(format!(
                "unexpected response with the HTTP status {}",
                status.as_u16()
            ))
        };
        if status.is_success() {
            return serde_json::from_slice(response.body()).map_err(unexpected);
        }
        let Problem { detail } = serde_json::from_slice(response.body()).map_err(unexpected)?;
        Err(match status.as_u16() {
            429 | 500.. => LoginError::Unavailable(detail),
            _ => LoginError::Refused(detail),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::normalize_url;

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
