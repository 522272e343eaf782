//! Remembered answers, with which an approver allows a program or an MCP tool for a project (section
//! 15.6 of the specification).

use std::collections::BTreeSet;

use haltgate_decision::policy::{Hits, RuleMask};
use haltgate_decision::{AgentId, Digest, DurationNs, OrganizationId, Timestamp};

use crate::encoding;

/// The most answers for one caller and project. Real projects use a few dozen unknown programs.
pub const PROJECT_ANSWERS_MAX: usize = 256;
/// The longest lifetime of an answer, so that every answer is reviewed at least once a year.
pub const ANSWER_SECONDS_MAX: u32 = 365 * 86_400;
/// How long a finished request with an offer is kept, so that a user can review a day's questions.
pub const OFFER_RETENTION: DurationNs = DurationNs::from_secs(86_400);

/// The organization of an answer, and its ID within that organization.
pub type AnswerId = (OrganizationId, String);

haltgate_decision::stored! {
    /// What an approver can allow so that a call needs no approval.
    pub struct Offer {
        /// The project directory that the call reported.
        0 project: String,
        /// The programs and MCP tools, each with the host or the definition that it is bound to.
        1 subjects: BTreeSet<String>,
    }

    /// The questions about a call that remembered answers would remove.
    pub struct Rememberable {
        /// The subjects, all of which need an answer.
        0 offer: Offer,
        /// For each guard, outermost first, the rules that ask only because the subjects are unknown.
        1 rules: Vec<RuleMask>,
    }

    /// The calls to which an answer applies.
    pub struct AnswerScope {
        /// The agent.
        0 agent: AgentId,
        /// The identity that makes the calls, with its team and user.
        1 caller: String,
        /// The project directory.
        2 project: String,
    }

    /// An approver's permission for one subject.
    pub struct Answer {
        /// The calls to which it applies.
        0 scope: AnswerScope,
        /// What it allows.
        1 subject: String,
        /// The approver's identity.
        2 by: String,
        /// The log time at which it expires.
        3 expires_at: Timestamp,
        /// Whether it was revoked. The row remains so that `remember --all` does not restore it.
        4 is_revoked: bool,
    }
}

impl Rememberable {
    /// Returns each guard's rule results without the questions that the answers remove.
    pub fn remove_from(&self, hits: &[Hits]) -> Vec<Hits> {
        let mut rules = self.rules.iter().copied();
        hits.iter()
            .map(|hits| hits.without(rules.next().unwrap_or_default()))
            .collect()
    }
}

impl AnswerScope {
    /// Returns the text with which the IDs of all answers in this scope start.
    pub(crate) fn id_prefix(&self) -> String {
        format!("ans_{}", short_hash(&encoding::bytes(self)))
    }

    /// Returns the ID of the answer for a subject. IDs can collide, so a reader must compare the row.
    pub(crate) fn id(&self, subject: &str) -> String {
        self.id_prefix() + &short_hash(subject.as_bytes())
    }
}

fn short_hash(bytes: &[u8]) -> String {
    Digest::sha256(bytes).to_string().chars().take(10).collect()
}
