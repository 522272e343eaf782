//! Shows one approval request with its arguments, and submits the approver's decision.

use axum::extract::Path;
use axum::response::Response;
use decision::{hex, unhex};
use wire::agent::labels::describe_findings;
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::admin::v1::ApprovalDecision;
use wire::proto::shackle::v1::Successor;
use wire::rpc::Rpc;
use wire::{Code, RpcError, ValidationError};

use crate::auth::PageContext;
use crate::form::CsrfForm;
use crate::html::{Html, Url, all, tag, url};
use crate::layout::{
    Notice, Refresh, button, collapsible, dollars, field, hidden, incomplete_response, property_list, text,
    time,
};
use crate::pages::approvals::{is_open, reason_text, status, time_left};
use crate::params_view;

/// The phrase that an approver must type to approve a call whose arguments are unavailable.
const WITHOUT_PARAMS_PHRASE: &str = "approve without reviewing";

pub async fn show(Path(id): Path<String>, ctx: PageContext) -> Response {
    page(&ctx, &id, None, "").await
}

pub async fn decide(Path(id): Path<String>, ctx: PageContext, fields: CsrfForm) -> Response {
    let decided = match parse_decision(&fields, &id) {
        Ok(request) => submit_decision(&ctx, request).await,
        Err(failure) => Err(failure),
    };
    let notice =
        decided.unwrap_or_else(|failure| Notice::change_failed("Your decision was not recorded.", &failure));
    // Keep the edited arguments in the form, so that the approver can correct them after an error.
    page(&ctx, &id, Some(notice), &fields.text("params")).await
}

async fn submit_decision(
    ctx: &PageContext,
    request: admin::ApprovalsDecideRequest,
) -> Result<Notice, RpcError> {
    ctx.require_recent_login()?;
    let decision = request.decision();
    let approval_id = ctx.call(request).await?.approval_id;
    // The RPC also succeeds if another approver already made the same decision. In that case, this
    // user's decision and note were not recorded.
    let current = ctx.call(admin::ApprovalsGetRequest { approval_id }).await;
    if let Some(current) = current.ok().and_then(|response| response.approval)
        && current.decided_by != ctx.name()
    {
        let message = format!(
            "{} has already decided approval {}",
            current.decided_by, current.approval_id
        );
        return Err(RpcError::new(Code::RequestConflict, message));
    }
    let message = match decision {
        ApprovalDecision::Approve => "Approved. The call will run once when the agent retries it.",
        ApprovalDecision::Reject => "Rejected. The call will not run.",
        ApprovalDecision::Modify => "Approved as edited. The original call will not run.",
        ApprovalDecision::Defer => "Deferred. The call is still waiting for a decision.",
        ApprovalDecision::Escalate => "Escalated. The call is still waiting for a decision.",
        ApprovalDecision::Unspecified => "No decision was made.",
    };
    Ok(Notice::success(message))
}

/// Builds the decision request from the form. It echoes the digest of what the page displayed, so
/// that the cluster rejects a decision that was made on an outdated page.
fn parse_decision(fields: &CsrfForm, id: &str) -> Result<admin::ApprovalsDecideRequest, RpcError> {
    let typed = fields.text("without_params").to_lowercase();
    let decision = match fields.text("decision").as_str() {
        "approve" => ApprovalDecision::Approve,
        "reject" => ApprovalDecision::Reject,
        "modify" => ApprovalDecision::Modify,
        "defer" => ApprovalDecision::Defer,
        "escalate" => ApprovalDecision::Escalate,
        _ => return Err(ValidationError::new("decision", "is required").into()),
    };
    if decision == ApprovalDecision::Approve && !typed.is_empty() && typed != WITHOUT_PARAMS_PHRASE {
        let message =
            format!("type {WITHOUT_PARAMS_PHRASE:?} to approve a call whose parameters are unavailable");
        return Err(RpcError::new(Code::FailedPrecondition, message));
    }
    Ok(admin::ApprovalsDecideRequest {
        request_id: fields.request_id(),
        approval_id: id.to_owned(),
        decision: decision.into(),
        info_digest: unhex(&fields.text("shown")).unwrap_or_default(),
        note: fields.text("note"),
        successor: (decision == ApprovalDecision::Modify).then(|| Successor {
            params_json: fields.text("params").into_bytes(),
            ..Successor::default()
        }),
        without_params: typed == WITHOUT_PARAMS_PHRASE,
    })
}

