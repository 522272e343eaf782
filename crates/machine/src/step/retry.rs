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
use crate::step::facts::{about, decide_on, status};
use crate::step::verdict::{self, Recorded, blocked_by};

/// Returns the stored verdict if it is still valid. Otherwise, for example after a halt, the retry
/// gets a denial with its own audit entry. That denial does not trip the circuit breaker or change
/// any counter.
pub(crate) fn answer_retry(
    turn: &mut ApplyContext<'_>,
    session: &Record<Session>,
    call: &PreExec,
    mut earlier: Record<Call>,
) -> ApplyResult {
    if earlier.phase == Phase::Denied {
        return Ok(repeat(earlier.row.answer));
    }
    let path = GuardPath::of(&*turn.rows, session)?;
    let people = ApprovalState::of(turn, call, &earlier)?;
    let stops = ActiveHalts::on(&*turn.rows, session, Some(&session.id), &path)?;
    let grounds = DecisionInputs {
        metadata: about(&path, call),
        enforced: facts(session, call, &earlier, &people, &stops),
        observed: None,
    };
    let (decision, facts) = decide_on(&grounds, call);
    match (earlier.phase, decision.verdict) {
        (Phase::Allowed, Verdict::Allow) => return Ok(repeat(earlier.row.answer)),
        (Phase::AwaitingApproval, Verdict::Hitl) => {
            let answer = VerdictReply {
                reason: decision.reason,
                also: Vec::new(),
                ..earlier.row.answer
            };
            return Ok(repeat(answer));
        }
        _ => {}
    }
    let available = own_available(turn, &path, session)?;
    let with = Recorded {
        path: &path,
        before: available,
        after: available,
        approval: None,
        facts,
    };
    let sequence = verdict::record(turn, session, call, &decision, with);
    // A denial of a canceled call by rule R4 is final. A denial by a halt is not.
    let is_final = earlier.phase == Phase::Cancelled && decision.rule == Rule::R4;
    let names_it = decision.rule == Rule::R4;
    let answer = VerdictReply {
        verdict: decision.verdict,
        blocked_by: blocked_by(&decision.reason, session),
        reason: decision.reason,
        also: decision.also,
        remaining: available,
        approval_id: earlier.approval.clone().filter(|_| names_it),
        authorization: None,
        retry_after: None,
        because: None,
        warnings: Vec::new(),
        replayed: false,
        place: turn.place(sequence),
        ..earlier.answer.clone()
    };
    if is_final {
        earlier.phase = Phase::Denied;
        earlier.answer = answer.clone();
        turn.save(earlier);
    }
    Ok(Reply::Verdict(answer))
}

/// The state of the approval of a retried call.
struct ApprovalState {
    /// The transition of a deferred or escalated approval.
    put_off: Option<Transition>,
    /// The transition for rule R4 if the call was canceled.
    over: Transition,
}

impl ApprovalState {
    fn of(turn: &ApplyContext<'_>, call: &PreExec, earlier: &Call) -> Result<Self, Fault> {
        let approval = match &earlier.approval {
            Some(id) => turn.find::<Approval>(id)?,
            None => None,
        };
        let transition = approval.as_ref().map(|approval| approval.transition(turn.now()));
        let is_put_off = |approval: &Record<Approval>| {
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
            put_off: transition.filter(|_| approval.as_ref().is_some_and(is_put_off)),
            over: transition.unwrap_or(forgotten),
        })
    }
}

fn facts(
    session: &Session,
    call: &PreExec,
    earlier: &Call,
    people: &ApprovalState,
    stops: &ActiveHalts,
) -> Facts<'static> {
    let facts = Facts {
        halt: stops.halt.clone(),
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
            halt: stops.any_call().cloned(),
            ..facts
        },
        Phase::Denied | Phase::DeniedRetryable | Phase::Settled { .. } | Phase::Expired(_) => Facts {
            nonce_seen: true,
            ..facts
        },
        Phase::AwaitingApproval => Facts {
            status: status(session, call.call_number, people.put_off.is_some()),
            malformed: call.params == Params::Malformed,
            transition: people.put_off,
            ..facts
        },
        Phase::Cancelled => Facts {
            transition: Some(people.over),
            ..facts
        },
    }
}

fn repeat(answer: VerdictReply) -> Reply {
    Reply::Verdict(VerdictReply {
        replayed: true,
        ..answer
    })
}
