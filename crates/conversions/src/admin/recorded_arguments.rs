//! Conversion of the requests of the `Arguments` service.

use haltgate_decision::{ApprovalId, DurationNs};
use haltgate_protocol::agent::nanoseconds;
use haltgate_protocol::proto::haltgate::admin::v1 as proto;
use haltgate_protocol::validate::{ValidationError, bounded, id, max_items, reject};
use haltgate_state_machine::Scope;
use haltgate_state_machine::command::{EraseArguments, Principal};
use haltgate_state_machine::recorded_call::{CALLS_PER_QUERY_MAX, CallQuery, RecordedCall, Stage};

use crate::admin::REASON_BYTES_MAX;
use crate::agent::session_id;
use crate::request_fingerprint::Fingerprint;
use crate::scope::parse_scope;

/// Parses an `Arguments.Get` request.
pub fn query(message: &proto::ArgumentsGetRequest) -> Result<CallQuery, ValidationError> {
    max_items("call_numbers", message.call_numbers.len(), CALLS_PER_QUERY_MAX)?;
    max_items("approval_ids", message.approval_ids.len(), CALLS_PER_QUERY_MAX)?;
    if message.session_id.is_empty() == message.approval_ids.is_empty() {
        return reject(
            "session_id",
            "set either session_id or approval_ids, but not both",
        );
    }
    if message.session_id.is_empty() {
        if !message.call_numbers.is_empty() {
            return reject("call_numbers", "must be empty unless session_id is set");
        }
        let parse = |text: &String| id("approval_ids", ApprovalId::parse(text));
        let ids: Result<_, _> = message.approval_ids.iter().map(parse).collect();
        return ids.map(CallQuery::Approvals);
    }
    let session = session_id(&message.session_id)?;
    Ok(match message.call_numbers.is_empty() {
        true => CallQuery::After(session, message.after_call_number),
        false => CallQuery::Numbers(session, message.call_numbers.clone()),
    })
}

/// Parses an `Arguments.Erase` request. For a session, the node must add the organization.
pub fn erase(
    message: &proto::ArgumentsEraseRequest,
    caller: Principal,
) -> Result<EraseArguments, ValidationError> {
    let scope: Scope = parse_scope(&message.scope)?;
    if matches!(
        scope,
        Scope::Guard(..) | Scope::Run(_) | Scope::Team(..) | Scope::User(..)
    ) {
        return reject(
            "scope",
            "must be session/ID, org/ORG/agent/AGENT, org/ORG or global",
        );
    }
    bounded("reason", &message.reason, 1, REASON_BYTES_MAX)?;
    let request = Fingerprint::new("erase_arguments")
        .text(&scope.to_string())
        .number(message.older_than_seconds.into())
        .text(&message.reason)
        .finish(&message.request_id)?;
    Ok(EraseArguments {
        by: caller,
        scope,
        session_organization: None,
        older_than: DurationNs::from_secs(message.older_than_seconds.into()),
        reason: message.reason.clone(),
        request,
    })
}

/// Converts a recorded call, and the approver's edit of it, to a message.
pub fn recorded_call(call: RecordedCall, edit: Option<RecordedCall>) -> proto::RecordedCall {
    let mut message = proto::RecordedCall {
        organization_id: call.organization.to_string(),
        agent_id: call.agent.to_string(),
        session_id: call.session.to_string(),
        call_number: call.call_number,
        tool_name: call.tool.to_string(),
        approval_id: call.approval.as_ref().map_or(String::new(), ToString::to_string),
        purpose: call.purpose.clone().unwrap_or_default(),
        called_at_ns: nanoseconds(call.called_at),
        expires_at_ns: nanoseconds(call.expires_at),
        ..proto::RecordedCall::default()
    };
    // An edit is the only record of a call whose agent sent just the digest of its arguments.
    let (original, edit) = match call.stage {
        Stage::Edited => (None, Some(call)),
        _ => (Some(call), edit),
    };
    if let Some(original) = original {
        message.params_hash = original.digest.as_bytes().to_vec();
        (message.params_json, message.truncated) = (original.params_json.into_bytes(), original.truncated);
    }
    if let Some(edit) = edit {
        message.edited_truncated = edit.truncated;
        message.edited_params_json = edit.params_json.into_bytes();
    }
    message
}
