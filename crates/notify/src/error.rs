//! Errors from preparing and delivering notifications.

use std::io;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::Duration;

use haltgate_http_client::HttpError;

/// The reason why a channel cannot deliver a notification. Failed deliveries are retried.
#[derive(Debug, thiserror::Error)]
pub enum ChannelError {
    /// A secret file cannot be read.
    #[error("cannot read the secret file {file}: {1}", file = .0.display())]
    UnreadableSecret(PathBuf, io::Error),
    /// A secret file is empty.
    #[error("the secret file {} is empty", .0.display())]
    EmptySecret(PathBuf),
    /// A webhook secret is not in the Standard Webhooks format.
    #[error("invalid webhook secret in {0}: expected `whsec_` followed by 24 to 64 bytes in Base64")]
    InvalidSecret(String),
    /// The CA file cannot be used.
    #[error(transparent)]
    Ca(#[from] haltgate_http_client::CaError),
    /// The URL or a header value is invalid.
    #[error("cannot build the HTTP request: {0}")]
    Request(#[from] hyper::http::Error),
    /// The HTTP request failed without a response.
    #[error(transparent)]
    Http(#[from] HttpError),
    /// SSRF protection blocks the origin of a stored channel.
    #[error(
        "{0} is not a public HTTPS address; to allow it, add it to `notifications.private_origins` in the configuration of each node, and restart the nodes"
    )]
    ForbiddenOrigin(String),
    /// The deadline of a test has passed.
    #[error("the receiver did not respond in time")]
    Timeout,
    /// The caller has used up its share of the concurrent tests.
    #[error("reached the limit `channel_tests`: too many tests are in progress; try again later")]
    TooManyTests,
    /// The receiver returned a status other than 2xx.
    #[error("the receiver returned HTTP {0}")]
    Status(hyper::StatusCode),
    /// The receiver asked for a pause, with status 429 or a `Retry-After` header.
    #[error("the receiver returned HTTP {status}; the channel is paused for {} s", .pause.as_secs())]
    Throttled {
        /// The status of the response.
        status: hyper::StatusCode,
        /// How long the channel sends nothing.
        pause: Duration,
    },
    /// Slack rejected the message. The string is Slack's error code.
    #[error("Slack rejected the message: {0}")]
    Slack(String),
    /// The command could not be started, or it timed out.
    #[error("cannot run the command {0}: {1}")]
    Command(String, io::Error),
    /// The command exited with a failure status.
    #[error("the command {0} failed with {1}")]
    Exit(String, ExitStatus),
    /// The approval request cannot be read from the store.
    #[error(transparent)]
    Store(#[from] haltgate_store::StoreError),
    /// The audit entry has a malformed approval ID.
    #[error("the audit entry has an invalid approval ID: {0}")]
    ApprovalId(String),
}

impl ChannelError {
    /// Replaces the advice for configured channels with that for a stored channel.
    pub(crate) fn for_origin(self, origin: &str) -> Self {
        match self {
            Self::Http(HttpError::PrivateAddress(_) | HttpError::InvalidUrl(_)) => {
                Self::ForbiddenOrigin(origin.to_owned())
            }
            other => other,
        }
    }
}
