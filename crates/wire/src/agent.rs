//! `shackle.v1`: what agents ask and report, and what they are told.

pub mod labels;
pub mod session;
pub mod ticket;

use std::collections::HashMap;

use audit::facts::Software;
use decision::breaker::limits::has_error_signal;
use decision::params::json::Value;
use decision::{
    AgentId, ApprovalId, Digest, DurationNs, GuardId, NanoUsd, Number, OrganizationId, Reason, RequestId,
    SessionId, SessionKey, Timestamp, ToolName, Verdict, params,
};
use machine::command::{AgentPattern, EndSession, Params, PostExec, PreExec, Principal, Register, Usage};
use machine::reply::{Registered, VerdictReply};
use unicode_normalization::is_nfkc;
use unicode_security::{MixedScript as _, skeleton};

use crate::enum_map;
use crate::error::RpcError;
use crate::guard_config::guard_config;
use crate::money;
use crate::proto::shackle::v1 as proto;
use crate::request_fingerprint::{Fingerprint, request, request_id};
use crate::validate::{ValidationError, bounded, bounded_pairs, id, is_visible, label, optional};
use crate::version::{Version, negotiate};

/// Longest `params_json`, bytes: parameters of a tool call; larger ones go by their digest.
pub const PARAMS_BYTES_MAX: usize = 64 * 1024;
/// Longest `error_message`, bytes: searched for signals, not kept.
pub const ERROR_MESSAGE_BYTES_MAX: usize = 4_096;
/// Longest text that an agent says of itself, bytes.
const LABEL_BYTES_MAX: usize = 256;

/// Reads a registration. An empty `organization_id` is the principal's own.
///
/// Whether the principal may speak for the agent is the caller's question.
///
/// # Errors
/// INVALID_REQUEST, or PROTOCOL_VERSION_MISMATCH.
pub fn register(message: &proto::RegisterRequest, by: Principal) -> Result<(Register, Version), RpcError> {
    let version = negotiate(&message.protocol_version)?;
    let organization = match (message.organization_id.as_str(), by.organization.as_ref()) {
        ("", Some(own)) => own.clone(),
        (named, _) => id("organization_id", OrganizationId::parse(named))?,
    };
    let agent = match (message.agent_id.as_str(), by.agents.as_slice()) {
        ("", [AgentPattern::Exact(own)]) => own.clone(),
        (named, _) => id("agent_id", AgentId::parse(named))?,
    };
    let resume = optional("session_id", &message.session_id, SessionId::parse)?;
    let session_key = optional("session_key", &message.session_key, SessionKey::parse)?;
    if resume.is_some() && session_key.is_some() {
        return Err(ValidationError::new("session_key", "must be empty where a session_id is named").into());
    }
    if resume.is_some() && message.shared_session {
        return Err(ValidationError::new("shared_session", "must be false where a session_id is named").into());
    }
    let software = software(message)?;
    bounded_pairs("metadata", message.metadata.iter())?;
    let guard = optional("guard_id", &message.guard_id, GuardId::parse)?;
    let request = request(&message.request_id, || {
        let payload = Fingerprint::of("register")
            .text(organization.as_str())
            .text(agent.as_str())
            .text(&message.session_id)
            .text(&message.guard_id)
            .text(&message.agent_version)
            .text(&message.framework)
            .text(&message.runtime)
            .text(&version.to_string())
            .pairs(message.metadata.iter());
        // What came later is not in the payload where it is not set: retries cross an upgrade.
        let payload = match &session_key {
            Some(key) => payload.text(key.as_str()),
            None => payload,
        };
        match message.shared_session {
            true => payload.flag(true),
            false => payload,
        }
    })?;
    let metadata = message
        .metadata
        .iter()
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect();
    Ok((
        Register {
            by,
            organization,
            agent,
            resume,
            request,
            metadata,
            guard,
            session_key,
            shared_session: message.shared_session.then_some(true),
            software,
        },
        version,
    ))
}

fn software(message: &proto::RegisterRequest) -> Result<Option<Software>, ValidationError> {
    let software = Software {
        agent_version: said("agent_version", &message.agent_version)?.unwrap_or_default(),
        framework: said("framework", &message.framework)?.unwrap_or_default(),
        runtime: said("runtime", &message.runtime)?.unwrap_or_default(),
    };
    Ok((software != Software::default()).then_some(software))
}

