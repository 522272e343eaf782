//! Sessions: opened or found again, looked at, kept alive, ended.

use std::collections::{BTreeMap, HashMap};

use axum::Json;
use axum::extract::{Path, State};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use wire::proto::shackle::v1 as proto;
use wire::{RpcError, ValidationError};

use crate::extract::RequestMeta;
use crate::extract::json::Body;
use crate::json_types::{Amount, Uint64String, pairs, some};
use crate::problem::{Problem, Written};
use crate::rpc_client::RpcClient;

/// One run of an agent.
#[derive(Debug, Default, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Run {
    /// May be left out by an agent's own key.
    pub agent: String,
    /// The agent's own name of this run: whoever names it again finds its session.
    pub session_key: String,
    /// It stands for many runs that nobody tells apart: equal calls are no loop, and a question to people stops its call alone.
    pub shared_session: bool,
    /// A named guard of the organization.
    pub guard: String,
    /// `crewai`, `langgraph`, …
    pub framework: String,
    /// At most 32.
    #[serde(deserialize_with = "pairs")]
    pub metadata: HashMap<String, String>,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct Session {
    session: String,
}

/// A session as it stands.
#[derive(Debug, Serialize, ToSchema)]
pub struct SessionState {
    session: String,
    agent: String,
    organization: String,
    /// `ACTIVE`, `PAUSED`, `STALE` or `TERMINATED`
    status: &'static str,
    /// What is left of the session's own account; none where it has none.
    budget: Option<Amount>,
    total_calls: Uint64String,
    /// Why its circuit tripped.
    circuit: Option<String>,
    /// The halt or pause that holds its calls back.
    halted_by: Option<String>,
    /// What it has touched, and how often.
    labels: BTreeMap<String, u32>,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct HeartbeatResponse {
    session: String,
    /// Ask for nothing until it is released.
    halted: bool,
    halt_reason: Option<String>,
}

/// Opens a session, or finds the one of a `session_key`.
#[utoipa::path(
    post, path = "/v1/sessions", request_body = Run,
    params(("Idempotency-Key" = Option<String>, Header, description = "Needed without a `session_key`")),
    responses((status = OK, body = Session), (status = "default", body = Written, content_type = "application/problem+json"))
)]
pub async fn open(
    State(cluster): State<RpcClient>,
    asked: RequestMeta,
    Body(run): Body<Run>,
) -> Result<Json<Session>, Problem> {
    let request_id = match run.session_key.is_empty() {
        true => asked.needed_id()?,
        // Not needed, but it must be one.
        false => asked.request_id().map(|_| String::new())?,
    };
    let session = register(&cluster, &asked, run, request_id).await?;
    Ok(Json(Session { session }))
}

/// The session of whoever names none: that of its `session_key`. Without one, the same request sent again would be another call.
pub async fn find(cluster: &RpcClient, asked: &RequestMeta, run: Run) -> Result<String, RpcError> {
    if run.session_key.is_empty() {
        let why = "is needed here: a name for this run, such as run-42, that all its calls have";
        return Err(ValidationError::new("session_key", why).into());
    }
    register(cluster, asked, run, String::new()).await
}

async fn register(
    cluster: &RpcClient,
    asked: &RequestMeta,
    run: Run,
    request_id: String,
) -> Result<String, RpcError> {
    let register = proto::RegisterRequest {
        agent_id: run.agent,
        session_key: run.session_key,
        shared_session: run.shared_session,
        guard_id: run.guard,
        framework: run.framework,
        metadata: run.metadata,
        request_id,
        ..proto::RegisterRequest::default()
    };
    Ok(cluster.ask(asked, register).await?.session_id)
}

/// How a session stands.
#[utoipa::path(
    get, path = "/v1/sessions/{session}", params(("session" = String, Path)),
    responses((status = OK, body = SessionState), (status = "default", body = Written, content_type = "application/problem+json"))
)]
pub async fn look(
    State(cluster): State<RpcClient>,
    Path(session_id): Path<String>,
    asked: RequestMeta,
) -> Result<Json<SessionState>, Problem> {
    let asks = proto::GetSessionStateRequest {
        session_id,
        allow_stale: false,
    };
    let found = cluster.ask(&asked, asks).await?;
    let has_account = found.budget_initial_usd > 0.0;
    let left = wire::money::signed("budget", found.budget_remaining_usd)?;
    Ok(Json(SessionState {
        status: found.status().as_str_name(),
        budget: has_account.then_some(Amount(left)),
        session: found.session_id,
        agent: found.agent_id,
        organization: found.organization_id,
        total_calls: Uint64String(found.total_calls),
        circuit: some(found.circuit_trip_reason),
        halted_by: some(found.halted_by),
        labels: found.labels.into_iter().collect(),
    }))
}

/// A sign of life: every 30 s, or the session goes stale.
#[utoipa::path(
    post, path = "/v1/sessions/{session}/heartbeat", params(("session" = String, Path)),
    responses((status = OK, body = HeartbeatResponse), (status = "default", body = Written, content_type = "application/problem+json"))
)]
pub async fn heartbeat(
    State(cluster): State<RpcClient>,
    Path(session_id): Path<String>,
    asked: RequestMeta,
) -> Result<Json<HeartbeatResponse>, Problem> {
    let pulse = proto::Heartbeat {
        session_id,
        ..proto::Heartbeat::default()
    };
    let heard = cluster.ask(&asked, pulse).await?;
    Ok(Json(HeartbeatResponse {
        session: heard.session_id,
        halted: heard.halted,
        halt_reason: some(heard.halt_reason),
    }))
}

/// Ends a session. What its calls hold is settled as its guard says.
#[utoipa::path(
    post, path = "/v1/sessions/{session}/end", params(("session" = String, Path)),
    responses((status = OK, body = Session), (status = "default", body = Written, content_type = "application/problem+json"))
)]
pub async fn end(
    State(cluster): State<RpcClient>,
    Path(session_id): Path<String>,
    asked: RequestMeta,
) -> Result<Json<Session>, Problem> {
    let end = proto::EndSessionRequest {
        session_id,
        request_id: asked.request_id()?,
    };
    let session = cluster.ask(&asked, end).await?.session_id;
    Ok(Json(Session { session }))
}
