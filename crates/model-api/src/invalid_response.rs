//! The reasons for which a response is rejected.

use crate::json::InvalidJson;

/// The most bytes in a body, in one event, or in the events that are held back. It leaves room for
/// generated images and for a full batch of embeddings.
pub(crate) const BUFFER_MAX: usize = 64 << 20;

/// Why a response cannot be forwarded. The message never contains text from the response.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub enum InvalidResponse {
    /// The body or an event is not an acceptable JSON object.
    #[error("the upstream's response {0}")]
    Json(#[from] InvalidJson),
    /// The response breaks the rules of its API in a way that could hide a tool call.
    #[error("the upstream's response is malformed: {0}")]
    Malformed(&'static str),
    /// The stream ended before its final event.
    #[error("the upstream's response ended before it was complete")]
    Truncated,
    /// The response exceeds a limit of the filter.
    #[error("the upstream's response is too large or has too many tool calls")]
    TooLarge,
}
