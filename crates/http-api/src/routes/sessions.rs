//! Opens, reads and ends sessions, and receives their heartbeats.
//!
//! A session tracks one run of an agent.

use std::collections::{BTreeMap, HashMap};

use axum::Json;
use axum::extract::Path;
use haltgate_protocol::proto::shackle::v1 as proto;
use haltgate_protocol::{RpcError, ValidationError};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::extract::json::Body;
use crate::json_types::{Amount, Count, Price, Uint64String, deserialize_unique_map, non_empty, time};
use crate::problem_details::{Problem, ProblemDetails};
use crate::rpc_client::CallerClient;

/// The settings of the session for one run of an agent.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Run {
    /// The agent ID. It can be omitted if the API key belongs to the agent.
    pub agent: String,
    /// The team. Only a sidecar may supply it.
    pub team: String,
    /// The user. Only a sidecar may supply it.
    pub user: String,
    /// Up to 16 tags for all calls of the session and its children.
    #[serde(deserialize_with = "deserialize_unique_map")]
    pub tags: HashMap<String, String>,
    /// The agent's own name for this run. Requests with the same key use the same session.
    pub session_key: String,
    /// Whether many runs share this session. In a shared session, repeated calls are not treated as
    /// a loop, and an approval request pauses only its own call. This has an effect only if a guard
    /// or the API key permits shared sessions.
    pub shared_session: bool,
    /// The name of one of the organization's guards to apply to the session.
    pub guard: String,
    /// Limits for this run, with the keys of a guard file, such as `{"budget_usd": 5}`. They can
    /// only make verdicts stricter, and later requests neither raise nor reset them. They require a
    /// `session_key`.
    #[schema(value_type = Option<Object>)]
    pub limits: Option<Box<proto::GuardConfig>>,
    /// The agent framework, such as `crewai` or `langgraph`.
    pub framework: String,
    /// Up to 32 key-value pairs that describe the session.
    #[serde(deserialize_with = "deserialize_unique_map")]
    pub metadata: HashMap<String, String>,
}

/// The ID of a session.
#[derive(Debug, Serialize, ToSchema)]
pub struct Session {
    session: String,
}

/// The current state of a session.
#[derive(Debug, Serialize, ToSchema)]
pub struct SessionState {
    session: String,
    agent: String,
    organization: String,
    /// `ACTIVE`, `PAUSED`, `STALE` or `TERMINATED`.
    status: &'static str,
    /// The remaining budget of the session's own balance, or null if it has none.
    budget: Option<Amount>,
    total_calls: Uint64String,
    /// The reason why the circuit breaker tripped, if it has.
    circuit: Option<String>,
    /// The halt or pause that blocks the session's calls, if any.
    halted_by: Option<String>,
    /// The calls that the agent must stop, as a map from `request_id` to the reason.
    aborted_calls: BTreeMap<String, String>,
    /// The session's labels, with the number of times that each was added.
    labels: BTreeMap<String, u32>,
    /// The limits that were supplied for the session's run. All of them apply.
    #[schema(value_type = Vec<Object>)]
    limits: Vec<proto::GuardConfig>,
    /// The session that delegated to this one, if any.
    parent: Option<String>,
    /// The open sessions to which this one has delegated.
    children: Vec<String>,
    /// The time at which a delegated session ends.
    expires_at: Option<String>,
}

/// The rights that a session passes to a child. They can only narrow its own.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Delegation {
    /// The tools that the child may call, as names or patterns. The default is all of the parent's.
    tools: Option<Vec<String>>,
    /// The amount to reserve for the child. By default, the child shares the parent's budget.
    budget: Option<Price>,
    /// The lifetime of the child. The default is 600.
    ttl_seconds: Option<Count>,
    /// The highest approval level of the child's calls.
    max_level: Option<Count>,
    /// 43 random ASCII letters or digits, from which the child's credential is built.
    #[serde(default)]
    secret: String,
    /// Up to 16 other sessions of the caller, whose run budgets also pay for the child's calls.
    #[serde(default)]
    enclosing_sessions: Vec<String>,
}

