//! Adapters for third-party protocols: Claude Code hooks, LiteLLM guardrails and AuthZEN.
//!
//! An adapter lets a client use Haltgate without knowing its API. Each one converts the client's
//! request into a [`ToolCall`] and converts the verdict into the client's response format. This
//! module contains the steps in between, which all adapters share.
//!
//! The verdict comes from the PreExec RPC.
//!
//! A client that cannot tell runs apart uses one shared session per day, because a session stores
//! its nonces until it ends. These sessions have the same key, so a stop also applies to the next
//! one. A session per request would cost two more Raft commands and exhaust the agent's session
//! limit.

mod authzen;
mod claude_code;
pub mod hook;
mod litellm;

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderName, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use futures::FutureExt as _;
use haltgate_decision::{Digest, Reason};
use haltgate_session::{Attempt, Step};
use haltgate_wire::proto::shackle::v1 as proto;
use haltgate_wire::{Code, RpcError};
use tokio::runtime::Handle;

use crate::routes::calls::{self, Decision};
use crate::routes::sessions;
use crate::rpc_client::{CallerClient, RpcClient};

/// The start of the paths for hooks. Claude Code runs the tool if its hook fails, so every error on
/// these paths must become a denial. This includes the error for a misspelled path.
const HOOKS_PREFIX: &str = "/v1/hook";
/// The path of the Claude Code hook.
const HOOK_PATH: &str = "/v1/hooks/claude-code";
/// The path of the AuthZEN discovery document.
pub const AUTHZEN_DISCOVERY_PATH: &str = "/.well-known/authzen-configuration";
/// The number of hexadecimal digits in a derived ID (160 bits).
const ID_DIGITS: usize = 40;
const REPLAYED_MESSAGE: &str = "Haltgate has already allowed a call with this ID, so the tool may already have run. \
    Check whether it did before you make a new call.";

pub fn routes() -> Router<RpcClient> {
    Router::new()
        .route(HOOK_PATH, post(claude_code::hook))
        .route("/beta/litellm_basic_guardrail_api", post(litellm::guardrail))
        .route("/access/v1/evaluation", post(authzen::evaluation))
        .route("/access/v1/evaluations", post(authzen::evaluations))
        .route(AUTHZEN_DISCOVERY_PATH, get(authzen::configuration))
}

/// Middleware that converts any error or panic on the Claude Code hook path into a denial. It also
/// echoes `X-Request-ID` in AuthZEN responses.
///
/// It must be the outermost layer, so that it also covers authentication failures.
pub async fn fail_closed(request: Request, next: Next) -> Response {
    let path = request.uri().path();
    if path.starts_with("/access/") {
        let id = request.headers().get(authzen::REQUEST_ID).cloned();
        let mut response = next.run(request).await;
        response
            .headers_mut()
            .extend(id.map(|id| (HeaderName::from_static(authzen::REQUEST_ID), id)));
        return response;
    }
    // Only a POST can be a tool call. Other methods receive ordinary errors.
    if !path.contains(HOOKS_PREFIX) || request.method() != Method::POST {
        return next.run(request).await;
    }
    let error = match AssertUnwindSafe(next.run(request)).catch_unwind().await {
        Ok(response) if response.status() == StatusCode::OK => return response,
        Ok(response) => response,
        Err(_panic) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    };
    claude_code::deny_on_error(error).await.into_response()
}

/// Selects the session for a call.
#[derive(Debug, Clone, PartialEq, Eq)]
enum SessionChoice {
    /// The client identifies its run, and each run has its own session.
    PerRun(String),
    /// The client does not identify runs. All calls with this prefix form one run with a fixed
    /// session key, so a stop stays in effect. Its session is replaced every UTC day, and is a shared
    /// session if a guard or the API key permits that.
    Shared(&'static str),
}

impl SessionChoice {
    fn into_run(self, agent: String, framework: &str) -> sessions::Run {
        let shared_session = matches!(self, Self::Shared(_));
        let session_key = match self {
            Self::PerRun(name) => name,
            Self::Shared(prefix) => format!("{prefix}:shared"),
        };
        sessions::Run {
            agent,
            session_key,
            shared_session,
            renew_daily: shared_session,
            framework: framework.to_owned(),
            ..sessions::Run::default()
        }
    }
}

/// A tool call in a form that is independent of the client's protocol.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ToolCall {
    session: SessionChoice,
    /// The agent ID. It is usually empty, because the API key identifies the agent.
    agent: String,
    /// The model that requested the call, or an empty string.
    model: String,
    framework: &'static str,
    request_id: String,
    tool: String,
    params: Vec<u8>,
}

/// Decides a call and records the verdict in the adapter metrics.
async fn decide_and_count(
    client: &CallerClient,
    wait: Duration,
    tool_call: ToolCall,
) -> Result<Decision, RpcError> {
    let adapter = tool_call.framework;
    let response = decide(client, wait, tool_call).await;
    count_verdict(client, adapter, &response);
    response
}

