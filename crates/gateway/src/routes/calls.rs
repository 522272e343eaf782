//! May this call run, and how it ended.

use std::collections::HashMap;
use std::mem::take;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, State};
use decision::Digest;
use decision::params::canonical_params;
use prost::Message as _;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tokio::time::{Instant, timeout_at};
use utoipa::ToSchema;
use wire::proto::shackle::v1 as proto;
use wire::{Code, RpcError, ValidationError};

use crate::extract::json::Body;
use crate::extract::{Query, RequestMeta, Wait};
use crate::json_types::{Amount, Count, Price, Uint64String, pairs, some, time};
use crate::problem::{Problem, Written};
use crate::routes::approvals::{self, Successor};
use crate::routes::sessions::{self, Run};
use crate::routes::tickets;
use crate::rpc_client::RpcClient;

/// A tool call that wants to run.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Call {
    tool: String,
    /// The arguments, an object; anything else is denied. They are judged as the bytes that arrive.
    #[schema(value_type = serde_json::Value)]
    params: Box<RawValue>,
    /// What the call is expected to cost.
    estimate: Option<Price>,
    #[serde(default)]
    estimated_tokens: Count,
    /// The model that the call is for; rules and meters look at it.
    #[serde(default)]
    model: String,
    /// At most 32. Tags can only tighten.
    #[serde(default, deserialize_with = "pairs")]
    tags: HashMap<String, String>,
    /// Asks without writing. Never answered with ALLOW.
    #[serde(default)]
    dry_run: bool,
    /// The approval that this call follows.
    #[serde(default)]
    approval: String,
    /// An approval of the same tool and arguments in this session releases the call, once.
    #[serde(default)]
    follow_approval: bool,
    /// The cluster gives the next one where it is left out.
    #[serde(default)]
    call_number: Count,
    /// Of a successor: the one that it is bound to.
    #[serde(default)]
    nonce: Count,
    /// This and what follows are not for `POST /v1/sessions/{session}/calls`.
    #[serde(default)]
    session_key: String,
    #[serde(default)]
    shared_session: bool,
    #[serde(default)]
    agent: String,
    #[serde(default)]
    guard: String,
    #[serde(default)]
    framework: String,
    #[serde(default, deserialize_with = "pairs")]
    metadata: HashMap<String, String>,
}

impl Call {
    fn run(&mut self) -> Run {
        Run {
            session_key: take(&mut self.session_key),
            shared_session: take(&mut self.shared_session),
            agent: take(&mut self.agent),
            guard: take(&mut self.guard),
            framework: take(&mut self.framework),
            metadata: take(&mut self.metadata),
        }
    }

    fn question(self, session_id: String, request_id: String) -> proto::PreExecRequest {
        proto::PreExecRequest {
            session_id,
            call_number: self.call_number.0,
            tool_name: self.tool,
            nonce: self.nonce.0,
            tags: self.tags,
            params_json: self.params.get().as_bytes().to_vec(),
            estimated_cost_nanos: self.estimate.map(|amount| amount.0.nanos()),
            request_id,
            dry_run: self.dry_run,
            approval_id: self.approval,
            estimated_tokens: self.estimated_tokens.0,
            model: self.model,
            follow_approval: self.follow_approval,
            ..proto::PreExecRequest::default()
        }
    }
}

/// The answer. The tool runs only where `verdict` is exactly `ALLOW` and `request_id` is the caller's own.
#[derive(Debug, Serialize, ToSchema)]
pub struct Decision {
    /// `ALLOW`, `DENY`, or `HITL`: a person is asked.
    pub verdict: &'static str,
    /// The contract for programs.
    pub reason: String,
    /// For people; its wording may change.
    pub message: String,
    /// For the model, in the place of the tool's result. None on `ALLOW`.
    pub model_message: Option<String>,
    pub session: String,
    call: Uint64String,
    pub request_id: String,
    /// The recorded answer to the same request.
    replayed: bool,
    pub approval: Option<Pending>,
    successor: Option<Successor>,
    /// None where it is unlimited.
    budget: Option<Budget>,
    /// When a repetition may fare better; 0 where nobody knows.
    pub retry_after_ms: u64,
    warnings: Vec<String>,
    /// The halt, guard or account that refused.
    blocked_by: Option<String>,
    /// A signed single-use ticket, where the guard hands out tickets.
    ticket: Option<String>,
    log_index: Uint64String,
    halt_epoch: Uint64String,
    audit_sequence: Uint64String,
}

