//! Records an approver's decision on a call that is waiting for approval.
//!
//! The first decision to approve, modify or reject the call wins. Deferring or escalating leaves
//! the approval open for another decision. An approved call does not run until its agent retries
//! it.

use audit::{Entry, Kind};
use decision::ApprovalId;

use crate::apply_context::{ApplyContext, ApplyResult};
use crate::command::{ApprovalDecision, Decide, Principal, RevealSecrets};
use crate::encoding::Canonical;
use crate::refusal::{AccessError, ConflictError, InvalidError, NotFoundError};
use crate::row::reply::{ApprovalReply, Reply};
use crate::row::{
    Approval, ApprovalStatus, Decided, PendingAction, REJECTED_MAX, Record, Requester, Session, Successor,
};
use crate::step::dedup::{fresh_nonce, is_nonce_used};
use crate::step::{approval, pending_actions};

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, decide: &Decide) -> ApplyResult {
    let approval = find_for_approver(ctx, &decide.approval, &decide.by)?;
    ctx.idempotent(Requester::identity(&decide.by), &decide.request, |ctx| {
        record_decision(ctx, decide, approval)
    })
}

/// Records in the audit log that an approver receives the secret parameters of a call.
pub(crate) fn reveal_secrets(ctx: &mut ApplyContext<'_>, reveal: &RevealSecrets) -> ApplyResult {
    let approval = find_for_approver(ctx, &reveal.approval, &reveal.by)?;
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
    if by.name == approval.requested_by || by.may_act_as(&approval.organization, &approval.agent) {
        return Err(ctx.permission_denied(by, AccessError::SelfApproval(id.clone())));
    }
    Ok(approval)
}

fn record_decision(
    ctx: &mut ApplyContext<'_>,
    decide: &Decide,
    mut approval: Record<Approval>,
) -> ApplyResult {
    // This digest identifies the decision, so that a repetition of it can be recognized.
    let payload = Canonical::new("haltgate approval decision v1")
        .put(0, &decide.decision)
        .put(1, &decide.info_digest)
        .digest();
    if !approval.status.is_open() {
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
    approval.status = match &decide.decision {
        ApprovalDecision::Approve => ApprovalStatus::Approved,
        ApprovalDecision::Reject => ApprovalStatus::Rejected,
        ApprovalDecision::Defer => ApprovalStatus::Deferred,
        ApprovalDecision::Escalate => ApprovalStatus::Escalated,
        ApprovalDecision::Modify(successor) => {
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
    let sequence = ctx.record(Entry {
        operator_id: decide.by.name.clone(),
        reason: decide.decision.as_str().to_owned(),
        detail: decide.note.clone(),
        request_id: decide.request.id.as_str().to_owned(),
        ..approval::entry(ctx, Kind::ApprovalDecided, &approval)
    });
    let reply = reply(ctx, &approval, sequence);
    if approval.status == ApprovalStatus::Rejected {
        let mut session = ctx.require::<Session>(&approval.session)?;
        approval::cancel_call(ctx, &mut session, &approval)?;
        // Remember the latest rejections, so that repeating the call does not ask an approver
        // again.
        let rejected = session.rejected.get_or_insert_default();
        rejected.truncate(REJECTED_MAX.saturating_sub(1));
        rejected.insert(0, approval.id.clone());
        ctx.save(session);
        approval::finish(ctx, approval, ApprovalStatus::Rejected)?;
    } else {
        if approval.status.is_granted() {
            pending_actions::record(ctx, PendingAction::Approval(approval.id.clone()), &decide.by)?;
        }
        approval::save(ctx, approval);
    }
    Ok(reply)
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
