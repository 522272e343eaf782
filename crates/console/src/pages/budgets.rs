//! Lists budget accounts, and lets operators change their limits and adjust their spending.
//!
//! An account is the budget of one scope, such as the organization `org/acme`. Money is on hold
//! while it is reserved for an allowed call whose actual cost has not been reported. An allocation
//! is a part of an account's budget that is set aside for one group of agents.

use axum::response::Response;
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::admin::v1::account::Limit as AccountLimit;
use wire::proto::haltgate::admin::v1::budgets_set_request::Limit as NewLimit;
use wire::rpc::Rpc;
use wire::{RpcError, ValidationError};

use crate::auth::PageContext;
use crate::form::{CsrfForm, QueryParams, query_param};
use crate::html::{Html, html, tag, url};
use crate::layout::{Notice, Refresh};
use crate::widgets::{
    action_button, collapsible, dollars, field, next_page_link, property_list, reason_input, rows,
    search_form, text_input, time,
};

const PAGE_SIZE: u32 = 50;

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
    let request = admin::BudgetsListRequest {
        scope: scope.to_owned(),
        page_size: PAGE_SIZE,
        page_token,
    };
    let body = ctx.call(request).await.map(|response| {
        let scope_input = text_input("scope").attr("value", scope);
        let scope_field = field("Scope", scope_input.attr("placeholder", "org/acme"));
        let can_edit = ctx.can_call(Rpc::BudgetsSet);
        let accounts = response
            .accounts
            .iter()
            .map(|account| row(ctx, account, can_edit));
        let list_url = url("/console/budgets").query("scope", scope);
        html![
            tag("h1").children("Budgets"),
            search_form("/console/budgets", scope_field),
            rows(accounts, "No budget accounts found."),
            next_page_link(list_url, &response.next_page_token),
            can_edit.then(|| collapsible("Set the limit of another scope…", form(ctx, scope))),
        ]
    });
    ctx.page("Budgets", Refresh::Never, notice, body)
}

fn row(ctx: &PageContext, account: &admin::Account, can_edit: bool) -> Html {
    let if_positive = |nanos: i64| (nanos > 0).then(|| dollars(nanos));
    let limit = match account.limit {
        Some(AccountLimit::AmountNanos(amount)) => dollars(amount),
        Some(AccountLimit::Unlimited(())) => "unlimited".into(),
        Some(AccountLimit::Suspended(())) => "suspended (all calls are denied)".into(),
        None => "none".into(),
    };
    html![
        tag("span").class("name").children(&account.scope),
        property_list()
            .row("Limit", limit)
            .row("Spent", dollars(account.spent_nanos))
            .row("Spent (estimated portion)", if_positive(account.estimated_nanos))
            .row("On hold", dollars(account.held_nanos))
            .row("On hold for allocations", if_positive(account.allocated_nanos))
            .row("Allocated from", &account.allocated_from)
            .row("Available", account.available_nanos.map(dollars))
            .row("Overdrawn", if_positive(account.overdraft_nanos)),
        meters(account),
        can_edit.then(|| collapsible(format!("Change {}…", account.scope), form(ctx, &account.scope))),
    ]
}

/// Renders the account's meters, which limit its usage per calendar period.
fn meters(account: &admin::Account) -> Html {
    let mut meters = Html::default();
    for (meter, state) in wire::admin::meter::account_meters(account) {
        let properties = property_list()
            .row("Meter", format!("{}: {meter}", meter.name))
            .row("Spent", meter.unit.format(state.spent))
            .row("On hold", meter.unit.format(state.held))
            .row("Available", meter.unit.format(state.available))
            .row("Resets at", time(state.period_end_ns));
        meters.push(properties);
    }
    meters
}

fn form(ctx: &PageContext, scope: &str) -> Html {
    let content = html![
        field("Scope", text_input("scope").attr("value", scope).required()),
        field(
            "Amount in USD (when setting the limit, also unlimited or suspended)",
            text_input("amount").attr("inputmode", "decimal").required()
        ),
        field("Justification", reason_input("justification")),
        tag("div").class("buttons").children(html![
            action_button("grant").children("Add to the limit"),
            action_button("set").children("Set the limit"),
            action_button("adjust").children("Add to the spent amount"),
        ]),
    ];
    ctx.form(&url("/console/budgets"), content)
}
