//! Lists sessions, and finds them by name.
//!
//! A session's name is the session key that the agent chose. The list normally comes from the
//! search index, which includes ended sessions. The status filters read the cluster's current state
//! instead.

use std::collections::BTreeMap;

use axum::response::{IntoResponse as _, Redirect, Response};
use futures::{StreamExt as _, stream};
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::haltgate::audit::v1::{AuditFindSessionsRequest, AuditSession};
use haltgate_protocol::proto::shackle::v1::{SessionState, SessionStatus};
use haltgate_protocol::{RpcError, ValidationError};
use maud::{Markup, html};

use crate::auth::PageContext;
use crate::data::blocked::{block_table, incomplete_warning};
use crate::data::search::{index_warning, session_table};
use crate::data::time_range::TimeRange;
use crate::data::usage;
use crate::form::{QueryParams, query_param};
use crate::layout::Refresh;
use crate::view::format::{self, agent_link, number, relative_time, sentence_case, session_label};
use crate::view::table::{Column, table};
use crate::view::url::{Url, session_url, url};
use crate::view::widgets::{
    Tone, badge, card, empty_state, heading, hidden, next_page_link, tabs, text_field,
};

const PAGE_SIZE: u32 = 50;
/// The most agents, teams and users that a search lists.
const MATCHING_SCOPES_MAX: usize = 10;
/// The number of RPCs for the status of open sessions that run at the same time.
const CONCURRENT_RPCS: usize = 8;
/// The values of the status filter, with their labels.
const STATUS_FILTERS: [(&str, &str); 6] = [
    ("", "All"),
    ("active", "Active"),
    ("paused", "Paused"),
    ("stale", "Stale"),
    ("tripped", "Tripped"),
    ("stopped", "Stopped runs"),
];

/// Handles the search box. It opens the session if it is the only match and starts with the text,
/// and otherwise the list.
pub async fn find(query: QueryParams, ctx: PageContext) -> Response {
    let text = query_param(&query, "q");
    let request = AuditFindSessionsRequest {
        query: text.clone(),
        anywhere: true,
        page_size: 2,
        ..Default::default()
    };
    // The list reports the error if the search fails.
    let target = match ctx.call(request).await.unwrap_or_default().sessions.as_slice() {
        [only] if only.name.starts_with(&text) || only.session_id.starts_with(&text) => {
            session_url(&only.session_id)
        }
        _ => url("/console/sessions").query("q", &text),
    };
    Redirect::to(target.as_str()).into_response()
}

pub async fn list(query: QueryParams, ctx: PageContext) -> Response {
    let body = body(&ctx, &query).await;
    ctx.page("Sessions", Refresh::Never, None, body)
}

async fn body(ctx: &PageContext, query: &QueryParams) -> Result<Markup, RpcError> {
    let status = query_param(query, "status");
    let page = |status| url("/console/sessions").query("status", status);
    let content = match status.as_str() {
        "" => search_results(ctx, query).await?,
        "stopped" => stopped_runs(ctx, query, page("stopped")).await?,
        "tripped" => tripped(ctx, query).await?,
        "active" | "paused" | "stale" => with_status(ctx, query, &status, page(&status)).await?,
        _ => {
            let reason = "must be active, paused, stale, tripped or stopped";
            return Err(ValidationError::new("status", reason).into());
        }
    };
    let links = STATUS_FILTERS.map(|(value, label)| (label, page(value), value == status));
    Ok(html! {
        (heading("Sessions", describe_filter(&status), tabs("Status", links)))
        (content)
    })
}

/// Returns the sentence that explains a value of the status filter.
fn describe_filter(status: &str) -> &'static str {
    match status {
        "active" => "An active session is open, and its agent has recently sent a call or a heartbeat.",
        "paused" => "A paused session is open, but cannot continue until it is resumed.",
        "stale" => "A session is stale if its agent has sent no call or heartbeat for 90 seconds.",
        "tripped" => {
            "A tripped circuit breaker denies the calls of a run or an agent until an operator resets it."
        }
        "stopped" => "A run that is halted, paused or tripped stays stopped after its sessions end.",
        _ => "A run of an agent has one or more sessions. Open a session to see its calls.",
    }
}

