//! Guarded sessions, which run a tool only after the cluster has allowed the call.
//!
//! A session is one run of an agent. The cluster's verdict on a call is ALLOW, DENY or HITL (human
//! in the loop), which means that an approver must decide. A guard is a set of limits and policy
//! rules, and a halt is an engaged kill switch, which also cancels running tools.

use std::collections::HashMap;
use std::error::Error;
use std::time::Duration;

use decision::{Digest, NanoUsd};
use serde_json::Value;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use wire::proto::shackle::v1 as sp;

use crate::client::{Client, Registration};
use crate::id_generation::{attempt_token, request_id};
use crate::outcome_report::{Outcome, OutcomeReport};
use crate::watch_streams::{Stop, run_watch_loop};

/// The reason for a local denial when no node could provide a verdict.
pub const UNAVAILABLE: &str = "daemon_unavailable";
/// The reason for a local denial when another attempt has already received the ALLOW for the same
/// call ID, so that the tool may already have run.
pub const ALREADY_ALLOWED: &str = "already_allowed";

/// The heartbeat interval, which keeps an idle session from becoming stale. It comes from section
/// 4.5 of SP/1.0, the published protocol that Haltgate implements.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(30);

/// A session that requests a verdict before each tool call. Create one with [`Client::guarded`].
///
/// It sends heartbeats and watches for halts in background tasks until it is dropped. Dropping it
/// does not end the session in the cluster; use [`Client::end_session`] for that.
#[derive(Debug)]
pub struct GuardedSession {
    client: Client,
    session_id: String,
    heartbeat_task: JoinHandle<()>,
    watch_task: JoinHandle<()>,
    /// The reason why running tools must stop, if there is one.
    stop: watch::Receiver<Option<Stop>>,
}

impl Drop for GuardedSession {
    fn drop(&mut self) {
        self.heartbeat_task.abort();
        self.watch_task.abort();
    }
}

async fn run_heartbeat_loop(client: Client, session_id: String) {
    loop {
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        let heartbeat = sp::Heartbeat {
            session_id: session_id.clone(),
            ..sp::Heartbeat::default()
        };
        // A failure is harmless, because a session becomes stale only after three missed
        // heartbeats.
        let _ = client.heartbeat(&heartbeat).await;
    }
}

/// A tool call to pass to [`GuardedSession::run`].
#[derive(Debug, Clone)]
pub struct Call {
    id: Option<String>,
    tool: String,
    params: Value,
    secret_params: Vec<String>,
    estimate: Option<NanoUsd>,
    approval_timeout: Option<Duration>,
    subagent: String,
    model: String,
    tags: HashMap<String, String>,
}

impl Call {
    /// Creates a call to `tool`. The parameters must be a JSON object.
    pub fn new(tool: impl Into<String>, params: Value) -> Self {
        Self {
            id: None,
            tool: tool.into(),
            params,
            secret_params: Vec::new(),
            estimate: None,
            approval_timeout: None,
            subagent: String::new(),
            model: String::new(),
            tags: HashMap::new(),
        }
    }

    /// Marks a parameter as secret, so that approvers and notifications see it masked. `pointer` is
    /// its JSON Pointer, such as `/auth/token`.
    #[must_use]
    pub fn secret(mut self, pointer: impl Into<String>) -> Self {
        self.secret_params.push(pointer.into());
        self
    }

    /// Sets the ID of the call, which has 1 to 64 visible ASCII characters. Calls with the same ID
    /// in one session are one call, whose tool runs at most once, even in different processes. By
    /// default, each call has a new random ID.
    #[must_use]
    pub fn id(self, id: impl Into<String>) -> Self {
        Self {
            id: Some(id.into()),
            ..self
        }
    }

    /// Waits up to `timeout` for an approver if the verdict is HITL. By default, such a call
    /// returns [`RunError::Hitl`] immediately.
    #[must_use]
    pub fn wait_for_approval(self, timeout: Duration) -> Self {
        Self {
            approval_timeout: Some(timeout),
            ..self
        }
    }

    /// Names the subagent that makes the call. Repeats and loops are detected separately for each
    /// subagent, and an approval is valid only for the subagent that requested it.
    #[must_use]
    pub fn subagent(self, name: impl Into<String>) -> Self {
        Self {
            subagent: name.into(),
            ..self
        }
    }

