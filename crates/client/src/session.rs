//! Guarded sessions, which run a tool only after the cluster has allowed the call.
//!
//! A session is one run of an agent. The cluster's verdict on a call is ALLOW, DENY or HITL (human
//! in the loop), which means that an approver must decide. A guard is a set of limits and policy
//! rules, and a halt is an engaged kill switch, which also cancels running tools.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use decision::NanoUsd;
use serde_json::Value;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use wire::proto::shackle::v1 as sp;

use crate::client::{Client, Registration};
use crate::id_generation::{nonce, request_id};
use crate::watch_streams::run_watch_loop;

/// The reason for a local denial when no node could provide a verdict.
pub const UNAVAILABLE: &str = "daemon_unavailable";

/// The heartbeat interval, which keeps an idle session from becoming stale. It comes from section
/// 4.5 of SP/1.0, the published protocol that Haltgate implements.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(30);

/// A session that requests a verdict before each tool call. Create one with [`Client::guarded`].
///
/// It sends heartbeats and watches for halts in background tasks until it is dropped. Dropping it
/// does not end the session in the cluster; use [`Client::end_session`] for that.
#[derive(Debug)]
pub struct GuardedSession {
    client: Arc<Client>,
    session_id: String,
    last_call_number: AtomicU64,
    heartbeat_task: JoinHandle<()>,
    watch_task: JoinHandle<()>,
    /// The reason why running tools must stop, if there is one.
    stop: watch::Receiver<Option<String>>,
}

impl Drop for GuardedSession {
    fn drop(&mut self) {
        self.heartbeat_task.abort();
        self.watch_task.abort();
    }
}

async fn run_heartbeat_loop(client: Arc<Client>, session_id: String) {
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
    tool: String,
    params: Value,
    secret_params: Vec<String>,
    estimate: Option<NanoUsd>,
    approval_timeout: Option<Duration>,
    subagent: String,
}

impl Call {
    /// Creates a call to `tool`. The parameters must be a JSON object.
    pub fn new(tool: impl Into<String>, params: Value) -> Self {
        Self {
            tool: tool.into(),
            params,
            secret_params: Vec::new(),
            estimate: None,
            approval_timeout: None,
            subagent: String::new(),
        }
    }

    /// Marks a parameter as secret, so that approvers and notifications see it masked. `pointer` is
    /// its JSON Pointer, such as `/auth/token`.
    #[must_use]
    pub fn secret(mut self, pointer: impl Into<String>) -> Self {
        self.secret_params.push(pointer.into());
        self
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
    /// subagent.
    #[must_use]
    pub fn subagent(self, name: impl Into<String>) -> Self {
        Self {
            subagent: name.into(),
            ..self
        }
    }

    /// Sets the estimated cost. Without an estimate, the guard's default applies.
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
    /// responded, or the lowercase error code if a node rejected the request. `message` explains
    /// the denial, and includes the `message` of the policy rule that caused it.
    #[error("denied: {reason}")]
    Denied { reason: String, message: String },
    /// The tool did not run because the call requires approval for the given `reason`. The approval
    /// request `approval_id` is pending; retry the same call later.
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
    cost: Option<NanoUsd>,
}

impl<T> ToolOutput<T> {
    /// Wraps a value whose cost is unknown. The call is charged at its estimate.
    pub fn new(value: T) -> Self {
        Self { value, cost: None }
    }

