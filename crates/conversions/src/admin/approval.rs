//! Conversion between approval requests and their protobuf messages.
//!
//! A call that receives a HITL (human in the loop) verdict waits until an approver decides its
//! approval request. The approver may also edit the call's parameters, which creates a replacement
//! call known as the successor.
//!
//! `info_digest` is a hash of the information that the approver saw. `Fingerprint` hashes a
//! request's fields, so that a retry can be recognized.

use haltgate_audit::detail::BalanceReading;
use haltgate_decision::params::PARAMS_BYTES_MAX;
use haltgate_decision::params::secret::MarkedParams;
use haltgate_decision::session_labels::Findings;
use haltgate_decision::{
    AgentId, ApprovalId, Digest, NanoUsd, OrganizationId, RequestId, Timestamp, ToolName, params,
};
use haltgate_protocol::agent::{labels, marked_params, nanoseconds};
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::shackle::v1 as proto;
use haltgate_protocol::validate::{
    ValidationError, bounded, id, optional, parse_enum, reject, text_or_empty,
};
use haltgate_state_machine::command::{ApprovalDecision, Decide, Principal, Successor};
pub use haltgate_state_machine::guard::agent_text::ATTRIBUTION;
use haltgate_state_machine::reply::ApprovalReply;
use haltgate_state_machine::row::answer::{ANSWER_SECONDS_MAX, Offer};
use haltgate_state_machine::row::approval::Metering;
use haltgate_state_machine::row::proposal::ReviewedProposal;
use haltgate_state_machine::row::{Approval, ApprovalStatus};

use crate::admin::{REASON_BYTES_MAX, ballot};
use crate::agent::{digest_bytes, proposal, session_id};
use crate::request_fingerprint::Fingerprint;

/// The lifetime of an answer if the approver chooses none.
const DEFAULT_ANSWER_SECONDS: u32 = 30 * 86_400;

/// Parses a `remember_seconds` field.
fn answer_seconds(seconds: u32) -> Result<u32, ValidationError> {
    match seconds {
        0 => Ok(DEFAULT_ANSWER_SECONDS),
        1..=ANSWER_SECONDS_MAX => Ok(seconds),
        _ => reject("remember_seconds", "must be at most 365 days"),
    }
}

/// Parses an `approval_id` field.
pub fn approval_id(text: &str) -> Result<ApprovalId, ValidationError> {
    id("approval_id", ApprovalId::parse(text))
}

/// The tool call parameters that belong to an approval request. They may be sensitive, so they are
/// not stored in the replicated [`Approval`] and must be fetched separately.
#[derive(Debug, Clone, Default)]
pub struct ApprovalParams {
    /// The JSON parameters of the pending call, or empty if they are unavailable.
    pub call: MarkedParams,
    /// The JSON parameters of the approver's replacement call, or empty if they are unavailable.
    pub successor: MarkedParams,
}

/// Parses an `Approvals.Decide` request.
pub fn decide(message: &admin::ApprovalsDecideRequest, caller: Principal) -> Result<Decide, ValidationError> {
    let approval = approval_id(&message.approval_id)?;
    let decision = match (parse_enum("decision", message.decision)?, &message.successor) {
        (admin::ApprovalDecision::Unspecified, _) => return reject("decision", "is required"),
        (admin::ApprovalDecision::Approve, None) => ApprovalDecision::Approve,
        (admin::ApprovalDecision::Reject, None) => ApprovalDecision::Reject,
        (admin::ApprovalDecision::Defer, None) => ApprovalDecision::Defer,
        (admin::ApprovalDecision::Escalate, None) => ApprovalDecision::Escalate,
        (admin::ApprovalDecision::Revoke, None) => ApprovalDecision::Revoke,
        (admin::ApprovalDecision::Remember, None) => {
            ApprovalDecision::Remember(answer_seconds(message.remember_seconds)?)
        }
        (admin::ApprovalDecision::Modify, Some(input)) => {
            ApprovalDecision::Modify(successor(input).map_err(|invalid| invalid.nested_in("successor"))?)
        }
        (admin::ApprovalDecision::Modify, None) => {
            return reject("successor", "is required when `decision` is `modify`");
        }
        (_, Some(_)) => return reject("successor", "is valid only when `decision` is `modify`"),
    };
    let info_digest = Digest::from_slice(&message.info_digest).ok_or_else(|| {
        ValidationError::new("info_digest", "must be the 32-byte info_digest of the approval")
    })?;
    bounded("note", &message.note, 0, REASON_BYTES_MAX)?;
    let fingerprint = Fingerprint::new("decide")
        .text(approval.as_str())
        .text(decision.as_str())
        .bytes(info_digest.as_bytes())
        .text(&message.note);
    let fingerprint = match &decision {
        ApprovalDecision::Remember(seconds) => fingerprint.number(u64::from(*seconds)),
        ApprovalDecision::Modify(successor) => fingerprint
            .number(successor.call_number)
            .number(successor.nonce)
            .bytes(successor.digest.as_bytes()),
        ApprovalDecision::Approve
        | ApprovalDecision::Reject
        | ApprovalDecision::Defer
        | ApprovalDecision::Escalate
        | ApprovalDecision::Revoke => fingerprint,
    };
    Ok(Decide {
        by: caller,
        approval,
        decision,
        info_digest,
        note: message.note.clone(),
        request: fingerprint.finish(&message.request_id)?,
    })
}

