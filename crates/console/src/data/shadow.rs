//! Announces shadow mode, and renders the calls that would have been blocked.

use haltgate_protocol::RpcError;
use haltgate_protocol::proto::haltgate::admin::v1::GuardsListRequest;
use haltgate_protocol::proto::haltgate::audit::v1::{AuditCountDenialsRequest, DenialCount};
use maud::{Markup, html};

use crate::auth::PageContext;
use crate::data::search::index_warning;
use crate::view::format::{DAY, agent_link, budget_name, now, number};
use crate::view::table::{Column, table};
use crate::view::url::{guard_url, url};
use crate::view::verdict::reason_text;
use crate::view::widgets::{Tone, banner, card, empty_state};

/// The number of scopes that the banner names.
const BANNER_SCOPES: u32 = 5;
/// The most rows that a node returns.
const REPORT_ROWS: u32 = 100;

/// Renders a banner if any scope that the user can see is in shadow mode.
pub async fn shadow_banner(ctx: &PageContext) -> Markup {
    let request = GuardsListRequest {
        page_size: BANNER_SCOPES,
        page_token: String::new(),
        shadow_only: true,
    };
    let listed = match ctx.call(request).await {
        Ok(listed) if listed.guards.is_empty() => return Markup::default(),
        Ok(listed) => listed,
        Err(_) => return banner(Tone::Warning, "The scopes in shadow mode could not be loaded."),
    };
    let message = html! {
        b { "Shadow mode." } " Limits are not enforced for "
        @for (index, guard) in listed.guards.iter().enumerate() {
            @if index > 0 { ", " }
            a href=(guard_url(&guard.scope)) { (guard.scope) }
        }
        @if !listed.next_page_token.is_empty() { " and others" }
        ". " a href="/console/guards#shadow" { "See what would have been blocked" } "."
    };
    banner(Tone::Warning, message)
}

/// Renders what shadow mode and observe mode have allowed. If there is nothing, the card is left
/// out unless `is_expected` is set.
pub async fn shadow_report(ctx: &PageContext, is_expected: bool) -> Result<Markup, RpcError> {
    let request = AuditCountDenialsRequest {
        since_ns: now().saturating_sub(7 * DAY),
        limit: REPORT_ROWS,
        observed: true,
        ..Default::default()
    };
    let response = ctx.call(request).await?;
    if response.reasons.is_empty() && !is_expected {
        return Ok(Markup::default());
    }
    let columns = [
        Column::primary("Reason"),
        Column::text("Budget"),
        Column::wide("Top agents"),
        Column::number("Calls"),
    ];
    let empty = empty_state(
        "No call would have been blocked",
        "The reasons and their agents appear here.",
    );
    let content = html! {
        (index_warning(response.indexed_sequence, response.head_sequence, &response.index_problem))
        (table(columns, response.reasons.iter().map(row), empty))
    };
    let calls =
        html! { a #shadow href=(url("/console/audit").query("reason", "observe")) { "All of these calls" } };
    Ok(card("Would have been blocked in the last 7 days", calls, content))
}

fn row(found: &DenialCount) -> [Markup; 4] {
    let agents = found
        .agents
        .iter()
        .filter_map(|top| Some((top.agent.split_once('/')?, top.count)));
    [
        html! { span title=(found.reason) { (reason_text(&found.reason)) } },
        html! { @if !found.budget.is_empty() { span title=(found.budget) { (budget_name(&found.budget)) } } },
        html! {
            @for ((organization, agent), count) in agents {
                div { (agent_link(organization, agent)) " (" (number(count)) ")" }
            }
        },
        html! { (number(found.count)) },
    ]
}
