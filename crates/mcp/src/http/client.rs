//! Sends HTTP requests to a server and reads its responses.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use hyper::header::HeaderValue;
use hyper::{HeaderMap, StatusCode};
use sse_core::SseDecoder;

use super::headers;
use crate::message::MESSAGE_BYTES_MAX;
use crate::transport::ExchangeError;

/// The delay before a stream is resumed, unless the server has requested a different delay.
pub const RESUME_DELAY: Duration = Duration::from_secs(1);
/// The lower limit of that delay, which prevents a busy loop.
const RESUME_DELAY_MIN: Duration = Duration::from_millis(50);
/// The number of bytes of an error page that are quoted.
const EXCERPT_BYTES: usize = 200;

/// Sends a request. A redirect is an error, because following it could disclose the credentials.
pub async fn send(request: reqwest::RequestBuilder) -> Result<reqwest::Response, ExchangeError> {
    match request.send().await {
        Ok(response) if response.status() == StatusCode::UNAUTHORIZED => Err(ExchangeError::Unauthorized),
        Ok(response) if response.status().is_redirection() => Err(ExchangeError::Redirect(response.status())),
        Ok(response) => Ok(response),
        Err(error) => Err(ExchangeError::Unreachable {
            cause: haltgate_http_client::describe_error(error),
        }),
    }
}

/// The position in a stream of events, from which it can be resumed.
#[derive(Default)]
pub struct Position {
    pub last_event_id: Option<Arc<str>>,
    pub retry: Option<Duration>,
}

impl Position {
    /// Adds the position to `headers`, and waits until the stream may be resumed.
    pub async fn prepare_resumption(&self, headers: &mut HeaderMap) -> Result<(), ExchangeError> {
        let id = self
            .last_event_id
            .as_deref()
            .and_then(|id| HeaderValue::try_from(id).ok());
        headers.insert("last-event-id", id.ok_or(ExchangeError::InvalidResponse)?);
        tokio::time::sleep(self.retry.unwrap_or(RESUME_DELAY).max(RESUME_DELAY_MIN)).await;
        Ok(())
    }
}

pub fn event_decoder() -> SseDecoder {
    SseDecoder::with_limit(NonZeroUsize::new(MESSAGE_BYTES_MAX).unwrap_or(NonZeroUsize::MIN))
}

pub fn is_stream(response: &reqwest::Response) -> bool {
    response.status().is_success() && headers::media_type(response.headers()) == "text/event-stream"
}

pub async fn read_body(mut response: reqwest::Response) -> Result<Vec<u8>, ExchangeError> {
    let mut body = Vec::new();
    while let Some(chunk) = response
        .chunk()
        .await
        .map_err(|_| ExchangeError::InvalidResponse)?
    {
        if body.len() + chunk.len() > MESSAGE_BYTES_MAX {
            return Err(ExchangeError::InvalidResponse);
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}

pub fn status_error(status: StatusCode, body: &[u8]) -> ExchangeError {
    let excerpt = String::from_utf8_lossy(body.get(..EXCERPT_BYTES).unwrap_or(body));
    ExchangeError::Status {
        status,
        excerpt: excerpt.trim().to_owned(),
    }
}
