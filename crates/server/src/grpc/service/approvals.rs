//! The `Approvals` service, with which approvers list, watch and decide pending calls.
//!
//! A pending call is a tool call that is waiting for a human decision, and an approval request is
//! the record of that wait. The call's parameters are stored outside the Raft log, so they may have
//! to be fetched from another node.

use std::sync::Arc;
use std::time::Duration;

use haltgate_cluster::Node;
use haltgate_conversions::admin::answer;
use haltgate_conversions::admin::approval::{self, ApprovalParams};
use haltgate_conversions::pagination::organization_page;
use haltgate_decision::params::secret::MarkedParams;
use haltgate_decision::{ApprovalId, Digest};
use haltgate_protocol::proto::haltgate::admin::v1 as proto;
use haltgate_protocol::rpc::Rpc;
use haltgate_protocol::{Code, RpcError};
use haltgate_state_machine::command::{ApprovalDecision, Decide, Principal, RevealSecrets};
use haltgate_state_machine::query;
use haltgate_state_machine::row::{Approval, ApprovalStatus, Erasure, Read as _};
use haltgate_store::ParamsKind;
use tonic::Status;

use crate::auth::admission::RequestContext;
use crate::auth::rbac::{Target, permits};
use crate::grpc::service::{ResponseStream, Sender, arguments, send, spawn_stream};
use crate::grpc::subscription::Subscription;
use crate::state::ServerState;
use crate::state::subscribers::Interest;

/// The maximum number of open approval requests that `Watch` sends initially. Clients use `List`
/// for the rest.
const MAX_INITIAL_APPROVALS: usize = 1_000;

pub async fn list(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::ApprovalsListRequest,
) -> Result<proto::ApprovalsListResponse, RpcError> {
    let page = organization_page(message.page_size, &message.page_token, ApprovalId::parse)?;
    let principal = ctx.principal();
    let ((approvals, next), log_index) = state
        .cluster
        .read_at(ctx, |view, _| {
            let listed = query::approvals(view, &principal, message.all, page)?;
            let mut approvals = Vec::new();
            for (id, row) in &listed.items {
                approvals.push(proto::Approval {
                    voided: query::is_approval_void(view, row)?,
                    ..summary(id, row)
                });
            }
            Ok((approvals, listed.next))
        })
        .await?;
    Ok(proto::ApprovalsListResponse {
        approvals,
        next_page_token: super::organization_page_token(next),
        log_index,
    })
}

pub async fn get(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::ApprovalsGetRequest,
) -> Result<proto::ApprovalsGetResponse, RpcError> {
    let id = approval::approval_id(&message.approval_id)?;
    let (found, log_index) = state.cluster.read_at(ctx, |view, _| view.approval(&id)).await?;
    let found = found.ok_or_else(|| not_found(&id))?;
    let ctx = &ctx.with_role_for(Rpc::ApprovalsDecide, Target::Organization(&found.organization));
    if !ctx.principal().may_access(&found.organization) {
        let resource = format!("approval/{id}");
        return Err(state.admission.deny_as_not_found(ctx, &resource, not_found(&id)));
    }
    let arguments = load_params_for_user(state, &id, &found).await?;
    let mut found = proto::Approval {
        voided: state
            .cluster
            .read_local(|view| query::is_approval_void(view, &found))?,
        ..approval::approval(&id, &found, arguments)
    };
    if !message.show_secrets {
        approval::mask_secrets(&mut found);
    } else if !approval::secret_pointers(&found).is_empty() {
        authorize_reveal(state, ctx, id).await?;
    }
    Ok(proto::ApprovalsGetResponse {
        approval: Some(found),
        log_index,
    })
}

/// Fetches the parameters that a user may see. An edit that an erasure covers is omitted, although
/// the nodes keep it for the agent.
async fn load_params_for_user(
    state: &ServerState,
    id: &ApprovalId,
    row: &Approval,
) -> Result<ApprovalParams, RpcError> {
    let mut params = load_params(&state.node, id, row).await;
    let caller = (&row.organization, &row.agent, &row.session);
    if state
        .cluster
        .read_local(|view| Erasure::covers(view, caller, row.opened_at))?
    {
        params.successor = MarkedParams::default();
    }
    Ok(params)
}

/// Checks that the caller may decide the approval request, and records in the audit log that its
/// secret parameters are revealed. If the entry cannot be committed, they are not revealed.
async fn authorize_reveal(state: &ServerState, ctx: &RequestContext, id: ApprovalId) -> Result<(), RpcError> {
    if !permits(&ctx.identity, Rpc::ApprovalsDecide, Target::CheckedLater) {
        let reason = format!(
            "permission denied for {}: only a user with the approver role may see the secret arguments of a call",
            ctx.identity
        );
        return Err(state.admission.deny(ctx, "role", reason));
    }
    let reveal = RevealSecrets {
        by: ctx.principal(),
        approval: id,
    };
    state.propose(ctx, reveal).await.map(drop)
}

