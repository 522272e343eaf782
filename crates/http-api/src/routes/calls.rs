//! Decides tool calls, by forwarding to the PreExec RPC.
//!
//! The verdict for a call is ALLOW, DENY or HITL, which means that an approver must decide. If the
//! approver edits the arguments, the edited call is the *successor*. An ALLOW reserves part of the
//! budget as a *hold*, and reporting the outcome *settles* it by charging the actual cost.
//!
//! Each operation has two routes: one finds the session by the `session_key` in the body, and the
//! other takes the session ID from the path.

use std::collections::HashMap;
use std::mem::take;
use std::time::Duration;

use axum::extract::Path;
use haltgate_decision::denial_text::{ALTERNATIVE_LABEL, omit_repeated_name};
use haltgate_guarded_call::{Attempt, Step};
use haltgate_protocol::agent::marked_params;
use haltgate_protocol::proto::shackle::v1 as proto;
use haltgate_protocol::{Code, RpcError, ValidationError};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;
use tokio::time::{Instant, timeout_at};
use utoipa::ToSchema;

use crate::extract::json::Body;
use crate::extract::{Query, Wait};
use crate::json_types::{
    Amount, Checked, Count, Price, Uint64String, checked, deserialize_unique_map, non_empty, time,
};
use crate::problem_details::{Problem, ProblemDetails};
use crate::routes::approvals::{self, Successor};
use crate::routes::budgets::CallerBalance;
use crate::routes::sessions::{self, Run};
use crate::routes::tickets;
use crate::rpc_client::{Caller, CallerClient};

/// A call that the agent wants to make. A tool call has `tool` and `params`. A model call has
/// `model` and `model_call` instead.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Call {
    /// The name of the tool.
    tool: Option<String>,
    /// The arguments. They must be a JSON object, or the call is denied. Rules evaluate the exact
    /// bytes that are sent.
    #[schema(value_type = serde_json::Value, required = false)]
    #[serde(default, deserialize_with = "deserialize_present")]
    params: Option<Box<RawValue>>,
    /// The JSON Pointers of the values in `params` that approvers and notifications see masked,
    /// such as `/auth/token`. Rules and approvals use the real values.
    #[serde(default)]
    secret_params: Vec<String>,
    /// The arguments before the tool added its defaults, if they differ from `params`, in at most 16 KiB.
    /// An approval that the LLM proxy obtained for exactly these arguments also applies to this call.
    #[schema(value_type = Option<Object>)]
    given_params: Option<Box<RawValue>>,
    /// The estimated cost of the call. It cannot lower a price that a guard lists for the tool.
    estimate: Option<Price>,
    #[serde(default)]
    estimated_tokens: Count,
    /// The model that the call uses. Rules and budgets can match on it.
    #[serde(default)]
    model: String,
    model_call: Option<ModelCall>,
    proposal: Option<Box<Proposal>>,
    /// The subagent that makes the call, as `NAME` or `NAME#INSTANCE`. Repeats and loops are
    /// detected separately for each value, and an approval is valid only for the same `NAME`.
    #[serde(default)]
    subagent: String,
    /// The working directory of the tool, as an absolute path. Relative paths in `params` are
    /// resolved against it, and an approval is valid only for the same directory.
    #[serde(default)]
    cwd: String,
    /// The directory of the agent's project, as an absolute path. It is the workspace of guards that
    /// have `workspace = ["."]`.
    #[serde(default)]
    project_dir: String,
    /// Up to 32 tags for rules, budgets and usage reports. They are written to the audit log.
    #[serde(default, deserialize_with = "deserialize_unique_map")]
    tags: HashMap<String, String>,
    /// Evaluates the call without changing any state. A dry run never returns ALLOW.
    #[serde(default)]
    dry_run: bool,
    /// The ID of the approval request for this call, when retrying after a decision.
    #[serde(default)]
    approval: String,
    /// Lets the call use an approval for the same tool, arguments, subagent and tags in this session.
    /// Each approval can be used once.
    #[serde(default)]
    follow_approval: bool,
    /// Up to 16 other sessions of the caller, whose run budgets also pay for the call.
    #[serde(default)]
    enclosing_sessions: Vec<String>,
    /// A random token (1 to 64 visible ASCII characters) for this attempt to execute the call.
    /// Repeat it on your own retries, and use a new one after a restart. It determines `replayed`
    /// in the response.
    #[serde(default)]
    attempt: String,
    /// The call's number within the session. If it is omitted, the cluster assigns the next number.
    #[serde(default)]
    call_number: Count,
    /// The `nonce` of the successor, when submitting a call that an approver edited.
    #[serde(default)]
    nonce: Count,
    /// The agent's own name for this run. Calls with the same key belong to the same session.
    #[serde(default)]
    session_key: String,
    /// Whether the session is shared by many runs. See the `Run` schema.
    #[serde(default)]
    shared_session: bool,
    /// The agent ID. It can be omitted if the API key belongs to the agent.
    #[serde(default)]
    agent: String,
    /// The team. Only a sidecar may supply it.
    #[serde(default)]
    team: String,
    /// The user. Only a sidecar may supply it.
    #[serde(default)]
    user: String,
    /// The name of one of the organization's guards to apply to the session.
    #[serde(default)]
    guard: String,
    /// Limits for this run. See the `Run` schema.
    #[serde(default)]
    #[schema(value_type = Option<Object>)]
    limits: Option<Box<proto::GuardConfig>>,
    /// The agent framework, such as `crewai` or `langgraph`.
    #[serde(default)]
    framework: String,
    /// Up to 32 key-value pairs that describe the session.
    #[serde(default, deserialize_with = "deserialize_unique_map")]
    metadata: HashMap<String, String>,
}