/// A question about one call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParsedPreExec<'m> {
    pub call: PreExec,
    /// Only asks: nothing is written, and the answer is never ALLOW.
    pub dry_run: bool,
    /// What rules look at; it stays at the edge.
    pub looked_at: RuleInput<'m>,
}

/// What rules look at besides the tool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuleInput<'m> {
    pub tags: &'m HashMap<String, String>,
    /// The arguments' object; none where only a digest came, or where they are malformed.
    pub params: Option<Value<'m>>,
}

/// Reads a question. The parameters are looked at here and go no further.
///
/// # Errors
/// Anything that is not a well-formed call. Parameters that cannot be canonicalized, or that are not what their
/// digest says, are no error: they are denied, and recorded (R1).
pub fn pre_exec(
    message: &proto::PreExecRequest,
    by: Principal,
) -> Result<ParsedPreExec<'_>, ValidationError> {
    let session = id("session_id", SessionId::parse(&message.session_id))?;
    // What a request names, the cluster can number.
    if message.request_id.is_empty() {
        above_zero("call_number", message.call_number)?;
        above_zero("nonce", message.nonce)?;
    }
    let tool = tool_name(&message.tool_name)?;
    let estimate = money::amount(
        "estimated_cost_usd",
        message.estimated_cost_usd,
        "estimated_cost_nanos",
        message.estimated_cost_nanos,
    )?;
    bounded_pairs("tags", message.tags.iter())?;
    let Inspected {
        digest,
        params,
        numbers,
        value,
    } = inspect(&message.tool_params_hash, &message.params_json)?;
    let parent_guard = said("parent_guard_id", &message.parent_guard_id)?;
    let approval = optional("approval_id", &message.approval_id, ApprovalId::parse)?;
    let request = request(&message.request_id, || {
        let payload = Fingerprint::of("pre_exec")
            .number(message.call_number)
            .text(tool.as_str())
            .amount(estimate)
            .text(&message.parent_guard_id)
            .number(message.nonce)
            .pairs(message.tags.iter())
            .flag(message.dry_run)
            .number(message.estimated_tokens)
            .flag(params == Params::HashOnly)
            .later("model", &message.model);
        match &digest {
            Some(digest) => payload.bytes(digest.as_bytes()),
            // No canonical form: the raw bytes' digest tells one malformed call from another.
            None => payload
                .bytes(&message.tool_params_hash)
                .bytes(Digest::of(&message.params_json).as_bytes()),
        }
    })?;
    let call = PreExec {
        by,
        session,
        call_number: message.call_number,
        tool,
        digest,
        params,
        estimate,
        nonce: message.nonce,
        request,
        parent_guard,
        approval,
        numbers,
        rules: None,
        follows: message.follow_approval.then_some(true),
        model: said("model", &message.model)?,
        tokens: (message.estimated_tokens > 0).then_some(message.estimated_tokens),
    };
    Ok(ParsedPreExec {
        call,
        dry_run: message.dry_run,
        looked_at: RuleInput {
            tags: &message.tags,
            params: value,
        },
    })
}

/// Reads a name that may be left out.
fn said(field: &'static str, text: &str) -> Result<Option<String>, ValidationError> {
    label(field, text, 0, LABEL_BYTES_MAX)?;
    Ok((!text.is_empty()).then(|| text.to_owned()))
}

struct Inspected<'m> {
    digest: Option<Digest>,
    params: Params,
    numbers: Vec<Number>,
    value: Option<Value<'m>>,
}

