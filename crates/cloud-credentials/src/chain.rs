//! Tries the sources of a cloud in order.
//!
//! A source that is configured but fails ends the search. The chains of `reqsign` continue instead,
//! so a pod whose own role is rejected would silently use the role of its node.

use std::error::Error as _;
use std::time::Duration;

use http::HeaderValue;
use reqsign_core::time::Timestamp;
use reqsign_core::{BoxedFuture, Context};

use crate::{Cloud, Error};

/// The timeout for a source that is configured, which can need several requests or run a program.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(30);

/// What authorizes a request.
pub enum Secret {
    Aws(reqsign_aws_core::Credential),
    Token(Token),
}

/// An OAuth 2.0 access token.
#[derive(Clone)]
pub struct Token {
    pub value: String,
    pub expires_at: Option<Timestamp>,
    /// The Google Cloud project whose quota the request uses.
    pub quota_project: Option<HeaderValue>,
}

impl Secret {
    pub fn expires_at(&self) -> Option<Timestamp> {
        match self {
            Self::Aws(keys) => keys.expires_in,
            Self::Token(token) => token.expires_at,
        }
    }
}

/// The result of asking a source, which is `None` if the source is not configured.
pub type Fetched = reqsign_core::Result<Option<Secret>>;

/// The name of a source, and the function that asks it.
pub type Source = (&'static str, fn(&Context) -> BoxedFuture<'_, Fetched>);

/// The sources of a cloud.
pub struct Chain {
    /// The sources that variables or files select, in order.
    pub configured: &'static [Source],
    /// The last source. It needs no configuration, so its failure usually means that it is absent.
    pub metadata_server: Source,
    /// What to do if no source has credentials.
    pub hint: &'static str,
}

/// Returns the secret of the first source that has one.
pub async fn fetch(cloud: Cloud, context: &Context, metadata_timeout: Duration) -> Result<Secret, Error> {
    let chain = cloud.chain();
    for &(origin, source) in chain.configured {
        match ask(source(context), SOURCE_TIMEOUT).await {
            Ok(Some(secret)) => return Ok(secret),
            Ok(None) => {}
            Err(reason) => {
                return Err(Error::Source {
                    cloud,
                    origin,
                    reason,
                });
            }
        }
    }
    let (last, source) = chain.metadata_server;
    let reason = match ask(source(context), metadata_timeout).await {
        Ok(Some(secret)) => return Ok(secret),
        Ok(None) => "it is disabled or has no credentials".to_owned(),
        Err(reason) => reason,
    };
    let names: Vec<_> = chain.configured.iter().map(|&(name, _)| name).collect();
    let tried = format!("{} and {last} ({reason})", names.join(", "));
    Err(Error::NotFound { cloud, tried })
}

async fn ask(source: BoxedFuture<'_, Fetched>, timeout: Duration) -> Result<Option<Secret>, String> {
    match tokio::time::timeout(timeout, source).await {
        Ok(fetched) => fetched.map_err(|error| describe(&error)),
        Err(_elapsed) => Err(format!("no answer within {} s", timeout.as_secs())),
    }
}

/// Formats an error without the causes from other libraries, because parsers quote their input.
fn describe(error: &reqsign_core::Error) -> String {
    match error.source().and_then(|cause| cause.downcast_ref()) {
        Some(cause) => format!("{error}: {}", describe(cause)),
        None => error.to_string(),
    }
}