async fn page(ctx: &PageContext, id: &str, notice: Option<Notice>, edited: &str) -> Response {
    let request = admin::ApprovalsGetRequest {
        approval_id: id.to_owned(),
    };
    let body = match ctx.call(request).await {
        Ok(response) => match response.approval {
            Some(approval) => body(ctx, &approval, edited).await,
            None => Err(incomplete_response()),
        },
        Err(failure) => Err(failure),
    };
    ctx.page("Approval", Refresh::OnApprovalChange, notice, body)
}

async fn body(ctx: &PageContext, approval: &admin::Approval, edited: &str) -> Result<Html, RpcError> {
    let open = is_open(approval);
    // Recompute the digest, so that the form confirms exactly the values that this page displays.
    if open && wire::admin::approval::info_digest(approval)?.as_bytes() != approval.info_digest.as_slice() {
        let message = "info_digest does not match the approval request that the node returned; do not decide this request";
        return Err(RpcError::new(Code::Internal, message));
    }
    let announcement = format!("{}: {}", approval.tool_name, status(approval).into_string());
    let session = tag("a").to(&url("/console/sessions").segment(&approval.session_id));
    Ok(all![
        tag("p")
            .class("path")
            .children(tag("a").to(&url("/console/approvals")).children("All approvals")),
        tag("h1").children(&approval.tool_name),
        tag("p")
            .class("summary")
            .attr("data-announce", &announcement)
            .children(all![
                format!(
                    "Request from {} ({}): ",
                    approval.agent_id, approval.organization_id
                ),
                tag("b").children(status(approval)),
                open.then(|| all![", ", time_left(approval.expires_at_ns), " left"]),
            ]),
        decision_summary(approval),
        property_list([
            ("Estimated cost", dollars(approval.estimate_nanos)),
            ("Model", (&approval.model).into()),
            (
                "Tokens",
                (approval.estimated_tokens > 0)
                    .then(|| approval.estimated_tokens.to_string())
                    .into()
            ),
            ("Approval reason", reason_text(&approval.reason)),
            ("Meter exceeded", (&approval.exceeded_meter).into()),
            (
                "Signals and labels",
                describe_findings(&approval.signals, &approval.labels).into()
            ),
            ("Remaining budget", budget(ctx, approval, open).await),
            ("Requested by", (&approval.requested_by).into()),
            ("Session", session.children(&approval.session_id)),
            ("Calls in this session", session_calls(ctx, approval).await),
            ("Requested at", time(approval.opened_at_ns)),
        ]),
        open.then(|| arguments_section(approval)),
        match (open, may_decide(ctx, approval)) {
            (true, true) => forms(ctx, approval, edited),
            (true, false) => tag("p")
                .class("none")
                .children("You can view this request, but you are not permitted to decide it."),
            (false, _) => Html::default(),
        },
    ])
}

fn decision_summary(approval: &admin::Approval) -> Option<Html> {
    (!approval.decided_by.is_empty()).then(|| {
        let note = (!approval.note.is_empty()).then(|| all![": ", tag("q").children(&approval.note)]);
        tag("p").children(all![
            "Decided by ",
            tag("b").children(&approval.decided_by),
            ", ",
            time(approval.decided_at_ns),
            note,
        ])
    })
}

