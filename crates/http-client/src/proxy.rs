//! The setting for a forward HTTP proxy.

use base64ct::{Base64, Encoding as _};
use hyper::Uri;
use hyper::header::HeaderValue;
use percent_encoding::percent_decode_str;
use reqwest::{Proxy, Url};
use serde::Deserialize;

/// A forward proxy, written as `http://[USER:PASSWORD@]HOST:PORT`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct HttpProxy {
    /// The host, in the normalized form in which the resolver receives it.
    pub(crate) host: String,
    port: u16,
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
        let normalized = Url::parse(&format!("http://{host}")).map_err(|_| InvalidProxyError)?;
        Ok(Self {
            host: normalized.host_str().ok_or(InvalidProxyError)?.to_owned(),
            port,
            authorization,
        })
    }
}

impl HttpProxy {
    /// Returns `HOST:PORT`.
    pub(crate) fn address(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    /// Returns a proxy for all requests, to which `NO_PROXY` does not apply.
    pub(crate) fn to_reqwest(&self) -> reqwest::Result<Proxy> {
        let proxy = Proxy::all(format!("http://{}", self.address()))?;
        Ok(match &self.authorization {
            Some(authorization) => proxy.custom_http_auth(authorization.clone()),
            None => proxy,
        })
    }
}
