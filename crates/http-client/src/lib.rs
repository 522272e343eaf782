//! An HTTP client with protection against server-side request forgery (SSRF).
//!
//! Haltgate uses it for requests that leave the cluster, such as those to notification channels,
//! the OIDC identity provider and audit witnesses. The client follows no redirects. It resolves the
//! host name once, discards private addresses, and connects to the addresses that it checked, which
//! also prevents DNS rebinding.
//!
//! The client uses a proxy only if one is configured, and ignores `HTTPS_PROXY`. The proxy then
//! resolves host names, so the client can reject only literal private addresses and `localhost`.

#![deny(missing_docs)]

mod proxy;
mod ssrf;

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper::body::Bytes;
use hyper::header::{HOST, HeaderValue};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

pub use crate::proxy::{HttpProxy, InvalidProxyError};
use crate::ssrf::{is_private_host, is_public};

/// The timeout for a complete request, from DNS resolution to the last byte of the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The size limit of a response body. The largest expected response is an identity provider's key
/// set.
const RESPONSE_BYTES_MAX: usize = 256 * 1024;

/// An HTTP/1.1 client that opens a new connection for each request.
#[derive(Clone)]
pub struct HttpClient {
    tls: TlsConnector,
    /// Disables SSRF protection and allows `http://` URLs.
    allow_private_addresses: bool,
    proxy: Option<HttpProxy>,
}

