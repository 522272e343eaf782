//! Engages and releases the kill switch, and shows which nodes have confirmed each active halt.

use axum::response::Response;
use wire::admin::halt_text::{
    confirmation_status, describe_mode, engaged_messages, has_confirmed, not_confirmed, released_messages,
    unreachable_message,
};
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::admin::v1::HaltMode;
use wire::proto::shackle::v1::SessionStatus;
use wire::rpc::Rpc;
use wire::{Code, RpcError};

use crate::auth::PageContext;
use crate::form::{CsrfForm, QueryParams, query_param};
use crate::html::{Html, all, tag, url};
use crate::layout::{
    Notice, Refresh, STOP_TITLE, button, collapsible, field, hidden, property_list, reason_field, rows, text,
    time,
};

const GLOBAL: &str = "global";
/// The maximum number of sessions that are counted when previewing a halt's scope.
const COUNTED_SESSIONS_MAX: u32 = 1_000;
/// How often the page refreshes the nodes' confirmations.
const REFRESH_INTERVAL_SECS: u8 = 2;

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

pub async fn submit(ctx: PageContext, fields: CsrfForm) -> Response {
    if fields.has("justification") {
        let notice = match ctx.require_recent_login() {
            Ok(()) => release(&ctx, &fields).await,
            Err(failure) => Notice::failed("Could not release the halt.", &failure),
        };
        return page(&ctx, Draft::default(), Some(notice)).await;
    }
    let draft = Draft {
        scope: fields.text("scope"),
        reason: fields.text("reason"),
        incident_id: fields.text("incident_id"),
        mode: fields.text("mode"),
        two_person: fields.has("two_person"),
    };
    let notice = match check_confirmation(&fields, &draft.scope) {
        Ok(()) => engage(&ctx, &fields, &draft).await,
        Err(failure) => Err(failure),
    };
    let (draft, notice) = match notice {
        Ok(notice) => (Draft::default(), notice),
        Err(failure) => (
            draft,
            Notice::change_failed("The agents were NOT stopped.", &failure),
        ),
    };
    page(&ctx, draft, Some(notice)).await
}

/// Guards against stopping the wrong scope. The submitted scope must match the one on the button,
/// which can be outdated without JavaScript. The global scope also requires typed confirmation.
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

async fn engage(ctx: &PageContext, fields: &CsrfForm, draft: &Draft) -> Result<Notice, RpcError> {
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
    let effective_mode = response.halt.as_ref().map_or(mode, admin::Halt::mode);
    let [result_text, _] = engaged_messages(effective_mode, mode, "");
    let missing = not_confirmed(&response.nodes, response.halt_epoch);
    if response.scope_not_found {
        let message = format!(
            "{}: {result_text}, but no session, account or guard has that name. Check the scope: if it is misspelled, the agents \
             that you meant to stop are still running.",
            draft.scope
        );
        return Ok(Notice::warning(message));
    }
    Ok(match missing.is_empty() {
        true => Notice::success(format!("{}: {result_text}.", draft.scope)),
        false => Notice::warning(unconfirmed_message(&draft.scope, "engaged", &missing)),
    })
}

async fn release(ctx: &PageContext, fields: &CsrfForm) -> Notice {
    let scope = fields.text("scope");
    let request = admin::HaltsReleaseRequest {
        request_id: fields.request_id(),
        scope: scope.clone(),
        justification: fields.text("justification"),
        incident_id: String::new(),
    };
    match ctx.call(request).await {
        Ok(response) => {
            let [result_text, _] = released_messages(response.needs_second_approver);
            let missing = not_confirmed(&response.nodes, response.halt_epoch);
            match (response.needs_second_approver, missing.is_empty()) {
                (true, _) => Notice::warning(format!("{scope}: {result_text}.")),
                (false, true) => Notice::success(format!("{scope}: {result_text}.")),
                (false, false) => Notice::warning(unconfirmed_message(&scope, "released", &missing)),
            }
        }
        Err(failure) => Notice::change_failed("Could not release the halt.", &failure),
    }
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
    if let Some(organization) = ctx.organization().filter(|_| draft.scope.is_empty()) {
        draft.scope = format!("org/{organization}");
    }
    let response = ctx.call(admin::HaltsListRequest::default()).await?;
    let halts = response
        .halts
        .iter()
        .map(|halt| active_halt(ctx, halt, &response.nodes));
    let covers = match ctx.can_call(Rpc::HaltsEngage) {
        true => covers(ctx, &draft.scope).await,
        false => None,
    };
    let more = (!response.next_page_token.is_empty()).then(|| {
        tag("p").class("none").children(all![
            "Some halts are not shown. Run ",
            tag("code").children("haltgate kill list"),
            " to see all of them."
        ])
    });
    Ok(all![
        tag("h1").children(STOP_TITLE),
        ctx.can_call(Rpc::HaltsEngage).then(|| form(ctx, &draft, covers)),
        tag("section").attr("aria-label", "Active halts").children(all![
            tag("h2").children("Active halts"),
            rows(halts.collect(), "There are no active halts."),
            more,
        ]),
    ])
}

