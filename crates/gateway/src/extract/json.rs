//! A JSON body, read whole and strictly, or refused.

use axum::body::Bytes;
use axum::extract::{FromRequest, Request};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use serde::de::DeserializeOwned;
use wire::{Code, RpcError, ValidationError};

use crate::problem::Problem;

#[derive(Debug)]
pub struct Body<T>(pub T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Body<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, state: &S) -> Result<Self, Problem> {
        let bytes = Bytes::from_request(request, state).await.map_err(|why| {
            let words = why.body_text();
            match why.into_response().status() {
                StatusCode::PAYLOAD_TOO_LARGE => {
                    RpcError::new(Code::MessageTooLarge, "the body is too large")
                }
                _ => RpcError::new(Code::InvalidRequest, words),
            }
        })?;
        // The types below would take a list for an object, member by member.
        if bytes
            .iter()
            .find(|byte| !byte.is_ascii_whitespace())
            .is_some_and(|first| *first != b'{')
        {
            return Err(ValidationError::new("body", "must be a JSON object").into());
        }
        // No body says as much as an empty object.
        let text = if bytes.is_empty() { b"{}" } else { &*bytes };
        let read = serde_json::from_slice(text);
        read.map(Self)
            .map_err(|error| ValidationError::new("body", error.to_string()).into())
    }
}

/// Refuses a body in a coding that nobody here undoes. One that came in chunks is the last of its connection: a proxy before this
/// node may have gone by a length that stood beside them.
pub async fn framed(request: Request, next: Next) -> Response {
    let headers = request.headers();
    let is_in_chunks = headers.contains_key(header::TRANSFER_ENCODING);
    let mut response = match is_other(headers, &header::TRANSFER_ENCODING, "chunked")
        || is_other(headers, &header::CONTENT_ENCODING, "identity")
    {
        true => Problem(ValidationError::new("body", "must come plain, in no coding").into()).into_response(),
        false => next.run(request).await,
    };
    if is_in_chunks {
        let headers = response.headers_mut();
        headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

fn is_other(headers: &HeaderMap, name: &HeaderName, plain: &str) -> bool {
    let mut values = headers.get_all(name).iter();
    !values.all(|value| value.as_bytes().eq_ignore_ascii_case(plain.as_bytes()))
}
