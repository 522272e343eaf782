//! A call that was decided, and what its number is still good for.

use decision::{ApprovalId, Digest, NanoUsd, RequestId, ToolName};

use crate::row::reply::VerdictReply;
use crate::row::ticket::Ticket;

/// Calls further behind the highest number than this are forgotten, and their numbers refused.
pub const CALL_WINDOW: u64 = 4_096;
/// A call number may not jump further ahead than this.
pub const CALL_JUMP_MAX: u64 = 1_000_000;
/// Partial settlements of one call: they rest in its row, which each of them writes again.
pub const PARTIALS_MAX: usize = 256;

decision::stored! {
    /// What is remembered of a call that was decided.
    pub struct Call {
        0 request: Option<RequestId>,
        1 nonce: u64,
        2 phase: Phase,
        /// The answer as it was given; given again to a retry.
        3 answer: VerdictReply,
        4 tool: ToolName,
        5 digest: Option<Digest>,
        /// The requests of its settlements; forgotten with it. At most `PARTIALS_MAX` partial ones.
        6 reports: Vec<RequestId>,
        /// What people were asked about it.
        7 approval: Option<ApprovalId>,
        8 ticket: Option<Ticket>,
        /// Its rules have counted their labels: they do not again where it is decided anew.
        9 is_labelled: Option<bool>,
    }

    #[derive(Copy)]
    pub enum Phase {
        0 Denied,
        /// Waits for a human.
        1 AwaitingApproval,
        /// Waited, and never runs: rejected, expired, cancelled, or another ran in its place.
        2 Cancelled,
        /// Allowed; its hold is open.
        3 Allowed,
        /// Closed by its agent: charged so much in all, on this last report (none: cost unknown).
        4 Settled {
            0 charged: NanoUsd,
            1 reported: Option<NanoUsd>,
            /// The tokens of that report, in and out.
            2 tokens: u64,
            /// The model and its tokens, as the first bytes of their digest.
            3 named: u64,
        },
        /// Closed by time or by the session's end, which charged so much on top of what partial reports
        /// had; one late report may put its own amount in the place of that.
        5 Expired(NanoUsd),
        /// Denied by what may pass: the same request is decided anew. Nothing ran, and nothing is held.
        6 DeniedRetryable,
    }
}
