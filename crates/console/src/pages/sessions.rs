//! Lists sessions, shows one session, and lets operators pause, resume, reset or terminate it.
//!
//! A session is one run of an agent. Its circuit breaker trips on problems such as loops, and its
//! calls are then denied until an operator resets it. Its labels record what kind of data it has
//! read, such as untrusted or private data.

use axum::extract::Path;
use axum::response::Response;
use wire::agent::labels::describe_findings;
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::shackle::v1::{SessionState, SessionStatus};
use wire::rpc::Rpc;
use wire::{RpcError, ValidationError};

use crate::auth::PageContext;
use crate::form::{CsrfForm, QueryParams, query_param};
use crate::html::{Html, html, tag, url};
use crate::layout::{Notice, Refresh, incomplete_response};
use crate::widgets::{
    action_button, dollars, field, form_section, labeled, link, next_page_link, paragraph, property_list,
    reason_input, rows, search_form, select, styled_link, text_input, time,
};

const PAGE_SIZE: u32 = 50;
/// The values of the status filter, with their labels.
const STATUS_FILTERS: [(&str, &str); 7] = [
    ("", "All"),
    ("active", "Active"),
    ("paused", "Paused"),
    ("stale", "Stale"),
    ("terminated", "Terminated"),
    ("tripped", "Circuit breaker tripped"),
    ("stopped", "Stopped runs, including ended ones"),
];

pub async fn list(query: QueryParams, ctx: PageContext) -> Response {
    let (scope, status) = (query_param(&query, "scope"), query_param(&query, "status"));
    if status == "stopped" {
        return list_runs(&ctx, &scope, query_param(&query, "after")).await;
    }
    let request = admin::SessionsListRequest {
        scope: scope.clone(),
        // The filters "" and "tripped" are not session statuses, so they leave this list empty.
        statuses: Vec::from_iter(SessionStatus::from_str_name(&status.to_uppercase()).map(i32::from)),
        tripped: status == "tripped",
        page_size: PAGE_SIZE,
        page_token: query_param(&query, "after"),
    };
    let body = ctx.call(request).await.map(|response| {
        let target = url("/console/sessions")
            .query("scope", &scope)
            .query("status", &status);
        let latched = (!response.latched.is_empty()).then(|| {
            let message = format!(
                "These scopes are still blocked by a circuit breaker that tripped in a session that no longer exists: {}",
                response.latched.join(", ")
            );
            paragraph("notice bad", message)
        });
        html![
            tag("h1").children("Sessions"),
            filter_form(&scope, &status),
            latched,
            rows(response.sessions.iter().map(row), "No matching sessions."),
            next_page_link(target, &response.next_page_token),
        ]
    });
    ctx.page("Sessions", Refresh::Never, None, body)
}

/// Lists the runs that are halted, paused or tripped. Their sessions may have been deleted.
async fn list_runs(ctx: &PageContext, scope: &str, page_token: String) -> Response {
    let request = admin::SessionsListRunsRequest {
        scope: scope.to_owned(),
        labeled: false,
        page_size: PAGE_SIZE,
        page_token,
    };
    let body = ctx.call(request).await.map(|response| {
        let target = url("/console/sessions")
            .query("scope", scope)
            .query("status", "stopped");
        html![
            tag("h1").children("Sessions"),
            filter_form(scope, "stopped"),
            rows(response.runs.iter().map(run_row), "No runs are stopped."),
            next_page_link(target, &response.next_page_token),
        ]
    });
    ctx.page("Sessions", Refresh::Never, None, body)
}

fn run_row(run: &admin::Run) -> Html {
    // A run that was halted before it had a session appears only on the kill switch page.
    let target = match run.session_id.as_str() {
        "" => url("/console/stop"),
        session => url("/console/sessions").segment(session),
    };
    html![
        styled_link("name", &target, &run.scope),
        property_list()
            .row("Stopped by", wire::admin::run::stops(run).join(", "))
            .row("Latest session", &run.session_id)
            .row("Last opened or ended", time(run.changed_at_ns)),
    ]
}

fn filter_form(scope: &str, status: &str) -> Html {
    let scope = text_input("scope").attr("value", scope);
    let fields = html![
        field("Scope", scope.attr("placeholder", "org/acme/agent/bot-1")),
        labeled("Status", select("status", &STATUS_FILTERS, status)),
    ];
    search_form("/console/sessions", fields)
}

fn row(session: &SessionState) -> Html {
    let target = url("/console/sessions").segment(&session.session_id);
    let agent = format!("{} ({})", session.agent_id, session.organization_id);
    html![
        styled_link("name", &target, &session.session_id),
        property_list()
            .row("Agent", agent)
            .row("Session key", &session.session_key)
            .row("Status", status(session))
            .row("Calls", session.total_calls)
            .row("Last activity", time(session.last_activity_ns)),
    ]
}

fn status(session: &SessionState) -> Html {
    let name = session.status().as_str_name().to_lowercase();
    let halted = (!session.halted_by.is_empty()).then(|| format!(", halted by {}", session.halted_by));
    let tripped = session
        .circuit_tripped
        .then(|| format!(", circuit breaker tripped by {}", session.circuit_trip_reason));
    let has_ended = session.status() == SessionStatus::Terminated;
    let paused = (has_ended && session.paused_by_operator).then_some(", run paused");
    html![name, halted, paused, tripped]
}

