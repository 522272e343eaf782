//! Shows the cluster's members and the health of the node that serves the page.

use axum::response::Response;
use wire::RpcError;
use wire::proto::haltgate::admin::v1 as admin;

use crate::auth::PageContext;
use crate::html::{Html, all, tag};
use crate::layout::{Refresh, property_list, rows};

pub async fn show(ctx: PageContext) -> Response {
    let body = body(&ctx).await;
    ctx.page("Cluster", Refresh::Every(5), None, body)
}

async fn body(ctx: &PageContext) -> Result<Html, RpcError> {
    let status = ctx.call(admin::ClusterStatusRequest::default()).await?;
    let members = ctx.call(admin::ClusterMembersRequest {}).await?;
    let reachable = members.members.iter().filter(|node| node.reachable).count();
    let leader_warning = match members.leader_id {
        0 => "There is no leader, so calls cannot be decided.",
        _ => "",
    };
    let summary = format!(
        "{reachable} of {} nodes are reachable. {leader_warning}",
        members.members.len()
    );
    let row = |node: &admin::Member| {
        let role = match (node.raft_id == members.leader_id, node.voter) {
            (true, _) => "leader",
            (false, true) => "voter",
            (false, false) => "learner",
        };
        all![
            tag("span")
                .class("name")
                .children(format!("node {}", node.node_id)),
            property_list([
                ("Role", role.into()),
                (
                    "State",
                    (if node.reachable {
                        "reachable"
                    } else {
                        "unreachable"
                    })
                    .into()
                ),
                ("Address", (&node.grpc_addr).into()),
                (
                    "Missing entries",
                    (node.missing_entries > 0).then_some(node.missing_entries).into()
                ),
            ]),
        ]
    };
    let failures = status.not_ready.iter().map(|message| tag("li").children(message));
    let failures: Vec<Html> = failures.collect();
    let is_ready = failures.is_empty();
    let warnings = status.warnings.iter().map(|message| tag("li").children(message));
    let warnings: Vec<Html> = warnings.collect();
    Ok(all![
        tag("h1").children("Cluster"),
        tag("p")
            .class("summary")
            .attr("data-announce", &summary)
            .children(&summary),
        rows(
            members.members.iter().map(row).collect(),
            "The cluster has not been bootstrapped."
        ),
        tag("h2").children(format!("This node (node {})", status.node_id)),
        (!is_ready).then(|| tag("ul").class("notice bad").children(failures)),
        (!warnings.is_empty()).then(|| tag("ul")
            .class("notice bad")
            .attr("aria-label", "Warnings")
            .children(warnings)),
        property_list([
            ("Ready", (if is_ready { "yes" } else { "no" }).into()),
            ("Software version", status.version.into()),
            (
                "State machine version",
                format!(
                    "{} (newest supported: {})",
                    status.active_version, status.newest_version
                )
                .into()
            ),
            ("Applied log index", status.applied_index.into()),
            ("Halt epoch", status.halt_epoch.into()),
            ("Last signed audit entry", status.sealed_to.into()),
        ]),
    ])
}