/// Converts an approval request to its wire form, without the call's parameters and proposal.
fn summary(id: &ApprovalId, row: &Approval) -> proto::Approval {
    proto::Approval {
        proposal: None,
        evidence_sources: Vec::new(),
        ..approval::approval(id, row, ApprovalParams::default())
    }
}

pub fn not_found(id: &ApprovalId) -> RpcError {
    RpcError::new(Code::NotFound, format!("approval {id} not found"))
}

/// Commits an approver's decision, and records it and the request's waiting time in the metrics.
pub async fn decide(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    mut message: proto::ApprovalsDecideRequest,
) -> Result<proto::ApprovalsDecideResponse, RpcError> {
    restore_secrets(state, ctx, &mut message).await?;
    let decide = approval::decide(&message, ctx.principal())?;
    prepare_params(state, ctx, &decide, &message).await?;
    let decision = decide.decision.as_str();
    let ends_wait = !matches!(decide.decision, ApprovalDecision::Remember(_));
    let records = arguments::records_for_decision(state, &decide, &message)?;
    let reply = state.propose(ctx, decide).await?;
    for record in records {
        state.node.arguments().record(&ctx.caller.quota_key, record);
    }
    let decided = &state.metrics.approvals_decided_total;
    decided.with_label_values(&[decision]).inc();
    state.cluster.wait_applied(ctx, reply.position.log_index).await;
    if let Ok(Some(row)) = state.cluster.read_local(|view| view.approval(&reply.id))
        && let Some(decision) = &row.decided
        && ends_wait
    {
        let waited = Duration::from_nanos(decision.at.since(row.opened_at).nanos());
        let total = &state.metrics.approvals_waited_seconds_total;
        total.inc_by(waited.as_secs_f64());
    }
    Ok(approval::decide_response(&reply))
}

/// Replaces the masks in an edited call with the secret values of the original call, and marks the
/// same values as secret in the edited call.
async fn restore_secrets(
    state: &ServerState,
    ctx: &RequestContext,
    message: &mut proto::ApprovalsDecideRequest,
) -> Result<(), RpcError> {
    let Some(successor) = &mut message.successor else {
        return Ok(());
    };
    let id = approval::approval_id(&message.approval_id)?;
    if let Some((row, params)) = read_with_params(state, ctx, &id).await? {
        let original = approval::approval(&id, &row, params);
        let edited = approval::restore_secrets(&original, &successor.params_json)?;
        (successor.params_json, successor.secret_params) = (edited.json, edited.secrets);
    }
    Ok(())
}

/// Prepares the parameters for a decision. To approve a call, its parameters must be available
/// unless the approver has waived that. To modify a call, the new parameters must be stored before
/// the decision is committed.
async fn prepare_params(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    decide: &Decide,
    message: &proto::ApprovalsDecideRequest,
) -> Result<(), RpcError> {
    let id = &decide.approval;
    match &decide.decision {
        ApprovalDecision::Approve if !message.without_params => {
            let found = read_with_params(state, ctx, id).await?;
            if found.is_some_and(|(row, params)| lacks_params(&row, &params)) {
                let reason = "no reachable node has the arguments of this call; have the agent retry the call, or approve it with --without-params";
                return Err(RpcError::new(Code::FailedPrecondition, reason));
            }
            Ok(())
        }
        ApprovalDecision::Modify(successor) => {
            let found = read_if_accessible(state, ctx, id).await?;
            let Some(row) = found.filter(|row| row.status.is_open()) else {
                return Ok(());
            };
            let edited = message.successor.clone().unwrap_or_default();
            let params = MarkedParams {
                json: edited.params_json,
                secrets: edited.secret_params,
                ..MarkedParams::default()
            };
            let (storage, kind) = (
                state.node.pending_params(),
                ParamsKind::Successor(successor.digest),
            );
            if storage.put(row.organization, id.clone(), kind, &params).await {
                return Ok(());
            }
            let reason =
                "the storage for the arguments of pending calls is full; decide some pending calls first";
            Err(RpcError::unavailable(reason))
        }
        ApprovalDecision::Approve
        | ApprovalDecision::Reject
        | ApprovalDecision::Defer
        | ApprovalDecision::Escalate
        | ApprovalDecision::Remember(_)
        | ApprovalDecision::Revoke => Ok(()),
    }
}

/// Reads an approval request like [`read_if_accessible`], together with its parameters.
async fn read_with_params(
    state: &ServerState,
    ctx: &RequestContext,
    id: &ApprovalId,
) -> Result<Option<(Approval, ApprovalParams)>, RpcError> {
    let Some(row) = read_if_accessible(state, ctx, id).await? else {
        return Ok(None);
    };
    let params = load_params(&state.node, id, &row).await;
    // Another approver may have just decided the request, which deletes its parameters.
    if lacks_params(&row, &params)
        && let Some(latest) = read_if_accessible(state, ctx, id).await?
        && !latest.status.is_open()
    {
        let params = load_params(&state.node, id, &latest).await;
        return Ok(Some((latest, params)));
    }
    Ok(Some((row, params)))
}