/// What a person is asked.
#[derive(Debug, Serialize, ToSchema)]
pub struct Pending {
    pub id: String,
    #[schema(format = DateTime)]
    expires_at: Option<String>,
}

#[derive(Debug, Serialize, ToSchema)]
pub struct Budget {
    remaining: Amount,
    #[schema(value_type = String)]
    remaining_nanos: String,
}

/// How an allowed call ended.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Outcome {
    ok: bool,
    /// At most 4,096 bytes.
    #[serde(default)]
    #[schema(max_length = 4096)]
    error: String,
    /// Left out, the call is settled at its hold.
    cost: Option<Price>,
    #[serde(default)]
    tokens_in: Count,
    #[serde(default)]
    tokens_out: Count,
    /// Those of `tokens_in` that came from a cache.
    #[serde(default)]
    tokens_cached: Count,
    #[serde(default)]
    model: String,
    #[serde(default)]
    duration_ms: Count,
    /// SHA-256 of the result, 64 hexadecimal digits.
    #[serde(default)]
    result_hash: String,
    /// What the result had in it; the session gains these labels. Its guards must name each.
    #[serde(default)]
    labels: Vec<String>,
    /// More will follow.
    #[serde(default)]
    partial: bool,
    /// For `POST /v1/calls/outcome`: whose call it was.
    #[serde(default)]
    session_key: String,
    #[serde(default)]
    agent: String,
    /// The same: the `request_id` of the call.
    #[serde(default)]
    call: String,
}

impl Outcome {
    fn run(&mut self) -> Run {
        Run {
            session_key: take(&mut self.session_key),
            agent: take(&mut self.agent),
            ..Run::default()
        }
    }
}

#[derive(Debug, Serialize, ToSchema)]
pub struct OutcomeResponse {
    session: String,
    /// The call's `request_id`.
    call: String,
}

/// May this call run? Its session is found by `session_key`.
#[utoipa::path(
    post, path = "/v1/calls", request_body = Call,
    params(Wait, ("Idempotency-Key" = String, Header, description = "Names the call: the same one is decided once")),
    responses((status = OK, body = Decision), (status = "default", body = Written, content_type = "application/problem+json"))
)]
pub async fn ask(
    State(cluster): State<RpcClient>,
    asked: RequestMeta,
    Query(wait): Query<Wait>,
    Body(mut call): Body<Call>,
) -> Result<Json<Decision>, Problem> {
    let request_id = asked.needed_id()?;
    let wait = wait.long()?;
    let session = sessions::find(&cluster, &asked, call.run()).await?;
    let question = call.question(session, request_id);
    Ok(Json(decide(&cluster, &asked, wait, question).await?))
}

/// May this call run?
#[utoipa::path(
    post, path = "/v1/sessions/{session}/calls", request_body = Call,
    params(("session" = String, Path), Wait,
        ("Idempotency-Key" = String, Header, description = "Names the call: the same one is decided once")),
    responses((status = OK, body = Decision), (status = "default", body = Written, content_type = "application/problem+json"))
)]
pub async fn ask_in_session(
    State(cluster): State<RpcClient>,
    Path(session): Path<String>,
    asked: RequestMeta,
    Query(wait): Query<Wait>,
    Body(mut call): Body<Call>,
) -> Result<Json<Decision>, Problem> {
    named_by_path(&call.run())?;
    let question = call.question(session, asked.needed_id()?);
    Ok(Json(decide(&cluster, &asked, wait.long()?, question).await?))
}

