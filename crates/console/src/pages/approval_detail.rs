//! Shows one approval request with its arguments, and submits the approver's decision.
//!
//! An approval request belongs to a tool call that is waiting for a human decision. The approver
//! can approve the call, reject it, or edit its arguments and approve the edited call (the
//! successor). Deferring or escalating a request leaves it open.

use axum::extract::Path;
use axum::response::Response;
use decision::{hex, unhex};
use wire::admin::approval::{info_digest, masked_info_digest, restore_secrets};
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::admin::v1::ApprovalDecision;
use wire::proto::shackle::v1::Successor;
use wire::rpc::Rpc;
use wire::{Code, RpcError, ValidationError};

use crate::auth::PageContext;
use crate::form::{CsrfForm, QueryParams, query_param};
use crate::html::{Html, html, tag, url};
use crate::layout::{Notice, Refresh, incomplete_response};
use crate::pages::approvals::{is_open, reason_text, status, time_left};
use crate::params_view;
use crate::widgets::{
    button, code_editor, collapsible, dollars, field, form_section, hidden, labeled, link, paragraph,
    property_list, text_area, text_input, time,
};

/// The phrase that an approver must type to approve a call whose arguments are unavailable.
const WITHOUT_PARAMS_PHRASE: &str = "approve without reviewing";

pub async fn show(Path(id): Path<String>, query: QueryParams, ctx: PageContext) -> Response {
    let show_secrets = query_param(&query, "secrets") == "show";
    let body = body(&ctx, &id, "", show_secrets).await;
    ctx.page("Approval", Refresh::OnApprovalChange, None, body)
}

pub async fn decide(Path(id): Path<String>, ctx: PageContext, fields: CsrfForm) -> Response {
    let result = submit_decision(&ctx, &id, &fields).await;
    let notice = Notice::for_change(result, "Your decision was not recorded.");
    // Keep the edited arguments in the form, so that the approver can correct them after an error.
    let body = body(&ctx, &id, &fields.text("params"), false).await;
    ctx.page("Approval", Refresh::OnApprovalChange, Some(notice), body)
}

async fn submit_decision(ctx: &PageContext, id: &str, fields: &CsrfForm) -> Result<&'static str, RpcError> {
    let mut request = parse_decision(fields, id)?;
    ctx.require_recent_login()?;
    if let Some(successor) = &mut request.successor {
        // The signature covers the real parameters, so an edit needs the secret values.
        successor.params_json = restore_secrets(&fetch(ctx, id, true).await?, &successor.params_json)?.json;
    }
    let decision = request.decision();
    let approval_id = ctx.call(request).await?.approval_id;
    // The RPC also succeeds if another approver already made the same decision. In that case, this
    // user's decision and note were not recorded.
    if let Ok(current) = fetch(ctx, &approval_id, false).await
        && current.decided_by != ctx.user.name
    {
        let message = format!(
            "{} has already decided approval {}",
            current.decided_by, current.approval_id
        );
        return Err(RpcError::new(Code::RequestConflict, message));
    }
    Ok(match decision {
        ApprovalDecision::Approve => "Approved. The call will run once when the agent retries it.",
        ApprovalDecision::Reject => "Rejected. The call will not run.",
        ApprovalDecision::Modify => "Approved as edited. The original call will not run.",
        ApprovalDecision::Defer => "Deferred. The call is still waiting for a decision.",
        ApprovalDecision::Escalate => "Escalated. The call is still waiting for a decision.",
        ApprovalDecision::Unspecified => "No decision was made.",
    })
}

/// Builds the decision request from the form. It echoes the digest of what the page displayed, so
/// that the cluster rejects a decision that was made on an outdated page.
fn parse_decision(fields: &CsrfForm, id: &str) -> Result<admin::ApprovalsDecideRequest, RpcError> {
    let confirmation = fields.text("without_params").to_lowercase();
    let decision = match fields.text("decision").as_str() {
        "approve" => ApprovalDecision::Approve,
        "reject" => ApprovalDecision::Reject,
        "modify" => ApprovalDecision::Modify,
        "defer" => ApprovalDecision::Defer,
        "escalate" => ApprovalDecision::Escalate,
        _ => return Err(ValidationError::new("decision", "is required").into()),
    };
    if decision == ApprovalDecision::Approve
        && !confirmation.is_empty()
        && confirmation != WITHOUT_PARAMS_PHRASE
    {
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
        without_params: confirmation == WITHOUT_PARAMS_PHRASE,
    })
}

