//! Connections through a forward HTTP proxy.

use std::io;

use base64ct::{Base64, Encoding as _};
use http_body_util::Empty;
use hyper::body::Bytes;
use hyper::header::{HOST, HeaderValue, PROXY_AUTHORIZATION};
use hyper::upgrade::Upgraded;
use hyper::{HeaderMap, Request, Uri};
use hyper_util::rt::TokioIo;
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use tokio::net::TcpStream;

/// A forward proxy, written as `http://[USER:PASSWORD@]HOST:PORT`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct HttpProxy {
    /// The host and the port.
    pub(crate) address: String,
    /// The credentials. They are marked as sensitive, so that `Debug` omits them.
    authorization: Option<HeaderValue>,
}

/// The URL of a proxy is malformed. The message omits the URL, which may contain a password.
#[derive(Debug, thiserror::Error)]
#[error("proxy must have the form http://HOST:PORT or http://USER:PASSWORD@HOST:PORT")]
pub struct InvalidProxyError;

impl TryFrom<String> for HttpProxy {
    type Error = InvalidProxyError;

    fn try_from(url: String) -> Result<Self, InvalidProxyError> {
        let url: Uri = url.parse().map_err(|_| InvalidProxyError)?;
        let authority = url.authority().ok_or(InvalidProxyError)?;
        let (host, port) = (authority.host(), authority.port_u16().ok_or(InvalidProxyError)?);
        if url.scheme_str() != Some("http") || host.is_empty() || url.path() != "/" || url.query().is_some() {
            return Err(InvalidProxyError);
        }
        let mut authorization = None;
        if let Some((credentials, _)) = authority.as_str().rsplit_once('@') {
            let encoded = Base64::encode_string(&Vec::from_iter(percent_decode_str(credentials)));
            let value = HeaderValue::try_from(format!("Basic {encoded}")).map_err(|_| InvalidProxyError)?;
            authorization.insert(value).set_sensitive(true);
        }
        Ok(Self {
            address: format!("{host}:{port}"),
            authorization,
        })
    }
}

impl HttpProxy {
    /// Connects to the proxy, and adds its credentials to the headers of the request for it.
    pub(crate) async fn connect(&self, headers: &mut HeaderMap) -> io::Result<TcpStream> {
        if let Some(authorization) = &self.authorization {
            headers.insert(PROXY_AUTHORIZATION, authorization.clone());
        }
        TcpStream::connect(&self.address).await
    }

    /// Opens a tunnel to `HOST:PORT` with the CONNECT method (RFC 9110, section 9.3.6).
    pub(crate) async fn tunnel(&self, target: &str) -> io::Result<TokioIo<Upgraded>> {
        let request = Request::connect(target).header(HOST, target);
        let mut request = request.body(Empty::<Bytes>::new()).map_err(io::Error::other)?;
        let stream = TokioIo::new(self.connect(request.headers_mut()).await?);
        let handshake = hyper::client::conn::http1::handshake(stream).await;
        let (mut sender, connection) = handshake.map_err(io::Error::other)?;
        let upgrade = async {
            let response = sender.send_request(request).await.map_err(io::Error::other)?;
            let status = response.status();
            if !status.is_success() {
                return Err(io::Error::other(format!(
                    "CONNECT {target} returned HTTP {status}"
                )));
            }
            hyper::upgrade::on(response).await.map_err(io::Error::other)
        };
        // The connection must be polled until it has handed its socket to the tunnel.
        let connection = async { connection.with_upgrades().await.map_err(io::Error::other) };
        let (tunnel, ()) = tokio::try_join!(upgrade, connection)?;
        Ok(TokioIo::new(tunnel))
    }
}
