//! The model APIs that the proxy meters. This crate takes bytes and returns bytes, without I/O.
//!
//! [`route`] selects the API of a path, [`Request`] extracts what the cluster needs to hold the
//! highest possible cost, and [`ResponseFilter`] reads the usage and the tool calls of a response.
//! Each API has one file, which implements the shared steps for its format.
//!
//! Clients differ in how they assemble a streamed tool call. The filter therefore never forwards
//! the provider's fragments. It assembles each call, and after the verdict it writes the call in
//! one piece, so that every client receives exactly the call that was evaluated.
//!
//! The providers' formats and the estimates of usage belong here, and are the reference for the
//! SDKs. Connections and requests to the cluster belong in `haltgate-proxy`. The cluster applies
//! the prices. The MCP proxy also uses [`Json`], which keeps the text of the values that it parses.

#![deny(missing_docs)]

mod chat_completions;
mod embeddings;
mod estimate;
mod filter;
mod format;
mod generate_content;
mod history;
mod history_reader;
mod invalid_response;
mod json;
mod messages;
mod request;
mod request_body;
mod responses;
mod sse;
mod stored_objects;
mod summary;
#[cfg(test)]
mod tests;
mod tool;
mod usage;

use bytes::Bytes;
use serde_json::json;

pub use self::filter::ResponseFilter;
pub use self::history::{History, PastCall, Position};
pub use self::invalid_response::InvalidResponse;
pub use self::json::{InvalidJson, Json};
pub use self::request::{CacheWrite, InvalidRequest, Request};
pub use self::responses::add_missing_tool_result;
pub use self::tool::{ToolCall, ToolResult, ToolVerdict};
pub use self::usage::{EndedBy, Usage};

/// An API whose requests the proxy can meter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Api {
    /// OpenAI's `/v1/chat/completions`.
    ChatCompletions,
    /// OpenAI's `/v1/responses`.
    Responses,
    /// OpenAI's `/v1/embeddings`.
    Embeddings,
    /// Anthropic's `/v1/messages`.
    Messages,
    /// Gemini's `generateContent` and `streamGenerateContent`.
    GenerateContent,
}

/// The three families of APIs. Each has its own error format and key header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Provider {
    /// OpenAI and the servers that are compatible with it.
    OpenAi,
    /// Anthropic and the servers that are compatible with it.
    Anthropic,
    /// Google's Gemini API.
    Gemini,
}

/// How the proxy treats a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route {
    /// The request needs a verdict and a hold.
    Metered(Api),
    /// The provider does not charge for the request, which lists models or counts tokens.
    Free,
    /// The proxy refuses the request, because it cannot meter it.
    Unsupported,
}

/// Classifies a request. `path` is the provider's own path without a query, such as `/v1/messages`.
///
/// The match is exact, because the upstream might normalize a path into one that is not metered.
/// A path with dot segments, percent escapes or empty segments is unsupported.
pub fn route(method: &str, path: &str) -> Route {
    let segments: Vec<&str> = path.split('/').collect();
    let ["", segments @ ..] = segments.as_slice() else {
        return Route::Unsupported;
    };
    let is_plain = |segment: &&str| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:@".contains(&byte);
        !matches!(*segment, "" | "." | "..") && segment.bytes().all(is_allowed)
    };
    if !segments.iter().all(is_plain) {
        return Route::Unsupported;
    }
    match (method, segments) {
        ("POST", ["v1", "chat", "completions"]) => Route::Metered(Api::ChatCompletions),
        ("POST", ["v1", "responses"]) => Route::Metered(Api::Responses),
        ("POST", ["v1", "embeddings"]) => Route::Metered(Api::Embeddings),
        ("POST", ["v1", "messages"]) => Route::Metered(Api::Messages),
        ("POST", ["v1", "messages", "count_tokens"] | ["v1", "responses", "input_tokens"])
        | ("GET", ["v1" | "v1beta" | "v1alpha", "models"] | ["v1", "models", _]) => Route::Free,
        ("GET", ["v1beta" | "v1alpha", "models", model]) if !model.contains(':') => Route::Free,
        ("POST", _) => match generate_content::split_path(path) {
            Some((_, "generateContent" | "streamGenerateContent")) => Route::Metered(Api::GenerateContent),
            Some((_, "countTokens")) => Route::Free,
            _ => Route::Unsupported,
        },
        _ => Route::Unsupported,
    }
}

