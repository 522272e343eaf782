//! Invariants of delegated sessions (property I20 in `docs/internals/specification.md`).

use haltgate_decision::SessionId;

use super::Check;
use crate::row::{BalanceId, Key, Row, Session, Timer};
use crate::scope::{GuardScope, ScopeId};

impl Check<'_> {
    /// Checks the rows of delegated sessions.
    pub(super) fn delegations(&mut self) {
        for (key, row) in self.rows {
            let is_valid = match (key, row) {
                (Key::Session(id), Row::Session(session)) => {
                    self.has_open_children(id, session) && self.agrees_with_parent(id, session)
                }
                (Key::Guard(GuardScope::Delegation(_, id)), _) => self.find_session(id).is_some(),
                (_, Row::Credential(credential)) => {
                    let session = credential.holder.delegated_session();
                    session.is_none_or(|id| self.find_session(id).is_some())
                }
                (Key::Balance(BalanceId::Scope(ScopeId::Session(id))), Row::Balance(balance)) => {
                    balance.source.is_none() || self.find_open_session(id).is_some()
                }
                _ => true,
            };
            self.require(is_valid, || {
                format!("{key:?} is inconsistent with its delegation tree")
            });
        }
    }

    fn find_open_session(&self, id: &SessionId) -> Option<&Session> {
        self.find_session(id).filter(|session| session.ended_at.is_none())
    }

    fn has_open_children(&self, id: &SessionId, session: &Session) -> bool {
        let mut children = session
            .children()
            .iter()
            .map(|child| self.find_open_session(child));
        children.all(|child| child.is_some_and(|child| child.ancestors().first() == Some(id)))
    }

    /// Returns whether an open child has its guard, its timer, and an open parent that outlives it.
    fn agrees_with_parent(&self, id: &SessionId, session: &Session) -> bool {
        let Some(delegation) = session.delegation.as_ref().filter(|_| session.ended_at.is_none()) else {
            return true;
        };
        let Some((parent, higher)) = delegation.ancestors.split_first() else {
            return false;
        };
        let guard = Key::Guard(GuardScope::Delegation(session.organization.clone(), id.clone()));
        let timer = Key::Timer(delegation.expires_at, Timer::SessionIdle(id.clone()));
        self.rows.contains_key(&guard)
            && self.rows.contains_key(&timer)
            && self.find_open_session(parent).is_some_and(|parent| {
                parent.children().contains(id)
                    && parent.ancestors() == higher
                    && (parent.agent_scope(), &parent.guard) == (session.agent_scope(), &session.guard)
                    && parent
                        .delegation
                        .iter()
                        .all(|parent| parent.expires_at >= delegation.expires_at)
            })
    }
}
