//! Reads a response, or explains why there is none. No error contains the path or the query of a
//! URL, because they can be secret.

use std::error::Error;
use std::time::Duration;

use hyper::Response;

use crate::builder::BuildError;
use crate::ssrf::NoPublicAddress;

/// The timeout for a complete request, from DNS resolution to the last byte of the response.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The size limit of a response body. The largest expected response is an identity provider's key
/// set.
pub const RESPONSE_BYTES_MAX: usize = 256 * 1024;

/// The reason why a request produced no response.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The URL is malformed or its scheme is not allowed. The text is its scheme and host.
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
    #[error("{}", root_cause(.0))]
    Connection(reqwest::Error),
    /// The proxy is unreachable or refused to open a tunnel, or the TLS handshake in it failed.
    #[error("cannot connect through the proxy {0}: {cause}", cause = root_cause(.1))]
    Proxy(String, reqwest::Error),
    /// The HTTP exchange failed.
    #[error("{}", root_cause(.0))]
    Http(reqwest::Error),
    /// The client for a probe cannot be created.
    #[error(transparent)]
    Build(#[from] BuildError),
}

impl From<reqwest::Error> for HttpError {
    fn from(error: reqwest::Error) -> Self {
        let error = error.without_url();
        if let Some(blocked) = root_cause(&error).downcast_ref::<NoPublicAddress>() {
            return Self::PrivateAddress(blocked.0.clone());
        }
        match error.is_connect() {
            true => Self::Connection(error),
            false => Self::Http(error),
        }
    }
}

/// Returns a response with the first `limit` bytes of its body.
pub async fn read_up_to(
    mut response: reqwest::Response,
    limit: usize,
) -> Result<Response<Vec<u8>>, HttpError> {
    let mut body = Vec::new();
    while body.len() < limit
        && let Some(chunk) = response.chunk().await?
    {
        body.extend_from_slice(&chunk);
    }
    body.truncate(limit);
    Ok(Response::<reqwest::Body>::from(response).map(|_unread| body))
}

/// Formats an error and its causes without the URL, whose query may contain a key.
pub fn describe_error(error: reqwest::Error) -> String {
    let error = error.without_url();
    causes(&error).fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

fn root_cause(error: &reqwest::Error) -> &(dyn Error + 'static) {
    causes(error).last().unwrap_or(error)
}

fn causes(error: &reqwest::Error) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(error.source(), |&cause| cause.source())
}
