//! Lists budget accounts, and lets operators change their limits and adjust their spending.

use axum::response::Response;
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::admin::v1::account::Limit as AccountLimit;
use wire::proto::haltgate::admin::v1::budgets_set_request::Limit as NewLimit;
use wire::rpc::Rpc;
use wire::{RpcError, ValidationError};

use crate::auth::PageContext;
use crate::form::{CsrfForm, QueryParams, query_param};
use crate::html::{Html, all, tag, url};
use crate::layout::{
    Notice, Refresh, action_button, collapsible, dollars, field, next_page_link, property_list, reason_field,
    rows, text, time,
};

const PAGE_SIZE: u32 = 50;

pub async fn list(query: QueryParams, ctx: PageContext) -> Response {
    page(
        &ctx,
        &query_param(&query, "scope"),
        query_param(&query, "after"),
        None,
    )
    .await
}

pub async fn change(ctx: PageContext, fields: CsrfForm) -> Response {
    let scope = fields.text("scope");
    let notice = match apply_change(&ctx, &fields).await {
        Ok(message) => Notice::success(format!("{scope}: {message}.")),
        Err(failure) => Notice::change_failed("Could not change the budget.", &failure),
    };
    page(&ctx, &scope, String::new(), Some(notice)).await
}

async fn apply_change(ctx: &PageContext, fields: &CsrfForm) -> Result<&'static str, RpcError> {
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
            Ok("the limit was increased")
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
        let search = tag("form")
            .attr("role", "search")
            .class("search")
            .to(&url("/console/budgets"))
            .children(all![
                field(
                    "Scope",
                    text("scope").attr("value", scope).attr("placeholder", "org/acme")
                ),
                tag("button").children("Filter"),
            ]);
        let can_edit = ctx.can_call(Rpc::BudgetsSet);
        all![
            tag("h1").children("Budgets"),
            search,
            rows(
                response
                    .accounts
                    .iter()
                    .map(|account| row(ctx, account, can_edit))
                    .collect(),
                "No budget accounts found."
            ),
            next_page_link(
                url("/console/budgets").query("scope", scope),
                &response.next_page_token
            ),
            can_edit.then(|| collapsible("Set the limit of another scope…", form(ctx, scope))),
        ]
    });
    ctx.page("Budgets", Refresh::Never, notice, body)
}

fn row(ctx: &PageContext, account: &admin::Account, can_edit: bool) -> Html {
    let if_positive = |nanos: i64| Html::from((nanos > 0).then(|| dollars(nanos)));
    let limit = match account.limit {
        Some(AccountLimit::AmountNanos(amount)) => dollars(amount),
        Some(AccountLimit::Unlimited(())) => "unlimited".into(),
        Some(AccountLimit::Suspended(())) => "suspended (all calls are denied)".into(),
        None => "none".into(),
    };
    all![
        tag("span").class("name").children(&account.scope),
        property_list([
            ("Limit", limit),
            ("Spent", dollars(account.spent_nanos)),
            ("Spent (estimated portion)", if_positive(account.estimated_nanos)),
            ("On hold", dollars(account.held_nanos)),
            ("On hold for allocations", if_positive(account.allocated_nanos)),
            ("Allocated from", (&account.allocated_from).into()),
            ("Available", account.available_nanos.map(dollars).into()),
            ("Overdrawn", if_positive(account.overdraft_nanos)),
        ]),
        meters(account),
        can_edit.then(|| collapsible(format!("Change {}…", account.scope), form(ctx, &account.scope))),
    ]
}

fn meters(account: &admin::Account) -> Html {
    let lines = wire::admin::meter::account_meters(account).map(|(meter, state)| {
        let format_amount = |amount| Html::from(meter.unit.format(amount));
        property_list([
            ("Meter", format!("{}: {meter}", meter.name).into()),
            ("Spent", format_amount(state.spent)),
            ("On hold", format_amount(state.held)),
            ("Available", format_amount(state.available)),
            (
                "Resets at",
                (state.period_end_ns > 0)
                    .then(|| time(state.period_end_ns))
                    .into(),
            ),
        ])
    });
    lines.collect()
}

fn form(ctx: &PageContext, scope: &str) -> Html {
    ctx.form(
        &url("/console/budgets"),
        all![
            field(
                "Scope",
                text("scope").attr("value", scope).bool_attr("required", true)
            ),
            field(
                "Amount in USD (when setting the limit, also unlimited or suspended)",
                text("amount")
                    .attr("inputmode", "decimal")
                    .bool_attr("required", true)
            ),
            reason_field("Justification", "justification"),
            tag("div").class("buttons").children(all![
                action_button("grant").children("Add to the limit"),
                action_button("set").children("Set the limit"),
                action_button("adjust").children("Add to the spent amount"),
            ]),
        ],
    )
}
