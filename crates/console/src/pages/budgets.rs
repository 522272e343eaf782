//! Lists budget accounts, and lets operators change their limits and adjust their spending.
//!
//! Money is on hold while it is reserved for an allowed call whose actual cost has not been
//! reported.

use axum::response::Response;
use haltgate_wire::proto::haltgate::admin::v1 as admin;
use haltgate_wire::proto::haltgate::admin::v1::budgets_set_request::Limit as NewLimit;
use haltgate_wire::rpc::Rpc;
use haltgate_wire::{RpcError, ValidationError};
use maud::{Markup, html};

use crate::auth::PageContext;
use crate::data::budgets::{self, Budget, Outlook};
use crate::form::{CsrfForm, QueryParams, query_param};
use crate::layout::{Notice, Refresh};
use crate::view::format::{self, absolute_time, dollars_text, relative_time};
use crate::view::table::{Column, table};
use crate::view::url::url;
use crate::view::widgets::{
    Tone, action_button, banner, card, empty_state, heading, hidden, justification_field, next_page_link,
    required_field, text_field,
};

/// The most overdrawn budgets that a warning names.
const NAMED_OVERDRAFTS_MAX: usize = 3;

pub async fn list(query: QueryParams, ctx: PageContext) -> Response {
    let [scope, meter, after] = ["scope", "meter", "after"].map(|name| query_param(&query, name));
    page(&ctx, &scope, &meter, after, None).await
}

pub async fn change(ctx: PageContext, fields: CsrfForm) -> Response {
    let scope = fields.text("scope");
    let result = apply_change(&ctx, &fields).await;
    let result = result.map(|message| format!("{scope}: {message}."));
    let notice = Notice::for_change(result, "Could not change the budget.");
    page(&ctx, &scope, &fields.text("meter"), String::new(), Some(notice)).await
}

/// Performs the change that the pressed button selects through the `act` field. Returns the text
/// for the success notice.
async fn apply_change(ctx: &PageContext, fields: &CsrfForm) -> Result<String, RpcError> {
    let (request_id, scope) = (fields.request_id(), fields.text("scope"));
    let justification = fields.text("justification");
    match fields.text("act").as_str() {
        "grant" => {
            let amount_nanos = fields.nanos("amount")?;
            let request = admin::BudgetsGrantRequest {
                request_id,
                scope,
                amount_nanos,
                justification,
            };
            ctx.call(request).await?;
            Ok(format!(
                "the limit was increased by {}",
                dollars_text(amount_nanos)
            ))
        }
        "adjust" => {
            let amount_nanos = fields.nanos("amount")?;
            let request = admin::BudgetsAdjustRequest {
                request_id,
                scope,
                amount_nanos,
                justification,
            };
            ctx.call(request).await?;
            Ok(format!(
                "the spent amount was adjusted by {}",
                dollars_text(amount_nanos)
            ))
        }
        "set" => {
            let limit = match fields.text("amount").as_str() {
                _ if fields.has("meter") => NewLimit::Meter(changed_meter(ctx, fields).await?),
                "unlimited" => NewLimit::Unlimited(()),
                "suspended" => NewLimit::Suspended(()),
                _ => NewLimit::AmountNanos(fields.nanos("amount")?),
            };
            let amount = match &limit {
                NewLimit::AmountNanos(nanos) => dollars_text(*nanos),
                NewLimit::Meter(meter) if meter.unit() == admin::MeterUnit::Usd => dollars_text(meter.amount),
                _ => fields.text("amount"),
            };
            let request = admin::BudgetsSetRequest {
                request_id,
                scope,
                justification,
                limit: Some(limit),
            };
            ctx.call(request).await?;
            Ok(format!("the limit was set to {amount}"))
        }
        _ => Err(ValidationError::new("act", "is required").into()),
    }
}

