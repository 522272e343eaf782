//! Handles PreExec, which produces the verdict for one call.
//!
//! The handler looks up the facts, passes them to `decision::decide`, and then applies the verdict.
//! The hold, the counters, any approval request and the audit entry are all written in one atomic
//! change. Retries are answered from the stored call (section 10 of the specification).

use audit::facts::Bytes;
use decision::policy::Denied;
use decision::{ApprovalId, Decision, Reason, RequestId, Rule, Verdict};

use crate::active_halts::ActiveHalts;
use crate::command::PreExec;
use crate::context::{ApplyContext, ApplyResult};
use crate::guard::evaluate::{RuleEvaluation, is_judged};
use crate::guard::path::GuardPath;
use crate::row::reply::{Reply, VerdictReply};
use crate::row::{Approval, Authorization, Call, Fault, Nonces, Phase, Record, Session, Ticket, TripPolicy};
use crate::step::accounts::{self, Accounts};
use crate::step::counters::{count, heard_from, identical, is_warned, retry_after, trip, warn, warnings};
use crate::step::dedup::{
    Arrival, arrival, forget_request, move_window, nonces, number_in_window, numbered, remember,
};
use crate::step::facts::{CallApproval, CallFacts, first_denied, found_by, is_full, price};
use crate::step::retry::answer_retry;
use crate::step::verdict::{self, Recorded, blocked_by};
use crate::step::{approval, labels};

pub(crate) fn apply(turn: &mut ApplyContext<'_>, call: &PreExec) -> ApplyResult {
    let mut session = turn.session_of_agent(&call.by, &call.session)?;
    accounts::not_negative("estimated_cost", call.estimate)?;
    let call = &*numbered(turn, &session, call)?;
    let (held, earlier) = match arrive(turn, &mut session, call)? {
        // The first retry after an approver's decision is evaluated like a new call.
        Arrival::Again(earlier) if is_decided(turn, &earlier)? => (Some(earlier), None),
        Arrival::Again(earlier) => return answer_retry(turn, &session, call, earlier),
        Arrival::New(earlier) => (None, earlier),
    };
    let path = GuardPath::of(&*turn.rows, &session)?;
    if !is_judged(&path, call) {
        return Ok(Reply::Reevaluate(turn.place(0)));
    }
    let weighed = &RuleEvaluation::of(&*turn.rows, &path, &session, call, turn.now())?;
    let hold = price(&path, call, &weighed.matched);
    let accounts = Accounts::of(turn, call, &session, &path, hold)?;
    let approval = CallApproval::of(turn, &session, call, held, earlier.as_ref(), path.effective())?;
    let nonces = nonces(turn, &call.session, call.nonce)?;
    let [a, b, c, d, ..] = turn.random();
    let mut facts = CallFacts {
        call,
        session: &session,
        path: &path,
        accounts: &accounts,
        approval: &approval,
        weighed,
        stops: ActiveHalts::on(&*turn.rows, &session, Some(&call.session), &path)?,
        nonces: &nonces,
        now: turn.now(),
        drawn: u32::from_be_bytes([a, b, c, d]),
        asks_no_more: false,
    };
    let (mut decision, mut grounds) = facts.decide();
    let asks_one_more = decision.verdict == Verdict::Hitl && approval.approval.is_none();
    if asks_one_more && session.shared_session && is_full(&session) {
        facts.asks_no_more = true;
        (decision, grounds) = facts.decide();
    }
    let decided = Decided {
        call,
        path: &path,
        before: accounts.own_available(),
        decision,
        grounds,
        weighed,
        was_labelled: approval.held.is_some()
            || approval.stands_for.is_some()
            || earlier.as_ref().is_some_and(|earlier| earlier.labels_added),
        number_taken: earlier
            .as_ref()
            .is_some_and(|earlier| !matches!(earlier.phase, Phase::Denied | Phase::DeniedRetryable)),
        taken_back: earlier
            .as_ref()
            .filter(|earlier| earlier.phase == Phase::DeniedRetryable)
            .and_then(|earlier| earlier.approval.clone()),
        older: earlier
            .filter(|earlier| earlier.phase == Phase::DeniedRetryable)
            .and_then(|earlier| earlier.row.request),
    };
    decided.carry_out(turn, session, accounts, approval, nonces)
}