/// Finds what the log may know of the parameters.
fn inspect<'m>(given: &[u8], params_json: &'m [u8]) -> Result<Inspected<'m>, ValidationError> {
    let given = match given {
        [] => None,
        bytes => Some(Digest::from_slice(bytes).ok_or_else(|| {
            ValidationError::new("tool_params_hash", "must be a SHA-256 digest of 32 bytes")
        })?),
    };
    if params_json.len() > PARAMS_BYTES_MAX {
        return Err(ValidationError::new(
            "params_json",
            format!("must be at most {PARAMS_BYTES_MAX} bytes: send the digest of larger parameters"),
        ));
    }
    let bare = |digest, params| Inspected {
        digest,
        params,
        numbers: Vec::new(),
        value: None,
    };
    if params_json.is_empty() {
        let needed = "is needed, or params_json: `{}` where there are none";
        let digest = given.ok_or_else(|| ValidationError::new("tool_params_hash", needed))?;
        return Ok(bare(Some(digest), Params::HashOnly));
    }
    let inspected = params::inspect(params_json);
    if inspected.digest.is_none() || given.is_some_and(|given| Some(given) != inspected.digest) {
        return Ok(bare(None, Params::Malformed));
    }
    Ok(Inspected {
        digest: inspected.digest,
        params: if inspected.opaque {
            Params::Opaque
        } else {
            Params::Clear
        },
        numbers: inspected.numbers(),
        value: inspected.value,
    })
}

/// Reads a report. The error text is searched for signals and dropped.
///
/// # Errors
/// Anything that is not a well-formed report.
pub fn post_exec(message: &proto::PostExecNotification, by: Principal) -> Result<PostExec, ValidationError> {
    let session = id("session_id", SessionId::parse(&message.session_id))?;
    let call = optional("call_request_id", &message.call_request_id, RequestId::parse)?;
    match call {
        Some(_) if message.call_number > 0 => {
            return Err(ValidationError::new(
                "call_request_id",
                "must be empty where a call_number is named",
            ));
        }
        Some(_) => {}
        None => above_zero("call_number", message.call_number)?,
    }
    let named = money::amount(
        "actual_cost_usd",
        message.actual_cost_usd,
        "actual_cost_nanos",
        message.actual_cost_nanos,
    )?;
    // SP/1.0 cannot say "unknown": a report with no price and no tokens says nothing about the cost.
    let (actual, model) = match message.cost_known {
        Some(false) => (None, None),
        Some(true) => (Some(named.unwrap_or(NanoUsd::ZERO)), None),
        None => (named, Some(message.model_used.clone())),
    };
    bounded(
        "error_message",
        &message.error_message,
        0,
        ERROR_MESSAGE_BYTES_MAX,
    )?;
    let usage = usage(message)?;
    let result = match message.result_hash.as_slice() {
        [] => None,
        bytes => Some(Digest::from_slice(bytes).ok_or_else(|| {
            ValidationError::new("result_hash", "must be a SHA-256 digest of 32 bytes, or empty")
        })?),
    };
    let error_signal = has_error_signal(&message.error_message);
    let request = request(&message.request_id, || {
        report(message, actual, error_signal, call.as_ref())
    })?;
    if message.partial && request.is_none() {
        return Err(ValidationError::new(
            "request_id",
            "a partial report needs one, so that it counts once",
        ));
    }
    Ok(PostExec {
        by,
        session,
        call_number: message.call_number,
        actual,
        success: message.success,
        error_signal,
        partial: message.partial,
        request,
        tokens_in: message.tokens_in,
        tokens_out: message.tokens_out,
        model,
        result,
        call,
        labels: Some(labels::named(&message.labels)?).filter(|labels| !labels.is_empty()),
        usage,
    })
}

fn usage(message: &proto::PostExecNotification) -> Result<Option<Usage>, ValidationError> {
    if message.tokens_cached > message.tokens_in {
        return Err(ValidationError::new(
            "tokens_cached",
            "must be a part of tokens_in",
        ));
    }
    let usage = Usage {
        tokens_cached: message.tokens_cached,
        model: said("model_used", &message.model_used)?.unwrap_or_default(),
        duration_ms: u64::try_from(message.duration_ms)
            .map_err(|_| ValidationError::new("duration_ms", "must be 0 or more"))?,
    };
    Ok((usage != Usage::default()).then_some(usage))
}

