//! The replies to commands. They are among the row types because they are stored for retries.

use haltgate_decision::session_labels::Findings;
use haltgate_decision::{
    ApprovalId, CredentialId, Digest, DurationNs, HaltMode, Keyword, NanoUsd, Reason, SessionId, Timestamp,
    Verdict,
};

use crate::owner::Owner;
use crate::row::approval::{ApprovalStatus, Successor};
use crate::row::balance::BalanceStatus;
use crate::row::guard::Guard;
use crate::row::halt::Halt;
use crate::row::refusal::Refusal;
use crate::row::session::SessionStatus;
use crate::row::ticket::Authorization;

haltgate_decision::stored! {
    /// The reply to one command.
    pub enum Reply {
        /// The command was applied and has no further result.
        0 Done(CommitPosition),
        /// A session was opened, resumed or found.
        1 Registered(Box<Registered>),
        /// A call received a verdict.
        2 Verdict(VerdictReply),
        /// A report was settled.
        3 Settled(Settled),
        /// A guard was written. This is the stored guard, with its new version.
        5 Guard(Box<Guard>, CommitPosition),
        /// A halt was engaged or released, or its release was requested.
        6 Halt(HaltReply),
        /// A session was changed. This is its new status.
        7 Session(SessionStatus, CommitPosition),
        /// Timers were fired. The value is true if more timers are due.
        8 TimersFired(bool),
        /// The command was refused. It had no effect of its own, except that an authorization failure
        /// is audited.
        9 Refused(Refusal),
        /// A decision on an approval was recorded.
        10 Approval(ApprovalReply),
        /// The call's policy rules were evaluated against outdated guards, so it got no verdict.
        /// The proposer must evaluate it again with the state as of this position.
        11 Reevaluate(CommitPosition),
        /// A ticket was redeemed or rejected.
        12 Redeemed(Redeemed),
        /// The command was not executed, because its batch was proposed for a state machine version
        /// that is not active. The value is the active version. The proposer must propose it again.
        13 OtherVersion(u32),
        /// The first request under the two-person rule was recorded. Nothing else changed.
        14 NeedsSecondApprover(CommitPosition),
        /// An API key or login was created.
        15 Issued(Issued),
        /// A bundle was written. These are the new versions of its guards.
        16 Bundle(Vec<u64>, CommitPosition),
        /// The command ran out of steps. The heartbeats of these sessions must be proposed again.
        22 HeartbeatsLeft(Vec<SessionId>),
    }
}

impl Reply {
    /// Marks a stored reply as the response to a retry.
    pub(crate) fn into_replayed(self) -> Self {
        match self {
            Self::Settled(settled) => Self::Settled(Settled {
                replayed: true,
                ..settled
            }),
            Self::Redeemed(redeemed) => Self::Redeemed(Redeemed {
                replayed: true,
                ..redeemed
            }),
            other => other,
        }
    }
}

haltgate_decision::stored! {
    /// The result of redeeming a ticket.
    pub struct Redeemed {
        /// The reason why the ticket was rejected, or `None` if it was redeemed.
        0 refused: Option<Reason>,
        /// Where the command was applied.
        1 position: CommitPosition,
        /// Whether this is the stored reply to an earlier request.
        2 replayed: bool,
    }

    /// The point in the Raft log and the audit log at which a command was applied.
    #[derive(Copy, Default)]
    pub struct CommitPosition {
        /// The index of the Raft log entry.
        0 log_index: u64,
        /// The sequence number of the command's audit entry, or 0 if it has none.
        1 sequence: u64,
        /// The halt epoch after the command.
        2 halt_epoch: u64,
        /// The log time of the command.
        3 time: Timestamp,
    }

    /// The result of a registration.
    pub struct Registered {
        /// The ID of the session.
        0 session: SessionId,
        /// The session's effective guard.
        1 guard: Guard,
        /// Where the command was applied.
        2 position: CommitPosition,
    }

    /// The verdict for a call.
    pub struct VerdictReply {
        /// The session of the call.
        0 session: SessionId,
        /// The number of the call, which the cluster may have assigned.
        1 call_number: u64,
        /// ALLOW, DENY or HITL.
        2 verdict: Verdict,
        /// The reason for the verdict.
        3 reason: Reason,
        /// The reasons of lower precedence that also applied. They are meant for operators, not
        /// agents.
        4 also: Vec<Reason>,
        /// The amount that remains in the session's own balance after this call's hold, or `None` if
        /// there is no limit.
        5 remaining: Option<NanoUsd>,
        /// The number of identical consecutive calls, including this one if it was allowed.
        6 repeats: u32,
        /// The approval that the call is waiting for, used, or was denied by.
        7 approval_id: Option<ApprovalId>,
        /// The scope or budget that blocked the call, in the notation of the CLI.
        8 blocked_by: Option<String>,
        /// Whether this is the stored reply to an earlier request.
        9 replayed: bool,
        /// Where the command was applied.
        10 position: CommitPosition,
        /// The limits that an allowed call has brought close to exhaustion.
        11 warnings: Vec<Warning>,
        /// The ticket for an allowed call, if the guard issues tickets.
        12 authorization: Option<Box<Authorization>>,
        /// For an exhausted rate, window or budget, the time after which a retry may succeed.
        13 retry_after: Option<DurationNs>,
        /// The message of the deciding policy rule, and the signals and labels that it tested.
        14 findings: Option<Box<Findings>>,
        /// For an allowed call, the lifetime of its hold.
        15 hold_ttl: Option<DurationNs>,
        /// For an allowed model call, the output limit that its hold covers.
        16 max_output_tokens: Option<u64>,
        /// For some denials, a message that replaces the general explanation of the reason.
        17 explanation: Option<String>,
        /// The retention period of the call's arguments, or `None` if they are not recorded.
        18 argument_retention: Option<DurationNs>,
        /// Set if the call is allowed and a rule depends on its success.
        19 is_prerequisite: Option<bool>,
        /// Set for an allowed model call whose maximum cost a strict budget holds.
        20 is_strict: Option<bool>,
        /// The balance that denied the call, or else the tightest balance of a model call.
        21 balance: Option<Box<BalanceStatus>>,
        /// For an allowed call in shadow mode, the highest owner whose limits are suspended.
        22 shadow_owner: Option<Owner>,
    }
}

