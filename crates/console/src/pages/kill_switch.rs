//! Engages and releases the kill switch, and shows which nodes have confirmed each active halt.

use axum::extract::State;
use axum::response::Response;
use gateway::{RequestMeta, RpcClient};
use wire::admin::halt_text::{engaged_messages, has_confirmed, unreachable_message, not_confirmed, released_messages, confirmation_status, describe_mode};
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::admin::v1::HaltMode;
use wire::proto::shackle::v1::SessionStatus;
use wire::rpc::Rpc;
use wire::{Code, RpcError};

use crate::auth::PageContext;
use crate::form::CsrfForm;
use crate::html::{Html, all, at, tag};
use crate::layout::{Notice, Refresh, STOP, button, facts, field, folded, reason, rows, text, time};
use crate::pages::approvals::{Wanted, wanted};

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

pub async fn show(
    State(cluster): State<RpcClient>,
    query: Wanted,
    guest: PageContext,
    asked: RequestMeta,
) -> Response {
    let draft = Draft {
        scope: wanted(&query, "scope"),
        ..Draft::default()
    };
    page(&cluster, &guest, &asked, draft, None).await
}

pub async fn order(
    State(cluster): State<RpcClient>,
    guest: PageContext,
    asked: RequestMeta,
    posted: CsrfForm,
) -> Response {
    if posted.has("justification") {
        let notice = match guest.require_recent_login() {
            Ok(()) => release(&cluster, &asked, &posted).await,
            Err(failure) => Notice::failed("Could not release the halt.", &failure),
        };
        return page(&cluster, &guest, &asked, Draft::default(), Some(notice)).await;
    }
    let draft = Draft {
        scope: posted.text("scope"),
        reason: posted.text("reason"),
        incident_id: posted.text("incident_id"),
        mode: posted.text("mode"),
        two_person: posted.has("two_person"),
    };
    let notice = match check_confirmation(&posted, &draft.scope) {
        Ok(()) => engage(&cluster, &asked, &posted, &draft).await,
        Err(failure) => Err(failure),
    };
    let (draft, notice) = match notice {
        Ok(notice) => (Draft::default(), notice),
        Err(failure) => (draft, Notice::not_done("The agents were NOT stopped.", &failure)),
    };
    page(&cluster, &guest, &asked, draft, Some(notice)).await
}

/// Guards against stopping the wrong scope. The submitted scope must match the one on the button,
/// which can be outdated without JavaScript. The global scope also requires typed confirmation.
fn check_confirmation(posted: &CsrfForm, scope: &str) -> Result<(), RpcError> {
    let button_scope = posted.text("named");
    if !button_scope.is_empty() && button_scope != scope {
        let message = format!(
            "the scope was changed from {button_scope} to {scope}; check the scope and press the button again"
        );
        return Err(RpcError::new(Code::FailedPrecondition, message));
    }
    if scope == GLOBAL && posted.text("confirm") != GLOBAL {
        let message = "this stops all agents in all organizations; type global to confirm";
        return Err(RpcError::new(Code::FailedPrecondition, message));
    }
    Ok(())
}

async fn engage(
    cluster: &RpcClient,
    asked: &RequestMeta,
    posted: &CsrfForm,
    draft: &Draft,
) -> Result<Notice, RpcError> {
    let mode = match draft.mode.as_str() {
        "pause" => HaltMode::Pause,
        "drain" => HaltMode::Drain,
        _ => HaltMode::Halt,
    };
    let request = admin::HaltsEngageRequest {
        request_id: posted.request_id(),
        scope: draft.scope.clone(),
        mode: mode.into(),
        reason: draft.reason.clone(),
        incident_id: draft.incident_id.clone(),
        ttl_seconds: 0,
        two_person: draft.two_person,
    };
    let answer = cluster.ask(asked, request).await?;
    let effective_mode = answer.halt.as_ref().map_or(mode, admin::Halt::mode);
    let [result_text, _] = engaged_messages(effective_mode, mode, "");
    let missing = not_confirmed(&answer.nodes, answer.halt_epoch);
    if answer.scope_not_found {
        let words = format!(
            "{}: {result_text}, but no session, account or guard has that name. Check the scope: if it is misspelled, the agents \
             that you meant to stop are still running.",
            draft.scope
        );
        return Ok(Notice::warns(words));
    }
    Ok(match missing.is_empty() {
        true => Notice::action(format!("{}: {result_text}.", draft.scope)),
        false => Notice::warns(unconfirmed_message(&draft.scope, "engaged", &missing)),
    })
}

