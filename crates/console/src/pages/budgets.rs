//! Accounts, and what operators change of them.

use axum::extract::State;
use axum::response::Response;
use gateway::{RequestMeta, RpcClient};
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::admin::v1::account::Limit as Has;
use wire::proto::haltgate::admin::v1::budgets_set_request::Limit as Set;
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
    let notice = match changed(&cluster, &asked, &posted).await {
        Ok(words) => Notice::done(format!("{scope}: {words}.")),
        Err(failure) => Notice::not_done("Nothing was changed.", &failure),
    };
    page(&cluster, &guest, &asked, &scope, String::new(), Some(notice)).await
}

async fn changed(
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
            Ok("it may spend more")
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
            Ok("what it has spent was corrected")
        }
        "set" => {
            let limit = match posted.text("amount").as_str() {
                "unlimited" => Set::Unlimited(()),
                "suspended" => Set::Suspended(()),
                _ => Set::AmountNanos(posted.nanos("amount")?),
            };
            let request = admin::BudgetsSetRequest {
                request_id,
                scope,
                justification,
                limit: Some(limit),
            };
            cluster.ask(asked, request).await?;
            Ok("its limit was set")
        }
        _ => Err(ValidationError::new("act", "is needed").into()),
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
        let may = guest.may(Rpc::BudgetsSet);
        all![
            tag("h1").children("Budgets"),
            search,
            rows(
                answer
                    .accounts
                    .iter()
                    .map(|account| row(guest, account, may))
                    .collect(),
                "No account here."
            ),
            next(
                at("/console/budgets").with("scope", scope),
                &answer.next_page_token
            ),
            may.then(|| folded("Set the limit of another scope…", form(guest, scope))),
        ]
    });
    guest.page("Budgets", Refresh::Still, notice, body)
}

fn row(guest: &PageContext, account: &admin::Account, may: bool) -> Html {
    let some = |nanos: i64| Html::from((nanos > 0).then(|| dollars(nanos)));
    let limit = match account.limit {
        Some(Has::AmountNanos(amount)) => dollars(amount),
        Some(Has::Unlimited(())) => "unlimited".into(),
        Some(Has::Suspended(())) => "suspended: nothing is allowed".into(),
        None => "none".into(),
    };
    all![
        tag("span").class("name").children(&account.scope),
        facts([
            ("Limit", limit),
            ("Spent", dollars(account.spent_nanos)),
            ("Of that estimated", some(account.estimated_nanos)),
            ("Held", dollars(account.held_nanos)),
            ("Of that in slices", some(account.allocated_nanos)),
            ("A slice of", (&account.allocated_from).into()),
            ("Left", account.available_nanos.map(dollars).into()),
            ("Overdrawn", some(account.overdraft_nanos)),
        ]),
        meters(account),
        may.then(|| folded(format!("Change {}…", account.scope), form(guest, &account.scope))),
    ]
}

fn meters(account: &admin::Account) -> Html {
    let lines = wire::admin::meter::account_meters(account).map(|(meter, state)| {
        let figure = |amount| Html::from(meter.unit.written(amount));
        facts([
            ("Meter", format!("{}: {meter}", meter.name).into()),
            ("Spent", figure(state.spent)),
            ("Held", figure(state.held)),
            ("Left", figure(state.available)),
            (
                "Begins anew",
                (state.period_end_ns > 0)
                    .then(|| time(state.period_end_ns))
                    .into(),
            ),
        ])
    });
    lines.collect()
}

fn form(guest: &PageContext, scope: &str) -> Html {
    let act = |act: &'static str, label: &'static str| {
        tag("button")
            .attr("name", "act")
            .attr("value", act)
            .children(label)
    };
    guest.form(
        &at("/console/budgets"),
        all![
            field(
                "Scope",
                text("scope").attr("value", scope).bool_attr("required", true)
            ),
            field(
                "Dollars; to set also unlimited or suspended",
                text("amount")
                    .attr("inputmode", "decimal")
                    .bool_attr("required", true)
            ),
            reason("Justification", "justification"),
            tag("div").class("buttons").children(all![
                act("grant", "Add to the limit"),
                act("set", "Set the limit"),
                act("adjust", "Add to what is spent"),
            ]),
        ],
    )
}