/// Returns the value of [`Request::stored_objects`] for the body of a free request.
///
/// # Errors
/// Fails if the body is not an acceptable JSON object.
pub fn stored_objects(body: &[u8]) -> Result<Vec<haltgate_decision::Digest>, InvalidRequest> {
    let body = Json::parse(body)?;
    Ok([
        stored_objects::referenced(&body),
        stored_objects::fine_tuned_models(&body),
    ]
    .concat())
}

impl Api {
    /// Returns the family that the API belongs to.
    pub fn provider(self) -> Provider {
        match self {
            Api::ChatCompletions | Api::Responses | Api::Embeddings => Provider::OpenAi,
            Api::Messages => Provider::Anthropic,
            Api::GenerateContent => Provider::Gemini,
        }
    }

    /// Returns the name of the API for logs and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Api::ChatCompletions => "chat_completions",
            Api::Responses => "responses",
            Api::Embeddings => "embeddings",
            Api::Messages => "messages",
            Api::GenerateContent => "generate_content",
        }
    }
}

impl Provider {
    /// Guesses the family from a path, if the path belongs to only one.
    pub fn from_path(path: &str) -> Option<Self> {
        let mut segments = path.split('/').skip(1);
        match (segments.next()?, segments.next()?) {
            ("v1beta" | "v1alpha", _) => Some(Provider::Gemini),
            ("v1", "messages" | "complete") => Some(Provider::Anthropic),
            ("v1", "chat" | "completions" | "responses" | "embeddings") => Some(Provider::OpenAi),
            // The IDs of OpenAI's fine-tuned models also contain colons.
            _ => generate_content::split_path(path)
                .filter(|(model, _)| *model != "ft")
                .map(|_| Provider::Gemini),
        }
    }

    /// Returns an error in the provider's own JSON format. `code` is Haltgate's reason, such as
    /// `budget_exhausted`.
    pub fn error_body(self, status: u16, code: &str, message: &str) -> Bytes {
        self.error(status, code, message).to_string().into()
    }

    fn error(self, status: u16, code: &str, message: &str) -> serde_json::Value {
        // Gemini's clients retry RESOURCE_EXHAUSTED, so an exhausted budget does not use it.
        let (kind, grpc_status) = match status {
            401 => ("authentication_error", "UNAUTHENTICATED"),
            402 => ("billing_error", "FAILED_PRECONDITION"),
            403 => ("permission_error", "PERMISSION_DENIED"),
            404 => ("not_found_error", "NOT_FOUND"),
            413 => ("request_too_large", "INVALID_ARGUMENT"),
            429 => ("rate_limit_error", "RESOURCE_EXHAUSTED"),
            500.. => ("api_error", "UNAVAILABLE"),
            _ => ("invalid_request_error", "INVALID_ARGUMENT"),
        };
        match self {
            Provider::OpenAi => {
                json!({"error": {"message": message, "type": kind, "param": null, "code": code}})
            }
            Provider::Anthropic => {
                json!({"type": "error", "error": {"type": kind, "message": message, "code": code}})
            }
            Provider::Gemini => {
                let kind = "type.googleapis.com/google.rpc.ErrorInfo";
                let details = json!([{"@type": kind, "reason": code, "domain": "haltgate"}]);
                json!({"error": {"code": status, "message": message, "status": grpc_status, "details": details}})
            }
        }
    }
}
