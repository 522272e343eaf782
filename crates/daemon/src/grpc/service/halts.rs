//! `Halts`: the kill switch.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::MemberReport;
use machine::query;
use machine::row::Read as _;
use wire::pagination::page;
use wire::proto::haltgate::admin::v1 as proto;
use wire::{RpcError, admin};

use crate::auth::admission::RequestContext;
use crate::state::{ServerState, node_id};

pub use crate::tasks::drill::drill;

/// When the order has to be answered, counted from its arrival, whoever has confirmed it by then: within a second
/// at the operator, with the way there and back.
const ANSWER: Duration = Duration::from_millis(600);
/// What the nodes get at least to say that they have applied it: longer than a client waits for a verdict. So nobody acts on
/// an ALLOW that a node had in its hands when it hung.
const CONFIRM: Duration = Duration::from_millis(300);
/// How long one node may take to say so.
const ASK_NODE: Duration = Duration::from_millis(300);
/// The pause before those that have not applied it are asked again.
const AGAIN: Duration = Duration::from_millis(20);

pub async fn engage(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::HaltsEngageRequest,
) -> Result<proto::HaltsEngageResponse, RpcError> {
    let engage = admin::engage(&message, ctx.principal())?;
    let scope = engage.scope.clone();
    let reply = state.propose(ctx, engage).await?;
    let nodes = confirm(state, ctx, ctx.arrived, reply.place.halt_epoch).await;
    state.metrics
        .halt_confirm_seconds
        .observe(ctx.arrived.elapsed().as_secs_f64());
    state.wait_applied(ctx, reply.place.log_index).await;
    let halt = match reply.halt {
        Some(halt) => Some(*halt),
        // Answered by a leader of the release before.
        None => state.read_local(|view| view.halt(&scope))?,
    };
    let is_there = state.read_local(|view| query::exists(view, &scope))?;
    let epoch = reply.place.halt_epoch;
    Ok(proto::HaltsEngageResponse {
        halt: halt.as_ref().map(|halt| admin::halt(&scope, halt)),
        log_index: reply.place.log_index,
        halt_epoch: epoch,
        nodes: nodes.iter().map(node_epoch).collect(),
        already_engaged: halt.is_some_and(|halt| halt.stood_before(epoch)),
        scope_not_found: !is_there,
    })
}

pub async fn release(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::HaltsReleaseRequest,
) -> Result<proto::HaltsReleaseResponse, RpcError> {
    let release = admin::release(&message, ctx.principal())?;
    let reply = state.propose(ctx, release).await?;
    let nodes = confirm(state, ctx, Instant::now(), reply.place.halt_epoch).await;
    state.wait_applied(ctx, reply.place.log_index).await;
    Ok(proto::HaltsReleaseResponse {
        log_index: reply.place.log_index,
        halt_epoch: reply.place.halt_epoch,
        nodes: nodes.iter().map(node_epoch).collect(),
        needs_second_approver: reply.needs_second_approver,
    })
}

pub async fn list(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::HaltsListRequest,
) -> Result<proto::HaltsListResponse, RpcError> {
    let page = page(message.page_size, &message.page_token)?;
    let by = ctx.principal();
    let ((listed, halt_epoch), log_index) = state
        .read_at(ctx, |view, _| {
            let epoch = view.cluster()?.map_or(0, |cluster| cluster.halt_epoch);
            Ok((query::halts(view, &by, page)?, epoch))
        })
        .await?;
    let nodes = state.node.membership().poll(ASK_NODE.min(ctx.time_left())).await;
    Ok(proto::HaltsListResponse {
        nodes: voters_first(nodes, &state.node.status())
            .iter()
            .map(node_epoch)
            .collect(),
        halts: listed
            .items
            .iter()
            .map(|(scope, halt)| admin::halt(scope, halt))
            .collect(),
        next_page_token: listed.next.map(|scope| scope.to_string()).unwrap_or_default(),
        halt_epoch,
        log_index,
    })
}

/// Asks the nodes until each that answers has applied the epoch, or time is up. What a node has not said is not
/// said for it.
pub async fn confirm(
    state: &ServerState,
    ctx: &RequestContext,
    begun: Instant,
    epoch: u64,
) -> Vec<MemberReport> {
    let until = (begun + ANSWER).max(Instant::now() + CONFIRM.min(ctx.time_left()));
    loop {
        let left = until.saturating_duration_since(Instant::now());
        let nodes = state.node.membership().poll(ASK_NODE.min(left)).await;
        let behind = nodes
            .iter()
            .any(|node| node.halt_epoch.is_some_and(|applied| applied < epoch));
        if !behind || Instant::now() + AGAIN >= until {
            return voters_first(nodes, &state.node.status());
        }
        tokio::time::sleep(AGAIN).await;
    }
}

fn voters_first(mut nodes: Vec<MemberReport>, status: &cluster::Status) -> Vec<MemberReport> {
    let votes = |node: &MemberReport| {
        status
            .members
            .iter()
            .any(|member| member.raft_id == node.raft_id && member.voter)
    };
    nodes.sort_by_key(|node| (!votes(node), node_id(&node.member)));
    nodes
}

pub fn node_epoch(node: &MemberReport) -> proto::NodeHaltEpoch {
    proto::NodeHaltEpoch {
        node_id: node_id(&node.member),
        applied_epoch: node.halt_epoch.unwrap_or(0),
        reachable: node.halt_epoch.is_some(),
    }
}