async fn search_results(ctx: &PageContext, query: &QueryParams) -> Result<Markup, RpcError> {
    let [text, organization, agent] = ["q", "organization", "agent"].map(|name| query_param(query, name));
    let request = AuditFindSessionsRequest {
        query: text.clone(),
        exact: false,
        anywhere: true,
        organization_id: organization.clone(),
        agent_id: agent.clone(),
        page_size: PAGE_SIZE,
        page_token: query_param(query, "after"),
    };
    let response = ctx.call(request).await?;
    let statuses = current_statuses(ctx, &response.sessions).await;
    let range = TimeRange::from_query(query)?;
    let scopes = match text.is_empty() {
        true => Default::default(),
        false => Box::pin(usage::find_scopes(ctx, &text, range)).await,
    };
    let empty = match text.is_empty() && organization.is_empty() && agent.is_empty() {
        true => empty_state(
            "No sessions yet",
            "A session appears when an agent makes its first call.",
        ),
        false => empty_state(
            "No matching sessions",
            "IDs match only from their start, and so do the names of all but the newest 100,000 sessions.",
        ),
    };
    let target = url("/console/sessions").query("q", &text);
    let target = target.query("organization", &organization).query("agent", &agent);
    Ok(html! {
        (index_warning(response.indexed_sequence, response.head_sequence, &response.index_problem))
        form.filters action="/console/sessions" {
            (text_field("Name or ID", "q", &text, "Part of a name"))
            (text_field("Agent", "agent", &agent, "Any agent"))
            @if ctx.user.organization.is_none() {
                (text_field("Organization", "organization", &organization, "Any organization"))
            }
            button { "Filter" }
        }
        @if !scopes.is_empty() {
            (card("Matching agents, teams and users", Markup::default(), html! {
                @for scope in scopes.iter().take(MATCHING_SCOPES_MAX) { p { (format::scope(scope)) } }
            }))
        }
        div.card { (session_table(&response.sessions, |id| statuses.get(id).cloned(), empty)) }
        (next_page_link(target, &response.next_page_token))
    })
}

/// Returns the status badges of the sessions that have not ended, by session ID.
pub async fn current_statuses(ctx: &PageContext, sessions: &[AuditSession]) -> BTreeMap<String, Markup> {
    let open = sessions.iter().filter(|session| !session.ended);
    let calls = Vec::from_iter(open.map(|session| {
        let session_id = session.session_id.clone();
        ctx.call(admin::SessionsGetRequest { session_id })
    }));
    let responses: Vec<_> = stream::iter(calls).buffered(CONCURRENT_RPCS).collect().await;
    let states = responses
        .into_iter()
        .filter_map(|response| response.ok()?.session);
    states
        .map(|state| (state.session_id.clone(), status_badges(&state)))
        .collect()
}

/// Renders the status of a session, and everything that stops its calls.
pub fn status_badges(session: &SessionState) -> Markup {
    let is_stopped = !session.halted_by.is_empty() || session.circuit_tripped;
    html! {
        @match session.status() {
            SessionStatus::Active if is_stopped => {},
            SessionStatus::Active => { (badge(Tone::Good, "Active")) },
            SessionStatus::Paused => { (badge(Tone::Warning, "Paused")) },
            SessionStatus::Stale => { span title="The agent has stopped sending heartbeats." { (badge(Tone::Neutral, "Stale")) } },
            SessionStatus::Terminated => {
                (badge(Tone::Neutral, "Ended"))
                @if session.paused_by_operator { " " (badge(Tone::Warning, "Run paused")) }
            },
        }
        @if !session.halted_by.is_empty() { " " (badge(Tone::Bad, "Halted")) }
        @if session.circuit_tripped { " " (badge(Tone::Bad, "Breaker tripped")) }
    }
}

