//! The `Arguments` service, which shows and erases the recorded arguments of past calls.

use std::sync::Arc;

use haltgate_cluster::NewRecord;
use haltgate_conversions::admin::recorded_arguments;
use haltgate_conversions::session_not_found;
use haltgate_decision::{OrganizationId, SessionId, Timestamp};
use haltgate_pipeline::recording::redact_inputs;
use haltgate_protocol::RpcError;
use haltgate_protocol::agent::marked_params;
use haltgate_protocol::proto::haltgate::admin::v1 as proto;
use haltgate_state_machine::command::{ApprovalDecision, Decide, ViewArguments, ViewedCalls};
use haltgate_state_machine::recorded_call::{CALLS_PER_QUERY_MAX, CallQuery, RecordedCall, Stage};
use haltgate_state_machine::row::{Erasure, Read as _, RecordArguments};
use haltgate_state_machine::{GuardPath, Scope};

use crate::auth::admission::RequestContext;
use crate::auth::rbac::scope_target;
use crate::state::ServerState;
use crate::state::cluster_access::storage_error;

/// Returns recorded arguments after committing an `arguments_viewed` audit entry.
pub async fn get(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::ArgumentsGetRequest,
) -> Result<proto::ArgumentsGetResponse, RpcError> {
    let query = recorded_arguments::query(&message)?;
    // An empty linearizable read returns once this node has applied all erasures.
    state.cluster.read(ctx, |_| Ok(())).await?;
    let found = state.node.arguments().find(&query).await.map_err(storage_error)?;
    let by = ctx.principal();
    let (calls, foreign): (Vec<_>, Vec<_>) = found
        .calls
        .into_iter()
        .partition(|(call, _)| by.may_access(&call.organization));
    if let Some((call, _)) = foreign.first() {
        // The attempt is audited, but the response is the same as for calls that do not exist.
        let _hidden = state.admission.deny_foreign_session(ctx, &call.session);
    }
    if !calls.is_empty() {
        let sessions = calls.chunk_by(|(one, _), (other, _)| one.session == other.session);
        let sessions = sessions.filter_map(viewed_calls).collect();
        state
            .propose(
                ctx,
                ViewArguments {
                    by,
                    sessions,
                    simulated: None,
                },
            )
            .await?;
    }
    let has_more = matches!(query, CallQuery::After(..)) && calls.len() == CALLS_PER_QUERY_MAX;
    let last = calls.last().filter(|_| has_more);
    Ok(proto::ArgumentsGetResponse {
        next_after_call_number: last.map_or(0, |(call, _)| call.call_number),
        calls: Vec::from_iter(
            calls
                .into_iter()
                .map(|(call, edit)| recorded_arguments::recorded_call(call, edit)),
        ),
        unreachable_nodes: found.unreachable,
    })
}

/// Describes the calls of one session for the audit log.
fn viewed_calls(calls: &[(RecordedCall, Option<RecordedCall>)]) -> Option<ViewedCalls> {
    let (first, _) = calls.first()?;
    Some(ViewedCalls {
        organization: first.organization.clone(),
        agent: first.agent.clone(),
        session: first.session.clone(),
        call_numbers: calls.iter().map(|(call, _)| call.call_number).collect(),
    })
}

/// Commits an erasure, and waits for the nodes to remove the arguments from their disks.
pub async fn erase(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::ArgumentsEraseRequest,
) -> Result<proto::ArgumentsEraseResponse, RpcError> {
    let mut erase = recorded_arguments::erase(&message, ctx.principal())?;
    state.admission.check_role(ctx, scope_target(&erase.scope))?;
    if let Scope::Session(id) = &erase.scope {
        erase.session_organization = Some(session_organization(state, ctx, id).await?);
    }
    let cluster = state.cluster.read(ctx, |view| view.cluster()).await?;
    let now = cluster.unwrap_or_default().now;
    let erasure = Erasure {
        scope: erase.erasure_scope().ok_or_else(session_not_found)?,
        until: Timestamp::from_nanos(now.nanos().saturating_sub(erase.older_than.nanos())),
    };
    // A failed or slow database on this node must not prevent the erasure on the other nodes.
    let count = tokio::time::timeout(ctx.time_left() / 4, state.node.arguments().count(erasure)).await;
    let erased_calls = count.ok().and_then(Result::ok).unwrap_or(0);
    let position = state.propose(ctx, erase).await?;
    // Leave time for the response, so that the client does not retry a completed erasure.
    let limit = ctx.time_left() / 2;
    Ok(proto::ArgumentsEraseResponse {
        erased_calls,
        unconfirmed_nodes: state
            .node
            .arguments()
            .confirm_erasure(position.log_index, limit)
            .await,
        sequence: position.sequence,
        log_index: position.log_index,
    })
}

