//! The APIs that can be metered, and the families that they belong to.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::json;

/// A format of requests and responses that the proxy can meter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Api {
    /// OpenAI's `/chat/completions`.
    ChatCompletions,
    /// OpenAI's legacy `/completions`.
    Completions,
    /// OpenAI's `/responses`.
    Responses,
    /// OpenAI's `/responses/compact`.
    Compaction,
    /// OpenAI's `/embeddings`.
    Embeddings,
    /// OpenAI's `/images/generations`, `/images/edits` and `/images/variations`.
    Images,
    /// OpenAI's `/audio/speech`.
    Speech,
    /// OpenAI's `/audio/transcriptions` and `/audio/translations`.
    Transcription,
    /// Anthropic's `/messages`, which Amazon Bedrock and Vertex AI serve under other paths.
    Messages,
    /// Gemini's `generateContent` and `streamGenerateContent`.
    GenerateContent,
    /// Gemini's `embedContent` and `batchEmbedContents`, and `predict` for embedding models.
    EmbedContent,
    /// Amazon Bedrock's `Converse` and `ConverseStream`.
    Converse,
    /// Any other format. The response is not read, and the request costs what the operator has set.
    #[serde(skip)]
    FixedPrice,
}

impl Api {
    /// Returns the name of the API for logs and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Api::ChatCompletions => "chat_completions",
            Api::Completions => "completions",
            Api::Responses => "responses",
            Api::Compaction => "compaction",
            Api::Embeddings => "embeddings",
            Api::Images => "images",
            Api::Speech => "speech",
            Api::Transcription => "transcription",
            Api::Messages => "messages",
            Api::GenerateContent => "generate_content",
            Api::EmbedContent => "embed_content",
            Api::Converse => "converse",
            Api::FixedPrice => "fixed_price",
        }
    }

    /// Returns whether a request has a conversation, and its response can have tool calls.
    pub fn is_chat(self) -> bool {
        matches!(
            self,
            Api::ChatCompletions | Api::Responses | Api::Messages | Api::GenerateContent | Api::Converse
        )
    }

    pub(crate) fn is_embedding(self) -> bool {
        matches!(self, Api::Embeddings | Api::EmbedContent)
    }
}

/// A group of APIs with the same error format, key header and convention for base URLs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Family {
    /// OpenAI's APIs, which most other providers also implement.
    #[default]
    OpenAi,
    /// Anthropic's API.
    Anthropic,
    /// Google's Gemini API.
    Gemini,
    /// Amazon Bedrock's own API.
    Bedrock,
}

impl Family {
    /// Returns the name of the family, which is also the ID of the provider that defines it.
    pub fn name(self) -> &'static str {
        match self {
            Family::OpenAi => "openai",
            Family::Anthropic => "anthropic",
            Family::Gemini => "gemini",
            Family::Bedrock => "bedrock",
        }
    }

    /// Returns an error in the family's JSON format. `code` is Haltgate's reason, such as
    /// `budget_exhausted`.
    pub fn error_body(self, status: u16, code: &str, message: &str) -> Bytes {
        self.error(status, code, message).to_string().into()
    }

    /// Returns the header from which the family's clients read the type of an error, if they use one.
    pub fn error_header(self, status: u16) -> Option<(&'static str, &'static str)> {
        let kind = match status {
            401..=403 => "AccessDeniedException",
            404 => "ResourceNotFoundException",
            429 => "ThrottlingException",
            500.. => "ServiceUnavailableException",
            _ => "ValidationException",
        };
        (self == Family::Bedrock).then_some(("x-amzn-errortype", kind))
    }

    pub(crate) fn error(self, status: u16, code: &str, message: &str) -> serde_json::Value {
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
            Family::OpenAi => {
                json!({"error": {"message": message, "type": kind, "param": null, "code": code}})
            }
            Family::Anthropic => {
                json!({"type": "error", "error": {"type": kind, "message": message, "code": code}})
            }
            Family::Gemini => {
                let kind = "type.googleapis.com/google.rpc.ErrorInfo";
                let details = json!([{"@type": kind, "reason": code, "domain": "haltgate"}]);
                json!({"error": {"code": status, "message": message, "status": grpc_status, "details": details}})
            }
            Family::Bedrock => json!({"message": message, "reason": code}),
        }
    }
}
