//! Approval requests and their decisions (section 15 of the specification).
//!
//! A call that needs human approval is pending until an approver decides. The approver can also
//! edit the call's parameters, and the edited call is called the successor.

use haltgate_audit::detail::BalanceReading;
use haltgate_decision::session_labels::Findings;
use haltgate_decision::{
    AgentId, ApprovalId, Digest, HumanDecision, NanoUsd, OrganizationId, Reason, RequestId, SessionId,
    Terminal, Timestamp, ToolName, Transition,
};

use crate::encoding;
use crate::row::answer::Offer;
use crate::row::level::{Ballot, Requirement};
use crate::row::proposal::ReviewedProposal;

haltgate_decision::stored! {
    /// A request to approve one pending call. It is retained for an hour after it has finished, or
    /// for a day if it has an offer.
    pub struct Approval {
        /// The session of the call.
        0 session: SessionId,
        /// The session's organization.
        1 organization: OrganizationId,
        /// The session's agent.
        2 agent: AgentId,
        /// The identity that made the call. It cannot decide on the approval.
        3 requested_by: String,
        /// The number of the call.
        4 call_number: u64,
        /// The tool that the call uses.
        5 tool: ToolName,
        /// The digest of the call's parameters.
        6 digest: Option<Digest>,
        /// The nonce of the call.
        7 nonce: u64,
        /// The amount that the call would hold.
        8 estimate: NanoUsd,
        /// The reason why approval is required.
        9 reason: Reason,
        /// The digest of the guard path that required the approval.
        10 policy_digest: Digest,
        /// The log time of the request.
        11 opened_at: Timestamp,
        /// The log time at which the approval expires, unless it has finished.
        12 expires_at: Timestamp,
        /// The digest of the details that the approver reviews ([`Approval::review_bytes`]).
        14 info_digest: Digest,
        /// The current status.
        15 status: ApprovalStatus,
        /// The most recent decision.
        16 decided: Option<Decided>,
        /// The edited call that may run instead of the original. Its parameters are stored outside
        /// the state, and are deleted once it has run.
        17 successor: Option<Successor>,
        /// The call's signals, the session's labels and the rule's message, if there are any.
        18 findings: Option<Findings>,
        /// What the call would add to budgets.
        19 metering: Box<Metering>,
        /// The number of calls that the session had been allowed when the approval was requested.
        20 calls_before: u64,
        /// The name of the subagent that made the call, without its instance.
        21 subagent: Option<String>,
        /// The digest of the call's tags and directories, or `None` if it has none.
        22 tags: Option<Digest>,
        /// The call's level and the votes, if a guard has a table of levels.
        23 ballot: Option<Box<Ballot>>,
        /// The call's proposal. The approval is valid only for the same proposal.
        24 proposal: Option<Box<ReviewedProposal>>,
        /// The call's attribution, for the audit entries.
        25 attribution: Option<String>,
        /// What an approver can remember so that such calls need no approval.
        40 offer: Option<Box<Offer>>,
    }

    /// What a pending call would add to budgets.
    #[derive(Default)]
    pub struct Metering {
        /// The model that the call uses, or an empty string.
        0 model: String,
        /// The number of tokens that the call would hold.
        1 tokens: u64,
        /// The budget whose limit made the approval necessary.
        2 exceeded_budget: Option<Box<BalanceReading>>,
    }
}

haltgate_decision::string_enum! {
    /// The state of an approval.
    pub enum ApprovalStatus {
        /// No approver has decided yet.
        0 Pending "pending",
        /// An approver postponed the decision. The call is still pending.
        1 Deferred "deferred",
        /// An approver passed the decision on. The call is still pending.
        2 Escalated "escalated",
        /// The call may run once.
        3 Approved "approved",
        /// The successor may run once.
        4 Modified "modified",
        /// An approver rejected the call.
        5 Rejected "rejected",
        /// The approved call or its successor has been allowed.
        6 Consumed "consumed",
        /// The approval was not decided or used in time.
        7 Expired "expired",
        /// The approval was revoked or became void, the session was resumed or ended, or the pause
        /// that requested the approval was released.
        8 Cancelled "cancelled",
    }
}