/// Returns the organization of a session that the caller may access. The records of a session
/// outlive its row, so they are searched too.
async fn session_organization(
    state: &ServerState,
    ctx: &RequestContext,
    id: &SessionId,
) -> Result<OrganizationId, RpcError> {
    let session = state.cluster.read(ctx, |view| view.session(id)).await?;
    let owner = match session.map(|session| session.organization) {
        Some(organization) if ctx.principal().may_access(&organization) => return Ok(organization),
        owner => owner,
    };
    // Another organization's session must get the same response as one that does not exist, so both
    // take this path.
    let query = CallQuery::After(id.clone(), 0);
    let mut found = state.node.arguments().find(&query).await.map_err(storage_error)?;
    let not_found = match owner.or(found.calls.pop().map(|(call, _)| call.organization)) {
        Some(organization) if ctx.principal().may_access(&organization) => return Ok(organization),
        Some(_) => state.admission.deny_foreign_session(ctx, id),
        None => session_not_found(),
    };
    if found.unreachable.is_empty() {
        return Err(not_found);
    }
    Err(RpcError::unavailable(format!(
        "the session was not found, but these nodes did not respond and may have its records: {}; \
         try again, or erase the arguments of its agent",
        found.unreachable.join(", ")
    )))
}

/// Returns the records to store if a decision is committed: the approver's edit, and the original
/// call. The original is taken from the parameters of the pending call, so it is recorded even if
/// the node that received the call failed before recording it.
pub(super) fn records_for_decision(
    state: &ServerState,
    decide: &Decide,
    message: &proto::ApprovalsDecideRequest,
) -> Result<Vec<NewRecord>, RpcError> {
    let id = &decide.approval;
    let found = state.cluster.read_local(|view| {
        let approval = view.approval(id)?;
        let Some(approval) = approval.filter(|row| row.status.is_open() && !row.tool.is_model_call()) else {
            return Ok(None);
        };
        let Some(session) = view.session(&approval.session)? else {
            return Ok(None);
        };
        let path = GuardPath::for_session(view, &session)?;
        let retention = path.effective().argument_retention(RecordArguments::Approvals);
        Ok(retention.map(|retention| (approval, retention)))
    })?;
    let Some((approval, retention)) = found else {
        return Ok(Vec::new());
    };
    let original = approval.digest.and_then(|digest| {
        let params = state.node.pending_params().get_from_this_node(id, digest)?;
        Some((Stage::Requested, digest, params))
    });
    let edit = match (&decide.decision, &message.successor) {
        (ApprovalDecision::Modify(successor), Some(edited)) => {
            let params = marked_params(&edited.params_json, &edited.secret_params);
            Some((Stage::Edited, successor.digest, params))
        }
        _ => None,
    };
    let record = |(stage, digest, params)| NewRecord {
        session: approval.session.clone(),
        call_number: approval.call_number,
        tool: approval.tool.clone(),
        stage,
        approval: Some(id.clone()),
        digest,
        params,
        attributes: None,
        purpose: approval
            .proposal
            .as_ref()
            // The purpose describes the original arguments, whose secrets an edit may not mark.
            .filter(|_| matches!(stage, Stage::Requested))
            .map(|reviewed| reviewed.proposal.purpose.clone()),
        // Both records get the time of the original call, so that an erasure covers them even if it
        // was committed while the call was waiting for approval.
        called_at: approval.opened_at,
        retention,
        redact: redact_inputs,
    };
    Ok(original.into_iter().chain(edit).map(record).collect())
}
