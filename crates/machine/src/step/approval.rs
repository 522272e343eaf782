//! Approvals: a HITL verdict asks people; their decision releases exactly one call, once, or never.

use audit::{Entry, Kind};
use decision::labels::Findings;
use decision::{ApprovalId, Digest, Reason};

use crate::active_halts::ActiveHalts;
use crate::command::PreExec;
use crate::context::{ApplyContext, ApplyResult};
use crate::event::Event;
use crate::guard::path::GuardPath;
use crate::row::approval::Metering;
use crate::row::reply::{ApprovalReply, Refusal};
use crate::row::{
    Approval, ApprovalStatus, Call, Fault, Key, PauseScope, Phase, Record, SESSION_KEPT, Session,
    SessionStatus, Timer, Waiting,
};
use crate::step::accounts::Accounts;
use crate::step::dedup::{close_call, see_nonce};

/// Reads an approval that an order names.
pub(crate) fn named(turn: &ApplyContext<'_>, id: &ApprovalId) -> ApplyResult<Record<Approval>> {
    let found = turn.find(id)?;
    Ok(found.ok_or_else(|| absent(id))?)
}

pub(crate) fn absent(id: &ApprovalId) -> Refusal {
    Refusal::NotFound(format!("no approval {id}"))
}

/// Opens the approval of a call that was answered with HITL; the session or only the call waits for it.
pub(crate) fn open(
    turn: &mut ApplyContext<'_>,
    session: &mut Record<Session>,
    call: &PreExec,
    path: &GuardPath,
    accounts: &Accounts,
    why: &Reason,
    noticed: &Findings,
) -> Option<ApprovalId> {
    let guard = path.effective();
    let id = ApprovalId::parse(&turn.mint("apr_")).ok()?;
    let mut approval = Approval {
        session: call.session.clone(),
        organization: session.organization.clone(),
        agent: session.agent.clone(),
        requested_by: call.by.name.clone(),
        call_number: call.call_number,
        tool: call.tool.clone(),
        digest: call.digest,
        nonce: call.nonce,
        estimate: accounts.hold,
        why: why.clone(),
        policy_digest: path.digest(),
        opened_at: turn.now(),
        expires_at: turn.now().plus(guard.approval_ttl),
        info_digest: Digest::sha256(&[]),
        status: ApprovalStatus::Pending,
        decided: None,
        successor: None,
        noticed: noticed.clone().if_any(),
        metering: Box::new(Metering {
            model: call.model.clone().unwrap_or_default(),
            tokens: accounts.tokens(),
            exceeded_meter: accounts
                .meter_behind(why)
                .map_or(String::new(), |short| short.words.clone()),
        }),
    };
    approval.info_digest = Digest::sha256(&approval.shown(&id));
    if guard.pause_scope == PauseScope::Session {
        session.status = SessionStatus::Paused;
    }
    session.waiting.push(Waiting {
        call_number: call.call_number,
        approval_id: id.clone(),
    });
    turn.schedule(approval.expires_at, Timer::ApprovalExpiry(id.clone()));
    turn.mark(Key::ApprovalOf(approval.organization.clone(), id.clone()));
    save(turn, Record::new(id.clone(), approval));
    Some(id)
}

/// Writes an approval, and tells whoever follows it.
pub(crate) fn save(turn: &mut ApplyContext<'_>, approval: Record<Approval>) {
    turn.emit(Event::Approval {
        session: approval.session.clone(),
        id: approval.id.clone(),
    });
    turn.save(approval);
}

/// Ends an approval: its timer gives way to that of its removal.
pub(crate) fn finish(turn: &mut ApplyContext<'_>, mut approval: Record<Approval>, status: ApprovalStatus) {
    let id = approval.id.clone();
    turn.disarm(approval.expires_at, Timer::ApprovalExpiry(id.clone()));
    turn.schedule(turn.now().plus(SESSION_KEPT), Timer::ApprovalRemoval(id));
    approval.status = status;
    save(turn, approval);
}

/// The session no longer waits for this call; it goes on unless something else holds it. Its silence counts from here:
/// it had been told to wait.
fn stop_waiting(turn: &ApplyContext<'_>, session: &mut Session, call_number: u64) {
    session
        .waiting
        .retain(|waiting| waiting.call_number != call_number);
    if session.waiting.is_empty() {
        session.last_activity = session.last_activity.max(turn.now());
    }
    if session.waiting.is_empty() && session.status == SessionStatus::Paused && !session.paused_by_operator {
        session.status = SessionStatus::Active;
    }
}

/// The held call never runs: its nonce, and its successor's, are spent.
pub(crate) fn cancel_call(
    turn: &mut ApplyContext<'_>,
    session: &mut Session,
    approval: &Approval,
) -> Result<(), Fault> {
    let (id, number) = (&approval.session, approval.call_number);
    stop_waiting(turn, session, number);
    see_nonce(turn, id, approval.nonce)?;
    if let Some(successor) = &approval.successor {
        see_nonce(turn, id, successor.nonce)?;
    }
    let call = turn.find::<Call>(&(id.clone(), number))?;
    if let Some(mut call) = call.filter(|call| call.phase == Phase::AwaitingApproval) {
        call.phase = Phase::Cancelled;
        close_call(turn, session, call);
    }
    Ok(())
}

