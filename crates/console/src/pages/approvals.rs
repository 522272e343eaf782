//! Lists approval requests, oldest first.

use axum::response::Response;
use decision::Reason;
use wire::RpcError;
use wire::proto::haltgate::admin::v1 as admin;

use crate::auth::PageContext;
use crate::form::{QueryParams, query_param};
use crate::html::{Html, all, tag, url};
use crate::layout::{Refresh, dollars, property_list, rows};

/// The maximum number of requests that are loaded. There is no pagination, because a longer queue
/// indicates that the guard needs changing.
const PAGE_SIZE: u32 = 1_000;

pub async fn list(query: QueryParams, ctx: PageContext) -> Response {
    let (filter, include_closed) = (query_param(&query, "filter"), query_param(&query, "all") == "yes");
    let body = body(&ctx, &filter, include_closed).await;
    ctx.page("Approvals", Refresh::OnApprovalChange, None, body)
}

async fn body(ctx: &PageContext, filter: &str, include_closed: bool) -> Result<Html, RpcError> {
    let request = admin::ApprovalsListRequest {
        all: include_closed,
        page_size: PAGE_SIZE,
        ..Default::default()
    };
    let response = ctx.call(request).await?;
    let needle = filter.to_lowercase();
    let matches_filter = |approval: &admin::Approval| {
        let texts = [
            &approval.tool_name,
            &approval.agent_id,
            &approval.organization_id,
            &approval.reason,
        ];
        texts.iter().any(|text| text.to_lowercase().contains(&needle))
    };
    let mut approvals = response.approvals;
    approvals.retain(matches_filter);
    approvals.sort_by_key(|approval| (approval.opened_at_ns, approval.approval_id.clone()));
    let waiting = approvals.iter().filter(|approval| is_open(approval)).count();
    let summary = match waiting {
        0 => "No calls are waiting for a decision.".to_owned(),
        1 => "1 call is waiting for a decision.".to_owned(),
        more => format!("{more} calls are waiting for a decision."),
    };
    let more = (!response.next_page_token.is_empty()).then(|| {
        let message =
            format!("Only the first {PAGE_SIZE} requests are shown. Decide some of them to see the rest.");
        tag("p").class("none").children(message)
    });
    Ok(all![
        tag("h1").children("Approvals"),
        tag("p")
            .attr("data-announce", &summary)
            .class("summary")
            .children(&summary),
        search(filter, include_closed),
        rows(
            approvals.iter().map(row).collect(),
            "No approval requests. New requests appear automatically."
        ),
        more,
    ])
}

fn search(filter: &str, include_closed: bool) -> Html {
    let field = tag("input")
        .attr("type", "search")
        .attr("name", "filter")
        .attr("value", filter);
    let field = field
        .attr("aria-label", "Tool, agent, organization or reason")
        .attr("placeholder", "Tool, agent, reason");
    let all = tag("input")
        .attr("type", "checkbox")
        .attr("name", "all")
        .attr("value", "yes")
        .bool_attr("checked", include_closed);
    tag("form")
        .attr("role", "search")
        .class("search")
        .to(&url("/console/approvals"))
        .children(all![
            field.void(),
            tag("label")
                .class("checkbox")
                .children(all![all.void(), " Include requests closed in the last hour"]),
            tag("button").children("Filter"),
        ])
}

fn row(approval: &admin::Approval) -> Html {
    let link = tag("a").class("name").attr("data-row", &approval.approval_id);
    let link = link.to(&url("/console/approvals").segment(&approval.approval_id));
    let left = match is_open(approval) {
        true => time_left(approval.expires_at_ns),
        false => Html::default(),
    };
    all![
        link.children(&approval.tool_name),
        property_list([
            (
                "Agent",
                format!("{} ({})", approval.agent_id, approval.organization_id).into()
            ),
            ("Estimated cost", dollars(approval.estimate_nanos)),
            ("Reason", reason_text(&approval.reason)),
            ("Status", status(approval)),
            ("Time left", left),
        ]),
    ]
}

pub fn is_open(approval: &admin::Approval) -> bool {
    matches!(status_name(approval), "pending" | "deferred" | "escalated")
}

pub fn status_name(approval: &admin::Approval) -> &'static str {
    gateway::approval_status_name(approval.status()).unwrap_or("unknown")
}

pub fn status(approval: &admin::Approval) -> Html {
    let message = match status_name(approval) {
        "approved" => "approved, waiting for the agent",
        "modified" => "edited, waiting for the agent",
        "consumed" => "approved and used",
        "expired" => "expired without running",
        "cancelled" => "canceled without running",
        word => word,
    };
    message.into()
}

/// Renders the reason for a verdict. It shows the name of a policy rule, or the explanation that
/// agents also receive.
pub fn reason_text(reason: &str) -> Html {
    match (reason.strip_prefix("policy:"), Reason::parse(reason)) {
        (Some(rule), _) => all!["Rule ", tag("b").children(rule)],
        (None, Some(known)) => known.explanation().into(),
        (None, None) => reason.into(),
    }
}

/// Renders the time until a request expires. The script turns it into a countdown.
pub fn time_left(expires_at_ns: i64) -> Html {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let now = i64::try_from(since.unwrap_or_default().as_nanos()).unwrap_or(i64::MAX);
    let seconds = expires_at_ns.saturating_sub(now).max(0) / 1_000_000_000;
    let message = match (seconds / 60, seconds % 60) {
        (0, 0) => "expired".to_owned(),
        (0, seconds) => format!("{seconds} s"),
        (minutes, seconds) => format!("{minutes} min {seconds:02} s"),
    };
    tag("span")
        .attr("data-left", seconds.to_string())
        .children(message)
}