async fn release(cluster: &RpcClient, asked: &RequestMeta, posted: &CsrfForm) -> Notice {
    let scope = posted.text("scope");
    let request = admin::HaltsReleaseRequest {
        request_id: posted.request_id(),
        scope: scope.clone(),
        justification: posted.text("justification"),
        incident_id: String::new(),
    };
    match cluster.ask(asked, request).await {
        Ok(answer) => {
            let [result_text, _] = released_messages(answer.needs_second_approver);
            let missing = not_confirmed(&answer.nodes, answer.halt_epoch);
            match (answer.needs_second_approver, missing.is_empty()) {
                (true, _) => Notice::warns(format!("{scope}: {result_text}.")),
                (false, true) => Notice::action(format!("{scope}: {result_text}.")),
                (false, false) => Notice::warns(unconfirmed_message(&scope, "released", &missing)),
            }
        }
        Err(failure) => Notice::not_done("Could not release the halt.", &failure),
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

async fn page(
    cluster: &RpcClient,
    guest: &PageContext,
    asked: &RequestMeta,
    draft: Draft,
    notice: Option<Notice>,
) -> Response {
    let body = body(cluster, guest, asked, draft).await;
    guest.page(STOP, Refresh::Every(REFRESH_INTERVAL_SECS), notice, body)
}

async fn body(
    cluster: &RpcClient,
    guest: &PageContext,
    asked: &RequestMeta,
    mut draft: Draft,
) -> Result<Html, RpcError> {
    if let Some(organization) = guest.organization().filter(|_| draft.scope.is_empty()) {
        draft.scope = format!("org/{organization}");
    }
    let answer = cluster.ask(asked, admin::HaltsListRequest::default()).await?;
    let halts = answer
        .halts
        .iter()
        .map(|halt| active_halt(guest, halt, &answer.nodes));
    let covers = match guest.may(Rpc::HaltsEngage) {
        true => covers(cluster, asked, &draft.scope).await,
        false => None,
    };
    let more = (!answer.next_page_token.is_empty()).then(|| {
        tag("p").class("none").children(all![
            "Some halts are not shown. Run ",
            tag("code").children("haltgate kill list"),
            " to see all of them."
        ])
    });
    Ok(all![
        tag("h1").children(STOP),
        guest.may(Rpc::HaltsEngage).then(|| form(guest, &draft, covers)),
        tag("section").attr("aria-label", "Active halts").children(all![
            tag("h2").children("Active halts"),
            rows(halts.collect(), "There are no active halts."),
            more,
        ]),
    ])
}

fn form(guest: &PageContext, draft: &Draft, covers: Option<String>) -> Html {
    let option = |value: &'static str, label: &'static str| {
        let option = tag("option").attr("value", value);
        option.bool_attr("selected", value == draft.mode).children(label)
    };
    let modes = tag("select").attr("name", "mode").children(all![
        option("halt", "Halt: deny all calls"),
        option("pause", "Pause: require approval for all calls"),
        option("drain", "Drain: reject new sessions"),
    ]);
    let confirm = field("Type global to confirm that you want to stop all agents", text("confirm"));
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
    let form = guest.form(
        &at("/console/stop"),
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
            folded(
                "More options",
                all![
                    tag("label").children(all![tag("span").children("Mode"), modes]),
                    field("Incident ID", text("incident_id").attr("value", &draft.incident_id)),
                    tag("label")
                        .class("tick")
                        .children(all![two_person, " Require two people to release"]),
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
async fn covers(cluster: &RpcClient, asked: &RequestMeta, scope: &str) -> Option<String> {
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
    let answer = cluster.ask(asked, request).await.ok()?;
    let sessions = answer.sessions.len();
    let mut agents: Vec<_> = answer
        .sessions
        .iter()
        .map(|session| (&session.organization_id, &session.agent_id))
        .collect();
    agents.dedup();
    let count = |number: usize, noun: &str| match number {
        1 => format!("1 {noun}"),
        more => format!("{more} {noun}s"),
    };
    Some(match (sessions, answer.next_page_token.is_empty()) {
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
fn active_halt(guest: &PageContext, halt: &admin::Halt, nodes: &[admin::NodeHaltEpoch]) -> Html {
    let [_, state, _] = describe_mode(halt.mode());
    let missing = not_confirmed(nodes, halt.epoch);
    let words = match missing.is_empty() && !nodes.is_empty() {
        true => format!("{} is {state}", halt.scope),
        false => format!("{}: the halt is engaged, but not all nodes have confirmed it", halt.scope),
    };
    let unreachable: Vec<String> = nodes
        .iter()
        .filter(|node| !node.reachable)
        .map(|node| node.node_id.to_string())
        .collect();
    let unreachable = (!unreachable.is_empty()).then(|| {
        let words = format!(
            "{}. An unreachable node cannot allow calls on its own.",
            unreachable_message(&unreachable)
        );
        tag("p").class("quiet").children(words)
    });
    let node = |node: &admin::NodeHaltEpoch| {
        let class = if has_confirmed(node, halt.epoch) { "yes" } else { "no" };
        let words = format!("node {}: {}", node.node_id, confirmation_status(node, halt.epoch));
        tag("li")
            .class(class)
            .attr("title", format!("epoch {}", node.applied_epoch))
            .children(words)
    };
    let class = if missing.is_empty() {
        "state good"
    } else {
        "state bad"
    };
    let release = guest.may(Rpc::HaltsRelease).then(|| release_form(guest, halt));
    all![
        tag("p").class(class).attr("data-said", &words).children(&words),
        tag("ul")
            .class("nodes")
            .attr("aria-label", "Nodes")
            .children(nodes.iter().map(node).collect::<Html>()),
        unreachable,
        facts([
            ("Reason", (&halt.reason).into()),
            ("Engaged by", (&halt.engaged_by).into()),
            ("Engaged at", time(halt.engaged_at_ns)),
            ("Incident ID", (&halt.incident_id).into()),
            ("Expires", time(halt.until_ns)),
            (
                "Release",
                (if halt.two_person { "requires two people" } else { "" }).into()
            ),
            ("Release requested by", (&halt.release_requested_by).into()),
        ]),
        release,
    ]
}

fn release_form(guest: &PageContext, halt: &admin::Halt) -> Html {
    let label = format!("Release {}", halt.scope);
    let form = guest.form(
        &at("/console/stop"),
        all![
            hidden("scope", &halt.scope),
            reason("Justification", "justification"),
            button("bad", label.clone()),
        ],
    );
    folded(format!("{label}…"), form)
}
