//! Conversion of the `shackle.v1` requests that agents send, and of their responses.
//!
//! The parameters of a tool call are inspected here, on the node that receives the call. Only facts
//! about them, such as their digest, become part of the command, so the parameters never enter the
//! Raft log. Responses are also filtered here, because an agent sees less about a verdict than an
//! operator does.
//!
//! An agent opens a session with Register. It sends PreExec before each tool call to get a verdict
//! (ALLOW, DENY, or HITL if a human must approve), and PostExec afterward to report the cost. These
//! messages belong to SP/1.0, the published protocol that Haltgate implements and extends. A
//! *fingerprint* is a hash of a request's fields, which a retry with the same `request_id` must
//! match.
//!
//! Confusable tool names are rejected here. If the state machine compared their Unicode skeletons
//! instead, replicas would have to agree on tables that change between Unicode versions.

pub mod delegation;
mod loops;
pub mod model_call;
pub(crate) mod proposal;
pub mod report;
pub mod session;
pub mod ticket;

use std::collections::HashMap;

use haltgate_audit::facts::Software;
use haltgate_decision::breaker::session_limits::has_error_signal;
use haltgate_decision::identity::AgentPattern;
use haltgate_decision::machine_facts::MachineFacts;
use haltgate_decision::params::PARAMS_BYTES_MAX;
use haltgate_decision::params::json::Value;
use haltgate_decision::params::secret::{self, POINTER_BYTES_MAX, POINTERS_MAX};
use haltgate_decision::{
    AgentId, ApprovalId, AttemptToken, Digest, DurationNs, GuardId, NanoUsd, OrganizationId, Period, Reason,
    ReasonClass, RequestId, SessionId, SessionKey, Timestamp, ToolName, Verdict, params,
};
use haltgate_protocol::agent::{RENEWED_HOLDS_MAX, machine_facts, nanoseconds, verdict};
use haltgate_protocol::error::RpcError;
use haltgate_protocol::money;
use haltgate_protocol::proto::shackle::v1 as proto;
use haltgate_protocol::protocol_version::{Version, negotiate};
use haltgate_protocol::validate::{
    DIRECTORY_BYTES_MAX, ValidationError, bounded, bounded_pairs, id, is_visible, max_items, optional,
    reject, text_or_empty, visible_name,
};
use haltgate_state_machine::Owner;
use haltgate_state_machine::command::{
    ENCLOSING_SESSIONS_MAX, EndSession, Params, PreExec, Principal, Register,
};
use haltgate_state_machine::reply::{Registered, VerdictReply};
use haltgate_state_machine::row::balance::BalanceStatus;
use haltgate_state_machine::row::budget::UNLIMITED;
use unicode_normalization::is_nfkc;
use unicode_security::{MixedScript as _, skeleton};

use crate::enum_map;
use crate::guard_config::effective_config;
use crate::request_fingerprint::{Fingerprint, optional_request, request_id};

/// The maximum length of a descriptive name, such as a framework or a model, in bytes.
pub(crate) const LABEL_BYTES_MAX: usize = 256;