/// Returns the current definition of the form's meter, with the new amount.
async fn changed_meter(ctx: &PageContext, fields: &CsrfForm) -> Result<admin::Meter, RpcError> {
    let (scope, name) = (fields.text("scope"), fields.text("meter"));
    let account = ctx.call(admin::BudgetsGetRequest { scope }).await?.account;
    let states = account.unwrap_or_default().meters.into_iter();
    let meter = states
        .filter_map(|state| state.meter)
        .find(|meter| meter.name == name);
    let meter = meter.ok_or_else(|| ValidationError::new("meter", "no longer exists"))?;
    let amount = match meter.unit() {
        admin::MeterUnit::Usd => fields.nanos("amount")?,
        admin::MeterUnit::Argument => haltgate_wire::admin::meter::argument_limit(&fields.text("amount"))?,
        _ => (fields.text("amount").parse())
            .map_err(|_| ValidationError::new("amount", "must be a whole number"))?,
    };
    Ok(admin::Meter { amount, ..meter })
}

/// Renders the budgets at or below `scope`. The form changes the meter of that scope with the name
/// `meter`, or else a total limit.
async fn page(
    ctx: &PageContext,
    scope: &str,
    meter: &str,
    page_token: String,
    notice: Option<Notice>,
) -> Response {
    let can_edit = ctx.can_call(Rpc::BudgetsSet);
    let body = budgets::load(ctx, scope, page_token).await.map(|(budgets, next_page_token)| {
        let is_selected = |budget: &&Budget| !meter.is_empty() && budget.meter == meter && budget.scope == scope;
        let editor = match budgets.iter().find(is_selected) {
            Some(budget) => card("Change a limit", Markup::default(), meter_form(ctx, budget)),
            None => card("Change a total limit", Markup::default(), form(ctx, scope)),
        };
        html! {
            (heading("Budgets", "The budget that runs out first is at the top.", Markup::default()))
            (overdraft_warning(ctx, &budgets))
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
            @if can_edit { div #change { (editor) } }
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
                time => html! { (relative_time(time)) " " span.note { (absolute_time(time)) } },
            },
            budget.outlook_badge(),
            html! {
                @if can_edit { a.button.small href=(change_link(budget)) { "Change" } }
            },
        ]
    });
    let hint = html! {
        "A budget limits what an organization or an agent can spend. An operator can create one on this page or with "
        code { "haltgate budget set" } "."
    };
    table(columns, rows, empty_state("No budgets found", hint))
}

/// Returns the link to the form that changes a budget's limit.
fn change_link(budget: &Budget) -> String {
    let page = url("/console/budgets")
        .query("scope", &budget.scope)
        .query("meter", &budget.meter);
    format!("{}#change", page.as_str())
}

/// Renders a warning about the budgets that have spent more than their limit, if there are any.
pub fn overdraft_warning(ctx: &PageContext, budgets: &[Budget]) -> Markup {
    let is_overdrawn = |budget: &&Budget| budget.outlook == Outlook::Overdrawn && !budget.is_for_session();
    let overdrawn = Vec::from_iter(budgets.iter().filter(is_overdrawn));
    let message = html! {
        @for budget in overdrawn.iter().take(NAMED_OVERDRAFTS_MAX) {
            b { (format::scope_name(&budget.scope).0) " is overdrawn by " (budget.overdraft()) }
            " (" (budget.description) "). "
            @if ctx.can_call(Rpc::BudgetsSet) { a href=(change_link(budget)) { "Raise the limit" } ". " }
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
            ". To add a limit that resets, use " code { "haltgate budget meter set" } "."
        }
    };
    ctx.form(&url("/console/budgets"), content)
}

fn meter_form(ctx: &PageContext, budget: &Budget) -> Markup {
    let content = html! {
        p { (budget.name()) }
        (hidden("scope", &budget.scope))
        (hidden("meter", &budget.meter))
        div.fields {
            (required_field(&format!("New limit in {}", budget.unit_name()), "amount", "", ""))
            (justification_field(""))
        }
        div.buttons { (action_button("set", "primary", "Set the limit")) }
    };
    ctx.form(&url("/console/budgets"), content)
}