/// What a report that is sent again must agree with.
fn report(
    message: &proto::PostExecNotification,
    actual: Option<NanoUsd>,
    error_signal: bool,
    call: Option<&RequestId>,
) -> Fingerprint {
    let payload = Fingerprint::of("post_exec")
        .number(message.call_number)
        .amount(actual)
        .flag(message.success)
        .flag(error_signal)
        .flag(message.partial)
        .number(message.tokens_in)
        .number(message.tokens_out)
        .text(&message.model_used)
        .bytes(&message.result_hash)
        .later("labels", &message.labels.join(" "));
    let payload = match message.tokens_cached {
        0 => payload,
        cached => payload.text("tokens_cached").number(cached),
    };
    // Tokens that shall not be priced; all other reports have the bytes that they had before this was told apart.
    let unpriced = message.cost_known == Some(false) && (message.tokens_in, message.tokens_out) != (0, 0);
    let payload = if unpriced {
        payload.text("unpriced")
    } else {
        payload
    };
    match call {
        Some(call) => payload.text(call.as_str()),
        None => payload,
    }
}

/// A sign of life, and what the agent reckons it has left.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParsedHeartbeat {
    pub session: SessionId,
    /// Compared with the cluster's figure, never believed.
    pub reckoned: NanoUsd,
}

/// Reads a tool's name: one that people, and whoever writes rules, read as what it is. Characters that do not show, blanks
/// around it, forms that Unicode holds for the same, and letters of other scripts that spell an ASCII name are refused.
pub(crate) fn tool_name(text: &str) -> Result<ToolName, ValidationError> {
    const FIELD: &str = "tool_name";
    let name = id(FIELD, ToolName::parse(text))?;
    if text.is_ascii() && text.trim() == text {
        return Ok(name);
    }
    let wrong = if text.trim() != text {
        "must not begin or end with blanks"
    } else if !text.chars().all(is_visible) || has_unseen_marks(text) {
        "must not have characters that do not show"
    } else if !is_nfkc(text) {
        "must be in Unicode's normal form KC"
    } else if skeleton(text).all(|letter| letter.is_ascii()) {
        "spells an ASCII name in letters of another script"
    } else if text.split(|c: char| !c.is_alphabetic()).any(mixes_look_alikes) {
        "has, among ASCII letters, one of another script that looks like them"
    } else {
        return Ok(name);
    };
    Err(ValidationError::new(FIELD, wrong))
}

/// Marks and fillers that a skeleton leaves out. One of them makes a picture of the symbol before it, as in "⚙️".
fn has_unseen_marks(text: &str) -> bool {
    let before = std::iter::once(' ').chain(text.chars());
    before.zip(text.chars()).any(|(before, c)| {
        let draws = c == '\u{fe0f}' && c != before && !before.is_ascii() && !before.is_alphanumeric();
        !draws && skeleton(c.encode_utf8(&mut [0; 4])).next().is_none()
    })
}

fn mixes_look_alikes(word: &str) -> bool {
    let is_foreign = |c: &char| !format!("a{c}").as_str().is_single_script();
    let looks_ascii = |c: char| skeleton(c.encode_utf8(&mut [0; 4])).all(|like| like.is_ascii_alphabetic());
    word.chars().any(|c| c.is_ascii()) && word.chars().filter(is_foreign).any(looks_ascii)
}

pub fn heartbeat(message: &proto::Heartbeat) -> Result<ParsedHeartbeat, ValidationError> {
    Ok(ParsedHeartbeat {
        session: id("session_id", SessionId::parse(&message.session_id))?,
        reckoned: money::signed("local_budget_remaining", message.local_budget_remaining)?,
    })
}

/// Reads the wish to end a session.
///
/// It carries no retry key: ending twice is one end.
pub fn end_session(message: &proto::EndSessionRequest, by: Principal) -> Result<EndSession, ValidationError> {
    if !message.request_id.is_empty() {
        request_id(&message.request_id)?;
    }
    Ok(EndSession {
        by,
        session: id("session_id", SessionId::parse(&message.session_id))?,
    })
}

pub fn session_id(text: &str) -> Result<SessionId, ValidationError> {
    id("session_id", SessionId::parse(text))
}

pub fn register_response(
    registered: &Registered,
    spoken: Version,
    daemon_version: &str,
) -> proto::RegisterResponse {
    proto::RegisterResponse {
        session_id: registered.session.as_str().to_owned(),
        daemon_version: daemon_version.to_owned(),
        negotiated_protocol: spoken.to_string(),
        active_config: Some(guard_config(&registered.guard)),
        daemon_time_ns: nanoseconds(registered.place.time),
    }
}