    /// Adds an attribute that policy rules can test. A call can have up to 32 tags.
    #[must_use]
    pub fn tag(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.tags.insert(key.into(), value.into());
        self
    }

    /// Names the model that the tool uses, which policy rules and meters can match.
    #[must_use]
    pub fn model(self, model: impl Into<String>) -> Self {
        Self {
            model: model.into(),
            ..self
        }
    }

    /// Sets the estimated cost. It cannot lower a price that a guard lists for the tool.
    #[must_use]
    pub fn estimated(self, cost: NanoUsd) -> Self {
        Self {
            estimate: Some(cost),
            ..self
        }
    }
}

/// The reason why [`GuardedSession::run`] did not return the tool's output.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the comment on each variant describes its fields")]
pub enum RunError<E> {
    /// The tool did not run. `reason` is the cluster's denial reason, [`UNAVAILABLE`] if no node
    /// responded, [`ALREADY_ALLOWED`] if another attempt received the ALLOW, or the lowercase error
    /// code if a node rejected the request. `message` explains the denial, and includes the
    /// `message` of the policy rule that caused it.
    #[error("denied: {reason}")]
    Denied { reason: String, message: String },
    /// The tool did not run because the call requires approval for the given `reason`. The approval
    /// request `approval_id` is pending; retry the call later with the same [ID](Call::id).
    #[error("approval required: {reason}")]
    Hitl { reason: String, approval_id: String },
    /// The tool started, but was canceled for the given `reason`, such as a halt. The call was
    /// reported as failed.
    #[error("the tool was canceled while it was running: {reason}")]
    Aborted { reason: String },
    /// The tool ran and returned this error.
    #[error(transparent)]
    Tool(E),
}

impl<E> RunError<E> {
    /// Returns the reason string, or `None` if the error came from the tool itself.
    pub fn reason(&self) -> Option<&str> {
        match self {
            Self::Denied { reason, .. } | Self::Hitl { reason, .. } | Self::Aborted { reason } => {
                Some(reason)
            }
            Self::Tool(_) => None,
        }
    }
}

/// The result of a tool, with its actual cost if that is known.
#[derive(Debug, Clone)]
pub struct ToolOutput<T> {
    value: T,
    outcome: Outcome,
}

impl<T> ToolOutput<T> {
    /// Wraps a value whose cost is unknown. The call is charged at its estimate.
    pub fn new(value: T) -> Self {
        Self {
            value,
            outcome: Outcome::default(),
        }
    }

    /// Sets the actual cost of the call.
    #[must_use]
    pub fn cost(mut self, cost: NanoUsd) -> Self {
        self.outcome.cost = Some(cost);
        self
    }

    /// Reports the input and output tokens that the tool used with `model`. Unless a
    /// [cost](Self::cost) is set, the cluster computes it from the model's price.
    #[must_use]
    pub fn tokens(mut self, model: impl Into<String>, input: u64, output: u64) -> Self {
        self.outcome.model = model.into();
        (self.outcome.tokens_in, self.outcome.tokens_out) = (input, output);
        self
    }

    /// Adds a label to the session, such as `untrusted`, which policy rules can test in later
    /// calls. A label that none of the session's guards names is ignored.
    #[must_use]
    pub fn label(mut self, label: impl Into<String>) -> Self {
        self.outcome.labels.push(label.into());
        self
    }

    /// Reports the SHA-256 digest of `result`, which itself is not sent. A call whose result has
    /// changed does not count as a repeat.
    #[must_use]
    pub fn hash_result(mut self, result: impl AsRef<[u8]>) -> Self {
        self.outcome.result_hash = Some(Digest::sha256(result.as_ref()));
        self
    }
}

impl Client {
    /// Registers a session and starts its background tasks.
    pub async fn guarded(self, registration: &Registration) -> Result<GuardedSession, tonic::Status> {
        let response = self.register(registration).await?;
        Ok(GuardedSession::new(self, response.session_id))
    }
}

impl GuardedSession {
    pub(crate) fn new(client: Client, session_id: String) -> Self {
        let heartbeat_task = tokio::spawn(run_heartbeat_loop(client.clone(), session_id.clone()));
        let (stop_sender, stop) = watch::channel(None);
        let watch_task = tokio::spawn(run_watch_loop(client.clone(), session_id.clone(), stop_sender));
        Self {
            client,
            session_id,
            heartbeat_task,
            watch_task,
            stop,
        }
    }

