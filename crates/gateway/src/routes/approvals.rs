//! What people said.

use axum::Json;
use axum::extract::{Path, State};
use futures::StreamExt as _;
use serde::Serialize;
use serde_json::value::RawValue;
use tokio::time::{Instant, timeout_at};
use utoipa::ToSchema;
use wire::proto::shackle::v1 as proto;
use wire::{Code, RpcError};

use crate::extract::{Query, RequestMeta, Wait};
use crate::json_types::{Uint64String, some, time};
use crate::problem::{Problem, Written};
use crate::rpc_client::RpcClient;

#[derive(Debug, Serialize, ToSchema)]
pub struct Approval {
    id: String,
    /// `pending`, `deferred`, `escalated`: people decide. `approved`, `modified`: ask again. `rejected`, `consumed`, `expired`,
    /// `cancelled`: it is over.
    status: Option<&'static str>,
    #[schema(format = DateTime)]
    expires_at: Option<String>,
    successor: Option<Successor>,
    /// What whoever decided said about it.
    note: Option<String>,
}

/// The call that a person put in the place of another: ask for it, with its `nonce`.
#[derive(Debug, Serialize, ToSchema)]
pub struct Successor {
    #[schema(value_type = Object)]
    params: Box<RawValue>,
    nonce: Uint64String,
    call: Uint64String,
    /// Ask under this `Idempotency-Key`; where it is null, under a new one.
    request_id: Option<String>,
}

impl Successor {
    /// None once it ran: its arguments are gone.
    pub fn read(successor: proto::Successor) -> Option<Self> {
        let params = String::from_utf8(successor.params_json).ok()?;
        Some(Self {
            params: RawValue::from_string(params).ok()?,
            nonce: Uint64String(successor.nonce),
            call: Uint64String(successor.call_number),
            request_id: some(successor.request_id),
        })
    }
}

/// What people said about a call of this agent.
#[utoipa::path(
    get, path = "/v1/approvals/{approval}", params(("approval" = String, Path), Wait),
    responses((status = OK, body = Approval), (status = "default", body = Written, content_type = "application/problem+json"))
)]
pub async fn wait(
    State(cluster): State<RpcClient>,
    Path(approval): Path<String>,
    asked: RequestMeta,
    Query(wait): Query<Wait>,
) -> Result<Json<Approval>, Problem> {
    let until = Instant::now() + wait.long()?;
    let now = match timeout_at(until, decided(&cluster, &asked, "", &approval)).await {
        Ok(decided) => decided?,
        Err(_elapsed) => look(&cluster, &asked, "", &approval).await?,
    };
    Ok(Json(Approval {
        status: word(now.status()),
        id: now.approval_id,
        expires_at: time(now.expires_at_ns),
        successor: now.successor.and_then(Successor::read),
        note: some(now.note),
    }))
}

/// Waits until an agent can act on an approval, or never.
pub async fn decided(
    cluster: &RpcClient,
    asked: &RequestMeta,
    session: &str,
    approval: &str,
) -> Result<proto::WaitApprovalResponse, RpcError> {
    let mut states = cluster.follow(asked, request(session, approval)).await?;
    let mut last = None;
    while let Some(state) = states.next().await {
        last = Some(state.map_err(|status| RpcError::from_status(&status))?);
    }
    last.ok_or_else(ended)
}

/// An approval as it is now.
pub async fn look(
    cluster: &RpcClient,
    asked: &RequestMeta,
    session: &str,
    approval: &str,
) -> Result<proto::WaitApprovalResponse, RpcError> {
    let mut states = cluster.follow(asked, request(session, approval)).await?;
    let state = states.next().await.ok_or_else(ended)?;
    state.map_err(|status| RpcError::from_status(&status))
}

fn request(session: &str, approval: &str) -> proto::WaitApprovalRequest {
    proto::WaitApprovalRequest {
        session_id: session.to_owned(),
        approval_id: approval.to_owned(),
    }
}

fn ended() -> RpcError {
    RpcError::new(Code::DaemonUnavailable, "this node stops: ask another one")
}

/// A status in the words of the command line; none where there is none.
pub fn word(status: proto::ApprovalStatus) -> Option<&'static str> {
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
