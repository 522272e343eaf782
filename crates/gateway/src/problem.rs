//! What was not answered, as `application/problem+json` (RFC 9457).

use axum::extract::Path;
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use utoipa::ToSchema;
use wire::{Code, RpcError, ValidationError};

/// A failure of an RPC, on its way out.
#[derive(Debug)]
pub struct Problem(pub RpcError);

/// What is wrong, and what to do.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Problem)]
pub struct Written {
    #[serde(rename = "type")]
    kind: String,
    title: &'static str,
    status: u16,
    /// What is wrong, where, and what to do.
    detail: String,
    code: &'static str,
    /// The member or header that is wrong.
    #[serde(skip_serializing_if = "String::is_empty")]
    field: String,
    /// When a repetition can succeed.
    #[serde(skip_serializing_if = "is_zero")]
    retry_after_ms: u64,
}

/// One row a code: its status, its title, and what whoever meets it can do.
const fn row(code: Code) -> (StatusCode, &'static str, &'static str) {
    match code {
        Code::InvalidRequest => (
            StatusCode::BAD_REQUEST,
            "The request is not well-formed",
            "`field` names what is wrong and `detail` what it has to be. Sent again as it is, it is refused again.",
        ),
        Code::ProtocolVersionMismatch => (
            StatusCode::BAD_REQUEST,
            "This node speaks another protocol",
            "Use a client of the same major version.",
        ),
        Code::Unauthenticated => (
            StatusCode::UNAUTHORIZED,
            "Nobody is known by this key or certificate",
            "Send `Authorization: Bearer hg_…` with a key that holds (`haltgate api-key issue`), or show a client certificate.",
        ),
        Code::PermissionDenied => (
            StatusCode::FORBIDDEN,
            "This identity may not do this",
            "A key speaks for the agent that it was issued to. Issue one to the agent that asks.",
        ),
        Code::SessionNotFound => (
            StatusCode::NOT_FOUND,
            "There is no such session",
            "Open another one. With a `session_key` that happens by itself.",
        ),
        Code::NotFound => (
            StatusCode::NOT_FOUND,
            "There is nothing here",
            "Look at the path and at the id in it.",
        ),
        Code::RequestConflict => (
            StatusCode::CONFLICT,
            "This id was used for another request",
            "Give each request an `Idempotency-Key` of its own, and send it again unchanged.",
        ),
        Code::FailedPrecondition => (
            StatusCode::CONFLICT,
            "Something else has to happen first",
            "`detail` says what.",
        ),
        Code::MessageTooLarge => (
            StatusCode::PAYLOAD_TOO_LARGE,
            "The request is too large",
            "A body may have 1 MiB.",
        ),
        Code::RateLimited => (
            StatusCode::TOO_MANY_REQUESTS,
            "Too many requests",
            "Send it again after the time in `Retry-After`.",
        ),
        Code::DaemonUnavailable => (
            StatusCode::SERVICE_UNAVAILABLE,
            "The cluster cannot decide now",
            "Nothing was allowed. Send the same request again, with the same `Idempotency-Key`, also to another node.",
        ),
        Code::Internal => (
            StatusCode::INTERNAL_SERVER_ERROR,
            "A fault of this node",
            "Nothing was allowed. Its log says more.",
        ),
    }
}

/// The HTTP status of a code.
pub const fn status(code: Code) -> StatusCode {
    row(code).0
}

impl From<RpcError> for Problem {
    fn from(failure: RpcError) -> Self {
        Self(failure)
    }
}

impl From<ValidationError> for Problem {
    fn from(invalid: ValidationError) -> Self {
        Self(invalid.into())
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let RpcError {
            code,
            message,
            field,
            retry_after_ms,
            ..
        } = self.0;
        let (status, title, _) = row(code);
        let written = Written {
            kind: format!("/problems/{}", code.as_str()),
            title,
            status: status.as_u16(),
            detail: message,
            code: code.as_str(),
            field,
            retry_after_ms,
        };
        let mut response = (status, axum::Json(written)).into_response();
        let headers = response.headers_mut();
        let json = HeaderValue::from_static("application/problem+json");
        headers.insert(header::CONTENT_TYPE, json);
        if retry_after_ms > 0 {
            headers.insert(header::RETRY_AFTER, retry_after_ms.div_ceil(1_000).into());
        }
        if status == StatusCode::UNAUTHORIZED {
            headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}

/// `GET /problems/{code}`: what a code means, for people.
pub async fn explain(Path(word): Path<String>) -> Result<String, Problem> {
    let named = Code::ALL.into_iter().filter(|code| code.as_str() == word);
    let pages: Vec<String> = named
        .map(|code| {
            let (status, title, help) = row(code);
            format!("{word} ({})\n\n{title}. {help}\n", status.as_u16())
        })
        .collect();
    match pages.is_empty() {
        true => Err(RpcError::new(Code::NotFound, format!("no code {word}")).into()),
        false => Ok(pages.join("\n")),
    }
}

pub async fn nowhere(uri: Uri) -> Problem {
    RpcError::new(
        Code::NotFound,
        format!("no path {}: /v1/openapi.json has them all", uri.path()),
    )
    .into()
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde hands out references")]
const fn is_zero(number: &u64) -> bool {
    *number == 0
}