/// The agent's justification of a call, which approvers see. It can add to the risk that the tool
/// catalog states, but cannot reduce it. Every node stores it, so it must not contain secrets.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Proposal {
    /// A type that the call has in addition to those in the tool catalog.
    r#type: String,
    /// The reason for the call, at most 1,024 bytes.
    purpose: String,
    /// Up to 8 pieces of evidence.
    evidence: Vec<Evidence>,
    /// `isolated`, `limited`, `significant` or `critical`.
    blast_radius: String,
    /// Whether the effects of the call are impossible to undo.
    irreversible: bool,
    /// Up to 8 other actions that the agent considered, each of at most 256 bytes.
    alternatives: Vec<String>,
}

/// An earlier call or a signed statement. Evidence that the cluster cannot verify is not counted.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Evidence {
    /// The `Idempotency-Key` of an earlier call that was reported as successful.
    request_id: String,
    /// The session of that call. The default is the session of the proposal.
    session: String,
    /// A statement of at most 256 bytes. It requires `key` and `signature`.
    statement: String,
    /// The signer's Ed25519 public key, in hexadecimal.
    key: String,
    /// The signature, in hexadecimal. It covers these five values, separated by line feeds:
    /// `haltgate evidence v1`, the session ID, the tool name, the hash of the call's parameters in
    /// lowercase hexadecimal, and the statement.
    signature: String,
}

impl From<Proposal> for proto::Proposal {
    fn from(proposal: Proposal) -> Self {
        let evidence = proposal.evidence.into_iter().map(|item| proto::Evidence {
            request_id: item.request_id,
            session_id: item.session,
            statement: item.statement,
            key: item.key,
            signature: item.signature,
        });
        Self {
            r#type: proposal.r#type,
            purpose: proposal.purpose,
            evidence: evidence.collect(),
            blast_radius: proposal.blast_radius,
            irreversible: proposal.irreversible,
            alternatives: proposal.alternatives,
        }
    }
}

/// A request to a language model. An ordinary budget reserves its expected cost, and a strict one its
/// maximum cost.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ModelCall {
    /// An upper estimate of the input tokens, including those that may be read from a cache.
    #[serde(default)]
    input_tokens: Count,
    /// The output limit that the caller wants for each candidate. It is 0 for a request without
    /// output, such as one for embeddings.
    #[serde(default)]
    max_output_tokens: Count,
    /// The lowest output limit that is useful. If it is omitted, the limit is never lowered.
    #[serde(default)]
    min_output_tokens: Count,
    /// The number of candidate responses. The default is 1.
    #[serde(default)]
    candidates: Count,
    #[serde(default)]
    cache_write: CacheWrite,
    /// The provider's ID in the price table, such as `openai`.
    #[serde(default)]
    provider: String,
    /// Up to 8 options of the request that select a price, such as `service_tier`.
    #[serde(default, deserialize_with = "deserialize_unique_map")]
    price_context: HashMap<String, String>,
    /// Up to 64 tools that the provider may run, such as `web_search`. The guard's `allowed_tools`
    /// must allow each one.
    #[serde(default)]
    hosted_tools: Vec<String>,
    /// Upper estimates of up to 32 other billed units, such as `web_searches`.
    #[serde(default)]
    usage_details: HashMap<String, Count>,
    /// If it is positive, the provider adds input, such as a file or search results. The maximum input is
    /// then the model's whole context window, this many times.
    #[serde(default)]
    context_reads: Count,
    /// The most tokens that any tokenizer can count for the input, such as its length in bytes.
    #[serde(default)]
    max_input_tokens: Count,
    /// A cost that the price table does not know, in billionths of a US dollar.
    #[serde(default)]
    fee_nanos: Count,
}

