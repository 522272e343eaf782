//! Engages and releases the kill switch, and shows which nodes have confirmed each active halt.
//!
//! A halt is an engaged kill switch. Its scope names the agents that it stops, such as `org/acme`
//! or `global`. Every change increments a counter, the halt epoch, and a node has confirmed a
//! change once it has applied that epoch.

use axum::response::Response;
use wire::admin::halt_text::{
    RUN_STOP_LIMIT, confirmation_status, describe_mode, engaged_messages, has_confirmed, not_confirmed,
    released_messages, unreachable_message,
};
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::admin::v1::HaltMode;
use wire::proto::shackle::v1::SessionStatus;
use wire::rpc::Rpc;
use wire::{Code, RpcError};

use crate::auth::PageContext;
use crate::form::{CsrfForm, QueryParams, query_param};
use crate::html::{Html, html, tag, url};
use crate::layout::{Notice, Refresh, STOP_TITLE};
use crate::widgets::{
    button, checkbox, collapsible, field, form_section, hidden, input, labeled, live_summary, paragraph,
    property_list, reason_input, rows, select, text_input, time,
};

const GLOBAL: &str = "global";
/// The maximum number of sessions that are counted when previewing a halt's scope.
const COUNTED_SESSIONS_MAX: u32 = 1_000;
/// How often the page refreshes the nodes' confirmations.
const REFRESH_INTERVAL_SECS: u8 = 2;
/// The halt modes that the stop form offers, with their labels.
const MODES: [(&str, &str); 3] = [
    ("halt", "Halt: deny all calls"),
    ("pause", "Pause: require approval for all calls"),
    ("drain", "Drain: reject new sessions"),
];

/// The initial values of the stop form.
#[derive(Debug, Default)]
struct Draft {
    scope: String,
    reason: String,
    incident_id: String,
    mode: String,
    two_person: bool,
}

pub async fn show(query: QueryParams, ctx: PageContext) -> Response {
    let draft = Draft {
        scope: query_param(&query, "scope"),
        ..Draft::default()
    };
    page(&ctx, draft, None).await
}

/// Handles both the stop form and the release forms. Only a release form has a justification.
pub async fn submit(ctx: PageContext, fields: CsrfForm) -> Response {
    if fields.has("justification") {
        let notice = release(&ctx, &fields)
            .await
            .unwrap_or_else(|failure| Notice::change_failed("Could not release the halt.", &failure));
        return page(&ctx, Draft::default(), Some(notice)).await;
    }
    let draft = Draft {
        scope: fields.text("scope"),
        reason: fields.text("reason"),
        incident_id: fields.text("incident_id"),
        mode: fields.text("mode"),
        two_person: fields.has("two_person"),
    };
    match engage(&ctx, &fields, &draft).await {
        Ok(notice) => page(&ctx, Draft::default(), Some(notice)).await,
        Err(failure) => {
            let notice = Notice::change_failed("The agents were NOT stopped.", &failure);
            page(&ctx, draft, Some(notice)).await
        }
    }
}

/// Prevents the user from stopping the wrong scope. The submitted scope must match the scope that
/// the stop button displayed, because the button's label is not updated without JavaScript. To stop
/// the global scope, the user must also type `global`.
fn check_confirmation(fields: &CsrfForm, scope: &str) -> Result<(), RpcError> {
    let button_scope = fields.text("named");
    if !button_scope.is_empty() && button_scope != scope {
        let message = format!(
            "the scope was changed from {button_scope} to {scope}; check the scope and press the button again"
        );
        return Err(RpcError::new(Code::FailedPrecondition, message));
    }
    if scope == GLOBAL && fields.text("confirm") != GLOBAL {
        let message = "this stops all agents in all organizations; type global to confirm";
        return Err(RpcError::new(Code::FailedPrecondition, message));
    }
    Ok(())
}

/// Engages a halt. The notice is a warning if the scope matches nothing or if some nodes have not
/// confirmed the halt.
async fn engage(ctx: &PageContext, fields: &CsrfForm, draft: &Draft) -> Result<Notice, RpcError> {
    check_confirmation(fields, &draft.scope)?;
    let mode = match draft.mode.as_str() {
        "pause" => HaltMode::Pause,
        "drain" => HaltMode::Drain,
        _ => HaltMode::Halt,
    };
    let request = admin::HaltsEngageRequest {
        request_id: fields.request_id(),
        scope: draft.scope.clone(),
        mode: mode.into(),
        reason: draft.reason.clone(),
        incident_id: draft.incident_id.clone(),
        ttl_seconds: 0,
        two_person: draft.two_person,
    };
    let response = ctx.call(request).await?;
    // An existing halt may have a stronger mode than the requested one. Of the two messages, the
    // first is for a halt that all nodes have confirmed. The empty argument is the expiry time.
    let effective_mode = response.halt.as_ref().map_or(mode, admin::Halt::mode);
    let [result_text, _] = engaged_messages(effective_mode, mode, "");
    let missing = not_confirmed(&response.nodes, response.halt_epoch);
    if response.scope_not_found {
        let message = format!(
            "No session, account or guard has the name {}. The halt was recorded, but if the scope is misspelled, the \
             agents that you meant to stop are still running.",
            draft.scope
        );
        return Ok(Notice::warning(message));
    }
    Ok(match missing.is_empty() {
        true if draft.scope.starts_with("session/") || draft.scope.contains("/run/") => Notice::success(
            format!("{}: {result_text}. Note that {RUN_STOP_LIMIT}.", draft.scope),
        ),
        true => Notice::success(format!("{}: {result_text}.", draft.scope)),
        false => Notice::warning(unconfirmed_message(&draft.scope, "engaged", &missing)),
    })
}

