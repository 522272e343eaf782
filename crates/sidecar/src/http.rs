//! The HTTP server for the SHACKLE reference client.
//!
//! INVARIANT: every request receives status 200 in time, and every failure is a DENY. Older
//! versions of the client run the tool after an error status, a broken connection or a timeout.
//!
//! For the same reason, the sockets have mode 0666 instead of SP/1.0's 0660, and the rest of an
//! oversized request is discarded instead of closing the connection.

use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::response::{IntoResponse as _, Response};
use futures::FutureExt as _;
use haltgate_http_api::parse_object;
use haltgate_protocol::{Code, RpcError, ValidationError};
use http_body_util::BodyExt as _;
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::net::UnixStream;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

use super::Sidecar;
use super::agents::Agent;
use super::calls::{denial, describe};

/// The time in which every request is answered. The client waits for 30 seconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(24);
/// The size limit of a request. A report contains both the parameters and the result of its call.
const BODY_BYTES_MAX: usize = 8 << 20;
/// The size limit of a connection's buffer, and therefore of a request's headers.
const BUFFER_BYTES_MAX: usize = 64 << 10;

/// The body of `POST /hitl_wait`.
#[derive(Deserialize)]
struct Wait {
    hitl_token: String,
}

/// Serves one connection. `agent` is an error if the client was rejected.
pub async fn serve(sidecar: &Arc<Sidecar>, agent: Result<Arc<Agent>, RpcError>, stream: UnixStream) {
    let service = service_fn(|request| respond(Arc::clone(sidecar), agent.clone(), request).boxed());
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .max_buf_size(BUFFER_BYTES_MAX)
        .keep_alive(agent.is_ok());
    let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service));
    tokio::select! {
        biased;
        _ = &mut connection => return,
        () = sidecar.stopped() => connection.as_mut().graceful_shutdown(),
    }
    let _ = connection.await;
}

async fn respond(
    sidecar: Arc<Sidecar>,
    agent: Result<Arc<Agent>, RpcError>,
    request: Request<Incoming>,
) -> Result<Response, !> {
    if request.uri().path() == "/health" {
        return Ok(Json(json!({ "status": "healthy" })).into_response());
    }
    let is_report = request.uri().path() == "/post_exec";
    let routed = AssertUnwindSafe(Box::pin(route(&sidecar, agent, request))).catch_unwind();
    let result = tokio::select! {
        result = timeout(RESPONSE_TIMEOUT, routed) => match result {
            Ok(Ok(result)) => result,
            Ok(Err(_panic)) => Err(RpcError::internal("the sidecar had an internal error")),
            Err(_elapsed) => Err(RpcError::unavailable("the request timed out; retry later")),
        },
        () = sidecar.stopped(), if !is_report => Err(RpcError::unavailable("the sidecar is stopping; retry later")),
    };
    let body = result.unwrap_or_else(|error| match is_report {
        true => json!({ "status": "ERROR", "message": describe(&error) }),
        false => denial(&describe(&error)),
    });
    Ok(Json(body).into_response())
}

async fn route(
    sidecar: &Sidecar,
    agent: Result<Arc<Agent>, RpcError>,
    request: Request<Incoming>,
) -> Result<Value, RpcError> {
    let (request, mut incoming) = request.into_parts();
    let received = match &agent {
        Ok(agent) => read_body(agent, &mut incoming).await,
        Err(error) => Err(error.clone()),
    };
    // The client reads the response only after it has sent the whole request.
    while let Some(Ok(_discarded)) = incoming.frame().await {}
    let (agent, (body, memory)) = (agent?, received?);
    let path = request.uri.path();
    match (request.method.as_str(), path, path.strip_prefix("/hitl_wait/")) {
        ("POST", "/pre_exec", _) => Box::pin(agent.calls.decide(sidecar, parse_object(&body)?, memory)).await,
        ("GET", _, Some(token)) => Box::pin(agent.calls.wait(sidecar, token)).await,
        ("POST", "/hitl_wait", _) => {
            let Wait { hitl_token } = parse_object(&body)?;
            Box::pin(agent.calls.wait(sidecar, &hitl_token)).await
        }
        ("POST", "/post_exec", _) => {
            let outcome = parse_object(&haltgate_http_api::quote_non_finite_numbers(&body))?;
            agent.calls.report(sidecar, outcome).await
        }
        _ => Err(RpcError::new(
            Code::NotFound,
            "unknown method or path; see `haltgate docs sockets`",
        )),
    }
}

async fn read_body(
    agent: &Agent,
    incoming: &mut Incoming,
) -> Result<(String, OwnedSemaphorePermit), RpcError> {
    agent.calls.remove_expired_tokens();
    let (mut body, mut memory) = (Vec::new(), agent.reserve(0)?);
    while let Some(frame) = incoming.frame().await {
        let frame = frame.map_err(|error| ValidationError::new("body", error.to_string()))?;
        let data = frame.into_data().unwrap_or_default();
        if body.len().saturating_add(data.len()) > BODY_BYTES_MAX {
            let reason = format!("the request exceeds the limit of {BODY_BYTES_MAX} bytes; send less data");
            return Err(RpcError::new(Code::MessageTooLarge, reason));
        }
        memory.merge(agent.reserve(data.len())?);
        body.extend_from_slice(&data);
    }
    let text = String::from_utf8(body).map_err(|_| ValidationError::new("body", "must be UTF-8"))?;
    Ok((text, memory))
}