haltgate_decision::string_enum! {
    /// A problem with a call that does not affect its verdict.
    pub enum Warning {
        /// The model has no known price, so the fallback price applies.
        0 FallbackPrice "fallback_price",
        /// The call repeats successful ones, which would be denied if a guard asked for that.
        8 RepeatedCall "repeated_call",
    }
}

haltgate_decision::stored! {
    /// The result of a report.
    #[derive(Default)]
    pub struct Settled {
        /// The total that has been charged for this call.
        0 charged: NanoUsd,
        /// The amount that remains in the session's own balance, or `None` if there is no limit.
        1 remaining: Option<NanoUsd>,
        /// Whether this is the stored reply to an earlier request.
        2 replayed: bool,
        /// Where the command was applied.
        3 position: CommitPosition,
        /// The parts of the report that were not applied as they were sent.
        4 warnings: Vec<ReportWarning>,
    }

    /// A part of a report that was not applied as it was sent, or that exceeds a limit.
    #[derive(thiserror::Error)]
    #[expect(missing_docs, reason = "the message describes each variant")]
    pub enum ReportWarning {
        #[error("labels: ignored {1} that no guard of this session defines, such as {0}")]
        0 UnknownLabels(Keyword, usize),
        #[error("attempt: another attempt received the ALLOW for this call, so the report was ignored")]
        1 OtherAttempt,
        #[error("request_id: ignored, because it was already used for a different request")]
        2 RequestIdReused,
        #[error("cost: {0} USD was not charged, because this caller's cost reports are not trusted; give the tool a price or an estimate")]
        3 Uncharged(NanoUsd),
        #[error("model_used: charged at the fallback price, because neither the price table nor prices.model_prices lists the model")]
        5 FallbackPrice,
        #[error("max_call_usd: the model call cost {0} USD, which exceeds its estimate and the limit of {1} USD")]
        6 CallLimitExceeded(NanoUsd, NanoUsd),
    }

    /// The state of a halt after a command.
    pub struct HaltReply {
        /// The reason of the halt's first engagement.
        0 reason: String,
        /// Whether the halt is engaged.
        1 engaged: bool,
        /// Where the command was applied. Nodes enforce the change once they have reached its halt
        /// epoch.
        2 position: CommitPosition,
        /// The mode of the halt.
        3 mode: HaltMode,
        /// Whether a second user must still request the release.
        4 needs_second_approver: bool,
        /// For an engagement, the whole halt. It is too large for the idempotency record because of
        /// its history, so a retry receives the halt's current state.
        5 halt: Option<Box<Halt>>,
        /// After a release, the identity that engaged the other owner's halt, if that is in effect.
        6 still_halted_by: Option<String>,
    }

    /// A newly created API key or login.
    pub struct Issued {
        /// The ID of the credential.
        0 id: CredentialId,
        /// The log time at which it expires.
        1 expires_at: Timestamp,
        /// Where the command was applied.
        2 position: CommitPosition,
    }

    /// The state of an approval after a decision.
    pub struct ApprovalReply {
        /// The ID of the approval.
        0 id: ApprovalId,
        /// Its new status.
        1 status: ApprovalStatus,
        /// The digest of the details that the approver reviewed.
        2 info_digest: Digest,
        /// The call that may run instead of the original, without its parameters.
        3 successor: Option<Successor>,
        /// Where the command was applied.
        4 position: CommitPosition,
        /// The lowest number of further votes that an open request needs, if a level requires any.
        5 votes_missing: Option<u32>,
    }
}