/// Parses a Register request and negotiates the protocol version.
///
/// An empty organization, agent, team or user is taken from the caller's identity. This
/// function does not check that the caller may act as the agent.
///
/// # Errors
/// Fails with INVALID_REQUEST if a field is invalid, and with PROTOCOL_VERSION_MISMATCH if the
/// protocol version is not supported.
pub fn register(
    message: &proto::RegisterRequest,
    caller: Principal,
) -> Result<(Register, Version), RpcError> {
    let version = negotiate(&message.protocol_version)?;
    let (organization, agent) = named_agent(&message.organization_id, &message.agent_id, &caller)?;
    let resume = optional("session_id", &message.session_id, SessionId::parse)?;
    let session_key = optional("session_key", &message.session_key, SessionKey::parse)?;
    if resume.is_some() && session_key.is_some() {
        return Err(ValidationError::new("session_key", "must be empty if session_id is set").into());
    }
    if resume.is_some() && message.shared_session {
        return Err(ValidationError::new("shared_session", "must be false if session_id is set").into());
    }
    let limits = message
        .limits
        .as_ref()
        .filter(|limits| **limits != proto::GuardConfig::default());
    let limits = limits.map(crate::guard_config::limits).transpose()?;
    if limits.is_some() && session_key.is_none() {
        let reason =
            "is required if limits are set, because limits belong to a run; choose a name such as run-42";
        return Err(ValidationError::new("session_key", reason).into());
    }
    let software = software(message)?;
    bounded_pairs("metadata", &message.metadata)?;
    let guard = optional("guard_id", &message.guard_id, GuardId::parse)?;
    let mut attribution = haltgate_protocol::attribution::parse(&message.team, &message.user, &message.tags)?;
    attribution.team = attribution.team.or_else(|| caller.attribution().team.clone());
    attribution.user = attribution.user.or_else(|| caller.attribution().user.clone());
    let request = optional_request(&message.request_id, || {
        let mut fingerprint = Fingerprint::new("register")
            .text(organization.as_str())
            .text(agent.as_str())
            .text(&message.session_id)
            .text(&message.guard_id)
            .text(&message.agent_version)
            .text(&message.framework)
            .text(&message.runtime)
            .text(&version.to_string())
            .pairs(&message.metadata)
            .optional_text("project_dir", &message.project_dir)
            .optional_text("attribution", &attribution.to_string());
        // The remaining fields are part of the fingerprint only if they are set.
        if let Some(key) = &session_key {
            fingerprint = fingerprint.text(key.as_str());
        }
        if message.shared_session {
            fingerprint = fingerprint.flag(true);
        }
        if let Some(limits) = &limits {
            fingerprint = fingerprint.text("limits").bytes(&limits.body());
        }
        fingerprint
    })?;
    let command = Register {
        by: caller,
        organization,
        agent,
        resume,
        request,
        metadata: message.metadata.clone().into_iter().collect(),
        guard,
        session_key,
        shared_session: message.shared_session,
        limits: limits.map(Box::new),
        software,
        project_dir: optional_directory("project_dir", &message.project_dir)?.map(str::to_owned),
        attribution: attribution.into_stored(),
    };
    Ok((command, version))
}

fn software(message: &proto::RegisterRequest) -> Result<Option<Software>, ValidationError> {
    let software = Software {
        agent_version: optional_name("agent_version", &message.agent_version)?.unwrap_or_default(),
        framework: optional_name("framework", &message.framework)?.unwrap_or_default(),
        runtime: optional_name("runtime", &message.runtime)?.unwrap_or_default(),
    };
    Ok((software != Software::default()).then_some(software))
}

/// A validated PreExec request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParsedPreExec<'m> {
    /// The command for the state machine. The results of the policy rules have not been added yet.
    pub call: PreExec,
    /// Whether to evaluate the call without changing any state. A dry run never returns ALLOW.
    pub dry_run: bool,
    /// The input for policy rules. It stays on this node and is not part of the command.
    pub rule_input: RuleInput<'m>,
}

/// The parts of a call that policy rules can test, in addition to the tool name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuleInput<'m> {
    /// The tags of the call.
    pub tags: &'m HashMap<String, String>,
    /// The parsed parameters, or `None` if they are malformed or the request contains only their
    /// digest.
    pub params: Option<Value<'m>>,
    /// The working directory of the tool, as an absolute path.
    pub cwd: Option<&'m str>,
    /// The directory of the agent's project, as an absolute path.
    pub project_dir: Option<&'m str>,
    /// The facts that the client reported about its machine.
    pub machine_facts: Option<Box<MachineFacts>>,
}

