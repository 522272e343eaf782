//! Axum extractors for query parameters and JSON bodies.

pub(crate) mod duplicate_keys;
pub(crate) mod json;

use std::time::Duration;

use axum::extract::{self, FromRequestParts};
use axum::http::request::Parts;
use haltgate_protocol::ValidationError;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use utoipa::IntoParams;

use crate::json_types::parse_digits;
use crate::problem_details::Problem;

/// The maximum time for which a request may wait for an approver's decision.
const WAIT_MAX: Duration = Duration::from_secs(300);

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
    pub fn duration(&self) -> Result<Duration, ValidationError> {
        parse_wait(self.wait.as_deref())
    }
}

/// Parses the value of the `wait` query parameter. The result is zero if it is absent.
fn parse_wait(text: Option<&str>) -> Result<Duration, ValidationError> {
    let Some(text) = text else {
        return Ok(Duration::ZERO);
    };
    let (digits, seconds_per_unit) = match (text.strip_suffix('s'), text.strip_suffix('m')) {
        (Some(digits), _) => (digits, 1),
        (None, Some(digits)) => (digits, 60),
        (None, None) => ("", 0),
    };
    parse_digits(digits)
        .map(|count| Duration::from_secs(count.saturating_mul(seconds_per_unit)))
        .filter(|wait| *wait <= WAIT_MAX)
        .ok_or_else(|| ValidationError::new("wait", "must be a duration such as 30s or 5m, and at most 300s"))
}
