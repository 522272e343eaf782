//! The life cycle of approvals (section 15 of the specification).
//!
//! A HITL (human in the loop) verdict opens an approval request, and the call is then pending.
//! `op::decide_approval` records the approver's decision. A granted approval allows one call to run
//! once. If the approver edited the parameters, it allows the edited call, which is called the
//! successor, instead of the original.
//!
//! An approval is bound to the name in a subagent's `NAME#INSTANCE`, because two subagents can have
//! different tools with the same name. It ignores the instance, because a new one usually retries
//! the call. It is also bound to the call's tags, on which prices and rules can depend, through a
//! digest that keeps log entries small.

use haltgate_audit::facts::{Map as _, Receipt};
use haltgate_audit::{Entry, Kind};
use haltgate_decision::{ApprovalId, Digest, Reason};

use crate::active_halts::ActiveHalts;
use crate::apply_context::ApplyContext;
use crate::command::PreExec;
use crate::event::Event;
use crate::guard::applicable_guards::GuardPath;
use crate::guard::evaluate::RuleEvaluation;
use crate::guard::levels;
use crate::row::answer::OFFER_RETENTION;
use crate::row::approval::Metering;
use crate::row::level::required_role;
use crate::row::{
    Approval, ApprovalStatus, Call, Fault, Key, PauseScope, PendingAction, PendingCall, Phase, Record,
    SESSION_RETENTION, Session, SessionStatus, Timer,
};
use crate::step::budget_check::BudgetCheck;
use crate::step::call_retention::close_call;
use crate::step::dedup::mark_nonce_used;
use crate::step::pending_actions;

/// Opens an approval for a call that got HITL, and pauses the session if its guard requires that.
/// Returns `None` only if the generated ID is invalid, which does not happen in practice.
pub(crate) fn open(
    ctx: &mut ApplyContext<'_>,
    session: &mut Record<Session>,
    call: &PreExec,
    path: &GuardPath,
    balances: &BudgetCheck<'_>,
    reason: &Reason,
    evaluation: &RuleEvaluation,
) -> Option<ApprovalId> {
    let (guard, risk) = (path.effective(), evaluation.risk);
    let id = ApprovalId::parse(&ctx.generate_id("apr_")).ok()?;
    let mut approval = Approval {
        session: call.session.clone(),
        organization: session.organization.clone(),
        agent: session.agent.clone(),
        requested_by: call.by.name_for(session.attribution()),
        call_number: call.call_number,
        tool: call.tool.clone(),
        digest: call.digest,
        nonce: call.nonce,
        estimate: balances.demand.cost,
        reason: reason.clone(),
        policy_digest: path.digest(),
        opened_at: ctx.now(),
        expires_at: ctx.now().plus(levels::approval_ttl(path, risk.level)),
        // This is a placeholder. The digest covers the other fields, so it is computed below.
        info_digest: Digest::sha256(&[]),
        status: ApprovalStatus::Pending,
        decided: None,
        successor: None,
        calls_before: session.total_calls,
        subagent: call.subagent_name().map(str::to_owned),
        tags: call.tags,
        offer: None,
        attribution: session.attribution_of(Some(call)).to_text(),
        // INVARIANT: the level's requirements apply even if the request has another reason.
        ballot: levels::ballot(path, risk.level, risk.points),
        proposal: call
            .proposal
            .as_ref()
            .map(|proposal| Box::new(evaluation.sources.review(path, proposal))),
        findings: evaluation.approver_findings(path, reason).if_any(),
        metering: Box::new(Metering {
            model: call.model.clone().unwrap_or_default(),
            tokens: balances.tokens(),
            exceeded_budget: balances.exceeded_budget(),
        }),
    };
    if matches!(reason, Reason::Policy(_))
        && approval.requirements().is_empty()
        && call.proposal.is_none()
        && approval.metering.exceeded_budget.is_none()
    {
        approval.offer.clone_from(&evaluation.offer);
    }
    approval.info_digest = Digest::sha256(&approval.review_bytes(&id));
    if guard.pause_scope == PauseScope::Session {
        session.status = SessionStatus::Paused;
    }
    session.waiting.push(PendingCall {
        call_number: call.call_number,
        approval_id: id.clone(),
    });
    ctx.schedule(approval.expires_at, Timer::ApprovalExpiry(id.clone()));
    ctx.put_key(Key::ApprovalIndex(approval.organization.clone(), id.clone()));
    save(ctx, Record::new(id.clone(), approval));
    Some(id)
}

/// Saves an approval and notifies the streams that watch it.
pub(crate) fn save(ctx: &mut ApplyContext<'_>, approval: Record<Approval>) {
    ctx.emit(Event::Approval {
        session: approval.session.clone(),
        id: approval.id.clone(),
    });
    ctx.save(approval);
}

