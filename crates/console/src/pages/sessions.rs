//! Lists sessions, shows one session, and lets operators pause, resume, reset or terminate it.

use axum::extract::Path;
use axum::response::Response;
use wire::agent::labels::describe_findings;
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::shackle::v1::{SessionState, SessionStatus};
use wire::rpc::Rpc;
use wire::{RpcError, ValidationError};

use crate::auth::PageContext;
use crate::form::{CsrfForm, QueryParams, query_param};
use crate::html::{Html, all, tag, url};
use crate::layout::{
    Notice, Refresh, action_button, dollars, field, incomplete_response, next_page_link, property_list,
    reason_field, rows, text, time,
};

const PAGE_SIZE: u32 = 50;

pub async fn list(query: QueryParams, ctx: PageContext) -> Response {
    let (scope, status) = (query_param(&query, "scope"), query_param(&query, "status"));
    let request = admin::SessionsListRequest {
        scope: scope.clone(),
        statuses: SessionStatus::from_str_name(&status.to_uppercase())
            .map(Into::into)
            .into_iter()
            .collect(),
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
            tag("p").class("notice bad").children(message)
        });
        all![
            tag("h1").children("Sessions"),
            search(&scope, &status),
            latched,
            rows(response.sessions.iter().map(row).collect(), "No matching sessions."),
            next_page_link(target, &response.next_page_token),
        ]
    });
    ctx.page("Sessions", Refresh::Never, None, body)
}

fn search(scope: &str, status: &str) -> Html {
    let option = |value: &'static str, label: &'static str| {
        tag("option")
            .attr("value", value)
            .bool_attr("selected", value == status)
            .children(label)
    };
    let statuses = tag("select").attr("name", "status").children(all![
        option("", "All"),
        option("active", "Active"),
        option("paused", "Paused"),
        option("stale", "Stale"),
        option("terminated", "Terminated"),
        option("tripped", "Circuit breaker tripped"),
    ]);
    tag("form")
        .attr("role", "search")
        .class("search")
        .to(&url("/console/sessions"))
        .children(all![
            field(
                "Scope",
                text("scope")
                    .attr("value", scope)
                    .attr("placeholder", "org/acme/agent/bot-1")
            ),
            tag("label").children(all![tag("span").children("Status"), statuses]),
            tag("button").children("Filter"),
        ])
}

fn row(session: &SessionState) -> Html {
    let link = tag("a")
        .class("name")
        .to(&url("/console/sessions").segment(&session.session_id));
    all![
        link.children(&session.session_id),
        property_list([
            (
                "Agent",
                format!("{} ({})", session.agent_id, session.organization_id).into()
            ),
            ("Status", status(session)),
            ("Calls", session.total_calls.into()),
            ("Last activity", time(session.last_activity_ns)),
        ]),
    ]
}

fn status(session: &SessionState) -> Html {
    let name = match session.status() {
        SessionStatus::Active => "active",
        SessionStatus::Paused => "paused",
        SessionStatus::Terminated => "terminated",
        SessionStatus::Stale => "stale",
    };
    let halted = (!session.halted_by.is_empty()).then(|| format!(", halted by {}", session.halted_by));
    let tripped = session
        .circuit_tripped
        .then(|| format!(", circuit breaker tripped by {}", session.circuit_trip_reason));
    all![name, halted, tripped]
}

pub async fn show(Path(id): Path<String>, ctx: PageContext) -> Response {
    page(&ctx, &id, None).await
}

pub async fn submit(Path(id): Path<String>, ctx: PageContext, fields: CsrfForm) -> Response {
    let notice = match apply_action(&ctx, &id, &fields).await {
        Ok(message) => Notice::success(message),
        Err(failure) => Notice::change_failed("Could not change the session.", &failure),
    };
    page(&ctx, &id, Some(notice)).await
}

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
            Ok("The session is paused. It cannot make calls until it is resumed.")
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
    let found = ctx.call(request).await;
    let found = found.and_then(|response| response.session.ok_or_else(incomplete_response));
    ctx.page(
        "Session",
        Refresh::Every(5),
        notice,
        found.map(|session| body(ctx, &session)),
    )
}

fn body(ctx: &PageContext, session: &SessionState) -> Html {
    let has_ended = session.status() == SessionStatus::Terminated;
    let scope = format!("org/{}/agent/{}", session.organization_id, session.agent_id);
    all![
        tag("p")
            .class("path")
            .children(tag("a").to(&url("/console/sessions")).children("All sessions")),
        tag("h1").children(&session.session_id),
        property_list([
            ("Agent", (&scope).into()),
            ("Status", status(session)),
            ("Calls", session.total_calls.into()),
            ("Labels", describe_findings(&[], &session.labels).into()),
            ("Last tool", (&session.last_tool_name).into()),
            ("Budget on hold", dollars(session.budget_held_nanos)),
            ("Guards", session.guard_path.join(", ").into()),
            ("Last activity", time(session.last_activity_ns)),
        ]),
        tag("p").children(
            tag("a")
                .to(&url("/console/stop").query("scope", &scope))
                .children("Stop this agent")
        ),
        ctx.can_call(Rpc::AuditStream).then(|| {
            let entries = url("/console/audit").query("of", &session.session_id);
            tag("p").children(tag("a").to(&entries).children("View audit entries"))
        }),
        (ctx.can_call(Rpc::SessionsPause) && !has_ended).then(|| actions_form(ctx, session)),
    ]
}

fn actions_form(ctx: &PageContext, session: &SessionState) -> Html {
    let act = |action, class, label: &'static str| action_button(action).class(class).children(label);
    let is_paused = session.status() == SessionStatus::Paused;
    let form = ctx.form(
        &url("/console/sessions").segment(&session.session_id),
        all![
            reason_field("Justification", "justification"),
            tag("div").class("buttons").children(all![
                match is_paused {
                    true => act("resume", "good", "Resume this session"),
                    false => act("pause", "", "Pause this session"),
                },
                session
                    .circuit_tripped
                    .then(|| act("reset", "good", "Reset circuit breaker")),
                (!session.labels.is_empty()).then(|| act("clear", "", "Clear labels")),
                act("terminate", "bad", "Terminate this session"),
            ]),
        ],
    );
    tag("section")
        .class("decide")
        .attr("aria-label", "Actions")
        .children(form)
}
