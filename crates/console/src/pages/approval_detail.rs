//! One question: what would run, and what a person says to it.

use axum::extract::{Path, State};
use axum::response::Response;
use decision::{hex, unhex};
use gateway::{RequestMeta, RpcClient};
use wire::agent::labels::describe_findings;
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::admin::v1::ApprovalDecision;
use wire::proto::shackle::v1::Successor;
use wire::rpc::Rpc;
use wire::{Code, RpcError, ValidationError};

use crate::auth::PageContext;
use crate::form::CsrfForm;
use crate::html::{Address, Html, all, at, tag};
use crate::layout::{Notice, Refresh, button, dollars, facts, field, folded, missing, text, time};
use crate::pages::approvals::{is_open, status, time_left, why};
use crate::params_view;

/// What whoever approves a call has to type that nobody can show.
const UNSEEN: &str = "approve unseen";

pub async fn show(
    State(cluster): State<RpcClient>,
    Path(id): Path<String>,
    guest: PageContext,
    asked: RequestMeta,
) -> Response {
    page(&cluster, &guest, &asked, &id, None, "").await
}

pub async fn decide(
    State(cluster): State<RpcClient>,
    Path(id): Path<String>,
    guest: PageContext,
    asked: RequestMeta,
    posted: CsrfForm,
) -> Response {
    let decided = match order(&posted, &id) {
        Ok(order) => ruled(&cluster, &guest, &asked, order).await,
        Err(failure) => Err(failure),
    };
    let notice = decided.unwrap_or_else(|failure| Notice::not_done("Nothing was decided.", &failure));
    // Where nothing was, what was edited is still there to be mended.
    page(
        &cluster,
        &guest,
        &asked,
        &id,
        Some(notice),
        &posted.text("params"),
    )
    .await
}

async fn ruled(
    cluster: &RpcClient,
    guest: &PageContext,
    asked: &RequestMeta,
    order: admin::ApprovalsDecideRequest,
) -> Result<Notice, RpcError> {
    guest.require_recent_login()?;
    let decision = order.decision();
    let approval_id = cluster.ask(asked, order).await?.approval_id;
    // The RPC lets a ruling pass that somebody else gave before: it is theirs, with their note.
    let now = cluster
        .ask(asked, admin::ApprovalsGetRequest { approval_id })
        .await;
    if let Some(now) = now.ok().and_then(|answer| answer.approval)
        && now.decided_by != guest.name()
    {
        let why = format!(
            "{} has decided about approval {} already",
            now.decided_by, now.approval_id
        );
        return Err(RpcError::new(Code::RequestConflict, why));
    }
    let words = match decision {
        ApprovalDecision::Approve => "Approved. The call runs once, when its agent asks again.",
        ApprovalDecision::Reject => "Rejected. The call does not run.",
        ApprovalDecision::Modify => "Approved as edited. The call that was asked for does not run.",
        ApprovalDecision::Defer => "Put off. The call still waits, and nothing runs.",
        ApprovalDecision::Escalate => "Handed up. The call still waits, and nothing runs.",
        ApprovalDecision::Unspecified => "Nothing was decided.",
    };
    Ok(Notice::done(words))
}

/// Reads the order. What was shown is echoed as the form had it: whoever decides on a page that is out of date is told so.
fn order(posted: &CsrfForm, id: &str) -> Result<admin::ApprovalsDecideRequest, RpcError> {
    let typed = posted.text("without_params").to_lowercase();
    let decision = match posted.text("decision").as_str() {
        "approve" => ApprovalDecision::Approve,
        "reject" => ApprovalDecision::Reject,
        "modify" => ApprovalDecision::Modify,
        "defer" => ApprovalDecision::Defer,
        "escalate" => ApprovalDecision::Escalate,
        _ => return Err(ValidationError::new("decision", "is needed: nothing is decided by default").into()),
    };
    if decision == ApprovalDecision::Approve && !typed.is_empty() && typed != UNSEEN {
        let why = format!("type {UNSEEN:?} to approve what nobody can show you");
        return Err(RpcError::new(Code::FailedPrecondition, why));
    }
    Ok(admin::ApprovalsDecideRequest {
        request_id: posted.request_id(),
        approval_id: id.to_owned(),
        decision: decision.into(),
        info_digest: unhex(&posted.text("shown")).unwrap_or_default(),
        note: posted.text("note"),
        successor: (decision == ApprovalDecision::Modify).then(|| Successor {
            params_json: posted.text("params").into_bytes(),
            ..Successor::default()
        }),
        without_params: typed == UNSEEN,
    })
}

async fn page(
    cluster: &RpcClient,
    guest: &PageContext,
    asked: &RequestMeta,
    id: &str,
    notice: Option<Notice>,
    edited: &str,
) -> Response {
    let request = admin::ApprovalsGetRequest {
        approval_id: id.to_owned(),
    };
    let body = match cluster.ask(asked, request).await {
        Ok(answer) => match answer.approval {
            Some(approval) => body(cluster, guest, asked, &approval, edited).await,
            None => Err(missing()),
        },
        Err(failure) => Err(failure),
    };
    guest.page("Approval", Refresh::Told, notice, body)
}