async fn with_status(
    ctx: &PageContext,
    query: &QueryParams,
    status: &str,
    page: Url,
) -> Result<Markup, RpcError> {
    let scope = query_param(query, "scope");
    let request = admin::SessionsListRequest {
        scope: scope.clone(),
        statuses: Vec::from_iter(SessionStatus::from_str_name(&status.to_uppercase()).map(i32::from)),
        tripped: false,
        page_size: PAGE_SIZE,
        page_token: query_param(query, "after"),
    };
    let response = ctx.call(request).await?;
    let columns = [
        Column::primary("Session"),
        Column::badge("Status"),
        Column::text("Agent"),
        Column::text("Last tool"),
        Column::number("Allowed calls"),
        Column::number("Last activity"),
    ];
    let rows = response.sessions.iter().map(|session| {
        let label = match session.ancestor_session_ids.is_empty() {
            true => session_label(&session.session_key, &session.session_id),
            false => format::child_session_label(&session.session_id),
        };
        [
            html! { a.name href=(session_url(&session.session_id)) { (label) } },
            status_badges(session),
            agent_link(&session.organization_id, &session.agent_id),
            html! { (session.last_tool_name) },
            html! { (number(session.total_calls)) },
            relative_time(session.last_activity_ns),
        ]
    });
    let empty = empty_state(
        &format!("No {status} sessions"),
        "Select All to include ended sessions.",
    );
    Ok(html! {
        (scope_filter(&scope, status))
        div.card { (table(columns, rows, empty)) }
        (next_page_link(page.query("scope", &scope), &response.next_page_token))
    })
}

/// Lists the runs, sessions, agents and guards whose circuit breaker has tripped.
async fn tripped(ctx: &PageContext, query: &QueryParams) -> Result<Markup, RpcError> {
    let scope = query_param(query, "scope");
    let mut blocked = ctx.call(admin::SessionsListBlockedRequest {}).await?;
    blocked.blocks.retain(|block| {
        block.kind() == admin::BlockKind::Trip && format::contains_ignoring_case([&block.scope], &scope)
    });
    let empty = empty_state(
        "No tripped circuit breakers found",
        "A run is listed until it is resumed, even if its session has ended.",
    );
    Ok(html! {
        (incomplete_warning(blocked.incomplete))
        form.filters action="/console/sessions" {
            (hidden("status", "tripped"))
            (text_field("Name or ID", "scope", &scope, "Part of a name"))
            button { "Filter" }
        }
        div.card { (block_table(&blocked.blocks, empty)) }
    })
}

/// Lists the runs that are halted, paused or tripped. Their sessions may have been deleted.
async fn stopped_runs(ctx: &PageContext, query: &QueryParams, page: Url) -> Result<Markup, RpcError> {
    let scope = query_param(query, "scope");
    let request = admin::SessionsListRunsRequest {
        scope: scope.clone(),
        labeled: false,
        page_size: PAGE_SIZE,
        page_token: query_param(query, "after"),
    };
    let response = ctx.call(request).await?;
    let columns = [
        Column::primary("Run"),
        Column::text("Stopped by"),
        Column::number("Last opened or ended"),
    ];
    let rows = response.runs.iter().map(|run| {
        // A run that was halted before it had a session appears only on the kill switch page.
        let target = match run.session_id.as_str() {
            "" => url("/console/stop"),
            session_id => session_url(session_id),
        };
        let (name, description) = format::scope_name(&run.scope);
        [
            html! { a.name href=(target) title=(run.scope) { (name) } " " span.quiet { (description) } },
            html! { @for stop in haltgate_conversions::admin::run::stops(run) { (badge(Tone::Bad, sentence_case(&stop))) " " } },
            relative_time(run.changed_at_ns),
        ]
    });
    let empty = empty_state(
        "No runs are stopped",
        "A run consists of an agent's sessions with one name. It is listed here if it is halted, paused or tripped.",
    );
    Ok(html! {
        (scope_filter(&scope, "stopped"))
        div.card { (table(columns, rows, empty)) }
        (next_page_link(page.query("scope", &scope), &response.next_page_token))
    })
}

fn scope_filter(scope: &str, status: &str) -> Markup {
    html! {
        form.filters action="/console/sessions" {
            (hidden("status", status))
            (text_field("Scope", "scope", scope, "org/acme/agent/bot-1"))
            button { "Filter" }
        }
    }
}