/// Determines whether the call is new or a retry. If it would be blocked by approval requests from
/// a pause that has since been released, those requests are withdrawn first.
fn arrive(
    turn: &mut ApplyContext<'_>,
    session: &mut Record<Session>,
    call: &PreExec,
) -> ApplyResult<Arrival> {
    let found = arrival(turn, call)?;
    if let Arrival::New(_) = &found {
        number_in_window(session, call.call_number)?;
    }
    if session.waiting.is_empty() {
        return Ok(found);
    }
    let passed = approval::passed(turn, session)?;
    let is_met = match &found {
        Arrival::New(_) => !passed.is_empty(),
        Arrival::Again(earlier) => passed.iter().any(|approval| approval.call_number == earlier.id.1),
    };
    // A call that must be reevaluated because its guards changed must not change any state.
    if !is_met || !is_judged(&GuardPath::of(&*turn.rows, session)?, call) {
        return Ok(found);
    }
    approval::withdraw(turn, session, passed)?;
    arrival(turn, call)
}

/// Returns whether the call is pending and an approver has decided on it.
fn is_decided(turn: &ApplyContext<'_>, earlier: &Call) -> Result<bool, Fault> {
    let (Phase::AwaitingApproval, Some(id)) = (earlier.phase, &earlier.approval) else {
        return Ok(false);
    };
    let approval = turn.find::<Approval>(id)?;
    Ok(approval.is_some_and(|approval| !approval.status.is_open()))
}

/// A decision that has not been applied to the state yet.
struct Decided<'d> {
    call: &'d PreExec,
    path: &'d GuardPath,
    before: Option<decision::NanoUsd>,
    decision: Decision,
    /// The encoded inputs of the decision, for the audit entry.
    grounds: Bytes,
    weighed: &'d RuleEvaluation,
    /// Whether an earlier attempt of this request already added the labels of its matching rules.
    was_labelled: bool,
    /// Whether the call number belongs to an earlier call that was not denied. A client without
    /// request IDs may reuse a number, which must not overwrite that call's row.
    number_taken: bool,
    /// The request ID of an earlier attempt that got a transient denial.
    older: Option<RequestId>,
    /// The withdrawn approval request of an earlier attempt. It stays attached to the call while
    /// its denial is transient.
    taken_back: Option<ApprovalId>,
}

/// The effect of a verdict on the call's row.
struct Outcome {
    phase: Phase,
    approval: Option<ApprovalId>,
    ticket: Option<Ticket>,
    /// The existing row of the call, if it was pending.
    held: Option<Record<Call>>,
    /// Whether the call remains pending, in which case its row is left unchanged.
    waits_on: bool,
}

