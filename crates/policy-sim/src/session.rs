//! Rebuilds the counters and the call history of a session from its audit entries. They are kept as
//! if the candidate had been in observe mode, so they include exactly the calls that really ran.

use std::collections::{BTreeMap, BTreeSet};

use haltgate_audit::facts::{DecisionInputs, Execution, Map as _, Usage};
use haltgate_audit::{Detail, Entry};
use haltgate_decision::facts::Mode;
use haltgate_decision::{AgentId, Digest, GuardId, OrganizationId, Rule, SessionId, SessionKey, Verdict};
use haltgate_state_machine::Owner;
use haltgate_state_machine::command::PreExec;
use haltgate_state_machine::replay::{
    is_polling, record_loop_denial, record_outcome, remember_call, subagent,
};
use haltgate_state_machine::row::guard::SharedBy;
use haltgate_state_machine::row::{Session, SharedGuard};
use haltgate_state_machine::{GuardPath, GuardScope};

use crate::breakers::outcome_report;

/// The state of a session, rebuilt from the audit log.
#[derive(Debug)]
pub(crate) struct PastSession {
    /// The session. The log has no results of calls, and this history treats them all as equal,
    /// which is the strictest case for the loop detectors.
    pub row: Session,
    /// The session with a history in which all results differ, which is the most lenient case.
    pub lenient: Session,
    pub continues_run: bool,
    /// The guards of the session's latest call that have prerequisites.
    pub prerequisite_guards: Vec<(GuardScope, SharedGuard)>,
    /// The ID of the root of the session's delegation tree, which may be the session itself.
    pub root: String,
    pub depth: u32,
    pub has_children: bool,
    /// Whether the counters in `row` are complete.
    pub has_counters: bool,
    /// Whether the two histories are complete, apart from the results.
    pub has_history: bool,
    /// The numbers of the calls that were allowed or required approval.
    pub answered: BTreeSet<u64>,
    /// The numbers of the allowed tool calls whose outcome has not been reported.
    running: BTreeSet<u64>,
}

impl PastSession {
    /// Rebuilds a session from the entry of its registration.
    pub fn new(entry: &Entry) -> Option<Self> {
        let organization = OrganizationId::parse(&entry.organization_id).ok()?;
        let agent = AgentId::parse(&entry.agent_id).ok()?;
        let mut row = Session::new(organization, agent, BTreeMap::new(), entry.timestamp);
        row.attribution = entry
            .attribution
            .as_ref()
            .and_then(|text| text.parse().ok())
            .map(Box::new);
        let mut continues_run = false;
        if let Detail::SessionOpened {
            guard,
            shared_session,
            session_key,
            previous_session,
            ..
        } = &entry.detail
        {
            continues_run = !previous_session.is_empty();
            row.guard = GuardId::parse(guard).ok();
            row.key = SessionKey::parse(session_key).ok();
            row.shared_by = shared_session.then_some(match entry.credential_id.is_empty() {
                true => SharedBy::Guard,
                false => SharedBy::ApiKey(Owner::Organization),
            });
        }
        Some(Self {
            lenient: row.clone(),
            row,
            continues_run,
            has_counters: true,
            prerequisite_guards: Vec::new(),
            root: entry.session_id.clone(),
            depth: 0,
            has_children: false,
            has_history: true,
            answered: BTreeSet::new(),
            running: BTreeSet::new(),
        })
    }

    /// Makes this session a delegated session of `parent`.
    pub fn attach_to(&mut self, parent: &mut Self) {
        parent.has_children = true;
        self.root.clone_from(&parent.root);
        self.depth = parent.depth.saturating_add(1);
        self.row.shared_by = self.row.shared_by.and(parent.row.shared_by);
        // The guards of delegations apply like the limits of a run, and are loaded as such.
        self.row.key = SessionKey::parse(&self.root).ok();
    }

    /// Records that the counters and the history have changed in an unknown way.
    pub fn invalidate(&mut self) {
        (self.has_counters, self.has_history) = (false, false);
    }

    /// Adds a call and its real verdict to the histories.
    pub fn remember(
        &mut self,
        call: &PreExec,
        inputs: &DecisionInputs<'_>,
        old: &GuardPath,
        new: &GuardPath,
    ) {
        let decision = inputs.decide();
        let guards = old
            .guards()
            .iter()
            .filter(|(_, guard)| guard.prerequisites().next().is_some());
        self.prerequisite_guards = guards.cloned().collect();
        self.has_history &= !((self.has_children || self.depth > 0) && old.ignores_subagents());
        if decision.verdict == Verdict::Allow {
            self.row.cancel_success(&call.tool);
        }
        if decision.verdict != Verdict::Deny {
            self.answered.insert(call.call_number);
        }
        // The log does not show which conversation a call belongs to, so those histories are not rebuilt.
        if inputs.metadata.in_conversation && old.separates_conversations() {
            self.has_history &= new.separates_conversations();
            return;
        }
        let is_polling = is_polling(old, Mode::Enforce, call);
        for histories in [&mut self.row.histories, &mut self.lenient.histories] {
            if decision.verdict == Verdict::Allow && call.model_call.is_none() {
                let history = histories.get_mut(subagent(old, call));
                remember_call(
                    history,
                    call,
                    is_polling,
                    &old.effective().breakers,
                    Some(&new.effective().breakers),
                );
                self.running.insert(call.call_number);
            } else if decision.verdict == Verdict::Deny && decision.rule == Rule::Q6 {
                record_loop_denial(
                    histories.get_mut(subagent(old, call)),
                    call,
                    is_polling,
                    old.effective(),
                    &decision.reason,
                );
            }
        }
    }

    /// Adds the outcome in a settlement to the histories.
    pub fn settle(&mut self, entry: &Entry) {
        let (Some(usage), Ok(id)) = (Usage::from_entry(entry), SessionId::parse(&entry.session_id)) else {
            return self.invalidate();
        };
        let number = entry.call_number;
        self.has_history &= usage.execution.is_none() || !self.running.contains(&number);
        // The log has two verdicts for such a call, which the session has counted once.
        self.has_counters &= usage.execution != Some(Execution::TakenOver);
        if let Some(success) = usage.success
            && self.running.remove(&number)
        {
            let mut report = outcome_report(id, number, !success || usage.error_signal, None);
            record_outcome(&mut self.row, None, &report);
            report.result = Some(Digest::sha256(&number.to_be_bytes()));
            record_outcome(&mut self.lenient, None, &report);
        }
    }
}
