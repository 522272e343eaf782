//! Guards as they are stored, as the file that `haltgate guard put` takes; putting one, and trying what one does.

use std::collections::BTreeSet;

use axum::extract::State;
use axum::response::Response;
use gateway::{RequestMeta, RpcClient};
use serde_json::Value;
use wire::agent::labels::describe_findings;
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::admin::v1::guards_check_request::Subject;
use wire::proto::shackle::v1::{GuardConfig, Verdict};
use wire::rpc::Rpc;
use wire::{Code, RpcError, ValidationError};

use crate::auth::PageContext;
use crate::form::CsrfForm;
use crate::html::{Html, Tag, all, at, tag};
use crate::layout::{
    Notice, Refresh, dollars, facts, field, folded, missing, next, reason, rows, text, time,
};
use crate::pages::approvals::{Wanted, wanted, why};

const PAGE: u32 = 20;

pub async fn list(
    State(cluster): State<RpcClient>,
    query: Wanted,
    guest: PageContext,
    asked: RequestMeta,
) -> Response {
    let after = wanted(&query, "after");
    page(&cluster, &guest, &asked, after, None, Html::default()).await
}

pub async fn order(
    State(cluster): State<RpcClient>,
    guest: PageContext,
    asked: RequestMeta,
    posted: CsrfForm,
) -> Response {
    // What was refused, or only compared, is still there to be mended.
    let again = || {
        let scope = posted.text("scope");
        let section = tag("section")
            .class("decide")
            .attr("aria-label", format!("Not put yet: {scope}"));
        section.children(form(&guest, &scope, &posted.text("config")))
    };
    let (notice, above) = match posted.text("act").as_str() {
        "check" => match checked(&cluster, &asked, &posted).await {
            Ok(verdict) => (None, verdict),
            Err(failure) => (
                Some(Notice::failed("Nothing was checked.", &failure)),
                Html::default(),
            ),
        },
        "compare" => match compared(&cluster, &asked, &posted).await {
            Ok(changes) => (None, all![changes, again()]),
            Err(failure) => (Some(Notice::failed("Nothing was compared.", &failure)), again()),
        },
        _ => match replaced(&cluster, &asked, &posted).await {
            Ok(words) => (Some(Notice::done(words)), Html::default()),
            Err(failure) => (Some(Notice::not_done("No guard was changed.", &failure)), again()),
        },
    };
    page(&cluster, &guest, &asked, String::new(), notice, above).await
}

async fn replaced(cluster: &RpcClient, asked: &RequestMeta, posted: &CsrfForm) -> Result<String, RpcError> {
    let scope = posted.text("scope");
    let request = admin::GuardsPutRequest {
        request_id: posted.request_id(),
        scope: scope.clone(),
        config: Some(config(posted)?),
        justification: posted.text("justification"),
        signature: Vec::new(),
    };
    let mut words = format!("The guard of {scope} was put. Calls that come from now on are decided by it.");
    let answer = cluster.ask(asked, request).await?;
    words.extend(
        answer
            .lint_warnings
            .iter()
            .map(|said| format!(" Without effect so far: {said}.")),
    );
    Ok(words)
}

fn config(posted: &CsrfForm) -> Result<GuardConfig, RpcError> {
    let text = posted.text("config");
    if text.is_empty() {
        return Err(ValidationError::new(
            "config",
            "is empty, which would be the shipped guard: name one setting at least",
        )
        .into());
    }
    toml::from_str(&text).map_err(|error| ValidationError::new("config", error.message()).into())
}

/// What a put would change of the guard that holds now, setting by setting: one that is left out changes, too.
async fn compared(cluster: &RpcClient, asked: &RequestMeta, posted: &CsrfForm) -> Result<Html, RpcError> {
    let scope = posted.text("scope");
    let put = wire::guard_config::guard(&config(posted)?)?;
    let request = admin::GuardsGetRequest {
        scope: scope.clone(),
        effective: true,
    };
    let holds = cluster.ask(asked, request).await?.guard.ok_or_else(missing)?;
    let settings = |config: &GuardConfig| match serde_json::to_value(config) {
        Ok(Value::Object(settings)) => Ok(settings),
        Ok(_) => Err(missing()),
        Err(error) => Err(RpcError::new(Code::Internal, error.to_string())),
    };
    let before = settings(&holds.config.unwrap_or_default())?;
    let after = settings(&wire::guard_config::guard_config(&put))?;
    let names: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    let changed = names
        .into_iter()
        .filter(|name| *name != "version" && before.get(*name) != after.get(*name));
    let said = |value: Option<&Value>| value.map_or("off".to_owned(), Value::to_string);
    let change = |name: &String| {
        let words = format!(": {}, then {}", said(before.get(name)), said(after.get(name)));
        all![tag("b").children(name), words]
    };
    Ok(all![
        tag("h2").children(format!("What would change for {scope}")),
        (holds.scope != scope)
            .then(|| tag("p").children(format!("It has no guard of its own: {} holds.", holds.scope))),
        rows(changed.map(change).collect(), "Nothing would change."),
    ])
}

