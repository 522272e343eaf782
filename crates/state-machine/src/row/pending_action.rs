//! The actions of users that have not taken effect yet.
//!
//! Revoking a user must cancel everything that the user left pending. This table lists those
//! actions, so that a revocation does not have to search every halt and approval. A row exists only
//! while its action is pending. `Key::PendingActionIndex` finds the actions of one user.

use haltgate_decision::{ApprovalId, CredentialId, Keyword};

use crate::owner::Owner;
use crate::row::answer::AnswerId;
use crate::scope::Scope;

haltgate_decision::stored! {
    /// Something that a user has done and that can still take effect later.
    #[derive(PartialOrd, Ord, Hash)]
    pub enum PendingAction {
        /// The approval of a call that has not run yet.
        0 Approval(ApprovalId),
        /// The first of two requests to release an owner's halt of a scope.
        1 Release(Scope, Owner),
        /// The first of two requests to reinstate a revocation key.
        2 Reinstatement(String),
        /// A console session or link that a certificate opened.
        3 ConsoleSession(CredentialId),
        /// An answer that the user chose to remember.
        5 Answer(AnswerId),
        /// The first of two requests to set an issuer.
        6 Issuer(Keyword),
    }

    /// The user who is responsible for a [`PendingAction`].
    pub struct Actor {
        /// The user's identity, and the revocation keys of the certificate that the user presented.
        0 revocation_keys: Vec<String>,
    }
}

impl PendingAction {
    /// Returns values that sort before and after all actions.
    pub(crate) fn bounds() -> (Self, Self) {
        (
            Self::Approval(ApprovalId::below_all()),
            Self::Issuer(Keyword::above_all()),
        )
    }
}
