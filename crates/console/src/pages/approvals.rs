//! Lists approval requests. Those that wait for a decision come first, and older ones precede newer
//! ones.

use axum::response::Response;
use decision::Reason;
use wire::RpcError;
use wire::proto::haltgate::admin::v1 as admin;

use crate::auth::PageContext;
use crate::form::{QueryParams, query_param};
use crate::html::{Html, html, tag, url};
use crate::layout::Refresh;
use crate::widgets::{checkbox, dollars, input, live_summary, paragraph, property_list, rows, search_form};

/// The maximum number of requests that are loaded. There is no pagination, because a queue of this
/// length means that the guards require approval for too many calls.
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
    approvals.sort_by_key(|approval| {
        (
            !is_open(approval),
            approval.opened_at_ns,
            approval.approval_id.clone(),
        )
    });
    let waiting = approvals.iter().filter(|approval| is_open(approval)).count();
    let summary = match waiting {
        0 => "No calls are waiting for a decision.".to_owned(),
        1 => "1 call is waiting for a decision.".to_owned(),
        count => format!("{count} calls are waiting for a decision."),
    };
    let truncation_note = (!response.next_page_token.is_empty()).then(|| {
        format!("Only the first {PAGE_SIZE} requests are shown. Decide some of them to see the rest.")
    });
    let empty_text = "No approval requests. New requests appear automatically.";
    Ok(html![
        tag("h1").children("Approvals"),
        live_summary("summary", &summary),
        filter_form(filter, include_closed),
        rows(approvals.iter().map(row), empty_text),
        truncation_note.map(|note| paragraph("none", note)),
    ])
}

fn filter_form(filter: &str, include_closed: bool) -> Html {
    let filter = input("search", "filter")
        .attr("value", filter)
        .attr("aria-label", "Tool, agent, organization or reason")
        .attr("placeholder", "Tool, agent, reason");
    let closed = checkbox("all", include_closed, "Include requests closed in the last hour");
    search_form("/console/approvals", html![filter.void(), closed])
}

fn row(approval: &admin::Approval) -> Html {
    let link = tag("a").class("name").attr("data-row", &approval.approval_id);
    let link = link.to(&url("/console/approvals").segment(&approval.approval_id));
    let agent = format!("{} ({})", approval.agent_id, approval.organization_id);
    let countdown = is_open(approval).then(|| time_left(approval.expires_at_ns));
    html![
        link.children(&approval.tool_name),
        property_list()
            .row("Agent", agent)
            .row("Estimated cost", dollars(approval.estimate_nanos))
            .row("Reason", reason_text(&approval.reason))
            .row("Rule message", &approval.rule_message)
            .row("Status", status(approval))
            .row("Time left", countdown),
    ]
}

/// Returns whether a request is still waiting for a decision.
pub fn is_open(approval: &admin::Approval) -> bool {
    matches!(status(approval), "pending" | "deferred" | "escalated")
}

/// Describes the status of a request.
pub fn status(approval: &admin::Approval) -> &'static str {
    match gateway::approval_status_name(approval.status()).unwrap_or("unknown") {
        "approved" => "approved, waiting for the agent",
        "modified" => "edited, waiting for the agent",
        "consumed" => "approved and used",
        "expired" => "expired without running",
        "cancelled" => "canceled without running",
        name => name,
    }
}

/// Renders the reason for a verdict. It shows the name of a policy rule, or the explanation that
/// agents also receive.
pub fn reason_text(reason: &str) -> Html {
    match (reason.strip_prefix("policy:"), Reason::parse(reason)) {
        (Some(rule), _) => html!["Rule ", tag("b").children(rule)],
        (None, Some(known)) => known.explanation().into(),
        (None, None) => reason.into(),
    }
}

/// Renders the time until a request expires. The script turns it into a countdown.
pub fn time_left(expires_at_ns: i64) -> Html {
    let since_epoch = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let now = i64::try_from(since_epoch.unwrap_or_default().as_nanos()).unwrap_or(i64::MAX);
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
