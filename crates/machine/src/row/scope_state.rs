//! Counts of sessions: open and tripped, of an organization, an agent, a guard.

use std::collections::BTreeMap;

use decision::{GuardId, Labels, Reason, SessionId, Timestamp, Keyword};

use crate::row::session::Session;
use crate::scope::AccountId;

decision::stored! {
    /// Sessions of one organization, agent, or directly under one guard.
    #[derive(Default)]
    pub struct ScopeState {
        0 open: u32,
        /// With a tripped circuit, ended ones too as long as they are kept.
        1 tripped: u32,
        /// What a session that is gone has latched, until somebody resets it.
        2 latch: Option<Latch>,
        /// So many of the tripped sessions no longer latch what is above them: the scope was reset with them in it.
        3 lifted: Option<u32>,
        /// Of an agent: the guards that its sessions named, and those above them. A halt of one of them goes with the
        /// agent.
        4 guards: Option<BTreeMap<GuardId, GuardMembership>>,
        /// Of an agent: what counts for all its sessions. As long as this is set, its expiry is armed.
        5 labels: Option<HeldLabels>,
    }

    /// Labels, each until a time.
    #[derive(Default)]
    pub struct HeldLabels {
        0 labels: Labels,
        1 until: BTreeMap<Keyword, Timestamp>,
    }
}

impl HeldLabels {
    /// Drops those whose time is over.
    pub fn expire(&mut self, now: Timestamp) {
        self.until.retain(|_, until| now < *until);
        self.labels.0.retain(|label, _| self.until.contains_key(label));
    }
}

/// Guards that one agent's sessions are under at once: each call looks whether one of them is halted.
pub const STAYS_MAX: usize = 64;

decision::stored! {
    /// An agent's sessions under one guard.
    #[derive(Copy, Default)]
    pub struct GuardMembership {
        /// Sessions whose rows are there, ended ones too.
        0 kept: u32,
        1 open: u32,
        /// When the last one ended.
        2 left_at: Option<Timestamp>,
    }
}

impl GuardMembership {
    /// Says whether the agent was under the guard at a time, or has been since.
    pub fn since(&self, at: Timestamp) -> bool {
        self.open > 0 || self.left_at.is_some_and(|left| left >= at)
    }
}

decision::stored! {
    /// The first trip that a scope remembers.
    pub struct Latch {
        0 reason: Reason,
        1 at: Timestamp,
        2 session: SessionId,
    }
}

impl ScopeState {
    /// Says whether a trip below this scope still stops what the scope stops by it.
    pub fn is_latched(&self) -> bool {
        self.latch.is_some() || self.tripped > self.lifted.unwrap_or(0)
    }

    /// One of the tripped sessions was reset: with the last one the scope goes on too.
    pub fn reset_one(&mut self) {
        self.fewer_tripped();
        // Whether it was one of those that a reset of the scope lifted is not known: another's trip must not be.
        self.lifted = self
            .lifted
            .map(|lifted| lifted.saturating_sub(1))
            .filter(|lifted| *lifted > 0);
        if self.tripped == 0 {
            self.latch = None;
        }
    }

    /// A tripped session's rows go; what it latched stays.
    pub fn lose_one(&mut self, latch: impl FnOnce() -> Latch) {
        if self.is_latched() && self.latch.is_none() {
            self.latch = Some(latch());
        }
        self.fewer_tripped();
    }

    /// A session of the agent opens under a guard.
    pub fn enter(&mut self, guard: &GuardId) {
        let guards = self.guards.get_or_insert_default();
        let stay = guards.entry(guard.clone()).or_default();
        stay.kept = stay.kept.saturating_add(1);
        stay.open = stay.open.saturating_add(1);
    }

    /// It ends.
    pub fn leave(&mut self, guard: &GuardId, now: Timestamp) {
        if let Some(stay) = self.guards.as_mut().and_then(|guards| guards.get_mut(guard)) {
            stay.open = stay.open.saturating_sub(1);
            stay.left_at = Some(now);
        }
    }

    /// Its rows go.
    pub fn forget(&mut self, guard: &GuardId) {
        let Some(guards) = &mut self.guards else { return };
        if let Some(stay) = guards.get_mut(guard) {
            stay.kept = stay.kept.saturating_sub(1);
        }
        guards.retain(|_, stay| stay.kept > 0);
        if guards.is_empty() {
            self.guards = None;
        }
    }

    /// Lets the scope go on. Sessions that are tripped stay so, each for itself.
    pub fn reset(&mut self) {
        self.latch = None;
        self.lifted = Some(self.tripped).filter(|tripped| *tripped > 0);
    }

    /// A tripped session's rows go, and it latched nothing above it.
    pub fn fewer_tripped(&mut self) {
        self.tripped = self.tripped.saturating_sub(1);
        let lifted = self.lifted.map(|lifted| lifted.min(self.tripped));
        self.lifted = lifted.filter(|lifted| *lifted > 0);
    }
}

impl Session {
    /// Whose tallies the session counts in.
    pub fn tallies(&self) -> Vec<AccountId> {
        let organization = self.organization.clone();
        let mut of = vec![
            AccountId::Organization(organization.clone()),
            AccountId::Agent(organization.clone(), self.agent.clone()),
        ];
        of.extend(
            self.guard
                .clone()
                .map(|guard| AccountId::Guard(organization, guard)),
        );
        of
    }
}