impl Decided<'_> {
    fn carry_out(
        mut self,
        turn: &mut ApplyContext<'_>,
        mut session: Record<Session>,
        mut accounts: Accounts,
        approval: CallApproval,
        nonces: Record<Nonces>,
    ) -> ApplyResult {
        let (call, verdict) = (self.call, self.decision.verdict);
        let refused_by = self.refused_by(&approval);
        heard_from(&mut session, turn.now());
        let labels_added = self.label(turn, &mut session)?;
        let outcome = match verdict {
            Verdict::Allow => self.allow(turn, &mut session, &mut accounts, approval, nonces)?,
            Verdict::Deny => self.deny(turn, &mut session, &accounts, approval)?,
            Verdict::Hitl => self.ask(turn, &mut session, &accounts, approval),
        };
        let with = Recorded {
            path: self.path,
            before: self.before,
            after: accounts.own_available(),
            approval: outcome.approval.as_ref(),
            facts: std::mem::replace(&mut self.grounds, Vec::new().into()),
        };
        let sequence = verdict::record(turn, &session, call, &self.decision, with);
        let mut answer = self.answer(turn, &session, &accounts, &outcome, sequence);
        answer.approval_id = answer.approval_id.or(refused_by);
        if !outcome.waits_on {
            // Only the newest request ID of a call is remembered.
            let older = outcome.held.and_then(|held| held.row.request).or(self.older);
            if let Some(older) = older {
                forget_request(turn, &call.session, older);
            }
            let row = Call {
                request: call.request.as_ref().map(|request| request.id.clone()),
                nonce: call.nonce,
                phase: outcome.phase,
                answer: answer.clone(),
                tool: call.tool.clone(),
                digest: call.digest,
                reports: Vec::new(),
                approval: match outcome.phase {
                    Phase::DeniedRetryable => outcome.approval.or(self.taken_back),
                    _ => outcome.approval,
                },
                ticket: outcome.ticket,
                labels_added,
            };
            if !self.number_taken {
                remember(turn, call, row);
            }
            move_window(turn, &mut session, call.call_number)?;
        }
        turn.save(session);
        Ok(Reply::Verdict(answer))
    }

    /// Adds labels to the session: those of the matching rules, once per request, and those of the
    /// tool if the call is allowed. Returns whether the rules' labels have now been added for this
    /// request.
    fn label(&self, turn: &mut ApplyContext<'_>, session: &mut Session) -> Result<bool, Fault> {
        let RuleEvaluation { marks, reads, .. } = self.weighed;
        if marks.is_empty() && reads.is_empty() {
            return Ok(false);
        }
        let came_to_the_rules = !matches!(
            (self.decision.verdict, self.decision.rule),
            (
                Verdict::Deny,
                Rule::K1 | Rule::K2 | Rule::R1 | Rule::R2 | Rule::R3 | Rule::R4 | Rule::P1 | Rule::P2
            ) | (Verdict::Hitl, Rule::R4)
        );
        if !came_to_the_rules {
            return Ok(self.was_labelled);
        }
        let mut gained = marks.clone();
        if let Some(own) = session.labels.as_ref().filter(|_| self.was_labelled) {
            // Add only the labels of rules that did not match on the earlier attempt.
            gained.retain(|label| own.count(label) == 0);
        }
        if self.decision.verdict == Verdict::Allow {
            gained.extend(reads.iter().cloned());
        }
        labels::gain(turn, session, self.path, gained.iter())?;
        Ok(true)
    }

    /// Returns the approval that caused a denial, so that the caller can look up its successor.
    fn refused_by(&self, approval: &CallApproval) -> Option<ApprovalId> {
        let is_theirs = self.decision.verdict == Verdict::Deny && self.decision.rule == Rule::R4;
        let known = approval.approval.as_ref().map(|approval| approval.id.clone());
        known.filter(|_| is_theirs)
    }

    fn allow(
        &self,
        turn: &mut ApplyContext<'_>,
        session: &mut Record<Session>,
        accounts: &mut Accounts,
        approval: CallApproval,
        mut nonces: Record<Nonces>,
    ) -> Result<Outcome, Fault> {
        let guard = self.path.effective();
        accounts.hold(turn, self.call, self.path)?;
        nonces.add(self.call.nonce);
        turn.save(nonces);
        count(session, self.call, guard, turn.now());
        let released_by = approval.approval.filter(|_| self.decision.approved);
        let id = released_by.as_ref().map(|approval| approval.id.clone());
        if let Some(approval) = released_by {
            approval::consume(turn, session, self.call, approval)?;
        }
        Ok(Outcome {
            phase: Phase::Allowed,
            approval: id,
            ticket: issue(turn, self.path),
            held: approval.held,
            waits_on: false,
        })
    }

    fn deny(
        &self,
        turn: &mut ApplyContext<'_>,
        session: &mut Record<Session>,
        accounts: &Accounts,
        approval: CallApproval,
    ) -> Result<Outcome, Fault> {
        let number = self.call.call_number;
        let may_pass = self.may_pass(accounts);
        if self.decision.rule == Rule::Q6 {
            warn(session, self.call, self.path.effective(), &self.decision.reason);
        }
        let holds_have_it = self.decision.rule == Rule::R5 && !accounts.own_is_spent();
        let trips = !holds_have_it && self.trips(session, may_pass);
        if trips {
            trip(turn, session, self.decision.reason.clone(), number)?;
        }
        let passes = may_pass && !trips;
        // A retransmitted request is not misbehavior (section 10 of the specification).
        let is_repeat = self.decision.rule == Rule::R3;
        if !passes && !is_repeat {
            session.denials = session.denials.saturating_add(1);
            if self.path.tripping().breakers.denials_exceeded(session.denials) {
                trip(turn, session, Reason::ConsecutiveDenials, number)?;
            }
        }
        Ok(Outcome {
            phase: if passes {
                Phase::DeniedRetryable
            } else {
                Phase::Denied
            },
            approval: None,
            ticket: None,
            // A pending call that is denied, for example by a halt, stays pending.
            waits_on: approval.held.is_some() || approval.stands_for.is_some(),
            held: approval.held,
        })
    }

    fn ask(
        &self,
        turn: &mut ApplyContext<'_>,
        session: &mut Record<Session>,
        accounts: &Accounts,
        approval: CallApproval,
    ) -> Outcome {
        // A call that is already pending keeps its approval. A call that was approved also keeps
        // it, and waits until the pause that blocks it is lifted.
        let given = approval.given();
        let waits_on = approval.held.is_some() || approval.stands_for.is_some() || given.is_some();
        let id = match approval.waits_for(session, self.call).or(given) {
            Some(id) => Some(id.clone()),
            None => approval::open(
                turn,
                session,
                self.call,
                self.path,
                accounts,
                &self.decision.reason,
                &self.weighed.noticed,
            ),
        };
        Outcome {
            phase: Phase::AwaitingApproval,
            approval: id,
            ticket: None,
            held: approval.held,
            waits_on,
        }
    }

    fn answer(
        &self,
        turn: &ApplyContext<'_>,
        session: &Record<Session>,
        accounts: &Accounts,
        outcome: &Outcome,
        sequence: u64,
    ) -> VerdictReply {
        let (call, decision, now) = (self.call, &self.decision, turn.now());
        let guard = self.path.effective();
        let repeats = identical(session, call).map_or(0, |last| last.repeats);
        let is_final = outcome.phase == Phase::Denied;
        let meter = accounts.meter_behind(&decision.reason);
        let again = || match meter {
            Some(_) => accounts.meters_bear_at().map(|then| then.since(now)),
            None => retry_after(guard, session, call, &decision.reason, now),
        };
        VerdictReply {
            session: call.session.clone(),
            call_number: call.call_number,
            verdict: decision.verdict,
            blocked_by: match meter {
                Some(meter) => Some(format!("{}#{}", meter.account, meter.name)),
                None => blocked_by(&decision.reason, session),
            },
            reason: decision.reason.clone(),
            also: decision.also.clone(),
            because: self.weighed.because(self.path, &decision.reason).map(Box::new),
            remaining: accounts.own_available(),
            repeats,
            warnings: match decision.verdict {
                Verdict::Allow => warnings(guard, session, accounts.own(), repeats, now),
                Verdict::Deny | Verdict::Hitl => Vec::new(),
            },
            retry_after: (!is_final).then(again).flatten(),
            authorization: outcome.ticket.clone().map(|ticket| {
                Box::new(Authorization {
                    ticket,
                    session: call.session.clone(),
                    call_number: call.call_number,
                    tool: call.tool.clone(),
                    digest: call.digest,
                })
            }),
            approval_id: outcome.approval.clone(),
            replayed: false,
            place: turn.place(sequence),
        }
    }

    /// Returns whether the denial is transient, so that the same request may succeed after a halt
    /// or pause is lifted, a window or period ends, or another hold is settled.
    fn may_pass(&self, accounts: &Accounts) -> bool {
        match &self.decision.reason {
            Reason::RunHalted(_) | Reason::SessionStale | Reason::SessionPaused => true,
            Reason::RateExceeded | Reason::WindowExceeded => true,
            reason if accounts.meter_behind(reason).is_some() => true,
            Reason::BudgetExhausted | Reason::BudgetOverrun => accounts.own_waits_for_holds(),
            Reason::ParentGuardDenied(_) | Reason::OrganizationQuotaExceeded => {
                accounts.shared_wait_for_holds()
            }
            _ => false,
        }
    }

    /// Returns whether the denial trips the session's circuit breaker. A transient lack of budget
    /// never does.
    fn trips(&self, session: &Session, may_pass: bool) -> bool {
        let decision = &self.decision;
        let of_money = matches!(decision.rule, Rule::R5 | Rule::R5b | Rule::Q1 | Rule::Q2);
        if may_pass && of_money {
            return false;
        }
        match self.path.tripping().trip_policy {
            // A policy rule of an enforcing guard specifies whether it trips.
            TripPolicy::Behaviour if decision.rule == Rule::P3 => {
                let found = found_by(self.path, &self.weighed.matched, true);
                let said =
                    |denied: &Denied| decision.reason == Reason::Policy(denied.rule.as_str().to_owned());
                first_denied(found).is_some_and(|denied| denied.trips && said(denied))
            }
            // The loop heuristics first deny with a warning that a model can act on.
            TripPolicy::Behaviour if decision.rule == Rule::Q6 => is_warned(session, self.path.tripping()),
            TripPolicy::Behaviour => decision.rule.trips_by_default(),
            // A retransmitted request is not misbehavior (section 10 of the specification), and
            // neither is a call that arrives while another one is pending.
            TripPolicy::EveryDenial if decision.rule == Rule::R3 || decision.reason == Reason::SessionPaused => false,
            // A session that is halted, ended, stale or already tripped does not need to trip, and
            // a probabilistic denial is not misbehavior.
            TripPolicy::EveryDenial => !matches!(decision.rule, Rule::K1 | Rule::K2 | Rule::R2 | Rule::X),
            TripPolicy::Never => false,
        }
    }
}

/// Creates the ticket for an allowed call, if the guard issues tickets.
fn issue(turn: &mut ApplyContext<'_>, path: &GuardPath) -> Option<Ticket> {
    let ttl = path.effective().ticket_ttl?;
    Some(Ticket {
        id: turn.mint("tkt_"),
        issued_at: turn.now(),
        expires_at: turn.now().plus(ttl),
        policy_digest: path.digest(),
        redeemed_by: None,
        halt_epoch: turn.cluster.halt_epoch,
        sequence: turn.next_sequence(),
    })
}