async fn body(
    cluster: &RpcClient,
    guest: &PageContext,
    asked: &RequestMeta,
    approval: &admin::Approval,
    edited: &str,
) -> Result<Html, RpcError> {
    let open = is_open(approval);
    // What is echoed has to be of what is shown here, not of what the node says that it showed.
    if open && wire::admin::approval::info_digest(approval)?.as_bytes() != approval.info_digest.as_slice() {
        let why = "info_digest is not of what the node showed: do not decide on it";
        return Err(RpcError::new(Code::Internal, why));
    }
    let said = format!("{}: {}", approval.tool_name, status(approval).into_string());
    let session = tag("a").to(&at("/console/sessions").part(&approval.session_id));
    Ok(all![
        tag("p")
            .class("path")
            .children(tag("a").to(&at("/console/approvals")).children("All approvals")),
        tag("h1").children(&approval.tool_name),
        tag("p").class("sum").attr("data-said", &said).children(all![
            format!("{} of {} asks: ", approval.agent_id, approval.organization_id),
            tag("b").children(status(approval)),
            open.then(|| all![", ", time_left(approval.expires_at_ns), " left"]),
        ]),
        decided(approval),
        facts([
            ("May cost", dollars(approval.estimate_nanos)),
            ("Model", (&approval.model).into()),
            (
                "Tokens",
                (approval.estimated_tokens > 0)
                    .then(|| approval.estimated_tokens.to_string())
                    .into()
            ),
            ("Why a person is asked", why(&approval.reason)),
            ("Meter with too little left", (&approval.exceeded_meter).into()),
            (
                "What was noticed",
                describe_findings(&approval.signals, &approval.labels).into()
            ),
            ("Budget left", budget(cluster, asked, approval, open).await),
            ("Asked by", (&approval.requested_by).into()),
            ("Session", session.children(&approval.session_id)),
            ("Its calls so far", so_far(cluster, asked, approval).await),
            ("Asked at", time(approval.opened_at_ns)),
        ]),
        open.then(|| shown(approval)),
        match (open, may_decide(guest, approval)) {
            (true, true) => forms(guest, approval, edited),
            (true, false) => tag("p")
                .class("none")
                .children("You can look at this call, and not decide about it."),
            (false, _) => Html::default(),
        },
    ])
}

fn decided(approval: &admin::Approval) -> Option<Html> {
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

/// Of the organization: what it has, and what it would have left.
async fn budget(cluster: &RpcClient, asked: &RequestMeta, approval: &admin::Approval, open: bool) -> Html {
    let request = admin::BudgetsGetRequest {
        scope: format!("org/{}", approval.organization_id),
    };
    // Without an account, or a limit, there is nothing to say.
    let account = cluster
        .ask(asked, request)
        .await
        .ok()
        .and_then(|answer| answer.account);
    let Some(left) = account
        .filter(|_| open)
        .and_then(|account| account.available_nanos)
    else {
        return Html::default();
    };
    all![
        dollars(left),
        ", then ",
        dollars(left.saturating_sub(approval.estimate_nanos))
    ]
}

async fn so_far(cluster: &RpcClient, asked: &RequestMeta, approval: &admin::Approval) -> Html {
    let request = admin::SessionsGetRequest {
        session_id: approval.session_id.clone(),
    };
    let found = cluster.ask(asked, request).await.ok();
    let session = found.and_then(|answer| answer.session);
    let said = session.map(|session| match session.last_tool_name.as_str() {
        "" => session.total_calls.to_string(),
        tool => format!("{}, the last of {tool}", session.total_calls),
    });
    said.into()
}

/// What would run; checked against its digest by whoever answered, and again above.
fn shown(approval: &admin::Approval) -> Html {
    let inside = match approval.params_json.is_empty() {
        false => params_view::shown(&approval.params_json),
        true => all![
            tag("p").class("notice bad").children(
                "No node that answers has the arguments of this call: nobody can show you what would run."
            ),
            tag("p").children(all![
                "SHA-256 of them: ",
                tag("code").children(hex(&approval.params_hash))
            ]),
        ],
    };
    tag("section")
        .attr("aria-label", "Arguments")
        .children(all![tag("h2").children("Arguments"), inside])
}

fn may_decide(guest: &PageContext, approval: &admin::Approval) -> bool {
    guest.may(Rpc::ApprovalsDecide) && guest.name() != approval.requested_by
}

fn forms(guest: &PageContext, approval: &admin::Approval, edited: &str) -> Html {
    let to = at("/console/approvals").part(&approval.approval_id);
    let digest = || {
        let digest = hex(&approval.info_digest);
        tag("input")
            .attr("type", "hidden")
            .attr("name", "shown")
            .attr("value", digest)
            .void()
    };
    let note = || {
        let note = tag("textarea")
            .attr("name", "note")
            .attr("rows", "2")
            .attr("maxlength", "1024");
        tag("label").children(all![
            tag("span").children("Note (the agent reads it, the audit log keeps it)"),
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
    let seen = !approval.params_json.is_empty();
    let approve = match seen {
        true => rule("approve", "good", "Approve this call"),
        false => rule("approve", "bad", "Approve unseen"),
    };
    let typed = (!seen).then(|| field("To approve it all the same, type: approve unseen", text("without_params")));
    let decide = guest.form(
        &to,
        all![
            digest(),
            note(),
            typed,
            tag("div").class("buttons").children(all![
                approve,
                rule("reject", "bad", "Reject this call"),
                rule("defer", "", "Put off"),
                rule("escalate", "", "Hand up"),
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
        seen.then(|| edit(guest, &to, &params, digest(), note()))
    ])
}

fn edit(guest: &PageContext, to: &Address, params: &str, digest: Html, note: Html) -> Html {
    let area = tag("textarea")
        .attr("name", "params")
        .attr("rows", "8")
        .attr("spellcheck", "false")
        .class("code");
    let decision = tag("input")
        .attr("type", "hidden")
        .attr("name", "decision")
        .attr("value", "modify")
        .void();
    let form = guest.form(
        to,
        all![
            digest,
            decision,
            tag("label").children(all![
                tag("span").children("Arguments that may run instead, as JSON"),
                area.children(Html::json_to_edit(params)),
            ]),
            note,
            button("good", "Approve the edited call"),
        ],
    );
    folded("Edit the arguments", form)
}
