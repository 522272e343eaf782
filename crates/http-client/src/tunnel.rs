//! Opens TCP connections on behalf of another program, through the proxy in the environment.

use std::error::Error;
use std::fmt;

use hyper::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::Matcher;
use reqwest::Url;
use tokio::net::TcpStream;
use tower::ServiceExt as _;

use crate::trusted::{CONNECT_TIMEOUT, is_loopback};

/// Connects to servers by the same route as a [`trusted_client`](crate::trusted_client).
pub struct TunnelClient(Matcher);

/// The proxy in the environment cannot open tunnels. The message omits its URL, which may contain a
/// password.
#[derive(Debug, thiserror::Error)]
#[error("the proxy in HTTPS_PROXY or ALL_PROXY has the scheme {0}, and only http is supported")]
pub struct UnsupportedProxyError(String);

impl fmt::Debug for TunnelClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TunnelClient").finish_non_exhaustive()
    }
}

impl TunnelClient {
    /// Reads `HTTPS_PROXY`, `ALL_PROXY` and `NO_PROXY`.
    ///
    /// # Errors
    /// Fails if the proxy's URL does not start with `http://`.
    pub fn from_env() -> Result<Self, UnsupportedProxyError> {
        // The matcher applies the wildcard only to names, but other clients also apply it to
        // addresses.
        let no_proxy = std::env::var("NO_PROXY").or_else(|_| std::env::var("no_proxy"));
        if no_proxy.is_ok_and(|hosts| hosts.trim() == "*") {
            return Ok(Self(Matcher::builder().build_lossy()));
        }
        let matcher = Matcher::from_env();
        let proxy = matcher.intercept(&Uri::from_static("https://host.invalid"));
        match proxy.as_ref().and_then(|proxy| proxy.uri().scheme_str()) {
            None | Some("http") => Ok(Self(matcher)),
            Some(scheme) => Err(UnsupportedProxyError(scheme.to_owned())),
        }
    }

    /// Does the same as [`Self::connect`] if the connection needs the proxy, and otherwise returns
    /// `None`.
    pub async fn connect_if_proxied(
        &self,
        url: &str,
    ) -> Option<Result<TcpStream, Box<dyn Error + Send + Sync>>> {
        let url = Url::parse(url).ok().filter(|url| !is_loopback(url))?;
        self.0.intercept(&url.as_str().parse().ok()?)?;
        Some(self.connect(&url).await)
    }

    /// Connects to the host and port of an `https` URL, without starting TLS.
    ///
    /// # Errors
    /// Fails if the server or the proxy cannot be reached, or if the proxy refuses the tunnel.
    pub async fn connect(&self, url: &Url) -> Result<TcpStream, Box<dyn Error + Send + Sync>> {
        let uri: Uri = url.as_str().parse()?;
        let mut connector = HttpConnector::new();
        connector.enforce_http(false);
        connector.set_nodelay(true);
        connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let Some(proxy) = self.0.intercept(&uri).filter(|_| !is_loopback(url)) else {
            return Ok(connector.oneshot(uri).await?.into_inner());
        };
        let mut tunnel = Tunnel::new(proxy.uri().clone(), connector);
        if let Some(credentials) = proxy.basic_auth() {
            tunnel = tunnel.with_auth(credentials.clone());
        }
        Ok(tunnel.oneshot(uri).await?.into_inner())
    }
}
