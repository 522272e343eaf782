//! Lists and edits guards in the TOML format of `haltgate guard put`, previews changes, and tests
//! calls with a dry run.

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
use crate::html::{Html, all, at, tag};
use crate::layout::{
    Notice, Refresh, dollars, facts, field, folded, missing, next, reason, rows, text, time,
};
use crate::pages::approvals::{Wanted, wanted, reason_text};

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
    // After an error or a preview, show the form again with the submitted text.
    let draft_form = || {
        let scope = posted.text("scope");
        let section = tag("section")
            .class("decide")
            .attr("aria-label", format!("Unsaved draft: {scope}"));
        section.children(form(&guest, &scope, &posted.text("config")))
    };
    let (notice, result_section) = match posted.text("act").as_str() {
        "check" => match dry_run(&cluster, &asked, &posted).await {
            Ok(verdict) => (None, verdict),
            Err(failure) => (
                Some(Notice::failed("Could not check the call.", &failure)),
                Html::default(),
            ),
        },
        "compare" => match preview_changes(&cluster, &asked, &posted).await {
            Ok(changes) => (None, all![changes, draft_form()]),
            Err(failure) => (Some(Notice::failed("Could not preview the changes.", &failure)), draft_form()),
        },
        _ => match save_guard(&cluster, &asked, &posted).await {
            Ok(words) => (Some(Notice::done(words)), Html::default()),
            Err(failure) => (Some(Notice::not_done("Could not save the guard.", &failure)), draft_form()),
        },
    };
    page(&cluster, &guest, &asked, String::new(), notice, result_section).await
}

async fn save_guard(cluster: &RpcClient, asked: &RequestMeta, posted: &CsrfForm) -> Result<String, RpcError> {
    let scope = posted.text("scope");
    let request = admin::GuardsPutRequest {
        request_id: posted.request_id(),
        scope: scope.clone(),
        config: Some(config(posted)?),
        justification: posted.text("justification"),
        signature: Vec::new(),
    };
    let mut words = format!("The guard for {scope} was saved. It applies to all new calls.");
    let answer = cluster.ask(asked, request).await?;
    words.extend(
        answer
            .lint_warnings
            .iter()
            .map(|warning| format!(" Warning: {warning}.")),
    );
    Ok(words)
}

fn config(posted: &CsrfForm) -> Result<GuardConfig, RpcError> {
    let text = posted.text("config");
    if text.is_empty() {
        return Err(ValidationError::new(
            "config",
            "is empty, which would apply the default guard; specify at least one setting",
        )
        .into());
    }
    toml::from_str(&text).map_err(|error| ValidationError::new("config", error.message()).into())
}

/// Lists the settings that differ between the submitted guard and the current one. An omitted
/// setting reverts to its default, so it can also be a change.
async fn preview_changes(cluster: &RpcClient, asked: &RequestMeta, posted: &CsrfForm) -> Result<Html, RpcError> {
    let scope = posted.text("scope");
    let submitted = wire::guard_config::guard(&config(posted)?)?;
    let request = admin::GuardsGetRequest {
        scope: scope.clone(),
        effective: true,
    };
    let current = cluster.ask(asked, request).await?.guard.ok_or_else(missing)?;
    let settings = |config: &GuardConfig| match serde_json::to_value(config) {
        Ok(Value::Object(settings)) => Ok(settings),
        Ok(_) => Err(missing()),
        Err(error) => Err(RpcError::new(Code::Internal, error.to_string())),
    };
    let before = settings(&current.config.unwrap_or_default())?;
    let after = settings(&wire::guard_config::guard_config(&submitted))?;
    let names: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    let changed = names
        .into_iter()
        .filter(|name| *name != "version" && before.get(*name) != after.get(*name));
    let display = |value: Option<&Value>| value.map_or("off".to_owned(), Value::to_string);
    let change = |name: &String| {
        let words = format!(": from {} to {}", display(before.get(name)), display(after.get(name)));
        all![tag("b").children(name), words]
    };
    Ok(all![
        tag("h2").children(format!("Changes to {scope}")),
        (current.scope != scope)
            .then(|| tag("p").children(format!("This scope has no guard of its own and inherits from {}.", current.scope))),
        rows(changed.map(change).collect(), "No changes."),
    ])
}

