//! A question to people, and what they said.

use decision::labels::Findings;
use decision::{
    AgentId, ApprovalId, Digest, HumanDecision, NanoUsd, OrganizationId, Reason, RequestId, SessionId,
    Terminal, Timestamp, ToolName, Transition,
};

decision::stored! {
    /// A question to people, and what they said. Kept for an hour after it is over.
    pub struct Approval {
        0 session: SessionId,
        1 organization: OrganizationId,
        2 agent: AgentId,
        /// The identity that asked; it never decides.
        3 requested_by: String,
        4 call_number: u64,
        5 tool: ToolName,
        6 digest: Option<Digest>,
        7 nonce: u64,
        /// What the call would hold.
        8 estimate: NanoUsd,
        /// Why a person was asked.
        9 why: Reason,
        /// Of the guard that asked.
        10 policy_digest: Digest,
        11 opened_at: Timestamp,
        12 expires_at: Timestamp,
        /// Digest of all that the approver is shown ([`Approval::shown`]).
        14 info_digest: Digest,
        15 status: ApprovalStatus,
        16 decided: Option<Decided>,
        /// What may run in the original's place; its parameters are gone once it ran.
        17 successor: Option<Successor>,
        /// The call's signals and its session's labels, where there are any.
        18 noticed: Option<Findings>,
        19 metering: Box<Metering>,
    }

    /// What meters would count of a held call. Texts are empty where there is nothing to say.
    #[derive(Default)]
    pub struct Metering {
        0 model: String,
        1 tokens: u64,
        /// The meter for whose sake people are asked, with its figures.
        2 exceeded_meter: String,
    }
}

decision::string_enum! {
    pub enum ApprovalStatus {
        0 Pending "pending",
        /// Put off, or handed up: still open, its call still waits.
        1 Deferred "deferred",
        2 Escalated "escalated",
        /// The call may run once.
        3 Approved "approved",
        /// Its successor may run once.
        4 Modified "modified",
        5 Rejected "rejected",
        6 Consumed "consumed",
        7 Expired "expired",
        /// An operator resumed or ended the session.
        8 Cancelled "cancelled",
    }
}

impl ApprovalStatus {
    /// Says whether nothing can become of it any more.
    pub const fn is_over(self) -> bool {
        match self {
            Self::Pending | Self::Deferred | Self::Escalated | Self::Approved | Self::Modified => false,
            Self::Rejected | Self::Consumed | Self::Expired | Self::Cancelled => true,
        }
    }

    /// Says whether a person may still decide.
    pub const fn is_open(self) -> bool {
        matches!(self, Self::Pending | Self::Deferred | Self::Escalated)
    }
}

decision::stored! {
    /// Who decided, when, and what they said.
    pub struct Decided {
        0 by: String,
        1 at: Timestamp,
        2 note: String,
        /// The digest of the decision's payload: an equal repetition is no conflict.
        3 payload: Digest,
    }
}

/// Calls of one session that may wait for people at once, where only the call pauses.
pub const OPEN_APPROVALS_MAX: usize = 64;

impl Approval {
    /// What the core decides by (docs/internals/specification.md 8.3). Its time is over at its end, whenever that is written down.
    pub fn transition(&self, now: Timestamp) -> Transition {
        let (decision, terminal) = match self.status {
            status if !status.is_over() && now >= self.expires_at => {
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

    /// The bytes that an approver is shown, of which `info_digest` is the SHA-256: a label, then each field
    /// as its length in 4 bytes and its bytes, numbers in 8, all big-endian (docs/internals/specification.md 15.2).
    pub fn shown(&self, id: &ApprovalId) -> Vec<u8> {
        let number = |number: u64| number.to_be_bytes().to_vec();
        let fields = [
            id.as_str().as_bytes().to_vec(),
            self.organization.as_str().as_bytes().to_vec(),
            self.agent.as_str().as_bytes().to_vec(),
            self.session.as_str().as_bytes().to_vec(),
            self.requested_by.as_bytes().to_vec(),
            number(self.call_number),
            self.tool.as_str().as_bytes().to_vec(),
            self.digest
                .map(|digest| digest.as_bytes().to_vec())
                .unwrap_or_default(),
            number(self.nonce),
            self.estimate.nanos().to_be_bytes().to_vec(),
            self.why.code().as_bytes().to_vec(),
            self.policy_digest.as_bytes().to_vec(),
            number(self.expires_at.nanos()),
        ];
        let mut bytes = b"haltgate approval v2\n".to_vec();
        let noticed = self
            .noticed
            .iter()
            .flat_map(|it| [it.signals.to_string(), it.labels.to_string()]);
        let metering = (*self.metering != Metering::default()).then(|| self.metering.clone());
        let metering = metering.into_iter().flat_map(|it| {
            [
                it.model.into_bytes(),
                number(it.tokens),
                it.exceeded_meter.into_bytes(),
            ]
        });
        for field in fields
            .into_iter()
            .chain(noticed.map(String::into_bytes))
            .chain(metering)
        {
            let length = u32::try_from(field.len()).unwrap_or(u32::MAX);
            bytes.extend_from_slice(&length.to_be_bytes());
            bytes.extend_from_slice(&field);
        }
        bytes
    }

    /// Says whether a call is what was approved, tool, model and amounts included: the digest covers the arguments only.
    pub fn is_about(&self, tool: &ToolName, hold: NanoUsd, model: &str, tokens: u64) -> bool {
        self.tool == *tool && hold <= self.estimate && self.metering.model == model && tokens <= self.metering.tokens
    }
}

decision::stored! {
    /// The call that a person put in the place of a held one: same tool, other parameters.
    pub struct Successor {
        /// Suggested to the agent, not bound; 0 = the next free one.
        0 call_number: u64,
        /// 0 = drawn by the cluster.
        1 nonce: u64,
        2 digest: Digest,
        /// Suggested to the agent.
        4 request: Option<RequestId>,
    }
}
