//! What stops a session's calls: the halts engaged above it.

use decision::{GuardId, HaltMode, HaltScope, OrganizationId, SessionId};

use crate::guard::path::GuardPath;
use crate::row::{Fault, GuardMembership, Halt, Read, Rows, Session};
use crate::scope::{AccountId, Scope};

/// The outermost engaged halt of each mode above a session.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ActiveHalts {
    pub halt: Option<HaltScope>,
    pub pause: Option<HaltScope>,
    pub drain: Option<HaltScope>,
    /// The newest halt epoch of all scopes above it, released ones too.
    pub epoch: u64,
}

impl ActiveHalts {
    /// What stops a session's calls, by its own scopes and those above: global, organization, agent, guards from
    /// the root of their tree, session.
    ///
    /// # Errors
    /// The rows cannot be read.
    pub fn above(
        rows: &(impl Rows + ?Sized),
        session: &Session,
        id: Option<&SessionId>,
    ) -> Result<Self, Fault> {
        Self::on(rows, session, id, &GuardPath::of(rows, session)?)
    }

    /// The same on a path that was read already; without an id, of a session that is not there yet.
    pub(crate) fn on(
        rows: &(impl Rows + ?Sized),
        session: &Session,
        id: Option<&SessionId>,
        path: &GuardPath,
    ) -> Result<Self, Fault> {
        let mut stops = Self::default();
        for kind in kinds(id, path) {
            let Some(scope) = scope_of(&kind, session, id) else {
                continue;
            };
            if let Some(halt) = rows.halt(&scope)? {
                stops.take(kind, &halt);
            }
        }
        for (kind, halt) in of_other_trees(rows, session, path)? {
            stops.take(kind, &halt);
        }
        Ok(stops)
    }

    fn take(&mut self, kind: HaltScope, halt: &Halt) {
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

    /// Where nothing may run without a person: the outermost halt, else the outermost pause.
    pub fn any_call(&self) -> Option<&HaltScope> {
        self.halt.as_ref().or(self.pause.as_ref())
    }
}

/// The halts that an agent takes with it: of trees that its other sessions are in, or were in when these were stopped.
fn of_other_trees(
    rows: &(impl Rows + ?Sized),
    session: &Session,
    path: &GuardPath,
) -> Result<Vec<(HaltScope, Halt)>, Fault> {
    let agent = AccountId::Agent(session.organization.clone(), session.agent.clone());
    let mut halts = Vec::new();
    for (guard, stay) in rows
        .tally(&agent)?
        .and_then(|tally| tally.guards)
        .into_iter()
        .flatten()
    {
        if !path.has(guard.as_str()) {
            halts.extend(of_guard(rows, &session.organization, &guard, &stay)?);
        }
    }
    Ok(halts)
}

/// The halt or pause engaged at a guard, where it holds of an agent who stayed there.
pub(crate) fn of_guard(
    rows: &(impl Rows + ?Sized),
    organization: &OrganizationId,
    guard: &GuardId,
    stay: &GuardMembership,
) -> Result<Option<(HaltScope, Halt)>, Fault> {
    let halt = rows.halt(&Scope::Guard(organization.clone(), guard.clone()))?;
    let holds = |halt: &Halt| halt.engaged && halt.mode != HaltMode::Drain && stay.since(halt.at);
    let kind = HaltScope::Guard(guard.as_str().to_owned());
    Ok(halt.filter(holds).map(|halt| (kind, halt)))
}

/// The scopes above a session, outermost first.
fn kinds(id: Option<&SessionId>, path: &GuardPath) -> Vec<HaltScope> {
    let guards = path
        .named()
        .map(|(guard, _)| HaltScope::Guard(guard.as_str().to_owned()));
    [HaltScope::Global, HaltScope::Organization, HaltScope::Agent]
        .into_iter()
        .chain(guards)
        .chain(id.map(|_| HaltScope::Session))
        .collect()
}

/// The scope of an operator's words that a reason's scope is, for one session.
pub fn scope_of(kind: &HaltScope, session: &Session, id: Option<&SessionId>) -> Option<Scope> {
    let organization = session.organization.clone();
    match kind {
        HaltScope::Global => Some(Scope::Global),
        HaltScope::Organization => Some(Scope::Organization(organization)),
        HaltScope::Agent => Some(Scope::Agent(organization, session.agent.clone())),
        HaltScope::Guard(guard) => Some(Scope::Guard(organization, GuardId::parse(guard).ok()?)),
        HaltScope::Session => id.cloned().map(Scope::Session),
    }
}
