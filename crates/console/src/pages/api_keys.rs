//! Lists, issues and revokes API keys, which authenticate agents that have no client certificate.

use axum::response::Response;
use haltgate_wire::proto::haltgate::admin::v1 as admin;
use haltgate_wire::rpc::Rpc;
use haltgate_wire::{RpcError, ValidationError};
use maud::{Markup, html};

use crate::auth::PageContext;
use crate::form::{CsrfForm, QueryParams, query_param};
use crate::layout::{Notice, Refresh};
use crate::view::format::{identity, relative_time};
use crate::view::table::{Column, table};
use crate::view::url::url;
use crate::view::widgets::{
    card, collapsible, empty_state, heading, hidden, next_page_link, required_field, select, text_field,
};

const PAGE_SIZE: u32 = 50;
const SECONDS_PER_DAY: u32 = 86_400;

pub async fn list(query: QueryParams, ctx: PageContext) -> Response {
    page(&ctx, query_param(&query, "after"), None).await
}

/// Handles both the issue form and the revoke forms. Only a revoke form has a `key` field.
pub async fn submit(ctx: PageContext, fields: CsrfForm) -> Response {
    let notice = match fields.has("key") {
        true => Notice::for_change(revoke(&ctx, &fields).await, "Could not revoke the key."),
        false => Notice::for_change(issue(&ctx, &fields).await, "Could not issue the key."),
    };
    page(&ctx, String::new(), Some(notice)).await
}

async fn issue(ctx: &PageContext, fields: &CsrfForm) -> Result<Markup, RpcError> {
    let days: u32 = fields
        .text("days")
        .parse()
        .map_err(|_| ValidationError::new("days", "must be a number"))?;
    let agents = fields.text("agents");
    let agents = agents.split(',').map(str::trim).filter(|agent| !agent.is_empty());
    let request = admin::CredentialsIssueRequest {
        request_id: fields.request_id(),
        identity: fields.text("identity"),
        agents: agents.map(str::to_owned).collect(),
        ttl_seconds: days.saturating_mul(SECONDS_PER_DAY),
        shared_sessions: fields.text("shared_sessions") == "yes",
    };
    let key = ctx.call(request).await?.key;
    Ok(html! { "Copy this key now. It will not be shown again: " code { (key) } })
}

async fn revoke(ctx: &PageContext, fields: &CsrfForm) -> Result<&'static str, RpcError> {
    let request = admin::CredentialsRevokeRequest {
        request_id: fields.request_id(),
        key_id: fields.text("key"),
        reason: fields.text("reason"),
    };
    ctx.call(request).await?;
    Ok("The key was revoked and can no longer be used.")
}

async fn page(ctx: &PageContext, page_token: String, notice: Option<Notice>) -> Response {
    let request = admin::CredentialsListRequest {
        page_size: PAGE_SIZE,
        page_token,
    };
    let body = ctx.call(request).await.map(|response| {
        let columns = [
            Column::primary("Acts as"),
            Column::text("Key ID"),
            Column::text("Issued by"),
            Column::number("Issued"),
            Column::number("Expires"),
            Column::text("Actions"),
        ];
        let rows = response.credentials.iter().map(|key| row(ctx, key));
        let empty = empty_state("No API keys have been issued.", "Agents that have a client certificate need no key.");
        html! {
            (heading("API keys", "A key authenticates an agent, a hook or a gateway over HTTP.", Markup::default()))
            div.card { (table(columns, rows, empty)) }
            (next_page_link(url("/console/keys"), &response.next_page_token))
            @if ctx.can_call(Rpc::CredentialsIssue) { (card("Issue a key", Markup::default(), issue_form(ctx))) }
        }
    });
    ctx.page("API keys", Refresh::Never, notice, body)
}

fn row(ctx: &PageContext, key: &admin::Credential) -> [Markup; 6] {
    let revoke_fields = html! {
        (hidden("key", &key.key_id))
        (required_field("Reason", "reason", "", "For the audit log"))
        button.danger { "Revoke this key" }
    };
    [
        html! {
            (identity(&key.identity))
            @if !key.agents.is_empty() { span.note { "For the agents " (key.agents.join(", ")) } }
            @if key.shared_sessions { span.note { "May open shared sessions" } }
        },
        html! { code { (key.key_id) } },
        identity(&key.issued_by),
        relative_time(key.issued_at_ns),
        relative_time(key.expires_at_ns),
        html! {
            @if ctx.can_call(Rpc::CredentialsRevoke) {
                (collapsible("Revoke…", ctx.form(&url("/console/keys"), revoke_fields)))
            }
        },
    ]
}

fn issue_form(ctx: &PageContext) -> Markup {
    let sharing = [("no", "Not permitted"), ("yes", "Permitted, for a gateway")];
    let content = html! {
        div.fields {
            (required_field("Identity", "identity", "", "org/acme/agent/bot-1"))
            (text_field("Agents (for a sidecar key)", "agents", "", "bot-1, bot-2"))
            (required_field("Validity in days", "days", "30", ""))
            (select("Shared sessions", "shared_sessions", &sharing, "no"))
        }
        p.quiet {
            "A sidecar is a proxy or a gateway that acts for several agents. To issue a sidecar key, enter an "
            "identity such as " code { "org/acme/sidecar/gateway" } " and list the agents that it may act as."
        }
        p.quiet {
            "A shared session contains the calls of many runs, so it is exempt from repeat and loop detection. "
            "Permit shared sessions only for a gateway that cannot tell runs apart."
        }
        button.primary { "Issue this key" }
    };
    ctx.form(&url("/console/keys"), content)
}
