//! The state for unknown outcomes and aborted calls (section 11.5 of the specification).
//!
//! If a guard sets `unresolved`, each allowed call with side effects is *tracked* until its outcome
//! is known. Tracked calls are stored with their agent and have no timer, so they outlive their
//! sessions.

use haltgate_decision::{AgentId, Digest, OrganizationId, RequestId, SessionId, Timestamp, ToolName};

use crate::row::key::Key;

/// The maximum number of tracked calls of one agent, which share a row. At this limit, further
/// calls with side effects are denied.
pub const TRACKED_CALLS_MAX: usize = 256;
/// The maximum number of aborted calls that a session announces to its agent, because every call
/// rewrites the session's row. The oldest announcement is dropped first.
pub const ABORTED_CALLS_MAX: usize = 256;

haltgate_decision::stored! {
    /// What happens if the outcome of a call is unknown. Each variant is stricter than the previous
    /// one.
    #[derive(Copy, PartialOrd, Ord)]
    #[cbor(index_only)]
    pub enum UnresolvedPolicy {
        /// Calls are not tracked.
        0 Ignore,
        /// An unresolved call blocks all calls with side effects, and a running call blocks
        /// identical ones.
        1 Block,
        /// A running call also blocks all calls with side effects.
        2 Serialize,
    }

    /// The tracked calls of one agent. The row exists only while there are some.
    #[derive(Default)]
    pub struct TrackedCalls {
        /// The calls, ordered by session and number.
        0 calls: Vec<OpenCall>,
    }

    /// An allowed tool call whose outcome is not known.
    pub struct OpenCall {
        /// The session that made the call. It may have been deleted.
        0 session: SessionId,
        /// The number of the call.
        1 number: u64,
        /// The request ID of its PreExec.
        2 request: Option<RequestId>,
        /// The tool that was called.
        3 tool: ToolName,
        /// The digest of the call's parameters.
        4 digest: Option<Digest>,
        /// The log time of the ALLOW.
        5 allowed_at: Timestamp,
        /// The reason why the outcome is not known.
        6 state: CallState,
    }

    /// The part of a call's row that exists only if it is tracked, has a deadline or was aborted.
    #[derive(Default)]
    pub struct Supervision {
        /// Whether the call was added to its agent's [`TrackedCalls`].
        0 is_tracked: bool,
        /// The log time at which the call is aborted.
        1 deadline: Option<Timestamp>,
        /// The cause of the abort, if the call was aborted.
        2 aborted: Option<CallState>,
    }

    /// A call that its agent must stop.
    pub struct AbortedCall {
        /// The number of the call.
        0 number: u64,
        /// The request ID of its PreExec.
        1 request: Option<RequestId>,
        /// The cause of the abort.
        2 cause: CallState,
    }
}

haltgate_decision::string_enum! {
    /// The reason why the outcome of a call is not known. A tracked call is *unresolved* in every
    /// state except `Running`.
    pub enum CallState {
        /// The agent is still expected to report the call.
        0 Running "running",
        /// The hold expired, or the session ended, before the agent reported the call.
        1 NotReported "not_reported",
        /// The agent reported that it does not know the outcome.
        2 ReportedUnknown "reported_unknown",
        /// The agent reported that it canceled the tool.
        3 ReportedAborted "reported_aborted",
        /// The call was aborted at its deadline.
        4 DeadlineExceeded "deadline_exceeded",
        /// An operator aborted the call.
        5 AbortedByOperator "aborted_by_operator",
    }

    /// The outcome of a call, as an operator has established it.
    pub enum ReconciledOutcome {
        /// The tool had its effect.
        0 Executed "executed",
        /// The tool ran and failed.
        1 Failed "failed",
        /// The tool never started.
        2 NotStarted "not_started",
    }
}

impl TrackedCalls {
    /// Returns the index of a call, or else the index at which it would be inserted.
    pub(crate) fn position(&self, session: &SessionId, number: u64) -> Result<usize, usize> {
        self.calls
            .binary_search_by(|call| (&call.session, call.number).cmp(&(session, number)))
    }

    /// Returns whether any call is unresolved.
    pub fn has_unresolved(&self) -> bool {
        self.calls.iter().any(|call| call.state != CallState::Running)
    }

    /// Returns the bounds for scanning the rows of one organization, or of all organizations.
    pub(crate) fn range(organization: Option<&OrganizationId>) -> (Key, Key) {
        let first = organization.cloned().unwrap_or_else(OrganizationId::below_all);
        let last = organization.cloned().unwrap_or_else(OrganizationId::above_all);
        (
            Key::TrackedCalls(first, AgentId::below_all()),
            Key::TrackedCalls(last, AgentId::above_all()),
        )
    }
}