fn count_verdict(client: &CallerClient, adapter: &str, response: &Result<Decision, RpcError>) {
    let verdict = response.as_ref().map_or("none", |response| response.verdict);
    client.node.metrics.record_verdict(adapter, verdict);
}

/// Decides a call in the same way as `POST /v1/calls`, waiting up to `wait` for an approver.
///
/// These clients cannot retry a call with its original request ID. The request therefore sets
/// `follow_approval`, which lets it use an approval for the same tool and arguments.
async fn decide(client: &CallerClient, wait: Duration, tool_call: ToolCall) -> Result<Decision, RpcError> {
    let (run, request) = prepare(client, tool_call).await?;
    if !run.shared_session {
        return calls::decide(client, wait, request).await;
    }
    let decision = calls::decide(client, wait, request.clone()).await?;
    if decision.reason != Reason::SessionTerminated.code() {
        return Ok(decision);
    }
    // Another request may have renewed the session since it was looked up.
    let session_id = sessions::find_or_open(client, run).await?;
    if session_id == request.session_id {
        return Ok(decision);
    }
    calls::decide(
        client,
        wait,
        proto::PreExecRequest {
            session_id,
            ..request
        },
    )
    .await
}

/// Finds or opens the session of a call, and returns its run and the PreExec request.
async fn prepare(
    client: &CallerClient,
    tool_call: ToolCall,
) -> Result<(sessions::Run, proto::PreExecRequest), RpcError> {
    let run = tool_call.session.into_run(tool_call.agent, tool_call.framework);
    let request = proto::PreExecRequest {
        session_id: sessions::find_or_open(client, run.clone()).await?,
        request_id: tool_call.request_id,
        tool_name: tool_call.tool,
        params_json: tool_call.params,
        follow_approval: true,
        model: tool_call.model,
        ..proto::PreExecRequest::default()
    };
    Ok((run, request))
}

/// Returns whether deciding a call now would use up an approval. It only makes a dry run.
async fn would_use_approval(client: &CallerClient, tool_call: ToolCall) -> Result<bool, RpcError> {
    let (_, mut request) = prepare(client, tool_call).await?;
    request.dry_run = true;
    let reason = client.call(request).await?.reason;
    let matches = |approved: &Reason| reason.strip_prefix("dry_run:") == Some(&*approved.code());
    Ok([Reason::Approved, Reason::ModifiedSuccessor].iter().any(matches))
}

/// Repeats the request of an allowed call, and returns the denial if the call may no longer start.
///
/// An adapter that responds to several calls at once checks this last, because a call may have been
/// stopped while the later ones were being decided.
async fn recheck(client: &CallerClient, allowed: &Attempt) -> Result<Option<Decision>, RpcError> {
    let decision = calls::decide(client, Duration::ZERO, allowed.request().clone()).await?;
    // These requests have no attempt token, so a valid ALLOW is marked as replayed.
    Ok((decision.verdict != "ALLOW").then_some(decision))
}

/// Reports that allowed calls will not start, which frees their holds. If a report fails, the hold
/// expires.
fn withdraw_in_background<'a>(client: &CallerClient, calls: impl Iterator<Item = &'a Attempt>) {
    let reports: Vec<_> = calls
        .map(|call| call.report(proto::Execution::NotStarted))
        .collect();
    if !reports.is_empty()
        && let Ok(runtime) = Handle::try_current()
    {
        let client = client.clone();
        runtime.spawn(async move {
            for report in reports {
                let _ = client.call(report).await;
            }
        });
    }
}

/// Returns the message for the model when an error prevented a verdict.
pub fn error_message(code: &str, detail: &str) -> String {
    // A call that is only too large is not forbidden, so the model may try smaller ones.
    if code == Code::MessageTooLarge.as_str() {
        return format!(
            "Haltgate could not check this call, so it was not run: {detail} ({code}). You can retry with smaller arguments."
        );
    }
    format!(
        "Haltgate could not decide this call, so it was not run: {detail} ({code}). Do not try to achieve the same result in \
         another way. Tell the user what happened."
    )
}

/// Returns the message for the model, or `None` if the call may run.
///
/// Coding agents and LiteLLM run the tool on every positive answer, so a replayed ALLOW is a
/// denial.
pub fn denial_message(response: &Decision) -> Option<String> {
    // Every DENY and HITL has a message, so the default applies only to a replayed ALLOW.
    let message = response.model_message.as_deref().unwrap_or(REPLAYED_MESSAGE);
    (response.step != Step::Run).then(|| message.to_owned())
}

/// Derives a fixed-length ID by hashing client-supplied strings, which can have any length.
fn derive_id(prefix: &str, parts: &[&str]) -> String {
    let digest = Digest::sha256(parts.join("\0").as_bytes()).to_string();
    format!("{prefix}:{}", digest.get(..ID_DIGITS).unwrap_or(&digest))
}
