//! Lists, issues and revokes API keys, which authenticate agents that have no client certificate.

use axum::extract::State;
use axum::response::Response;
use gateway::{RequestMeta, RpcClient};
use wire::proto::haltgate::admin::v1 as admin;
use wire::rpc::Rpc;
use wire::{RpcError, ValidationError};

use crate::auth::PageContext;
use crate::form::CsrfForm;
use crate::html::{Html, all, at, tag};
use crate::layout::{Notice, Refresh, button, facts, field, folded, next, reason, rows, text, time};
use crate::pages::approvals::{Wanted, wanted};

const PAGE: u32 = 50;
const SECONDS_PER_DAY: u32 = 86_400;

pub async fn list(
    State(cluster): State<RpcClient>,
    query: Wanted,
    guest: PageContext,
    asked: RequestMeta,
) -> Response {
    page(&cluster, &guest, &asked, wanted(&query, "after"), None).await
}

pub async fn order(
    State(cluster): State<RpcClient>,
    guest: PageContext,
    asked: RequestMeta,
    posted: CsrfForm,
) -> Response {
    let notice = match posted.has("key") {
        true => revoke(&cluster, &asked, &posted).await,
        false => issue(&cluster, &asked, &posted).await,
    };
    page(&cluster, &guest, &asked, String::new(), Some(notice)).await
}

async fn issue(cluster: &RpcClient, asked: &RequestMeta, posted: &CsrfForm) -> Notice {
    match issue_key(cluster, asked, posted).await {
        Ok(issued) => Notice::done(all![
            "Copy this key now. It will not be shown again: ",
            tag("code").children(&issued.key),
        ]),
        Err(failure) => Notice::not_done("Could not issue the key.", &failure),
    }
}

async fn issue_key(
    cluster: &RpcClient,
    asked: &RequestMeta,
    posted: &CsrfForm,
) -> Result<admin::CredentialsIssueResponse, RpcError> {
    let days: u32 = posted
        .text("days")
        .parse()
        .map_err(|_| ValidationError::new("days", "must be a number"))?;
    let agents = posted.text("agents");
    let agents = agents.split(',').map(str::trim).filter(|agent| !agent.is_empty());
    let request = admin::CredentialsIssueRequest {
        request_id: posted.request_id(),
        identity: posted.text("identity"),
        agents: agents.map(str::to_owned).collect(),
        ttl_seconds: days.saturating_mul(SECONDS_PER_DAY),
    };
    cluster.ask(asked, request).await
}

async fn revoke(cluster: &RpcClient, asked: &RequestMeta, posted: &CsrfForm) -> Notice {
    let request = admin::CredentialsRevokeRequest {
        request_id: posted.request_id(),
        key_id: posted.text("key"),
        reason: posted.text("reason"),
    };
    match cluster.ask(asked, request).await {
        Ok(_) => Notice::done("The key was revoked and can no longer be used."),
        Err(failure) => Notice::not_done("Could not revoke the key.", &failure),
    }
}

async fn page(
    cluster: &RpcClient,
    guest: &PageContext,
    asked: &RequestMeta,
    page_token: String,
    notice: Option<Notice>,
) -> Response {
    let request = admin::CredentialsListRequest {
        page_size: PAGE,
        page_token,
    };
    let body = cluster.ask(asked, request).await.map(|answer| {
        all![
            tag("h1").children("API keys"),
            rows(
                answer.credentials.iter().map(|key| row(guest, key)).collect(),
                "No API keys have been issued."
            ),
            next(at("/console/keys"), &answer.next_page_token),
            guest
                .may(Rpc::CredentialsIssue)
                .then(|| folded("Issue a key…", issue_form(guest))),
        ]
    });
    guest.page("API keys", Refresh::Still, notice, body)
}

fn row(guest: &PageContext, key: &admin::Credential) -> Html {
    let revoke = || {
        let inside = all![
            hidden("key", &key.key_id),
            reason("Reason", "reason"),
            button("bad", format!("Revoke {}", key.key_id))
        ];
        folded(
            format!("Revoke {}…", key.key_id),
            guest.form(&at("/console/keys"), inside),
        )
    };
    all![
        tag("span").class("name").children(&key.identity),
        facts([
            ("Key ID", (&key.key_id).into()),
            ("Agents", key.agents.join(", ").into()),
            ("Expires", time(key.expires_at_ns)),
            ("Issued by", (&key.issued_by).into()),
        ]),
        guest.may(Rpc::CredentialsRevoke).then(revoke),
    ]
}

fn issue_form(guest: &PageContext) -> Html {
    guest.form(
        &at("/console/keys"),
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
