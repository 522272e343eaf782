//! Lists budget accounts, and lets operators change their limits and adjust their spending.

use axum::extract::State;
use axum::response::Response;
use gateway::{RequestMeta, RpcClient};
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::admin::v1::account::Limit as AccountLimit;
use wire::proto::haltgate::admin::v1::budgets_set_request::Limit as NewLimit;
use wire::rpc::Rpc;
use wire::{RpcError, ValidationError};

use crate::auth::PageContext;
use crate::form::CsrfForm;
use crate::html::{Html, all, at, tag};
use crate::layout::{Notice, Refresh, dollars, facts, field, folded, next, reason, rows, text, time};
use crate::pages::approvals::{Wanted, wanted};

const PAGE: u32 = 50;

pub async fn list(
    State(cluster): State<RpcClient>,
    query: Wanted,
    guest: PageContext,
    asked: RequestMeta,
) -> Response {
    page(
        &cluster,
        &guest,
        &asked,
        &wanted(&query, "scope"),
        wanted(&query, "after"),
        None,
    )
    .await
}

pub async fn change(
    State(cluster): State<RpcClient>,
    guest: PageContext,
    asked: RequestMeta,
    posted: CsrfForm,
) -> Response {
    let scope = posted.text("scope");
    let notice = match apply_change(&cluster, &asked, &posted).await {
        Ok(words) => Notice::done(format!("{scope}: {words}.")),
        Err(failure) => Notice::not_done("Could not change the budget.", &failure),
    };
    page(&cluster, &guest, &asked, &scope, String::new(), Some(notice)).await
}

async fn apply_change(
    cluster: &RpcClient,
    asked: &RequestMeta,
    posted: &CsrfForm,
) -> Result<&'static str, RpcError> {
    let (request_id, scope) = (posted.request_id(), posted.text("scope"));
    let justification = posted.text("justification");
    match posted.text("act").as_str() {
        "grant" => {
            let amount_nanos = posted.nanos("amount")?;
            let request = admin::BudgetsGrantRequest {
                request_id,
                scope,
                amount_nanos,
                justification,
            };
            cluster.ask(asked, request).await?;
            Ok("the limit was increased")
        }
        "adjust" => {
            let amount_nanos = posted.nanos("amount")?;
            let request = admin::BudgetsAdjustRequest {
                request_id,
                scope,
                amount_nanos,
                justification,
            };
            cluster.ask(asked, request).await?;
            Ok("the spent amount was adjusted")
        }
        "set" => {
            let limit = match posted.text("amount").as_str() {
                "unlimited" => NewLimit::Unlimited(()),
                "suspended" => NewLimit::Suspended(()),
                _ => NewLimit::AmountNanos(posted.nanos("amount")?),
            };
            let request = admin::BudgetsSetRequest {
                request_id,
                scope,
                justification,
                limit: Some(limit),
            };
            cluster.ask(asked, request).await?;
            Ok("the limit was set")
        }
        _ => Err(ValidationError::new("act", "is required").into()),
    }
}

async fn page(
    cluster: &RpcClient,
    guest: &PageContext,
    asked: &RequestMeta,
    scope: &str,
    page_token: String,
    notice: Option<Notice>,
) -> Response {
    let request = admin::BudgetsListRequest {
        scope: scope.to_owned(),
        page_size: PAGE,
        page_token,
    };
    let body = cluster.ask(asked, request).await.map(|answer| {
        let search = tag("form")
            .attr("role", "search")
            .class("search")
            .to(&at("/console/budgets"))
            .children(all![
                field(
                    "Scope",
                    text("scope").attr("value", scope).attr("placeholder", "org/acme")
                ),
                tag("button").children("Filter"),
            ]);
        let can_edit = guest.may(Rpc::BudgetsSet);
        all![
            tag("h1").children("Budgets"),
            search,
            rows(
                answer
                    .accounts
                    .iter()
                    .map(|account| row(guest, account, can_edit))
                    .collect(),
                "No budget accounts found."
            ),
            next(
                at("/console/budgets").with("scope", scope),
                &answer.next_page_token
            ),
            can_edit.then(|| folded("Set the limit of another scope…", form(guest, scope))),
        ]
    });
    guest.page("Budgets", Refresh::Still, notice, body)
}

fn row(guest: &PageContext, account: &admin::Account, can_edit: bool) -> Html {
    let if_positive = |nanos: i64| Html::from((nanos > 0).then(|| dollars(nanos)));
    let limit = match account.limit {
        Some(AccountLimit::AmountNanos(amount)) => dollars(amount),
        Some(AccountLimit::Unlimited(())) => "unlimited".into(),
        Some(AccountLimit::Suspended(())) => "suspended (all calls are denied)".into(),
        None => "none".into(),
    };
    all![
        tag("span").class("name").children(&account.scope),
        facts([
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
        can_edit.then(|| folded(format!("Change {}…", account.scope), form(guest, &account.scope))),
    ]
}

fn meters(account: &admin::Account) -> Html {
    let lines = wire::admin::meter::account_meters(account).map(|(meter, state)| {
        let format_amount = |amount| Html::from(meter.unit.written(amount));
        facts([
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

fn form(guest: &PageContext, scope: &str) -> Html {
    guest.form(
        &at("/console/budgets"),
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
            reason("Justification", "justification"),
            tag("div").class("buttons").children(all![
                action_button("grant").children("Add to the limit"),
                action_button("set").children("Set the limit"),
                action_button("adjust").children("Add to the spent amount"),
            ]),
        ],
    )
}
