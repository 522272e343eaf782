//! Stored replies, which make commands safe to retry (section 10 of the specification).

use haltgate_decision::{Digest, DurationNs};

use crate::row::reply::Reply;

/// How long the reply to a registration or an admin command is retained for retries.
pub const REQUEST_RETENTION: DurationNs = DurationNs::from_secs(24 * 3600);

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
