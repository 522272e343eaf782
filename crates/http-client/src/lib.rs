//! Constructs Haltgate's HTTP clients. None of them follows redirects.
//!
//! - [`HttpClient`] protects against server-side request forgery (SSRF). It is for notification
//!   channels, the OIDC identity provider and audit witnesses. A node must use no other client.
//! - [`trusted_client`] is for the upstreams of the proxies, the clouds' token services and the
//!   Kubernetes API.
//! - [`direct_client`] and [`probe`] are for servers on this machine.
//! - [`TunnelClient`] opens the connections that `haltgate run` relays for its command.
//!
//! TLS, proxies, limits and the rules for [`forwarding`] headers belong here. The content of a
//! request and its retries belong to the caller. The gRPC client is in `haltgate-client`, and the
//! client for object storage is in `haltgate-store`.

#![deny(missing_docs)]

mod builder;
pub mod forwarding;
mod proxy;
mod response;
mod roots;
mod ssrf;
mod trusted;
mod tunnel;

use std::fmt;
use std::path::{Path, PathBuf};

use hyper::header::HOST;
use hyper::{Request, Response};

pub use crate::builder::{BuildError, crypto_provider};
use crate::builder::{client_builder, load_roots};
pub use crate::proxy::{HttpProxy, InvalidProxyError};
pub use crate::response::{HttpError, describe_error, read_up_to};
use crate::response::{REQUEST_TIMEOUT, RESPONSE_BYTES_MAX};
pub use crate::roots::{roots_at, system_roots};
use crate::ssrf::{PublicResolver, is_private_host};
pub use crate::trusted::{
    client_with_extra_ca, client_with_proxy, direct_client, is_loopback, is_secure, probe, trusted_client,
};
pub use crate::tunnel::{TunnelClient, UnsupportedProxyError};

/// An HTTP/1.1 client with SSRF protection, which opens a new connection for each request.
///
/// It resolves the host name once, discards private addresses, and connects to the addresses that
/// it checked, which also prevents DNS rebinding.
///
/// The client uses a proxy only if one is configured, and ignores `HTTPS_PROXY`. The proxy then
/// resolves host names, so the client can reject only literal private addresses and `localhost`.
#[derive(Clone)]
pub struct HttpClient {
    client: reqwest::Client,
    /// Disables SSRF protection and allows `http://` URLs.
    allow_private_addresses: bool,
    proxy_address: Option<String>,
}

/// The CA certificates cannot be loaded.
#[derive(Debug, thiserror::Error)]
#[error("cannot load CA certificates from {}: {reason}", .file.display())]
pub struct CaError {
    file: PathBuf,
    reason: String,
}

impl fmt::Debug for HttpClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpClient")
            .field("allow_private_addresses", &self.allow_private_addresses)
            .finish_non_exhaustive()
    }
}

impl HttpClient {
    /// Creates a client that trusts the CAs in the PEM file `ca`, or the system trust store if it
    /// is `None`. It sends all requests through `proxy`, if there is one.
    ///
    /// # Errors
    /// Fails if the file cannot be read or contains no valid certificate.
    pub fn new(
        ca: Option<&Path>,
        allow_private_addresses: bool,
        proxy: Option<&HttpProxy>,
    ) -> Result<Self, CaError> {
        Self::build(ca, allow_private_addresses, proxy).map_err(|error| CaError {
            // Without a CA file, only the TLS configuration can fail, so the error names "tls"
            // instead.
            file: ca.unwrap_or(Path::new("tls")).to_owned(),
            reason: match error {
                BuildError::UnreadableCa(_, cause) => cause.to_string(),
                BuildError::EmptyCa(_) => "the file contains no certificates".to_owned(),
                other => other.to_string(),
            },
        })
    }

    fn build(
        ca: Option<&Path>,
        allow_private_addresses: bool,
        proxy: Option<&HttpProxy>,
    ) -> Result<Self, BuildError> {
        let mut builder = client_builder(load_roots(ca)?)?
            .no_proxy()
            .pool_max_idle_per_host(0);
        if let Some(proxy) = proxy {
            builder = builder.proxy(proxy.to_reqwest()?);
        }
        if !allow_private_addresses {
            let proxy_host = proxy.map(|proxy| proxy.host.clone());
            builder = builder.dns_resolver(PublicResolver { proxy_host });
        }
        Ok(Self {
            client: builder.build()?,
            allow_private_addresses,
            proxy_address: proxy.map(HttpProxy::address),
        })
    }

    /// Sends a request and returns the complete response, whatever its status.
    ///
    /// # Errors
    /// Fails if the URL is not allowed, the connection fails, the request times out or the response
    /// is too large.
    pub async fn send(&self, request: Request<Vec<u8>>) -> Result<Response<Vec<u8>>, HttpError> {
        let request = self.check(request)?;
        let response = tokio::time::timeout(REQUEST_TIMEOUT, Box::pin(self.execute(request)));
        response.await.unwrap_or(Err(HttpError::Timeout))
    }

    /// Converts a request, and rejects the hosts that the resolver would never see.
    ///
    /// # Errors
    /// Fails if the URL is malformed or not allowed.
    pub fn check(&self, mut request: Request<Vec<u8>>) -> Result<reqwest::Request, HttpError> {
        request.headers_mut().remove(HOST);
        let uri = request.uri().clone();
        let invalid_url = || {
            let scheme = uri.scheme_str().map(|scheme| format!("{scheme}://"));
            HttpError::InvalidUrl(scheme.unwrap_or_default() + uri.host().unwrap_or_default())
        };
        // Only the converted URL may be checked. Its parser reads hosts such as `2130706433` and
        // `0x7f.1` as IP addresses, and reqwest connects to an IP address without the resolver.
        let mut request = reqwest::Request::try_from(request).map_err(|_malformed| invalid_url())?;
        // That parser also reads `https:HOST` as a URL, although for `Uri` it has no scheme.
        uri.scheme().ok_or_else(invalid_url)?;
        // Credentials in a URL are not used, and must not reach a proxy or a library's debug log.
        let url = request.url_mut();
        url.set_password(None).map_err(|()| invalid_url())?;
        url.set_username("").map_err(|()| invalid_url())?;
        match request.url().scheme() {
            "https" => {}
            "http" if self.allow_private_addresses => {}
            _ => return Err(invalid_url()),
        }
        let host = request
            .url()
            .host_str()
            .ok_or_else(invalid_url)?
            .trim_matches(['[', ']']);
        if !self.allow_private_addresses && is_private_host(host) {
            return Err(HttpError::PrivateAddress(host.to_owned()));
        }
        Ok(request)
    }

    async fn execute(&self, request: reqwest::Request) -> Result<Response<Vec<u8>>, HttpError> {
        let response = self.client.execute(request).await;
        let response = response.map_err(|error| match (HttpError::from(error), &self.proxy_address) {
            (HttpError::Connection(cause), Some(address)) => HttpError::Proxy(address.clone(), cause),
            (error, _) => error,
        })?;
        let response = read_up_to(response, RESPONSE_BYTES_MAX + 1).await?;
        if response.body().len() > RESPONSE_BYTES_MAX {
            return Err(HttpError::ResponseTooLarge);
        }
        Ok(response)
    }
}

#[cfg(test)]
mod tests;