/// Asks, and where people are asked asks again once they have decided.
pub async fn decide(
    cluster: &RpcClient,
    asked: &RequestMeta,
    wait: Duration,
    mut question: proto::PreExecRequest,
) -> Result<Decision, RpcError> {
    let until = Instant::now() + wait;
    by_digest(&mut question, cluster.question_bytes);
    // What people decided may still be held back by others: each approval is waited for once.
    let mut waited = String::new();
    loop {
        let answer = cluster.ask(asked, question.clone()).await?;
        let mut is_decided = false;
        if answer.verdict() == proto::Verdict::Hitl && !question.dry_run && answer.approval_id != waited {
            let deciding = approvals::decided(cluster, asked, &answer.session_id, &answer.approval_id);
            is_decided = matches!(timeout_at(until, deciding).await, Ok(Ok(_)));
        }
        // Where nobody decides in time, or this node stops, the caller asks again.
        if !is_decided {
            let ruling = ruling(cluster, asked, &answer).await?;
            return Ok(written(answer, ruling));
        }
        // Of a call that follows, the cluster finds it by tool and arguments: another request may have been the one that asked.
        if !question.follow_approval {
            question.approval_id.clone_from(&answer.approval_id);
        }
        waited = answer.approval_id;
    }
}

/// Parameters that are too long for a question go by their digest: rules that look into them cannot see them (SPEC 9).
fn by_digest(question: &mut proto::PreExecRequest, most: usize) {
    if question.encoded_len() > most
        && let Ok(canonical) = canonical_params(&question.params_json)
    {
        question.tool_params_hash = Digest::sha256(canonical.as_bytes()).as_bytes().to_vec();
        question.params_json.clear();
    }
}

/// What a person said of a call, and put in its place.
async fn ruling(
    cluster: &RpcClient,
    asked: &RequestMeta,
    answer: &proto::PreExecResponse,
) -> Result<proto::WaitApprovalResponse, RpcError> {
    if answer.verdict() != proto::Verdict::Deny || answer.approval_id.is_empty() {
        return Ok(proto::WaitApprovalResponse::default());
    }
    match approvals::look(cluster, asked, &answer.session_id, &answer.approval_id).await {
        // It is forgotten after an hour; what it came to is not.
        Err(failure) if failure.code == Code::NotFound => Ok(proto::WaitApprovalResponse::default()),
        looked => looked,
    }
}

/// Arguments that a model is shown: longer ones are the program's to pass on.
const READ_MAX: usize = 4 << 10;

/// What a model reads of a call that does not run: a model told only "no" tries another way.
fn model_message(answer: &proto::PreExecResponse, ruling: &proto::WaitApprovalResponse) -> Option<String> {
    let mut why = format!("{} ({})", answer.human_readable_reason, answer.reason);
    if !ruling.note.is_empty() {
        why = format!("{why} They said: \"{}\".", ruling.note);
    }
    let changed = ruling.successor.as_ref().map(|successor| &successor.params_json);
    let changed = changed.filter(|params| (1..=READ_MAX).contains(&params.len()));
    let text = match answer.verdict() {
        proto::Verdict::Allow => return None,
        _ if let Some(params) = changed => format!(
            "Haltgate did not run this call: {why} Make it once more, with exactly these arguments: {}",
            String::from_utf8_lossy(params)
        ),
        proto::Verdict::Hitl => format!(
            "Haltgate asks a person about this call (approval {}). Do not repeat it now, and do not try another way to the \
             same effect.{}",
            answer.approval_id,
            if answer.reason.starts_with("policy:") { format!(" {why}") } else { String::new() }
        ),
        _ if answer.reason == "session_paused" => {
            "Haltgate waits for a person to decide about another call. This one may be tried again after that.".to_owned()
        }
        _ if answer.reason.starts_with("run_halted") => format!(
            "Haltgate has stopped this work for now: {why} Stop here and tell the user. Once they say that it goes on, the same \
             call may be made again."
        ),
        _ if answer.retry_after_ms > 0 => format!(
            "Haltgate denied this call for now: {why} It may be repeated in {} s.",
            answer.retry_after_ms.div_ceil(1_000)
        ),
        _ => format!(
            "Haltgate denied this call: {why} Do not repeat it or try another way to the same effect; tell the user."
        ),
    };
    Some(text)
}