impl ApprovalStatus {
    /// Returns whether the status is final.
    pub const fn is_final(self) -> bool {
        match self {
            Self::Pending | Self::Deferred | Self::Escalated | Self::Approved | Self::Modified => false,
            Self::Rejected | Self::Consumed | Self::Expired | Self::Cancelled => true,
        }
    }

    /// Returns whether an approver has allowed a call that has not run yet.
    pub(crate) const fn is_granted(self) -> bool {
        matches!(self, Self::Approved | Self::Modified)
    }

    /// Returns whether an approver can still decide.
    pub const fn is_open(self) -> bool {
        matches!(self, Self::Pending | Self::Deferred | Self::Escalated)
    }
}

haltgate_decision::stored! {
    /// The record of an approver's decision.
    pub struct Decided {
        /// The approver's identity.
        0 by: String,
        /// The log time of the decision.
        1 at: Timestamp,
        /// The approver's comment.
        2 note: String,
        /// The digest of the decision, so that an identical repetition is not a conflict.
        3 payload: Digest,
    }
}

/// The maximum number of pending calls in one session. Several can be pending only if the guard's
/// `pause_scope` is the call.
pub const OPEN_APPROVALS_MAX: usize = 64;

impl Approval {
    /// Returns whether the kill switch's pause mode caused this request and no approver has decided
    /// on it yet.
    pub fn is_waiting_on_pause(&self) -> bool {
        self.status.is_open() && matches!(self.reason, Reason::RunHalted(_))
    }

    /// Returns the approval's state in the form that `decide` uses (section 8.3 of the
    /// specification). An approval counts as expired from `expires_at` on, even if its timer has
    /// not fired yet.
    pub fn transition(&self, now: Timestamp) -> Transition {
        // `terminal` says why the approval can no longer be used. An expired or canceled approval
        // has no decision of its own, so it is passed as `Approve` with a terminal state, which
        // `decide` denies.
        let (decision, terminal) = match self.status {
            status if !status.is_final() && now >= self.expires_at => {
                (HumanDecision::Approve, Some(Terminal::Expired))
            }
            ApprovalStatus::Pending => (HumanDecision::Unknown, None),
            ApprovalStatus::Deferred => (HumanDecision::Defer, None),
            ApprovalStatus::Escalated => (HumanDecision::Escalate, None),
            ApprovalStatus::Approved => (HumanDecision::Approve, None),
            ApprovalStatus::Modified => (HumanDecision::Modify, None),
            ApprovalStatus::Rejected => (HumanDecision::Reject, Some(Terminal::Rejected)),
            ApprovalStatus::Consumed => (HumanDecision::Approve, Some(Terminal::Consumed)),
            ApprovalStatus::Expired => (HumanDecision::Approve, Some(Terminal::Expired)),
            ApprovalStatus::Cancelled => (HumanDecision::Approve, Some(Terminal::Cancelled)),
        };
        Transition {
            decision,
            original_nonce: Some(self.nonce),
            original_digest: self.digest,
            successor_nonce: self.successor.as_ref().map(|successor| successor.nonce),
            successor_digest: self.successor.as_ref().map(|successor| successor.digest),
            terminal,
            resume_attempt: false,
        }
    }

