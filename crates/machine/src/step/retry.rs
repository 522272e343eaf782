//! Answers the retry of a call that already has a verdict (section 10 of the specification).

use audit::facts::DecisionInputs;
use decision::{Facts, HumanDecision, Rule, Status, Terminal, Transition, Verdict};

use crate::active_halts::ActiveHalts;
use crate::command::{Params, PreExec};
use crate::context::{ApplyContext, ApplyResult};
use crate::guard::path::GuardPath;
use crate::row::reply::{Reply, VerdictReply};
use crate::row::{Approval, ApprovalStatus, Call, Fault, Phase, Record, Session, SessionStatus};
use crate::step::accounts::own_available;
use crate::step::facts::{call_metadata, decide_on, status};
use crate::step::verdict::{self, VerdictEntry, blocked_by};

/// Returns the stored verdict if it is still valid. Otherwise, for example after a halt, the retry
/// gets a denial with its own audit entry. That denial does not trip the circuit breaker or change
/// any counter.
pub(crate) fn answer_retry(
    ctx: &mut ApplyContext<'_>,
    session: &Record<Session>,
    call: &PreExec,
    mut earlier: Record<Call>,
) -> ApplyResult {
    if earlier.phase == Phase::Denied {
        return Ok(replay(earlier.row.reply));
    }
    let path = GuardPath::for_session(&*ctx.rows, session)?;
    let approval_state = ApprovalState::load(ctx, call, &earlier)?;
    let halts = ActiveHalts::load_with_path(&*ctx.rows, session, Some(&session.id), &path)?;
    let inputs = DecisionInputs {
        metadata: call_metadata(&path, call),
        enforced: facts(session, call, &earlier, &approval_state, &halts),
        observed: None,
    };
    let (decision, facts) = decide_on(&inputs, call);
    match (earlier.phase, decision.verdict) {
        (Phase::Allowed, Verdict::Allow) => return Ok(replay(earlier.row.reply)),
        (Phase::AwaitingApproval, Verdict::Hitl) => {
            let reply = VerdictReply {
                reason: decision.reason,
                also: Vec::new(),
                ..earlier.row.reply
            };
            return Ok(replay(reply));
        }
        _ => {}
    }
    let available = own_available(ctx, &path, session)?;
    let details = VerdictEntry {
        path: &path,
        before: available,
        after: available,
        approval: None,
        facts,
    };
    let sequence = verdict::record(ctx, session, call, &decision, details);
    // A denial of a canceled call by rule R4 is final. A denial by a halt is not.
    let is_final = earlier.phase == Phase::Cancelled && decision.rule == Rule::R4;
    let is_by_approval = decision.rule == Rule::R4;
    let reply = VerdictReply {
        verdict: decision.verdict,
        blocked_by: blocked_by(&decision.reason, session),
        reason: decision.reason,
        also: decision.also,
        remaining: available,
        approval_id: earlier.approval.clone().filter(|_| is_by_approval),
        authorization: None,
        retry_after: None,
        findings: None,
        warnings: Vec::new(),
        replayed: false,
        position: ctx.position(sequence),
        ..earlier.reply.clone()
    };
    if is_final {
        earlier.phase = Phase::Denied;
        earlier.reply = reply.clone();
        ctx.save(earlier);
    }
    Ok(Reply::Verdict(reply))
}

/// The state of the approval of a retried call.
struct ApprovalState {
    /// The transition of a deferred or escalated approval.
    postponed: Option<Transition>,
    /// The transition for rule R4 if the call was canceled.
    finished: Transition,
}

impl ApprovalState {
    fn load(ctx: &ApplyContext<'_>, call: &PreExec, earlier: &Call) -> Result<Self, Fault> {
        let approval = match &earlier.approval {
            Some(id) => ctx.find::<Approval>(id)?,
            None => None,
        };
        let transition = approval.as_ref().map(|approval| approval.transition(ctx.now()));
        let is_postponed = |approval: &Record<Approval>| {
            matches!(
                approval.status,
                ApprovalStatus::Deferred | ApprovalStatus::Escalated
            )
        };
        // An approval is deleted only after it has finished.
        let forgotten = Transition {
            decision: HumanDecision::Approve,
            original_nonce: Some(earlier.nonce),
            original_digest: call.digest,
            successor_nonce: None,
            successor_digest: None,
            terminal: Some(Terminal::Cancelled),
            resume_attempt: false,
        };
        Ok(Self {
            postponed: transition.filter(|_| approval.as_ref().is_some_and(is_postponed)),
            finished: transition.unwrap_or(forgotten),
        })
    }
}

fn facts(
    session: &Session,
    call: &PreExec,
    earlier: &Call,
    approval_state: &ApprovalState,
    halts: &ActiveHalts,
) -> Facts<'static> {
    let facts = Facts {
        halt: halts.halt.clone(),
        circuit_tripped: session.trip.is_some(),
        nonce: Some(call.nonce),
        digest: call.digest,
        status: match session.status {
            SessionStatus::Terminated => Status::Terminated,
            SessionStatus::Stale => Status::Stale,
            SessionStatus::Active | SessionStatus::Paused => Status::Active,
        },
        ..Facts::default()
    };
    match earlier.phase {
        // An ALLOW is not replayed under a pause, because the call would now require approval.
        Phase::Allowed => Facts {
            halt: halts.blocking_scope().cloned(),
            ..facts
        },
        Phase::Denied | Phase::DeniedRetryable | Phase::Settled { .. } | Phase::Expired(_) => Facts {
            nonce_seen: true,
            ..facts
        },
        Phase::AwaitingApproval => Facts {
            status: status(session, call.call_number, approval_state.postponed.is_some()),
            malformed: call.params == Params::Malformed,
            transition: approval_state.postponed,
            ..facts
        },
        Phase::Cancelled => Facts {
            transition: Some(approval_state.finished),
            ..facts
        },
    }
}

fn replay(reply: VerdictReply) -> Reply {
    Reply::Verdict(VerdictReply {
        replayed: true,
        ..reply
    })
}
