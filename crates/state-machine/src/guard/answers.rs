//! Looks up the [remembered answers](crate::row::answer) for a call.

use haltgate_decision::facts::Mode;
use haltgate_decision::policy::Hits;
use haltgate_decision::{HitlRule, Timestamp};

use crate::command::{Params, PreExec};
use crate::guard::applicable_guards::GuardPath;
use crate::row::answer::{Answer, AnswerId, AnswerScope, Offer};
use crate::row::{Actor, Fault, Key, PendingAction, Read as _, Rows, Session};

impl GuardPath {
    /// Returns whether no enforced guard forbids remembered answers.
    pub fn permits_answers(&self) -> bool {
        self.enforced()
            .all(|(_, guard)| guard.remember_answers != Some(false))
    }
}

/// Returns the part of an offer that has no valid answer.
pub(super) fn missing_subjects(
    rows: &(impl Rows + ?Sized),
    session: &Session,
    call: &PreExec,
    offer: &Offer,
    now: Timestamp,
) -> Result<Offer, Fault> {
    let scope = AnswerScope {
        agent: session.agent.clone(),
        caller: call.by.name_for(session.attribution()),
        project: offer.project.clone(),
    };
    let mut rest = offer.clone();
    for subject in &offer.subjects {
        let id = (session.organization.clone(), scope.id(subject));
        let applies = |answer: Answer| {
            !answer.is_revoked
                && answer.scope == scope
                && answer.subject == *subject
                && now < answer.expires_at
        };
        if rows.get::<Answer>(&id)?.is_some_and(applies) && !is_being_revoked(rows, id)? {
            rest.subjects.remove(subject);
        }
    }
    Ok(rest)
}

/// Returns whether a call with these rule results needs no approval.
pub(super) fn needs_no_approval(path: &GuardPath, call: &PreExec, hits: &[Hits]) -> bool {
    call.params == Params::Inspectable
        && path.effective().hitl != HitlRule::Always
        && path.guards().iter().zip(hits).all(|((_, guard), hits)| {
            guard.mode != Mode::Enforce || hits.effects(&guard.rules, true).approval_rule.is_none()
        })
}

/// Returns whether the approver was revoked, and the revocation has yet to delete this answer.
fn is_being_revoked(rows: &(impl Rows + ?Sized), id: AnswerId) -> Result<bool, Fault> {
    let actor = rows.get::<Actor>(&PendingAction::Answer(id))?;
    for key in actor.into_iter().flat_map(|actor| actor.revocation_keys) {
        if rows.read(&Key::UnfinishedRevocation(key))?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}
