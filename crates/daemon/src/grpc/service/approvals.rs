//! `Approvals`: what people are asked, and what they decide.

use std::sync::Arc;
use std::time::Duration;

use decision::{ApprovalId, Digest};
use machine::Event;
use machine::command::{ApprovalDecision, Decide, Principal};
use machine::query;
use machine::row::{Approval, ApprovalStatus, Read as _};
use store::ParamsKind;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use wire::admin::approval::{self, Arguments};
use wire::proto::haltgate::admin::v1 as proto;
use wire::{Code, RpcError};

use crate::auth::admission::RequestContext;
use crate::grpc::service::Streamed;
use crate::grpc::subscription::{Subscription, SEND_BUFFER_MAX};
use crate::limits::fair_scheduler;
use crate::state::ServerState;

/// Open approvals that a watcher is told at once; the rest it lists.
const OPEN_MAX: usize = 1_000;

pub async fn list(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::ApprovalsListRequest,
) -> Result<proto::ApprovalsListResponse, RpcError> {
    let page = approval::approvals_page(&message)?;
    let by = ctx.principal();
    let (listed, log_index) = state
        .read_at(ctx, |view, _| query::approvals(view, &by, message.all, page))
        .await?;
    Ok(proto::ApprovalsListResponse {
        approvals: listed
            .items
            .iter()
            .map(|(id, row)| approval::approval(id, row, Arguments::default()))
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
    let (found, log_index) = state.read_at(ctx, |view, _| view.approval(&id)).await?;
    let by = ctx.principal();
    let absent = || RpcError::new(Code::NotFound, format!("no approval {id}"));
    let found = found.ok_or_else(absent)?;
    if !by.reaches(&found.organization) {
        return Err(state
            .admission
            .deny_as_not_found(ctx, &format!("approval/{id}"), absent()));
    }
    let arguments = load_params(state, &id, &found).await;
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
    bring_arguments(state, ctx, &decide, &message).await?;
    let decision = decide.decision.word();
    let reply = state.propose(ctx, decide).await?;
    let decided = &state.metrics.approvals_decided_total;
    decided.with_label_values(&[decision]).inc();
    state.wait_applied(ctx, reply.place.log_index).await;
    if let Ok(Some(row)) = state.read_local(|view| view.approval(&reply.id))
        && let Some(said) = &row.decided
    {
        let waited = Duration::from_nanos(said.at.since(row.opened_at).nanos());
        state.metrics
            .approvals_waited_seconds_total
            .inc_by(waited.as_secs_f64());
    }
    Ok(approval::decided(&reply))
}

/// An approver has seen what runs, or says that nobody could; what runs in its place is kept before it is decided.
async fn bring_arguments(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    decide: &Decide,
    message: &proto::ApprovalsDecideRequest,
) -> Result<(), RpcError> {
    let id = &decide.approval;
    let found = state.read(ctx, |view| view.approval(id)).await?;
    // What is not there, or not theirs, or decided already, is the machine's to answer.
    let Some(row) = found.filter(|row| row.status.is_open() && ctx.principal().reaches(&row.organization))
    else {
        return Ok(());
    };
    match &decide.decision {
        ApprovalDecision::Approve if !message.without_params && load_params(state, id, &row).await.call.is_empty() => {
            let reason =
                "no node that answers has the call's arguments: send the call again, or approve it unseen";
            Err(RpcError::new(Code::FailedPrecondition, reason))
        }
        ApprovalDecision::Modify(successor) => {
            let params = message.successor.clone().unwrap_or_default().params_json;
            let organization = row.organization.clone();
            let part = ParamsKind::Successor(successor.digest);
            let kept = state.node.pending_params().put(organization, id.clone(), part, params);
            match kept.await {
                true => Ok(()),
                false => Err(RpcError::new(
                    Code::DaemonUnavailable,
                    "there is no room for more arguments of held calls: decide some of those that wait",
                )),
            }
        }
        ApprovalDecision::Approve
        | ApprovalDecision::Reject
        | ApprovalDecision::Defer
        | ApprovalDecision::Escalate => Ok(()),
    }
}

/// The arguments that belong to an approval as it stands, from whichever node has them; checked against their digests.
pub async fn load_params(state: &ServerState, id: &ApprovalId, row: &Approval) -> Arguments {
    let held = async |part: fn(Digest) -> ParamsKind, digest: Option<Digest>, wanted: bool| {
        let digest = digest.filter(|_| wanted)?;
        let params = state
            .node
            .pending_params().get(&row.organization, id, part(digest))
            .await?;
        let is_whole = decision::params::inspect(&params).digest == Some(digest);
        is_whole.then_some(params)
    };
    let successor = row.successor.as_ref().map(|successor| successor.digest);
    let modified = row.status == ApprovalStatus::Modified;
    Arguments {
        call: held(|_| ParamsKind::Call, row.digest, row.status.is_open())
            .await
            .unwrap_or_default(),
        successor: held(ParamsKind::Successor, successor, modified)
            .await
            .unwrap_or_default(),
    }
}

pub async fn watch(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    _: proto::ApprovalsWatchRequest,
) -> Result<Streamed<proto::ApprovalsWatchResponse>, RpcError> {
    // From before the first look, so that nothing falls in between.
    let follow = Subscription::new(state, ctx);
    let by = ctx.principal();
    let page = wire::pagination::Page {
        limit: OPEN_MAX,
        after: None,
    };
    let open = state
        .read(ctx, |view| query::approvals(view, &by, false, page))
        .await?;
    let (sender, receiver) = mpsc::channel(SEND_BUFFER_MAX);
    fair_scheduler::spawn(tell(Arc::clone(state), by, follow, open.items, sender));
    Ok(Box::pin(ReceiverStream::new(receiver)))
}

/// Tells what is open, then every change of what the caller may see.
async fn tell(
    state: Arc<ServerState>,
    by: Principal,
    mut follow: Subscription,
    open: Vec<(ApprovalId, Approval)>,
    sender: mpsc::Sender<Result<proto::ApprovalsWatchResponse, Status>>,
) {
    let told = |approval: Option<proto::Approval>| proto::ApprovalsWatchResponse {
        approval,
        log_index: state.node.progress().applied_index,
    };
    for (id, row) in &open {
        if sender
            .send(Ok(told(Some(approval::approval(id, row, Arguments::default())))))
            .await
            .is_err()
        {
            return;
        }
    }
    if sender.send(Ok(told(None))).await.is_err() {
        return;
    }
    loop {
        let changed: Vec<ApprovalId> = match follow.next(&sender).await {
            Ok(Some(events)) => events
                .iter()
                .filter_map(|event| match event {
                    Event::Approval { id, .. } => Some(id.clone()),
                    _ => None,
                })
                .collect(),
            // Nothing is known of what was missed: the watcher asks again.
            Ok(None) => Vec::new(),
            Err(end) => {
                let _ = sender.send(Err(end)).await;
                return;
            }
        };
        for id in changed {
            let found = state.read_local(|view| view.approval(&id));
            let Ok(Some(row)) = found else { continue };
            if by.reaches(&row.organization)
                && sender
                    .send(Ok(told(Some(approval::approval(
                        &id,
                        &row,
                        Arguments::default(),
                    )))))
                    .await
                    .is_err()
            {
                return;
            }
        }
    }
}
