//! Lists and edits guards in the TOML format of `haltgate guard put`, previews changes, and tests
//! calls with a dry run.
//!
//! A guard is a set of limits and policy rules. Its scope names the agents to which it applies,
//! such as `org/acme` for a whole organization.

use axum::response::Response;
use wire::agent::labels::describe_findings;
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::admin::v1::guards_check_request::Subject;
use wire::proto::shackle::v1::{GuardConfig, Verdict};
use wire::rpc::Rpc;
use wire::{Code, RpcError, ValidationError};

use crate::auth::PageContext;
use crate::form::{CsrfForm, QueryParams, query_param};
use crate::html::{Html, html, tag, url};
use crate::layout::{Notice, Refresh, incomplete_response};
use crate::pages::approvals::reason_text;
use crate::widgets::{
    action_button, code_block, code_editor, collapsible, dollars, field, form_section, labeled,
    next_page_link, property_list, reason_input, rows, text_input,
};

const PAGE_SIZE: u32 = 20;

pub async fn list(query: QueryParams, ctx: PageContext) -> Response {
    let after = query_param(&query, "after");
    page(&ctx, after, None, Html::default()).await
}

/// Handles all forms on the page. The `act` field identifies the pressed button: `check` runs a dry
/// run, `compare` previews the changes, and any other value saves the guard.
pub async fn submit(ctx: PageContext, fields: CsrfForm) -> Response {
    // After an error or a preview, show the form again with the submitted text.
    let draft_form = || {
        let scope = fields.text("scope");
        let form = editor_form(&ctx, &scope, &fields.text("config"));
        form_section(&format!("Unsaved draft: {scope}"), form)
    };
    let failed = |summary, failure| Some(Notice::failed(summary, &failure));
    let (notice, result_section) = match fields.text("act").as_str() {
        "check" => match dry_run(&ctx, &fields).await {
            Ok(verdict) => (None, verdict),
            Err(failure) => (failed("Could not check the call.", failure), Html::default()),
        },
        "compare" => match preview_changes(&ctx, &fields).await {
            Ok(changes) => (None, html![changes, draft_form()]),
            Err(failure) => (failed("Could not preview the changes.", failure), draft_form()),
        },
        _ => {
            let result = save_guard(&ctx, &fields).await;
            let draft = Html::from(result.is_err().then(draft_form));
            (
                Some(Notice::for_change(result, "Could not save the guard.")),
                draft,
            )
        }
    };
    page(&ctx, String::new(), notice, result_section).await
}

async fn save_guard(ctx: &PageContext, fields: &CsrfForm) -> Result<String, RpcError> {
    let scope = fields.text("scope");
    let request = admin::GuardsPutRequest {
        request_id: fields.request_id(),
        scope: scope.clone(),
        config: Some(parse_config(fields)?),
        justification: fields.text("justification"),
        signature: Vec::new(),
    };
    let mut message = format!("The guard for {scope} was saved. It applies to all new calls.");
    for warning in ctx.call(request).await?.lint_warnings {
        message += &format!(" Warning: {warning}.");
    }
    Ok(message)
}

fn parse_config(fields: &CsrfForm) -> Result<GuardConfig, RpcError> {
    let text = fields.text("config");
    if text.is_empty() {
        let reason = "is empty; specify at least one setting, or use `haltgate guard delete`";
        return Err(ValidationError::new("config", reason).into());
    }
    wire::guard_config::file::parse(&text)
        .map_err(|error| ValidationError::new("config", error.message()).into())
}

/// Lists the effective settings that saving the submitted guard would change.
async fn preview_changes(ctx: &PageContext, fields: &CsrfForm) -> Result<Html, RpcError> {
    let scope = fields.text("scope");
    let request = admin::GuardsPreviewRequest {
        scope: scope.clone(),
        config: Some(parse_config(fields)?),
        guards: Vec::new(),
    };
    let preview = ctx.call(request).await?;
    let change = |change: &admin::SettingChange| {
        html![
            tag("b").children(change.key()),
            format!(": {}", change.description()),
            (change.scope != scope).then(|| format!(" for {}", change.scope)),
            change.less_strict.then(|| tag("b").children(" (less strict)")),
        ]
    };
    let mut notes = Vec::from_iter(
        preview
            .lint_warnings
            .iter()
            .map(|warning| format!("Warning: {warning}.")),
    );
    if preview.truncated {
        notes.push("Too many guards inherit from this one to show all of their changes.".to_owned());
    }
    Ok(html![
        tag("h2").children(format!("Changes to {scope}")),
        rows(preview.changes.iter().map(change), "No changes."),
        (!notes.is_empty()).then(|| tag("p").children(notes.join(" "))),
    ])
}