/// The most expensive way in which the provider may store the input in its prompt cache: not at
/// all, for its default lifetime, or for an hour or more.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum CacheWrite {
    #[default]
    None,
    Default,
    Long,
}

impl From<ModelCall> for proto::ModelCall {
    fn from(call: ModelCall) -> Self {
        let usage_details = call.usage_details.into_iter();
        Self {
            input_tokens: call.input_tokens.0,
            max_input_tokens: call.max_input_tokens.0,
            max_output_tokens: call.max_output_tokens.0,
            min_output_tokens: call.min_output_tokens.0,
            candidates: call.candidates.saturating_u32(),
            cache_write: match call.cache_write {
                CacheWrite::None => proto::CacheWrite::None,
                CacheWrite::Default => proto::CacheWrite::Default,
                CacheWrite::Long => proto::CacheWrite::Long,
            }
            .into(),
            provider: call.provider,
            price_context: call.price_context,
            hosted_tools: call.hosted_tools,
            usage_details: usage_details.map(|(unit, count)| (unit, count.0)).collect(),
            unseen_input: call.context_reads.0 > 0,
            context_reads: call.context_reads.saturating_u32(),
            fee_nanos: i64::try_from(call.fee_nanos.0).unwrap_or(i64::MAX),
            ..Self::default()
        }
    }
}

/// Deserializes any JSON value, including `null`, which would otherwise be treated as absent.
fn deserialize_present<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Box<RawValue>>, D::Error> {
    Box::<RawValue>::deserialize(deserializer).map(Some)
}

impl Call {
    /// Checks that the body is either a tool call or a model call.
    fn check_kind(&self) -> Result<(), ValidationError> {
        let is_model_call = self.model_call.is_some();
        for (field, is_set) in [("tool", self.tool.is_some()), ("params", self.params.is_some())] {
            if is_set && is_model_call {
                return Err(ValidationError::new(field, "must be omitted from a model call"));
            }
            if !is_set && !is_model_call {
                return Err(ValidationError::new("body", format!("missing field `{field}`")));
            }
        }
        Ok(())
    }

    /// Moves the fields that describe the session out of the call.
    fn take_session_fields(&mut self) -> Run {
        Run {
            session_key: take(&mut self.session_key),
            shared_session: take(&mut self.shared_session),
            agent: take(&mut self.agent),
            team: take(&mut self.team),
            user: take(&mut self.user),
            tags: HashMap::new(),
            guard: take(&mut self.guard),
            limits: self.limits.take(),
            framework: take(&mut self.framework),
            metadata: take(&mut self.metadata),
        }
    }

    fn into_request(self, session_id: String, request_id: String) -> proto::PreExecRequest {
        proto::PreExecRequest {
            session_id,
            call_number: self.call_number.0,
            tool_name: self.tool.unwrap_or_default(),
            nonce: self.nonce.0,
            tags: self.tags,
            params_json: self
                .params
                .map_or(Vec::new(), |params| params.get().as_bytes().to_vec()),
            given_params_json: self.given_params.map_or(Vec::new(), |params| params.get().into()),
            secret_params: self.secret_params,
            estimated_cost_nanos: self.estimate.map(|amount| amount.0.nanos()),
            request_id,
            dry_run: self.dry_run,
            approval_id: self.approval,
            estimated_tokens: self.estimated_tokens.0,
            model: self.model,
            model_call: self.model_call.map(Into::into),
            proposal: self.proposal.map(|proposal| Box::new((*proposal).into())),
            follow_approval: self.follow_approval,
            enclosing_sessions: self.enclosing_sessions,
            subagent: self.subagent,
            cwd: self.cwd,
            project_dir: self.project_dir,
            attempt: self.attempt,
            ..proto::PreExecRequest::default()
        }
    }
}

