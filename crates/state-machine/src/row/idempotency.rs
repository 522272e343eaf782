//! Stored replies, which make commands safe to retry (section 10 of the specification).

use haltgate_decision::{Digest, DurationNs};

use crate::row::reply::{Registered, Reply};

/// How long the reply to a registration or an admin command is retained for retries.
pub const REQUEST_RETENTION: DurationNs = DurationNs::from_secs(24 * 3600);
/// How often the reply to a registration is checked, so that it does not outlive its session by much.
/// The session of a short run is deleted just before the first check.
pub(crate) const REGISTRATION_CHECK_INTERVAL: DurationNs = DurationNs::from_secs(130 * 60);

haltgate_decision::stored! {
    /// The stored result of a request. Its key is the requester and the request ID.
    pub struct IdempotencyRecord {
        /// The digest of the request's contents, which a retry must match.
        0 payload: Digest,
        /// The reply for a retry.
        1 reply: StoredReply,
    }

    /// The location of a stored reply.
    pub enum StoredReply {
        /// The verdict is stored in the row of the call with this number.
        0 Call(u64),
        /// The reply itself.
        1 Reply(Box<Reply>),
    }
}

impl StoredReply {
    /// Returns the reply if it is that of a registration or a delegation.
    pub(crate) fn registration(&self) -> Option<&Registered> {
        let Self::Reply(reply) = self else { return None };
        match &**reply {
            Reply::Registered(registered) => Some(registered),
            _ => None,
        }
    }
}
