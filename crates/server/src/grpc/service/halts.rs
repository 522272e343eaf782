//! The `Halts` service, which engages, releases and lists kill switch halts.
//!
//! A halt takes effect when it is committed. Each change increments a counter, the halt epoch. The
//! response contains the epoch that each node has applied, which shows whether the change has
//! reached that node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use haltgate_cluster::{MemberReport, Node};
use haltgate_conversions::admin;
use haltgate_conversions::pagination::page;
use haltgate_protocol::RpcError;
use haltgate_protocol::agent::VERDICT_AGE_MAX;
use haltgate_protocol::proto::haltgate::admin::v1 as proto;
use haltgate_state_machine::reply::HaltReply;
use haltgate_state_machine::row::Read as _;
use haltgate_state_machine::{Scope, query};

use crate::auth::admission::RequestContext;
use crate::state::cluster_access::node_id;
use crate::state::{ServerState, stop_file};
pub use crate::tasks::kill_switch_drill::drill;

/// The time after a request's arrival at which the node responds, even if some nodes have not
/// confirmed. Including the network round trip, the operator gets a response within one second.
const RESPONSE_TARGET: Duration = Duration::from_millis(600);
/// The minimum time to wait for the nodes to confirm a change.
///
/// A hung node may still hold an ALLOW that was decided before the halt. This timeout makes that
/// ALLOW harmless by the time the operator gets a response, in two ways. It is longer than
/// [`VERDICT_AGE_MAX`], so the agent discards the verdict. It is also longer than
/// `halt_check::LOCAL_STATE_MAX_AGE`, so the node catches up with the leader in its final halt check.
const CONFIRM_TIMEOUT_MIN: Duration = VERDICT_AGE_MAX.saturating_add(Duration::from_millis(30));
/// The timeout of one status request to a node.
const NODE_TIMEOUT: Duration = Duration::from_millis(300);
/// The delay before polling the nodes again.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub async fn engage(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::HaltsEngageRequest,
) -> Result<proto::HaltsEngageResponse, RpcError> {
    let engage = admin::engage(&message, ctx.principal())?;
    let scope = engage.scope.clone();
    let reply = state.propose(ctx, engage).await?;
    confirm_engaged(state, ctx, scope, reply).await
}

/// Waits for the nodes to confirm a halt that was just engaged, and builds the response.
pub async fn confirm_engaged(
    state: &ServerState,
    ctx: &RequestContext,
    scope: Scope,
    reply: HaltReply,
) -> Result<proto::HaltsEngageResponse, RpcError> {
    stop_file::synchronize(state).await?;
    let nodes = confirm(&state.node, ctx.arrived, reply.position.halt_epoch).await;
    let latency = &state.metrics.halt_confirm_seconds;
    latency.observe(ctx.arrived.elapsed().as_secs_f64());
    state.cluster.wait_applied(ctx, reply.position.log_index).await;
    let halt = reply.halt.map(|halt| *halt);
    let scope_exists = state.cluster.read_local(|view| query::exists(view, &scope))?;
    let epoch = reply.position.halt_epoch;
    Ok(proto::HaltsEngageResponse {
        halt: halt.as_ref().map(|halt| admin::halt(&scope, halt)),
        log_index: reply.position.log_index,
        halt_epoch: epoch,
        nodes,
        already_engaged: halt.is_some_and(|halt| halt.was_engaged_before(epoch)),
        scope_not_found: !scope_exists,
    })
}

pub async fn release(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::HaltsReleaseRequest,
) -> Result<proto::HaltsReleaseResponse, RpcError> {
    let release = admin::release(&message, ctx.principal())?;
    let reply = stop_file::release(state, state.propose(ctx, release)).await?;
    let nodes = confirm(&state.node, Instant::now(), reply.position.halt_epoch).await;
    state.cluster.wait_applied(ctx, reply.position.log_index).await;
    Ok(proto::HaltsReleaseResponse {
        log_index: reply.position.log_index,
        halt_epoch: reply.position.halt_epoch,
        nodes,
        needs_second_approver: reply.needs_second_approver,
        still_halted_by: reply.still_halted_by.unwrap_or_default(),
    })
}

pub async fn list(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::HaltsListRequest,
) -> Result<proto::HaltsListResponse, RpcError> {
    let page = page(message.page_size, &message.page_token)?;
    let principal = ctx.principal();
    let ((listed, halt_epoch), log_index) = state
        .cluster
        .read_at(ctx, |view, _| {
            let epoch = view.cluster()?.map_or(0, |cluster| cluster.halt_epoch);
            Ok((query::halts(view, &principal, page)?, epoch))
        })
        .await?;
    let timeout = NODE_TIMEOUT.min(ctx.time_left());
    let reports = state.node.membership().poll(timeout).await;
    Ok(proto::HaltsListResponse {
        nodes: node_epochs(reports, &state.node.status()),
        halts: listed.map_items(admin::halt),
        next_page_token: listed.next.map(|scope| scope.to_string()).unwrap_or_default(),
        halt_epoch,
        log_index,
    })
}

/// Polls the nodes until every one has applied `epoch` or the time is up. The result
/// contains only the epochs that the nodes themselves reported.
///
/// The time is up `RESPONSE_TARGET` after `started`. If committing the change used most of that
/// time, the nodes still get `CONFIRM_TIMEOUT_MIN`. A request with an earlier deadline times out
/// instead of succeeding early.
pub async fn confirm(node: &Node, started: Instant, epoch: u64) -> Vec<proto::NodeHaltEpoch> {
    let until = (started + RESPONSE_TARGET).max(Instant::now() + CONFIRM_TIMEOUT_MIN);
    loop {
        let left = until.saturating_duration_since(Instant::now());
        let nodes = node.membership().poll(CONFIRM_TIMEOUT_MIN.min(left)).await;
        let applied = || nodes.iter().map(|node| node.halt_epoch);
        let is_behind = applied().flatten().any(|applied| applied < epoch);
        if !is_behind || Instant::now() + POLL_INTERVAL >= until {
            // A node that refuses this node's connections may still reach its agents.
            if is_behind || applied().any(|applied| applied.is_none()) {
                tokio::time::sleep_until(until.into()).await;
            }
            return node_epochs(nodes, &node.status());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Converts the reports of the nodes to their wire form, ordered by node ID with the voters first.
fn node_epochs(
    mut reports: Vec<MemberReport>,
    status: &haltgate_cluster::Status,
) -> Vec<proto::NodeHaltEpoch> {
    let voters = status.members.iter().filter(|member| member.voter);
    let voters: Vec<u64> = voters.map(|member| member.raft_id).collect();
    reports.sort_by_key(|report| (!voters.contains(&report.raft_id), node_id(&report.member)));
    let to_proto = |report: &MemberReport| proto::NodeHaltEpoch {
        node_id: node_id(&report.member),
        applied_epoch: report.halt_epoch.unwrap_or(0),
        reachable: report.halt_epoch.is_some(),
    };
    reports.iter().map(to_proto).collect()
}
