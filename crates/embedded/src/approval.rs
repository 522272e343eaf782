//! The approval requests that a program receives, and the decisions that it can return.

use haltgate_conversions::admin::approval::{describe_findings, mask_secrets};
use haltgate_decision::NanoUsd;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use serde_json::Value;

/// A call that is waiting for approval.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ApprovalRequest {
    /// The ID to pass to [`Haltgate::decide`](crate::Haltgate::decide).
    pub id: String,
    /// The ID of the session that made the call.
    pub session: String,
    /// The name of the tool.
    pub tool: String,
    /// The parameters of the call, in which secret values are masked. They come from the model, so
    /// escape control characters before you display them.
    pub params: Value,
    /// The estimated cost of the call.
    pub estimate: NanoUsd,
    /// The reason why the call needs approval, such as `policy:RULE_ID`.
    pub reason: String,
    /// The message of the policy rule that requires the approval, or an empty string.
    pub message: String,
    /// A description of the risks that were found in the call, or an empty string.
    pub findings: String,
}

impl ApprovalRequest {
    pub(crate) fn new(mut approval: admin::Approval) -> Self {
        mask_secrets(&mut approval);
        Self {
            findings: describe_findings(&approval),
            params: serde_json::from_slice(&approval.params_json).unwrap_or_default(),
            estimate: NanoUsd::new(approval.estimate_nanos),
            id: approval.approval_id,
            session: approval.session_id,
            tool: approval.tool_name,
            reason: approval.reason,
            message: approval.rule_message,
        }
    }
}

/// An approver's decision about a pending call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    /// Lets the call run once.
    Approve,
    /// Denies the call.
    Reject,
    /// Lets the call run with these parameters instead, which must be a JSON object. A masked
    /// secret that is left unchanged keeps its real value.
    Edit(Value),
    /// Leaves the call pending, until it is decided with
    /// [`Haltgate::decide`](crate::Haltgate::decide) or expires.
    Defer,
}
