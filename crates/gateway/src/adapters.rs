//! Paths that speak the words of others: a client that knows nothing of Haltgate asks here.
//!
//! Each mapper is two pure functions, a request read and an answer written. What is between them is the same for all.

mod authzen;
mod claude_code;
mod litellm;

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderName, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use decision::Digest;
use futures::FutureExt as _;
use time::OffsetDateTime;
use wire::proto::shackle::v1 as proto;
use wire::{Code, RpcError};

use crate::extract::RequestMeta;
use crate::routes::calls::{self, Decision};
use crate::routes::sessions;
use crate::rpc_client::RpcClient;

/// A client runs the tool where its hook fails. Whatever fails here, a denial leaves.
const HOOK: &str = "/v1/hooks/claude-code";
/// Says where AuthZEN's paths are.
pub const AUTHZEN: &str = "/.well-known/authzen-configuration";
/// Letters of a digest that name a request: 160 bits.
const NAME: usize = 40;

pub fn routes() -> Router<RpcClient> {
    Router::new()
        .route(HOOK, post(claude_code::hook))
        .route("/beta/litellm_basic_guardrail_api", post(litellm::judge))
        .route("/access/v1/evaluation", post(authzen::evaluation))
        .route("/access/v1/evaluations", post(authzen::evaluations))
        .route(AUTHZEN, get(authzen::configuration))
}

/// Around everything else, authentication too: a failure of the hook's path leaves as a denial, and an answer of AuthZEN has its
/// request's name.
pub async fn fail_closed(request: Request, next: Next) -> Response {
    let path = request.uri().path();
    if path.starts_with("/access/") {
        let name = request.headers().get(authzen::REQUEST_ID).cloned();
        let mut response = next.run(request).await;
        response
            .headers_mut()
            .extend(name.map(|name| (HeaderName::from_static(authzen::REQUEST_ID), name)));
        return response;
    }
    // A browser that looks at it judges nothing.
    if path != HOOK || request.method() != Method::POST {
        return next.run(request).await;
    }
    match AssertUnwindSafe(next.run(request)).catch_unwind().await {
        Ok(response) if response.status() == StatusCode::OK => response,
        Ok(response) => claude_code::refused(response).await.into_response(),
        Err(_panic) => claude_code::refused(StatusCode::INTERNAL_SERVER_ERROR.into_response())
            .await
            .into_response(),
    }
}

/// Whose calls belong together.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Run {
    Named(String),
    /// The client tells none apart: one session a day, in which equal calls are no loop.
    OfMany(&'static str),
}

/// What a client wants to run.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ToolCall {
    run: Run,
    /// Left out by most: the key says who asks.
    agent: String,
    framework: &'static str,
    request_id: String,
    tool: String,
    params: Vec<u8>,
}

/// Has a call decided, and counted.
async fn ask(
    cluster: &RpcClient,
    asked: &RequestMeta,
    wait: Duration,
    question: ToolCall,
) -> Result<Decision, RpcError> {
    let mapper = question.framework;
    let answer = decide(cluster, asked, wait, question).await;
    let verdict = answer.as_ref().map_or("none", |answer| answer.verdict);
    cluster.counts.mapped(mapper, verdict);
    answer
}

/// Asks as `POST /v1/calls` does. An approval of the same arguments is followed: these clients cannot repeat a call's id.
async fn decide(
    cluster: &RpcClient,
    asked: &RequestMeta,
    wait: Duration,
    question: ToolCall,
) -> Result<Decision, RpcError> {
    let shared_session = matches!(question.run, Run::OfMany(_));
    let session_key = match question.run {
        Run::Named(name) => name,
        Run::OfMany(prefix) => format!("{prefix}:{}", OffsetDateTime::now_utc().date()),
    };
    let run = sessions::Run {
        agent: question.agent,
        session_key,
        shared_session,
        framework: question.framework.to_owned(),
        ..sessions::Run::default()
    };
    let request = proto::PreExecRequest {
        session_id: sessions::find(cluster, asked, run).await?,
        request_id: question.request_id,
        tool_name: question.tool,
        params_json: question.params,
        follow_approval: true,
        ..proto::PreExecRequest::default()
    };
    calls::decide(cluster, asked, wait, request).await
}

/// Why a run was stopped, if it was. Whoever answers several calls at once asks this last: the first was allowed a while ago.
async fn stopped(
    cluster: &RpcClient,
    asked: &RequestMeta,
    session: &str,
) -> Result<Option<String>, RpcError> {
    let look = proto::PreExecRequest {
        session_id: session.to_owned(),
        request_id: named("look", &[session]),
        tool_name: "haltgate.look".to_owned(),
        params_json: b"{}".to_vec(),
        dry_run: true,
        ..proto::PreExecRequest::default()
    };
    let reason = cluster.ask(asked, look).await?.reason;
    let is_stop = |stop| {
        reason
            .strip_prefix("dry_run:")
            .is_some_and(|why| why.starts_with(stop))
    };
    Ok(["run_halted", "session_terminated"].into_iter().any(is_stop).then(|| {
        format!("Haltgate stopped this run meanwhile ({reason}), so none of its calls runs. Do not repeat them; tell the user.")
    }))
}

/// How an allowed call ended, for clients that never say.
#[derive(Debug, Clone, Copy)]
enum End {
    /// It costs what was held for it.
    AtItsHold,
    /// Another call of the same answer was refused.
    NotRun,
}

async fn settle(cluster: &RpcClient, asked: &RequestMeta, call: &Decision, end: End) -> Result<(), RpcError> {
    let report = proto::PostExecNotification {
        session_id: call.session.clone(),
        call_request_id: call.request_id.clone(),
        success: matches!(end, End::AtItsHold),
        actual_cost_nanos: matches!(end, End::NotRun).then_some(0),
        ..proto::PostExecNotification::default()
    };
    cluster.ask(asked, report).await.map(drop)
}

/// What a model reads where nobody could decide.
fn undecided(code: &str, detail: &str) -> String {
    format!(
        "Haltgate could not decide this call, so it does not run: {detail} ({code}). Do not try another way to the same effect; \
         tell the user."
    )
}

/// What an answer says to a model; none where the call may run.
fn refusal(answer: &Decision) -> Option<String> {
    match (answer.verdict, &answer.model_message) {
        ("ALLOW", _) => None,
        (_, Some(message)) => Some(message.clone()),
        (_, None) => Some(undecided(Code::Internal.as_str(), "the answer says nothing")),
    }
}

/// The name of a request, from names of the client's own that may be of any length.
fn named(prefix: &str, parts: &[&str]) -> String {
    let digest = Digest::sha256(parts.join("\0").as_bytes()).to_string();
    format!("{prefix}:{}", digest.get(..NAME).unwrap_or(&digest))
}
