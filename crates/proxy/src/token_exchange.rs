//! Serves the JWT bearer grant (RFC 7523), with which the Anthropic SDK exchanges a workload's token.
//!
//! The response contains the same token, so there is nothing to store. The SDK repeats the exchange
//! with the current contents of its token file before that token expires.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use haltgate_model_api::Family;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, StatusCode};
use serde_json::{Value, json};

use crate::config::{Secret, Upstream};
use crate::failure::Failure;
use crate::http::inbound::Caller;
use crate::http::reply::Reply;
use crate::http::target;
use crate::http::workload_token::Claims;
use crate::state::State;

const PATH: &str = "/v1/oauth/token";
const GRANT_TYPE: &str = "urn:ietf:params:oauth:grant-type:jwt-bearer";
/// The size limit of a request. It fits the largest token that a node accepts.
const BODY_BYTES_MAX: usize = 20 << 10;
/// The time in which a client, which is not yet authenticated, must send its request.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns whether a request is an exchange. At a pass-through upstream, the exchange is meant for
/// the provider.
pub fn matches(upstreams: &[Upstream], head: &Parts) -> bool {
    let path = head.uri.path();
    head.method == Method::POST
        && path.ends_with(PATH)
        && target::select_upstream(upstreams, path, Family::Anthropic)
            .is_ok_and(|(index, rest)| rest == PATH && upstreams.get(index).is_some_and(Upstream::is_managed))
}

/// Responds to an exchange in the format of RFC 6749, section 5.
pub async fn serve(state: &State, head: &Parts, body: Incoming, reply: &mut Reply) {
    let response = exchange(state, head, body).await.unwrap_or_else(|failure| {
        tracing::info!(code = failure.code, "a token exchange was refused");
        reply.status = failure.status;
        let error = match failure.status {
            StatusCode::BAD_REQUEST => failure.code.as_str(),
            _ if failure.retry_after.is_some() => "temporarily_unavailable",
            _ => "invalid_grant",
        };
        json!({ "error": error, "error_description": failure.message })
    });
    for (name, value) in [(CONTENT_TYPE, "application/json"), (CACHE_CONTROL, "no-store")] {
        reply.headers.insert(name, HeaderValue::from_static(value));
    }
    reply.finish(response.to_string().into());
}

async fn exchange(state: &State, head: &Parts, body: Incoming) -> Result<Value, Failure> {
    let Ok(Some(fields)) = tokio::time::timeout(BODY_TIMEOUT, read_fields(body)).await else {
        return Err(Failure::invalid_request("its body is incomplete or too large"));
    };
    let field = |name: &str| fields.get(name).and_then(Value::as_str).unwrap_or_default();
    if field("grant_type") != GRANT_TYPE {
        let message = format!("The Haltgate proxy supports only the grant type {GRANT_TYPE}.");
        return Err(Failure::new(
            StatusCode::BAD_REQUEST,
            "unsupported_grant_type",
            message,
        ));
    }
    let token = field("assertion").trim();
    let claims = Claims::read(token).ok_or_else(|| Failure::invalid_request("`assertion` must be a JWT"))?;
    let caller = Caller {
        api_key: Some(Secret::new(token)),
        claims: Some(claims.clone()),
        address: head.extensions.get::<IpAddr>().copied(),
        ..Caller::default()
    };
    state.sessions.authenticate(&caller).await?;
    let seconds = claims.time_left(state.config.has_certificate)?.as_secs();
    Ok(json!({ "access_token": token, "token_type": "Bearer", "expires_in": seconds }))
}

/// Reads a JSON object or a form.
async fn read_fields(mut body: Incoming) -> Option<HashMap<String, Value>> {
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        bytes.extend_from_slice(&frame.ok()?.into_data().unwrap_or_default());
        if bytes.len() > BODY_BYTES_MAX {
            return None;
        }
    }
    Some(serde_json::from_slice(&bytes).unwrap_or_else(|_| {
        let pairs = form_urlencoded::parse(&bytes).into_owned();
        pairs.map(|(name, value)| (name, Value::String(value))).collect()
    }))
}
