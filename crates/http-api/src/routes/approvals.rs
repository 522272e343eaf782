//! Reads the state of an approval request, optionally waiting for a decision.
//!
//! An approval request asks a human to decide whether one tool call may run. If the approver edits
//! the call's arguments, the edited call is the *successor*.

use axum::Json;
use axum::extract::Path;
use futures::StreamExt as _;
use haltgate_protocol::proto::shackle::v1 as proto;
use haltgate_protocol::{Code, RpcError};
use serde::Serialize;
use serde_json::value::RawValue;
use tokio::time::{Instant, timeout_at};
use utoipa::ToSchema;

use crate::extract::{Query, Wait};
use crate::json_types::{Uint64String, non_empty, time};
use crate::problem_details::{Problem, ProblemDetails};
use crate::rpc_client::{Caller, CallerClient};

/// The state of an approval request.
#[derive(Debug, Serialize, ToSchema)]
pub struct Approval {
    /// The ID of the approval request.
    id: String,
    /// `pending`, `deferred` or `escalated`: keep waiting. `approved`: retry the call. `modified`:
    /// submit the successor. `rejected`, `consumed`, `expired` or `cancelled`: the request is
    /// closed.
    status: Option<&'static str>,
    /// The time at which the approval request expires.
    #[schema(format = DateTime)]
    expires_at: Option<String>,
    successor: Option<Successor>,
    /// The approver's note.
    note: Option<String>,
}

/// The replacement call that an approver created by editing the arguments. Submit it with its
/// `nonce`.
#[derive(Debug, Serialize, ToSchema)]
pub struct Successor {
    /// The edited arguments.
    #[schema(value_type = Object)]
    params: Box<RawValue>,
    /// The JSON Pointers of the secret values in `params`. Do not show these values to a model.
    secret_params: Vec<String>,
    nonce: Uint64String,
    call: Uint64String,
    /// The `Idempotency-Key` to submit the call with. If it is null, use a new key.
    request_id: Option<String>,
    /// The approver's note.
    note: Option<String>,
}

impl Successor {
    /// Converts the protobuf message. Returns `None` after the successor has run, because its
    /// complete arguments are then deleted.
    pub fn from_proto(successor: proto::Successor, note: String) -> Option<Self> {
        let params = String::from_utf8(successor.params_json).ok()?;
        Some(Self {
            params: RawValue::from_string(params).ok()?,
            secret_params: successor.secret_params,
            nonce: Uint64String(successor.nonce),
            call: Uint64String(successor.call_number),
            request_id: non_empty(successor.request_id),
            note: non_empty(note),
        })
    }
}

/// Get an approval request
///
/// Returns the state of one of the agent's approval requests. Use `wait` to wait for a decision.
#[utoipa::path(
    get, path = "/v1/approvals/{approval}", params(("approval" = String, Path), Wait),
    responses((status = OK, body = Approval), (status = "default", body = ProblemDetails, content_type = "application/problem+json"))
)]
pub async fn get_approval(
    Path(approval): Path<String>,
    client: CallerClient,
    Query(wait): Query<Wait>,
) -> Result<Json<Approval>, Problem> {
    let deadline = Instant::now() + wait.duration()?;
    let state = match timeout_at(deadline, wait_for_decision(&client, "", &approval)).await {
        Ok(decided) => decided?,
        Err(_elapsed) => current_state(&client, "", &approval).await?,
    };
    Ok(Json(Approval {
        status: status_name(state.status()),
        id: state.approval_id,
        expires_at: time(state.expires_at_ns),
        successor: state
            .successor
            .and_then(|successor| Successor::from_proto(successor, state.note.clone())),
        note: non_empty(state.note),
    }))
}

/// Waits until the approval request is decided or closed, and returns its last state. The caller
/// must apply a timeout. `session` is the ID of the request's session, or empty if it is not known.
pub async fn wait_for_decision(
    client: &impl Caller,
    session: &str,
    approval: &str,
) -> Result<proto::WaitApprovalResponse, RpcError> {
    let mut states = watch(client, session, approval).await?;
    let mut last = None;
    while let Some(state) = states.next().await {
        last = Some(state.map_err(|status| RpcError::from_status(&status))?);
    }
    last.ok_or_else(stream_closed)
}

/// Returns the current state of an approval request.
pub async fn current_state(
    client: &impl Caller,
    session: &str,
    approval: &str,
) -> Result<proto::WaitApprovalResponse, RpcError> {
    let mut states = watch(client, session, approval).await?;
    let state = states.next().await.ok_or_else(stream_closed)?;
    state.map_err(|status| RpcError::from_status(&status))
}

/// Subscribes to the states of an approval request. The stream ends once the request is decided or
/// closed.
async fn watch(
    client: &impl Caller,
    session: &str,
    approval: &str,
) -> Result<tonic::Streaming<proto::WaitApprovalResponse>, RpcError> {
    let request = proto::WaitApprovalRequest {
        session_id: session.to_owned(),
        approval_id: approval.to_owned(),
    };
    client.subscribe(request).await
}

fn stream_closed() -> RpcError {
    let message = "this node is shutting down; retry on another node";
    RpcError::new(Code::DaemonUnavailable, message)
}

/// Returns the lowercase name of an approval status, as the CLI prints it, or `None` if it is
/// unspecified.
pub fn status_name(status: proto::ApprovalStatus) -> Option<&'static str> {
    Some(match status {
        proto::ApprovalStatus::Unspecified => return None,
        proto::ApprovalStatus::Pending => "pending",
        proto::ApprovalStatus::Deferred => "deferred",
        proto::ApprovalStatus::Escalated => "escalated",
        proto::ApprovalStatus::Approved => "approved",
        proto::ApprovalStatus::Modified => "modified",
        proto::ApprovalStatus::Rejected => "rejected",
        proto::ApprovalStatus::Consumed => "consumed",
        proto::ApprovalStatus::Expired => "expired",
        proto::ApprovalStatus::Cancelled => "cancelled",
    })
}
