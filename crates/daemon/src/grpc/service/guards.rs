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
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::GuardsPutRequest,
) -> Result<proto::GuardsPutResponse, RpcError> {
    let put = admin::put_guard(&message, ctx.principal())?;
    if !message.signature.is_empty() {
        let mut answer = put_bundle(state, ctx, bundle::of_one(message)).await?;
        return Ok(proto::GuardsPutResponse {
            guard: answer.guards.pop(),
            log_index: answer.log_index,
            lint_warnings: answer.lint_warnings,
        });
    }
    let scope = put.scope.clone();
    let (guard, place) = state.propose(ctx, put).await?;
    state.wait_applied(ctx, place.log_index).await;
    Ok(proto::GuardsPutResponse {
        guard: Some(admin::stored_guard(&scope, &guard)),
        log_index: place.log_index,
        lint_warnings: state.read_local(|view| lint_warnings(view, &scope, &guard))?,
    })
}

pub async fn put_bundle(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::GuardsPutBundleRequest,
) -> Result<proto::GuardsPutBundleResponse, RpcError> {
    let bundle = bundle::put_bundle(&message, ctx.principal())?;
    let guards = bundle.guards.clone();
    for (scope, _) in &guards {
        state.admission.check_role(ctx, rbac::guard_write_target(scope))?;
    }
    let (versions, place) = state.propose(ctx, bundle).await?;
    state.wait_applied(ctx, place.log_index).await;
    let mut answer = proto::GuardsPutBundleResponse {
        log_index: place.log_index,
        ..Default::default()
    };
    for ((scope, guard), version) in guards.into_iter().zip(versions) {
        let said = state.read_local(|view| lint_warnings(view, &scope, &guard))?;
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
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::GuardsGetRequest,
) -> Result<proto::GuardsGetResponse, RpcError> {
    let scope = admin::guard_scope("scope", &message.scope)?;
    state.admission.check_role(ctx, rbac::guard_read_target(&scope))?;
    let (found, log_index) = state
        .read_at(ctx, |view, _| query::guard(view, &scope, message.effective))
        .await?;
    let (of, guard) =
        found.ok_or_else(|| RpcError::new(Code::NotFound, format!("{scope} has no guard of its own")))?;
    Ok(proto::GuardsGetResponse {
        guard: Some(admin::stored_guard(&of, &guard)),
        log_index,
    })
}

pub async fn list(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::GuardsListRequest,
) -> Result<proto::GuardsListResponse, RpcError> {
    let page = page(message.page_size, &message.page_token)?;
    let by = ctx.principal();
    let (listed, log_index) = state
        .read_at(ctx, |view, _| query::guards(view, &by, page))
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
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::GuardsCheckRequest,
) -> Result<proto::GuardsCheckResponse, RpcError> {
    let (subject, call) = dry_run::check(message)?;
    if let Subject::Agent { organization, .. } = &subject {
        state.admission.check_role(ctx, Target::Organization(organization))?;
    }
    let question = wire::agent::pre_exec(&call, ctx.principal())?;
    let checked = state
        .read(ctx, |view| checked(state, view, ctx, &subject, &question))
        .await?;
    Ok(dry_run::checked(&checked?))
}

fn checked(
    state: &ServerState,
    view: &StateView<'_>,
    ctx: &RequestContext,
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
    if !ctx.principal().reaches(&session.organization) {
        let what = format!("session/{id}");
        return Ok(Err(state.admission.deny_as_not_found(
            ctx,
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
    let answer = match judged.and_then(evaluate::expect_verdict) {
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
