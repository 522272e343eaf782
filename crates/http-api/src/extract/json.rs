//! Parsing of JSON request bodies, and middleware that rejects encoded bodies.

use std::collections::BTreeMap;
use std::fmt;

use axum::body::Bytes;
use axum::extract::{FromRequest, Request};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use haltgate_decision::params::PARAMS_BYTES_MAX;
use haltgate_protocol::{Code, RpcError, ValidationError};
use serde::de::{self, DeserializeOwned, Deserializer as _, Visitor};
use serde_json::value::RawValue;

use crate::extract::duplicate_keys;
use crate::problem_details::Problem;

/// The size limit of a request body. It is several times the limit for the arguments of a call,
/// so that the error for oversized arguments can state their size.
pub const BODY_BYTES_MAX: usize = 8 << 20;

/// Extracts a body that must be a JSON object, and reports errors as problem details.
#[derive(Debug)]
pub struct Body<T>(pub T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Body<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, state: &S) -> Result<Self, Problem> {
        let bytes = read_body(request, state).await?;
        // Serde would otherwise accept an array and assign its items to the struct's fields by
        // position.
        if bytes.trim_ascii_start().first().is_some_and(|byte| *byte != b'{') {
            return Err(ValidationError::new("body", "must be a JSON object").into());
        }
        // An empty body is equivalent to an empty object.
        let text = if bytes.is_empty() { b"{}" } else { &*bytes };
        duplicate_keys::check(text)?;
        let parsed = serde_json::from_slice(text).map(Self);
        parsed.map_err(|error| ValidationError::new("body", error.to_string()).into())
    }
}

/// Extracts the members of a JSON object without interpreting their values, so that one invalid
/// value does not fail the request. Invalid UTF-8 is replaced, and a bare `NaN` or `Infinity` is
/// read as a string.
#[derive(Debug)]
pub struct LenientBody(pub BTreeMap<String, Box<RawValue>>);

impl<S: Send + Sync> FromRequest<S> for LenientBody {
    type Rejection = Problem;

    async fn from_request(request: Request, state: &S) -> Result<Self, Problem> {
        let bytes = read_body(request, state).await?;
        let text = quote_non_finite_numbers(&String::from_utf8_lossy(&bytes));
        duplicate_keys::check(text.as_bytes())?;
        let parsed = serde_json::from_str(&text).map(Self);
        parsed.map_err(|error| ValidationError::new("body", error.to_string()).into())
    }
}

/// Encloses each bare `NaN`, `Infinity` and `-Infinity` in quotation marks. They are not valid JSON,
/// but Python's `json.dumps` writes them by default.
pub fn quote_non_finite_numbers(text: &str) -> String {
    let mut result = String::with_capacity(text.len());
    let (mut in_string, mut is_escaped) = (false, false);
    let mut chars = text.chars();
    loop {
        let split = |word| Some((word, chars.as_str().strip_prefix(word)?));
        if !in_string && let Some((word, rest)) = ["NaN", "Infinity", "-Infinity"].into_iter().find_map(split)
        {
            result.extend(["\"", word, "\""]);
            chars = rest.chars();
            continue;
        }
        let Some(next) = chars.next() else { return result };
        in_string ^= next == '"' && !is_escaped;
        is_escaped = next == '\\' && !is_escaped;
        result.push(next);
    }
}

/// Decodes a JSON string, or returns `None` for any other value. An unpaired surrogate is replaced,
/// because clients produce one when they truncate text in the middle of a character.
pub fn lossy_string(raw: &RawValue) -> Option<String> {
    struct LossyVisitor;

    impl Visitor<'_> for LossyVisitor {
        type Value = String;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a string")
        }

        fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<String, E> {
            Ok(String::from_utf8_lossy(bytes).into_owned())
        }
    }

    let mut deserializer = serde_json::Deserializer::from_str(raw.get());
    deserializer.deserialize_bytes(LossyVisitor).ok()
}

async fn read_body<S: Send + Sync>(request: Request, state: &S) -> Result<Bytes, RpcError> {
    let length = request.headers().get(header::CONTENT_LENGTH);
    let length = length.and_then(|length| length.to_str().ok()?.parse().ok());
    let body = Bytes::from_request(request, state).await;
    body.map_err(|rejection| match rejection.status() {
        StatusCode::PAYLOAD_TOO_LARGE => too_large(length),
        _ => RpcError::new(Code::InvalidRequest, rejection.body_text()),
    })
}

/// Returns the error for a body that exceeds the limit. `length` is its declared length, if any.
fn too_large(length: Option<u64>) -> RpcError {
    let size = length.map_or_else(|| "too large".to_owned(), |bytes| format!("{bytes} bytes long"));
    let reason = format!(
        "the request is {size}; the limit is {PARAMS_BYTES_MAX} bytes (1 MiB) for the arguments of a call and \
         {BODY_BYTES_MAX} bytes for the whole request"
    );
    RpcError::new(Code::MessageTooLarge, reason)
}

/// Middleware that rejects unsupported content and transfer encodings.
///
/// It also closes the connection after a chunked request, to prevent request smuggling: a proxy in
/// front of this node might have framed the request by a conflicting `Content-Length`.
pub async fn check_encoding(request: Request, next: Next) -> Response {
    let headers = request.headers();
    let is_chunked = headers.contains_key(header::TRANSFER_ENCODING);
    let has_unsupported_encoding = has_other_value(headers, &header::TRANSFER_ENCODING, "chunked")
        || has_other_value(headers, &header::CONTENT_ENCODING, "identity");
    let mut response = match has_unsupported_encoding {
        true => {
            Problem::from(ValidationError::new("body", "must not be compressed or encoded")).into_response()
        }
        false => next.run(request).await,
    };
    if is_chunked {
        let headers = response.headers_mut();
        headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// Returns whether the header `name` has any value other than `expected`, ignoring case.
fn has_other_value(headers: &HeaderMap, name: &HeaderName, expected: &str) -> bool {
    let mut values = headers.get_all(name).iter();
    !values.all(|value| value.as_bytes().eq_ignore_ascii_case(expected.as_bytes()))
}

/// Parses a JSON object.
///
/// # Errors
/// Fails if the text is not an object with the fields of `T`, or if it repeats a key.
pub fn parse_object<T: DeserializeOwned>(json: &str) -> Result<T, ValidationError> {
    // Serde would otherwise accept an array and assign its items to the fields by position.
    if !json.trim_start().starts_with('{') {
        return Err(ValidationError::new("body", "must be a JSON object"));
    }
    duplicate_keys::check(json.as_bytes())?;
    serde_json::from_str(json).map_err(|error| ValidationError::new("body", error.to_string()))
}