/// Releases a halt. Under the two-person rule, it stays engaged until a second admin also releases
/// it.
async fn release(ctx: &PageContext, fields: &CsrfForm) -> Result<Notice, RpcError> {
    ctx.require_recent_login()?;
    let scope = fields.text("scope");
    let request = admin::HaltsReleaseRequest {
        request_id: fields.request_id(),
        scope: scope.clone(),
        justification: fields.text("justification"),
        incident_id: String::new(),
    };
    let response = ctx.call(request).await?;
    // The first of the two messages is for a release that all nodes have confirmed.
    let [result_text, _] = released_messages(response.needs_second_approver);
    let missing = not_confirmed(&response.nodes, response.halt_epoch);
    Ok(match (response.needs_second_approver, missing.is_empty()) {
        (true, _) => Notice::warning(format!("{scope}: {result_text}.")),
        (false, true) => Notice::success(format!("{scope}: {result_text}.")),
        (false, false) => Notice::warning(unconfirmed_message(&scope, "released", &missing)),
    })
}

/// Describes a change that some nodes have not confirmed. It uses the past tense because the notice
/// is not refreshed, unlike the list below it.
fn unconfirmed_message(scope: &str, action: &str, missing: &[u64]) -> String {
    let nodes: Vec<String> = missing.iter().map(u64::to_string).collect();
    let noun = if nodes.len() == 1 { "node" } else { "nodes" };
    let nodes = nodes.join(", ");
    format!(
        "The kill switch for {scope} is {action}, but {noun} {nodes} had not confirmed it yet. See below for the current status."
    )
}

async fn page(ctx: &PageContext, draft: Draft, notice: Option<Notice>) -> Response {
    let body = body(ctx, draft).await;
    ctx.page(STOP_TITLE, Refresh::Every(REFRESH_INTERVAL_SECS), notice, body)
}

async fn body(ctx: &PageContext, mut draft: Draft) -> Result<Html, RpcError> {
    if let Some(organization) = ctx.user.organization.as_ref().filter(|_| draft.scope.is_empty()) {
        draft.scope = format!("org/{organization}");
    }
    let response = ctx.call(admin::HaltsListRequest::default()).await?;
    let nodes = &response.nodes;
    let halts = response.halts.iter().map(|halt| active_halt(ctx, halt, nodes));
    let stop_form = match ctx.can_call(Rpc::HaltsEngage) {
        true => Some(stop_form(ctx, &draft, describe_impact(ctx, &draft.scope).await)),
        false => None,
    };
    let truncation_note = (!response.next_page_token.is_empty()).then(|| {
        tag("p").class("none").children(html![
            "Some halts are not shown. Run ",
            tag("code").children("haltgate kill list"),
            " to see all of them."
        ])
    });
    Ok(html![
        tag("h1").children(STOP_TITLE),
        stop_form,
        tag("section").attr("aria-label", "Active halts").children(html![
            tag("h2").children("Active halts"),
            rows(halts, "There are no active halts."),
            truncation_note,
        ]),
    ])
}

/// Renders the form that engages the kill switch. `impact` describes the sessions that it affects.
fn stop_form(ctx: &PageContext, draft: &Draft, impact: Option<String>) -> Html {
    let scope = text_input("scope")
        .attr("value", &draft.scope)
        .required()
        .attr("id", "scope")
        .attr("placeholder", "org/acme, org/acme/agent/bot-1, session/…, global");
    let global_confirmation = field(
        "Type global to confirm that you want to stop all agents",
        text_input("confirm"),
    );
    let button_label = match draft.scope.as_str() {
        "" => "Stop".to_owned(),
        scope => format!("Stop {scope}"),
    };
    let button_scope = input("hidden", "named").attr("id", "named");
    let incident_id = text_input("incident_id").attr("value", &draft.incident_id);
    let two_person_label = "Apply the two-person rule to the release";
    let options = html![
        labeled("Mode", select("mode", &MODES, &draft.mode)),
        field("Incident ID", incident_id),
        checkbox("two_person", draft.two_person, two_person_label),
    ];
    let content = html![
        button_scope.attr("value", &draft.scope).void(),
        field("Scope", scope),
        tag("p").attr("id", "covers").class("quiet").children(impact),
        tag("div")
            .attr("id", "confirm")
            .bool_attr("hidden", draft.scope != GLOBAL)
            .children(global_confirmation),
        field("Reason", reason_input("reason").attr("value", &draft.reason)),
        collapsible("More options", options),
        tag("button")
            .class("stop")
            .attr("id", "stop")
            .children(button_label),
    ];
    form_section("Stop", ctx.form(&url("/console/stop"), content))
}

