//! The kill switch: what is stopped, on which nodes, and stopping something.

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
/// Sessions that are counted of what a halt covers.
const COUNTED: u32 = 1_000;
/// How often the page asks the nodes again, seconds.
const AGAIN: u8 = 2;

/// What a form to stop begins with.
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
            Ok(()) => released(&cluster, &asked, &posted).await,
            Err(failure) => Notice::failed("Not released.", &failure),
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
    let notice = match confirmed(&posted, &draft.scope) {
        Ok(()) => stopped(&cluster, &asked, &posted, &draft).await,
        Err(failure) => Err(failure),
    };
    let (draft, notice) = match notice {
        Ok(notice) => (Draft::default(), notice),
        Err(failure) => (draft, Notice::not_done("NOT stopped.", &failure)),
    };
    page(&cluster, &guest, &asked, draft, Some(notice)).await
}

/// The button has said what it stops: without script it cannot follow what is typed. And nobody stops everything by a slip.
fn confirmed(posted: &CsrfForm, scope: &str) -> Result<(), RpcError> {
    let named = posted.text("named");
    if !named.is_empty() && named != scope {
        let why = format!(
            "the button said {named}, and the scope is {scope}: now it says {scope}, so press it again"
        );
        return Err(RpcError::new(Code::FailedPrecondition, why));
    }
    if scope == GLOBAL && posted.text("confirm") != GLOBAL {
        let why = "this stops every agent of every organization: type global to confirm";
        return Err(RpcError::new(Code::FailedPrecondition, why));
    }
    Ok(())
}

async fn stopped(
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
    let in_force = answer.halt.as_ref().map_or(mode, admin::Halt::mode);
    let [everywhere, _] = engaged_messages(in_force, mode, "");
    let missing = not_confirmed(&answer.nodes, answer.halt_epoch);
    if answer.scope_not_found {
        let words = format!(
            "{}: {everywhere}, but nothing of that name is there, no session, account or guard. If the name is wrong, what you \
             meant goes on.",
            draft.scope
        );
        return Ok(Notice::warns(words));
    }
    Ok(match missing.is_empty() {
        true => Notice::done(format!("{}: {everywhere}.", draft.scope)),
        false => Notice::warns(not_yet(&draft.scope, "engaged", &missing)),
    })
}

async fn released(cluster: &RpcClient, asked: &RequestMeta, posted: &CsrfForm) -> Notice {
    let scope = posted.text("scope");
    let request = admin::HaltsReleaseRequest {
        request_id: posted.request_id(),
        scope: scope.clone(),
        justification: posted.text("justification"),
        incident_id: String::new(),
    };
    match cluster.ask(asked, request).await {
        Ok(answer) => {
            let [everywhere, _] = released_messages(answer.needs_second_approver);
            let missing = not_confirmed(&answer.nodes, answer.halt_epoch);
            match (answer.needs_second_approver, missing.is_empty()) {
                (true, _) => Notice::warns(format!("{scope}: {everywhere}.")),
                (false, true) => Notice::done(format!("{scope}: {everywhere}.")),
                (false, false) => Notice::warns(not_yet(&scope, "released", &missing)),
            }
        }
        Err(failure) => Notice::not_done("Not released.", &failure),
    }
}

