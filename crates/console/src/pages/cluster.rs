//! Shows the cluster's members and the health of the node that serves the page.

use axum::response::Response;
use wire::RpcError;
use wire::proto::haltgate::admin::v1 as admin;

use crate::auth::PageContext;
use crate::html::{Html, html, tag};
use crate::layout::Refresh;
use crate::widgets::{list_items, live_summary, property_list, rows};

/// Renders the page, which refreshes itself every five seconds and has no notice banner.
pub async fn show(ctx: PageContext) -> Response {
    let body = body(&ctx).await;
    ctx.page("Cluster", Refresh::Every(5), None, body)
}

async fn body(ctx: &PageContext) -> Result<Html, RpcError> {
    let status = ctx.call(admin::ClusterStatusRequest::default()).await?;
    let members = ctx.call(admin::ClusterMembersRequest {}).await?;
    let reachable = members.members.iter().filter(|node| node.reachable).count();
    // A leader ID of 0 means that there is no leader.
    let leader_warning = match members.leader_id {
        0 => "There is no leader, so calls cannot be decided.",
        _ => "",
    };
    let summary = format!(
        "{reachable} of {} nodes are reachable. {leader_warning}",
        members.members.len()
    );
    let nodes = members
        .members
        .iter()
        .map(|node| member_row(node, members.leader_id));
    let failures = list_items(&status.not_ready);
    let warnings = list_items(&status.warnings);
    let is_ready = failures.is_empty();
    let state_machine_version = format!(
        "{} (newest supported: {})",
        status.active_version, status.newest_version
    );
    // In the properties below, the halt epoch is the counter of kill switch changes, and
    // `sealed_to` is the sequence number of the last audit entry that has been signed.
    let problem_list = || tag("ul").class("notice bad");
    Ok(html![
        tag("h1").children("Cluster"),
        live_summary("summary", &summary),
        rows(nodes, "The cluster has not been bootstrapped."),
        tag("h2").children(format!("This node (node {})", status.node_id)),
        (!is_ready).then(|| problem_list().children(failures)),
        (!warnings.is_empty()).then(|| problem_list().attr("aria-label", "Warnings").children(warnings)),
        property_list()
            .row("Ready", if is_ready { "yes" } else { "no" })
            .row("Software version", status.version)
            .row("State machine version", state_machine_version)
            .row("Applied log index", status.applied_index)
            .row("Halt epoch", status.halt_epoch)
            .row("Last signed audit entry", status.sealed_to),
    ])
}

fn member_row(node: &admin::Member, leader_id: u64) -> Html {
    let role = match (node.raft_id == leader_id, node.voter) {
        (true, _) => "leader",
        (false, true) => "voter",
        (false, false) => "learner",
    };
    let name = format!("node {}", node.node_id);
    let missing_entries = (node.missing_entries > 0).then_some(node.missing_entries);
    html![
        tag("span").class("name").children(name),
        property_list()
            .row("Role", role)
            .row(
                "State",
                if node.reachable {
                    "reachable"
                } else {
                    "unreachable"
                }
            )
            .row("Address", &node.grpc_addr)
            .row("Missing entries", missing_entries),
    ]
}
