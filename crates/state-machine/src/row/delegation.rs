//! The link from a delegated session to the session that created it (section 14.2 of the
//! specification).
//!
//! Delegated sessions form a tree. Its *root* is the session that the agent registered. All
//! sessions of a tree belong to the same agent and run under the same named guard.

use haltgate_decision::{CredentialId, DurationNs, SessionId, Timestamp};

/// The highest value of `max_delegation_depth`. Every call reads all ancestors of its session.
pub const DELEGATION_DEPTH_MAX: u32 = 8;
/// The highest value of `max_delegation_fanout`. A session's row lists its open children.
pub const DELEGATION_FANOUT_MAX: u32 = 64;
/// The maximum number of open sessions in one tree, all of which one command may have to end.
pub const TREE_SESSIONS_MAX: usize = 256;
/// The lifetime of a delegation whose request has no TTL.
pub const DEFAULT_DELEGATION_TTL: DurationNs = DurationNs::from_secs(600);

haltgate_decision::stored! {
    /// The part of a delegated session that never changes.
    pub struct Delegation {
        /// The sessions above this one, from its parent to the root.
        0 ancestors: Vec<SessionId>,
        /// The log time at which the session ends. It is never later than that of the parent.
        1 expires_at: Timestamp,
        /// The nearest session, starting with this one, that was delegated with a budget.
        2 budget_owner: Option<SessionId>,
        /// The session's own ID, under which its guard is stored.
        3 session: SessionId,
        /// The sessions outside the tree whose budgets also pay for the session's calls.
        4 enclosing: Option<Vec<SessionId>>,
    }
}

/// Returns the ID of a delegated session's credential. It has the length of an API key's ID, so
/// that secret scanners recognize both. The result is `None` if the cluster did not generate `session`.
pub fn credential_id(session: &SessionId) -> Option<CredentialId> {
    CredentialId::parse(session.as_str().strip_prefix("ses_")?.get(..22)?).ok()
}
