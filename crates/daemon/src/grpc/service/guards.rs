//! The `Guards` service, which stores and tests the limits and policy rules that apply to sessions.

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
use wire::admin::dry_run::{self, CheckResult, Subject};
use wire::admin::{self, bundle};
use wire::agent::ParsedPreExec;
use wire::pagination::page;
use wire::proto::haltgate::admin::v1 as proto;
use wire::{Code, RpcError};

use crate::auth::admission::{Admission, RequestContext};
use crate::auth::rbac::{self, Target};
use crate::pipeline::evaluate;
use crate::state::ServerState;
use crate::state::cluster_access::log_index;

pub async fn put(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::GuardsPutRequest,
) -> Result<proto::GuardsPutResponse, RpcError> {
    let put = admin::put_guard(&message, ctx.principal())?;
    if !message.signature.is_empty() {
        let mut response = put_bundle(state, ctx, bundle::from_single_put(message)).await?;
        return Ok(proto::GuardsPutResponse {
            guard: response.guards.pop(),
            log_index: response.log_index,
            lint_warnings: response.lint_warnings,
        });
    }
    let scope = put.scope.clone();
    let (guard, position) = state.propose(ctx, put).await?;
    state.cluster.wait_applied(ctx, position.log_index).await;
    Ok(proto::GuardsPutResponse {
        guard: Some(admin::stored_guard(&scope, &guard)),
        log_index: position.log_index,
        lint_warnings: state
            .cluster
            .read_local(|view| lint_warnings(view, &scope, &guard))?,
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
    let (versions, position) = state.propose(ctx, bundle).await?;
    state.cluster.wait_applied(ctx, position.log_index).await;
    let mut response = proto::GuardsPutBundleResponse {
        log_index: position.log_index,
        ..Default::default()
    };
    for ((scope, guard), version) in guards.into_iter().zip(versions) {
        let warnings = state
            .cluster
            .read_local(|view| lint_warnings(view, &scope, &guard))?;
        response
            .lint_warnings
            .extend(warnings.iter().map(|warning| format!("{scope}: {warning}")));
        response
            .guards
            .push(admin::stored_guard(&scope, &Guard { version, ..guard }));
    }
    Ok(response)
}

pub async fn get(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::GuardsGetRequest,
) -> Result<proto::GuardsGetResponse, RpcError> {
    let scope = admin::guard_scope("scope", &message.scope)?;
    state.admission.check_role(ctx, rbac::guard_read_target(&scope))?;
    let (found, log_index) = state
        .cluster
        .read_at(ctx, |view, _| query::guard(view, &scope, message.effective))
        .await?;
    let (owner, guard) =
        found.ok_or_else(|| RpcError::new(Code::NotFound, format!("no guard is defined for {scope}")))?;
    Ok(proto::GuardsGetResponse {
        guard: Some(admin::stored_guard(&owner, &guard)),
        log_index,
    })
}

pub async fn list(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::GuardsListRequest,
) -> Result<proto::GuardsListResponse, RpcError> {
    let page = page(message.page_size, &message.page_token)?;
    let principal = ctx.principal();
    let (listed, log_index) = state
        .cluster
        .read_at(ctx, |view, _| query::guards(view, &principal, page))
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

/// Evaluates a call against the current state without recording anything.
pub async fn check(
    state: &Arc<ServerState>,
    ctx: &RequestContext,
    message: proto::GuardsCheckRequest,
) -> Result<proto::GuardsCheckResponse, RpcError> {
    let (subject, call) = dry_run::check(message)?;
    if let Subject::Agent { organization, .. } = &subject {
        state
            .admission
            .check_role(ctx, Target::Organization(organization))?;
    }
    let request = wire::agent::pre_exec(&call, ctx.principal())?;
    let checked = state
        .cluster
        .read(ctx, |view| {
            evaluate_check(&state.admission, view, ctx, &subject, &request)
        })
        .await?;
    Ok(dry_run::check_response(&checked?))
}

/// Decides the call on an overlay, which is a temporary copy of the state whose changes are
/// discarded. The outer error is a storage failure, and the inner error is a rejection of the
/// request.
fn evaluate_check(
    admission: &Admission,
    view: &StateView<'_>,
    ctx: &RequestContext,
    subject: &Subject,
    request: &ParsedPreExec<'_>,
) -> Result<Result<CheckResult, RpcError>, Fault> {
    let log_index = log_index(view);
    let mut overlay = Overlay::over(view);
    let id = match subject_session(&mut overlay, subject, log_index.saturating_add(1))? {
        Ok(id) => id,
        Err(failure) => return Ok(Err(failure)),
    };
    let Some(session) = overlay.session(&id)? else {
        return Ok(Err(Refusal::SessionNotFound.into()));
    };
    if !ctx.principal().may_access(&session.organization) {
        let resource = format!("session/{id}");
        return Ok(Err(admission.deny_as_not_found(
            ctx,
            &resource,
            Refusal::SessionNotFound,
        )));
    }
    let path = GuardPath::for_session(&overlay, &session)?;
    let call_number = session.highest_call.saturating_add(1);
    let mut call = PreExec {
        by: Principal::agent(&session.organization, &session.agent),
        session: id.clone(),
        call_number,
        nonce: evaluate::random_nonce(),
        ..request.call.clone()
    };
    call.rules = evaluate::evaluate_call(&overlay, &call, &request.rule_input, &mut Default::default())?;
    let now = overlay.cluster()?.unwrap_or_default().now;
    let rule_evaluation = RuleEvaluation::new(&overlay, &path, &session, &call, now)?;
    let outcome = evaluate::apply_speculatively(&mut overlay, log_index.saturating_add(2), call)?;
    let verdict_reply = match outcome.and_then(evaluate::expect_verdict) {
        Ok(verdict_reply) => verdict_reply,
        Err(failure) => return Ok(Err(failure)),
    };
    let reserved = overlay.hold(&id, call_number)?.map(|hold| hold.amount);
    let estimate = match &verdict_reply.approval_id {
        Some(approval) => overlay.approval(approval)?.map(|approval| approval.estimate),
        None => None,
    };
    Ok(Ok(CheckResult {
        reply: verdict_reply,
        hold: reserved.or(estimate).unwrap_or(NanoUsd::ZERO),
        guard_path: path,
        evaluation: rule_evaluation,
        log_index,
    }))
}

/// Returns the session in which the call is checked. If the request names an agent instead of a
/// session, this opens a temporary session in the overlay.
fn subject_session<R: Rows>(
    overlay: &mut Overlay<'_, R>,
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
        shared_session: false,
        software: None,
    };
    let registered = evaluate::apply_speculatively(overlay, index, register)?;
    Ok(registered.map(|registered| registered.session))
}