/// Renders the verdict and the effective limits for a hypothetical call. The dry run changes no
/// state.
async fn dry_run(cluster: &RpcClient, asked: &RequestMeta, posted: &CsrfForm) -> Result<Html, RpcError> {
    let (subject_id, cost) = (posted.text("whose"), posted.text("cost"));
    let subject = match subject_id.starts_with("org/") {
        true => Subject::Agent(subject_id),
        false => Subject::SessionId(subject_id),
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
        Verdict::Allow => "Would be allowed",
        Verdict::Deny => "Would be denied",
        Verdict::Hitl => "Would require approval",
        Verdict::Unspecified => return Err(missing()),
    };
    let effective = to_toml(&answer.effective.clone().unwrap_or_default())?;
    Ok(all![
        tag("h2").children(format!("{verdict}: {}", posted.text("tool"))),
        facts([
            ("Reason", reason_text(&answer.reason)),
            ("Matching rules", answer.all_reasons.join(", ").into()),
            (
                "Signals and labels",
                describe_findings(&answer.signals, &answer.labels).into()
            ),
            ("Blocked by", (&answer.blocked_by_scope).into()),
            ("Hold amount", dollars(answer.hold_nanos)),
            ("Guards", answer.guards.join(", ").into()),
        ]),
        folded("Effective guard", code_block(&effective, "Limits")),
    ])
}

async fn page(
    cluster: &RpcClient,
    guest: &PageContext,
    asked: &RequestMeta,
    page_token: String,
    notice: Option<Notice>,
    result_section: Html,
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
            result_section,
            rows(guards?, "No guards have been configured. The default guard applies everywhere."),
            next(at("/console/guards"), &answer.next_page_token),
            guest
                .may(Rpc::GuardsPut)
                .then(|| folded("Add a guard for another scope…", form(guest, "", ""))),
            folded("Test a call…", dry_run_form(guest)),
        ])
    });
    guest.page("Guards", Refresh::Still, notice, body)
}

fn row(guest: &PageContext, guard: &admin::Guard) -> Result<Html, RpcError> {
    let config = guard.config.clone().unwrap_or_default();
    let text = to_toml(&config)?;
    Ok(all![
        tag("span").class("name").children(&guard.scope),
        facts([
            ("Version", config.version.into()),
            ("Updated by", (&guard.updated_by).into()),
            ("Updated at", time(guard.updated_at_ns)),
        ]),
        folded(
            format!("Show {}", guard.scope),
            code_block(&text, format!("Guard of {}", guard.scope))
        ),
        guest.may(Rpc::GuardsPut).then(|| folded(
            format!("Change {}…", guard.scope),
            form(guest, &guard.scope, &text)
        )),
    ])
}

/// Serializes a guard in the guard file format.
fn to_toml(config: &GuardConfig) -> Result<String, RpcError> {
    toml::to_string(config).map_err(|error| RpcError::new(Code::Internal, error.to_string()))
}

fn code_block(text: &str, label: impl AsRef<str>) -> Html {
    let file = tag("pre").attr("tabindex", "0").attr("aria-label", label);
    file.children(Html::lines(text))
}

/// Renders the form for a dry run.
fn dry_run_form(guest: &PageContext) -> Html {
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
                tag("span").children("Arguments (JSON)"),
                params.children("")
            ]),
            field("Estimated cost in USD (optional)", text("cost")),
            field("Model (optional)", text("model")),
            action_button("check").children("Check this call"),
        ],
    )
}

/// Renders the guard editor. The `version` in the text provides optimistic concurrency control:
/// saving fails if another user has changed the guard since.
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
                    "Guard file (TOML); omitted settings use their default values"
                ),
                area.children(Html::json_to_edit(file)),
            ]),
            reason("Justification", "justification"),
            tag("div").class("buttons").children(all![
                action_button("compare")
                    .bool_attr("formnovalidate", true)
                    .children("Preview changes"),
                action_button("put").class("bad").children("Save guard"),
            ]),
        ],
    )
}