/// Parses a PreExec request, in which an agent requests permission to call a tool, and inspects its
/// parameters.
///
/// # Errors
/// Fails if a field is invalid. Parameters that cannot be canonicalized, or that do not match their
/// digest, are not an error. The state machine denies such a call instead, so that the audit log
/// records it.
pub fn pre_exec(
    message: &proto::PreExecRequest,
    caller: Principal,
) -> Result<ParsedPreExec<'_>, ValidationError> {
    let session = session_id(&message.session_id)?;
    // An agent may omit the call number and the nonce, and let the cluster assign them. It must
    // then send a request ID, so that a retry can be recognized.
    if message.request_id.is_empty() {
        above_zero("call_number", message.call_number)?;
        above_zero("nonce", message.nonce)?;
    }
    let model_call = model_call::parse(message)?;
    let (tool, params_json) = match model_call {
        Some(_) => (ToolName::for_model_call(&message.model), model_call::PARAMS_JSON),
        None => (tool_name(&message.tool_name)?, message.params_json.as_slice()),
    };
    let estimate = money::amount(
        "estimated_cost_usd",
        message.estimated_cost_usd,
        "estimated_cost_nanos",
        message.estimated_cost_nanos,
    )?;
    bounded_pairs("tags", &message.tags)?;
    let Inspected {
        digest,
        params,
        value,
    } = inspect(&message.tool_params_hash, params_json)?;
    check_secret_params(&message.secret_params, value.as_ref())?;
    let parent_guard = optional_name("parent_guard_id", &message.parent_guard_id)?;
    let approval = optional("approval_id", &message.approval_id, ApprovalId::parse)?;
    let proposal = proposal::parse(message.proposal.as_deref(), &session, &tool, digest)?;
    let request = optional_request(&message.request_id, || {
        let fingerprint = Fingerprint::new("pre_exec")
            .number(message.call_number)
            .text(tool.as_str())
            .amount(estimate)
            .text(&message.parent_guard_id)
            .number(message.nonce)
            .pairs(&message.tags)
            .flag(message.dry_run)
            .number(message.estimated_tokens)
            .flag(params == Params::HashOnly)
            .optional_text("model", &message.model)
            .optional_text("subagent", &message.subagent)
            .optional_text("cwd", &message.cwd)
            .optional_text("project_dir", &message.project_dir);
        let fingerprint = model_call::fingerprint(fingerprint, message.model_call.as_ref());
        let fingerprint = match &proposal {
            Some(proposal) => fingerprint.text("proposal").bytes(proposal.digest().as_bytes()),
            None => fingerprint,
        };
        match &digest {
            Some(digest) => fingerprint.bytes(digest.as_bytes()),
            // Malformed parameters have no canonical digest, so their raw bytes distinguish one
            // such call from another.
            None => fingerprint
                .bytes(&message.tool_params_hash)
                .bytes(Digest::sha256(&message.params_json).as_bytes()),
        }
    })?;
    let call = PreExec {
        by: caller,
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
        rules: None,
        model_aliases: haltgate_decision::ModelAliases::default(),
        has_error_signal: has_error_signal(&String::from_utf8_lossy(&message.params_json)),
        subagent: optional_name("subagent", &message.subagent)?,
        tags: attributes_digest(message),
        attribution: haltgate_protocol::attribution::of_call(&message.tags),
        conversation: loops::conversation(message)?,
        appears_read_only: loops::appears_read_only(message).then_some(true),
        attempt: optional("attempt", &message.attempt, AttemptToken::parse)?,
        follow_approval: message.follow_approval,
        enclosing: enclosing_sessions(&message.enclosing_sessions)?,
        recipient: optional(
            "recipient_session_id",
            &message.recipient_session_id,
            SessionId::parse,
        )?
        .filter(|_| model_call.is_none()),
        tool_call_id: (!message.tool_call_id.is_empty()).then(|| {
            Digest::sha256(message.tool_call_id.as_bytes())
                .leading_numbers()
                .0
        }),
        given_digest: given_digest(&message.given_params_json)?,
        model: optional_name("model", &message.model)?,
        tokens: (message.estimated_tokens > 0).then_some(message.estimated_tokens),
        model_call,
        proposal,
    };
    Ok(ParsedPreExec {
        call,
        dry_run: message.dry_run,
        rule_input: RuleInput {
            tags: &message.tags,
            params: value,
            cwd: optional_directory("cwd", &message.cwd)?,
            project_dir: optional_directory("project_dir", &message.project_dir)?,
            machine_facts: machine_facts::parse(message)?,
        },
    })
}

/// Returns the digest of a call's tags and directories, to which an approval is bound. The same
/// command can be harmless in one directory and destructive in another.
fn attributes_digest(message: &proto::PreExecRequest) -> Option<Digest> {
    let is_empty = message.tags.is_empty() && message.cwd.is_empty() && message.project_dir.is_empty();
    (!is_empty).then(|| {
        Fingerprint::new("tags")
            .pairs(&message.tags)
            .optional_text("cwd", &message.cwd)
            .optional_text("project_dir", &message.project_dir)
            .digest()
    })
}