/// Gives an approval a final status, and replaces its expiry timer with one for its removal.
pub(crate) fn finish(
    ctx: &mut ApplyContext<'_>,
    mut approval: Record<Approval>,
    status: ApprovalStatus,
) -> Result<(), Fault> {
    let id = approval.id.clone();
    if approval.has_unused_approval() {
        pending_actions::forget(ctx, &PendingAction::Approval(id.clone()))?;
    }
    ctx.cancel(approval.expires_at, Timer::ApprovalExpiry(id.clone()));
    let retention = approval
        .offer
        .as_ref()
        .map_or(SESSION_RETENTION, |_| OFFER_RETENTION);
    ctx.schedule(ctx.now().plus(retention), Timer::ApprovalRemoval(id));
    approval.status = status;
    save(ctx, approval);
    Ok(())
}

/// Removes a call from the session's pending calls, and resumes the session unless something else
/// pauses it. The session's idle timer restarts, because waiting for approval does not count as
/// idle time.
fn stop_waiting(ctx: &ApplyContext<'_>, session: &mut Session, call_number: u64) {
    session
        .waiting
        .retain(|waiting| waiting.call_number != call_number);
    if session.waiting.is_empty() {
        session.last_activity = session.last_activity.max(ctx.now());
        if session.status == SessionStatus::Paused && session.pause.is_none() {
            session.status = SessionStatus::Active;
        }
    }
}

/// Cancels a pending call permanently. Marks its nonce as used, and also that of the successor if
/// there is one, so that neither call can be allowed later.
pub(crate) fn cancel_call(
    ctx: &mut ApplyContext<'_>,
    session: &mut Session,
    approval: &Approval,
) -> Result<(), Fault> {
    let (id, number) = (&approval.session, approval.call_number);
    stop_waiting(ctx, session, number);
    mark_nonce_used(ctx, id, approval.nonce)?;
    if let Some(successor) = &approval.successor {
        mark_nonce_used(ctx, id, successor.nonce)?;
    }
    let call = ctx.find::<Call>(&(id.clone(), number))?;
    if let Some(mut call) = call.filter(|call| call.phase == Phase::AwaitingApproval) {
        call.phase = Phase::Cancelled;
        close_call(ctx, session, call)?;
    }
    Ok(())
}

/// Uses up an approval for an allowed call. That call can have another number than the original, if
/// it is the successor or a repetition of the original. The original is then canceled.
pub(crate) fn consume(
    ctx: &mut ApplyContext<'_>,
    session: &mut Session,
    call: &PreExec,
    approval: Record<Approval>,
) -> Result<(), Fault> {
    if approval.call_number == call.call_number {
        stop_waiting(ctx, session, call.call_number);
    } else {
        cancel_call(ctx, session, &approval)?;
    }
    finish(ctx, approval, ApprovalStatus::Consumed)
}

/// Returns the undecided approval requests that the kill switch's pause mode caused, once that
/// pause has been released. The result is empty while a pause or halt still applies to the session.
pub(crate) fn from_released_pause(
    ctx: &ApplyContext<'_>,
    session: &Record<Session>,
) -> Result<Vec<Record<Approval>>, Fault> {
    let mut obsolete = Vec::new();
    for waiting in &session.waiting {
        let approval = ctx.require::<Approval>(&waiting.approval_id)?;
        if approval.is_waiting_on_pause() {
            obsolete.push(approval);
        }
    }
    if !obsolete.is_empty()
        && ActiveHalts::load(&*ctx.rows, session, Some(&session.id))?
            .blocking_scope()
            .is_some()
    {
        obsolete.clear();
    }
    Ok(obsolete)
}

/// Withdraws approvals from a released pause, so that their calls are evaluated again.
pub(crate) fn withdraw(
    ctx: &mut ApplyContext<'_>,
    session: &mut Record<Session>,
    obsolete: Vec<Record<Approval>>,
) -> Result<(), Fault> {
    for approval in obsolete {
        make_retryable(ctx, session, &approval)?;
        finish(ctx, approval, ApprovalStatus::Cancelled)?;
    }
    ctx.save(session.clone());
    Ok(())
}

/// Turns a pending call into a transient denial. Its nonce stays unused, so the same request can be
/// evaluated again.
fn make_retryable(
    ctx: &mut ApplyContext<'_>,
    session: &mut Session,
    approval: &Approval,
) -> Result<(), Fault> {
    stop_waiting(ctx, session, approval.call_number);
    let mut call = ctx.require::<Call>(&(approval.session.clone(), approval.call_number))?;
    call.phase = Phase::DeniedRetryable;
    close_call(ctx, session, call)?;
    Ok(())
}

/// Cancels all pending calls of a session, when it is resumed by an operator or ends.
pub(crate) fn cancel_all(ctx: &mut ApplyContext<'_>, session: &mut Session) -> Result<(), Fault> {
    for waiting in session.waiting.clone() {
        let approval = ctx.require::<Approval>(&waiting.approval_id)?;
        cancel_call(ctx, session, &approval)?;
        finish(ctx, approval, ApprovalStatus::Cancelled)?;
    }
    Ok(())
}

