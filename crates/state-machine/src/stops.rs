//! Loads everything that stops a session, and decides whether an allowed call may still start
//! (section 10 of the specification).
//!
//! Time passes between an ALLOW and the start of its tool. Every path on which that ALLOW can be
//! used later asks [`Stops::check_start`], so that a stop holds on all of them. Where a caller
//! treats a stop differently on purpose, it uses another method of [`Stops`], which gives the reason.

use haltgate_decision::facts::{Mode, OutcomeBlock};
use haltgate_decision::{Facts, Limit, NanoUsd, Reason, SessionId, Status, Timestamp, Verdict, decide};

use crate::active_halts::ActiveHalts;
use crate::guard::applicable_guards::GuardPath;
use crate::guard::charged_accounts::{charged_accounts, display_name, is_only_observed, latched_guards};
use crate::guard::unresolved::check_allowed_call;
use crate::row::{Call, Fault, Hold, Phase, Read as _, Record, Rows, Run, Session, SessionStatus, Trip};
use crate::scope::AccountId;

/// The stops of a session at one log time, including those of its ancestors and of their runs.
#[derive(Debug, Clone)]
pub struct Stops {
    /// The engaged kill switches.
    pub(crate) halts: ActiveHalts,
    /// The trip of the outermost open circuit breaker. Its `origin` is set unless it happened in the
    /// session itself.
    pub(crate) trip: Option<Trip>,
    /// The name of the failed check, if a guard no longer permits the session's agent or depth.
    failed_permission: Option<&'static str>,
    /// Whether the session is active, is stale or has ended. Pauses have their own fields.
    liveness: Status,
    is_paused_by_operator: bool,
    /// Whether an ancestor is paused, by an operator or for an approval.
    is_ancestor_paused: bool,
    now: Timestamp,
}

impl Stops {
    /// Loads the stops of the session `id`, whose guard path is `path`.
    pub(crate) fn load(
        rows: &(impl Rows + ?Sized),
        id: &SessionId,
        session: &Session,
        path: &GuardPath,
        now: Timestamp,
    ) -> Result<Self, Fault> {
        // The timer that ends a delegation may not have fired yet.
        let is_expired = session
            .delegation
            .as_ref()
            .is_some_and(|delegation| now >= delegation.expires_at);
        let mut stops = Self {
            halts: ActiveHalts::load_with_path(rows, session, Some(id), path)?,
            trip: session.trip.clone(),
            failed_permission: failed_permission(session, path),
            liveness: match session.status {
                _ if is_expired || path.ancestors().iter().any(|ancestor| ancestor.is_ending()) => {
                    Status::Terminated
                }
                SessionStatus::Terminated => Status::Terminated,
                SessionStatus::Stale => Status::Stale,
                SessionStatus::Active | SessionStatus::Paused => Status::Active,
            },
            is_paused_by_operator: session.paused_by_operator,
            is_ancestor_paused: false,
            now,
        };
        stops.add_worker_run(rows, session)?;
        for ancestor in path.ancestors() {
            stops.is_paused_by_operator |= ancestor.paused_by_operator;
            stops.is_ancestor_paused |= ancestor.status == SessionStatus::Paused;
            if let Some(trip) = &ancestor.trip {
                stops.trip = Some(Trip {
                    origin: Some(ancestor.id.clone()),
                    ..trip.clone()
                });
            }
            stops.add_worker_run(rows, ancestor)?;
        }
        Ok(stops)
    }

    /// Adds the stops of a worker's run. A session that is not delegated needs no lookup, because
    /// it stores a copy of its run's stops.
    fn add_worker_run(&mut self, rows: &(impl Rows + ?Sized), session: &Session) -> Result<(), Fault> {
        if session.delegation.is_some()
            && let Some(id) = session.run_id()
            && let Some(run) = rows.get::<Run>(&id)?
        {
            self.is_paused_by_operator |= run.pause.is_some();
            self.trip = run.trip.or(self.trip.take());
        }
        Ok(())
    }

    /// Decides whether an allowed call may still start. Without a call, it decides whether anything
    /// may start in the session.
    ///
    /// The limits that the call has counted toward are not checked again. A pause for the approval of
    /// another call does not stop it either, because this call was allowed first.
    pub(crate) fn check_start(
        &self,
        rows: &(impl Rows + ?Sized),
        session: &Record<Session>,
        path: &GuardPath,
        call: Option<&Call>,
    ) -> Result<StartCheck, Fault> {
        let mut facts = Facts {
            // In pause mode, the call would need approval, but an allowed call cannot become pending.
            halt: self.halts.blocking_scope().cloned(),
            circuit_tripped: self.trip.is_some(),
            status: self.status(Status::Active, self.is_paused_by_operator),
            delegation_failed: self.failed_permission,
            ..Facts::default()
        };
        if let Some(call) = call {
            // The timers for the hold and for the deadline may not have fired yet.
            let hold = rows.get::<Hold>(&(session.id.clone(), call.reply.call_number))?;
            let deadline = call
                .supervision
                .as_ref()
                .and_then(|supervision| supervision.deadline);
            // Reporting the nonce as used makes `decide` deny a call that is over.
            facts.nonce_seen =
                call.phase != Phase::Allowed || hold.is_none_or(|hold| self.now >= hold.expires_at);
            if facts.nonce_seen {
                return Ok(StartCheck {
                    facts,
                    blocking_account: None,
                });
            }
            facts.outcome_block = match deadline {
                Some(deadline) if self.now >= deadline => Some(OutcomeBlock::Aborted),
                Some(_) | None => check_allowed_call(rows, session, path, call)?,
            };
        }
        let mut blocking_account = None;
        for id in blocking_accounts(rows, session, path)? {
            match id {
                AccountId::Organization(_) => facts.organization_exceeded = true,
                _ => blocking_account = blocking_account.or_else(|| Some(display_name(&id))),
            }
        }
        Ok(StartCheck {
            facts,
            blocking_account,
        })
    }