/// Renders the verdict and the effective limits for a hypothetical call. The dry run changes no
/// state.
async fn dry_run(ctx: &PageContext, fields: &CsrfForm) -> Result<Html, RpcError> {
    // The `whose` field contains either an agent, such as `org/acme/agent/bot-1`, or a session ID.
    let (subject_id, cost) = (fields.text("whose"), fields.text("cost"));
    let subject = match subject_id.starts_with("org/") {
        true => Subject::Agent(subject_id),
        false => Subject::SessionId(subject_id),
    };
    let request = admin::GuardsCheckRequest {
        subject: Some(subject),
        tool_name: fields.text("tool"),
        model: fields.text("model"),
        params_json: fields.text("params").into_bytes(),
        estimated_cost_nanos: (!cost.is_empty()).then(|| fields.nanos("cost")).transpose()?,
        ..Default::default()
    };
    let response = ctx.call(request).await?;
    let verdict = match response.verdict() {
        Verdict::Allow => "Would be allowed",
        Verdict::Deny => "Would be denied",
        Verdict::Hitl => "Would require approval",
        Verdict::Unspecified => return Err(incomplete_response()),
    };
    let effective = to_toml(&response.effective.clone().unwrap_or_default())?;
    let findings = describe_findings(&response.signals, &response.labels);
    Ok(html![
        tag("h2").children(format!("{verdict}: {}", fields.text("tool"))),
        property_list()
            .row("Reason", reason_text(&response.reason))
            .row("Explanation for the agent", &response.explanation)
            .row("Matching rules", response.all_reasons.join(", "))
            .row("Signals and labels", findings)
            .row("Blocked by", &response.blocked_by_scope)
            .row("Hold amount", dollars(response.hold_nanos))
            .row("Guards", response.guards.join(", ")),
        collapsible("Effective guard", code_block(&effective, "Limits")),
    ])
}

async fn page(
    ctx: &PageContext,
    page_token: String,
    notice: Option<Notice>,
    result_section: Html,
) -> Response {
    let request = admin::GuardsListRequest {
        page_size: PAGE_SIZE,
        page_token,
    };
    let body = ctx.call(request).await.and_then(|response| {
        let guards: Result<Vec<Html>, RpcError> =
            response.guards.iter().map(|guard| row(ctx, guard)).collect();
        Ok(html![
            tag("h1").children("Guards"),
            result_section,
            rows(
                guards?,
                "No guards have been configured. The default guard applies everywhere."
            ),
            next_page_link(url("/console/guards"), &response.next_page_token),
            ctx.can_call(Rpc::GuardsPut)
                .then(|| collapsible("Add a guard for another scope…", editor_form(ctx, "", ""))),
            collapsible("Test a call…", dry_run_form(ctx)),
        ])
    });
    ctx.page("Guards", Refresh::Never, notice, body)
}

fn row(ctx: &PageContext, guard: &admin::Guard) -> Result<Html, RpcError> {
    let config = guard.config.clone().unwrap_or_default();
    let text = to_toml(&config)?;
    let scope = &guard.scope;
    let source = code_block(&text, &format!("Guard of {scope}"));
    Ok(html![
        tag("span").class("name").children(scope),
        property_list().row("Version", config.version),
        collapsible(format!("Show {scope}"), source),
        ctx.can_call(Rpc::GuardsPut)
            .then(|| collapsible(format!("Change {scope}…"), editor_form(ctx, scope, &text))),
    ])
}

/// Serializes a guard in the guard file format.
fn to_toml(config: &GuardConfig) -> Result<String, RpcError> {
    toml::to_string(config).map_err(|error| RpcError::new(Code::Internal, error.to_string()))
}

/// Renders the form for a dry run.
fn dry_run_form(ctx: &PageContext) -> Html {
    let subject = text_input("whose").attr("placeholder", "org/acme/agent/bot-1");
    let content = html![
        field("Agent or session", subject.required()),
        field("Tool", text_input("tool").required()),
        labeled("Parameters (JSON)", code_editor("params", 4, Html::default())),
        field("Estimated cost in USD (optional)", text_input("cost")),
        field("Model (optional)", text_input("model")),
        action_button("check").children("Check this call"),
    ];
    ctx.form(&url("/console/guards"), content)
}

/// Renders the guard editor. The `version` in the text provides optimistic concurrency control:
/// saving fails if another user has changed the guard since.
fn editor_form(ctx: &PageContext, scope: &str, guard_toml: &str) -> Html {
    let content = html![
        field("Scope", text_input("scope").attr("value", scope).required()),
        labeled(
            "Guard file (TOML); omitted settings are inherited",
            code_editor("config", 16, Html::editable(guard_toml))
        ),
        field("Justification", reason_input("justification")),
        tag("div").class("buttons").children(html![
            action_button("compare")
                .bool_attr("formnovalidate", true)
                .children("Preview changes"),
            action_button("put").class("bad").children("Save guard"),
        ]),
    ];
    ctx.form(&url("/console/guards"), content)
}