/// Expires an approval and records that in the audit log.
pub(crate) fn expire(ctx: &mut ApplyContext<'_>, id: &ApprovalId) -> Result<(), Fault> {
    let found = ctx.find::<Approval>(id)?;
    let Some(approval) = found.filter(|approval| !approval.status.is_final()) else {
        return Ok(());
    };
    let mut session = ctx.require::<Session>(&approval.session)?;
    // If only the kill switch's pause mode required the approval, the call may run once the pause
    // is released, so it must remain retryable.
    if approval.is_waiting_on_pause() {
        make_retryable(ctx, &mut session, &approval)?;
    } else {
        cancel_call(ctx, &mut session, &approval)?;
    }
    ctx.record(entry(ctx, Kind::ApprovalExpired, &approval));
    ctx.save(session);
    finish(ctx, approval, ApprovalStatus::Expired)
}

/// Cancels an approval whose approver has been revoked, and records that in the audit log.
pub(crate) fn cancel_after_revocation(ctx: &mut ApplyContext<'_>, id: &ApprovalId) -> Result<(), Fault> {
    cancel(ctx, id, "its approver was revoked")
}

/// Cancels an approval that no longer satisfies the guards, and records that in the audit log.
pub(crate) fn cancel_void(ctx: &mut ApplyContext<'_>, id: &ApprovalId) -> Result<(), Fault> {
    cancel(ctx, id, "its guard or its level changed")
}

/// Cancels an approval and its call, and records the reason in the audit log.
pub(crate) fn cancel(ctx: &mut ApplyContext<'_>, id: &ApprovalId, reason: &str) -> Result<(), Fault> {
    let approval = ctx.require::<Approval>(id)?;
    let mut session = ctx.require::<Session>(&approval.session)?;
    cancel_call(ctx, &mut session, &approval)?;
    ctx.record_after(Entry {
        reason: reason.to_owned(),
        ..entry(ctx, Kind::ApprovalExpired, &approval)
    });
    ctx.save(session);
    finish(ctx, approval, ApprovalStatus::Cancelled)
}

/// Deletes a finished approval at the end of its retention period.
pub(crate) fn remove(ctx: &mut ApplyContext<'_>, id: ApprovalId) -> Result<(), Fault> {
    if let Some(approval) = ctx.find::<Approval>(&id)? {
        ctx.delete_key(Key::ApprovalIndex(approval.organization.clone(), id.clone()));
        ctx.remove::<Approval>(&id);
    }
    Ok(())
}

/// Returns an audit entry for an approval.
pub(crate) fn entry(ctx: &ApplyContext<'_>, kind: Kind, approval: &Record<Approval>) -> Entry {
    let digest = approval.digest.map(|digest| digest.as_bytes().to_vec());
    let receipt = Receipt {
        opened_at: approval.opened_at,
        waited_ms: ctx.now().since(approval.opened_at).millis_rounded_up(),
        required_role: required_role(approval.requirements()),
        level: approval.ballot.as_ref().map_or(0, |ballot| ballot.level),
        votes: approval.votes().to_vec(),
        shown: summary(approval),
    };
    Entry {
        session_id: approval.session.as_str().to_owned(),
        agent_id: approval.agent.as_str().to_owned(),
        attribution: approval.attribution.clone(),
        organization_id: approval.organization.as_str().to_owned(),
        call_number: approval.call_number,
        tool_name: approval.tool.as_str().to_owned(),
        tool_params_hash: digest.unwrap_or_default(),
        nonce: Some(approval.nonce),
        policy_digest: approval.policy_digest.as_bytes().to_vec(),
        approval_id: approval.id.as_str().to_owned(),
        info_digest: approval.info_digest.as_bytes().to_vec(),
        facts: Some(receipt.bytes()),
        ..ctx.entry(kind)
    }
}

/// Summarizes what an approver sees. The audit log cannot be erased, so the summary has no
/// arguments and no free text from the proposal.
fn summary(approval: &Approval) -> String {
    let Approval {
        tool,
        requested_by,
        estimate,
        reason,
        ..
    } = approval;
    let mut sentences = vec![format!(
        "Call to {tool} by {requested_by}, estimated at {estimate} USD. Reason: {reason}."
    )];
    sentences.extend(approval.findings.as_ref().map(ToString::to_string));
    sentences.extend(
        approval
            .ballot
            .as_ref()
            .map(|ballot| format!("Risk points: {}.", ballot.points)),
    );
    if let Some(reviewed) = &approval.proposal {
        sentences.push(format!("Proposal: {}.", reviewed.proposal.digest()));
        let verified = reviewed.sources.iter().filter(|source| !source.is_empty());
        sentences.extend(verified.map(|source| format!("Evidence: {source}.")));
    }
    sentences.join(" ")
}
