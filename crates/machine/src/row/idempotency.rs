//! The retry memory: answers kept for requests that come again.

use decision::{Digest, DurationNs};

use crate::row::reply::Reply;

/// An answer to a registration or an operator's write is kept this long for retries.
pub const REQUEST_KEPT: DurationNs = DurationNs::from_secs(24 * 3600);

decision::stored! {
    /// An answer kept for a retry.
    pub struct IdempotencyRecord {
        0 payload: Digest,
        1 answer: Answer,
    }

    pub enum Answer {
        /// The verdict stands in the call's row.
        0 Call(u64),
        1 Reply(Box<Reply>),
    }
}
