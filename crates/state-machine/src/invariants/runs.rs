//! Invariants of runs and of pending actions.
//!
//! A pending action is something that a user has done and that revoking the user would cancel.

use std::collections::BTreeSet;

use haltgate_decision::SessionId;

use super::Check;
use crate::guard::run_limits::forbidden_setting;
use crate::row::key::CallFingerprint;
use crate::row::{BalanceId, Guard, Key, PendingAction, Row, Run, Session, Timer};
use crate::scope::{GuardScope, RunId, Scope, ScopeId};

impl<'a> Check<'a> {
    fn find_run(&self, id: &RunId) -> Option<&'a Run> {
        match self.rows.get(&Key::Run(id.clone())) {
            Some(Row::Run(run)) => Some(run),
            _ => None,
        }
    }

    /// Checks the rows that belong to runs, and adds the runs to the recomputed scope states.
    pub(super) fn runs(&mut self) {
        self.allowed_calls();
        for (key, row) in self.rows {
            let is_valid = match (key, row) {
                (Key::Run(id), Row::Run(run)) => self.run(id, run),
                (Key::RunIndex(session), Row::RunId(id)) => {
                    let run = self.find_run(id);
                    run.is_some_and(|run| run.session_ids().contains(session))
                }
                (Key::Timer(at, Timer::RunExpiry(id)), _) => {
                    self.find_run(id).is_some_and(|run| run.expires_at == Some(*at))
                }
                (Key::Halt(Scope::Run(id)), _) => self.find_run(id).is_some(),
                (Key::Guard(GuardScope::Run(id, layer)), Row::SharedGuard(guard)) => {
                    let unversioned = Guard {
                        version: 0,
                        ..Guard::clone(guard)
                    };
                    self.find_run(id).and_then(Run::limit_layers) > Some(*layer)
                        && forbidden_setting(&unversioned).is_none()
                }
                (Key::Balance(BalanceId::Scope(ScopeId::Session(id))), Row::Balance(balance)) => {
                    let is_latest =
                        |row: &Row| matches!(row, Row::Run(run) if run.session.as_ref() == Some(id));
                    self.find_session(id).is_some()
                        || balance.run_budget.is_some() && self.rows.values().any(is_latest)
                }
                (Key::Session(id), Row::Session(session)) => self.agrees_with_run(id, session),
                _ => true,
            };
            self.require(is_valid, || format!("{key:?} is inconsistent with its run"));
        }
    }

    /// Checks that each entry in the index of allowed calls belongs to exactly one call.
    fn allowed_calls(&mut self) {
        let (mut indexed, mut owned) = (Vec::new(), Vec::<&CallFingerprint>::new());
        for (key, row) in self.rows {
            match (key, row) {
                (Key::AllowedCall(fingerprint), _) => indexed.push(fingerprint),
                (Key::PrunedCall(_, _, fingerprint), _) => owned.push(fingerprint),
                (_, Row::Call(call)) => owned.extend(BTreeSet::from_iter(call.fingerprints.iter().flatten())),
                _ => {}
            }
        }
        owned.sort();
        self.require(indexed == owned, || {
            "the index of allowed calls disagrees with the calls".to_owned()
        });
    }

    /// Returns whether a run agrees with its halt, its session, its timer, its index entries and
    /// the guards that store its limits.
    fn run(&mut self, id: &RunId, run: &Run) -> bool {
        let agent = self.scope_states.entry(id.agent_scope()).or_default();
        agent.stopped_runs = agent.stopped_runs.saturating_add(run.is_stopped().into());
        agent.labeled_runs = agent.labeled_runs.saturating_add(run.labels.is_some().into());
        let limited = agent.limited_runs.get_or_insert(0);
        *limited = limited.saturating_add(run.retains_limits().into());
        let has_layer = |layer| {
            self.rows
                .contains_key(&Key::Guard(GuardScope::Run(id.clone(), layer)))
        };
        let halt = self.rows.get(&Key::Halt(Scope::Run(id.clone())));
        let session = run
            .session
            .as_ref()
            .and_then(|session| self.find_session(session));
        let has_timer = |at| {
            self.rows
                .contains_key(&Key::Timer(at, Timer::RunExpiry(id.clone())))
        };
        let is_indexed = |session: &SessionId| matches!(self.rows.get(&Key::RunIndex(session.clone())), Some(Row::RunId(found)) if found == id);
        run.halt.is_some() == matches!(halt, Some(Row::Halts(halts)) if halts.is_engaged())
            && run.is_open == session.is_some_and(is_open_root)
            && run.expires_at.is_some() == run.retention().is_some()
            && run.expires_at.is_none_or(has_timer)
            && run.session_ids().into_iter().all(is_indexed)
            && (0..run.limit_layers().unwrap_or(0)).all(has_layer)
    }

    /// Returns whether an open session is its run's latest one, and has the run's pause, trip,
    /// limits and budget.
    fn agrees_with_run(&self, id: &SessionId, session: &Session) -> bool {
        let Some(run) = session.run_id().filter(|_| is_open_root(session)) else {
            return true;
        };
        let budget = match self.rows.get(&Key::Guard(GuardScope::Run(run.clone(), 0))) {
            Some(Row::SharedGuard(limits)) => limits.budget,
            _ => None,
        };
        let enforced = match self.rows.get(&Key::Balance(BalanceId::session(id))) {
            Some(Row::Balance(balance)) => balance.run_budget,
            _ => None,
        };
        self.find_run(&run).is_some_and(|run| {
            run.session.as_ref() == Some(id)
                && run.limit_layers() == session.limit_layers
                && budget == enforced.map(|enforced| enforced.total)
                && run.pause.is_some() == session.pause.is_some()
                && (run.trip.is_none() || session.trip.is_some())
                && run.labels.is_none()
        })
    }

    /// Checks that the table of pending actions lists exactly the granted approvals, the first
    /// requests under the two-person rule and the console sessions.
    pub(super) fn pending_actions(&mut self) {
        for (key, row) in self.rows {
            let (action, is_pending) = match (key, row) {
                (Key::Approval(id), Row::Approval(approval)) => (
                    PendingAction::Approval(id.clone()),
                    approval.has_unused_approval(),
                ),
                (Key::Halt(scope), Row::Halts(halts)) => {
                    for halt in &halts.all {
                        let action = PendingAction::Release(scope.clone(), halt.owner);
                        self.require_listed(key, action, halt.release_requested.is_some());
                    }
                    continue;
                }
                (Key::IssuerProposal(name), _) => (PendingAction::Issuer(name.clone()), true),
                (Key::Answer(id), _) => (PendingAction::Answer(id.clone()), true),
                (Key::Revoked(key), Row::Revoked(revoked)) => (
                    PendingAction::Reinstatement(key.clone()),
                    revoked.reinstate_requested.is_some(),
                ),
                (Key::Credential(id), Row::Credential(credential)) => (
                    PendingAction::ConsoleSession(id.clone()),
                    credential.console.is_some() && credential.user.is_none(),
                ),
                (Key::PendingAction(action), Row::Actor(actor)) => {
                    let exists = self.rows.contains_key(&subject(action));
                    self.require(exists, || {
                        format!("{action:?} refers to a row that does not exist")
                    });
                    let is_indexed = actor.revocation_keys.iter().all(|user| {
                        self.rows
                            .contains_key(&Key::PendingActionIndex(user.clone(), action.clone()))
                    });
                    self.require(is_indexed, || format!("{action:?} is missing from the index"));
                    continue;
                }
                (Key::PendingActionIndex(user, action), _) => {
                    let row = self.rows.get(&Key::PendingAction(action.clone()));
                    let is_current =
                        matches!(row, Some(Row::Actor(actor)) if actor.revocation_keys.contains(user));
                    self.require(is_current, || format!("{key:?} has no matching pending action"));
                    continue;
                }
                _ => continue,
            };
            self.require_listed(key, action, is_pending);
        }
    }

    fn require_listed(&mut self, key: &Key, action: PendingAction, is_pending: bool) {
        let is_listed = self.rows.contains_key(&Key::PendingAction(action));
        self.require(is_listed == is_pending, || {
            format!("{key:?} and the table of pending actions disagree")
        });
    }
}

fn is_open_root(session: &Session) -> bool {
    session.ended_at.is_none() && session.delegation.is_none()
}

/// Returns the key of the row that a pending action refers to.
fn subject(action: &PendingAction) -> Key {
    match action.clone() {
        PendingAction::Approval(id) => Key::Approval(id),
        PendingAction::Answer(id) => Key::Answer(id),
        PendingAction::Issuer(name) => Key::IssuerProposal(name),
        PendingAction::Release(scope, _) => Key::Halt(scope),
        PendingAction::Reinstatement(key) => Key::Revoked(key),
        PendingAction::ConsoleSession(id) => Key::Credential(id),
    }
}