fn lacks_params(row: &Approval, params: &ApprovalParams) -> bool {
    row.status.is_open() && params.call.json.is_empty()
}

/// Reads an approval request. Returns `None` if it is missing or the caller may not access it. In
/// both cases, the state machine rejects the decision.
async fn read_if_accessible(
    state: &ServerState,
    ctx: &RequestContext,
    id: &ApprovalId,
) -> Result<Option<Approval>, RpcError> {
    let found = state.cluster.read(ctx, |view| view.approval(id)).await?;
    Ok(found.filter(|row| ctx.principal().may_access(&row.organization)))
}

/// Fetches the parameters to display for an approval request from any node that has them, and
/// verifies their digests.
///
/// An open request has the parameters of the original call. A modified request has those of the
/// successor, which is the call as the approver edited it.
pub async fn load_params(node: &Node, id: &ApprovalId, row: &Approval) -> ApprovalParams {
    let fetch = async |kind: ParamsKind, digest: Digest| {
        let params = node.pending_params().get(&row.organization, id, kind, digest);
        params.await.unwrap_or_default()
    };
    let mut params = ApprovalParams::default();
    if let Some(digest) = row.digest.filter(|_| row.status.is_open()) {
        params.call = fetch(ParamsKind::Call, digest).await;
    }
    if let (Some(successor), ApprovalStatus::Modified) = (&row.successor, row.status) {
        params.successor = fetch(ParamsKind::Successor(successor.digest), successor.digest).await;
    }
    params
}

pub async fn list_answers(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::ApprovalsListAnswersRequest,
) -> Result<proto::ApprovalsListAnswersResponse, RpcError> {
    let page = organization_page(message.page_size, &message.page_token, |id| Ok(id.to_owned()))?;
    let principal = ctx.principal();
    let (listed, log_index) = state
        .cluster
        .read_at(ctx, |view, _| query::answers(view, &principal, page))
        .await?;
    Ok(proto::ApprovalsListAnswersResponse {
        answers: listed.items.into_iter().map(answer::message).collect(),
        next_page_token: super::organization_page_token(listed.next),
        log_index,
    })
}

pub async fn forget_answer(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::ApprovalsForgetAnswerRequest,
) -> Result<proto::ApprovalsForgetAnswerResponse, RpcError> {
    let command = answer::forget(&message, ctx.principal())?;
    let log_index = state.propose(ctx, command).await?.log_index;
    state.cluster.wait_applied(ctx, log_index).await;
    Ok(proto::ApprovalsForgetAnswerResponse { log_index })
}

pub async fn watch(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    _: proto::ApprovalsWatchRequest,
) -> Result<ResponseStream<proto::ApprovalsWatchResponse>, RpcError> {
    // Subscribe before reading, so that no change is lost in between.
    let subscription = Subscription::new(state, ctx);
    let principal = ctx.principal();
    let interest = subscription.listen_to_approvals(principal.organization.clone());
    let page = haltgate_conversions::pagination::Page {
        limit: MAX_INITIAL_APPROVALS,
        after: None,
    };
    let open = state
        .cluster
        .read(ctx, |view| query::approvals(view, &principal, false, page))
        .await?;
    Ok(spawn_stream(|sender| {
        let changes = stream_changes(
            Arc::clone(state),
            principal,
            subscription,
            interest,
            open.items,
            sender,
        );
        state.thread_limits.run_for_user(&ctx.caller.quota_key, changes)
    }))
}

/// Sends the open approval requests, then an empty marker message, and then every change that the
/// caller may see.
async fn stream_changes(
    state: Arc<ServerState>,
    principal: Principal,
    mut subscription: Subscription,
    _interest: Interest,
    open: Vec<(ApprovalId, Approval)>,
    sender: Sender<proto::ApprovalsWatchResponse>,
) -> Result<(), Status> {
    let response = |approval: Option<proto::Approval>| proto::ApprovalsWatchResponse {
        approval,
        log_index: state.node.progress().applied_index,
    };
    for (id, row) in &open {
        send(&sender, response(Some(summary(id, row)))).await?;
    }
    send(&sender, response(None)).await?;
    loop {
        let changes = subscription.next(&sender).await?;
        // The state does not show which requests changed during a gap.
        if changes.has_gap {
            let reason = "this stream missed changes; open it again to get the current state";
            return Err(RpcError::unavailable(reason).into());
        }
        for id in &changes.approvals {
            if let Some(row) = state.cluster.read_local(|view| view.approval(id))?
                && principal.may_access(&row.organization)
            {
                send(&sender, response(Some(summary(id, &row)))).await?;
            }
        }
    }
}
