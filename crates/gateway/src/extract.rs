//! Axum extractors for the caller's identity, the idempotency key and query parameters.

pub(crate) mod json;

use std::convert::Infallible;
use std::time::Duration;

use axum::extract::{self, FromRequestParts};
use axum::http::request::Parts;
use axum::http::{Extensions, HeaderMap, HeaderValue};
use decision::RequestId;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use utoipa::IntoParams;
use wire::{RpcError, ValidationError};

use crate::problem::Problem;

const IDEMPOTENCY_KEY: &str = "Idempotency-Key";
/// The W3C Trace Context header.
const TRACEPARENT: &str = "traceparent";
/// The maximum time for which a request may wait for an approver's decision.
const WAIT_MAX: Duration = Duration::from_secs(300);

/// The extensions and headers of an HTTP request. They carry the caller's identity and the trace
/// context to each RPC.
#[derive(Debug)]
pub struct RequestMeta {
    extensions: Extensions,
    headers: HeaderMap,
}

impl<S: Sync> FromRequestParts<S> for RequestMeta {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(Self {
            extensions: parts.extensions.clone(),
            headers: parts.headers.clone(),
        })
    }
}

impl RequestMeta {
    /// Builds a gRPC request on behalf of the HTTP caller.
    pub(crate) fn request<M>(&self, message: M) -> tonic::Request<M> {
        let mut request = tonic::Request::new(message);
        self.extensions.clone_into(request.extensions_mut());
        let trace_parent = self.headers.get(TRACEPARENT).map(HeaderValue::to_str);
        if let Some(trace_parent) = trace_parent.and_then(|text| text.ok()?.parse().ok()) {
            request.metadata_mut().insert(TRACEPARENT, trace_parent);
        }
        request
    }

    /// Returns the idempotency key, or an empty string if the header is absent.
    pub(crate) fn request_id(&self) -> Result<String, RpcError> {
        let Some(value) = self.headers.get(IDEMPOTENCY_KEY) else {
            return Ok(String::new());
        };
        // The IETF draft specifies a quoted string, but many clients omit the quotes.
        let text = value.to_str().unwrap_or_default();
        let bare = text.strip_prefix('"').and_then(|text| text.strip_suffix('"'));
        let id = RequestId::parse(bare.unwrap_or(text));
        id.map(|id| id.as_str().to_owned())
            .map_err(|error| ValidationError::new(IDEMPOTENCY_KEY, format!("must be {}", error.rule)).into())
    }

    /// Returns the idempotency key for an operation that is not safe to retry without one.
    pub(crate) fn required_request_id(&self) -> Result<String, RpcError> {
        match self.request_id()? {
            id if id.is_empty() => {
                let message =
                    "is required: use a new key for each request, and the same key when you retry it";
                Err(ValidationError::new(IDEMPOTENCY_KEY, message).into())
            }
            id => Ok(id),
        }
    }
}

/// Extracts query parameters, and reports invalid ones as problem details.
#[derive(Debug)]
pub struct Query<T>(pub T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for Query<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        match extract::Query::from_request_parts(parts, state).await {
            Ok(extract::Query(query)) => Ok(Self(query)),
            Err(rejection) => Err(ValidationError::new("query", rejection.body_text()).into()),
        }
    }
}

/// The `wait` query parameter, which enables long polling.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct Wait {
    /// How long to wait for an approver's decision before responding, such as `30s` or `5m`. The
    /// maximum is 300 seconds.
    #[param(value_type = Option<String>, pattern = r"^(([0-9]{1,2}|[12][0-9]{2}|300)s|[0-5]m)$", example = "30s")]
    wait: Option<String>,
}

impl Wait {
    pub(crate) fn new(wait: Option<String>) -> Self {
        Self { wait }
    }

    /// Parses the parameter. The result is zero if it is absent.
    pub(crate) fn duration(&self) -> Result<Duration, RpcError> {
        let Some(text) = &self.wait else {
            return Ok(Duration::ZERO);
        };
        let (digits, unit) = match (text.strip_suffix('s'), text.strip_suffix('m')) {
            (Some(digits), _) => (digits, 1),
            (None, Some(digits)) => (digits, 60),
            (None, None) => ("", 0),
        };
        let seconds: Option<u64> = digits
            .parse()
            .ok()
            .filter(|_| digits.bytes().all(|byte| byte.is_ascii_digit()));
        seconds
            .map(|seconds| Duration::from_secs(seconds.saturating_mul(unit)))
            .filter(|wait| *wait <= WAIT_MAX)
            .ok_or_else(|| {
                ValidationError::new("wait", "must be a duration such as 30s or 5m, and at most 300s").into()
            })
    }
}
