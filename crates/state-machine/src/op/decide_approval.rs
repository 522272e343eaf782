//! Records an approver's decision on a call that is waiting for approval.
//!
//! The first decision to approve, modify or reject the call wins. Deferring or escalating leaves
//! the approval open for another decision. An approved call does not run until its agent retries
//! it.
//!
//! If the call's level requires several approvers, approving is a vote, and the request stays open
//! until it has enough votes.
//!
//! A vote that leaves the request open has its own kind of audit entry, so `approve` in an
//! `approval_decided` entry always means that the call was granted.

use haltgate_audit::{Detail, Entry, Kind};
use haltgate_decision::{ApprovalId, Digest};

use crate::apply_context::{ApplyContext, ApplyResult};
use crate::command::{ApprovalDecision, Decide, ForgetAnswer, Principal, RevealSecrets};
use crate::encoding::Canonical;
use crate::guard::applicable_guards::GuardPath;
use crate::guard::levels;
use crate::row::level::required_role;
use crate::row::refusal::{AccessError, ConflictError, InvalidError, NotFoundError, PreconditionError};
use crate::row::reply::{ApprovalReply, Reply};
use crate::row::{
    Approval, ApprovalStatus, Decided, PendingAction, REJECTED_MAX, Record, Requester, Session, Successor,
    Timer,
};
use crate::scope::Scope;
use crate::step::dedup::{fresh_nonce, is_nonce_used};
use crate::step::{answers, approval, pending_actions};

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, decide: &Decide) -> ApplyResult {
    let approval = find_for_approver(ctx, &decide.approval, &decide.by)?;
    ctx.idempotent(Requester::identity(&decide.by), &decide.request, |ctx| {
        record_decision(ctx, decide, approval)
    })
}

/// Revokes a remembered answer.
pub(crate) fn forget_answer(ctx: &mut ApplyContext<'_>, forget: &ForgetAnswer) -> ApplyResult {
    let (organization, id) = &forget.id;
    ctx.check_scope_access(&forget.by, &Scope::Organization(organization.clone()))?;
    ctx.idempotent(Requester::identity(&forget.by), &forget.request, |ctx| {
        let entry = answers::forget(ctx, &forget.id, &forget.reason)?;
        let sequence = ctx.record(Entry {
            operator_id: forget.by.name.clone(),
            request_id: forget.request.id.as_str().to_owned(),
            ..entry.ok_or_else(|| NotFoundError::Answer(id.clone()))?
        });
        Ok(Reply::Done(ctx.position(sequence)))
    })
}

/// Records in the audit log that an approver receives the secret parameters of a call.
pub(crate) fn reveal_secrets(ctx: &mut ApplyContext<'_>, reveal: &RevealSecrets) -> ApplyResult {
    let approval = find_for_approver(ctx, &reveal.approval, &reveal.by)?;
    check_eligible(ctx, &approval, &reveal.by)?;
    let sequence = ctx.record(Entry {
        operator_id: reveal.by.name.clone(),
        reason: "secret parameters were revealed".to_owned(),
        ..approval::entry(ctx, Kind::ApprovalShown, &approval)
    });
    Ok(Reply::Done(ctx.position(sequence)))
}

/// Returns an approval if `by` may decide on it. The API layer has already checked the role.
fn find_for_approver(
    ctx: &mut ApplyContext<'_>,
    id: &ApprovalId,
    by: &Principal,
) -> ApplyResult<Record<Approval>> {
    let not_found = || NotFoundError::Approval(id.clone());
    let approval = ctx.find::<Approval>(id)?.ok_or_else(not_found)?;
    if !by.may_access(&approval.organization) {
        let error = AccessError::Approval(id.clone());
        return Err(ctx.deny_as_not_found(by, &approval.organization, error, not_found().into()));
    }
    if by.name_for(by.attribution()) == approval.requested_by
        || by.may_act_as(&approval.organization, &approval.agent)
    {
        return Err(ctx.permission_denied(by, AccessError::SelfApproval(id.clone())));
    }
    Ok(approval)
}

/// Checks that the level of the request permits `by` to decide on it.
fn check_eligible(
    ctx: &mut ApplyContext<'_>,
    approval: &Record<Approval>,
    by: &Principal,
) -> ApplyResult<()> {
    if approval
        .ballot
        .as_ref()
        .is_some_and(|ballot| !ballot.is_eligible(&by.name))
    {
        let error = AccessError::NotEligible(approval.id.clone(), required_role(approval.requirements()));
        return Err(ctx.permission_denied(by, error));
    }
    Ok(())
}

