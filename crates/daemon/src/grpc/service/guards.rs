//! `Guards`: the limits that sessions run under.

use std::collections::BTreeMap;
use std::sync::Arc;

use decision::{NanoUsd, SessionId};
use machine::Overlay;
use machine::command::{PreExec, Principal, Register};
use machine::guard::evaluate::RuleEvaluation;
use machine::query;
use machine::row::{Fault, Read as _, Rows};
use machine::{Guard, GuardPath, Refusal, lint_warnings};
use store::StateView;
use wire::admin::dry_run::{self, Checked, Subject};
use wire::admin::{self, bundle};
use wire::agent::ParsedPreExec;
use wire::pagination::page;
use wire::proto::haltgate::admin::v1 as proto;
use wire::{Code, RpcError};

use crate::auth::admission::RequestContext;
use crate::auth::rbac::{self, Target};
use crate::pipeline::evaluate;
use crate::state::{ServerState, log_index};

pub async fn put(
    door: &Arc<ServerState>,
    ask: &RequestContext,
    message: proto::GuardsPutRequest,
) -> Result<proto::GuardsPutResponse, RpcError> {
    let put = admin::put_guard(&message, ask.principal())?;
    if !message.signature.is_empty() {
        let mut answer = put_bundle(door, ask, bundle::of_one(message)).await?;
        return Ok(proto::GuardsPutResponse {
            guard: answer.guards.pop(),
            log_index: answer.log_index,
            lint_warnings: answer.lint_warnings,
        });
    }
    let scope = put.scope.clone();
    let (guard, place) = door.propose(ask, put).await?;
    door.wait_applied(ask, place.log_index).await;
    Ok(proto::GuardsPutResponse {
        guard: Some(admin::stored_guard(&scope, &guard)),
        log_index: place.log_index,
        lint_warnings: door.read_local(|view| lint_warnings(view, &scope, &guard))?,
    })
}

pub async fn put_bundle(
    door: &Arc<ServerState>,
    ask: &RequestContext,
    message: proto::GuardsPutBundleRequest,
) -> Result<proto::GuardsPutBundleResponse, RpcError> {
    let bundle = bundle::put_bundle(&message, ask.principal())?;
    let guards = bundle.guards.clone();
    for (scope, _) in &guards {
        door.admission.permit(ask, rbac::of_guard_change(scope))?;
    }
    let (versions, place) = door.propose(ask, bundle).await?;
    door.wait_applied(ask, place.log_index).await;
    let mut answer = proto::GuardsPutBundleResponse {
        log_index: place.log_index,
        ..Default::default()
    };
    for ((scope, guard), version) in guards.into_iter().zip(versions) {
        let said = door.read_local(|view| lint_warnings(view, &scope, &guard))?;
        answer
            .lint_warnings
            .extend(said.iter().map(|words| format!("{scope}: {words}")));
        answer
            .guards
            .push(admin::stored_guard(&scope, &Guard { version, ..guard }));
    }
    Ok(answer)
}

pub async fn get(
    door: &Arc<ServerState>,
    ask: &RequestContext,
    message: proto::GuardsGetRequest,
) -> Result<proto::GuardsGetResponse, RpcError> {
    let scope = admin::guard_scope("scope", &message.scope)?;
    door.admission.permit(ask, rbac::of_guard(&scope))?;
    let (found, log_index) = door
        .read_at(ask, |view, _| query::guard(view, &scope, message.effective))
        .await?;
    let (of, guard) =
        found.ok_or_else(|| RpcError::new(Code::NotFound, format!("{scope} has no guard of its own")))?;
    Ok(proto::GuardsGetResponse {
        guard: Some(admin::stored_guard(&of, &guard)),
        log_index,
    })
}