/// Fetches an approval request. Secret parameters are masked unless `show_secrets` is set, which
/// the audit log records.
async fn fetch(ctx: &PageContext, id: &str, show_secrets: bool) -> Result<admin::Approval, RpcError> {
    let request = admin::ApprovalsGetRequest {
        approval_id: id.to_owned(),
        show_secrets,
    };
    ctx.call(request).await?.approval.ok_or_else(incomplete_response)
}

/// Renders the approval request. `edited_params` is the text to put back into the editor after a
/// failed submission, or empty.
async fn body(
    ctx: &PageContext,
    id: &str,
    edited_params: &str,
    show_secrets: bool,
) -> Result<Html, RpcError> {
    let approval = fetch(ctx, id, show_secrets).await?;
    let open = is_open(&approval);
    // Recompute the digest, so that the form confirms exactly the values that this page displays.
    let digest = match show_secrets {
        true => info_digest(&approval),
        false => masked_info_digest(&approval),
    };
    if open && digest?.as_bytes() != approval.info_digest.as_slice() {
        let message = "the approval request that the node returned does not match its hash (info_digest); do not decide this request";
        return Err(RpcError::new(Code::Internal, message));
    }
    let approval = &approval;
    let announcement = format!("{}: {}", approval.tool_name, status(approval));
    let session_url = url("/console/sessions").segment(&approval.session_id);
    let tokens = (approval.estimated_tokens > 0).then_some(approval.estimated_tokens);
    // Signals are risks that were found in the call's arguments. Labels record what kind of data
    // the session has read, such as untrusted or private data.
    let findings = wire::admin::approval::describe_findings(approval);
    let properties = property_list()
        .row("Estimated cost", dollars(approval.estimate_nanos))
        .row("Model", &approval.model)
        .row("Tokens", tokens)
        .row("Approval reason", reason_text(&approval.reason))
        .row("Rule message", &approval.rule_message)
        .row("Meter exceeded", &approval.exceeded_meter)
        .row("Signals and labels", findings)
        .row("Remaining budget", remaining_budget(ctx, approval).await)
        .row("Requested by", &approval.requested_by)
        .row("Subagent", &approval.subagent)
        .row("Session", link(&session_url, &approval.session_id))
        .row("Calls in this session", session_calls(ctx, approval).await)
        .row("Requested at", time(approval.opened_at_ns));
    let may_decide = ctx.can_call(Rpc::ApprovalsDecide) && ctx.user.name != approval.requested_by;
    let read_only_note = "You can view this request, but you are not permitted to decide it.";
    Ok(html![
        paragraph("path", link(&url("/console/approvals"), "All approvals")),
        tag("h1").children(&approval.tool_name),
        tag("p")
            .class("summary")
            .attr("data-announce", &announcement)
            .children(html![
                format!(
                    "Request from {} ({}): ",
                    approval.agent_id, approval.organization_id
                ),
                tag("b").children(status(approval)),
                open.then(|| html![", ", time_left(approval.expires_at_ns), " left"]),
            ]),
        decision_summary(approval),
        properties,
        open.then(|| arguments_section(approval, show_secrets, may_decide)),
        open.then(|| match may_decide {
            true => decision_forms(ctx, approval, edited_params),
            false => paragraph("none", read_only_note),
        }),
    ])
}

fn decision_summary(approval: &admin::Approval) -> Option<Html> {
    (!approval.decided_by.is_empty()).then(|| {
        let note = (!approval.note.is_empty()).then(|| html![": ", tag("q").children(&approval.note)]);
        tag("p").children(html![
            "Decided by ",
            tag("b").children(&approval.decided_by),
            ", ",
            time(approval.decided_at_ns),
            note,
        ])
    })
}

/// Renders the organization's remaining budget before and after this call.
async fn remaining_budget(ctx: &PageContext, approval: &admin::Approval) -> Option<Html> {
    let request = admin::BudgetsGetRequest {
        scope: format!("org/{}", approval.organization_id),
    };
    // The value is omitted if the organization has no account or no limit.
    let remaining = ctx.call(request).await.ok()?.account?.available_nanos?;
    let after_call = dollars(remaining.saturating_sub(approval.estimate_nanos));
    is_open(approval).then(|| html![dollars(remaining), " (", after_call, " after this call)"])
}

