//! What `apply` answers.

use decision::labels::Findings;
use decision::{
    ApprovalId, CredentialId, Digest, DurationNs, HaltMode, NanoUsd, Reason, SessionId, Timestamp, Verdict,
};

use crate::row::account::Account;
use crate::row::approval::{ApprovalStatus, Successor};
use crate::row::guard::Guard;
use crate::row::halt::Halt;
use crate::row::session::SessionStatus;
use crate::row::ticket::Authorization;
use crate::scope::AccountId;

decision::stored! {
    /// The answer to one command.
    pub enum Reply {
        /// The command was applied; nothing more to say.
        0 Done(CommitPosition),
        1 Registered(Box<Registered>),
        2 Verdict(VerdictReply),
        3 Settled(Settled),
        4 Account(Account, CommitPosition),
        5 Guard(Box<Guard>, CommitPosition),
        /// The kill switch as it now stands: the epoch after which every node refuses, or no longer does.
        6 Halt(HaltReply),
        7 Session(SessionStatus, CommitPosition),
        /// Due work: whether some is left for another command.
        8 Due(bool),
        /// Nothing was decided; the command changed nothing but, where said so, the audit chain.
        9 Refused(Refusal),
        10 Approval(ApprovalReply),
        /// Nothing was decided: rules newer than those that the facts came from are current as of this place.
        11 Reevaluate(CommitPosition),
        12 Redeemed(Redeemed),
        /// Nothing was decided: the batch was stamped with another version than the active one. It is to be proposed
        /// again under this one, by the node that proposed it.
        13 OtherVersion(u32),
        /// The first of two people has asked: that is recorded, and nothing else is done.
        14 NeedsSecondApprover(CommitPosition),
        15 Issued(Issued),
        /// The versions that the guards of a bundle have now.
        16 Bundle(Vec<u64>, CommitPosition),
        /// The source, and its slice.
        20 Allocated(Account, Account, CommitPosition),
        /// The source.
        21 Returned(AccountId, Account, CommitPosition),
    }
}

impl Reply {
    /// The same answer given to a retry.
    pub(crate) fn again(self) -> Self {
        match self {
            Self::Settled(settled) => Self::Settled(Settled {
                replayed: true,
                ..settled
            }),
            other => other,
        }
    }
}

decision::stored! {
    /// A ticket was used up, or what stood against it.
    pub struct Redeemed {
        0 refused: Option<Reason>,
        1 place: CommitPosition,
    }

    /// Where in the log and in the chain an answer was made.
    #[derive(Copy, Default)]
    pub struct CommitPosition {
        0 log_index: u64,
        /// The audit entry's sequence; 0 where the command makes none.
        1 sequence: u64,
        2 halt_epoch: u64,
        3 time: Timestamp,
    }

    pub struct Registered {
        0 session: SessionId,
        1 guard: Guard,
        2 place: CommitPosition,
    }

    /// A verdict, recorded.
    pub struct VerdictReply {
        0 session: SessionId,
        1 call_number: u64,
        2 verdict: Verdict,
        3 reason: Reason,
        /// Reasons further down the order that also held; for operators, not for agents.
        4 also: Vec<Reason>,
        /// What the session's account has left after this call's hold; none where it has no limit.
        5 remaining: Option<NanoUsd>,
        /// Identical consecutive calls, this one included where it was allowed.
        6 repeats: u32,
        7 approval_id: Option<ApprovalId>,
        /// The scope that stopped it, as operators write it.
        8 blocked_by: Option<String>,
        /// The answer was given before; nothing was written again.
        9 replayed: bool,
        10 place: CommitPosition,
        /// Limits that an allowed call brought near their end.
        11 warnings: Vec<Warning>,
        /// The single-use authorization that goes with an ALLOW, where the guard hands out any.
        12 authorization: Option<Box<Authorization>>,
        /// When the same call may fare better, of a full rate, window or meter.
        13 retry_after: Option<DurationNs>,
        /// The signals and labels that the deciding rule asked for.
        14 because: Option<Box<Findings>>,
    }
}

decision::string_enum! {
    /// A limit that is used up beyond the guard's `warn_at`.
    pub enum Warning {
        0 Budget "budget",
        1 TotalCalls "total_calls",
        2 Repeats "repeats",
        3 Tokens "tokens",
        4 Cost "cost",
        5 Timeout "timeout",
    }
}

decision::stored! {
    pub struct Settled {
        /// What the account was charged in all for this call.
        0 charged: NanoUsd,
        1 remaining: Option<NanoUsd>,
        2 replayed: bool,
        3 place: CommitPosition,
    }

    pub struct HaltReply {
        /// The reason that sticks: of the first engagement.
        0 reason: String,
        1 engaged: bool,
        2 place: CommitPosition,
        3 mode: HaltMode,
        /// Another person has to ask for the release, too.
        4 needs_second_approver: bool,
        /// Of an engagement: the halt as it stands at this place of the log. The retry memory does not keep it, with
        /// its history it is large: a retry gets it as it stands then.
        5 halt: Option<Box<Halt>>,
    }

    /// A key as it was made known.
    pub struct Issued {
        0 id: CredentialId,
        1 expires_at: Timestamp,
        2 place: CommitPosition,
    }

    /// An approval as it now stands.
    pub struct ApprovalReply {
        0 id: ApprovalId,
        1 status: ApprovalStatus,
        2 info_digest: Digest,
        /// What may run in the original's place, without its parameters.
        3 successor: Option<Successor>,
        4 place: CommitPosition,
    }

    /// Why a command was not carried out. A refusal is data: every replica comes to the same one.
    #[derive(thiserror::Error)]
    pub enum Refusal {
        #[error("the cluster has not been initialised: run `haltgate init`")]
        0 NotInitialized,
        #[error("the cluster is initialised already")]
        1 AlreadyInitialized,
        #[error("no such session")]
        2 SessionNotFound,
        /// The certificate does not own the session, agent or organization.
        #[error("this identity may not act on {0}")]
        3 PermissionDenied(String),
        /// The same request id with another payload, or a call number that another request used.
        #[error("{0}")]
        4 Conflict(String),
        #[error("{0}")]
        5 Invalid(String),
        /// The named account, guard, halt or key does not exist.
        #[error("{0}")]
        6 NotFound(String),
        /// The session's status forbids it.
        #[error("{0}")]
        7 Precondition(String),
    }
}