/// Parses the IDs of enclosing sessions. Returns `None` for an empty list.
fn enclosing_sessions(ids: &[String]) -> Result<Option<Vec<SessionId>>, ValidationError> {
    const FIELD: &str = "enclosing_sessions";
    max_items(FIELD, ids.len(), ENCLOSING_SESSIONS_MAX.into())?;
    let parse =
        |id: &String| SessionId::parse(id).or_else(|_| reject(FIELD, "must contain only session IDs"));
    (!ids.is_empty())
        .then(|| ids.iter().map(parse).collect())
        .transpose()
}

/// Parses an optional absolute path. Returns `None` for an empty string.
fn optional_directory<'m>(field: &'static str, path: &'m str) -> Result<Option<&'m str>, ValidationError> {
    bounded(field, path, 0, DIRECTORY_BYTES_MAX)?;
    match path {
        "" => Ok(None),
        _ if path.starts_with('/') => Ok(Some(path)),
        _ => reject(field, "must be an absolute path, which starts with `/`"),
    }
}

/// Checks the pointers to secret values. A pointer that selects nothing is an error, because the
/// value that it was meant to select would be displayed.
fn check_secret_params(pointers: &[String], params: Option<&Value<'_>>) -> Result<(), ValidationError> {
    const FIELD: &str = "secret_params";
    if pointers.len() > POINTERS_MAX {
        return reject(FIELD, format!("must have at most {POINTERS_MAX} pointers"));
    }
    for pointer in pointers {
        bounded(FIELD, pointer, 1, POINTER_BYTES_MAX)?;
        if params.is_some_and(|params| secret::find(params, pointer).is_none()) {
            let reason = format!(
                "contains {pointer:?}, which does not select a value in the parameters; use a JSON Pointer such as \"/auth/token\""
            );
            return reject(FIELD, reason);
        }
    }
    Ok(())
}

/// Parses an optional descriptive name. Returns `None` for an empty string.
fn optional_name(field: &'static str, text: &str) -> Result<Option<String>, ValidationError> {
    visible_name(field, text, 0, LABEL_BYTES_MAX)?;
    Ok((!text.is_empty()).then(|| text.to_owned()))
}

/// The facts about a call's parameters, together with their parsed value.
struct Inspected<'m> {
    /// The digest of the canonical parameters, or `None` if they are malformed.
    digest: Option<Digest>,
    /// Whether the parameters are inspectable, opaque, malformed or given only as a digest.
    params: Params,
    value: Option<Value<'m>>,
}

/// Inspects the parameters and compares them with the digest that the agent sent, if there is one.
fn inspect<'m>(claimed_digest: &[u8], params_json: &'m [u8]) -> Result<Inspected<'m>, ValidationError> {
    let claimed_digest = match Digest::from_slice(claimed_digest) {
        None if !claimed_digest.is_empty() => {
            return reject("tool_params_hash", "must be a SHA-256 digest of 32 bytes");
        }
        digest => digest,
    };
    if params_json.len() > PARAMS_BYTES_MAX {
        return reject("params_json", format!("must be at most {PARAMS_BYTES_MAX} bytes"));
    }
    let without_value = |digest, params| Inspected {
        digest,
        params,
        value: None,
    };
    if params_json.is_empty() {
        let reason =
            "is required if params_json is empty; for a call without parameters, set params_json to `{}`";
        let digest = claimed_digest.ok_or_else(|| ValidationError::new("tool_params_hash", reason))?;
        return Ok(without_value(Some(digest), Params::HashOnly));
    }
    let inspected = params::inspect(params_json);
    if inspected.digest.is_none()
        || claimed_digest.is_some_and(|claimed_digest| Some(claimed_digest) != inspected.digest)
    {
        return Ok(without_value(None, Params::Malformed));
    }
    Ok(Inspected {
        digest: inspected.digest,
        params: if inspected.opaque {
            Params::Opaque
        } else {
            Params::Inspectable
        },
        value: inspected.value,
    })
}

