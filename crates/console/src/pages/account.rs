//! A signed-in user's own spend, budgets, denials, runs and personal keys.
//!
//! This is the only page that a member can open, so it links to no other page.

use std::sync::Arc;

use axum::extract::Request;
use axum::http::Method;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Redirect, Response};
use haltgate_protocol::RpcError;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use maud::{Markup, Render as _, html};

use crate::auth::{AuthenticatedUser, PageContext};
use crate::data::budgets::{Balance, Outlook, forecast};
use crate::form::CsrfForm;
use crate::layout::{Notice, Refresh};
use crate::pages::api_keys::{new_key, ttl_seconds};
use crate::pages::sign_in::SIGN_IN_PATH;
use crate::view::format::{budget_name, counted, dollars, number, relative_time, session_label};
use crate::view::table::{Column, table};
use crate::view::url::url;
use crate::view::verdict::{call_name, past_balance_sentence, quantity, reason_text};
use crate::view::widgets::{
    PropertyList, Tone, banner, card, empty_state, heading, hidden, required_field, text_field, tile,
};

pub const PATH: &str = "/console/account";
const TITLE: &str = "My account";

/// Middleware that sends a member to this page, both after signing in and from links to other pages.
pub async fn redirect_members(request: Request, next: Next) -> Response {
    let user = request.extensions().get::<Arc<AuthenticatedUser>>();
    let is_member = user.is_some_and(|user| user.is_only_member());
    if is_member && request.method() == Method::GET && !matches!(request.uri().path(), PATH | SIGN_IN_PATH) {
        return Redirect::to(PATH).into_response();
    }
    next.run(request).await
}

pub async fn show(ctx: PageContext) -> Response {
    page(&ctx, None).await
}

/// Handles both the issue form and the revoke forms. Only a revoke form has a `key` field.
pub async fn submit(ctx: PageContext, fields: CsrfForm) -> Response {
    let notice = match fields.has("key") {
        true => Notice::for_change(revoke(&ctx, &fields).await, "Could not revoke the key."),
        false => Notice::for_change(issue(&ctx, &fields).await, "Could not issue the key."),
    };
    page(&ctx, Some(notice)).await
}

async fn issue(ctx: &PageContext, fields: &CsrfForm) -> Result<Markup, RpcError> {
    let request = admin::AccountIssueKeyRequest {
        request_id: fields.request_id(),
        label: fields.text("label"),
        ttl_seconds: ttl_seconds(fields)?,
    };
    Ok(new_key(&ctx.call(request).await?.key))
}

async fn revoke(ctx: &PageContext, fields: &CsrfForm) -> Result<&'static str, RpcError> {
    let request = admin::AccountRevokeKeyRequest {
        request_id: fields.request_id(),
        key_id: fields.text("key"),
    };
    ctx.call(request).await?;
    Ok("The key was revoked and can no longer be used.")
}

async fn page(ctx: &PageContext, notice: Option<Notice>) -> Response {
    let body = ctx.call(admin::AccountGetRequest::default()).await.map(|account| {
        let balances = forecast(&admin::Budget::default(), account.balances.clone());
        let profile = PropertyList::default()
            .row("User", &account.user)
            .row("Organization", &account.organization_id)
            .row("Team", &account.team)
            .row("Agent", &account.agent_id)
            .row("Identities", account.identities.join(", "))
            .row("Signed in with", &account.issuer);
        html! {
            (heading(TITLE, "What your agents spend, and what limits them.", Markup::default()))
            @for balance in &balances {
                @if balance.outlook <= Outlook::Exhausted && !balance.message.observed { (exhausted_banner(&balance.message)) }
            }
            @if !account.index_problem.is_empty() { (banner(Tone::Warning, &account.index_problem)) }
            div.tiles {
                @for (label, usage) in [("Today (UTC)", &account.today), ("Last 30 days", &account.last_30_days)] {
                    @if let Some(usage) = usage {
                        (tile(label, dollars(usage.cost_nanos), counted(usage.calls, "call"), Tone::Neutral, None))
                    }
                }
            }
            (card("Budgets", Markup::default(), balance_table(&balances)))
            (card("Recent denials", Markup::default(), denial_table(&account.denials)))
            (card("Runs", Markup::default(), run_table(&account.runs)))
            (card("Personal keys", Markup::default(), key_table(ctx, &account.keys)))
            (card("Issue a personal key", Markup::default(), issue_form(ctx, &account)))
            (card("Profile", Markup::default(), profile.render()))
        }
    });
    ctx.page(TITLE, Refresh::Never, notice, body)
}

