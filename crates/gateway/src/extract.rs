//! What a request says besides its body: who calls, the id that makes it repeatable, and how long it waits for people.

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

const KEY: &str = "Idempotency-Key";
/// W3C Trace Context.
const TRACEPARENT: &str = "traceparent";
/// Longest that an answer is held back while people decide.
const WAIT_MAX: Duration = Duration::from_secs(300);

/// Who made a request, and what traces it: an RPC is asked with both.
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
    /// An RPC's request, by whoever made this one.
    pub(crate) fn request<M>(&self, message: M) -> tonic::Request<M> {
        let mut request = tonic::Request::new(message);
        self.extensions.clone_into(request.extensions_mut());
        let traced = self.headers.get(TRACEPARENT).map(HeaderValue::to_str);
        if let Some(traced) = traced.and_then(|text| text.ok()?.parse().ok()) {
            request.metadata_mut().insert(TRACEPARENT, traced);
        }
        request
    }

    /// The id by which it may be sent again; empty where there is none.
    pub(crate) fn request_id(&self) -> Result<String, RpcError> {
        let Some(value) = self.headers.get(KEY) else {
            return Ok(String::new());
        };
        // The draft of the header has it in quotes; many clients send it bare.
        let text = value.to_str().unwrap_or_default();
        let bare = text.strip_prefix('"').and_then(|text| text.strip_suffix('"'));
        let id = RequestId::parse(bare.unwrap_or(text));
        id.map(|id| id.as_str().to_owned())
            .map_err(|error| ValidationError::new(KEY, format!("must be {}", error.rule)).into())
    }

    /// The same where sending twice could do something twice.
    pub(crate) fn needed_id(&self) -> Result<String, RpcError> {
        match self.request_id()? {
            id if id.is_empty() => {
                let why =
                    "is needed here: a new id for each call, and the same one where the call is sent again";
                Err(ValidationError::new(KEY, why).into())
            }
            id => Ok(id),
        }
    }
}

/// What an address says after its `?`.
#[derive(Debug)]
pub struct Query<T>(pub T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for Query<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        match extract::Query::from_request_parts(parts, state).await {
            Ok(extract::Query(read)) => Ok(Self(read)),
            Err(why) => Err(ValidationError::new("query", why.body_text()).into()),
        }
    }
}

/// How long the answer may be held back.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct Wait {
    /// Holds the answer back while people decide: `30s`, `5m`; 300 s at most.
    #[param(value_type = Option<String>, pattern = r"^(([0-9]{1,2}|[12][0-9]{2}|300)s|[0-5]m)$", example = "30s")]
    wait: Option<String>,
}

impl Wait {
    pub(crate) fn of(wait: Option<String>) -> Self {
        Self { wait }
    }

    pub(crate) fn long(&self) -> Result<Duration, RpcError> {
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
                ValidationError::new("wait", "must be a time such as 30s or 5m, 300 s at most").into()
            })
    }
}