fn written(answer: proto::PreExecResponse, ruling: proto::WaitApprovalResponse) -> Decision {
    let verdict = answer.verdict();
    let is_held = verdict == proto::Verdict::Hitl;
    Decision {
        verdict: verdict.as_str_name(),
        model_message: model_message(&answer, &ruling),
        reason: answer.reason,
        message: answer.human_readable_reason,
        session: answer.session_id,
        call: Uint64String(answer.call_number),
        request_id: answer.request_id,
        replayed: answer.replayed,
        approval: is_held.then_some(Pending {
            id: answer.approval_id,
            expires_at: time(answer.approval_expires_at_ns),
        }),
        successor: ruling.successor.and_then(Successor::read),
        budget: answer.budget_remaining_nanos.map(|nanos| Budget {
            remaining: Amount(decision::NanoUsd::new(nanos)),
            remaining_nanos: nanos.to_string(),
        }),
        retry_after_ms: answer.retry_after_ms,
        warnings: answer.warnings,
        blocked_by: some(answer.blocked_by_scope),
        ticket: some(tickets::text(&answer.authorization)),
        log_index: Uint64String(answer.log_index),
        halt_epoch: Uint64String(answer.halt_epoch),
        audit_sequence: Uint64String(answer.audit_sequence),
    }
}

/// Settles an allowed call. Its session is found by `session_key`.
#[utoipa::path(
    post, path = "/v1/calls/outcome", request_body = Outcome,
    params(("Idempotency-Key" = Option<String>, Header, description = "Needed for a partial outcome")),
    responses((status = OK, body = OutcomeResponse), (status = "default", body = Written, content_type = "application/problem+json"))
)]
pub async fn report(
    State(cluster): State<RpcClient>,
    asked: RequestMeta,
    Body(mut outcome): Body<Outcome>,
) -> Result<Json<OutcomeResponse>, Problem> {
    if outcome.call.is_empty() {
        return Err(ValidationError::new("call", "must be the request_id of the call").into());
    }
    let session = sessions::find(&cluster, &asked, outcome.run()).await?;
    settle(&cluster, &asked, session, outcome).await
}

/// Settles an allowed call.
#[utoipa::path(
    post, path = "/v1/sessions/{session}/calls/{call}/outcome", request_body = Outcome,
    params(("session" = String, Path), ("call" = String, Path, description = "The call's request_id"),
        ("Idempotency-Key" = Option<String>, Header, description = "Needed for a partial outcome")),
    responses((status = OK, body = OutcomeResponse), (status = "default", body = Written, content_type = "application/problem+json"))
)]
pub async fn report_in_session(
    State(cluster): State<RpcClient>,
    Path((session, call)): Path<(String, String)>,
    asked: RequestMeta,
    Body(mut outcome): Body<Outcome>,
) -> Result<Json<OutcomeResponse>, Problem> {
    named_by_path(&outcome.run())?;
    if !std::mem::replace(&mut outcome.call, call).is_empty() {
        return Err(ValidationError::new("call", "the path names the call").into());
    }
    settle(&cluster, &asked, session, outcome).await
}

async fn settle(
    cluster: &RpcClient,
    asked: &RequestMeta,
    session: String,
    outcome: Outcome,
) -> Result<Json<OutcomeResponse>, Problem> {
    let result_hash = match outcome.result_hash.as_str() {
        "" => Vec::new(),
        digits => decision::unhex(digits)
            .ok_or_else(|| ValidationError::new("result_hash", "must be 64 hexadecimal digits"))?,
    };
    let call = outcome.call;
    let report = proto::PostExecNotification {
        session_id: session.clone(),
        success: outcome.ok,
        error_message: outcome.error,
        duration_ms: i64::try_from(outcome.duration_ms.0)
            .map_err(|_| ValidationError::new("duration_ms", "must be below 2^63"))?,
        tokens_in: outcome.tokens_in.0,
        tokens_out: outcome.tokens_out.0,
        tokens_cached: outcome.tokens_cached.0,
        model_used: outcome.model,
        actual_cost_nanos: outcome.cost.map(|amount| amount.0.nanos()),
        result_hash,
        partial: outcome.partial,
        labels: outcome.labels,
        request_id: asked.request_id()?,
        call_request_id: call.clone(),
        ..proto::PostExecNotification::default()
    };
    cluster.ask(asked, report).await?;
    Ok(Json(OutcomeResponse { session, call }))
}

/// Nothing that is said is passed over.
fn named_by_path(run: &Run) -> Result<(), ValidationError> {
    match *run == Run::default() {
        true => Ok(()),
        false => Err(ValidationError::new(
            "session_key",
            "and what belongs to it must be left out: the path names the session",
        )),
    }
}
