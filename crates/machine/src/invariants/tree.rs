//! Invariants of guard trees, the account paths of holds, session counts, labels, halts and timers.

use std::collections::{BTreeMap, BTreeSet};

use decision::labels::LABELS_MAX;
use decision::{ApprovalId, GuardId, Labels, OrganizationId, SessionId, Timestamp};

use super::Check;
use crate::guard::path::{GUARD_DEPTH_MAX, branch};
use crate::row::{Guard, Halt, HaltMode, Hold, Key, Row, ScopeState, Session, Timer};
use crate::scope::{AccountId, GuardScope, Scope};

impl Check<'_> {
    /// Checks that a guard has a version, and that its parents exist and lead to a root.
    pub(super) fn guard(&mut self, scope: &GuardScope, guard: &Guard) {
        self.fail(guard.version > 0, || format!("guard {scope} has no version"));
        let organization = match scope {
            GuardScope::Ceiling | GuardScope::Default => {
                return self.fail(guard.parent.is_none(), || format!("guard {scope} has a parent"));
            }
            GuardScope::Organization(organization)
            | GuardScope::Agent(organization, _)
            | GuardScope::Named(organization, _) => organization,
        };
        let mut above = guard.parent.as_ref();
        let mut seen = BTreeSet::new();
        while let Some(parent) = above {
            let key = Key::Guard(GuardScope::Named(organization.clone(), parent.clone()));
            let Some(Row::SharedGuard(found)) = self.rows.get(&key) else {
                return self.fail(false, || {
                    format!("guard {scope}: its parent {parent} does not exist")
                });
            };
            if !seen.insert(parent) {
                return self.fail(false, || format!("guard {scope} is its own ancestor"));
            }
            above = found.parent.as_ref();
        }
        let depth = seen.len();
        self.fail(depth <= GUARD_DEPTH_MAX, || {
            format!("guard {scope} is too deep: {depth} levels")
        });
    }

    /// Checks that a hold's accounts belong to its session, are distinct, and are ordered from the
    /// session outwards.
    pub(super) fn path(&mut self, id: &SessionId, number: u64, hold: &Hold) {
        let Some(session) = self.find_session(id) else {
            return self.fail(false, || format!("hold {id}/{number} has no session"));
        };
        let (organization, agent) = (session.organization.clone(), session.agent.clone());
        let mut places = Vec::new();
        for account in &hold.accounts {
            let place = match account {
                AccountId::Session(of) => (of == id).then_some(0),
                AccountId::Guard(of, _) => (*of == organization).then_some(1),
                AccountId::Agent(of, who) => (*of == organization && *who == agent).then_some(2),
                AccountId::Organization(of) => (*of == organization).then_some(3),
            };
            self.fail(place.is_some(), || {
                format!("hold {id}/{number} was taken from the unrelated account {account}")
            });
            places.extend(place);
        }
        let distinct: BTreeSet<_> = hold.accounts.iter().collect();
        let once = distinct.len() == hold.accounts.len();
        self.fail(once && places.is_sorted(), || {
            format!("hold {id}/{number} has duplicate or unordered accounts: {:?}", hold.accounts)
        });
    }

    /// Adds a session to the recomputed scope states, and checks that its guard exists.
    pub(super) fn count(&mut self, session: &Session) {
        for place in session.tallies() {
            let tally = self.tallies.entry(place).or_default();
            if session.ended_at.is_none() {
                tally.open = tally.open.saturating_add(1);
            }
            if session.trip.is_some() {
                tally.tripped = tally.tripped.saturating_add(1);
            }
        }
        let above = branch(self.rows, &session.organization, session.guard.as_ref()).unwrap_or_default();
        for guard in above.iter().filter_map(|(scope, _)| scope.named()) {
            let agent = AccountId::Agent(session.organization.clone(), session.agent.clone());
            let tally = self.tallies.entry(agent).or_default();
            tally.enter(guard);
            if session.ended_at.is_some() {
                tally.leave(guard, Timestamp::ZERO);
            }
        }
        if let Some(guard) = &session.guard {
            let named = GuardScope::Named(session.organization.clone(), guard.clone());
            let there = self.rows.contains_key(&Key::Guard(named));
            self.fail(there, || format!("guard {guard} has a session, but does not exist"));
        }
    }

    /// Checks that the stored scope states equal the recomputed ones.
    pub(super) fn tallies(&mut self) {
        for (key, row) in self.rows {
            let (Key::Tally(of), Row::ScopeState(kept)) = (key, row) else {
                continue;
            };
            let counted = self.tallies.remove(of).unwrap_or_default();
            let counts = |tally: &ScopeState| (tally.open, tally.tripped);
            let stays = |tally: &ScopeState| -> BTreeMap<GuardId, (u32, u32)> {
                let stays = tally.guards.iter().flatten();
                stays
                    .map(|(guard, stay)| (guard.clone(), (stay.kept, stay.open)))
                    .collect()
            };
            let agree = counts(&counted) == counts(kept) && stays(&counted) == stays(kept);
            self.fail(agree, || {
                format!("the state of {of} is {kept:?}, but its sessions add up to {counted:?}")
            });
        }
        for (of, counted) in std::mem::take(&mut self.tallies) {
            self.fail(counted.open == 0 && counted.tripped == 0, || {
                format!("the state of {of} is missing, but its sessions add up to {counted:?}")
            });
        }
    }

    /// Checks that label sets are bounded and have positive counts, and that an agent's retained
    /// labels have expiry times and exactly one timer.
    pub(super) fn labels(&mut self) {
        let is_sound =
            |labels: &Labels| labels.0.len() <= LABELS_MAX + 1 && labels.0.values().all(|count| *count > 0);
        let (mut armed, mut holding) = (Vec::new(), Vec::new());
        for (key, row) in self.rows {
            let holds = match (key, row) {
                (Key::Due(_, Timer::LabelsExpiry(of, agent)), _) => {
                    armed.push(AccountId::Agent(of.clone(), agent.clone()));
                    true
                }
                (
                    Key::Tally(of),
                    Row::ScopeState(ScopeState {
                        labels: Some(held), ..
                    }),
                ) => {
                    holding.push(of.clone());
                    is_sound(&held.labels) && held.labels.0.keys().eq(held.until.keys())
                }
                (_, Row::Session(session)) => {
                    session.labels.iter().all(|own| is_sound(own) && !own.is_empty())
                }
                _ => true,
            };
            self.fail(holds, || format!("the labels of {key:?} are inconsistent"));
        }
        armed.sort();
        self.fail(armed == holding, || {
            format!("labels are retained on {holding:?}, but timers exist for {armed:?}")
        });
    }

    /// Checks that only a drain expires, that it has a timer, and that a released halt has no
    /// pending release.
    pub(super) fn halt(&mut self, scope: &Scope, halt: &Halt) {
        if let Scope::Session(id) = scope {
            self.of_a_session(&Key::Halt(scope.clone()), id);
        }
        let by_itself = halt.engaged && halt.mode == HaltMode::Drain;
        self.fail(by_itself || halt.until.is_none(), || {
            format!("the {:?} of {scope} has an expiry time, but is not an engaged drain", halt.mode)
        });
        if let Some(until) = halt.until {
            let armed = self
                .rows
                .contains_key(&Key::Due(until, Timer::DrainEnd(scope.clone())));
            self.fail(armed, || format!("the drain of {scope} has no timer"));
        }
        self.fail(halt.engaged || halt.release_requested.is_none(), || {
            format!("{scope} is released, but has a pending release")
        });
        self.fail(halt.epoch <= self.halt_epoch(), || {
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
        let until = match self.rows.get(&Key::Halt(scope.clone())) {
            Some(Row::Halt(halt)) => halt.until,
            _ => None,
        };
        self.fail(until == Some(at), || {
            format!("the drain of {scope} has a timer at {at}, but expires at {until:?}")
        });
    }

    /// Checks that an approval timer matches the expiry time of an unfinished approval.
    pub(super) fn approval_timer(&mut self, at: Timestamp, id: &ApprovalId) {
        let expires_at = self
            .find_approval(id)
            .filter(|approval| !approval.status.is_over())
            .map(|approval| approval.expires_at);
        self.fail(expires_at == Some(at), || {
            format!("approval {id} has a timer at {at}, but expires at {expires_at:?}")
        });
    }

    /// Checks that an entry of an organization's approval index points to one of its approvals.
    pub(super) fn approval_index(&mut self, organization: &OrganizationId, id: &ApprovalId) {
        let own = self
            .find_approval(id)
            .is_some_and(|approval| approval.organization == *organization);
        self.fail(own, || {
            format!("the index of {organization} lists approval {id}, which does not exist there")
        });
    }
}