pub async fn list(
    door: &Arc<ServerState>,
    ask: &RequestContext,
    message: proto::GuardsListRequest,
) -> Result<proto::GuardsListResponse, RpcError> {
    let page = page(message.page_size, &message.page_token)?;
    let by = ask.principal();
    let (listed, log_index) = door
        .read_at(ask, |view, _| query::guards(view, &by, page))
        .await?;
    Ok(proto::GuardsListResponse {
        guards: listed
            .items
            .iter()
            .map(|(scope, guard)| admin::stored_guard(scope, guard))
            .collect(),
        next_page_token: listed.next.map(|scope| scope.to_string()).unwrap_or_default(),
        log_index,
    })
}

/// Decides a call over what is current and keeps nothing of it.
pub async fn check(
    door: &Arc<ServerState>,
    ask: &RequestContext,
    message: proto::GuardsCheckRequest,
) -> Result<proto::GuardsCheckResponse, RpcError> {
    let (subject, call) = dry_run::check(message)?;
    if let Subject::Agent { organization, .. } = &subject {
        door.admission.permit(ask, Target::Organization(organization))?;
    }
    let question = wire::agent::pre_exec(&call, ask.principal())?;
    let checked = door
        .read(ask, |view| checked(door, view, ask, &subject, &question))
        .await?;
    Ok(dry_run::checked(&checked?))
}

fn checked(
    door: &ServerState,
    view: &StateView<'_>,
    ask: &RequestContext,
    subject: &Subject,
    question: &ParsedPreExec<'_>,
) -> Result<Result<Checked, RpcError>, Fault> {
    let log_index = log_index(view);
    let mut working = Overlay::over(view);
    let id = match session_of(&mut working, subject, log_index.saturating_add(1))? {
        Ok(id) => id,
        Err(failure) => return Ok(Err(failure)),
    };
    let Some(session) = working.session(&id)? else {
        return Ok(Err(Refusal::SessionNotFound.into()));
    };
    if !ask.principal().reaches(&session.organization) {
        let what = format!("session/{id}");
        return Ok(Err(door.admission.deny_as_not_found(
            ask,
            &what,
            Refusal::SessionNotFound,
        )));
    }
    let leash = GuardPath::of(&working, &session)?;
    let call_number = session.highest_call.saturating_add(1);
    let mut call = PreExec {
        by: Principal::agent(&session.organization, &session.agent),
        session: id.clone(),
        call_number,
        nonce: evaluate::random_nonce(),
        ..question.call.clone()
    };
    call.rules = evaluate::evaluate_call(&working, &call, &question.looked_at, &mut Default::default())?;
    let now = working.cluster()?.unwrap_or_default().now;
    let weighed = RuleEvaluation::of(&working, &leash, &session, &call, now)?;
    let judged = evaluate::apply_speculatively(&mut working, log_index.saturating_add(2), call)?;
    let answer = match judged.and_then(evaluate::verdict) {
        Ok(answer) => answer,
        Err(failure) => return Ok(Err(failure)),
    };
    let held = working.hold(&id, call_number)?.map(|hold| hold.amount);
    let asked = match &answer.approval_id {
        Some(approval) => working.approval(approval)?.map(|approval| approval.estimate),
        None => None,
    };
    Ok(Ok(Checked {
        answer,
        hold: held.or(asked).unwrap_or(NanoUsd::ZERO),
        leash,
        weighed,
        log_index,
    }))
}

/// The session that is meant: one there is, or one that the agent would open.
fn session_of<R: Rows>(
    working: &mut Overlay<'_, R>,
    subject: &Subject,
    index: u64,
) -> Result<Result<SessionId, RpcError>, Fault> {
    let (organization, agent, guard) = match subject {
        Subject::Session(id) => return Ok(Ok(id.clone())),
        Subject::Agent {
            organization,
            agent,
            guard,
        } => (organization, agent, guard),
    };
    let register = Register {
        by: Principal::agent(organization, agent),
        organization: organization.clone(),
        agent: agent.clone(),
        resume: None,
        request: None,
        metadata: BTreeMap::new(),
        guard: guard.clone(),
        session_key: None,
        shared_session: None,
        software: None,
    };
    let registered = evaluate::apply_speculatively(working, index, register)?;
    Ok(registered.map(|registered| registered.session))
}
