//! Clients for servers that the user of a command has chosen. They have no SSRF protection.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use hyper::Response;
use hyper::header::HOST;
use reqwest::{Client, Url};
use rustls::RootCertStore;

use crate::builder::{BuildError, client_builder, load_roots};
use crate::response::{HttpError, read_up_to};

pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest time without data from an upstream. A response that is not streamed has no data
/// until it is complete.
const READ_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// How long an idle connection is kept. Many servers close theirs after 5 seconds, and a request
/// that crosses such a close would fail and be charged.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// The number of bytes of a probe's response body that are read.
const PROBE_BYTES_MAX: usize = 64 << 10;

/// Creates a client for `url` that trusts the CAs in the PEM file `ca`, or else those of the
/// system. It uses the proxy in the environment, unless `url` is a loopback address.
///
/// # Errors
/// Fails if the CA file is unreadable or has no certificates.
pub fn trusted_client(url: &Url, ca: Option<&Path>) -> Result<Client, BuildError> {
    client_with_proxy(url, ca, None)
}

/// Does the same as [`trusted_client`], but `proxy` overrides the environment. It is the URL of an
/// HTTP proxy, or empty for none.
///
/// # Errors
/// Fails if the proxy's URL is invalid, or if the CA file is unreadable or has no certificates.
pub fn client_with_proxy(url: &Url, ca: Option<&Path>, proxy: Option<&str>) -> Result<Client, BuildError> {
    let roots = match ca {
        None if url.scheme() != "https" => RootCertStore::empty(),
        _ => load_roots(ca)?,
    };
    client_with_roots(url, roots, proxy)
}

/// Does the same as [`trusted_client`], but trusts the CAs in `ca` in addition to the system's.
///
/// # Errors
/// Fails if the CA file is unreadable or has no certificates.
pub fn client_with_extra_ca(url: &Url, ca: Option<&Path>) -> Result<Client, BuildError> {
    let mut roots = load_roots(None)?;
    if ca.is_some() {
        roots.roots.extend(load_roots(ca)?.roots);
    }
    client_with_roots(url, roots, None)
}

fn client_with_roots(url: &Url, roots: RootCertStore, proxy: Option<&str>) -> Result<Client, BuildError> {
    let mut builder = client_builder(roots)?
        .connect_timeout(CONNECT_TIMEOUT)
        .read_timeout(READ_TIMEOUT)
        .pool_idle_timeout(IDLE_TIMEOUT);
    if let Some(proxy) = proxy.filter(|proxy| !proxy.is_empty()) {
        builder = builder.proxy(reqwest::Proxy::all(proxy)?);
    } else if proxy.is_some() || is_loopback(url) {
        builder = builder.no_proxy();
    }
    Ok(builder.build()?)
}

/// Creates a client for plain HTTP to a server on this machine. It has no proxy and no timeout.
///
/// # Errors
/// Fails if a library rejects the configuration, which is a programming error.
pub fn direct_client() -> Result<Client, BuildError> {
    Ok(client_builder(RootCertStore::empty())?.no_proxy().build()?)
}

/// Requests a health endpoint with a [`direct_client`], and reads at most 64 KiB of the body.
///
/// # Errors
/// Fails if the server is unreachable or its response is not valid HTTP.
pub async fn probe(address: SocketAddr, path: &str) -> Result<Response<Vec<u8>>, HttpError> {
    let request = direct_client()?.get(format!("http://{address}{path}"));
    let response = request.header(HOST, "localhost").send().await?;
    read_up_to(response, PROBE_BYTES_MAX).await
}

/// Returns whether a URL uses HTTPS, or HTTP within this machine.
pub fn is_secure(url: &Url) -> bool {
    url.scheme() == "https" || url.scheme() == "http" && is_loopback(url)
}

/// Returns whether the host of a URL is `localhost` or a loopback address.
pub fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}