/// A session that was opened by delegation.
#[derive(Serialize, ToSchema)]
pub struct ChildSession {
    session: String,
    /// An API key for only this session and its descendants, if the request had a `secret`.
    credential: Option<String>,
}

/// A heartbeat. The body can be omitted.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Heartbeat {
    /// The `Idempotency-Key` of up to 256 calls that are still running. Their holds get a new
    /// lifetime. A key without an open hold is ignored.
    #[schema(max_items = 256)]
    renew_holds: Vec<String>,
}

// `max_items` above must be a literal, so check that it equals the limit.
const _: () = assert!(haltgate_protocol::agent::RENEWED_HOLDS_MAX == 256);

/// The response to a heartbeat.
#[derive(Debug, Serialize, ToSchema)]
pub struct HeartbeatResponse {
    session: String,
    /// Whether the session is halted. If so, make no calls until the halt is released.
    halted: bool,
    halt_reason: Option<String>,
}

/// Open a session
///
/// Returns the existing session if one has the same `session_key`.
#[utoipa::path(
    post, path = "/v1/sessions", request_body = Run,
    params(("Idempotency-Key" = Option<String>, Header, description = "Required if there is no `session_key`.")),
    responses((status = OK, body = Session), (status = "default", body = ProblemDetails, content_type = "application/problem+json"))
)]
pub async fn open_session(client: CallerClient, Body(run): Body<Run>) -> Result<Json<Session>, Problem> {
    let request_id = match run.session_key.is_empty() {
        true => client.required_request_id()?,
        // The idempotency key is not used in this case, but it is still validated.
        false => client.request_id().map(|_| String::new())?,
    };
    let session = register(&client, run, request_id).await?;
    Ok(Json(Session { session }))
}

/// Finds or opens the session for `session_key`. The key is required, because a retry would
/// otherwise open a new session and count as a new call.
pub async fn find_or_open(client: &CallerClient, run: Run) -> Result<String, RpcError> {
    if run.session_key.is_empty() {
        let message = "is required: choose a name for this run, such as run-42, and send it with every call";
        return Err(ValidationError::new("session_key", message).into());
    }
    register(client, run, String::new()).await
}

/// Finds the latest session for `session_key`, in order to report the outcome of a call. This
/// never opens a session, so it also works after the session has ended and while new sessions are
/// refused.
pub async fn find(client: &CallerClient, run: Run) -> Result<String, RpcError> {
    if run.session_key.is_empty() {
        let message = "is required: send the session_key that the call was made with";
        return Err(ValidationError::new("session_key", message).into());
    }
    let lookup = proto::RegisterRequest {
        agent_id: run.agent,
        team: run.team,
        user: run.user,
        session_key: run.session_key,
        lookup_only: true,
        ..proto::RegisterRequest::default()
    };
    Ok(client.call(lookup).await?.session_id)
}

async fn register(client: &CallerClient, run: Run, request_id: String) -> Result<String, RpcError> {
    let register = proto::RegisterRequest {
        agent_id: run.agent,
        team: run.team,
        user: run.user,
        tags: run.tags,
        session_key: run.session_key,
        shared_session: run.shared_session,
        guard_id: run.guard,
        limits: run.limits.map(|limits| *limits),
        framework: run.framework,
        metadata: run.metadata,
        request_id,
        ..proto::RegisterRequest::default()
    };
    Ok(client.call(register).await?.session_id)
}

