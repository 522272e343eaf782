//! The `Approvals` service, with which approvers list, watch and decide pending calls.

use std::sync::Arc;
use std::time::Duration;

use cluster::Node;
use decision::{ApprovalId, Digest};
use machine::Event;
use machine::command::{ApprovalDecision, Decide, Principal};
use machine::query;
use machine::row::{Approval, ApprovalStatus, Read as _};
use store::ParamsKind;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use wire::admin::approval::{self, ApprovalParams};
use wire::proto::haltgate::admin::v1 as proto;
use wire::{Code, RpcError};

use crate::auth::admission::RequestContext;
use crate::grpc::service::ResponseStream;
use crate::grpc::subscription::{SEND_BUFFER_MAX, Subscription};
use crate::limits::fair_scheduler;
use crate::state::ServerState;

/// The maximum number of open approval requests that `Watch` sends initially. Clients use `List`
/// for the rest.
const MAX_INITIAL_APPROVALS: usize = 1_000;

pub async fn list(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::ApprovalsListRequest,
) -> Result<proto::ApprovalsListResponse, RpcError> {
    let page = approval::approvals_page(&message)?;
    let principal = ctx.principal();
    let (listed, log_index) = state
        .cluster
        .read_at(ctx, |view, _| {
            query::approvals(view, &principal, message.all, page)
        })
        .await?;
    Ok(proto::ApprovalsListResponse {
        approvals: listed
            .items
            .iter()
            .map(|(id, row)| approval::approval(id, row, ApprovalParams::default()))
            .collect(),
        next_page_token: listed
            .next
            .map(|(organization, id)| format!("{organization}/{id}"))
            .unwrap_or_default(),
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
    let principal = ctx.principal();
    let not_found = || RpcError::new(Code::NotFound, format!("approval {id} not found"));
    let found = found.ok_or_else(not_found)?;
    if !principal.may_access(&found.organization) {
        return Err(state
            .admission
            .deny_as_not_found(ctx, &format!("approval/{id}"), not_found()));
    }
    let arguments = load_params(&state.node, &id, &found).await;
    Ok(proto::ApprovalsGetResponse {
        approval: Some(approval::approval(&id, &found, arguments)),
        log_index,
    })
}

pub async fn decide(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::ApprovalsDecideRequest,
) -> Result<proto::ApprovalsDecideResponse, RpcError> {
    let decide = approval::decide(&message, ctx.principal())?;
    prepare_params(state, ctx, &decide, &message).await?;
    let decision = decide.decision.as_str();
    let reply = state.propose(ctx, decide).await?;
    let decided = &state.metrics.approvals_decided_total;
    decided.with_label_values(&[decision]).inc();
    state.cluster.wait_applied(ctx, reply.position.log_index).await;
    if let Ok(Some(row)) = state.cluster.read_local(|view| view.approval(&reply.id))
        && let Some(decision) = &row.decided
    {
        let waited = Duration::from_nanos(decision.at.since(row.opened_at).nanos());
        state
            .metrics
            .approvals_waited_seconds_total
            .inc_by(waited.as_secs_f64());
    }
    Ok(approval::decide_response(&reply))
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
    let found = state.cluster.read(ctx, |view| view.approval(id)).await?;
    // The state machine reports approvals that are missing, inaccessible or already decided.
    let Some(row) = found.filter(|row| row.status.is_open() && ctx.principal().may_access(&row.organization))
    else {
        return Ok(());
    };
    match &decide.decision {
        ApprovalDecision::Approve
            if !message.without_params && load_params(&state.node, id, &row).await.call.is_empty() =>
        {
            let reason = "no reachable node has the parameters of this call; have the agent retry the call, or approve it with --without-params";
            Err(RpcError::new(Code::FailedPrecondition, reason))
        }
        ApprovalDecision::Modify(successor) => {
            let params = message.successor.clone().unwrap_or_default().params_json;
            let organization = row.organization.clone();
            let kind = ParamsKind::Successor(successor.digest);
            let stored = state
                .node
                .pending_params()
                .put(organization, id.clone(), kind, params);
            match stored.await {
                true => Ok(()),
                false => Err(RpcError::new(
                    Code::DaemonUnavailable,
                    "the storage for the parameters of pending calls is full; decide some pending calls first",
                )),
            }
        }
        ApprovalDecision::Approve
        | ApprovalDecision::Reject
        | ApprovalDecision::Defer
        | ApprovalDecision::Escalate => Ok(()),
    }
}

/// Fetches the parameters to display for an approval request from any node that has them, and
/// verifies their digests.
///
/// An open request has the parameters of the original call. A modified request has those of the
/// successor, which is the call as the approver edited it.
pub async fn load_params(node: &Node, id: &ApprovalId, row: &Approval) -> ApprovalParams {
    let fetch = async |kind: fn(Digest) -> ParamsKind, digest: Option<Digest>, wanted: bool| {
        let digest = digest.filter(|_| wanted)?;
        let params = node
            .pending_params()
            .get(&row.organization, id, kind(digest))
            .await?;
        let is_intact = decision::params::inspect(&params).digest == Some(digest);
        is_intact.then_some(params)
    };
    let successor = row.successor.as_ref().map(|successor| successor.digest);
    let modified = row.status == ApprovalStatus::Modified;
    ApprovalParams {
        call: fetch(|_| ParamsKind::Call, row.digest, row.status.is_open())
            .await
            .unwrap_or_default(),
        successor: fetch(ParamsKind::Successor, successor, modified)
            .await
            .unwrap_or_default(),
    }
}

pub async fn watch(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    _: proto::ApprovalsWatchRequest,
) -> Result<ResponseStream<proto::ApprovalsWatchResponse>, RpcError> {
    // Subscribe before reading, so that no change is lost in between.
    let subscription = Subscription::new(state, ctx);
    let principal = ctx.principal();
    let page = wire::pagination::Page {
        limit: MAX_INITIAL_APPROVALS,
        after: None,
    };
    let open = state
        .cluster
        .read(ctx, |view| query::approvals(view, &principal, false, page))
        .await?;
    let (sender, receiver) = mpsc::channel(SEND_BUFFER_MAX);
    fair_scheduler::spawn(stream_changes(
        Arc::clone(state),
        principal,
        subscription,
        open.items,
        sender,
    ));
    Ok(Box::pin(ReceiverStream::new(receiver)))
}

/// Sends the open approval requests, then an empty marker message, and then every change that the
/// caller may see.
async fn stream_changes(
    state: Arc<ServerState>,
    principal: Principal,
    mut subscription: Subscription,
    open: Vec<(ApprovalId, Approval)>,
    sender: mpsc::Sender<Result<proto::ApprovalsWatchResponse, Status>>,
) {
    let response = |approval: Option<proto::Approval>| proto::ApprovalsWatchResponse {
        approval,
        log_index: state.node.progress().applied_index,
    };
    for (id, row) in &open {
        if sender
            .send(Ok(response(Some(approval::approval(
                id,
                row,
                ApprovalParams::default(),
            )))))
            .await
            .is_err()
        {
            return;
        }
    }
    if sender.send(Ok(response(None))).await.is_err() {
        return;
    }
    loop {
        let changed: Vec<ApprovalId> = match subscription.next(&sender).await {
            Ok(Some(events)) => events
                .iter()
                .filter_map(|event| match event {
                    Event::Approval { id, .. } => Some(id.clone()),
                    _ => None,
                })
                .collect(),
            // Missed events cannot be reconstructed. The client must list the approvals again.
            Ok(None) => Vec::new(),
            Err(end) => {
                let _ = sender.send(Err(end)).await;
                return;
            }
        };
        for id in changed {
            let found = state.cluster.read_local(|view| view.approval(&id));
            let Ok(Some(row)) = found else { continue };
            if principal.may_access(&row.organization)
                && sender
                    .send(Ok(response(Some(approval::approval(
                        &id,
                        &row,
                        ApprovalParams::default(),
                    )))))
                    .await
                    .is_err()
            {
                return;
            }
        }
    }
}
