//! Handles a call that needs approval.
//!
//! By default, the hook shows the user how to approve the call, and waits. With
//! `--approvals client`, it lets the coding agent ask instead. The agent does not report the
//! answer, but it reports the outcome if the tool ran. Only then does the hook record the approval,
//! so the audit log shows no approval for a declined call. A request that the user declines
//! expires.

use std::process::Stdio;
use std::time::Duration;

use haltgate_client::remote::AGENT_RPC_TIMEOUT;
use haltgate_http_api::hook::Decision;
use haltgate_local_node::agent_connection::variable;
use haltgate_terminal::output;
use haltgate_wire::RpcError;
use haltgate_wire::proto::haltgate::admin::v1 as admin;
use tokio::process::Command;
use tokio::time::{Instant, sleep};

use super::HookCall;
use super::error::HookError;
use super::replies::Reply;

/// The longest wait between two requests. Each request resumes the session, which would otherwise
/// become stale after 90 seconds.
const WAIT_STEP: Duration = Duration::from_secs(45);
/// The pause after a wait that ended without a decision, for example because the node stopped.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

impl HookCall<'_> {
    /// Returns the user's instructions for approving the call, if it needs approval.
    pub(super) fn approval_notice(&self, decision: &Decision) -> Option<String> {
        let approval = decision.approval.as_ref()?;
        if decision.reason.starts_with("run_halted") {
            let hint = self.resume_hint(decision);
            return Some(format!(
                "The kill switch has paused this session ({}){hint}",
                decision.reason
            ));
        }
        let program = if self.connection.is_local() {
            "haltgate --context local"
        } else {
            "haltgate"
        };
        Some(format!(
            "A call to {} needs approval ({}). To approve it, run `{program} approvals approve {}` in another terminal.",
            self.input.event.tool_name, decision.reason, approval.id,
        ))
    }

    /// Announces the approval request, and returns the verdict when an approver has decided or when
    /// `until` is reached.
    pub(super) async fn wait_for_approval(
        &mut self,
        mut decision: Decision,
        until: Instant,
    ) -> Result<Decision, RpcError> {
        let remaining = || until.saturating_duration_since(Instant::now());
        if let Some(notice) = self.approval_notice(&decision).filter(|_| !remaining().is_zero()) {
            self.announce(&notice);
            self.connection.keep_node_running();
        }
        // Only the first response names the rule, so keep it while the same approval is pending.
        while let Some(pending) = decision.approval.as_ref().filter(|_| !remaining().is_zero()) {
            let latest = self.decide(remaining().min(WAIT_STEP)).await?;
            if latest
                .approval
                .as_ref()
                .is_some_and(|latest| latest.id == pending.id)
            {
                sleep(remaining().min(RETRY_INTERVAL)).await;
            } else {
                decision = latest;
            }
        }
        Ok(decision)
    }

    /// Shows a notice while the hook is still running.
    fn announce(&self, notice: &str) {
        self.options.agent.0.show_progress(notice);
        if self.connection.is_local() {
            notify_desktop(notice);
        }
    }

    /// Returns the reply that makes the coding agent ask the user, if that is enabled and safe.
    pub(super) async fn ask_in_client(&self, decision: &Decision) -> Option<Reply> {
        if !self.uses_prompt {
            return None;
        }
        // The prompt must not override a pause by the kill switch. The verdict's reason may name a
        // rule even during a pause, so check the session's state.
        let session = self.connection.client.session_state(&decision.session).await;
        let may_ask = session.is_ok_and(|session| session.halted_by.is_empty());
        let approval_id = decision.approval.as_ref()?.id.clone();
        // The tool runs as soon as the user confirms the prompt, which would bypass the approvers
        // that a level requires.
        let get = admin::ApprovalsGetRequest {
            approval_id: approval_id.clone(),
            show_secrets: false,
        };
        let pool = self.connection.local_node.as_ref()?.approver_pool().ok()?;
        let approval = pool.call(&get, AGENT_RPC_TIMEOUT).await.ok()?.approval?;
        let may_ask = may_ask && approval.required_approvers().is_none();
        (may_ask && self.remember(Some(approval_id))).then(|| {
            Reply::Ask(format!(
                "Haltgate asks for your approval: {} ({})",
                decision.message, decision.reason
            ))
        })
    }

    /// Records that the user approved a call in the coding agent's prompt, and consumes the
    /// approval.
    pub(super) async fn record_client_approval(&mut self, approval_id: String) -> Result<(), HookError> {
        if self.approve(approval_id).await.is_ok()
            && (self.decide(Duration::ZERO).await).is_ok_and(|decision| decision.verdict == "ALLOW")
        {
            return Ok(());
        }
        // The request has expired, or the user edited the call in the prompt. Open another one.
        self.context.request_id = haltgate_client::request_id();
        let mut decision = self.decide(Duration::ZERO).await.map_err(HookError::Rpc)?;
        if let Some(pending) = decision.approval {
            self.approve(pending.id).await?;
            decision = self.decide(Duration::ZERO).await.map_err(HookError::Rpc)?;
        }
        match decision.verdict {
            "ALLOW" => Ok(()),
            _ => Err(HookError::DeniedAfterApproval(decision.reason)),
        }
    }

    async fn approve(&self, approval_id: String) -> Result<(), HookError> {
        let node = self.connection.local_node.as_ref();
        let node = node.ok_or(HookError::ApprovalNeedsLocalNode)?;
        let pool = node.approver_pool()?;
        let get = admin::ApprovalsGetRequest {
            approval_id: approval_id.clone(),
            show_secrets: false,
        };
        let approval = pool.call(&get, AGENT_RPC_TIMEOUT).await?.approval;
        let decide = admin::ApprovalsDecideRequest {
            request_id: haltgate_client::request_id(),
            approval_id,
            decision: admin::ApprovalDecision::Approve.into(),
            info_digest: approval.unwrap_or_default().info_digest,
            note: format!(
                "approved in the permission prompt of {}, and recorded after the tool ran",
                self.options.agent.title()
            ),
            ..Default::default()
        };
        pool.call(&decide, AGENT_RPC_TIMEOUT).await?;
        Ok(())
    }
}

/// Shows a desktop notification if the user has a desktop. A failure is ignored.
fn notify_desktop(text: &str) {
    const SCRIPT: &str =
        "on run argv\ndisplay notification (item 1 of argv) with title \"Haltgate\"\nend run";
    let (program, arguments) = if cfg!(target_os = "macos") {
        ("osascript", ["-e", SCRIPT])
    } else if ["DISPLAY", "WAYLAND_DISPLAY"]
        .into_iter()
        .find_map(variable)
        .is_some()
    {
        ("notify-send", ["--", "Haltgate"])
    } else {
        return;
    };
    let mut command = Command::new(program);
    command.args(arguments).arg(text).stdin(Stdio::null());
    output::silence(&mut command, Stdio::null());
    let _ = command.spawn();
}