/// The decision about a tool call. Run the tool only if `verdict` is exactly `ALLOW`, `replayed` is
/// false, and `request_id` matches the `Idempotency-Key` that you sent.
#[derive(Debug, Serialize, ToSchema)]
pub struct Decision {
    /// `ALLOW`, `DENY`, or `HITL` (human approval is required).
    pub verdict: &'static str,
    /// A stable, machine-readable reason for the verdict.
    pub reason: String,
    /// What the reason means for a client: `allowed`, `pending`, `stopped`, `exhausted`,
    /// `unaffordable`, `temporary`, `duplicate`, `forbidden` or `refused`.
    pub reason_class: String,
    /// The caller's next step: run the call, wait or deny it.
    #[serde(skip)]
    pub step: Step,
    /// A time no later than the start of the node's last check of the kill switch.
    #[serde(skip)]
    checked_at: Instant,
    /// A human-readable explanation. Its wording may change.
    pub message: String,
    /// The text to give to the model instead of the tool's result. It is null if the verdict is
    /// `ALLOW`.
    pub model_message: Option<String>,
    /// The session ID.
    pub session: String,
    call: Uint64String,
    /// The `Idempotency-Key` of the request.
    pub request_id: String,
    /// Whether this is the stored response to an earlier request with the same `Idempotency-Key`.
    /// On an `ALLOW`, it is false if that request had the same `attempt`. If it is true, another
    /// attempt may already have run the tool.
    pub replayed: bool,
    /// The approval request, if the verdict is `HITL`.
    pub approval: Option<Pending>,
    successor: Option<Successor>,
    /// The remaining budget, or null if it is unlimited.
    budget: Option<Budget>,
    /// The number of milliseconds after which a retry may succeed, or 0 if that is unknown.
    pub retry_after_ms: u64,
    /// For an allowed model call, the output limit that the budgets pay for. Do not request more
    /// from the provider.
    max_output_tokens: Option<u64>,
    /// Present and true for an allowed model call whose maximum cost a strict budget holds.
    #[serde(skip_serializing_if = "Option::is_none")]
    strict: Option<bool>,
    /// For an allowed call, the number of milliseconds after which its hold expires unless a
    /// heartbeat renews it.
    hold_ttl_ms: Option<u64>,
    /// Whether a rule depends on the success of this call. If so, report its outcome before you send
    /// the next call.
    await_report: bool,
    warnings: Vec<String>,
    /// The scope of the halt or guard that blocked the call, or the ID of the budget.
    pub blocked_by: Option<String>,
    /// The balance that denied the call, or else the tightest balance of a model call.
    balance: Option<CallerBalance>,
    /// A signed, single-use ticket in Base64, if the guard issues tickets.
    ticket: Option<String>,
    log_index: Uint64String,
    halt_epoch: Uint64String,
    audit_sequence: Uint64String,
}

/// The approval request that a call is waiting for.
#[derive(Debug, Serialize, ToSchema)]
pub struct Pending {
    pub id: String,
    #[schema(format = DateTime)]
    expires_at: Option<String>,
}

/// The remaining budget, in US dollars and in billionths of a dollar.
#[derive(Debug, Serialize, ToSchema)]
pub struct Budget {
    remaining: Amount,
    #[schema(value_type = String)]
    remaining_nanos: String,
}

/// Decide a tool call or model call
///
/// Finds or opens the session for `session_key`, and decides whether the call may run.
#[utoipa::path(
    post, path = "/v1/calls", request_body = Call,
    params(Wait, ("Idempotency-Key" = String, Header, description = "Identifies the call. A retry with the same key is not decided twice.")),
    responses((status = OK, body = Decision), (status = "default", body = ProblemDetails, content_type = "application/problem+json"))
)]
pub async fn decide_call(
    client: CallerClient,
    Query(wait): Query<Wait>,
    Body(mut call): Body<Call>,
) -> Result<Checked<Decision>, Problem> {
    let arrived = Instant::now();
    call.check_kind()?;
    let request_id = client.required_request_id()?;
    let wait = wait.duration()?;
    let session = sessions::find_or_open(&client, call.take_session_fields()).await?;
    let request = call.into_request(session, request_id);
    let decision = decide(&client, wait, request).await?;
    Ok(checked(decision.checked_at - arrived, decision))
}

