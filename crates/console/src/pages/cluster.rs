//! The nodes, as the one that answers sees them.

use axum::extract::State;
use axum::response::Response;
use gateway::{RequestMeta, RpcClient};
use wire::RpcError;
use wire::proto::haltgate::admin::v1 as admin;

use crate::auth::PageContext;
use crate::html::{Html, all, tag};
use crate::layout::{Refresh, facts, rows};

pub async fn show(State(cluster): State<RpcClient>, guest: PageContext, asked: RequestMeta) -> Response {
    let body = body(&cluster, &asked).await;
    guest.page("Cluster", Refresh::Every(5), None, body)
}

async fn body(cluster: &RpcClient, asked: &RequestMeta) -> Result<Html, RpcError> {
    let status = cluster.ask(asked, admin::ClusterStatusRequest::default()).await?;
    let members = cluster.ask(asked, admin::ClusterMembersRequest {}).await?;
    let answering = members.members.iter().filter(|node| node.reachable).count();
    let leads = match members.leader_id {
        0 => "Nobody leads: nothing is decided.",
        _ => "",
    };
    let sum = format!("{answering} of {} nodes answer. {leads}", members.members.len());
    let row = |node: &admin::Member| {
        let role = match (node.raft_id == members.leader_id, node.voter) {
            (true, _) => "leads",
            (false, true) => "votes",
            (false, false) => "learns",
        };
        all![
            tag("span")
                .class("name")
                .children(format!("node {}", node.node_id)),
            facts([
                ("Role", role.into()),
                (
                    "State",
                    (if node.reachable {
                        "answers"
                    } else {
                        "does not answer"
                    })
                    .into()
                ),
                ("Address", (&node.grpc_addr).into()),
                (
                    "Entries it has still to fetch",
                    (node.missing_entries > 0).then_some(node.missing_entries).into()
                ),
            ]),
        ]
    };
    let obstacles = status.not_ready.iter().map(|why| tag("li").children(why));
    let obstacles: Vec<Html> = obstacles.collect();
    let is_ready = obstacles.is_empty();
    let warnings = status.warnings.iter().map(|why| tag("li").children(why));
    let warnings: Vec<Html> = warnings.collect();
    Ok(all![
        tag("h1").children("Cluster"),
        tag("p").class("sum").attr("data-said", &sum).children(&sum),
        rows(
            members.members.iter().map(row).collect(),
            "No cluster was formed."
        ),
        tag("h2").children(format!("Node {}, which answers you", status.node_id)),
        (!is_ready).then(|| tag("ul").class("notice bad").children(obstacles)),
        (!warnings.is_empty()).then(|| tag("ul")
            .class("notice bad")
            .attr("aria-label", "To be seen to")
            .children(warnings)),
        facts([
            ("Ready", (if is_ready { "yes" } else { "no" }).into()),
            ("Release", status.version.into()),
            (
                "Rules",
                format!("version {} of {}", status.active_version, status.newest_version).into()
            ),
            ("Log applied to", status.applied_index.into()),
            ("Halt epoch", status.halt_epoch.into()),
            ("Audit entries signed to", status.sealed_to.into()),
        ]),
    ])
}
