//! Conversion of [remembered answers](haltgate_state_machine::row::answer), and the review of recent
//! questions that the CLI and the console share.

use std::collections::{BTreeMap, BTreeSet};

use haltgate_decision::OrganizationId;
use haltgate_protocol::agent::nanoseconds;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::shackle::v1::ApprovalStatus;
use haltgate_protocol::validate::{ValidationError, bounded, id};
use haltgate_state_machine::command::{ForgetAnswer, Principal};
use haltgate_state_machine::row::answer::{Answer, AnswerId};

use crate::admin::REASON_BYTES_MAX;
use crate::admin::approval::masked_info_digest;
use crate::request_fingerprint::Fingerprint;

/// Parses an `Approvals.ForgetAnswer` request.
pub fn forget(
    message: &admin::ApprovalsForgetAnswerRequest,
    caller: Principal,
) -> Result<ForgetAnswer, ValidationError> {
    bounded("answer_id", &message.answer_id, 1, 64)?;
    bounded("reason", &message.reason, 0, REASON_BYTES_MAX)?;
    let organization = id("organization_id", OrganizationId::parse(&message.organization_id))?;
    Ok(ForgetAnswer {
        by: caller,
        id: (organization, message.answer_id.clone()),
        reason: message.reason.clone(),
        request: Fingerprint::new("forget_answer")
            .text(&message.organization_id)
            .text(&message.answer_id)
            .text(&message.reason)
            .finish(&message.request_id)?,
    })
}

/// Converts an answer to its message.
pub fn message(((organization, answer_id), answer): (AnswerId, Answer)) -> admin::RememberedAnswer {
    admin::RememberedAnswer {
        answer_id,
        organization_id: organization.to_string(),
        agent_id: answer.scope.agent.to_string(),
        caller: answer.scope.caller,
        project: answer.scope.project,
        subject: answer.subject,
        remembered_by: answer.by,
        expires_at_ns: nanoseconds(answer.expires_at),
        revoked: answer.is_revoked,
    }
}

/// The approval requests of one caller that have the same offer.
#[derive(Debug)]
pub struct Question {
    /// The most recent request.
    pub latest: admin::Approval,
    /// The number of requests.
    pub count: usize,
}

impl Question {
    /// Returns the questions that still lack an answer.
    pub fn unanswered(mut approvals: Vec<admin::Approval>, answers: &[admin::RememberedAnswer]) -> Vec<Self> {
        let answered = BTreeSet::from_iter(
            answers
                .iter()
                .filter(|answer| !answer.revoked)
                .map(|answer| [&answer.caller, &answer.agent_id, &answer.project, &answer.subject]),
        );
        approvals.sort_by_key(|approval| approval.opened_at_ns);
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for approval in approvals {
            let (caller, agent) = (approval.requested_by.clone(), approval.agent_id.clone());
            let admin::Offer { project, subjects } = approval.offer.clone().unwrap_or_default();
            if subjects
                .iter()
                .any(|subject| !answered.contains(&[&caller, &agent, &project, subject]))
            {
                groups
                    .entry((caller, agent, project, subjects))
                    .or_default()
                    .push(approval);
            }
        }
        let questions = groups.into_values().filter_map(|mut all| {
            Some(Self {
                count: all.len(),
                latest: all.pop()?,
            })
        });
        questions.collect()
    }

    /// Returns whether an answer for one of the subjects was revoked.
    pub fn was_revoked(&self, answers: &[admin::RememberedAnswer]) -> bool {
        let request = &self.latest;
        answers.iter().any(|answer| {
            let is_offered = |offer: &admin::Offer| {
                offer.project == answer.project && offer.subjects.contains(&answer.subject)
            };
            answer.revoked
                && answer.caller == request.requested_by
                && answer.agent_id == request.agent_id
                && request.offer.as_ref().is_some_and(is_offered)
        })
    }

    /// Returns whether the latest request was approved. If not, the user may have declined it in a
    /// coding agent's own prompt, which the agent does not report.
    pub fn was_approved(&self) -> bool {
        matches!(
            self.latest.status(),
            ApprovalStatus::Approved | ApprovalStatus::Consumed
        )
    }
}

/// Returns the decision that remembers the offer of a request.
///
/// # Errors
/// Fails if the request is malformed.
pub fn remember_request(
    approval: &admin::Approval,
    request_id: String,
    seconds: u32,
) -> Result<admin::ApprovalsDecideRequest, ValidationError> {
    Ok(admin::ApprovalsDecideRequest {
        request_id,
        approval_id: approval.approval_id.clone(),
        decision: admin::ApprovalDecision::Remember.into(),
        // A recomputed digest binds the decision to the offer that the user saw.
        info_digest: masked_info_digest(approval)?.as_bytes().to_vec(),
        remember_seconds: seconds,
        ..Default::default()
    })
}
