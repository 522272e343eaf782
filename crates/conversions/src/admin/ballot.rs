//! Conversion and display of the level, the votes and the evidence of an approval request.

use haltgate_decision::{Digest, Pattern};
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::validate::ValidationError;
use haltgate_state_machine::row::level::{Ballot, Requirement, required_role};

pub(super) fn message(ballot: &Ballot) -> admin::Ballot {
    let requirement = |requirement: &Requirement| admin::ApprovalRequirement {
        guard: requirement.guard.clone(),
        guard_digest: requirement.guard_digest.as_bytes().to_vec(),
        level: requirement.level,
        approvers: requirement.approvers,
        eligible: requirement.eligible.iter().map(ToString::to_string).collect(),
    };
    admin::Ballot {
        level: ballot.level,
        points: ballot.points,
        requirements: ballot.requirements.iter().map(requirement).collect(),
        votes: ballot.votes.clone(),
    }
}

pub(super) fn parse(message: &admin::Ballot) -> Result<Box<Ballot>, ValidationError> {
    let requirement = |message: &admin::ApprovalRequirement| {
        Some(Requirement {
            guard: message.guard.clone(),
            guard_digest: Digest::from_slice(&message.guard_digest)?,
            level: message.level,
            approvers: message.approvers,
            eligible: message
                .eligible
                .iter()
                .map(|text| Pattern::parse(text).ok())
                .collect::<Option<_>>()?,
        })
    };
    let requirements: Option<_> = message.requirements.iter().map(requirement).collect();
    Ok(Box::new(Ballot {
        level: message.level,
        points: message.points,
        requirements: requirements
            .ok_or_else(|| ValidationError::new("ballot", "has a malformed requirement"))?,
        votes: message.votes.clone(),
    }))
}

/// Describes the users who must approve, or returns `None` if any one approver decides.
pub fn required_approvers(approval: &admin::Approval) -> Option<String> {
    required_ballot(approval).map(|ballot| required_role(&ballot.requirements))
}

/// Returns whether the level of the request permits the user to decide on it.
pub fn is_eligible(approval: &admin::Approval, identity: &str) -> bool {
    required_ballot(approval).is_none_or(|ballot| ballot.is_eligible(identity))
}

/// Returns whether the user has already approved the request.
pub fn has_voted(approval: &admin::Approval, identity: &str) -> bool {
    required_ballot(approval).is_some_and(|ballot| ballot.has_voted(identity))
}

/// Returns whether the user's vote is the only one that the request needs, which an edit requires.
pub fn is_sole_approver(approval: &admin::Approval, identity: &str) -> bool {
    required_ballot(approval).is_none_or(|mut ballot| {
        ballot.votes.push(identity.to_owned());
        ballot.votes.len() == 1 && ballot.missing() == 0
    })
}

/// Describes each piece of evidence in the proposal. The result of the verification comes first,
/// so that the agent's text cannot imitate it.
pub fn describe_evidence(approval: &admin::Approval) -> Vec<String> {
    let evidence = approval.proposal.iter().flat_map(|proposal| &proposal.evidence);
    let lines = evidence.zip(&approval.evidence_sources).map(|(item, source)| {
        let subject = match item.statement.as_str() {
            "" => format!("call {:?}", item.request_id),
            statement => format!("statement {statement:?}"),
        };
        match source.as_str() {
            "" => format!("not verified: {subject}"),
            source if source.starts_with("tool ") => {
                format!("reported as successful by the agent ({source}): {subject}")
            }
            source => format!("verified ({source}): {subject}"),
        }
    });
    lines.collect()
}

fn required_ballot(approval: &admin::Approval) -> Option<Box<Ballot>> {
    parse(approval.ballot.as_ref()?)
        .ok()
        .filter(|ballot| !ballot.requirements.is_empty())
}