/// Describes how many sessions a halt of this scope would affect. Returns `None` if they cannot be
/// counted.
async fn describe_impact(ctx: &PageContext, scope: &str) -> Option<String> {
    let scope_filter = match scope.split('/').collect::<Vec<_>>().as_slice() {
        [GLOBAL] => String::new(),
        ["org", _] | ["org", _, "agent", _] => scope.to_owned(),
        _ => return None,
    };
    let request = admin::SessionsListRequest {
        scope: scope_filter,
        statuses: vec![SessionStatus::Active.into(), SessionStatus::Paused.into()],
        page_size: COUNTED_SESSIONS_MAX,
        ..Default::default()
    };
    let response = ctx.call(request).await.ok()?;
    let sessions = response.sessions.len();
    let mut agents: Vec<_> = response
        .sessions
        .iter()
        .map(|session| (&session.organization_id, &session.agent_id))
        .collect();
    agents.dedup();
    let count = |number: usize, noun: &str| match number {
        1 => format!("1 {noun}"),
        number => format!("{number} {noun}s"),
    };
    Some(match (sessions, response.next_page_token.is_empty()) {
        (0, _) => "This scope has no open sessions. The halt also applies to new sessions.".to_owned(),
        (_, true) => format!(
            "This affects {} of {}.",
            count(sessions, "session"),
            count(agents.len(), "agent")
        ),
        (_, false) => format!("This affects more than {COUNTED_SESSIONS_MAX} sessions."),
    })
}

/// Renders an active halt with each node's confirmation. The scope is described as stopped only if
/// all nodes have confirmed.
fn active_halt(ctx: &PageContext, halt: &admin::Halt, nodes: &[admin::NodeHaltEpoch]) -> Html {
    // `state` is the word for a scope in this mode: "stopped", "paused" or "drained".
    let [_, state, _] = describe_mode(halt.mode());
    let missing = not_confirmed(nodes, halt.epoch);
    let message = match missing.is_empty() && !nodes.is_empty() {
        true => format!("{} is {state}", halt.scope),
        false => format!(
            "{}: the halt is engaged, but not all nodes have confirmed it",
            halt.scope
        ),
    };
    let unreachable = nodes.iter().filter(|node| !node.reachable);
    let unreachable: Vec<String> = unreachable.map(|node| node.node_id.to_string()).collect();
    let unreachable_note = (!unreachable.is_empty()).then(|| {
        let note = unreachable_message(&unreachable) + ". An unreachable node cannot allow calls on its own.";
        paragraph("quiet", note)
    });
    let node_item = |node: &admin::NodeHaltEpoch| {
        let message = format!("node {}: {}", node.node_id, confirmation_status(node, halt.epoch));
        let is_confirmed = has_confirmed(node, halt.epoch);
        tag("li")
            .class(if is_confirmed { "yes" } else { "no" })
            .attr("title", format!("epoch {}", node.applied_epoch))
            .children(message)
    };
    let class = match missing.is_empty() {
        true => "state good",
        false => "state bad",
    };
    html![
        live_summary(class, &message),
        tag("ul")
            .class("nodes")
            .attr("aria-label", "Nodes")
            .children(nodes.iter().map(node_item).collect::<Html>()),
        unreachable_note,
        property_list()
            .row("Reason", &halt.reason)
            .row("Engaged by", &halt.engaged_by)
            .row("Engaged at", time(halt.engaged_at_ns))
            .row("Incident ID", &halt.incident_id)
            .row("Expires", time(halt.until_ns))
            .row("Release", halt.two_person.then_some("two-person rule"))
            .row("Release requested by", &halt.release_requested_by),
        ctx.can_call(Rpc::HaltsRelease).then(|| release_form(ctx, halt)),
    ]
}

fn release_form(ctx: &PageContext, halt: &admin::Halt) -> Html {
    let label = format!("Release {}", halt.scope);
    let content = html![
        hidden("scope", &halt.scope),
        field("Justification", reason_input("justification")),
        button("bad", &label),
    ];
    collapsible(format!("{label}…"), ctx.form(&url("/console/stop"), content))
}