    /// Sets the actual cost of the call.
    #[must_use]
    pub fn cost(self, cost: NanoUsd) -> Self {
        Self {
            cost: Some(cost),
            ..self
        }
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
        let client = Arc::new(client);
        let heartbeat_task = tokio::spawn(run_heartbeat_loop(Arc::clone(&client), session_id.clone()));
        let (stop_sender, stop) = watch::channel(None);
        let watch_task = tokio::spawn(run_watch_loop(
            Arc::clone(&client),
            session_id.clone(),
            stop_sender,
        ));
        Self {
            client,
            session_id,
            last_call_number: AtomicU64::new(0),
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
    /// # Errors
    /// Fails if the call was not allowed, if it was aborted, or if the tool failed.
    pub async fn run<T, E, F, Fut>(&self, call: Call, tool: F) -> Result<T, RunError<E>>
    where
        E: Error,
        F: FnOnce(Value) -> Fut,
        Fut: Future<Output = Result<ToolOutput<T>, E>>,
    {
        let approval_timeout = call.approval_timeout;
        let prepared = PreparedCall {
            request: sp::PreExecRequest {
                session_id: self.session_id.clone(),
                call_number: self.next_number(0),
                tool_name: call.tool,
                subagent: call.subagent,
                params_json: call.params.to_string().into_bytes(),
                secret_params: call.secret_params,
                estimated_cost_nanos: call.estimate.map(NanoUsd::nanos),
                nonce: nonce(),
                request_id: request_id(),
                ..sp::PreExecRequest::default()
            },
            params: call.params,
        };
        let PreparedCall { request, params } = self.authorize(prepared, approval_timeout).await?;
        let number = request.call_number;
        let mut stop = self.stop.clone();
        let outcome = tokio::select! {
            outcome = tool(params) => outcome.map_err(RunError::Tool),
            reason = stopped(&mut stop) => Err(RunError::Aborted { reason }),
        };
        let (cost, error) = match &outcome {
            Ok(output) => (output.cost, String::new()),
            Err(error) => (None, error.to_string()),
        };
        let report = sp::PostExecNotification {
            session_id: self.session_id.clone(),
            call_number: number,
            success: outcome.is_ok(),
            error_message: error,
            actual_cost_nanos: cost.map(NanoUsd::nanos),
            cost_known: Some(cost.is_some()),
            request_id: request_id(),
            ..sp::PostExecNotification::default()
        };
        // If the report is lost, the amount that was reserved for the call is charged when the
        // reservation expires.
        let _ = self.client.post_exec(&report).await;
        outcome.map(|output| output.value)
    }

    /// Reserves the next unused call number that is not less than `at_least`. For a call that an
    /// approver has edited, `at_least` is the number that the cluster suggested. Otherwise it is 0.
    fn next_number(&self, at_least: u64) -> u64 {
        // `fetch_update` returns the previous value, so `next` is applied again to get the stored
        // one. `next` always returns `Some`, so the `u64::MAX` fallbacks are never used.
        let next = |last: u64| Some(last.saturating_add(1).max(at_least));
        let counter = &self.last_call_number;
        let last = counter.fetch_update(Ordering::Relaxed, Ordering::Relaxed, next);
        next(last.unwrap_or(u64::MAX)).unwrap_or(u64::MAX)
    }

    /// Requests a verdict, waiting for approval if necessary. Returns the allowed call, whose
    /// parameters an approver may have edited.
    async fn authorize<E>(
        &self,
        mut prepared: PreparedCall,
        approval_timeout: Option<Duration>,
    ) -> Result<PreparedCall, RunError<E>> {
        loop {
            let response = self.client.pre_exec(prepared.request.clone()).await;
            let response = response.map_err(|status| RunError::Denied {
                reason: local_reason(&status),
                message: status.message().to_owned(),
            })?;
            let (verdict, reason, approval_id) = (response.verdict(), response.reason, response.approval_id);
            match (verdict, approval_timeout) {
                (sp::Verdict::Allow, _) => return Ok(prepared),
                (sp::Verdict::Hitl, Some(timeout)) => {
                    let waiting = self.client.wait_approval(&self.session_id, &approval_id, timeout);
                    let Ok(decision) = waiting.await else {
                        return Err(RunError::Hitl { reason, approval_id });
                    };
                    prepared.request.approval_id = approval_id;
                    self.apply_decision(&mut prepared, decision)?;
                }
                (sp::Verdict::Hitl, None) => return Err(RunError::Hitl { reason, approval_id }),
                // Fail closed if the verdict is missing.
                (sp::Verdict::Deny | sp::Verdict::Unspecified, _) => {
                    let message = response.human_readable_reason;
                    return Err(RunError::Denied { reason, message });
                }
            }
        }
    }

    /// Prepares the call to be submitted again after an approver's decision.
    ///
    /// If the approver edited the parameters, the decision contains a successor, which is a new
    /// call with those parameters, and it replaces the original call. Otherwise the call is
    /// unchanged, and its next verdict reflects the decision.
    fn apply_decision<E>(
        &self,
        prepared: &mut PreparedCall,
        decision: sp::WaitApprovalResponse,
    ) -> Result<(), RunError<E>> {
        if decision.status() == sp::ApprovalStatus::Modified
            && let Some(successor) = decision.successor
        {
            prepared.params =
                serde_json::from_slice(&successor.params_json).map_err(|error| RunError::Denied {
                    reason: UNAVAILABLE.to_owned(),
                    message: format!("The approver's parameters are not valid JSON: {error}"),
                })?;
            prepared.request.call_number = self.next_number(successor.call_number);
            prepared.request.params_json = successor.params_json;
            prepared.request.secret_params = successor.secret_params;
            prepared.request.nonce = successor.nonce;
            prepared.request.request_id = request_id();
        }
        Ok(())
    }
}

/// A PreExec request and the parameters to pass to the tool.
struct PreparedCall {
    request: sp::PreExecRequest,
    params: Value,
}

/// Completes when the session's running tools must stop. It never completes if the watch task has
/// ended.
async fn stopped(stop: &mut watch::Receiver<Option<String>>) -> String {
    // Release the borrow before the next await, so that the future is `Send`.
    let reason = stop.wait_for(Option::is_some).await.map(|reason| reason.clone());
    match reason {
        Ok(reason) => reason.unwrap_or_default(),
        Err(_) => std::future::pending().await,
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
