//! Guarded sessions, which run a tool only after the cluster has allowed the call.
//!
//! The cluster's verdict on a call is ALLOW, DENY or HITL (human in the loop), which means that an
//! approver must decide. A halt also cancels running tools.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use haltgate_decision::NanoUsd;
use haltgate_protocol::RpcError;
use haltgate_protocol::proto::shackle::v1 as sp;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::allowed_call::AllowedCall;
use crate::attempt::{Attempt, Denial, Step, UNAVAILABLE};
use crate::backend::{Backend, Stop};
use crate::call::{Call, RunError, ToolOutput};
use crate::id_generation::{attempt_token, call_id};
use crate::outcome_report::OutcomeReport;

/// A session that requests a verdict before each tool call. Create one with the `guarded` method of
/// the cluster client or of the embedded library.
///
/// It is kept alive and watches for halts until it is dropped. Dropping it does not end the
/// session; use [`GuardedSession::end`] for that.
#[derive(Debug)]
pub struct GuardedSession {
    backend: Arc<dyn Backend>,
    session_id: String,
    /// The most recent stop, if there has been one.
    stop: watch::Receiver<Option<Stop>>,
}

impl GuardedSession {
    /// Wraps a session that `backend` has registered. The backend must keep the session alive, and
    /// publish its stops, for as long as `stop` has receivers.
    pub fn new(backend: Arc<dyn Backend>, session_id: String, stop: watch::Receiver<Option<Stop>>) -> Self {
        Self {
            backend,
            session_id,
            stop,
        }
    }

    /// Returns the session ID.
    pub fn session(&self) -> &str {
        &self.session_id
    }

    /// Reads the session's state, which includes its spend and its remaining budget.
    pub async fn state(&self) -> Result<sp::SessionState, RpcError> {
        self.backend.session_state(&self.session_id).await
    }

    /// Ends the session, so that its later calls are denied. Budget that is still reserved for
    /// unreported calls is charged or released, according to the guard's `unsettled_policy`.
    pub async fn end(&self) -> Result<(), RpcError> {
        self.backend.end_session(&self.session_id).await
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
        let request = sp::PreExecRequest {
            tool_name: call.tool,
            subagent: call.subagent,
            model: call.model,
            tags: call.tags,
            cwd: call.cwd,
            project_dir: call.project_dir,
            params_json: call.params.to_string().into_bytes(),
            secret_params: call.secret_params,
            estimated_cost_nanos: call.estimate.map(NanoUsd::nanos),
            request_id: call.id.unwrap_or_default(),
            ..sp::PreExecRequest::default()
        };
        let mut allowed = self.authorize(request, call.approval_timeout, |_, _| {}).await?;
        let params = match allowed.edited_params() {
            None => call.params,
            Some(edited) => serde_json::from_slice(edited).map_err(|error| RunError::Denied {
                reason: UNAVAILABLE.to_owned(),
                message: format!("cannot read the parameters that the approver edited: {error}"),
            })?,
        };
        allowed.start();
        let outcome = tokio::select! {
            // A stopped tool must not be polled again, even if it is ready to continue.
            biased;
            reason = allowed.stopped() => Err(RunError::Aborted { reason }),
            outcome = tool(params) => outcome.map_err(RunError::Tool),
        };
        let execution = match outcome {
            Err(RunError::Aborted { .. }) => sp::Execution::Aborted,
            _ => sp::Execution::Completed,
        };
        let reported = outcome.as_ref().map(|output| output.outcome.clone());
        allowed
            .report
            .finish(execution, reported.map_err(ToString::to_string))
            .await;
        outcome.map(|output| output.value)
    }

    /// Requests a verdict for a caller that runs the tool itself, such as a proxy. Most programs
    /// should use [`run`](Self::run) instead.
    ///
    /// This sets the request's session and attempt token, and its request ID if that is empty. If
    /// the call needs approval and there is an `approval_timeout`, it passes the approval ID and
    /// the explanation to `on_pending` and waits. The future can be dropped at any time.
    ///
    /// # Errors
    /// Fails with [`RunError::Denied`] or [`RunError::Hitl`] if the tool must not run.
    pub async fn authorize<E>(
        &self,
        mut request: sp::PreExecRequest,
        approval_timeout: Option<Duration>,
        mut on_pending: impl FnMut(&str, &str),
    ) -> Result<AllowedCall, RunError<E>> {
        // The cluster assigns the number and the nonce, so that they are unique even if the
        // session has been resumed or another process uses it.
        request.session_id.clone_from(&self.session_id);
        request.attempt = attempt_token();
        if request.request_id.is_empty() {
            request.request_id = call_id();
        }
        let (mut attempt, started) = (Attempt::accepting_edits(request), Instant::now());
        let (report, log_index, await_report) = loop {
            let (response, report) = OutcomeReport::ask(&self.backend, &attempt)
                .await
                .map_err(Denial::from)?;
            let wait = match attempt.on_response(&response) {
                Step::Run => break (report, response.log_index, response.await_report),
                Step::Deny(denial) => return Err(denial.into()),
                Step::Wait(wait) => wait,
            };
            let timeout = if wait.is_decided {
                Some(self.backend.stop_delay_max())
            } else {
                approval_timeout.map(|timeout| timeout.saturating_sub(started.elapsed()))
            };
            let (reason, message, approval_id) = (
                response.reason,
                response.human_readable_reason,
                response.approval_id,
            );
            let Some(timeout) = timeout.and_then(|timeout| timeout.checked_sub(wait.delay)) else {
                return Err(RunError::Hitl {
                    reason,
                    message,
                    approval_id,
                });
            };
            if !wait.delay.is_zero() {
                tokio::time::sleep(wait.delay).await;
            }
            on_pending(&approval_id, &message);
            let Ok(decision) = self.backend.wait_approval(wait.approval, timeout).await else {
                return Err(RunError::Hitl {
                    reason,
                    message,
                    approval_id,
                });
            };
            attempt.on_decision(decision);
        };
        let mut stop = self.stop.clone();
        if let Some(reason) = stop_before_start(&mut stop, log_index, self.backend.stop_delay_max()).await {
            let message = "The session was stopped before the tool started.".to_owned();
            return Err(RunError::Denied { reason, message });
        }
        Ok(AllowedCall {
            await_report,
            attempt,
            report,
            stop,
        })
    }
}

impl<E> From<Denial> for RunError<E> {
    fn from(Denial { reason, message, .. }: Denial) -> Self {
        Self::Denied { reason, message }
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
    let is_current = |stop: &Option<Stop>| {
        stop.as_ref()
            .is_none_or(|stop| stop.is_lifted || stop.log_index >= log_index)
    };
    if !is_current(&stop.borrow()) {
        let _ = tokio::time::timeout(timeout, async { stop.wait_for(is_current).await.is_ok() }).await;
    }
    let latest = stop.borrow_and_update().clone();
    latest.filter(|stop| !stop.is_lifted).map(|stop| stop.reason)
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
            is_lifted: false,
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
        let lift = async { Stop::lift(&sender) };
        let (blocked, _) = tokio::join!(stop_before_start(&mut stop, 8, Duration::MAX), lift);
        assert_eq!(blocked, None);
    }
}