/// Renders the organization's remaining budget before and after this call.
async fn budget(ctx: &PageContext, approval: &admin::Approval, open: bool) -> Html {
    let request = admin::BudgetsGetRequest {
        scope: format!("org/{}", approval.organization_id),
    };
    // The value is omitted if the organization has no account or no limit.
    let account = ctx.call(request).await.ok().and_then(|response| response.account);
    let Some(remaining) = account
        .filter(|_| open)
        .and_then(|account| account.available_nanos)
    else {
        return Html::default();
    };
    all![
        dollars(remaining),
        " (",
        dollars(remaining.saturating_sub(approval.estimate_nanos)),
        " after this call)"
    ]
}

async fn session_calls(ctx: &PageContext, approval: &admin::Approval) -> Html {
    let request = admin::SessionsGetRequest {
        session_id: approval.session_id.clone(),
    };
    let found = ctx.call(request).await.ok();
    let session = found.and_then(|response| response.session);
    let summary = session.map(|session| match session.last_tool_name.as_str() {
        "" => session.total_calls.to_string(),
        tool => format!("{} (last tool: {tool})", session.total_calls),
    });
    summary.into()
}

/// Renders the call's arguments, which the node has verified against their digest.
fn arguments_section(approval: &admin::Approval) -> Html {
    let content = match approval.params_json.is_empty() {
        false => params_view::render(&approval.params_json),
        true => all![
            tag("p")
                .class("notice bad")
                .children("The parameters of this call cannot be shown because no reachable node has them."),
            tag("p").children(all![
                "SHA-256 digest of the parameters: ",
                tag("code").children(hex(&approval.params_hash))
            ]),
        ],
    };
    tag("section")
        .attr("aria-label", "Parameters")
        .children(all![tag("h2").children("Parameters"), content])
}

fn may_decide(ctx: &PageContext, approval: &admin::Approval) -> bool {
    ctx.can_call(Rpc::ApprovalsDecide) && ctx.name() != approval.requested_by
}

fn forms(ctx: &PageContext, approval: &admin::Approval, edited: &str) -> Html {
    let to = url("/console/approvals").segment(&approval.approval_id);
    let digest = || hidden("shown", hex(&approval.info_digest));
    let note = || {
        let note = tag("textarea")
            .attr("name", "note")
            .attr("rows", "2")
            .attr("maxlength", "1024");
        tag("label").children(all![
            tag("span").children("Note (sent to the agent and recorded in the audit log)"),
            note.children("")
        ])
    };
    let rule = |decision: &'static str, class, label: &'static str| {
        let button = tag("button")
            .attr("name", "decision")
            .attr("value", decision)
            .class(class);
        button.children(label)
    };
    let has_params = !approval.params_json.is_empty();
    let approve = match has_params {
        true => rule("approve", "good", "Approve this call"),
        false => rule("approve", "bad", "Approve without reviewing"),
    };
    let typed = (!has_params).then(|| {
        field(
            "To approve anyway, type: approve without reviewing",
            text("without_params"),
        )
    });
    let decide = ctx.form(
        &to,
        all![
            digest(),
            note(),
            typed,
            tag("div").class("buttons").children(all![
                approve,
                rule("reject", "bad", "Reject this call"),
                rule("defer", "", "Defer"),
                rule("escalate", "", "Escalate"),
            ]),
        ],
    );
    let params = match edited {
        "" => String::from_utf8_lossy(&approval.params_json),
        edited => edited.into(),
    };
    let section = tag("section").class("decide").attr("aria-label", "Decide");
    section.children(all![
        tag("h2").children("Decide"),
        decide,
        has_params.then(|| edit_form(ctx, &to, &params, digest(), note()))
    ])
}

fn edit_form(ctx: &PageContext, to: &Url, params: &str, digest: Html, note: Html) -> Html {
    let area = tag("textarea")
        .attr("name", "params")
        .attr("rows", "8")
        .attr("spellcheck", "false")
        .class("code");
    let form = ctx.form(
        to,
        all![
            digest,
            hidden("decision", "modify"),
            tag("label").children(all![
                tag("span").children("Replacement parameters (JSON)"),
                area.children(Html::json_to_edit(params)),
            ]),
            note,
            button("good", "Approve the edited call"),
        ],
    );
    collapsible("Edit the parameters", form)
}