/// The reason why a request produced no response.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The URL is malformed or its scheme is not allowed.
    #[error("invalid URL {0}: expected https://HOST/PATH")]
    InvalidUrl(String),
    /// The host has no public address.
    #[error(
        "{0} resolves to a private address, which SSRF protection blocks; set `allow_private_addresses` to allow it"
    )]
    PrivateAddress(String),
    /// The response was not complete in time.
    #[error("the request timed out after {} s", REQUEST_TIMEOUT.as_secs())]
    Timeout,
    /// The response body exceeds the size limit.
    #[error("the response is larger than {} KiB", RESPONSE_BYTES_MAX / 1024)]
    ResponseTooLarge,
    /// DNS resolution, the TCP connection or the TLS handshake failed.
    #[error(transparent)]
    Connection(#[from] io::Error),
    /// The proxy is unreachable or refused to open a tunnel.
    #[error("cannot connect through the proxy {0}: {1}")]
    Proxy(String, io::Error),
    /// The HTTP exchange failed.
    #[error(transparent)]
    Http(#[from] hyper::Error),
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
    /// is `None`.
    ///
    /// # Errors
    /// Fails if the file cannot be read or contains no valid certificate.
    pub fn new(ca: Option<&Path>, allow_private_addresses: bool) -> Result<Self, CaError> {
        let ca_error = |reason: &dyn fmt::Display| CaError {
            // Without a CA file, only the TLS configuration can fail, so the error names "tls"
            // instead.
            file: ca.unwrap_or(Path::new("tls")).to_owned(),
            reason: reason.to_string(),
        };
        let mut roots = RootCertStore::empty();
        if let Some(file) = ca {
            for certificate in CertificateDer::pem_file_iter(file).map_err(|error| ca_error(&error))? {
                let certificate = certificate.map_err(|error| ca_error(&error))?;
                roots.add(certificate).map_err(|error| ca_error(&error))?;
            }
            if roots.is_empty() {
                return Err(ca_error(&"the file contains no certificates"));
            }
        } else {
            // An empty system trust store is not an error here. Each HTTPS request fails instead.
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map(|config| config.with_root_certificates(roots).with_no_client_auth())
            .map_err(|error| ca_error(&error))?;
        Ok(Self {
            tls: TlsConnector::from(Arc::new(config)),
            allow_private_addresses,
            proxy: None,
        })
    }

    /// Sends all requests through a proxy, or directly if it is `None`.
    #[must_use]
    pub fn with_proxy(self, proxy: Option<HttpProxy>) -> Self {
        Self { proxy, ..self }
    }

    /// Sends a request and returns the complete response, whatever its status.
    ///
    /// # Errors
    /// Fails if the URL is not allowed, the connection fails, the request times out or the response
    /// is too large.
    pub async fn send(&self, request: Request<Vec<u8>>) -> Result<Response<Vec<u8>>, HttpError> {
        let response = tokio::time::timeout(REQUEST_TIMEOUT, Box::pin(self.execute(request)));
        response.await.unwrap_or(Err(HttpError::Timeout))
    }

    async fn execute(&self, request: Request<Vec<u8>>) -> Result<Response<Vec<u8>>, HttpError> {
        let (mut parts, body) = request.into_parts();
        let invalid_url = || HttpError::InvalidUrl(parts.uri.to_string());
        let is_tls = match parts.uri.scheme_str() {
            Some("https") => true,
            Some("http") if self.allow_private_addresses => false,
            _ => return Err(invalid_url()),
        };
        let authority = parts.uri.authority().cloned().ok_or_else(invalid_url)?;
        // An IPv6 address is enclosed in brackets in a URL, but not in a lookup or a TLS name.
        let host = authority.host().trim_start_matches('[').trim_end_matches(']');
        let port = authority.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
        let name = ServerName::try_from(host.to_owned()).map_err(|_not_a_name| invalid_url())?;
        let host_header = HeaderValue::from_str(authority.as_str()).map_err(|_not_text| invalid_url())?;
        parts.headers.insert(HOST, host_header);
        // The request line contains only the path and the query, unless a proxy must read it.
        if is_tls || self.proxy.is_none() {
            let path = parts.uri.path_and_query().cloned();
            parts.uri = path.map(Into::into).unwrap_or_default();
        }
        let mut request = Request::from_parts(parts, Full::new(Bytes::from(body)));
        if let Some(proxy) = &self.proxy {
            if !self.allow_private_addresses && is_private_host(host) {
                return Err(HttpError::PrivateAddress(host.to_owned()));
            }
            let proxy_error = |error| HttpError::Proxy(proxy.address.clone(), error);
            return if is_tls {
                let target = format!("{}:{port}", authority.host());
                let tunnel = proxy.tunnel(&target).await.map_err(proxy_error)?;
                exchange(self.tls.connect(name, tunnel).await?, request).await
            } else {
                let stream = proxy.connect(request.headers_mut()).await.map_err(proxy_error)?;
                exchange(stream, request).await
            };
        }
        let stream = self.connect(host, port).await?;
        if is_tls {
            exchange(self.tls.connect(name, stream).await?, request).await
        } else {
            exchange(stream, request).await
        }
    }

    async fn connect(&self, host: &str, port: u16) -> Result<TcpStream, HttpError> {
        // Connect to the checked addresses, because a second lookup would allow DNS rebinding.
        let mut allowed: Vec<SocketAddr> = tokio::net::lookup_host((host, port)).await?.collect();
        allowed.retain(|address| self.allow_private_addresses || is_public(address.ip()));
        if allowed.is_empty() {
            return Err(HttpError::PrivateAddress(host.to_owned()));
        }
        Ok(TcpStream::connect(allowed.as_slice()).await?)
    }
}

/// Sends one request on an open connection, and reads the response up to the size limit.
async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<Full<Bytes>>,
) -> Result<Response<Vec<u8>>, HttpError> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let receive = async {
        let (parts, body) = sender.send_request(request).await?.into_parts();
        let collected = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
        let collected = collected.map_err(|error| match error.downcast::<hyper::Error>() {
            Ok(error) => HttpError::Http(*error),
            Err(other) if other.is::<LengthLimitError>() => HttpError::ResponseTooLarge,
            Err(other) => HttpError::Connection(io::Error::other(other)),
        })?;
        Ok(Response::from_parts(parts, collected.to_bytes().into()))
    };
    // The connection must be polled until its only response has been read.
    tokio::pin!(receive);
    tokio::select! {
        response = &mut receive => response,
        closed = connection => {
            closed?;
            receive.await
        }
    }
}

#[cfg(test)]
mod tests;