pub async fn show(Path(id): Path<String>, ctx: PageContext) -> Response {
    page(&ctx, &id, None).await
}

pub async fn submit(Path(id): Path<String>, ctx: PageContext, fields: CsrfForm) -> Response {
    let result = apply_action(&ctx, &id, &fields).await;
    let notice = Notice::for_change(result, "Could not change the session.");
    page(&ctx, &id, Some(notice)).await
}

/// Performs the action that the pressed button selects through the `act` field. Returns the text
/// for the success notice.
async fn apply_action(ctx: &PageContext, id: &str, fields: &CsrfForm) -> Result<&'static str, RpcError> {
    let (request_id, justification) = (fields.request_id(), fields.text("justification"));
    let session_id = id.to_owned();
    match fields.text("act").as_str() {
        "pause" => {
            let request = admin::SessionsPauseRequest {
                request_id,
                session_id,
                justification,
            };
            ctx.call(request).await?;
            Ok(
                "The session is paused, and so are later sessions with the same session key. An agent that uses a new key starts a new run, which is not paused.",
            )
        }
        "resume" => {
            let request = admin::SessionsResumeRequest {
                request_id,
                session_id,
                justification,
            };
            ctx.call(request).await?;
            Ok("The session was resumed. Any call that was waiting for approval has been canceled.")
        }
        "terminate" => {
            let request = admin::SessionsTerminateRequest {
                request_id,
                session_id,
                justification,
            };
            ctx.call(request).await?;
            Ok("The session was terminated permanently.")
        }
        "clear" => {
            let request = admin::SessionsClearLabelsRequest {
                request_id,
                session_id,
                justification,
                labels: Vec::new(),
            };
            ctx.call(request).await?;
            Ok("The session's labels were cleared, including those stored on its agent.")
        }
        "reset" => {
            let request = admin::SessionsResetCircuitRequest {
                request_id,
                session_id,
                justification,
                scope: String::new(),
            };
            ctx.call(request).await?;
            Ok("The circuit breaker was reset, and the session can continue.")
        }
        _ => Err(ValidationError::new("act", "is required").into()),
    }
}

async fn page(ctx: &PageContext, id: &str, notice: Option<Notice>) -> Response {
    let request = admin::SessionsGetRequest {
        session_id: id.to_owned(),
    };
    let response = ctx.call(request).await;
    let session = response.and_then(|response| response.session.ok_or_else(incomplete_response));
    let body = session.map(|session| body(ctx, &session));
    ctx.page("Session", Refresh::Every(5), notice, body)
}

fn body(ctx: &PageContext, session: &SessionState) -> Html {
    // The run of an ended session can continue if the session had a key, so an operator may still
    // need to resume it, reset it or clear its labels.
    let is_restricted = session.paused_by_operator || session.circuit_tripped || !session.labels.is_empty();
    let is_over =
        session.status() == SessionStatus::Terminated && (session.session_key.is_empty() || !is_restricted);
    let halt = (!session.halted_by.is_empty()).then(|| {
        let message = format!("The kill switch is engaged for {}. ", session.halted_by);
        let release = link(&url("/console/stop"), "Release it on the kill switch page.");
        paragraph("notice bad", html![message, release])
    });
    let scope = format!("org/{}/agent/{}", session.organization_id, session.agent_id);
    let stop_url = url("/console/stop").query("scope", &scope);
    let audit_url = url("/console/audit").query("of", &session.session_id);
    html![
        paragraph("path", link(&url("/console/sessions"), "All sessions")),
        tag("h1").children(&session.session_id),
        halt,
        property_list()
            .row("Agent", &scope)
            .row("Session key", &session.session_key)
            .row("Status", status(session))
            .row("Calls", session.total_calls)
            .row("Labels", describe_findings(&[], &session.labels))
            .row("Last tool", &session.last_tool_name)
            .row("Budget on hold", dollars(session.budget_held_nanos))
            .row("Guards", session.guard_path.join(", "))
            .row("Last activity", time(session.last_activity_ns)),
        tag("p").children(link(&stop_url, "Stop this agent")),
        ctx.can_call(Rpc::AuditStream)
            .then(|| tag("p").children(link(&audit_url, "View audit entries"))),
        (ctx.can_call(Rpc::SessionsPause) && !is_over).then(|| actions_form(ctx, session)),
    ]
}

fn actions_form(ctx: &PageContext, session: &SessionState) -> Html {
    let button = |action, class, label: &'static str| action_button(action).class(class).children(label);
    let buttons = tag("div").class("buttons").children(html![
        match session.status() == SessionStatus::Paused || session.paused_by_operator {
            true => Some(button("resume", "good", "Resume this session")),
            false if session.status() == SessionStatus::Terminated => None,
            false => Some(button("pause", "", "Pause this session")),
        },
        session
            .circuit_tripped
            .then(|| button("reset", "good", "Reset circuit breaker")),
        (!session.labels.is_empty()).then(|| button("clear", "", "Clear labels")),
        (session.status() != SessionStatus::Terminated).then(|| button(
            "terminate",
            "bad",
            "Terminate this session"
        )),
    ]);
    let justification = field("Justification", reason_input("justification"));
    let action = url("/console/sessions").segment(&session.session_id);
    form_section("Actions", ctx.form(&action, html![justification, buttons]))
}