    /// Adds the stops to the facts of a call that has not been allowed. Such a call can wait for
    /// approval, so `facts.status` must already say how the session's own approvals affect it.
    pub(crate) fn restrict_new_call<'f>(&self, facts: Facts<'f>) -> Facts<'f> {
        Facts {
            halt: self.halts.halt.clone(),
            pause: self.halts.pause.clone(),
            circuit_tripped: self.trip.is_some(),
            status: self.status(
                facts.status,
                self.is_paused_by_operator || self.is_ancestor_paused,
            ),
            delegation_failed: self.failed_permission,
            ..facts
        }
    }

    /// Returns what prevents a new child of `parent` although allowed calls may start. A child is new
    /// work, so a drain and a pause for an approval apply to it.
    pub(crate) fn new_child_denial(&self, parent: &Session) -> Option<Reason> {
        let is_paused = parent.status == SessionStatus::Paused || self.is_ancestor_paused;
        let drain = self.halts.drain.clone().map(Reason::RunHalted);
        drain.or(is_paused.then_some(Reason::SessionPaused))
    }

    /// Returns the reason, other than the kill switch, why running tools must be canceled. The
    /// remaining stops let them finish.
    pub fn abort_reason(&self) -> Option<Reason> {
        match self.liveness {
            Status::Terminated => Some(Reason::SessionTerminated),
            _ => self.trip.as_ref().map(|_| Reason::CircuitOpen),
        }
    }

    /// Combines a call's own status with the session's, and with a pause that no approval overrides.
    fn status(&self, own: Status, is_paused: bool) -> Status {
        match self.liveness {
            Status::Active if is_paused => Status::Paused {
                is_pending_call: matches!(
                    own,
                    Status::Paused {
                        is_pending_call: true,
                        ..
                    }
                ),
                decided: false,
            },
            Status::Active => own,
            other => other,
        }
    }
}

/// The result of [`Stops::check_start`].
pub(crate) struct StartCheck {
    facts: Facts<'static>,
    /// The first account or guard below the organization that stops the call.
    blocking_account: Option<String>,
}

impl StartCheck {
    /// Returns the result as facts, to which a caller can add its own reasons for a denial.
    pub fn facts(&self) -> Facts<'_> {
        Facts {
            ancestor_denied: self.blocking_account.as_deref(),
            ..self.facts.clone()
        }
    }

    /// Returns whether the call has been reported or its hold has expired.
    pub fn is_over(&self) -> bool {
        self.facts.nonce_seen
    }
}

/// Returns the reason why a call with these facts is not allowed, or `None` if it is.
pub(crate) fn denial(facts: &Facts<'_>) -> Option<Reason> {
    let decision = decide(facts);
    (decision.verdict != Verdict::Allow).then_some(decision.reason)
}

/// Returns the accounts that stop even a call that has its hold, because they are suspended or
/// overdrawn, or because their guard is latched.
fn blocking_accounts(
    rows: &(impl Rows + ?Sized),
    session: &Record<Session>,
    path: &GuardPath,
) -> Result<Vec<AccountId>, Fault> {
    let mut blocking = Vec::new();
    for (id, mode) in charged_accounts(session, path) {
        let Some(account) = rows.account(&id)?.map(|account| Record::new(id, account)) else {
            continue;
        };
        // An approver can permit a call to overdraw the session's own account.
        let may_be_overdrawn = mode == Mode::Observe
            || is_only_observed(&account, path)
            || matches!(account.id, AccountId::Session(_));
        if account.limit == Limit::Suspended || (!may_be_overdrawn && account.overdraft() > NanoUsd::ZERO) {
            blocking.push(account.id);
        }
    }
    let latched = latched_guards(rows, session, path)?.into_iter();
    blocking.extend(latched.filter_map(|(id, mode)| (mode == Mode::Enforce).then_some(id)));
    Ok(blocking)
}

fn failed_permission(session: &Session, path: &GuardPath) -> Option<&'static str> {
    if session.depth() > path.effective().max_delegation_depth {
        return Some("depth_exceeded");
    }
    let named = session.guard.as_ref()?;
    let (_, guard) = path.named().find(|(id, _)| *id == named)?;
    (!guard.permits_agent(&session.agent)).then_some("guard_not_permitted")
}
