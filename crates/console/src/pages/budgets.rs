//! Lists budget accounts, and lets operators change their limits and adjust their spending.
//!
//! An account is the budget of one scope, such as the organization `org/acme`. Money is on hold
//! while it is reserved for an allowed call whose actual cost has not been reported. An allocation
//! is a part of an account's budget that is set aside for one group of agents.

use axum::response::Response;
use maud::{Markup, html};
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::admin::v1::budgets_set_request::Limit as NewLimit;
use wire::rpc::Rpc;
use wire::{RpcError, ValidationError};

use crate::auth::PageContext;
use crate::data::budgets::{self, Budget, Outlook};
use crate::form::{CsrfForm, QueryParams, query_param};
use crate::layout::{Notice, Refresh};
use crate::view::format::{self, relative_time};
use crate::view::table::{Column, table};
use crate::view::url::url;
use crate::view::widgets::{
    Tone, action_button, banner, card, empty_state, heading, justification_field, next_page_link,
    required_field, text_field,
};

/// The most overdrawn budgets that a warning names.
const NAMED_OVERDRAFTS_MAX: usize = 3;

pub async fn list(query: QueryParams, ctx: PageContext) -> Response {
    let scope = query_param(&query, "scope");
    page(&ctx, &scope, query_param(&query, "after"), None).await
}

pub async fn change(ctx: PageContext, fields: CsrfForm) -> Response {
    let scope = fields.text("scope");
    let result = apply_change(&ctx, &fields).await;
    let result = result.map(|message| format!("{scope}: {message}."));
    let notice = Notice::for_change(result, "Could not change the budget.");
    page(&ctx, &scope, String::new(), Some(notice)).await
}

/// Performs the change that the pressed button selects through the `act` field. Returns the text
/// for the success notice.
async fn apply_change(ctx: &PageContext, fields: &CsrfForm) -> Result<&'static str, RpcError> {
    let (request_id, scope) = (fields.request_id(), fields.text("scope"));
    let justification = fields.text("justification");
    match fields.text("act").as_str() {
        "grant" => {
            let request = admin::BudgetsGrantRequest {
                request_id,
                scope,
                amount_nanos: fields.nanos("amount")?,
                justification,
            };
            ctx.call(request).await?;
            Ok("the limit was increased")
        }
        "adjust" => {
            let request = admin::BudgetsAdjustRequest {
                request_id,
                scope,
                amount_nanos: fields.nanos("amount")?,
                justification,
            };
            ctx.call(request).await?;
            Ok("the spent amount was adjusted")
        }
        "set" => {
            let limit = match fields.text("amount").as_str() {
                "unlimited" => NewLimit::Unlimited(()),
                "suspended" => NewLimit::Suspended(()),
                _ => NewLimit::AmountNanos(fields.nanos("amount")?),
            };
            let request = admin::BudgetsSetRequest {
                request_id,
                scope,
                justification,
                limit: Some(limit),
            };
            ctx.call(request).await?;
            Ok("the limit was set")
        }
        _ => Err(ValidationError::new("act", "is required").into()),
    }
}

async fn page(ctx: &PageContext, scope: &str, page_token: String, notice: Option<Notice>) -> Response {
    let can_edit = ctx.can_call(Rpc::BudgetsSet);
    let body = budgets::load(ctx, scope, page_token).await.map(|(budgets, next_page_token)| {
        html! {
            (heading("Budgets", "The budget that runs out first is at the top.", Markup::default()))
            (overdraft_warning(&budgets))
            form.filters action="/console/budgets" {
                (text_field("Show the budgets of", "scope", scope, "org/acme/agent/bot-1"))
                button { "Filter" }
            }
            div.card { (budget_table(&budgets, can_edit)) }
            (next_page_link(url("/console/budgets").query("scope", scope), &next_page_token))
            p.quiet {
                "A forecast assumes that spending continues at its average rate: over the current period for "
                "a limit that resets, and over the last 7 days for the total limit of an organization or agent."
            }
            @if can_edit { (card("Change a total limit", Markup::default(), form(ctx, scope))) }
        }
    });
    ctx.page("Budgets", Refresh::Never, notice, body)
}

fn budget_table(budgets: &[Budget], can_edit: bool) -> Markup {
    let columns = [
        Column::primary("Budget"),
        Column::wide("Used"),
        Column::number("Available"),
        Column::number("Resets"),
        Column::badge("Forecast"),
        Column::badge("Actions"),
    ];
    let rows = budgets.iter().map(|budget| {
        [
            budget.name(),
            budget.progress(),
            budget.available(),
            match budget.resets_at {
                0 => html! { span.quiet { "never" } },
                time => relative_time(time),
            },
            budget.outlook_badge(),
            html! {
                @if can_edit && budget.resets_at == 0 {
                    a.button.small href=(url("/console/budgets").query("scope", &budget.scope)) { "Change" }
                }
            },
        ]
    });
    let hint = html! {
        "A budget limits what an organization or an agent can spend. An operator can create one on this page or with "
        code { "haltgate budget set" } "."
    };
    table(columns, rows, empty_state("No budgets found", hint))
}

/// Renders a warning about the budgets that have spent more than their limit, if there are any.
pub fn overdraft_warning(budgets: &[Budget]) -> Markup {
    let is_overdrawn = |budget: &&Budget| budget.outlook == Outlook::Overdrawn && !budget.is_for_session();
    let overdrawn = Vec::from_iter(budgets.iter().filter(is_overdrawn));
    let message = html! {
        @for budget in overdrawn.iter().take(NAMED_OVERDRAFTS_MAX) {
            b { (format::scope_name(&budget.scope).0) " is overdrawn by " (budget.overdraft()) }
            " (" (budget.description) "). "
        }
        @if overdrawn.len() > NAMED_OVERDRAFTS_MAX { (overdrawn.len()) " budgets are overdrawn in total. " }
        "An overdrawn budget blocks the calls that it covers until it is raised or resets."
    };
    html! { @if !overdrawn.is_empty() { (banner(Tone::Bad, message)) } }
}

fn form(ctx: &PageContext, scope: &str) -> Markup {
    let content = html! {
        div.fields {
            (required_field("Scope", "scope", scope, "org/acme"))
            (required_field("Amount in USD", "amount", "", "100.00"))
            (justification_field(""))
        }
        div.buttons {
            (action_button("grant", "primary", "Add to the limit"))
            (action_button("set", "", "Set the limit"))
            (action_button("adjust", "", "Add to the spent amount"))
        }
        p.quiet {
            "To set the limit, you can also enter " code { "unlimited" } " or " code { "suspended" }
            ". To change a limit that resets, use " code { "haltgate budget meter set" } "."
        }
    };
    ctx.form(&url("/console/budgets"), content)
}