/// Decide a tool call or model call in an existing session
#[utoipa::path(
    post, path = "/v1/sessions/{session}/calls", request_body = Call,
    params(("session" = String, Path), Wait,
        ("Idempotency-Key" = String, Header, description = "Identifies the call. A retry with the same key is not decided twice.")),
    responses((status = OK, body = Decision), (status = "default", body = ProblemDetails, content_type = "application/problem+json"))
)]
pub async fn decide_session_call(
    Path(session): Path<String>,
    client: CallerClient,
    Query(wait): Query<Wait>,
    Body(mut call): Body<Call>,
) -> Result<Checked<Decision>, Problem> {
    let arrived = Instant::now();
    call.check_kind()?;
    reject_session_fields(&call.take_session_fields())?;
    let request = call.into_request(session, client.required_request_id()?);
    let decision = decide(&client, wait.duration()?, request).await?;
    Ok(checked(decision.checked_at - arrived, decision))
}

/// Sends a PreExec request. If the verdict is HITL, it waits up to `wait` for the approver's
/// decision and then sends the request again.
pub async fn decide(
    client: &impl Caller,
    wait: Duration,
    request: proto::PreExecRequest,
) -> Result<Decision, RpcError> {
    let deadline = Instant::now() + wait;
    haltgate_protocol::agent::check_params_size(&request.params_json)?;
    let mut attempt = Attempt::new(request);
    loop {
        let sent_at = Instant::now();
        let response = client.call(attempt.request().clone()).await?;
        let step = attempt.on_response(&response);
        // If the wait times out, this node shuts down or a pause holds back an approved call, return
        // the HITL verdict so that the caller can retry.
        if let Step::Wait(wait) = &step
            && wait.delay.is_zero()
        {
            let decided = approvals::wait_for_decision(client, &response.session_id, &response.approval_id);
            if let Ok(Ok(decision)) = timeout_at(deadline, decided).await {
                attempt.on_decision(decision);
                continue;
            }
        }
        let approval = approval_details(client, &response).await?;
        return Ok(to_decision(response, sent_at, approval, &attempt, step));
    }
}

/// Fetches the approver's note and the successor for a denied call. The result is empty if no
/// approval request was involved.
async fn approval_details(
    client: &impl Caller,
    response: &proto::PreExecResponse,
) -> Result<proto::WaitApprovalResponse, RpcError> {
    if response.verdict() != proto::Verdict::Deny || response.approval_id.is_empty() {
        return Ok(proto::WaitApprovalResponse::default());
    }
    match approvals::current_state(client, &response.session_id, &response.approval_id).await {
        // The approval request is deleted after an hour, but the denial remains valid.
        Err(failure) if failure.code == Code::NotFound => Ok(proto::WaitApprovalResponse::default()),
        result => result,
    }
}

/// The maximum size in bytes of edited arguments that are quoted in the message for the model.
/// Larger arguments appear only in the response's `successor` field.
const MODEL_PARAMS_BYTES_MAX: usize = 4 << 10;

/// Builds the message that the model reads when a call is not run. It tells the model what to do
/// next, because a model that only sees a denial tends to look for a workaround.
fn model_message(
    response: &proto::PreExecResponse,
    approval: &proto::WaitApprovalResponse,
) -> Option<String> {
    let mut explanation = explain(&response.human_readable_reason, &response.reason);
    let has_alternative = explanation.contains(ALTERNATIVE_LABEL);
    if !approval.note.is_empty() {
        explanation = format!("{explanation} The approver's note: \"{}\".", approval.note);
    }
    let successor = approval.successor.as_ref();
    let edited = successor
        .map(|successor| marked_params(&successor.params_json, &successor.secret_params).masked())
        .filter(|params| (1..=MODEL_PARAMS_BYTES_MAX).contains(&params.len()));
    let text = match response.verdict() {
        proto::Verdict::Allow => return None,
        _ if let Some(params) = edited => format!(
            "Haltgate did not run this call: {explanation} Call the tool again with exactly these arguments{}: {}",
            match successor.is_some_and(|successor| !successor.secret_params.is_empty()) {
                true => ", but with your original values in place of the masked ones",
                false => "",
            },
            String::from_utf8_lossy(&params)
        ),
        proto::Verdict::Hitl if has_alternative => format!(
            "Haltgate requires human approval for this call (approval {}). {explanation} Do not retry it now or \
             work around the rule.",
            response.approval_id
        ),
        proto::Verdict::Hitl => format!(
            "Haltgate requires human approval for this call (approval {}). Do not retry it now, and do not try to achieve the \
             same result in another way.{}",
            response.approval_id,
            if response.reason.starts_with("policy:") { format!(" {explanation}") } else { String::new() }
        ),
        _ if response.reason == "session_paused" => {
            "Haltgate has paused this session, either at an operator's request or until an approver decides on \
             another call. Tell the user. You can retry this call after the session resumes.".to_owned()
        }
        _ if response.deny_reason() == proto::DenyReason::RunHalted => format!(
            "Haltgate has stopped this run: {explanation} Stop working and tell the user. You can retry the same call after the user \
             confirms that the run may continue."
        ),
        _ if response.retry_after_ms > 0 => format!(
            "Haltgate temporarily denied this call: {explanation} You can retry it in {} s.",
            response.retry_after_ms.div_ceil(1_000)
        ),
        _ if matches!(response.reason.as_str(), "evidence_missing" | "approval_void") => {
            format!("Haltgate denied this call: {explanation}")
        }
        _ if has_alternative => {
            format!("Haltgate denied this call: {explanation} Do not retry it or work around the rule.")
        }
        // A rule's message often suggests another way, which the generic advice would forbid.
        _ if !response.rule_message.is_empty() => {
            format!("Haltgate denied this call: {explanation} Do not retry it unchanged.")
        }
        _ => format!(
            "Haltgate denied this call: {explanation} Do not retry it or try to achieve the same result in another way. Tell the user what happened."
        ),
    };
    Some(text)
}

