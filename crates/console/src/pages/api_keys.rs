//! Lists, issues and revokes API keys, which authenticate agents that have no client certificate.

use axum::response::Response;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::rpc::Rpc;
use haltgate_protocol::{RpcError, ValidationError};
use maud::{Markup, html};

use crate::auth::PageContext;
use crate::form::{CsrfForm, QueryParams, query_param};
use crate::layout::{Notice, Refresh};
use crate::view::format::{contains_ignoring_case, identity, relative_time, tags};
use crate::view::table::{Cell, Column, Sort};
use crate::view::url::url;
use crate::view::widgets::{
    card, collapsible, empty_state, heading, hidden, next_page_link, required_field, select, text_field,
};

/// The number of keys that are loaded, filtered and sorted together.
const PAGE_SIZE: u32 = 1_000;
const SECONDS_PER_DAY: u32 = 86_400;

pub async fn list(query: QueryParams, ctx: PageContext) -> Response {
    page(&ctx, &query, None).await
}

/// Handles both the issue form and the revoke forms. Only a revoke form has a `key` field.
pub async fn submit(query: QueryParams, ctx: PageContext, fields: CsrfForm) -> Response {
    let notice = match fields.has("key") {
        true => Notice::for_change(revoke(&ctx, &fields).await, "Could not revoke the key."),
        false => Notice::for_change(issue(&ctx, &fields).await, "Could not issue the key."),
    };
    page(&ctx, &query, Some(notice)).await
}

async fn issue(ctx: &PageContext, fields: &CsrfForm) -> Result<Markup, RpcError> {
    let agents = fields.text("agents");
    let agents = agents.split(',').map(str::trim).filter(|agent| !agent.is_empty());
    let tags = fields.text("tags");
    let tags = tags.split_terminator(',').map(|tag| {
        tag.trim()
            .split_once('=')
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
    });
    let request = admin::CredentialsIssueRequest {
        request_id: fields.request_id(),
        identity: fields.text("identity"),
        agents: agents.map(str::to_owned).collect(),
        ttl_seconds: ttl_seconds(fields)?,
        shared_sessions: fields.text("shared_sessions") == "yes",
        label: fields.text("label"),
        team: fields.text("team"),
        user: fields.text("user"),
        tags: tags
            .collect::<Option<_>>()
            .ok_or_else(|| ValidationError::new("tags", "must have the form NAME=VALUE, NAME=VALUE"))?,
    };
    Ok(new_key(&ctx.call(request).await?.key))
}

/// Returns the lifetime of a new key from the form's `days` field.
pub fn ttl_seconds(fields: &CsrfForm) -> Result<u32, ValidationError> {
    let days = fields.text("days").parse::<u32>();
    let days = days.map_err(|_| ValidationError::new("days", "must be a number"))?;
    Ok(days.saturating_mul(SECONDS_PER_DAY))
}

pub fn new_key(key: &str) -> Markup {
    html! { "Copy this key now. It will not be shown again: " code { (key) } }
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

async fn page(ctx: &PageContext, query: &QueryParams, notice: Option<Notice>) -> Response {
    let [filter, page_token] = ["filter", "after"].map(|name| query_param(query, name));
    let page = url("/console/keys").query("filter", &filter);
    let sort = Sort::new(
        query_param(query, "sort"),
        page.clone().query("after", &page_token),
    );
    let request = admin::CredentialsListRequest {
        page_size: PAGE_SIZE,
        page_token,
    };
    let body = ctx.call(request).await.map(|response| {
        let columns = [
            Column::primary("Key"),
            Column::text("Acts as"),
            Column::text("Issued"),
            Column::number("Last used"),
            Column::number("Expires"),
            Column::text("Actions"),
        ];
        let matches = |key: &&admin::Credential| {
            contains_ignoring_case([&key.label, &key.key_id, &key.identity, &key.team, &key.user], &filter)
        };
        let rows = response.credentials.iter().filter(matches).map(|key| row(ctx, key));
        let empty = empty_state("No API keys found", "Agents that have a client certificate need no key.");
        html! {
            (heading("API keys", "A key authenticates an agent, a hook or a gateway over HTTP.", Markup::default()))
            form.filters action="/console/keys" {
                (text_field("Find a key", "filter", &filter, "Part of a label, an ID or a name"))
                button { "Filter" }
            }
            div.card { (sort.table(columns, rows, empty)) }
            (next_page_link(page, &response.next_page_token))
            @if ctx.can_call(Rpc::CredentialsIssue) { (card("Issue a key", Markup::default(), issue_form(ctx))) }
        }
    });
    ctx.page("API keys", Refresh::Never, notice, body)
}

fn row(ctx: &PageContext, key: &admin::Credential) -> [Cell; 6] {
    let revoke_fields = html! {
        (hidden("key", &key.key_id))
        (required_field("Reason", "reason", "", "For the audit log"))
        button.danger { "Revoke this key" }
    };
    let holder = html! {
        (identity(&key.identity))
        @if !key.agents.is_empty() { span.note { "For the agents " (key.agents.join(", ")) } }
        @if key.shared_sessions { span.note { "May open shared sessions" } }
        @if !key.team.is_empty() { " " span.note { "Team " (key.team) } }
        @for note in [&key.user, &tags(&key.tags)] { @if !note.is_empty() { " " span.note { (note) } } }
    };
    let last_used = html! { (relative_time(key.last_used_at_ns)) @if key.last_used_at_ns == 0 { span.quiet { "never" } } };
    let actions = html! {
        @if ctx.can_call(Rpc::CredentialsRevoke) { (collapsible("Revoke…", ctx.form(&url("/console/keys"), revoke_fields))) }
    };
    [
        Cell::text(
            &key.label,
            html! { b { (key.label) } " " code.note { (key.key_id) } },
        ),
        Cell::text(&key.identity, holder),
        Cell::number(
            key.issued_at_ns,
            html! { (relative_time(key.issued_at_ns)) " " span.note { "by " (identity(&key.issued_by)) } },
        ),
        Cell::number(key.last_used_at_ns, last_used),
        Cell::number(key.expires_at_ns, relative_time(key.expires_at_ns)),
        actions.into(),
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
            (text_field("Label", "label", "", "Ada's laptop"))
            (text_field("Team", "team", "", "data"))
            (text_field("User", "user", "", "ada@example.com"))
            (text_field("Tags", "tags", "", "cost_center=4100"))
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
