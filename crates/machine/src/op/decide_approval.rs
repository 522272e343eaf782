//! Records an approver's decision on a pending call. The first final decision wins.

use crate::command::{ApprovalDecision, Decide};
use crate::context::{ApplyContext, ApplyResult};
use crate::encoding::Canonical;
use crate::refusal::{AccessError, ConflictError, InvalidError, NotFoundError};
use crate::row::reply::Reply;
use crate::row::{Approval, ApprovalStatus, Decided, REJECTED_MAX, Record, Requester, Session, Successor};
use crate::step::approval;
use crate::step::dedup::{fresh_nonce, nonce_seen};
use audit::{Entry, Kind};

pub(crate) fn apply(turn: &mut ApplyContext<'_>, decide: &Decide) -> ApplyResult {
    let approval = approval::named(turn, &decide.approval)?;
    let id = || decide.approval.clone();
    if !decide.by.reaches(&approval.organization) {
        let (error, not_found) = (AccessError::Approval(id()), NotFoundError::Approval(id()));
        return Err(turn.deny_as_not_found(&decide.by, &approval.organization, error, not_found.into()));
    }
    let is_whose_call_it_is = decide.by.name == approval.requested_by
        || decide.by.speaks_for(&approval.organization, &approval.agent);
    if is_whose_call_it_is {
        return Err(turn.permission_denied(&decide.by, AccessError::SelfApproval(id())));
    }
    turn.idempotent(Requester::identity(&decide.by), &decide.request, |turn| {
        rule(turn, decide, approval)
    })
}

fn rule(turn: &mut ApplyContext<'_>, decide: &Decide, mut approval: Record<Approval>) -> ApplyResult {
    let said = Canonical::of("haltgate approval decision v1")
        .put(0, &decide.decision)
        .put(1, &decide.info_digest)
        .digest();
    if !approval.status.is_open() {
        let earlier = approval.decided.as_ref();
        if earlier.is_some_and(|decided| decided.payload == said) {
            return Ok(Reply::Approval(approval::reply(turn, &approval, 0)));
        }
    }
    may_be_decided(turn, decide, &approval)?;
    approval.status = match &decide.decision {
        ApprovalDecision::Approve => ApprovalStatus::Approved,
        ApprovalDecision::Reject => ApprovalStatus::Rejected,
        ApprovalDecision::Defer => ApprovalStatus::Deferred,
        ApprovalDecision::Escalate => ApprovalStatus::Escalated,
        ApprovalDecision::Modify(successor) => {
            approval.successor = Some(complete(turn, &approval, successor.clone())?);
            ApprovalStatus::Modified
        }
    };
    approval.decided = Some(Decided {
        by: decide.by.name.clone(),
        at: turn.now(),
        note: decide.note.clone(),
        payload: said,
    });
    let sequence = turn.record(Entry {
        operator_id: decide.by.name.clone(),
        reason: decide.decision.word().to_owned(),
        detail: decide.note.clone(),
        request_id: decide.request.id.as_str().to_owned(),
        ..approval::entry(turn, Kind::ApprovalDecided, &approval)
    });
    let answer = approval::reply(turn, &approval, sequence);
    if approval.status == ApprovalStatus::Rejected {
        let mut session = turn.require::<Session>(&approval.session)?;
        approval::cancel_call(turn, &mut session, &approval)?;
        let rejected = session.rejected.get_or_insert_default();
        rejected.truncate(REJECTED_MAX.saturating_sub(1));
        rejected.insert(0, approval.id.clone());
        turn.save(session);
        approval::finish(turn, approval, ApprovalStatus::Rejected);
    } else {
        approval::save(turn, approval);
    }
    Ok(Reply::Approval(answer))
}

fn may_be_decided(
    turn: &ApplyContext<'_>,
    decide: &Decide,
    approval: &Record<Approval>,
) -> Result<(), ConflictError> {
    let id = &approval.id;
    if !approval.status.is_open() {
        return Err(ConflictError::ApprovalClosed(id.clone(), approval.status));
    }
    if turn.now() >= approval.expires_at {
        return Err(ConflictError::ApprovalExpired(id.clone()));
    }
    if decide.info_digest != approval.info_digest {
        return Err(ConflictError::InfoDigestMismatch);
    }
    Ok(())
}

/// Fills in the successor's nonce and call number if they are 0, and checks that the nonce is
/// unused.
fn complete(
    turn: &mut ApplyContext<'_>,
    approval: &Approval,
    mut successor: Successor,
) -> ApplyResult<Successor> {
    if successor.nonce == 0 {
        successor.nonce = fresh_nonce(turn, &approval.session, approval.nonce)?;
    }
    let seen = nonce_seen(turn, &approval.session, successor.nonce)?;
    if successor.nonce == approval.nonce || seen {
        return Err(InvalidError::SuccessorNonceUsed.into());
    }
    if successor.call_number == 0 {
        let session = turn.find::<Session>(&approval.session)?;
        let highest = session.map_or(0, |session| session.highest_call);
        successor.call_number = highest.saturating_add(1);
    }
    Ok(successor)
}