fn record_decision(
    ctx: &mut ApplyContext<'_>,
    decide: &Decide,
    mut approval: Record<Approval>,
) -> ApplyResult {
    check_eligible(ctx, &approval, &decide.by)?;
    if let ApprovalDecision::Remember(seconds) = decide.decision {
        let sequence = answers::remember(ctx, decide, &approval, seconds)?;
        return Ok(reply(ctx, &approval, sequence));
    }
    // This digest identifies the decision, so that a repetition of it can be recognized.
    let payload = Canonical::new("haltgate approval decision v1")
        .put(0, &decide.decision)
        .put(1, &decide.info_digest)
        .digest();
    let is_revocation = decide.decision == ApprovalDecision::Revoke && approval.status.is_granted();
    if !approval.status.is_open() && !is_revocation {
        // Repeating the same decision is not a conflict.
        let earlier = approval.decided.as_ref();
        if earlier.is_some_and(|decided| decided.payload == payload) {
            return Ok(reply(ctx, &approval, 0));
        }
        return Err(ConflictError::ApprovalClosed(approval.id.clone(), approval.status).into());
    }
    if ctx.now() >= approval.expires_at {
        return Err(ConflictError::ApprovalExpired(approval.id).into());
    }
    // The digest covers the details that the approver was shown, so a decision cannot apply to
    // anything else.
    if decide.info_digest != approval.info_digest {
        return Err(ConflictError::InfoDigestMismatch.into());
    }
    let mut session = ctx.require::<Session>(&approval.session)?;
    let path = GuardPath::for_session(&*ctx.rows, &session)?;
    let level = approval.ballot.as_ref().map_or(0, |ballot| ballot.level);
    let stops_call = matches!(
        decide.decision,
        ApprovalDecision::Reject | ApprovalDecision::Revoke
    );
    if !stops_call && levels::is_void(&path, Some(&approval), level) {
        approval::cancel_void(ctx, &approval.id)?;
        approval.status = ApprovalStatus::Cancelled;
        return Ok(reply(ctx, &approval, 0));
    }
    let next_level = levels::next_level(&path, level);
    let status = match &decide.decision {
        ApprovalDecision::Approve => match add_vote(&mut approval, &decide.by)? {
            0 => ApprovalStatus::Approved,
            _ => return record_vote(ctx, decide, approval),
        },
        ApprovalDecision::Reject => ApprovalStatus::Rejected,
        ApprovalDecision::Revoke if is_revocation => ApprovalStatus::Cancelled,
        ApprovalDecision::Revoke => return Err(PreconditionError::NotGranted(approval.id).into()),
        ApprovalDecision::Defer => ApprovalStatus::Deferred,
        ApprovalDecision::Remember(_) => approval.status,
        ApprovalDecision::Escalate if next_level.is_none() && !approval.requirements().is_empty() => {
            return Err(PreconditionError::NoHigherLevel(approval.id, level).into());
        }
        ApprovalDecision::Escalate => ApprovalStatus::Escalated,
        ApprovalDecision::Modify(successor) => {
            // Other approvers have not seen the edit, so the editor's vote must be enough.
            if !approval.votes().is_empty() || add_vote(&mut approval, &decide.by)? > 0 {
                return Err(PreconditionError::EditNeedsSeveralApprovers(approval.id).into());
            }
            approval.successor = Some(complete_successor(ctx, &approval, successor.clone())?);
            ApprovalStatus::Modified
        }
    };
    approval.decided = Some(Decided {
        by: decide.by.name.clone(),
        at: ctx.now(),
        note: decide.note.clone(),
        payload,
    });
    let sequence = record(ctx, Kind::ApprovalDecided, decide, &approval);
    if let (ApprovalStatus::Escalated, Some(next_level)) = (status, next_level) {
        move_to_level(ctx, &path, &mut approval, next_level)?;
    }
    let id = approval.id.clone();
    if status.is_final() {
        approval.offer = None;
        approval::cancel_call(ctx, &mut session, &approval)?;
        // Remember the latest rejections, so that repeating the call does not ask an approver
        // again.
        let rejected = session.rejected.get_or_insert_default();
        rejected.truncate(REJECTED_MAX.saturating_sub(1));
        rejected.insert(0, id.clone());
        ctx.save(session);
        approval::finish(ctx, approval, status)?;
    } else {
        if status.is_granted() {
            pending_actions::add_user(ctx, PendingAction::Approval(id.clone()), &decide.by)?;
        }
        approval.status = status;
        approval::save(ctx, approval);
    }
    Ok(reply(ctx, &ctx.require(&id)?, sequence))
}