/// What a call would get now, and by which limits. Nothing is charged, counted or kept.
async fn checked(cluster: &RpcClient, asked: &RequestMeta, posted: &CsrfForm) -> Result<Html, RpcError> {
    let (whose, cost) = (posted.text("whose"), posted.text("cost"));
    let subject = match whose.starts_with("org/") {
        true => Subject::Agent(whose),
        false => Subject::SessionId(whose),
    };
    let request = admin::GuardsCheckRequest {
        subject: Some(subject),
        tool_name: posted.text("tool"),
        model: posted.text("model"),
        params_json: posted.text("params").into_bytes(),
        estimated_cost_nanos: (!cost.is_empty()).then(|| posted.nanos("cost")).transpose()?,
        ..Default::default()
    };
    let answer = cluster.ask(asked, request).await?;
    let verdict = match answer.verdict() {
        Verdict::Allow => "It would run",
        Verdict::Deny => "It would be denied",
        Verdict::Hitl => "A person would be asked",
        Verdict::Unspecified => return Err(missing()),
    };
    let effective = written(&answer.effective.clone().unwrap_or_default())?;
    Ok(all![
        tag("h2").children(format!("{verdict}: {}", posted.text("tool"))),
        facts([
            ("Why", why(&answer.reason)),
            ("Every rule that matched", answer.all_reasons.join(", ").into()),
            (
                "What was noticed",
                describe_findings(&answer.signals, &answer.labels).into()
            ),
            ("Stopped by", (&answer.blocked_by_scope).into()),
            ("It would hold", dollars(answer.hold_nanos)),
            ("Guards", answer.guards.join(", ").into()),
        ]),
        folded("All their limits together", file(&effective, "Limits")),
    ])
}

async fn page(
    cluster: &RpcClient,
    guest: &PageContext,
    asked: &RequestMeta,
    page_token: String,
    notice: Option<Notice>,
    above: Html,
) -> Response {
    let request = admin::GuardsListRequest {
        page_size: PAGE,
        page_token,
    };
    let body = cluster.ask(asked, request).await.and_then(|answer| {
        let guards: Result<Vec<Html>, RpcError> =
            answer.guards.iter().map(|guard| row(guest, guard)).collect();
        Ok(all![
            tag("h1").children("Guards"),
            above,
            rows(guards?, "No guard was put: the shipped one holds everywhere."),
            next(at("/console/guards"), &answer.next_page_token),
            guest
                .may(Rpc::GuardsPut)
                .then(|| folded("Put the guard of another scope…", form(guest, "", ""))),
            folded("What would a call get?", call(guest)),
        ])
    });
    guest.page("Guards", Refresh::Still, notice, body)
}

fn row(guest: &PageContext, guard: &admin::Guard) -> Result<Html, RpcError> {
    let config = guard.config.clone().unwrap_or_default();
    let text = written(&config)?;
    Ok(all![
        tag("span").class("name").children(&guard.scope),
        facts([
            ("Version", config.version.into()),
            ("Put by", (&guard.updated_by).into()),
            ("At", time(guard.updated_at_ns)),
        ]),
        folded(
            format!("Show {}", guard.scope),
            file(&text, format!("Guard of {}", guard.scope))
        ),
        guest.may(Rpc::GuardsPut).then(|| folded(
            format!("Change {}…", guard.scope),
            form(guest, &guard.scope, &text)
        )),
    ])
}

/// A guard as the file that a put takes.
fn written(config: &GuardConfig) -> Result<String, RpcError> {
    toml::to_string(config).map_err(|error| RpcError::new(Code::Internal, error.to_string()))
}

fn file(text: &str, label: impl AsRef<str>) -> Html {
    let file = tag("pre").attr("tabindex", "0").attr("aria-label", label);
    file.children(Html::lines(text))
}

/// A call that nobody makes.
fn call(guest: &PageContext) -> Html {
    let params = tag("textarea")
        .attr("name", "params")
        .attr("rows", "4")
        .attr("spellcheck", "false")
        .class("code");
    guest.form(
        &at("/console/guards"),
        all![
            field(
                "Agent or session",
                text("whose")
                    .bool_attr("required", true)
                    .attr("placeholder", "org/acme/agent/bot-1")
            ),
            field("Tool", text("tool").bool_attr("required", true)),
            tag("label").children(all![
                tag("span").children("Arguments, as JSON"),
                params.children("")
            ]),
            field("Price in dollars, where it has one", text("cost")),
            field("Model, where it is for one", text("model")),
            act("check").children("Check this call"),
        ],
    )
}

fn act(act: &'static str) -> Tag {
    tag("button").attr("name", "act").attr("value", act)
}

/// The version in the file is the one that is replaced: where somebody else was first, nothing is.
fn form(guest: &PageContext, scope: &str, file: &str) -> Html {
    let area = tag("textarea")
        .attr("name", "config")
        .attr("rows", "16")
        .attr("spellcheck", "false")
        .class("code");
    guest.form(
        &at("/console/guards"),
        all![
            field("Scope", text("scope").attr("value", scope).bool_attr("required", true)),
            tag("label").children(all![
                tag("span").children(
                    "The whole guard, as docs/reference/configuration.md has its keys; what is left out is the shipped guard's"
                ),
                area.children(Html::json_to_edit(file)),
            ]),
            reason("Justification", "justification"),
            tag("div").class("buttons").children(all![
                act("compare")
                    .bool_attr("formnovalidate", true)
                    .children("Show what would change"),
                act("put").class("bad").children("Put this guard"),
            ]),
        ],
    )
}
