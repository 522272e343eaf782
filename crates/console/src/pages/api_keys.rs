//! Lists, issues and revokes API keys, which authenticate agents that have no client certificate.

use axum::response::Response;
use wire::proto::haltgate::admin::v1 as admin;
use wire::rpc::Rpc;
use wire::{RpcError, ValidationError};

use crate::auth::PageContext;
use crate::form::{CsrfForm, QueryParams, query_param};
use crate::html::{Html, all, tag, url};
use crate::layout::{
    Notice, Refresh, button, collapsible, field, hidden, next_page_link, property_list, reason_field, rows,
    text, time,
};

const PAGE_SIZE: u32 = 50;
const SECONDS_PER_DAY: u32 = 86_400;

pub async fn list(query: QueryParams, ctx: PageContext) -> Response {
    page(&ctx, query_param(&query, "after"), None).await
}

pub async fn submit(ctx: PageContext, fields: CsrfForm) -> Response {
    let notice = match fields.has("key") {
        true => revoke(&ctx, &fields).await,
        false => issue(&ctx, &fields).await,
    };
    page(&ctx, String::new(), Some(notice)).await
}

async fn issue(ctx: &PageContext, fields: &CsrfForm) -> Notice {
    match issue_key(ctx, fields).await {
        Ok(issued) => Notice::success(all![
            "Copy this key now. It will not be shown again: ",
            tag("code").children(&issued.key),
        ]),
        Err(failure) => Notice::change_failed("Could not issue the key.", &failure),
    }
}

async fn issue_key(
    ctx: &PageContext,
    fields: &CsrfForm,
) -> Result<admin::CredentialsIssueResponse, RpcError> {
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
    };
    ctx.call(request).await
}

async fn revoke(ctx: &PageContext, fields: &CsrfForm) -> Notice {
    let request = admin::CredentialsRevokeRequest {
        request_id: fields.request_id(),
        key_id: fields.text("key"),
        reason: fields.text("reason"),
    };
    match ctx.call(request).await {
        Ok(_) => Notice::success("The key was revoked and can no longer be used."),
        Err(failure) => Notice::change_failed("Could not revoke the key.", &failure),
    }
}

async fn page(ctx: &PageContext, page_token: String, notice: Option<Notice>) -> Response {
    let request = admin::CredentialsListRequest {
        page_size: PAGE_SIZE,
        page_token,
    };
    let body = ctx.call(request).await.map(|response| {
        all![
            tag("h1").children("API keys"),
            rows(
                response.credentials.iter().map(|key| row(ctx, key)).collect(),
                "No API keys have been issued."
            ),
            next_page_link(url("/console/keys"), &response.next_page_token),
            ctx.can_call(Rpc::CredentialsIssue)
                .then(|| collapsible("Issue a key…", issue_form(ctx))),
        ]
    });
    ctx.page("API keys", Refresh::Never, notice, body)
}

fn row(ctx: &PageContext, key: &admin::Credential) -> Html {
    let revoke = || {
        let content = all![
            hidden("key", &key.key_id),
            reason_field("Reason", "reason"),
            button("bad", format!("Revoke {}", key.key_id))
        ];
        collapsible(
            format!("Revoke {}…", key.key_id),
            ctx.form(&url("/console/keys"), content),
        )
    };
    all![
        tag("span").class("name").children(&key.identity),
        property_list([
            ("Key ID", (&key.key_id).into()),
            ("Agents", key.agents.join(", ").into()),
            ("Expires", time(key.expires_at_ns)),
            ("Issued by", (&key.issued_by).into()),
        ]),
        ctx.can_call(Rpc::CredentialsRevoke).then(revoke),
    ]
}

fn issue_form(ctx: &PageContext) -> Html {
    ctx.form(
        &url("/console/keys"),
        all![
            field(
                "Identity",
                text("identity")
                    .attr("placeholder", "org/acme/agent/bot-1")
                    .bool_attr("required", true)
            ),
            field("Agents (for a sidecar key, separated by commas)", text("agents")),
            field(
                "Validity in days",
                text("days")
                    .attr("value", "30")
                    .attr("inputmode", "numeric")
                    .bool_attr("required", true)
            ),
            button("good", "Issue this key"),
        ],
    )
}