    /// Returns the session ID.
    pub fn session(&self) -> &str {
        &self.session_id
    }

    /// Returns the underlying client.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Requests a verdict, runs the tool if the verdict is ALLOW, and reports the outcome.
    ///
    /// The tool receives the parameters that were allowed, which an approver may have edited. It
    /// returns its value and cost in a [`ToolOutput`]. If the session is halted while the tool is
    /// running, the tool's future is dropped at its next await point.
    ///
    /// This future can be dropped at any time. If the tool has not started yet, the call is
    /// reported as not started, and costs nothing. Otherwise, it is reported as failed.
    ///
    /// # Errors
    /// Fails if the call was not allowed, if it was aborted, or if the tool failed.
    pub async fn run<T, E, F, Fut>(&self, call: Call, tool: F) -> Result<T, RunError<E>>
    where
        E: Error,
        F: FnOnce(Value) -> Fut,
        Fut: Future<Output = Result<ToolOutput<T>, E>>,
    {
        let approval_timeout = call.approval_timeout;
        // The cluster assigns the number and the nonce, so that they are unique even if the
        // session has been resumed or another process uses it.
        let mut prepared = PreparedCall {
            request: sp::PreExecRequest {
                session_id: self.session_id.clone(),
                tool_name: call.tool,
                subagent: call.subagent,
                model: call.model,
                tags: call.tags,
                params_json: call.params.to_string().into_bytes(),
                secret_params: call.secret_params,
                estimated_cost_nanos: call.estimate.map(NanoUsd::nanos),
                request_id: call.id.filter(|id| !id.is_empty()).unwrap_or_else(request_id),
                attempt: attempt_token(),
                ..sp::PreExecRequest::default()
            },
            params: call.params,
        };
        let (mut report, log_index) = self.authorize(&mut prepared, approval_timeout).await?;
        let mut stop = self.stop.clone();
        if let Some(reason) = stop_before_start(&mut stop, log_index, self.client.rpc_timeout).await {
            let message = "The session was stopped before the tool started.".to_owned();
            return Err(RunError::Denied { reason, message });
        }
        report.start();
        let outcome = tokio::select! {
            // A stopped tool must not be polled again, even if it is ready to continue.
            biased;
            reason = stopped(&mut stop) => Err(RunError::Aborted { reason }),
            outcome = tool(prepared.params) => outcome.map_err(RunError::Tool),
        };
        let reported = outcome.as_ref().map(|output| output.outcome.clone());
        report.finish(reported.map_err(ToString::to_string)).await;
        outcome.map(|output| output.value)
    }

    /// Requests a verdict, waiting for approval if necessary. An approver may edit the call.
    /// Returns the report for the allowed call, and the log index of its verdict.
    async fn authorize<E>(
        &self,
        prepared: &mut PreparedCall,
        approval_timeout: Option<Duration>,
    ) -> Result<(OutcomeReport, u64), RunError<E>> {
        loop {
            let report = OutcomeReport::new(&self.client, &prepared.request);
            let response = match self.client.pre_exec(prepared.request.clone()).await {
                Ok(response) if response.verdict() == sp::Verdict::Allow && !response.replayed => {
                    return Ok((report, response.log_index));
                }
                Ok(response) => response,
                Err(status) => return Err(deny(report, local_reason(&status), status.message())),
            };
            let (verdict, reason, approval_id) = (response.verdict(), response.reason, response.approval_id);
            match verdict {
                sp::Verdict::Hitl => report.discard(),
                sp::Verdict::Allow => {
                    let message =
                        "Another attempt has already been allowed, so the tool may already have run.";
                    return Err(deny(report, ALREADY_ALLOWED.to_owned(), message));
                }
                // Fail closed if the verdict is missing.
                sp::Verdict::Deny | sp::Verdict::Unspecified => {
                    return Err(deny(report, reason, &response.human_readable_reason));
                }
            }
            let Some(timeout) = approval_timeout else {
                return Err(RunError::Hitl { reason, approval_id });
            };
            let approval = sp::WaitApprovalRequest {
                session_id: self.session_id.clone(),
                approval_id: approval_id.clone(),
            };
            let Ok(decision) = self.client.wait_approval(approval, timeout).await else {
                return Err(RunError::Hitl { reason, approval_id });
            };
            prepared.request.approval_id = approval_id;
            prepared.apply_decision(decision)?;
        }
    }
}

