//! Lists, issues and revokes API keys, which authenticate agents that have no client certificate.

use axum::response::Response;
use wire::proto::haltgate::admin::v1 as admin;
use wire::rpc::Rpc;
use wire::{RpcError, ValidationError};

use crate::auth::PageContext;
use crate::form::{CsrfForm, QueryParams, query_param};
use crate::html::{Html, html, tag, url};
use crate::layout::{Notice, Refresh};
use crate::widgets::{
    button, collapsible, field, hidden, labeled, next_page_link, property_list, reason_input, rows, select,
    text_input, time,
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

async fn issue(ctx: &PageContext, fields: &CsrfForm) -> Result<Html, RpcError> {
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
    let key = tag("code").children(ctx.call(request).await?.key);
    Ok(html!["Copy this key now. It will not be shown again: ", key])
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
        let keys = response.credentials.iter().map(|key| row(ctx, key));
        html![
            tag("h1").children("API keys"),
            rows(keys, "No API keys have been issued."),
            next_page_link(url("/console/keys"), &response.next_page_token),
            ctx.can_call(Rpc::CredentialsIssue)
                .then(|| collapsible("Issue a key…", issue_form(ctx))),
        ]
    });
    ctx.page("API keys", Refresh::Never, notice, body)
}

fn row(ctx: &PageContext, key: &admin::Credential) -> Html {
    let label = format!("Revoke {}", key.key_id);
    let revoke_form = || {
        let content = html![
            hidden("key", &key.key_id),
            field("Reason", reason_input("reason")),
            button("bad", &label)
        ];
        collapsible(format!("{label}…"), ctx.form(&url("/console/keys"), content))
    };
    html![
        tag("span").class("name").children(&key.identity),
        property_list()
            .row("Key ID", &key.key_id)
            .row("Agents", key.agents.join(", "))
            .row(
                "Shared sessions",
                if key.shared_sessions { "permitted" } else { "" }
            )
            .row("Expires", time(key.expires_at_ns))
            .row("Issued by", &key.issued_by),
        ctx.can_call(Rpc::CredentialsRevoke).then(revoke_form),
    ]
}

fn issue_form(ctx: &PageContext) -> Html {
    let identity = text_input("identity").attr("placeholder", "org/acme/agent/bot-1");
    let agents = text_input("agents");
    let days = text_input("days").attr("value", "30");
    let content = html![
        field("Identity", identity.required()),
        field("Agents (for a sidecar key, separated by commas)", agents),
        field("Validity in days", days.attr("inputmode", "numeric").required()),
        labeled(
            "Shared sessions (for a gateway that cannot tell runs apart)",
            select(
                "shared_sessions",
                &[("no", "Not permitted"), ("yes", "Permitted")],
                "no"
            )
        ),
        button("good", "Issue this key"),
    ];
    ctx.form(&url("/console/keys"), content)
}