/// Joins the explanation of a verdict and the code of its reason.
pub fn explain(message: &str, reason: &str) -> String {
    format!("{} ({reason})", omit_repeated_name(message, reason))
}

/// Converts a verdict other than ALLOW to its form in this API.
pub fn refusal(response: &proto::PreExecResponse) -> Decision {
    let mut attempt = Attempt::new(proto::PreExecRequest::default());
    let step = attempt.on_response(response);
    to_decision(
        response.clone(),
        Instant::now(),
        proto::WaitApprovalResponse::default(),
        &attempt,
        step,
    )
}

fn to_decision(
    response: proto::PreExecResponse,
    sent_at: Instant,
    approval: proto::WaitApprovalResponse,
    attempt: &Attempt,
    step: Step,
) -> Decision {
    let is_model_call = attempt.request().model_call.is_some();
    let class = response.reason_class().as_str_name();
    let verdict = response.verdict();
    let is_pending = verdict == proto::Verdict::Hitl;
    let is_allowed = verdict == proto::Verdict::Allow;
    Decision {
        verdict: verdict.as_str_name(),
        model_message: model_message(&response, &approval),
        step,
        checked_at: sent_at + Duration::from_millis(response.checked_after_ms).min(sent_at.elapsed()),
        reason: response.reason,
        reason_class: class.trim_start_matches("REASON_CLASS_").to_lowercase(),
        message: response.human_readable_reason,
        session: response.session_id,
        call: Uint64String(response.call_number),
        request_id: response.request_id,
        replayed: response.replayed,
        approval: is_pending.then_some(Pending {
            id: response.approval_id,
            expires_at: time(response.approval_expires_at_ns),
        }),
        successor: approval
            .successor
            .and_then(|successor| Successor::from_proto(successor, approval.note)),
        budget: response.budget_remaining_nanos.map(|nanos| Budget {
            remaining: Amount(haltgate_decision::NanoUsd::new(nanos)),
            remaining_nanos: nanos.to_string(),
        }),
        retry_after_ms: response.retry_after_ms,
        max_output_tokens: (is_allowed && is_model_call).then_some(response.max_output_tokens),
        strict: response.strict.then_some(true),
        hold_ttl_ms: is_allowed.then_some(response.hold_ttl_ms),
        await_report: response.await_report,
        warnings: response.warnings,
        balance: response.balance.map(Into::into),
        blocked_by: non_empty(response.blocked_by_scope),
        ticket: non_empty(tickets::encode(&response.authorization)),
        log_index: Uint64String(response.log_index),
        halt_epoch: Uint64String(response.halt_epoch),
        audit_sequence: Uint64String(response.audit_sequence),
    }
}

/// Rejects session fields in the body when the path identifies the session, instead of silently
/// ignoring them.
fn reject_session_fields(run: &Run) -> Result<(), ValidationError> {
    if *run != Run::default() {
        let reason = "and the other session fields must be omitted because the path identifies the session";
        return Err(ValidationError::new("session_key", reason));
    }
    Ok(())
}