/// Returns a denial, and reports that the tool did not start if the call may nevertheless hold
/// budget. That is the case if its ALLOW was lost and the retry got no verdict, or if the ALLOW was
/// withheld because of a halt.
fn deny<E>(report: OutcomeReport, reason: String, message: &str) -> RunError<E> {
    let may_hold_budget =
        [UNAVAILABLE, "rate_limited"].contains(&&*reason) || reason.starts_with("run_halted");
    if !may_hold_budget {
        report.discard();
    }
    let message = message.to_owned();
    RunError::Denied { reason, message }
}

/// A PreExec request and the parameters to pass to the tool.
struct PreparedCall {
    request: sp::PreExecRequest,
    params: Value,
}

impl PreparedCall {
    /// Prepares the call to be submitted again after an approver's decision.
    ///
    /// If the approver edited the parameters, the decision contains a successor, which is a new
    /// call with those parameters, and it replaces the original call. Otherwise the call is
    /// unchanged, and its next verdict reflects the decision.
    fn apply_decision<E>(&mut self, decision: sp::WaitApprovalResponse) -> Result<(), RunError<E>> {
        if decision.status() == sp::ApprovalStatus::Modified
            && let Some(successor) = decision.successor
        {
            self.params =
                serde_json::from_slice(&successor.params_json).map_err(|error| RunError::Denied {
                    reason: UNAVAILABLE.to_owned(),
                    message: format!("cannot read the parameters that the approver edited: {error}"),
                })?;
            self.request.params_json = successor.params_json;
            self.request.secret_params = successor.secret_params;
            self.request.nonce = successor.nonce;
            self.request.request_id = request_id();
        }
        Ok(())
    }
}

/// Returns the reason why a call that was allowed at `log_index` must not start, if there is one.
///
/// A stop that is older than the verdict has been lifted, but the event that says so may still be
/// on its way. This waits up to `timeout` for that event.
async fn stop_before_start(
    stop: &mut watch::Receiver<Option<Stop>>,
    log_index: u64,
    timeout: Duration,
) -> Option<String> {
    let is_current = |stop: &Option<Stop>| stop.as_ref().is_none_or(|stop| stop.log_index >= log_index);
    let _ = tokio::time::timeout(timeout, async { stop.wait_for(is_current).await.is_ok() }).await;
    stop.borrow().as_ref().map(|stop| stop.reason.clone())
}

/// Completes when the session's running tools must stop. It never completes if the watch task has
/// ended.
async fn stopped(stop: &mut watch::Receiver<Option<Stop>>) -> String {
    // Release the borrow before the next await, so that the future is `Send`.
    let current = stop.wait_for(Option::is_some).await.map(|stop| stop.clone());
    match current {
        Ok(Some(stop)) => stop.reason,
        Ok(None) | Err(_) => std::future::pending().await,
    }
}

/// Maps an RPC error to a denial reason. A rejected request keeps its error code, and every kind of
/// outage becomes [`UNAVAILABLE`].
fn local_reason(status: &tonic::Status) -> String {
    match crate::connection_pool::error_detail(status) {
        Some(error) if error.code != "DAEMON_UNAVAILABLE" => error.code.to_lowercase(),
        Some(_) | None => UNAVAILABLE.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::watch;

    use super::{Stop, stop_before_start};

    #[tokio::test]
    async fn tool_starts_only_once_no_stop_is_in_effect() {
        let reason = "run_halted:global".to_owned();
        let (sender, mut stop) = watch::channel(Some(Stop {
            reason: reason.clone(),
            log_index: 7,
        }));
        // The stop is newer than the verdict, or it is older and is never lifted.
        assert_eq!(
            stop_before_start(&mut stop, 6, Duration::MAX).await,
            Some(reason.clone())
        );
        assert_eq!(
            stop_before_start(&mut stop, 8, Duration::ZERO).await,
            Some(reason)
        );
        let lift = async { sender.send_replace(None) };
        let (blocked, _) = tokio::join!(stop_before_start(&mut stop, 8, Duration::MAX), lift);
        assert_eq!(blocked, None);
    }
}
