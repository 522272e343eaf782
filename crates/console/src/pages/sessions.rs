//! Lists sessions, shows one session, and lets operators pause, resume, reset or terminate it.

use axum::extract::{Path, State};
use axum::response::Response;
use gateway::{RequestMeta, RpcClient};
use wire::agent::labels::describe_findings;
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::shackle::v1::{SessionState, SessionStatus};
use wire::rpc::Rpc;
use wire::{RpcError, ValidationError};

use crate::auth::PageContext;
use crate::form::CsrfForm;
use crate::html::{Html, all, at, tag};
use crate::layout::{Notice, Refresh, dollars, facts, field, missing, next, reason, rows, text, time};
use crate::pages::approvals::{Wanted, wanted};

const PAGE: u32 = 50;

pub async fn list(
    State(cluster): State<RpcClient>,
    query: Wanted,
    guest: PageContext,
    asked: RequestMeta,
) -> Response {
    let (scope, status) = (wanted(&query, "scope"), wanted(&query, "status"));
    let request = admin::SessionsListRequest {
        scope: scope.clone(),
        statuses: SessionStatus::from_str_name(&status.to_uppercase())
            .map(Into::into)
            .into_iter()
            .collect(),
        tripped: status == "tripped",
        page_size: PAGE,
        page_token: wanted(&query, "after"),
    };
    let body = cluster.ask(&asked, request).await.map(|answer| {
        let address = at("/console/sessions")
            .with("scope", &scope)
            .with("status", &status);
        let latched = (!answer.latched.is_empty()).then(|| {
            let words = format!(
                "These scopes are still blocked by a circuit breaker that tripped in a session that no longer exists: {}",
                answer.latched.join(", ")
            );
            tag("p").class("notice bad").children(words)
        });
        all![
            tag("h1").children("Sessions"),
            search(&scope, &status),
            latched,
            rows(answer.sessions.iter().map(row).collect(), "No matching sessions."),
            next(address, &answer.next_page_token),
        ]
    });
    guest.page("Sessions", Refresh::Still, None, body)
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
        .to(&at("/console/sessions"))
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
        .to(&at("/console/sessions").part(&session.session_id));
    all![
        link.children(&session.session_id),
        facts([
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

pub async fn show(
    State(cluster): State<RpcClient>,
    Path(id): Path<String>,
    guest: PageContext,
    asked: RequestMeta,
) -> Response {
    page(&cluster, &guest, &asked, &id, None).await
}

pub async fn submit(
    State(cluster): State<RpcClient>,
    Path(id): Path<String>,
    guest: PageContext,
    asked: RequestMeta,
    posted: CsrfForm,
) -> Response {
    let notice = match apply_action(&cluster, &asked, &id, &posted).await {
        Ok(words) => Notice::done(words),
        Err(failure) => Notice::not_done("Could not change the session.", &failure),
    };
    page(&cluster, &guest, &asked, &id, Some(notice)).await
}

async fn apply_action(
    cluster: &RpcClient,
    asked: &RequestMeta,
    id: &str,
    posted: &CsrfForm,
) -> Result<&'static str, RpcError> {
    let (request_id, justification) = (posted.request_id(), posted.text("justification"));
    let session_id = id.to_owned();
    match posted.text("act").as_str() {
        "pause" => {
            let request = admin::SessionsPauseRequest {
                request_id,
                session_id,
                justification,
            };
            cluster.ask(asked, request).await?;
            Ok("The session is paused. It cannot make calls until it is resumed.")
        }
        "resume" => {
            let request = admin::SessionsResumeRequest {
                request_id,
                session_id,
                justification,
            };
            cluster.ask(asked, request).await?;
            Ok("The session was resumed. Any call that was waiting for approval has been canceled.")
        }
        "terminate" => {
            let request = admin::SessionsTerminateRequest {
                request_id,
                session_id,
                justification,
            };
            cluster.ask(asked, request).await?;
            Ok("The session was terminated permanently.")
        }
        "clear" => {
            let request = admin::SessionsClearLabelsRequest {
                request_id,
                session_id,
                justification,
                labels: Vec::new(),
            };
            cluster.ask(asked, request).await?;
            Ok("The session's labels were cleared, including those stored on its agent.")
        }
        "reset" => {
            let request = admin::SessionsResetCircuitRequest {
                request_id,
                session_id,
                justification,
                scope: String::new(),
            };
            cluster.ask(asked, request).await?;
            Ok("The circuit breaker was reset, and the session can continue.")
        }
        _ => Err(ValidationError::new("act", "is required").into()),
    }
}

async fn page(
    cluster: &RpcClient,
    guest: &PageContext,
    asked: &RequestMeta,
    id: &str,
    notice: Option<Notice>,
) -> Response {
    let request = admin::SessionsGetRequest {
        session_id: id.to_owned(),
    };
    let found = cluster.ask(asked, request).await;
    let found = found.and_then(|answer| answer.session.ok_or_else(missing));
    guest.page(
        "Session",
        Refresh::Every(5),
        notice,
        found.map(|session| body(guest, &session)),
    )
}

fn body(guest: &PageContext, session: &SessionState) -> Html {
    let has_ended = session.status() == SessionStatus::Terminated;
    let scope = format!("org/{}/agent/{}", session.organization_id, session.agent_id);
    all![
        tag("p")
            .class("path")
            .children(tag("a").to(&at("/console/sessions")).children("All sessions")),
        tag("h1").children(&session.session_id),
        facts([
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
                .to(&at("/console/stop").with("scope", &scope))
                .children("Stop this agent")
        ),
        guest.may(Rpc::AuditStream).then(|| {
            let entries = at("/console/audit").with("of", &session.session_id);
            tag("p").children(tag("a").to(&entries).children("View audit entries"))
        }),
        (guest.may(Rpc::SessionsPause) && !has_ended).then(|| actions_form(guest, session)),
    ]
}

fn actions_form(guest: &PageContext, session: &SessionState) -> Html {
    let act = |action, class, label: &'static str| action_button(action).class(class).children(label);
    let is_paused = session.status() == SessionStatus::Paused;
    let form = guest.form(
        &at("/console/sessions").part(&session.session_id),
        all![
            reason("Justification", "justification"),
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