/// The call runs on this approval: the approval is used up with the ALLOW it made.
pub(crate) fn consume(
    turn: &mut ApplyContext<'_>,
    session: &mut Session,
    call: &PreExec,
    approval: Record<Approval>,
) -> Result<(), Fault> {
    if approval.call_number == call.call_number {
        stop_waiting(turn, session, call.call_number);
    } else {
        cancel_call(turn, session, &approval)?;
    }
    finish(turn, approval, ApprovalStatus::Consumed);
    Ok(())
}

/// The questions that a pause asked and nobody answered, where it is released: nothing stands behind them any more.
pub(crate) fn passed(
    turn: &ApplyContext<'_>,
    session: &Record<Session>,
) -> Result<Vec<Record<Approval>>, Fault> {
    let mut passed = Vec::new();
    for waiting in &session.waiting {
        let approval = turn.require::<Approval>(&waiting.approval_id)?;
        if approval.status.is_open() && matches!(approval.why, Reason::RunHalted(_)) {
            passed.push(approval);
        }
    }
    if !passed.is_empty()
        && ActiveHalts::above(&*turn.rows, session, Some(&session.id))?
            .any_call()
            .is_some()
    {
        passed.clear();
    }
    Ok(passed)
}

/// Takes such questions back: their calls are decided anew.
pub(crate) fn withdraw(
    turn: &mut ApplyContext<'_>,
    session: &mut Record<Session>,
    passed: Vec<Record<Approval>>,
) -> Result<(), Fault> {
    for approval in passed {
        take_back(turn, session, &approval)?;
        finish(turn, approval, ApprovalStatus::Cancelled);
    }
    turn.save(session.clone());
    Ok(())
}

/// The call was denied for the time being: no nonce is spent, and the same request is decided anew.
fn take_back(turn: &mut ApplyContext<'_>, session: &mut Session, approval: &Approval) -> Result<(), Fault> {
    stop_waiting(turn, session, approval.call_number);
    let mut call = turn.require::<Call>(&(approval.session.clone(), approval.call_number))?;
    call.phase = Phase::DeniedRetryable;
    close_call(turn, session, call);
    Ok(())
}

/// Every call of the session that waits never runs: an operator resumed or ended the session.
pub(crate) fn cancel_all(turn: &mut ApplyContext<'_>, session: &mut Session) -> Result<(), Fault> {
    for waiting in session.waiting.clone() {
        let approval = turn.require::<Approval>(&waiting.approval_id)?;
        cancel_call(turn, session, &approval)?;
        finish(turn, approval, ApprovalStatus::Cancelled);
    }
    Ok(())
}

/// Log time has reached its end: a decision of its own, with an entry of its own.
pub(crate) fn expire(turn: &mut ApplyContext<'_>, id: &ApprovalId) -> Result<(), Fault> {
    let found = turn.find::<Approval>(id)?;
    let Some(approval) = found.filter(|approval| !approval.status.is_over()) else {
        return Ok(());
    };
    let mut session = turn.require::<Session>(&approval.session)?;
    let is_of_pause = approval.status.is_open() && matches!(approval.why, Reason::RunHalted(_));
    if is_of_pause {
        take_back(turn, &mut session, &approval)?;
    } else {
        cancel_call(turn, &mut session, &approval)?;
    }
    turn.record(entry(turn, Kind::ApprovalExpired, &approval));
    turn.save(session);
    finish(turn, approval, ApprovalStatus::Expired);
    Ok(())
}

/// Forgets an approval that has been over for long enough.
pub(crate) fn forget(turn: &mut ApplyContext<'_>, id: ApprovalId) -> Result<(), Fault> {
    if let Some(approval) = turn.find::<Approval>(&id)? {
        turn.unmark(Key::ApprovalOf(approval.organization.clone(), id.clone()));
        turn.remove::<Approval>(&id);
    }
    Ok(())
}

/// An approval as it now stands.
pub(crate) fn reply(turn: &ApplyContext<'_>, approval: &Record<Approval>, sequence: u64) -> ApprovalReply {
    ApprovalReply {
        id: approval.id.clone(),
        status: approval.status,
        info_digest: approval.info_digest,
        successor: approval.successor.clone(),
        place: turn.place(sequence),
    }
}

/// An entry about an approval.
pub(crate) fn entry(turn: &ApplyContext<'_>, kind: Kind, approval: &Record<Approval>) -> Entry {
    let digest = approval.digest.map(|digest| digest.as_bytes().to_vec());
    Entry {
        session_id: approval.session.as_str().to_owned(),
        agent_id: approval.agent.as_str().to_owned(),
        organization_id: approval.organization.as_str().to_owned(),
        call_number: approval.call_number,
        tool_name: approval.tool.as_str().to_owned(),
        tool_params_hash: digest.unwrap_or_default(),
        nonce: Some(approval.nonce),
        policy_digest: approval.policy_digest.as_bytes().to_vec(),
        approval_id: approval.id.as_str().to_owned(),
        info_digest: approval.info_digest.as_bytes().to_vec(),
        ..turn.entry(kind)
    }
}