fn exhausted_banner(balance: &admin::Balance) -> Markup {
    let message = html! {
        strong { "The budget “" (budget_name(&balance.budget)) "” is exhausted." }
        " With " (quantity(&balance.spent, &balance.unit)) " of " (quantity(&balance.amount, &balance.unit))
        " used, calls that need more than what is left are denied. "
        @if balance.resets_at_ns > 0 { "It resets " (relative_time(balance.resets_at_ns)) ". " }
        "An operator can raise it."
    };
    banner(Tone::Bad, message)
}

fn balance_table(balances: &[Balance]) -> Markup {
    let columns = [
        Column::primary("Budget"),
        Column::wide("Used"),
        Column::number("Resets"),
    ];
    let rows = balances.iter().map(|balance| {
        let message = &balance.message;
        let name = html! {
            b title=(message.budget) { (budget_name(&message.budget)) } " "
            span.note { @if message.value.is_empty() { "shared" } @else { "for " (message.value) } }
        };
        [name, balance.progress(), relative_time(message.resets_at_ns)]
    });
    table(
        columns,
        rows,
        empty_state("No budgets", "No budget applies to all of your calls."),
    )
}

fn denial_table(denials: &[admin::AccountDenial]) -> Markup {
    let columns = [
        Column::primary("Call"),
        Column::wide("Reason"),
        Column::number("Time"),
    ];
    let rows = denials.iter().map(|denial| {
        let reason = html! {
            (reason_text(&denial.reason)) " "
            @if let Some(balance) = &denial.balance {
                @if balance.unit == "usd" { "It was estimated at " (dollars(denial.estimate_nanos)) ". " }
                (past_balance_sentence(balance)) " "
            }
            span.note { code { (denial.reason) } @if denial.count > 1 { ", " (denial.count) " times" } }
        };
        [
            html! { b { (call_name(&denial.tool)) } },
            reason,
            relative_time(denial.time_ns),
        ]
    });
    table(
        columns,
        rows,
        empty_state(
            "No recent denials",
            "Denied calls appear here with their reasons.",
        ),
    )
}

fn run_table(runs: &[admin::AccountRun]) -> Markup {
    let columns = [
        Column::primary("Run"),
        Column::wide("Status"),
        Column::number("Calls"),
        Column::number("Cost"),
        Column::number("Last activity"),
    ];
    let rows = runs.iter().map(|run| {
        [
            html! { b title=(run.session_id) { (session_label(&run.name, &run.session_id)) } " " span.note { (run.agent_id) } },
            html! { (run.status) },
            html! { (number(run.calls)) },
            dollars(run.cost_nanos),
            relative_time(run.last_activity_ns),
        ]
    });
    let hint = html! { "To connect a coding agent, run " code { "haltgate login" } " and " code { "haltgate setup" } "." };
    table(columns, rows, empty_state("No recent runs", hint))
}

fn key_table(ctx: &PageContext, keys: &[admin::Credential]) -> Markup {
    let columns = [
        Column::primary("Key"),
        Column::number("Last used"),
        Column::number("Expires"),
        Column::text("Actions"),
    ];
    let rows = keys.iter().map(|key| {
        [
            html! { b { (key.label) } " " code.note { (key.key_id) } },
            relative_time(key.last_used_at_ns),
            relative_time(key.expires_at_ns),
            ctx.form(
                &url(PATH),
                html! { (hidden("key", &key.key_id)) button.danger { "Revoke" } },
            ),
        ]
    });
    table(
        columns,
        rows,
        empty_state(
            "No personal keys",
            "A key lets a program make calls in your name.",
        ),
    )
}

fn issue_form(ctx: &PageContext, account: &admin::AccountGetResponse) -> Markup {
    let proxy = account.proxy_url.trim_end_matches('/');
    let content = html! {
        div.fields {
            (text_field("Label", "label", "", "My notebook"))
            (required_field("Validity in days", "days", "30", ""))
        }
        p.quiet {
            "All of your keys share the budgets above. They stop working " (relative_time(account.sign_in_due_ns))
            ", unless you sign in again or use your login, for example with " code { "haltgate whoami" } "."
        }
        @if !proxy.is_empty() {
            p.quiet {
                "Use a key in place of your provider's API key, with " code { "OPENAI_BASE_URL=" (proxy) "/openai/v1" }
                " or " code { "ANTHROPIC_BASE_URL=" (proxy) "/anthropic" } "."
            }
        }
        button.primary { "Issue this key" }
    };
    ctx.form(&url(PATH), content)
}