/// A validated heartbeat.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParsedHeartbeat {
    /// The session to keep alive.
    pub session: SessionId,
    /// The remaining budget according to the agent. It is used only to detect a difference (drift)
    /// from the cluster's balance.
    pub reported_remaining: NanoUsd,
    /// The request IDs of the calls whose holds are to be renewed.
    pub renew_holds: Vec<RequestId>,
    /// The attempt token of those calls.
    pub attempt: Option<AttemptToken>,
}

/// Parses a tool name, and rejects names that could be confused with another name.
///
/// A look-alike name could evade the policy rules for a tool or deceive an approver. This function
/// therefore rejects surrounding whitespace, invisible characters, text that is not in Unicode
/// Normalization Form KC, and homoglyphs of ASCII letters.
pub(crate) fn tool_name(text: &str) -> Result<ToolName, ValidationError> {
    const FIELD: &str = "tool_name";
    let name = id(FIELD, ToolName::parse(text))?;
    if name.is_model_call() {
        let prefix = ToolName::MODEL_CALL_PREFIX;
        return reject(
            FIELD,
            format!("must not start with {prefix:?}, which identifies model calls"),
        );
    }
    if text.is_ascii() && text.trim() == text {
        return Ok(name);
    }
    let reason = if text.trim() != text {
        "must not start or end with whitespace"
    } else if !text.chars().all(is_visible) || has_invisible_marks(text) {
        "must not contain invisible characters"
    } else if !is_nfkc(text) {
        "must be in Unicode Normalization Form KC (NFKC)"
    } else if skeleton(text).all(|letter| letter.is_ascii()) {
        "must not imitate an ASCII name with look-alike letters from another script"
    } else if text.split(|c: char| !c.is_alphabetic()).any(mixes_look_alikes) {
        "must not mix ASCII letters with look-alike letters from another script"
    } else {
        return Ok(name);
    };
    reject(FIELD, reason)
}

/// Returns whether the text contains invisible marks or fillers, which the Unicode confusable
/// skeleton omits. One variation selector after a symbol is permitted, because it only selects the
/// emoji form, as in "⚙️".
fn has_invisible_marks(text: &str) -> bool {
    let before = std::iter::once(' ').chain(text.chars());
    before.zip(text.chars()).any(|(before, c)| {
        let selects_emoji = c == '\u{fe0f}' && c != before && !before.is_ascii() && !before.is_alphanumeric();
        !selects_emoji && skeleton(c.encode_utf8(&mut [0; 4])).next().is_none()
    })
}

/// Returns whether a word contains both ASCII characters and a homoglyph from another script.
fn mixes_look_alikes(word: &str) -> bool {
    // A character is foreign if it is not in the same script as the Latin letter `a`.
    let is_foreign = |c: &char| !format!("a{c}").as_str().is_single_script();
    let looks_ascii =
        |c: char| skeleton(c.encode_utf8(&mut [0; 4])).all(|prototype| prototype.is_ascii_alphabetic());
    word.chars().any(|c| c.is_ascii()) && word.chars().filter(is_foreign).any(looks_ascii)
}

/// Parses a heartbeat.
///
/// # Errors
/// Fails if the session ID, the amount or a request ID is invalid.
pub fn heartbeat(message: &proto::Heartbeat) -> Result<ParsedHeartbeat, ValidationError> {
    max_items("renew_holds", message.renew_holds.len(), RENEWED_HOLDS_MAX)?;
    let renewed = message
        .renew_holds
        .iter()
        .map(|text| id("renew_holds", RequestId::parse(text)));
    Ok(ParsedHeartbeat {
        session: session_id(&message.session_id)?,
        reported_remaining: money::signed("local_budget_remaining", message.local_budget_remaining)?,
        renew_holds: renewed.collect::<Result<_, _>>()?,
        attempt: optional("attempt", &message.attempt, AttemptToken::parse)?,
    })
}

/// Parses an EndSession request. The command has no idempotency key, because ending a session is
/// already idempotent.
///
/// # Errors
/// Fails if the session ID or the optional request ID is malformed.
pub fn end_session(
    message: &proto::EndSessionRequest,
    caller: Principal,
) -> Result<EndSession, ValidationError> {
    if !message.request_id.is_empty() {
        request_id(&message.request_id)?;
    }
    let session = session_id(&message.session_id)?;
    Ok(EndSession { by: caller, session })
}