/// True for as long as it stands there: the list below follows the nodes, and this does not.
fn not_yet(scope: &str, done: &str, missing: &[u64]) -> String {
    let nodes: Vec<String> = missing.iter().map(u64::to_string).collect();
    let word = if nodes.len() == 1 { "node" } else { "nodes" };
    let nodes = nodes.join(", ");
    format!(
        "{scope} is {done}. When this was answered, {word} {nodes} had not confirmed: how it stands now is below."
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
    guest.page(STOP, Refresh::Every(AGAIN), notice, body)
}

async fn body(
    cluster: &RpcClient,
    guest: &PageContext,
    asked: &RequestMeta,
    mut draft: Draft,
) -> Result<Html, RpcError> {
    if let Some(own) = guest.organization().filter(|_| draft.scope.is_empty()) {
        draft.scope = format!("org/{own}");
    }
    let answer = cluster.ask(asked, admin::HaltsListRequest::default()).await?;
    let halts = answer
        .halts
        .iter()
        .map(|halt| in_force(guest, halt, &answer.nodes));
    let covers = match guest.may(Rpc::HaltsEngage) {
        true => covers(cluster, asked, &draft.scope).await,
        false => None,
    };
    let more = (!answer.next_page_token.is_empty()).then(|| {
        tag("p").class("none").children(all![
            "There are more: ",
            tag("code").children("haltgate kill list"),
            " has them all."
        ])
    });
    Ok(all![
        tag("h1").children(STOP),
        guest.may(Rpc::HaltsEngage).then(|| form(guest, &draft, covers)),
        tag("section").attr("aria-label", "In force").children(all![
            tag("h2").children("In force"),
            rows(halts.collect(), "Nothing is stopped."),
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
        option("halt", "Halt: every call is denied"),
        option("pause", "Pause: every call waits for a person"),
        option("drain", "Drain: no new sessions"),
    ]);
    let confirm = field("Type global to confirm that every agent stops", text("confirm"));
    let scope = text("scope")
        .attr("value", &draft.scope)
        .bool_attr("required", true)
        .attr("id", "scope");
    let scope = scope.attr("placeholder", "org/acme, org/acme/agent/bot-1, session/…, global");
    let label = match draft.scope.as_str() {
        "" => "Stop".to_owned(),
        scope => format!("Stop {scope}"),
    };
    let named = tag("input")
        .attr("type", "hidden")
        .attr("name", "named")
        .attr("id", "named");
    let second = tag("input")
        .attr("type", "checkbox")
        .attr("name", "two_person")
        .attr("value", "yes")
        .bool_attr("checked", draft.two_person)
        .void();
    let is_global = draft.scope == GLOBAL;
    let form = guest.form(
        &at("/console/stop"),
        all![
            named.attr("value", &draft.scope).void(),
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
                "Mode, incident ID, second person",
                all![
                    tag("label").children(all![tag("span").children("Mode"), modes]),
                    field("Incident ID", text("incident_id").attr("value", &draft.incident_id)),
                    tag("label")
                        .class("tick")
                        .children(all![second, " Its release needs two people"]),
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

/// What a halt of this scope would reach now, where that can be counted.
async fn covers(cluster: &RpcClient, asked: &RequestMeta, scope: &str) -> Option<String> {
    let listed = match scope.split('/').collect::<Vec<_>>().as_slice() {
        [GLOBAL] => String::new(),
        ["org", _] | ["org", _, "agent", _] => scope.to_owned(),
        _ => return None,
    };
    let request = admin::SessionsListRequest {
        scope: listed,
        statuses: vec![SessionStatus::Active.into(), SessionStatus::Paused.into()],
        page_size: COUNTED,
        ..Default::default()
    };
    let answer = cluster.ask(asked, request).await.ok()?;
    let sessions = answer.sessions.len();
    let mut agents: Vec<_> = answer
        .sessions
        .iter()
        .map(|one| (&one.organization_id, &one.agent_id))
        .collect();
    agents.dedup();
    let count = |number: usize, one: &str| match number {
        1 => format!("1 {one}"),
        more => format!("{more} {one}s"),
    };
    Some(match (sessions, answer.next_page_token.is_empty()) {
        (0, _) => "It covers no open session now. New ones are stopped, too.".to_owned(),
        (_, true) => format!(
            "It covers {} of {}.",
            count(sessions, "session"),
            count(agents.len(), "agent")
        ),
        (_, false) => format!("It covers more than {COUNTED} sessions."),
    })
}

/// A halt, and each node by name. It is "stopped" where every node has said so.
fn in_force(guest: &PageContext, halt: &admin::Halt, nodes: &[admin::NodeHaltEpoch]) -> Html {
    let [_, state, _] = describe_mode(halt.mode());
    let missing = not_confirmed(nodes, halt.epoch);
    let words = match missing.is_empty() && !nodes.is_empty() {
        true => format!("{} is {state}", halt.scope),
        false => format!("{} is engaged, not confirmed by every node", halt.scope),
    };
    let silent: Vec<String> = nodes
        .iter()
        .filter(|node| !node.reachable)
        .map(|node| node.node_id.to_string())
        .collect();
    let silent = (!silent.is_empty()).then(|| {
        let words = format!(
            "{}. One that does not answer cannot allow a call by itself.",
            unreachable_message(&silent)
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
        silent,
        facts([
            ("Reason", (&halt.reason).into()),
            ("By", (&halt.engaged_by).into()),
            ("Since", time(halt.engaged_at_ns)),
            ("Incident ID", (&halt.incident_id).into()),
            ("Until", time(halt.until_ns)),
            (
                "Release",
                (if halt.two_person { "needs two people" } else { "" }).into()
            ),
            ("First of them", (&halt.release_requested_by).into()),
        ]),
        release,
    ]
}

fn release_form(guest: &PageContext, halt: &admin::Halt) -> Html {
    let scope = tag("input")
        .attr("type", "hidden")
        .attr("name", "scope")
        .attr("value", &halt.scope)
        .void();
    let label = format!("Release {}", halt.scope);
    let form = guest.form(
        &at("/console/stop"),
        all![
            scope,
            reason("Justification", "justification"),
            button("bad", label.clone()),
        ],
    );
    folded(format!("{label}…"), form)
}