/// Get the state of a session
#[utoipa::path(
    get, path = "/v1/sessions/{session}", params(("session" = String, Path)),
    responses((status = OK, body = SessionState), (status = "default", body = ProblemDetails, content_type = "application/problem+json"))
)]
pub async fn get_session(
    Path(session_id): Path<String>,
    client: CallerClient,
) -> Result<Json<SessionState>, Problem> {
    let request = proto::GetSessionStateRequest {
        session_id,
        allow_stale: false,
    };
    let state = client.call(request).await?;
    let has_balance = state.budget_initial_usd > 0.0;
    let remaining = haltgate_protocol::money::signed("budget", state.budget_remaining_usd)?;
    Ok(Json(SessionState {
        status: state.status().as_str_name(),
        budget: has_balance.then_some(Amount(remaining)),
        session: state.session_id,
        agent: state.agent_id,
        organization: state.organization_id,
        total_calls: Uint64String(state.total_calls),
        circuit: non_empty(state.circuit_trip_reason),
        halted_by: non_empty(state.halted_by),
        aborted_calls: state
            .aborted_calls
            .into_iter()
            .map(|call| (call.request_id, call.reason))
            .collect(),
        labels: state.labels.into_iter().collect(),
        limits: state.limits,
        parent: state.ancestor_session_ids.into_iter().next(),
        children: state.child_session_ids,
        expires_at: Some(state.delegation_expires_at_ns)
            .filter(|nanos| *nanos > 0)
            .and_then(time),
    }))
}

/// Delegate to a subagent
///
/// Opens a child session. Every guard, limit and stop of the parent also applies to the child.
#[utoipa::path(
    post, path = "/v1/sessions/{session}/delegations", request_body = Delegation,
    params(("session" = String, Path), ("Idempotency-Key" = String, Header)),
    responses((status = OK, body = ChildSession), (status = "default", body = ProblemDetails, content_type = "application/problem+json"))
)]
pub async fn delegate(
    Path(session_id): Path<String>,
    client: CallerClient,
    Body(delegation): Body<Delegation>,
) -> Result<Json<ChildSession>, Problem> {
    let request = proto::DelegateRequest {
        session_id,
        tools: delegation.tools.map(|tools| proto::ToolList { tools }),
        budget_nanos: delegation.budget.map(|budget| budget.0.nanos()),
        ttl_seconds: delegation.ttl_seconds.map(Count::saturating_u32),
        max_level: delegation.max_level.map(Count::saturating_u32),
        secret: delegation.secret,
        enclosing_sessions: delegation.enclosing_sessions,
        request_id: client.required_request_id()?,
    };
    let child = client.call(request).await?;
    Ok(Json(ChildSession {
        session: child.session_id,
        credential: non_empty(child.credential),
    }))
}

/// Send a heartbeat
///
/// Send one every 30 seconds to prevent the session from becoming stale.
#[utoipa::path(
    post, path = "/v1/sessions/{session}/heartbeat", request_body = Heartbeat, params(("session" = String, Path)),
    responses((status = OK, body = HeartbeatResponse), (status = "default", body = ProblemDetails, content_type = "application/problem+json"))
)]
pub async fn heartbeat(
    Path(session_id): Path<String>,
    client: CallerClient,
    Body(heartbeat): Body<Heartbeat>,
) -> Result<Json<HeartbeatResponse>, Problem> {
    let request = proto::Heartbeat {
        session_id,
        renew_holds: heartbeat.renew_holds,
        ..proto::Heartbeat::default()
    };
    let response = client.call(request).await?;
    Ok(Json(HeartbeatResponse {
        session: response.session_id,
        halted: response.halted,
        halt_reason: non_empty(response.halt_reason),
    }))
}

/// End a session
///
/// Outstanding holds are settled according to the session's guard. A halt, a pause, a tripped
/// circuit breaker, labels and limits also apply to the next session with the same `session_key`.
#[utoipa::path(
    post, path = "/v1/sessions/{session}/end", params(("session" = String, Path)),
    responses((status = OK, body = Session), (status = "default", body = ProblemDetails, content_type = "application/problem+json"))
)]
pub async fn end_session(
    Path(session_id): Path<String>,
    client: CallerClient,
) -> Result<Json<Session>, Problem> {
    let end = proto::EndSessionRequest {
        session_id,
        request_id: client.request_id()?,
    };
    let session = client.call(end).await?.session_id;
    Ok(Json(Session { session }))
}