/// Parses the call that an approver substitutes for the pending call.
fn successor(input: &proto::Successor) -> Result<Successor, ValidationError> {
    if input.params_json.is_empty() || input.params_json.len() > PARAMS_BYTES_MAX {
        return reject("params_json", format!("must be 1 to {PARAMS_BYTES_MAX} bytes"));
    }
    let digest = params::inspect(&input.params_json).digest.ok_or_else(|| {
        ValidationError::new("params_json", "must be a JSON object that can be canonicalized")
    })?;
    if !input.params_hash.is_empty() && input.params_hash != digest.as_bytes() {
        return reject("params_hash", "does not match the hash of params_json");
    }
    let request = optional("request_id", &input.request_id, RequestId::parse)?;
    Ok(Successor {
        call_number: input.call_number,
        nonce: input.nonce,
        digest,
        request,
    })
}

/// Converts an approval request to the message that approvers see. `Approvals.List` responses omit
/// the tool call parameters, so that handler passes an empty `params`.
pub fn approval(approval_id: &ApprovalId, approval: &Approval, params: ApprovalParams) -> admin::Approval {
    let decided = approval.decided.as_ref();
    let findings = approval.findings.clone().unwrap_or_default();
    let metering = approval.metering.clone();
    admin::Approval {
        approval_id: approval_id.as_str().to_owned(),
        session_id: approval.session.as_str().to_owned(),
        organization_id: approval.organization.as_str().to_owned(),
        agent_id: approval.agent.as_str().to_owned(),
        requested_by: approval.requested_by.clone(),
        call_number: approval.call_number,
        tool_name: approval.tool.as_str().to_owned(),
        params_hash: digest_bytes(approval.digest),
        nonce: approval.nonce,
        estimate_nanos: approval.estimate.nanos(),
        reason: approval.reason.code().into_owned(),
        policy_digest: approval.policy_digest.as_bytes().to_vec(),
        opened_at_ns: nanoseconds(approval.opened_at),
        expires_at_ns: nanoseconds(approval.expires_at),
        params_json: params.call.json,
        secret_params: params.call.secrets,
        cwd: params.call.directory,
        ballot: approval.ballot.as_deref().map(ballot::message),
        proposal: approval
            .proposal
            .as_ref()
            .map(|reviewed| proposal::message(&reviewed.proposal)),
        voided: false,
        offer: approval.offer.as_ref().map(|offer| admin::Offer {
            project: offer.project.clone(),
            subjects: offer.subjects.iter().cloned().collect(),
        }),
        evidence_sources: approval
            .proposal
            .as_ref()
            .map_or_else(Vec::new, |reviewed| reviewed.sources.clone()),
        signals: findings.signals.names(),
        labels: labels::counts(&findings.labels),
        model: metering.model,
        estimated_tokens: metering.tokens,
        exceeded_budget: metering
            .exceeded_budget
            .map(|budget| exceeded_budget_message(*budget)),
        rule_message: findings.message.unwrap_or_default(),
        subagent: approval.subagent.clone().unwrap_or_default(),
        info_digest: approval.info_digest.as_bytes().to_vec(),
        status: status(approval.status).into(),
        decided_by: decided.map_or(String::new(), |decided| decided.by.clone()),
        decided_at_ns: decided.map_or(0, |decided| nanoseconds(decided.at)),
        note: decided.map_or(String::new(), |decided| decided.note.clone()),
        successor: successor_message(approval.successor.as_ref(), params.successor),
    }
}

