//! Obtains verdicts and waits for approvals, for both model calls and tool calls.

use std::time::Duration;

use wire::proto::shackle::v1 as sp;

use crate::cluster::interrupts::Interrupts;
use crate::cluster::reports::{self, Reporter};
use crate::cluster::sessions::Session;
use crate::failure::Failure;

/// The longest wait for an approver. An approval request normally expires much earlier.
const APPROVAL_WAIT_MAX: Duration = Duration::from_secs(24 * 3_600);
/// The delay before a call is sent again if it is still waiting although it has been approved.
const APPROVED_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Requests a verdict. This must not be canceled, because an ALLOW that nobody receives would leave
/// its hold open.
pub async fn request(
    session: &Session,
    reporter: &Reporter,
    call: &sp::PreExecRequest,
) -> Result<sp::PreExecResponse, Failure> {
    let result = Box::pin(session.client.pre_exec(call.clone()))
        .await
        .map_err(Failure::from);
    // The call may have been allowed although the response was lost. A retry within the client
    // library may also have found a halt that followed the ALLOW.
    let may_have_hold = match &result {
        Ok(verdict) => verdict.verdict() == sp::Verdict::Deny && verdict.reason.starts_with("run_halted"),
        Err(failure) => failure.is_outage(),
    };
    if may_have_hold {
        drop(reporter.send(&session.client, reports::not_started(call)));
    }
    result
}

/// Waits for the decision on a call whose verdict is HITL, and prepares `call` to be sent again.
pub async fn wait_for_approval(
    session: &Session,
    call: &mut sp::PreExecRequest,
    approval_id: String,
    interrupts: &mut Interrupts,
) -> Result<sp::WaitApprovalResponse, Failure> {
    let wait = async {
        if call.approval_id == approval_id {
            tokio::time::sleep(APPROVED_RETRY_DELAY).await;
        }
        let request = sp::WaitApprovalRequest {
            session_id: session.id.clone(),
            approval_id: approval_id.clone(),
        };
        Ok(session
            .watch_client
            .wait_approval(request, APPROVAL_WAIT_MAX)
            .await?)
    };
    let decision = interrupts.guard(Box::pin(wait)).await?;
    call.approval_id = approval_id;
    Ok(decision)
}
