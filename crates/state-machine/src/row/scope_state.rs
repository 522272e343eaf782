//! The state that an organization, agent or named guard shares across its sessions. Each of these
//! scopes is identified by the same `ScopeId` as its balance.
//!
//! When a session's circuit breaker trips, it can also block other sessions of its guard, and of
//! its user or agent, until an operator resets it. Such a scope is called latched.
//!
//! A scope is latched in two cases. Either a tripped session still exists and tripped after the
//! scope's last reset (`tripped` exceeds `unlatched`), or such a session has been deleted and its
//! trip was saved in `latch`.

use std::collections::BTreeMap;

use haltgate_decision::{GuardId, Keyword, Labels, Reason, SessionId, Timestamp};

use crate::row::guard::{DEFAULT_MAX_AGENT_SESSIONS, DEFAULT_MAX_ORGANIZATION_SESSIONS, Guard};
use crate::row::session::Session;
use crate::scope::ScopeId;

haltgate_decision::stored! {
    /// The session counts, latch and labels of an organization, agent or named guard. A guard
    /// counts only the sessions that registered directly under it.
    #[derive(Default)]
    pub struct ScopeState {
        /// The number of open sessions.
        0 open: u32,
        /// The number of tripped sessions, including ended ones until they are deleted.
        1 tripped: u32,
        /// The circuit breaker trip of a session that has been deleted. It continues to block the
        /// scope until an operator resets it.
        2 latch: Option<Latch>,
        /// The number of tripped sessions that no longer latch the scope, because the scope was
        /// reset after they tripped.
        3 unlatched: Option<u32>,
        /// For an agent, the named guards that its sessions registered under, and their ancestors.
        /// A halt of any of them applies to all of the agent's sessions.
        4 guards: Option<BTreeMap<GuardId, GuardMembership>>,
        /// For an agent, the labels that apply to all of its sessions. An expiry timer exists
        /// whenever this is set.
        5 labels: Option<RetainedLabels>,
        /// For an agent, the number of runs that have a halt, a pause or a tripped circuit breaker.
        6 stopped_runs: u32,
        /// For an agent, the number of runs that have labels and no open session.
        7 labeled_runs: u32,
        /// For an agent, the number of runs whose limits are retained for the longer period. `None`
        /// is zero.
        8 limited_runs: Option<u32>,
        /// The number of open sessions that are [evicted](Session::evicted_until). `None` is zero.
        9 evicted: Option<u32>,
    }

    /// The labels that are retained on an agent.
    #[derive(Default)]
    pub struct RetainedLabels {
        /// The labels and their counts.
        0 labels: Labels,
        /// The log time at which each label expires. Log time is the time that the leader puts into
        /// each Raft log entry.
        1 until: BTreeMap<Keyword, Timestamp>,
    }
}

impl RetainedLabels {
    /// Removes the labels that have expired.
    pub fn expire(&mut self, now: Timestamp) {
        self.until.retain(|_, until| now < *until);
        self.labels.0.retain(|label, _| self.until.contains_key(label));
    }
}

/// The maximum number of named guards that an agent's sessions can be under at once. Every call
/// checks each of them for a halt.
pub const AGENT_GUARDS_MAX: usize = 64;

haltgate_decision::stored! {
    /// The sessions of one agent under one named guard.
    #[derive(Copy, Default)]
    pub struct GuardMembership {
        /// The number of sessions that have not been deleted, including ended ones.
        0 stored: u32,
        /// The number of open sessions.
        1 open: u32,
        /// The log time at which one of these sessions most recently ended.
        2 left_at: Option<Timestamp>,
    }
}

impl GuardMembership {
    /// Returns whether the agent has been under the guard at any time since `at`.
    pub fn was_member_since(&self, at: Timestamp) -> bool {
        self.open > 0 || self.left_at.is_some_and(|left| left >= at)
    }
}

haltgate_decision::stored! {
    /// The trip of a deleted session that still blocks a scope. Only the first such trip is saved.
    pub struct Latch {
        /// The reason for the trip.
        0 reason: Reason,
        /// The log time of the trip.
        1 at: Timestamp,
        /// The session that tripped.
        2 session: SessionId,
    }
}

impl ScopeState {
    /// Returns the number of sessions that count toward the scope's limit.
    pub fn live(&self) -> u32 {
        self.open.saturating_sub(self.evicted.unwrap_or(0))
    }

    /// Changes the number of evicted sessions.
    pub(crate) fn add_evicted(&mut self, change: i32) {
        let count = self.evicted.unwrap_or(0).saturating_add_signed(change);
        self.evicted = Some(count).filter(|count| *count > 0);
    }