/// Describes the labels and the relevant signals of an approval request in sentences.
pub fn describe_findings(message: &admin::Approval) -> String {
    let mut signals = message.signals.clone();
    signals.retain(|name| {
        haltgate_decision::Signal::from_name(name)
            .is_none_or(|signal| labels::is_relevant(signal, &message.reason))
    });
    labels::describe_findings(&signals, &message.labels)
}

/// Returns the JSON Pointers of the secret values that an approval request contains. They belong to
/// its successor if an approver has edited the call.
pub fn secret_pointers(message: &admin::Approval) -> &[String] {
    match &message.successor {
        Some(successor) => &successor.secret_params,
        None => &message.secret_params,
    }
}

/// Masks the secret values in the parameters of an approval request and of its successor.
pub fn mask_secrets(message: &mut admin::Approval) {
    message.params_json = marked_params(&message.params_json, &message.secret_params).masked();
    if let Some(successor) = &mut message.successor {
        successor.params_json = marked_params(&successor.params_json, &successor.secret_params).masked();
    }
}

/// Replaces the masks in an approver's edit with the real values, which `message` must contain.
///
/// # Errors
/// Fails if the edit contains a mask for which no real value is available.
pub fn restore_secrets(message: &admin::Approval, edit: &[u8]) -> Result<MarkedParams, ValidationError> {
    let original = match &message.successor {
        // The request has already been decided, so this edit can only be a retry of that decision.
        Some(successor) => marked_params(&successor.params_json, &successor.secret_params),
        None => marked_params(&message.params_json, &message.secret_params),
    };
    let edited = original.edit(edit);
    edited.map_err(|error| ValidationError::new("successor.params_json", error.to_string()))
}

/// Recomputes an approval request's `info_digest`, which is a hash of the information that is
/// displayed to the approver.
///
/// A client sends this digest with its decision instead of copying the one in the message. The
/// decision then applies only to the information that the approver actually saw. The message must
/// contain the real values of secret parameters. Otherwise, use [`masked_info_digest`].
///
/// # Errors
/// Fails if a field is malformed, or if the parameters do not match their digest.
pub fn info_digest(message: &admin::Approval) -> Result<Digest, ValidationError> {
    let digest = Digest::from_slice(&message.params_hash);
    if !message.params_json.is_empty() && params::inspect(&message.params_json).digest != digest {
        return reject("params_json", "does not match the hash in params_hash");
    }
    digest_of_fields(message)
}

fn exceeded_budget_message(reading: BalanceReading) -> admin::ExceededBudget {
    admin::ExceededBudget {
        budget: reading.budget,
        value: reading.value,
        spent: reading.spent,
        held: reading.held,
        amount: reading.amount,
        unit: reading.unit,
        until_ns: reading.until.map(|end| end.nanos()),
    }
}

/// Returns the balance whose limit made an approval necessary, if there is one.
pub fn exceeded_budget(approval: &admin::Approval) -> Option<BalanceReading> {
    let message = approval.exceeded_budget.clone()?;
    Some(BalanceReading {
        budget: message.budget,
        value: message.value,
        spent: message.spent,
        held: message.held,
        amount: message.amount,
        unit: message.unit,
        until: message.until_ns.map(Timestamp::from_nanos),
    })
}

/// Works like [`info_digest`] for a message whose secret parameters are masked. If it has any, its
/// parameters cannot be compared with their digest, and the client must tell the approver so.
///
/// # Errors
/// Fails if a field is malformed, or if parameters without secrets do not match their digest.
pub fn masked_info_digest(message: &admin::Approval) -> Result<Digest, ValidationError> {
    match message.secret_params.is_empty() {
        true => info_digest(message),
        false => digest_of_fields(message),
    }
}

