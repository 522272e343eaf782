//! Recognizes the JWTs with which workloads authenticate, and keeps them from reaching a provider.
//!
//! Some providers also take JWTs, so the form of a token does not show who it is for. The claims
//! that are read here grant nothing, because only a node verifies the signature.

use std::time::{Duration, SystemTime};

use base64ct::{Base64UrlUnpadded, Encoding as _};
use haltgate_protocol::agent::proxy::{JWT_PREFIX, is_jwt};
use hyper::StatusCode;
use hyper::http::request::Parts;
use serde::Deserialize;
use serde_json::Value;

use crate::failure::Failure;

/// A token with this audience is never a provider's.
const DEFAULT_AUDIENCE: &str = "haltgate";
/// The time that a proxy without a certificate leaves for reporting a call with the caller's token.
const REPORT_TIME: Duration = Duration::from_secs(5);

/// The unverified claims of a JWT. A missing `exp` counts as expired.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct Claims {
    pub iss: String,
    pub sub: String,
    aud: Value,
    exp: f64,
}

impl Claims {
    /// Returns `None` unless `token` has the form of a JWT.
    pub fn read(token: &str) -> Option<Self> {
        let payload = token.split('.').nth(1).filter(|_| is_jwt(token))?;
        let json = Base64UrlUnpadded::decode_vec(payload).unwrap_or_default();
        Some(serde_json::from_slice(&json).unwrap_or_default())
    }

    pub fn has_default_audience(&self) -> bool {
        let audiences = self.aud.as_array().into_iter().flatten();
        audiences
            .chain([&self.aud])
            .any(|audience| audience.as_str() == Some(DEFAULT_AUDIENCE))
    }

    pub fn is_expired(&self) -> bool {
        self.time_left(true).is_err()
    }

    /// Returns the time after which a call must end, so that it can be reported with this token.
    pub fn time_until_report(&self) -> Result<Duration, Failure> {
        self.time_left(false)
    }

    /// Returns how long the token can start requests, or fails if that time is over.
    ///
    /// INVARIANT: this is checked for each new request. A node accepts a recently expired token from
    /// a proxy that has a certificate, so that open requests can finish.
    pub fn time_left(&self, has_certificate: bool) -> Result<Duration, Failure> {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let margin = if has_certificate {
            Duration::ZERO
        } else {
            REPORT_TIME
        };
        let expiry = Duration::try_from_secs_f64(self.exp).unwrap_or_default();
        expiry.checked_sub(now + margin).ok_or_else(expired)
    }
}

/// Describes and logs the refusal of an expired token.
pub fn expired() -> Failure {
    tracing::info!("a workload token has expired or has no valid `exp` claim");
    let message = "The workload token has expired or has no valid `exp` claim. Send a new one. If the \
                   program reads its key only once, use `haltgate proxy --relay-to`.";
    Failure::new(StatusCode::UNAUTHORIZED, "invalid_api_key", message)
}

/// Removes the headers and query parameters that contain a token for Haltgate. `own` is the token
/// that authenticates the request. The request can also contain an earlier one.
pub fn remove_from(request: &mut Parts, own: Option<&Claims>) -> Result<(), Failure> {
    let is_for_haltgate = |claims: Claims| {
        claims.has_default_audience() || own.is_some_and(|own| own.iss == claims.iss && own.aud == claims.aud)
    };
    let has_token = |text: &str| {
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '-' | '_' | '.'));
        text.contains(JWT_PREFIX) && words.filter_map(Claims::read).any(is_for_haltgate)
    };
    let headers = request.headers.iter();
    let names: Vec<_> = headers
        .filter(|(_, value)| has_token(&String::from_utf8_lossy(value.as_bytes())))
        .map(|(name, _)| name.clone())
        .collect();
    for name in names {
        request.headers.remove(name);
    }
    let pairs = request.uri.query().into_iter().flat_map(|query| query.split('&'));
    let (removed, kept): (Vec<&str>, Vec<&str>) =
        pairs.partition(|pair| form_urlencoded::parse(pair.as_bytes()).any(|(_, value)| has_token(&value)));
    if !removed.is_empty() {
        let uri = format!("{}?{}", request.uri.path(), kept.join("&"));
        request.uri = uri.parse().map_err(|_| Failure::internal())?;
    }
    Ok(())
}