/// Adds the vote of `by`, and returns the lowest number of votes that are still missing.
fn add_vote(approval: &mut Record<Approval>, by: &Principal) -> ApplyResult<u32> {
    let id = approval.id.clone();
    let Some(ballot) = approval
        .ballot
        .as_mut()
        .filter(|ballot| !ballot.requirements.is_empty())
    else {
        return Ok(0);
    };
    if ballot.has_voted(&by.name) {
        return Err(ConflictError::AlreadyVoted(id).into());
    }
    // Refusing votes that do not count limits the length of the list.
    if !ballot.unmet().any(|requirement| requirement.accepts(&by.name)) {
        return Err(PreconditionError::VoteNotNeeded(id, required_role(ballot.unmet())).into());
    }
    ballot.votes.push(by.name.clone());
    Ok(ballot.missing())
}

/// Records a vote that leaves the request open.
fn record_vote(ctx: &mut ApplyContext<'_>, decide: &Decide, approval: Record<Approval>) -> ApplyResult {
    let sequence = record(ctx, Kind::ApprovalVoted, decide, &approval);
    pending_actions::add_user(ctx, PendingAction::Approval(approval.id.clone()), &decide.by)?;
    let reply = reply(ctx, &approval, sequence);
    approval::save(ctx, approval);
    Ok(reply)
}

/// Restarts a request at a higher level, without votes. It gets that level's lifetime, unless it has
/// more time left.
fn move_to_level(
    ctx: &mut ApplyContext<'_>,
    path: &GuardPath,
    approval: &mut Record<Approval>,
    level: u32,
) -> ApplyResult<()> {
    let id = approval.id.clone();
    pending_actions::forget(ctx, &PendingAction::Approval(id.clone()))?;
    let points = approval.ballot.as_ref().map_or(0, |ballot| ballot.points);
    approval.ballot = levels::ballot(path, level, points);
    // One approver must not bypass the requirements of the new level.
    approval.offer = None;
    ctx.cancel(approval.expires_at, Timer::ApprovalExpiry(id.clone()));
    approval.expires_at = approval
        .expires_at
        .max(ctx.now().plus(levels::approval_ttl(path, level)));
    ctx.schedule(approval.expires_at, Timer::ApprovalExpiry(id.clone()));
    approval.info_digest = Digest::sha256(&approval.review_bytes(&id));
    Ok(())
}

/// Writes the audit entry of a vote or a decision, and returns its sequence number.
fn record(ctx: &mut ApplyContext<'_>, kind: Kind, decide: &Decide, approval: &Record<Approval>) -> u64 {
    ctx.record(Entry {
        operator_id: decide.by.name.clone(),
        reason: decide.decision.as_str().to_owned(),
        detail: Detail::Note {
            note: decide.note.clone(),
        },
        request_id: decide.request.id.as_str().to_owned(),
        ..approval::entry(ctx, kind, approval)
    })
}

/// Returns the reply that describes an approval's current state. `sequence` is the number of the
/// command's audit entry, or 0 if it wrote none.
fn reply(ctx: &ApplyContext<'_>, approval: &Record<Approval>, sequence: u64) -> Reply {
    Reply::Approval(ApprovalReply {
        id: approval.id.clone(),
        status: approval.status,
        info_digest: approval.info_digest,
        successor: approval.successor.clone(),
        position: ctx.position(sequence),
        votes_missing: approval
            .ballot
            .as_ref()
            .filter(|_| approval.status.is_open())
            .map(|ballot| ballot.missing()),
    })
}

/// Completes the successor, which is the call with the approver's edited parameters. Assigns its
/// nonce and call number if they are 0, and checks that the nonce is unused. A nonce is a number
/// that only one allowed call of a session can use.
fn complete_successor(
    ctx: &mut ApplyContext<'_>,
    approval: &Approval,
    mut successor: Successor,
) -> ApplyResult<Successor> {
    if successor.nonce == 0 {
        successor.nonce = fresh_nonce(ctx, &approval.session, approval.nonce)?;
    }
    let is_used = is_nonce_used(ctx, &approval.session, successor.nonce)?;
    if successor.nonce == approval.nonce || is_used {
        return Err(InvalidError::SuccessorNonceUsed.into());
    }
    if successor.call_number == 0 {
        let session = ctx.find::<Session>(&approval.session)?;
        let highest = session.map_or(0, |session| session.highest_call);
        successor.call_number = highest.saturating_add(1);
    }
    Ok(successor)
}