/// Parses a `session_id` field.
///
/// # Errors
/// Fails if the ID is malformed.
pub fn session_id(text: &str) -> Result<SessionId, ValidationError> {
    id("session_id", SessionId::parse(text))
}

/// Builds the response to a Register request.
pub fn register_response(
    register: &Register,
    registered: &Registered,
    negotiated: Version,
    daemon_version: &str,
) -> proto::RegisterResponse {
    proto::RegisterResponse {
        session_id: registered.session.as_str().to_owned(),
        daemon_version: daemon_version.to_owned(),
        negotiated_protocol: negotiated.to_string(),
        active_config: Some(effective_config(&registered.guard)),
        daemon_time_ns: nanoseconds(registered.position.time),
        organization_id: register.organization.to_string(),
        proxy: register.by.proxy.clone().unwrap_or_default(),
    }
}

fn given_digest(json: &[u8]) -> Result<Option<Digest>, ValidationError> {
    // Unlike `params_json`, this field does not count toward any limit on work.
    const GIVEN_PARAMS_BYTES_MAX: usize = 16 << 10;
    if json.is_empty() {
        return Ok(None);
    }
    if json.len() > GIVEN_PARAMS_BYTES_MAX || !json.trim_ascii_start().starts_with(b"{") {
        return reject(
            "given_params_json",
            format!("must be a JSON object of at most {GIVEN_PARAMS_BYTES_MAX} bytes"),
        );
    }
    Ok(haltgate_decision::params::inspect(json).digest)
}

/// Builds the response to a PreExec request.
///
/// The agent receives only the first reason, as filtered by `reason_for_agent`. The caller must
/// fill in `authorization`, `request_id` and `approval_expires_at_ns`.
pub fn pre_exec_response(reply: &VerdictReply) -> proto::PreExecResponse {
    let agent_reason = reason_for_agent(&reply.reason);
    // If the reason was replaced with `budget_exhausted`, report a balance of zero to match it.
    let remaining = if agent_reason == reply.reason {
        reply.remaining
    } else {
        Some(NanoUsd::ZERO)
    };
    let mut balance = reply.balance.clone();
    if let Some(balance) = balance.as_mut().filter(|_| agent_reason != reply.reason) {
        balance.remaining = 0;
    }
    // A rate limit has no retry time if the call can never fit.
    let is_rate_limited = reply.retry_after.is_some()
        && balance
            .as_ref()
            .is_some_and(|balance| balance.period == Period::Minute);
    let class = match agent_reason.class() {
        ReasonClass::Unaffordable | ReasonClass::Exhausted if is_rate_limited => ReasonClass::Temporary,
        class => class,
    };
    let reason = agent_reason.code().into_owned();
    proto::PreExecResponse {
        session_id: reply.session.as_str().to_owned(),
        call_number: reply.call_number,
        verdict: verdict(reply.verdict).into(),
        deny_reason: match reply.verdict {
            Verdict::Deny => haltgate_protocol::enum_map::deny_reason(agent_reason.deny_reason()),
            Verdict::Allow | Verdict::Hitl => proto::DenyReason::Unspecified,
        }
        .into(),
        human_readable_reason: match (&reply.explanation, &reply.findings) {
            (Some(explanation), _) => explanation.clone(),
            (None, Some(findings)) => findings.explain(agent_reason.explanation()),
            (None, None) => agent_reason.explanation().to_owned(),
        },
        balance: balance.as_deref().map(balance_status),
        budget_remaining_usd: remaining.map_or(0.0, money::to_dollars),
        repeat_count: i32::try_from(reply.repeats).unwrap_or(i32::MAX),
        daemon_time_ns: nanoseconds(reply.position.time),
        probabilistic_deny: false,
        all_reasons: vec![reason.clone()],
        reason_class: enum_map::reason_class(class).into(),
        reason,
        approval_id: text_or_empty(reply.approval_id.as_ref()),
        authorization: Vec::new(),
        warnings: reply
            .warnings
            .iter()
            .map(|warning| warning.as_str().to_owned())
            .collect(),
        replayed: reply.replayed,
        log_index: reply.position.log_index,
        halt_epoch: reply.position.halt_epoch,
        budget_remaining_nanos: remaining.map(NanoUsd::nanos),
        blocked_by_scope: reply.blocked_by.clone().unwrap_or_default(),
        retry_after_ms: reply.retry_after.map_or(0, DurationNs::millis_rounded_up),
        audit_sequence: reply.position.sequence,
        request_id: String::new(),
        approval_expires_at_ns: 0,
        checked_after_ms: 0,
        shadow_mode: match reply.shadow_owner {
            None => proto::ShadowMode::Unspecified,
            Some(Owner::Organization) => proto::ShadowMode::Organization,
            Some(Owner::Cluster) => proto::ShadowMode::Cluster,
        }
        .into(),
        strict: reply.is_strict.is_some(),
        max_output_tokens: reply.max_output_tokens.unwrap_or(0),
        hold_ttl_ms: reply.hold_ttl.map_or(0, DurationNs::millis_rounded_up),
        await_report: reply.is_prerequisite.is_some(),
        rule_message: text_or_empty(
            reply
                .findings
                .as_ref()
                .and_then(|findings| findings.message.as_ref()),
        ),
    }
}