    /// Returns whether a trip in this scope has not been reset yet.
    pub fn is_latched(&self) -> bool {
        self.latch.is_some() || self.tripped > self.unlatched.unwrap_or(0)
    }

    /// Records that one tripped session was reset. Resetting the last one also clears the latch.
    pub fn reset_one(&mut self) {
        self.decrement_tripped();
        // It is unknown whether this session is counted in `unlatched`. Assume that it is, because
        // the opposite mistake would unblock the scope while another session's trip should still
        // block it.
        self.unlatched = self
            .unlatched
            .map(|unlatched| unlatched.saturating_sub(1))
            .filter(|unlatched| *unlatched > 0);
        if self.tripped == 0 {
            self.latch = None;
        }
    }

    /// Records that a tripped session is deleted, and preserves its latch.
    pub fn remove_tripped(&mut self, latch: impl FnOnce() -> Latch) {
        if self.is_latched() && self.latch.is_none() {
            self.latch = Some(latch());
        }
        self.decrement_tripped();
    }

    /// Records that a session of the agent was opened under a guard.
    pub fn enter(&mut self, guard: &GuardId) {
        let guards = self.guards.get_or_insert_default();
        let membership = guards.entry(guard.clone()).or_default();
        membership.stored = membership.stored.saturating_add(1);
        membership.open = membership.open.saturating_add(1);
    }

    /// Records that a session under a guard ended.
    pub fn leave(&mut self, guard: &GuardId, now: Timestamp) {
        if let Some(membership) = self.guards.as_mut().and_then(|guards| guards.get_mut(guard)) {
            membership.open = membership.open.saturating_sub(1);
            membership.left_at = Some(now);
        }
    }

    /// Records that a session under a guard was deleted.
    pub fn forget(&mut self, guard: &GuardId) {
        let Some(guards) = &mut self.guards else { return };
        if let Some(membership) = guards.get_mut(guard) {
            membership.stored = membership.stored.saturating_sub(1);
        }
        guards.retain(|_, membership| membership.stored > 0);
        if guards.is_empty() {
            self.guards = None;
        }
    }

    /// Clears the scope's latch. The sessions that have tripped stay tripped.
    pub fn reset(&mut self) {
        self.latch = None;
        self.unlatched = Some(self.tripped).filter(|tripped| *tripped > 0);
    }

    /// Decrements the number of tripped sessions without changing the latch.
    pub fn decrement_tripped(&mut self) {
        self.tripped = self.tripped.saturating_sub(1);
        let unlatched = self.unlatched.map(|unlatched| unlatched.min(self.tripped));
        self.unlatched = unlatched.filter(|unlatched| *unlatched > 0);
    }
}

impl Session {
    /// Returns each scope whose live sessions the guard limits, with the limit and its setting.
    pub(crate) fn session_limits(&self, guard: &Guard) -> [(ScopeId, u32, &'static str); 2] {
        let per_agent = guard.max_agent_sessions.unwrap_or(DEFAULT_MAX_AGENT_SESSIONS);
        let per_organization = guard
            .max_organization_sessions
            .unwrap_or(DEFAULT_MAX_ORGANIZATION_SESSIONS);
        let organization = ScopeId::Organization(self.organization.clone());
        [
            (self.agent_scope(), per_agent, "max_sessions_per_agent"),
            (organization, per_organization, "max_sessions_per_organization"),
        ]
    }

    /// Returns the scopes whose [`ScopeState`] counts this session.
    pub fn scopes(&self) -> Vec<ScopeId> {
        let organization = ScopeId::Organization(self.organization.clone());
        [organization, self.agent_scope()]
            .into_iter()
            .chain(self.guard_scope())
            .collect()
    }

    /// Returns the scopes whose [`ScopeState`] counts this session's trip.
    pub(crate) fn trip_scopes(&self) -> Vec<ScopeId> {
        std::iter::once(self.caller_scope())
            .chain(self.guard_scope())
            .collect()
    }

    /// Returns the scope that a trip latches if `latch_scope` is `agent`. This is the user if the
    /// session has one, because one of an agent's users must not be able to stop the others.
    pub(crate) fn caller_scope(&self) -> ScopeId {
        let user = self
            .user()
            .map(|user| ScopeId::User(self.organization.clone(), user.clone()));
        user.unwrap_or_else(|| self.agent_scope())
    }

    fn guard_scope(&self) -> Option<ScopeId> {
        Some(ScopeId::Guard(self.organization.clone(), self.guard.clone()?))
    }
}