fn digest_of_fields(message: &admin::Approval) -> Result<Digest, ValidationError> {
    // Rebuild the stored record. The opening time, the tags, the digest itself and the fields that
    // describe the decision are not hashed, so they get placeholder values.
    let mut approval = Approval {
        session: session_id(&message.session_id)?,
        organization: id("organization_id", OrganizationId::parse(&message.organization_id))?,
        agent: id("agent_id", AgentId::parse(&message.agent_id))?,
        requested_by: message.requested_by.clone(),
        call_number: message.call_number,
        tool: match ToolName::parse(&message.tool_name) {
            Ok(name) if name.is_model_call() => name,
            _ => crate::agent::tool_name(&message.tool_name)?,
        },
        digest: Digest::from_slice(&message.params_hash),
        nonce: message.nonce,
        estimate: NanoUsd::new(message.estimate_nanos),
        reason: haltgate_decision::Reason::parse(&message.reason)
            .ok_or_else(|| ValidationError::new("reason", "is not a known reason"))?,
        policy_digest: Digest::from_slice(&message.policy_digest)
            .ok_or_else(|| ValidationError::new("policy_digest", "must be 32 bytes"))?,
        opened_at: Timestamp::ZERO,
        expires_at: Timestamp::from_nanos(u64::try_from(message.expires_at_ns).unwrap_or(0)),
        info_digest: Digest::sha256(&[]),
        status: ApprovalStatus::Pending,
        decided: None,
        successor: None,
        findings: Findings {
            message: Some(message.rule_message.clone()).filter(|text| !text.is_empty()),
            ..labels::parse_findings(&message.signals, &message.labels)?
        }
        .if_any(),
        calls_before: 0,
        subagent: Some(message.subagent.clone()).filter(|name| !name.is_empty()),
        tags: None,
        ballot: message.ballot.as_ref().map(ballot::parse).transpose()?,
        proposal: None,
        metering: Box::new(Metering {
            model: message.model.clone(),
            tokens: message.estimated_tokens,
            exceeded_budget: exceeded_budget(message).map(Box::new),
        }),
        attribution: None,
        offer: message.offer.clone().map(|offer| {
            Box::new(Offer {
                project: offer.project,
                subjects: offer.subjects.into_iter().collect(),
            })
        }),
    };
    let proposal = proposal::parse(
        message.proposal.as_ref(),
        &approval.session,
        &approval.tool,
        approval.digest,
    )?;
    approval.proposal = proposal.map(|proposal| {
        Box::new(ReviewedProposal {
            proposal: *proposal,
            sources: message.evidence_sources.clone(),
        })
    });
    let id = approval_id(&message.approval_id)?;
    Ok(Digest::sha256(&approval.review_bytes(&id)))
}

/// Builds the response to an `Approvals.Decide` request.
pub fn decide_response(reply: &ApprovalReply) -> admin::ApprovalsDecideResponse {
    admin::ApprovalsDecideResponse {
        approval_id: reply.id.as_str().to_owned(),
        status: status(reply.status).into(),
        successor: successor_message(reply.successor.as_ref(), MarkedParams::default()),
        log_index: reply.position.log_index,
        votes_missing: reply.votes_missing.unwrap_or(0),
    }
}

/// Builds a `WaitApproval` response, which is the agent's view of an approval.
pub fn wait_response(
    approval_id: &ApprovalId,
    approval: &Approval,
    params: ApprovalParams,
    log_index: u64,
) -> proto::WaitApprovalResponse {
    let decided = approval.decided.as_ref();
    proto::WaitApprovalResponse {
        approval_id: approval_id.as_str().to_owned(),
        status: status(approval.status).into(),
        successor: successor_message(approval.successor.as_ref(), params.successor),
        expires_at_ns: nanoseconds(approval.expires_at),
        log_index,
        note: decided.map_or(String::new(), |decided| decided.note.clone()),
    }
}

fn successor_message(successor: Option<&Successor>, params: MarkedParams) -> Option<proto::Successor> {
    successor.map(|successor| proto::Successor {
        call_number: successor.call_number,
        nonce: successor.nonce,
        params_json: params.json,
        secret_params: params.secrets,
        params_hash: successor.digest.as_bytes().to_vec(),
        request_id: text_or_empty(successor.request.as_ref()),
    })
}

/// Converts an approval status to its protobuf value.
pub const fn status(status: ApprovalStatus) -> proto::ApprovalStatus {
    match status {
        ApprovalStatus::Pending => proto::ApprovalStatus::Pending,
        ApprovalStatus::Deferred => proto::ApprovalStatus::Deferred,
        ApprovalStatus::Escalated => proto::ApprovalStatus::Escalated,
        ApprovalStatus::Approved => proto::ApprovalStatus::Approved,
        ApprovalStatus::Modified => proto::ApprovalStatus::Modified,
        ApprovalStatus::Rejected => proto::ApprovalStatus::Rejected,
        ApprovalStatus::Consumed => proto::ApprovalStatus::Consumed,
        ApprovalStatus::Expired => proto::ApprovalStatus::Expired,
        ApprovalStatus::Cancelled => proto::ApprovalStatus::Cancelled,
    }
}