fn form(ctx: &PageContext, draft: &Draft, covers: Option<String>) -> Html {
    let option = |value: &'static str, label: &'static str| {
        let option = tag("option").attr("value", value);
        option.bool_attr("selected", value == draft.mode).children(label)
    };
    let modes = tag("select").attr("name", "mode").children(all![
        option("halt", "Halt: deny all calls"),
        option("pause", "Pause: require approval for all calls"),
        option("drain", "Drain: reject new sessions"),
    ]);
    let confirm = field(
        "Type global to confirm that you want to stop all agents",
        text("confirm"),
    );
    let scope = text("scope")
        .attr("value", &draft.scope)
        .bool_attr("required", true)
        .attr("id", "scope");
    let scope = scope.attr("placeholder", "org/acme, org/acme/agent/bot-1, session/…, global");
    let label = match draft.scope.as_str() {
        "" => "Stop".to_owned(),
        scope => format!("Stop {scope}"),
    };
    let button_scope = tag("input")
        .attr("type", "hidden")
        .attr("name", "named")
        .attr("id", "named");
    let two_person = tag("input")
        .attr("type", "checkbox")
        .attr("name", "two_person")
        .attr("value", "yes")
        .bool_attr("checked", draft.two_person)
        .void();
    let is_global = draft.scope == GLOBAL;
    let form = ctx.form(
        &url("/console/stop"),
        all![
            button_scope.attr("value", &draft.scope).void(),
            field("Scope", scope),
            tag("p").attr("id", "covers").class("quiet").children(covers),
            tag("div")
                .attr("id", "confirm")
                .bool_attr("hidden", !is_global)
                .children(confirm),
            field(
                "Reason",
                text("reason")
                    .attr("value", &draft.reason)
                    .attr("maxlength", "1024")
                    .bool_attr("required", true)
            ),
            collapsible(
                "More options",
                all![
                    tag("label").children(all![tag("span").children("Mode"), modes]),
                    field(
                        "Incident ID",
                        text("incident_id").attr("value", &draft.incident_id)
                    ),
                    tag("label")
                        .class("checkbox")
                        .children(all![two_person, " Apply the two-person rule to the release"]),
                ]
            ),
            tag("button").class("stop").attr("id", "stop").children(label),
        ],
    );
    tag("section")
        .class("decide")
        .attr("aria-label", "Stop")
        .children(form)
}

/// Describes how many sessions a halt of this scope would affect. Returns `None` if they cannot be
/// counted.
async fn covers(ctx: &PageContext, scope: &str) -> Option<String> {
    let listed = match scope.split('/').collect::<Vec<_>>().as_slice() {
        [GLOBAL] => String::new(),
        ["org", _] | ["org", _, "agent", _] => scope.to_owned(),
        _ => return None,
    };
    let request = admin::SessionsListRequest {
        scope: listed,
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
        more => format!("{more} {noun}s"),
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
    let [_, state, _] = describe_mode(halt.mode());
    let missing = not_confirmed(nodes, halt.epoch);
    let message = match missing.is_empty() && !nodes.is_empty() {
        true => format!("{} is {state}", halt.scope),
        false => format!(
            "{}: the halt is engaged, but not all nodes have confirmed it",
            halt.scope
        ),
    };
    let unreachable: Vec<String> = nodes
        .iter()
        .filter(|node| !node.reachable)
        .map(|node| node.node_id.to_string())
        .collect();
    let unreachable = (!unreachable.is_empty()).then(|| {
        let message = format!(
            "{}. An unreachable node cannot allow calls on its own.",
            unreachable_message(&unreachable)
        );
        tag("p").class("quiet").children(message)
    });
    let node = |node: &admin::NodeHaltEpoch| {
        let class = if has_confirmed(node, halt.epoch) {
            "yes"
        } else {
            "no"
        };
        let message = format!("node {}: {}", node.node_id, confirmation_status(node, halt.epoch));
        tag("li")
            .class(class)
            .attr("title", format!("epoch {}", node.applied_epoch))
            .children(message)
    };
    let class = if missing.is_empty() {
        "state good"
    } else {
        "state bad"
    };
    let release = ctx.can_call(Rpc::HaltsRelease).then(|| release_form(ctx, halt));
    all![
        tag("p")
            .class(class)
            .attr("data-announce", &message)
            .children(&message),
        tag("ul")
            .class("nodes")
            .attr("aria-label", "Nodes")
            .children(nodes.iter().map(node).collect::<Html>()),
        unreachable,
        property_list([
            ("Reason", (&halt.reason).into()),
            ("Engaged by", (&halt.engaged_by).into()),
            ("Engaged at", time(halt.engaged_at_ns)),
            ("Incident ID", (&halt.incident_id).into()),
            ("Expires", time(halt.until_ns)),
            (
                "Release",
                (if halt.two_person { "two-person rule" } else { "" }).into()
            ),
            ("Release requested by", (&halt.release_requested_by).into()),
        ]),
        release,
    ]
}

fn release_form(ctx: &PageContext, halt: &admin::Halt) -> Html {
    let label = format!("Release {}", halt.scope);
    let form = ctx.form(
        &url("/console/stop"),
        all![
            hidden("scope", &halt.scope),
            reason_field("Justification", "justification"),
            button("bad", label.clone()),
        ],
    );
    collapsible(format!("{label}…"), form)
}
