//! Invariants of [guard](crate::Guard) trees, the balances of [holds](crate::row::Hold),
//! session counts, labels, halts and timers.
//!
//! Guards form trees through their parents. A drain is a [halt](crate::row::Halt) that only refuses
//! new sessions.
//!
//! A scope state counts the open and the tripped sessions of an organization, agent or named guard.
//! For an agent, it also has a membership for each guard, which counts the agent's sessions under
//! that guard.

use std::collections::{BTreeMap, BTreeSet};

use haltgate_decision::session_labels::LABELS_MAX;
use haltgate_decision::{ApprovalId, GuardId, Labels, OrganizationId, SessionId, Timestamp};

use super::Check;
use crate::guard::applicable_guards::GUARD_DEPTH_MAX;
use crate::owner::Owner;
use crate::row::{BalanceId, Guard, Halt, HaltMode, Hold, Key, Row, ScopeState, Session, Timer};
use crate::scope::{GuardScope, Scope, ScopeId};

impl Check<'_> {
    /// Checks that a guard has a version, and that its parents exist and lead to a root.
    pub(super) fn guard(&mut self, scope: &GuardScope, guard: &Guard) {
        self.require(guard.version > 0, || format!("guard {scope} has no version"));
        let Some(organization) = scope.organization() else {
            return self.require(guard.parent.is_none(), || format!("guard {scope} has a parent"));
        };
        let mut next_parent = guard.parent.as_ref().filter(|_| !guard.deleted);
        let mut seen = BTreeSet::new();
        while let Some(parent) = next_parent {
            let key = Key::Guard(GuardScope::Named(
                organization.clone(),
                parent.clone(),
                scope.owner(),
            ));
            let stored = self.rows.get(&key);
            let Some(Row::SharedGuard(found)) =
                stored.filter(|row| !matches!(row, Row::SharedGuard(found) if found.deleted))
            else {
                return self.require(false, || {
                    format!("guard {scope}: its parent {parent} does not exist")
                });
            };
            if !seen.insert(parent) {
                return self.require(false, || format!("guard {scope} is its own ancestor"));
            }
            next_parent = found.parent.as_ref();
        }
        let depth = seen.len();
        self.require(depth <= GUARD_DEPTH_MAX, || {
            format!("guard {scope} is too deep: {depth} levels")
        });
    }

    /// Checks that a hold was taken once from each balance, and only from those that its session can use.
    pub(super) fn hold_balances(&mut self, id: &SessionId, number: u64, hold: &Hold) {
        let balances = BTreeSet::from_iter(hold.charges.iter().map(|charge| &charge.balance));
        let are_related = self.find_session(id).is_some_and(|session| {
            balances.iter().all(|balance| match balance {
                BalanceId::Scope(ScopeId::Session(owner)) => {
                    // An enclosing session may have been deleted.
                    self.find_session(owner)
                        .is_none_or(|owner| owner.organization == session.organization)
                }
                BalanceId::Scope(scope @ ScopeId::Agent(..)) => *scope == session.agent_scope(),
                BalanceId::Scope(scope) => scope.organization() == Some(&session.organization),
                BalanceId::Budget(key) => {
                    ["", session.organization.as_str()].contains(&key.organization.as_str())
                }
            })
        });
        self.require(are_related && balances.len() == hold.charges.len(), || {
            format!(
                "hold {id}/{number} has duplicate or unrelated balances: {:?}",
                hold.charges
            )
        });
    }

    /// Adds a session to the recomputed scope states, and checks that its guard exists.
    pub(super) fn count_session(&mut self, session: &Session) {
        for scope in session.scopes() {
            let state = self.scope_states.entry(scope).or_default();
            if session.ended_at.is_none() {
                state.open = state.open.saturating_add(1);
            }
            state.add_evicted(session.evicted_until.is_some().into());
        }
        for scope in session
            .trip_scopes()
            .into_iter()
            .filter(|_| session.own_trip().is_some())
        {
            let state = self.scope_states.entry(scope).or_default();
            state.tripped = state.tripped.saturating_add(1);
        }
        // The session counts toward its agent's membership in its guard and in every ancestor.
        for guard in session.guard_names() {
            let state = self.scope_states.entry(session.agent_scope()).or_default();
            state.enter(guard);
            if session.ended_at.is_some() {
                state.leave(guard, Timestamp::ZERO);
            }
        }
        if let Some(guard) = &session.guard {
            let key = |owner| {
                Key::Guard(GuardScope::Named(
                    session.organization.clone(),
                    guard.clone(),
                    owner,
                ))
            };
            let exists = Owner::HIGHEST_FIRST
                .into_iter()
                .any(|owner| self.rows.contains_key(&key(owner)));
            self.require(exists, || {
                format!("guard {guard} has a session, but does not exist")
            });
        }
    }

    /// Checks that the stored scope states equal the recomputed ones.
    pub(super) fn scope_states(&mut self) {
        for (key, row) in self.rows {
            let (Key::ScopeState(owner), Row::ScopeState(stored)) = (key, row) else {
                continue;
            };
            let counted = self.scope_states.remove(owner).unwrap_or_default();
            let counts = |state: &ScopeState| {
                [
                    state.open,
                    state.evicted.unwrap_or(0),
                    state.tripped,
                    state.stopped_runs,
                    state.labeled_runs,
                    state.limited_runs.unwrap_or(0),
                ]
            };
            let memberships = |state: &ScopeState| -> BTreeMap<GuardId, (u32, u32)> {
                let memberships = state.guards.iter().flatten();
                memberships
                    .map(|(guard, membership)| (guard.clone(), (membership.stored, membership.open)))
                    .collect()
            };
            let agree = counts(&counted) == counts(stored) && memberships(&counted) == memberships(stored);
            self.require(agree, || {
                format!("the state of {owner} is {stored:?}, but its sessions add up to {counted:?}")
            });
        }
        for (owner, counted) in std::mem::take(&mut self.scope_states) {
            let counts = [
                counted.open,
                counted.tripped,
                counted.stopped_runs,
                counted.labeled_runs,
                counted.limited_runs.unwrap_or(0),
            ];
            self.require(counts == [0; 5], || {
                format!("the state of {owner} is missing, but its sessions add up to {counted:?}")
            });
        }
    }

    /// Checks that label sets are bounded and have positive counts, and that an agent's retained
    /// labels have expiry times and exactly one timer.
    pub(super) fn labels(&mut self) {
        // A full set can have one more label, which stands for all those that did not fit.
        let is_valid =
            |labels: &Labels| labels.0.len() <= LABELS_MAX + 1 && labels.0.values().all(|count| *count > 0);
        // Collect the agents that have an expiry timer and those that have labels. The two lists
        // must be equal.
        let (mut scheduled, mut with_labels) = (Vec::new(), Vec::new());
        for (key, row) in self.rows {
            let valid = match (key, row) {
                (Key::Timer(_, Timer::LabelsExpiry(owner, agent)), _) => {
                    scheduled.push(ScopeId::Agent(owner.clone(), agent.clone()));
                    true
                }
                (
                    Key::ScopeState(owner),
                    Row::ScopeState(ScopeState {
                        labels: Some(retained),
                        ..
                    }),
                ) => {
                    with_labels.push(owner.clone());
                    is_valid(&retained.labels) && retained.labels.0.keys().eq(retained.until.keys())
                }
                (_, Row::Session(session)) => session
                    .labels
                    .iter()
                    .all(|labels| is_valid(labels) && !labels.is_empty()),
                _ => true,
            };
            self.require(valid, || format!("the labels of {key:?} are inconsistent"));
        }
        scheduled.sort();
        self.require(scheduled == with_labels, || {
            format!("labels are retained on {with_labels:?}, but timers exist for {scheduled:?}")
        });
    }

    /// Checks that only a drain expires, that it has a timer, and that a released halt has no
    /// pending release. Also checks that a halted session exists and that the halt's epoch is not
    /// in the future.
    pub(super) fn halt(&mut self, scope: &Scope, halt: &Halt) {
        if let Scope::Session(id) = scope {
            self.session_exists(&Key::Halt(scope.clone()), id);
        }
        let is_drain = halt.engaged && halt.mode == HaltMode::Drain;
        self.require(is_drain || halt.until.is_none(), || {
            format!(
                "the {:?} of {scope} has an expiry time, but is not an engaged drain",
                halt.mode
            )
        });
        if let Some(until) = halt.until {
            let scheduled = self
                .rows
                .contains_key(&Key::Timer(until, Timer::DrainEnd(scope.clone())));
            self.require(scheduled, || format!("the drain of {scope} has no timer"));
        }
        self.require(halt.engaged || halt.release_requested.is_none(), || {
            format!("{scope} is released, but has a pending release")
        });
        self.require(halt.epoch <= self.halt_epoch(), || {
            format!("{scope} has the future halt epoch {}", halt.epoch)
        });
    }

    fn halt_epoch(&self) -> u64 {
        match self.rows.get(&Key::Cluster) {
            Some(Row::Cluster(cluster)) => cluster.halt_epoch,
            _ => 0,
        }
    }

    /// Checks that a drain timer matches the expiry time of a drain.
    pub(super) fn drain_timer(&mut self, at: Timestamp, scope: &Scope) {
        let has_drain = match self.rows.get(&Key::Halt(scope.clone())) {
            Some(Row::Halts(halts)) => halts.engaged().any(|halt| halt.until == Some(at)),
            _ => false,
        };
        self.require(has_drain, || {
            format!("{scope} has a timer at {at}, but no drain expires then")
        });
    }

    /// Checks that an approval timer matches the expiry time of an unfinished approval.
    pub(super) fn approval_timer(&mut self, at: Timestamp, id: &ApprovalId) {
        let expires_at = self
            .find_approval(id)
            .filter(|approval| !approval.status.is_final())
            .map(|approval| approval.expires_at);
        self.require(expires_at == Some(at), || {
            format!("approval {id} has a timer at {at}, but expires at {expires_at:?}")
        });
    }

    /// Checks that an entry of an organization's approval index points to one of its approvals.
    pub(super) fn approval_index(&mut self, organization: &OrganizationId, id: &ApprovalId) {
        let exists = self
            .find_approval(id)
            .is_some_and(|approval| approval.organization == *organization);
        self.require(exists, || {
            format!("the index of {organization} lists approval {id}, which does not exist there")
        });
    }
}