    /// Returns the encoding of the details that an approver reviews. `info_digest` is its SHA-256
    /// digest (section 15.2 of the specification).
    ///
    /// The encoding is a label followed by the fields, each with a 4-byte length prefix. Numbers
    /// have 8 bytes. Lengths and numbers are big-endian.
    pub fn review_bytes(&self, id: &ApprovalId) -> Vec<u8> {
        let mut bytes = b"haltgate approval v2\n".to_vec();
        let mut append = |field: &[u8]| {
            let length = u32::try_from(field.len()).unwrap_or(u32::MAX);
            bytes.extend_from_slice(&length.to_be_bytes());
            bytes.extend_from_slice(field);
        };
        append(id.as_str().as_bytes());
        append(self.organization.as_str().as_bytes());
        append(self.agent.as_str().as_bytes());
        append(self.session.as_str().as_bytes());
        append(self.requested_by.as_bytes());
        append(&self.call_number.to_be_bytes());
        append(self.tool.as_str().as_bytes());
        append(self.digest.as_ref().map_or(&[], |digest| digest.as_bytes()));
        append(&self.nonce.to_be_bytes());
        append(&self.estimate.nanos().to_be_bytes());
        append(self.reason.code().as_bytes());
        append(self.policy_digest.as_bytes());
        append(&self.expires_at.nanos().to_be_bytes());
        if let Some(findings) = &self.findings {
            append(findings.signals.to_string().as_bytes());
            append(findings.labels.to_string().as_bytes());
        }
        if *self.metering != Metering::default() {
            append(self.metering.model.as_bytes());
            append(&self.metering.tokens.to_be_bytes());
            let budget = self.metering.exceeded_budget.as_ref().map(ToString::to_string);
            append(budget.unwrap_or_default().as_bytes());
        }
        if let Some(message) = self.rule_message() {
            append(b"message");
            append(message.as_bytes());
        }
        if let Some(subagent) = &self.subagent {
            append(b"subagent");
            append(subagent.as_bytes());
        }
        // The votes are left out, so that approvers can vote at the same time.
        if let Some(ballot) = &self.ballot {
            append(b"level");
            append(&encoding::bytes(&(
                ballot.level,
                ballot.points,
                &ballot.requirements,
            )));
        }
        if let Some(reviewed) = &self.proposal {
            append(b"proposal");
            append(reviewed.proposal.digest().as_bytes());
            append(&encoding::bytes(&reviewed.sources));
        }
        if let Some(offer) = &self.offer {
            append(b"offer");
            append(&encoding::bytes(offer));
        }
        bytes
    }

    /// Returns the approvers that the call's level requires.
    pub fn requirements(&self) -> &[Requirement] {
        self.ballot.as_ref().map_or(&[], |ballot| &ballot.requirements)
    }

    /// Returns the identities that have approved at the current level.
    pub fn votes(&self) -> &[String] {
        self.ballot.as_ref().map_or(&[], |ballot| &ballot.votes)
    }

    /// Returns whether a user has approved the call, and that approval can still take effect.
    pub(crate) fn has_unused_approval(&self) -> bool {
        self.status.is_granted() || self.status.is_open() && !self.votes().is_empty()
    }

    /// Returns the message of the policy rule that required the approval.
    pub fn rule_message(&self) -> Option<&str> {
        self.findings.as_ref()?.message.as_deref()
    }

    /// Returns whether a call has the approved tool and model, and does not exceed the approved
    /// amounts. The parameter digest does not cover these.
    pub fn covers(&self, tool: &ToolName, hold: NanoUsd, model: &str, tokens: u64) -> bool {
        self.tool == *tool
            && hold <= self.estimate
            && self.metering.model == model
            && tokens <= self.metering.tokens
    }
}

haltgate_decision::stored! {
    /// The call that an approver substitutes for a pending call. It has the same tool and different
    /// parameters.
    pub struct Successor {
        /// The call number that is suggested to the agent, but not enforced. In a command, 0
        /// selects the next free number.
        0 call_number: u64,
        /// The nonce that the successor must use. In a command, 0 lets the cluster generate one.
        1 nonce: u64,
        /// The digest of the edited parameters.
        2 digest: Digest,
        /// The request ID that is suggested to the agent.
        4 request: Option<RequestId>,
    }
}
