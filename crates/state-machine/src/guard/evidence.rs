//! Verifies the evidence in a proposal.
//!
//! Each guard counts only the sources that it accepts itself. A lower guard therefore cannot
//! satisfy a higher one by listing a key of its own.

use std::collections::BTreeSet;

use haltgate_audit::facts::ProposalSummary;
use haltgate_decision::policy::ProposalMetrics;
use haltgate_decision::{Digest, RequestId, SessionId, ToolName, hex};

use crate::command::PreExec;
use crate::guard::applicable_guards::GuardPath;
use crate::row::level::count;
use crate::row::proposal::{Evidence, Proposal, ReviewedProposal};
use crate::row::{Call, Fault, Guard, IdempotencyRecord, Read as _, Requester, Rows, StoredReply};

/// The source of each piece of evidence in a proposal, or `None` if it could not be verified.
#[derive(Debug, Clone, Default)]
pub struct Sources(Vec<Option<Source>>);

#[derive(Debug, Clone)]
enum Source {
    Tool(ToolName),
    Key([u8; 32]),
}

impl Sources {
    /// Looks up the evidence that a call cites. A cited call must belong to the same session or to
    /// one of its `ancestors`.
    pub(crate) fn verify(
        rows: &(impl Rows + ?Sized),
        ancestors: &[SessionId],
        call: &PreExec,
        proposal: &Proposal,
    ) -> Result<Self, Fault> {
        let source = |evidence: &Evidence| match evidence {
            Evidence::Signed { key, is_valid, .. } => Ok(is_valid.then_some(Source::Key(*key))),
            Evidence::Call { session, request } => match session.as_ref().unwrap_or(&call.session) {
                id if *id == call.session || ancestors.contains(id) => successful_tool(rows, id, request),
                _ => Ok(None),
            },
        };
        proposal
            .evidence
            .iter()
            .map(source)
            .collect::<Result<_, _>>()
            .map(Self)
    }

    /// Returns the number of different sources that the guard accepts.
    pub fn count_for(&self, guard: &Guard) -> u32 {
        let accepted = self
            .0
            .iter()
            .flatten()
            .filter(|source| source.is_accepted_by(guard));
        count(
            accepted
                .map(|source| source.name().to_ascii_lowercase())
                .collect::<BTreeSet<_>>(),
        )
    }

    /// Returns what the guard's rules can test about the call's proposal.
    pub(crate) fn proposal_metrics(&self, guard: &Guard, call: &PreExec) -> ProposalMetrics {
        call.proposal
            .as_ref()
            .map_or_else(ProposalMetrics::default, |proposal| ProposalMetrics {
                evidence: self.count_for(guard),
                purpose_chars: count(proposal.purpose.trim().chars()),
                alternatives: count(&proposal.alternatives),
            })
    }

    /// Returns what the audit log records about a proposal with these sources.
    pub(crate) fn summary(&self, proposal: &Proposal) -> Box<ProposalSummary> {
        Box::new(ProposalSummary {
            call_type: proposal.call_type.clone(),
            blast_radius: proposal.blast_radius,
            irreversible: proposal.irreversible,
            purpose_chars: count(proposal.purpose.trim().chars()),
            alternatives: count(&proposal.alternatives),
            sources: self.0.iter().flatten().map(Source::name).collect(),
        })
    }

    /// Builds placeholder sources and a placeholder proposal from an audit summary. Every guard
    /// gives the same result for them as for the original proposal.
    pub fn from_summary(summary: &ProposalSummary) -> (Self, Proposal) {
        let source = |name: &String| match name.split_once(' ')? {
            ("tool", tool) => ToolName::parse(tool).ok().map(Source::Tool),
            (_, key) => Some(Source::Key(*Digest::from_hex(key)?.as_bytes())),
        };
        let proposal = Proposal {
            call_type: summary.call_type.clone(),
            purpose: (0..summary.purpose_chars).map(|_| '.').collect(),
            evidence: Vec::new(),
            blast_radius: summary.blast_radius,
            irreversible: summary.irreversible,
            alternatives: (0..summary.alternatives).map(|_| String::new()).collect(),
        };
        (Self(summary.sources.iter().map(source).collect()), proposal)
    }

    /// Returns the proposal with the sources that approvers see as verified.
    pub(crate) fn review(&self, path: &GuardPath, proposal: &Proposal) -> ReviewedProposal {
        let name = |source: &Option<Source>| {
            source
                .as_ref()
                .filter(|source| source.is_shown_as_verified(path))
                .map(Source::name)
                .unwrap_or_default()
        };
        ReviewedProposal {
            proposal: proposal.clone(),
            sources: self.0.iter().map(name).collect(),
        }
    }
}

impl Source {
    /// Returns whether an enforced guard lists the source, or none excludes it. It is not enough that
    /// one guard accepts every tool by default, because an agent can add such a guard by delegating.
    fn is_shown_as_verified(&self, path: &GuardPath) -> bool {
        let guards = || path.enforced().map(|(_, guard)| guard);
        let needs_list =
            matches!(self, Self::Tool(_)) && guards().any(|guard| guard.evidence_tools.is_some());
        guards().any(|guard| self.is_accepted_by(guard) && (!needs_list || guard.evidence_tools.is_some()))
    }

    fn is_accepted_by(&self, guard: &Guard) -> bool {
        match self {
            Self::Tool(tool) => {
                let patterns = guard.evidence_tools.as_ref();
                patterns.is_none_or(|patterns| patterns.iter().any(|pattern| pattern.matches(tool)))
            }
            Self::Key(key) => guard
                .evidence_keys
                .as_ref()
                .is_some_and(|keys| keys.contains(key)),
        }
    }

    fn name(&self) -> String {
        match self {
            Self::Tool(tool) => format!("tool {tool}"),
            Self::Key(key) => format!("key {}", hex(key)),
        }
    }
}

/// Returns the tool of a call if the agent has reported that the call succeeded.
fn successful_tool(
    rows: &(impl Rows + ?Sized),
    session: &SessionId,
    request: &RequestId,
) -> Result<Option<Source>, Fault> {
    let record = rows.get::<IdempotencyRecord>(&(Requester::Session(session.clone()), request.clone()))?;
    let Some(StoredReply::Call(number)) = record.map(|record| record.reply) else {
        return Ok(None);
    };
    let call = rows.get::<Call>(&(session.clone(), number))?;
    let call = call.filter(|call| call.succeeded == Some(true) && !call.tool.is_model_call());
    Ok(call.map(|call| Source::Tool(call.tool)))
}