/// Writes a verdict as its agent may see it: the first reason only, and of a denial by chance what it stands for.
pub fn pre_exec_response(answer: &VerdictReply) -> proto::PreExecResponse {
    let shown = shown_reason(&answer.reason);
    // A denial by chance looks like the one it stands for, in its figure too.
    let remaining = if shown == answer.reason {
        answer.remaining
    } else {
        Some(NanoUsd::ZERO)
    };
    let reason = shown.word().into_owned();
    proto::PreExecResponse {
        session_id: answer.session.as_str().to_owned(),
        call_number: answer.call_number,
        verdict: verdict(answer.verdict).into(),
        deny_reason: match answer.verdict {
            Verdict::Deny => enum_map::deny_reason(shown.deny_reason()),
            Verdict::Allow | Verdict::Hitl => proto::DenyReason::Unspecified,
        }
        .into(),
        human_readable_reason: match &answer.blocked_by {
            Some(meter) if meter.contains('#') => {
                format!("The meter {meter} has too little left for this call.")
            }
            _ if let Some(because) = &answer.because => format!("{} {because}", shown.text()),
            Some(_) | None => shown.text().to_owned(),
        },
        budget_remaining_usd: remaining.map_or(0.0, money::to_dollars),
        repeat_count: i32::try_from(answer.repeats).unwrap_or(i32::MAX),
        daemon_time_ns: nanoseconds(answer.place.time),
        probabilistic_deny: false,
        all_reasons: vec![reason.clone()],
        reason,
        approval_id: answer
            .approval_id
            .as_ref()
            .map(|id| id.as_str().to_owned())
            .unwrap_or_default(),
        authorization: Vec::new(),
        warnings: answer
            .warnings
            .iter()
            .map(|warning| warning.as_str().to_owned())
            .collect(),
        replayed: answer.replayed,
        log_index: answer.place.log_index,
        halt_epoch: answer.place.halt_epoch,
        budget_remaining_nanos: remaining.map(NanoUsd::nanos),
        blocked_by_scope: answer.blocked_by.clone().unwrap_or_default(),
        retry_after_ms: answer.retry_after.map_or(0, DurationNs::millis_up),
        audit_sequence: answer.place.sequence,
        request_id: String::new(),
        approval_expires_at_ns: 0,
    }
}

/// Rule X is not told to agents: it stands for `budget_exhausted`.
fn shown_reason(reason: &Reason) -> Reason {
    match reason {
        Reason::Probabilistic => Reason::BudgetExhausted,
        Reason::DryRun(inner) => Reason::DryRun(Box::new(shown_reason(inner))),
        other => other.clone(),
    }
}

/// Writes the answer to a heartbeat: what the session's account has left (none: unlimited), and the reason of the
/// halt that covers it.
pub fn heartbeat_ack(
    pulse: &ParsedHeartbeat,
    available: Option<NanoUsd>,
    halt_reason: Option<String>,
    now: Timestamp,
) -> proto::HeartbeatAck {
    let drift = available.is_some_and(|available| available.nanos().abs_diff(pulse.reckoned.nanos()) > 1);
    proto::HeartbeatAck {
        session_id: pulse.session.as_str().to_owned(),
        daemon_budget_remaining: available.map_or(0.0, money::to_dollars),
        drift_detected: drift,
        daemon_time_ns: nanoseconds(now),
        halted: halt_reason.is_some(),
        halt_reason: halt_reason.unwrap_or_default(),
    }
}

pub(crate) const fn verdict(verdict: Verdict) -> proto::Verdict {
    match verdict {
        Verdict::Allow => proto::Verdict::Allow,
        Verdict::Deny => proto::Verdict::Deny,
        Verdict::Hitl => proto::Verdict::Hitl,
    }
}

/// Log time as the wire has it.
pub fn nanoseconds(time: Timestamp) -> i64 {
    i64::try_from(time.nanos()).unwrap_or(i64::MAX)
}

fn above_zero(field: &'static str, value: u64) -> Result<(), ValidationError> {
    if value > 0 {
        Ok(())
    } else {
        Err(ValidationError::new(field, "must be 1 or more"))
    }
}