/// Describes the calls that the session has made so far.
async fn session_calls(ctx: &PageContext, approval: &admin::Approval) -> Option<String> {
    let request = admin::SessionsGetRequest {
        session_id: approval.session_id.clone(),
    };
    let session = ctx.call(request).await.ok()?.session?;
    Some(match session.last_tool_name.as_str() {
        "" => session.total_calls.to_string(),
        tool => format!("{} (last tool: {tool})", session.total_calls),
    })
}

/// Renders the call's arguments, which the node has verified against their digest.
fn arguments_section(approval: &admin::Approval, show_secrets: bool, may_decide: bool) -> Html {
    let content = match approval.params_json.is_empty() {
        false => params_view::render(&approval.params_json),
        true => html![
            tag("p")
                .class("notice bad")
                .children("The parameters of this call cannot be shown because no reachable node has them."),
            tag("p").children(html![
                "SHA-256 digest of the parameters: ",
                tag("code").children(hex(&approval.params_hash))
            ]),
        ],
    };
    tag("section").attr("aria-label", "Parameters").children(html![
        tag("h2").children("Parameters"),
        secrets_notice(approval, show_secrets, may_decide),
        content
    ])
}

/// Lists the secret parameters, with a link that reveals them or masks them again. The agent chooses
/// which values are secret, so the page must warn the approver that some values are hidden.
fn secrets_notice(approval: &admin::Approval, show_secrets: bool, may_decide: bool) -> Option<Html> {
    let page = url("/console/approvals").segment(&approval.approval_id);
    let pointers = approval.secret_params.join(", ");
    let text = match show_secrets {
        true => format!("The agent marked these parameters as secret, and they are shown: {pointers}. "),
        false => {
            format!("The agent hid the values of these parameters by marking them as secret: {pointers}. ")
        }
    };
    let toggle = match (show_secrets, may_decide) {
        (true, _) => link(&page, "Mask the secret values"),
        (false, true) => html![
            link(&page.query("secrets", "show"), "Show the secret values"),
            " (this is recorded in the audit log).",
        ],
        (false, false) => html!["Only an approver can see them."],
    };
    (!pointers.is_empty()).then(|| tag("p").class("notice").children(html![text, toggle]))
}

/// Renders the form with the decision buttons, and the form for editing the call's arguments.
fn decision_forms(ctx: &PageContext, approval: &admin::Approval, edited_params: &str) -> Html {
    let action = url("/console/approvals").segment(&approval.approval_id);
    let digest = hidden("shown", hex(&approval.info_digest));
    let note = labeled(
        "Note (sent to the agent and recorded in the audit log)",
        text_area("note", 2).attr("maxlength", "1024").children(""),
    );
    let decision_button = |decision: &'static str, class, label: &'static str| {
        let button = tag("button").attr("name", "decision").attr("value", decision);
        button.class(class).children(label)
    };
    let has_params = !approval.params_json.is_empty();
    let confirmation = (!has_params).then(|| {
        let label = "To approve anyway, type: approve without reviewing";
        field(label, text_input("without_params"))
    });
    let buttons = tag("div").class("buttons").children(html![
        match has_params {
            true => decision_button("approve", "good", "Approve this call"),
            false => decision_button("approve", "bad", "Approve without reviewing"),
        },
        decision_button("reject", "bad", "Reject this call"),
        decision_button("defer", "", "Defer"),
        decision_button("escalate", "", "Escalate"),
    ]);
    let decision_fields = html![digest.clone(), note.clone(), confirmation, buttons];

    let params = match edited_params {
        "" => String::from_utf8_lossy(&approval.params_json),
        edited => edited.into(),
    };
    let editor = code_editor("params", 8, Html::editable(&params));
    let edit_fields = html![
        digest,
        hidden("decision", "modify"),
        labeled("Replacement parameters (JSON)", editor),
        note,
        button("good", "Approve the edited call"),
    ];
    let content = html![
        tag("h2").children("Decide"),
        ctx.form(&action, decision_fields),
        has_params.then(|| collapsible("Edit the parameters", ctx.form(&action, edit_fields))),
    ];
    form_section("Decide", content)
}