/// Converts what a caller may know about a balance to a message.
pub fn balance_status(status: &BalanceStatus) -> proto::BalanceStatus {
    let remaining = if status.amount == UNLIMITED {
        UNLIMITED
    } else {
        status.remaining
    };
    proto::BalanceStatus {
        budget: status.budget.to_string(),
        value: status.value.clone(),
        unit: status.unit.to_string(),
        period: status.period.to_string(),
        amount: status.unit.format(status.amount),
        remaining: status.unit.format(remaining),
        resets_at_ns: status.resets_at.map_or(0, nanoseconds),
    }
}

/// Parses the organization and the agent of a request, which default to those of the caller.
pub fn named_agent(
    organization_id: &str,
    agent_id: &str,
    caller: &Principal,
) -> Result<(OrganizationId, AgentId), ValidationError> {
    let organization = match (organization_id, caller.organization.as_ref()) {
        ("", Some(caller_organization)) => caller_organization.clone(),
        (text, _) => id("organization_id", OrganizationId::parse(text))?,
    };
    let agent = match (agent_id, caller.agents.as_slice()) {
        ("", [AgentPattern::Exact(caller_agent)]) => caller_agent.clone(),
        (text, _) => id("agent_id", AgentId::parse(text))?,
    };
    Ok((organization, agent))
}

/// Returns the reason to report to the agent. A guard can deny calls at random when the budget is
/// low. Such a probabilistic denial is reported as `budget_exhausted`, so that the agent cannot
/// distinguish the two.
fn reason_for_agent(reason: &Reason) -> Reason {
    match reason {
        Reason::Probabilistic => Reason::BudgetExhausted,
        Reason::DryRun(inner) => Reason::DryRun(Box::new(reason_for_agent(inner))),
        other => other.clone(),
    }
}

/// Builds the response to a heartbeat. `available` is the session's remaining budget, or `None` if
/// it has no limit. `halt_reason` is set if a halt applies to the session.
pub fn heartbeat_ack(
    heartbeat: &ParsedHeartbeat,
    available: Option<NanoUsd>,
    halt_reason: Option<String>,
    now: Timestamp,
) -> proto::HeartbeatAck {
    // Tolerate a difference of one nano-USD, because the agent reports a rounded double.
    let drift = available
        .is_some_and(|available| available.nanos().abs_diff(heartbeat.reported_remaining.nanos()) > 1);
    proto::HeartbeatAck {
        session_id: heartbeat.session.as_str().to_owned(),
        daemon_budget_remaining: available.map_or(0.0, money::to_dollars),
        drift_detected: drift,
        daemon_time_ns: nanoseconds(now),
        halted: halt_reason.is_some(),
        halt_reason: halt_reason.unwrap_or_default(),
    }
}

/// Converts an optional digest to a bytes field, which is empty if the digest is absent.
pub(crate) fn digest_bytes(digest: Option<Digest>) -> Vec<u8> {
    digest.map_or(Vec::new(), |digest| digest.as_bytes().to_vec())
}

pub(crate) fn above_zero(field: &'static str, value: u64) -> Result<(), ValidationError> {
    match value {
        0 => reject(field, "must be 1 or more"),
        _ => Ok(()),
    }
}
