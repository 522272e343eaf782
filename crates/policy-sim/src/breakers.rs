//! Runs only the circuit breakers over a recorded session. They detect repeated identical calls
//! (rule R6 in the specification) and other signs of a loop (rule Q6).
//!
//! `haltgate-bench breakers` uses this to try breaker settings on past traffic. The
//! simulation uses the same code as the state machine's handler for real calls.
//!
//! A [guard](haltgate_state_machine::Guard) includes the breaker settings.

use std::collections::BTreeMap;

use haltgate_decision::{
    AgentId, DenyReason, Digest, IdError, OrganizationId, Reason, Rule, SessionId, Timestamp, ToolName,
    decide,
};
use haltgate_state_machine::command::{Execution, PostExec, PreExec, Principal};
use haltgate_state_machine::replay::{
    behavior_facts, is_polling_under, limits_repeats, record_loop_denial, record_outcome, remember_call,
    warnings_exhausted, warns_first,
};
use haltgate_state_machine::row::{Guard, Session, SharedGuard};

/// Simulates the circuit breakers of one session under one guard.
#[derive(Debug)]
pub struct BreakerSimulator<'g> {
    guard: &'g Guard,
    /// A copy of `guard` that caches its explicit settings.
    shared: SharedGuard,
    session: Session,
    /// A placeholder, because the commands require a caller.
    by: Principal,
    id: SessionId,
    /// Whether the circuit breaker has tripped.
    pub tripped: bool,
}

impl<'g> BreakerSimulator<'g> {
    /// Starts a simulated session.
    ///
    /// # Errors
    /// Does not fail in practice, because the IDs that it parses are constants.
    pub fn new(guard: &'g Guard) -> Result<Self, IdError> {
        let (organization, agent) = (OrganizationId::parse("replay")?, AgentId::parse("replay")?);
        Ok(Self {
            guard,
            shared: guard.clone().into(),
            session: Session::new(organization, agent, BTreeMap::new(), Timestamp::ZERO),
            by: Principal::cluster_wide(""),
            id: SessionId::parse("replay")?,
            tripped: false,
        })
    }

    /// Evaluates a call and returns the reasons for denying it, in rule order. The result is empty
    /// if the call is allowed. This also updates the session's counters and can trip the circuit
    /// breaker. `digest` is the hash of the call's parameters.
    pub fn evaluate(&mut self, number: u64, tool: ToolName, digest: Digest) -> Vec<Reason> {
        if self.tripped {
            return vec![Reason::CircuitOpen];
        }
        let call = PreExec::new(self.by.clone(), self.id.clone(), number, tool, Some(digest));
        let history = &mut self.session.histories.main;
        let is_polling = is_polling_under([&self.shared].into_iter(), &self.guard.breakers, &call);
        let decision = decide(&behavior_facts(history, self.guard, &call, is_polling));
        match decision.rule {
            rule if warns_first(rule, &call, limits_repeats(&self.shared)) => {
                record_loop_denial(history, &call, is_polling, self.guard, &decision.reason);
                self.tripped = warnings_exhausted(history, self.guard);
            }
            Rule::R6 => self.tripped = true,
            _ => remember_call(history, &call, is_polling, &self.guard.breakers, None),
        }
        let reasons = [decision.reason].into_iter().chain(decision.also);
        reasons
            .filter(|reason| reason.deny_reason() != DenyReason::Unspecified)
            .collect()
    }

    /// Reports the outcome of an allowed call.
    pub fn report(&mut self, number: u64, failed: bool, result: Option<Digest>) {
        let report = outcome_report(self.id.clone(), number, failed, result);
        record_outcome(&mut self.session, None, &report);
    }
}

/// Returns a report that contains only what the loop detectors read.
pub(crate) fn outcome_report(
    session: SessionId,
    number: u64,
    failed: bool,
    result: Option<Digest>,
) -> PostExec {
    PostExec {
        success: !failed,
        result,
        ..PostExec::new(Principal::cluster_wide(""), session, number, Execution::Completed)
    }
}
