//! Requests that a node makes to others than nodes: approval channels, and whoever signs people in. Each goes where its
//! address says and nowhere else: no redirect is followed, no proxy is asked, and what a name leads to is looked at before
//! anything is sent, so that a name cannot lead into the network that the node stands in.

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

pub use crate::ssrf::is_public;

/// From the first look at the name to the last byte of the answer.
const PATIENCE: Duration = Duration::from_secs(10);
/// Largest answer. What comes back is a word or two, or a provider's keys.
const ANSWER_BYTES_MAX: usize = 256 * 1024;

/// A way out.
#[derive(Clone)]
pub struct HttpClient {
    tls: TlsConnector,
    /// Private addresses may be asked, too, and without TLS.
    allow_private_addresses: bool,
}

/// Why there is no answer.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    #[error("{0} is no address to ask: https://HOST/PATH is")]
    Address(String),
    #[error("{0} leads to a private address, and `allow_private_addresses` is not set")]
    Private(String),
    #[error("no answer within {} s", PATIENCE.as_secs())]
    Slow,
    #[error("the answer is larger than {} KiB", ANSWER_BYTES_MAX / 1024)]
    Large,
    #[error(transparent)]
    Connection(#[from] io::Error),
    #[error(transparent)]
    Http(#[from] hyper::Error),
}

/// The file of authorities cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{}: {why}", .file.display())]
pub struct NoAuthority {
    file: PathBuf,
    why: String,
}

impl fmt::Debug for HttpClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Outbound")
            .field("allow_private_addresses", &self.allow_private_addresses)
            .finish_non_exhaustive()
    }
}

impl HttpClient {
    /// Trusts the authorities in a file; without one, those that this machine trusts.
    ///
    /// # Errors
    /// The file cannot be read, or holds no certificate.
    pub fn new(ca: Option<&Path>, allow_private_addresses: bool) -> Result<Self, NoAuthority> {
        let mut roots = RootCertStore::empty();
        match ca {
            Some(file) => {
                let wrong = |why: String| NoAuthority {
                    file: file.to_owned(),
                    why,
                };
                let certificates =
                    CertificateDer::pem_file_iter(file).map_err(|error| wrong(error.to_string()))?;
                for certificate in certificates {
                    let certificate = certificate.map_err(|error| wrong(error.to_string()))?;
                    roots.add(certificate).map_err(|error| wrong(error.to_string()))?;
                }
                if roots.is_empty() {
                    return Err(wrong("holds no certificate".to_owned()));
                }
            }
            // A machine without any can ask nobody, and each request says so.
            None => {
                let _refused =
                    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            }
        }
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map(|config| config.with_root_certificates(roots).with_no_client_auth())
            .map_err(|error| NoAuthority {
                file: ca.unwrap_or(Path::new("tls")).to_owned(),
                why: error.to_string(),
            })?;
        Ok(Self {
            tls: TlsConnector::from(Arc::new(config)),
            allow_private_addresses,
        })
    }

    /// Asks, and gives the whole answer, whatever its status.
    ///
    /// # Errors
    /// Nobody answered, or nobody may be asked.
    pub async fn send(&self, request: Request<Vec<u8>>) -> Result<Response<Vec<u8>>, HttpError> {
        let answer = tokio::time::timeout(PATIENCE, self.ask(request));
        answer.await.unwrap_or(Err(HttpError::Slow))
    }

    async fn ask(&self, request: Request<Vec<u8>>) -> Result<Response<Vec<u8>>, HttpError> {
        let (mut parts, body) = request.into_parts();
        let wrong = || HttpError::Address(parts.uri.to_string());
        let is_tls = match parts.uri.scheme_str() {
            Some("https") => true,
            Some("http") if self.allow_private_addresses => false,
            _ => return Err(wrong()),
        };
        let authority = parts.uri.authority().cloned().ok_or_else(wrong)?;
        let host = authority
            .host()
            .trim_start_matches('[')
            .trim_end_matches(']')
            .to_owned();
        let port = authority.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
        let name = ServerName::try_from(host.clone()).map_err(|_not_a_name| wrong())?;
        let shown = HeaderValue::from_str(authority.as_str()).map_err(|_not_text| wrong())?;
        parts.headers.insert(HOST, shown);
        parts.uri = parts
            .uri
            .path_and_query()
            .cloned()
            .map_or_else(Default::default, Into::into);
        let request = Request::from_parts(parts, Full::new(Bytes::from(body)));
        let stream = self.connect(&host, port).await?;
        if is_tls {
            talk(self.tls.connect(name, stream).await?, request).await
        } else {
            talk(stream, request).await
        }
    }

    async fn connect(&self, host: &str, port: u16) -> Result<TcpStream, HttpError> {
        let found: Vec<SocketAddr> = tokio::net::lookup_host((host, port)).await?.collect();
        // What is connected to is what was looked at: the name is not asked again.
        let may: Vec<SocketAddr> = found
            .into_iter()
            .filter(|address| self.allow_private_addresses || is_public(address.ip()))
            .collect();
        if may.is_empty() {
            return Err(HttpError::Private(host.to_owned()));
        }
        Ok(TcpStream::connect(may.as_slice()).await?)
    }
}

async fn talk(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<Full<Bytes>>,
) -> Result<Response<Vec<u8>>, HttpError> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let asking = async {
        let (parts, body) = sender.send_request(request).await?.into_parts();
        let whole = Limited::new(body, ANSWER_BYTES_MAX).collect().await;
        let whole = whole.map_err(|error| match error.downcast::<hyper::Error>() {
            Ok(error) => HttpError::Http(*error),
            Err(other) if other.is::<LengthLimitError>() => HttpError::Large,
            Err(other) => HttpError::Connection(io::Error::other(other)),
        })?;
        Ok(Response::from_parts(parts, whole.to_bytes().into()))
    };
    // The connection ends with its one answer.
    tokio::pin!(asking);
    tokio::select! {
        answer = &mut asking => answer,
        ended = connection => {
            ended?;
            asking.await
        }
    }
}

#[cfg(test)]
mod tests;
