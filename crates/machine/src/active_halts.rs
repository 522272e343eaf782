//! Finds the halts that apply to a session.
//!
//! A halt is an engaged kill switch. It applies to a session if it is engaged globally, or for the
//! session's organization, its agent, one of its named guards, or the session itself.
//!
//! Halting a named guard also halts the agents that run under it, including their sessions under
//! unrelated guards. An agent therefore cannot escape the halt by opening a new session.

use decision::{GuardId, HaltMode, HaltScope, OrganizationId, SessionId};

use crate::guard::path::GuardPath;
use crate::row::{Fault, GuardMembership, Halt, Read, Rows, Session};
use crate::scope::{AccountId, Scope};

/// The outermost engaged halt of each mode that applies to a session.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ActiveHalts {
    /// The outermost halt that denies all calls.
    pub halt: Option<HaltScope>,
    /// The outermost halt that requires approval for all calls.
    pub pause: Option<HaltScope>,
    /// The outermost halt that refuses new sessions.
    pub drain: Option<HaltScope>,
    /// The highest halt epoch of all scopes that apply, including those of released halts.
    pub epoch: u64,
}

impl ActiveHalts {
    /// Loads the halts that apply to a session. Scopes are checked in this order: global,
    /// organization, agent, named guards from the root down, and session.
    ///
    /// # Errors
    /// Fails if the rows cannot be read.
    pub fn load(
        rows: &(impl Rows + ?Sized),
        session: &Session,
        id: Option<&SessionId>,
    ) -> Result<Self, Fault> {
        Self::load_with_path(rows, session, id, &GuardPath::for_session(rows, session)?)
    }

    /// Loads the halts for a guard path that is already loaded. `id` is `None` for a session that
    /// is about to be opened.
    pub(crate) fn load_with_path(
        rows: &(impl Rows + ?Sized),
        session: &Session,
        id: Option<&SessionId>,
        path: &GuardPath,
    ) -> Result<Self, Fault> {
        let mut halts = Self::default();
        for kind in enclosing_scopes(id, path) {
            let Some(scope) = full_scope(&kind, session, id) else {
                continue;
            };
            if let Some(halt) = rows.halt(&scope)? {
                halts.add(kind, &halt);
            }
        }
        for (kind, halt) in halts_from_other_trees(rows, session, path)? {
            halts.add(kind, &halt);
        }
        Ok(halts)
    }

    fn add(&mut self, kind: HaltScope, halt: &Halt) {
        self.epoch = self.epoch.max(halt.epoch);
        if !halt.engaged {
            return;
        }
        if halt.drains {
            self.drain.get_or_insert_with(|| kind.clone());
        }
        match halt.mode {
            HaltMode::Halt => {
                self.halt.get_or_insert(kind);
            }
            HaltMode::Pause => {
                self.pause.get_or_insert(kind);
            }
            HaltMode::Drain => {}
        }
    }

    /// Returns the scope that keeps calls from running without approval: the outermost halt, or
    /// else the outermost pause.
    pub fn blocking_scope(&self) -> Option<&HaltScope> {
        self.halt.as_ref().or(self.pause.as_ref())
    }
}

/// Returns the halts of named guards that are not on this session's path, but still apply to its
/// agent. Such a halt applies if the agent has had an open session under the guard at any time
/// since the halt was engaged.
fn halts_from_other_trees(
    rows: &(impl Rows + ?Sized),
    session: &Session,
    path: &GuardPath,
) -> Result<Vec<(HaltScope, Halt)>, Fault> {
    let agent = AccountId::Agent(session.organization.clone(), session.agent.clone());
    let mut halts = Vec::new();
    for (guard, membership) in rows
        .scope_state(&agent)?
        .and_then(|state| state.guards)
        .into_iter()
        .flatten()
    {
        if !path.contains(guard.as_str()) {
            halts.extend(guard_halt(rows, &session.organization, &guard, &membership)?);
        }
    }
    Ok(halts)
}

/// Returns the halt or pause of a named guard, if the agent has been under that guard since it was
/// engaged.
pub(crate) fn guard_halt(
    rows: &(impl Rows + ?Sized),
    organization: &OrganizationId,
    guard: &GuardId,
    membership: &GuardMembership,
) -> Result<Option<(HaltScope, Halt)>, Fault> {
    let halt = rows.halt(&Scope::Guard(organization.clone(), guard.clone()))?;
    let applies = |halt: &Halt| halt.engaged && halt.mode != HaltMode::Drain && membership.since(halt.at);
    let kind = HaltScope::Guard(guard.as_str().to_owned());
    Ok(halt.filter(applies).map(|halt| (kind, halt)))
}

/// Returns the scopes that contain a session, outermost first.
fn enclosing_scopes(id: Option<&SessionId>, path: &GuardPath) -> Vec<HaltScope> {
    let guards = path
        .named()
        .map(|(guard, _)| HaltScope::Guard(guard.as_str().to_owned()));
    [HaltScope::Global, HaltScope::Organization, HaltScope::Agent]
        .into_iter()
        .chain(guards)
        .chain(id.map(|_| HaltScope::Session))
        .collect()
}

/// Expands the short scope in a denial reason to the full scope for this session.
pub fn full_scope(kind: &HaltScope, session: &Session, id: Option<&SessionId>) -> Option<Scope> {
    let organization = session.organization.clone();
    match kind {
        HaltScope::Global => Some(Scope::Global),
        HaltScope::Organization => Some(Scope::Organization(organization)),
        HaltScope::Agent => Some(Scope::Agent(organization, session.agent.clone())),
        HaltScope::Guard(guard) => Some(Scope::Guard(organization, GuardId::parse(guard).ok()?)),
        HaltScope::Session => id.cloned().map(Scope::Session),
    }
}
