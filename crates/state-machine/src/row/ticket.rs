//! Tickets, which are single-use authorizations that accompany an ALLOW (section 21 of the
//! specification).
//!
//! The program that runs the tool redeems the ticket first, which succeeds at most once.

use haltgate_decision::{Digest, SessionId, Timestamp, ToolName};

haltgate_decision::stored! {
    /// A ticket, as it is stored with its call.
    pub struct Ticket {
        /// A random, unguessable ID.
        0 id: String,
        /// The log time at which it was issued.
        1 issued_at: Timestamp,
        /// The log time at which it expires.
        2 expires_at: Timestamp,
        /// The digest of the guards that allowed the call. Changing any of them voids the ticket.
        3 policy_digest: Digest,
        /// The identity that redeemed the ticket.
        4 redeemed_by: Option<String>,
        /// The halt epoch at issue. Any later halt that applies to the session voids the ticket
        /// permanently.
        5 halt_epoch: u64,
        /// The sequence number of the verdict's audit entry. A later trip or pause voids the ticket
        /// permanently.
        6 sequence: u64,
    }

    /// A ticket and the call that it authorizes. The node signs this and sends it to the agent.
    pub struct Authorization {
        /// The ticket.
        0 ticket: Ticket,
        /// The session of the call.
        1 session: SessionId,
        /// The number of the call.
        2 call_number: u64,
        /// The tool that may run.
        3 tool: ToolName,
        /// The digest of the parameters with which it may run.
        4 digest: Option<Digest>,
        /// The digest of the call's proposal.
        5 proposal: Option<Digest>,
    }
}
