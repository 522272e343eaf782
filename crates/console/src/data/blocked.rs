//! Renders what is blocked now, and how to lift each block.

use haltgate_protocol::admin::block_title;
use haltgate_protocol::proto::haltgate::admin::v1::{Block, BlockKind};
use maud::{Markup, html};

use crate::view::format::{self, budget_name, identity, relative_time, sentence_case};
use crate::view::table::{Column, table};
use crate::view::url::{Url, budget_url, session_url, url};
use crate::view::verdict::reason_text;
use crate::view::widgets::{Tone, badge, banner, collapsible};

pub fn block_table<'a>(blocks: impl IntoIterator<Item = &'a Block>, empty: Markup) -> Markup {
    let columns = [
        Column::primary("What"),
        Column::wide("Why"),
        Column::text("Started"),
        Column::wide("How to lift it"),
    ];
    let rows = blocks.into_iter().map(|block| {
        [
            subject(block),
            html! {
                (badge(Tone::Bad, sentence_case(&block_title(block)))) " "
                span.note { @if block.kind() == BlockKind::Trip { (reason_text(&block.reason)) } @else { (block.reason) } }
            },
            html! {
                (relative_time(block.since_ns))
                @if !block.blocked_by.is_empty() { " " span.note { "by " (identity(&block.blocked_by)) } }
                @if block.until_ns > 0 { " " span.note { "ends " (relative_time(block.until_ns)) } }
            },
            html! {
                @if let Some((label, target)) = action(block) { a href=(target) { (label) } " " }
                // A live update identifies an open section by its title, so each title is unique.
                details {
                    summary { "Command" span.visually-hidden { " for " (block.scope) " " (block.budget) " " (block.value) } }
                    code.command { (block.command) }
                }
            },
        ]
    });
    table(columns, rows, empty)
}

/// Renders the first `shown` blocks, and the others in a collapsed section.
pub fn short_table(blocks: &[Block], shown: usize) -> Markup {
    html! {
        (block_table(blocks.iter().take(shown), Markup::default()))
        @if blocks.len() > shown { (collapsible("More blocks", block_table(blocks.iter().skip(shown), Markup::default()))) }
    }
}

/// Warns that a list of blocks has reached a limit, if it has.
pub fn incomplete_warning(is_incomplete: bool) -> Markup {
    html! { @if is_incomplete { (banner(Tone::Warning, "There are too many blocks or sessions, so some blocks may be missing.")) } }
}

fn subject(block: &Block) -> Markup {
    if block.budget.is_empty() || block.budget == block.scope || !block.session_id.is_empty() {
        return format::scope(&block.scope);
    }
    let (name, organization) = (budget_name(&block.budget), block.scope.strip_prefix("org/"));
    html! {
        @if block.value.is_empty() { b { (name) } } @else { b { (block.value) } }
        " " span.quiet {
            "budget" @if !block.value.is_empty() { " “" (name) "”" }
            @if let Some(organization) = organization { " in " (organization) }
        }
    }
}

/// Returns the page on which a block can be reviewed and lifted.
fn action(block: &Block) -> Option<(&'static str, Url)> {
    Some(match block.kind() {
        BlockKind::Halt => ("Open the kill switch", url("/console/stop")),
        BlockKind::Unfunded => ("Open the budgets", url("/console/budgets")),
        BlockKind::BudgetExhausted => {
            let organization = block.scope.split('/').nth(1).unwrap_or_default();
            (
                "Open the budget",
                budget_url(&block.budget, organization, &block.value),
            )
        }
        BlockKind::UnknownOutcome => ("Review the call", url("/console/unresolved")),
        BlockKind::Trip | BlockKind::Pause => ("View the session", session_url(&block.session_id)),
        BlockKind::EmergencyStop | BlockKind::Unspecified => return None,
    })
}
