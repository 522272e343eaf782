//! Translates the requests of the SHACKLE reference client into RPCs.
//!
//! That client does not register, number its calls or resend a call after an approval. The sidecar
//! does all of this for it, and therefore remembers the calls that are waiting or running.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use client::{Client, attempt_token, request_id};
use decision::{Digest, SessionKey};
use gateway::Caller as _;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tokio::sync::OwnedSemaphorePermit;
use wire::agent::report::ERROR_MESSAGE_BYTES_MAX;
use wire::proto::shackle::v1 as sp;
use wire::{Code, RpcError, ValidationError};

use super::Sidecar;

/// The number of unreported calls, and of unused tokens, that are kept for one agent. It is several
/// times the number of the agent's connections.
const CALLS_MAX: usize = 4_096;
/// How long a `hitl_token` is valid. The client uses it immediately, and the session must not
/// become stale before the wait ends.
const TOKEN_LIFETIME: Duration = Duration::from_secs(60);
/// The longest delay after which a rate-limited registration is retried. A longer one indicates an
/// exhausted daily quota.
const RETRY_AFTER_MS_MAX: u64 = 1_000;

/// The calls of one agent that are waiting for approval or running.
pub struct Calls {
    agent: String,
    /// The calls that need approval, by their `hitl_token`.
    pending: Mutex<HashMap<String, PendingCall>>,
    /// The allowed calls that have not been reported, oldest first.
    open: Mutex<VecDeque<OpenCall>>,
}

/// The body of `POST /pre_exec`.
#[derive(Deserialize)]
pub struct Call {
    session_id: String,
    /// Only newer versions of the client send this.
    request_id: Option<String>,
    tool_name: String,
    parameters: Box<RawValue>,
    estimated_cost: Option<f64>,
}

/// The body of `POST /post_exec`. An invalid cost or duration must not cause a report to be lost.
#[derive(Deserialize)]
pub struct Outcome {
    session_id: String,
    request_id: Option<String>,
    tool_name: String,
    parameters: Box<RawValue>,
    result: Option<Box<RawValue>>,
    error: Option<Box<RawValue>>,
    #[serde(default)]
    actual_cost: Value,
    #[serde(default)]
    execution_time_ms: Value,
}

struct PendingCall {
    call: Call,
    request: sp::PreExecRequest,
    approval_id: String,
    issued: Instant,
    _memory: OwnedSemaphorePermit,
}

struct OpenCall {
    /// The result of [`call_key`].
    key: Digest,
    session_id: String,
    request_id: String,
    allowed: Instant,
    hold_ttl: Duration,
}

impl Calls {
    pub fn new(agent: String) -> Self {
        Self {
            agent,
            pending: Mutex::default(),
            open: Mutex::default(),
        }
    }

    /// Requests a verdict. `memory` is kept for as long as the call waits for approval.
    pub async fn decide(
        &self,
        sidecar: &Sidecar,
        call: Call,
        memory: OwnedSemaphorePermit,
    ) -> Result<Value, RpcError> {
        let estimated_cost_usd = call.estimated_cost.unwrap_or_default();
        wire::money::dollars("estimated_cost", estimated_cost_usd)?;
        wire::agent::check_params_size(call.parameters.get().as_bytes())?;
        let register = sp::RegisterRequest {
            agent_id: self.agent.clone(),
            session_key: session_key(&call.session_id)?,
            framework: "shackle".to_owned(),
            request_id: request_id(),
            ..Default::default()
        };
        let session_id = open_session(sidecar, &register).await?;
        let request = sp::PreExecRequest {
            session_id,
            request_id: request_id(),
            attempt: attempt_token(),
            tool_name: call.tool_name.clone(),
            params_json: call.parameters.get().into(),
            estimated_cost_usd,
            follow_approval: true,
            ..Default::default()
        };
        let response = pre_exec(sidecar, &request).await?;
        if response.verdict() != sp::Verdict::Hitl {
            return Ok(self.conclude(&call, response));
        }
        let (token, mut pending) = (attempt_token(), self.pending.lock());
        if pending.len() >= CALLS_MAX {
            let reason = "this agent has too many calls that are waiting for approval; retry later";
            return Err(RpcError::new(Code::RateLimited, reason));
        }
        let body = json!({ "decision": "HITL", "reason": response.reason, "hitl_token": token });
        let waiting = PendingCall {
            call,
            request,
            approval_id: response.approval_id,
            issued: Instant::now(),
            _memory: memory,
        };
        pending.insert(token, waiting);
        Ok(body)
    }

    /// Waits for the approver, and returns ALLOW or DENY. A token can be used once.
    pub async fn wait(&self, sidecar: &Sidecar, token: &str) -> Result<Value, RpcError> {
        let pending = self.pending.lock().remove(token).ok_or_else(|| {
            RpcError::new(
                Code::NotFound,
                "hitl_token is unknown, expired or already used; make the call again",
            )
        })?;
        let approval = sp::WaitApprovalRequest {
            session_id: pending.request.session_id.clone(),
            approval_id: pending.approval_id,
        };
        let decision = Box::pin(sidecar.cluster.0.wait_approval(approval, sidecar.wait)).await;
        // Only a new verdict can allow the call, because a halt may have followed the approval.
        let mut body = match pre_exec(sidecar, &pending.request).await {
            Ok(mut response) => {
                if let Some(decision) = decision.ok().filter(|decision| !decision.note.is_empty()) {
                    response.human_readable_reason += &format!(" The approver wrote: {}", decision.note);
                }
                self.conclude(&pending.call, response)
            }
            Err(error) => denial(&describe(&error)),
        };
        // Newer versions of the client accept the decision only if it repeats their IDs.
        let ids = json!({ "session_id": pending.call.session_id, "request_id": pending.call.request_id });
        crate::output::add_fields(&mut body, ids);
        Ok(body)
    }

    /// Converts a verdict to ALLOW or DENY, and remembers an allowed call until it is reported.
    fn conclude(&self, call: &Call, response: sp::PreExecResponse) -> Value {
        match response.verdict() {
            sp::Verdict::Allow if !response.replayed => {}
            sp::Verdict::Hitl => {
                let id = response.approval_id;
                return denial(&format!(
                    "hitl_pending: {id} is still waiting for an approver; make the same call again later"
                ));
            }
            _ => {
                return denial(&format!(
                    "{}: {}",
                    response.reason, response.human_readable_reason
                ));
            }
        }
        let key = call_key(
            &call.session_id,
            &call.tool_name,
            call.request_id.as_deref(),
            &call.parameters,
        );
        let mut open = self.open.lock();
        // The cluster settles the hold of a forgotten call when it expires.
        if open.len() >= CALLS_MAX {
            open.pop_front();
        }
        open.push_back(OpenCall {
            key,
            session_id: response.session_id,
            request_id: response.request_id,
            allowed: Instant::now(),
            hold_ttl: Duration::from_millis(response.hold_ttl_ms),
        });
        decision("ALLOW", &response.reason)
    }

    /// Reports the outcome of the oldest matching call.
    pub async fn report(&self, sidecar: &Sidecar, outcome: Outcome) -> Result<Value, RpcError> {
        let key = call_key(
            &outcome.session_id,
            &outcome.tool_name,
            outcome.request_id.as_deref(),
            &outcome.parameters,
        );
        let call = self.take_open_call(key).ok_or_else(|| {
            let reason = "no open call matches this report; repeat the session_id, request_id, tool_name and parameters of an allowed call";
            RpcError::new(Code::NotFound, reason)
        })?;
        let mut error_message = outcome
            .error
            .as_deref()
            .and_then(gateway::lossy_string)
            .unwrap_or_default();
        error_message.truncate(error_message.floor_char_boundary(ERROR_MESSAGE_BYTES_MAX));
        let seconds = outcome.execution_time_ms.as_f64().unwrap_or_default() / 1e3;
        let duration = Duration::try_from_secs_f64(seconds).unwrap_or_default();
        let result_hash = outcome
            .result
            .map(|result| Digest::sha256(result.get().as_bytes()));
        let report = sp::PostExecNotification {
            session_id: call.session_id,
            call_request_id: call.request_id,
            request_id: request_id(),
            // The client sends 0 if it does not know the cost, so `cost_known` is not set.
            actual_cost_usd: outcome.actual_cost.as_f64().unwrap_or_default(),
            success: outcome.error.is_none(),
            error_message,
            duration_ms: i64::try_from(duration.as_millis()).unwrap_or_default(),
            result_hash: result_hash
                .map(|hash| hash.as_bytes().to_vec())
                .unwrap_or_default(),
            ..Default::default()
        };
        // A separate task delivers the report even if the client disconnects.
        let client = sidecar.cluster.0.clone();
        let delivery = tokio::spawn(async move { client.post_exec(&report).await }).await;
        delivery
            .map_err(RpcError::internal)?
            .map_err(|status| RpcError::from_status(&status))?;
        Ok(json!({ "status": "ACK", "message": "the outcome was recorded" }))
    }

    /// Removes the oldest call that has this key. A call whose hold has expired is the last choice,
    /// because its process has probably exited, and every later report would then be off by one.
    fn take_open_call(&self, key: Digest) -> Option<OpenCall> {
        let mut open = self.open.lock();
        let matching = open.iter().enumerate().filter(|(_, call)| call.key == key);
        let (index, _) = matching.min_by_key(|(_, call)| call.allowed.elapsed() > call.hold_ttl)?;
        open.remove(index)
    }

    /// Forgets the calls whose tokens were never used, which releases their memory.
    pub fn remove_expired_tokens(&self) {
        self.pending
            .lock()
            .retain(|_, call| call.issued.elapsed() < TOKEN_LIFETIME);
    }
}

/// Finds or opens a session. This waits for the rate limit on new sessions, because all agents of
/// the sidecar share it and the client never retries. The response timeout bounds the wait.
async fn open_session(sidecar: &Sidecar, request: &sp::RegisterRequest) -> Result<String, RpcError> {
    loop {
        match Box::pin(sidecar.cluster.call(request.clone())).await {
            Err(error)
                if error.code == Code::RateLimited
                    && (1..=RETRY_AFTER_MS_MAX).contains(&error.retry_after_ms) =>
            {
                tokio::time::sleep(Duration::from_millis(error.retry_after_ms)).await;
            }
            result => return Ok(result?.session_id),
        }
    }
}

/// Returns the session key for the client's session name, which can be any text.
fn session_key(name: &str) -> Result<String, ValidationError> {
    match SessionKey::parse(name) {
        Ok(_) => Ok(name.to_owned()),
        Err(_) if name.is_empty() => Err(ValidationError::new("session_id", "must not be empty")),
        Err(_) => Ok(Digest::sha256(name.as_bytes()).to_string()),
    }
}

/// Returns the digest by which a report is matched to its call. A request ID takes the place of the
/// parameters, because the tool may have modified them.
fn call_key(session: &str, tool: &str, request_id: Option<&str>, parameters: &RawValue) -> Digest {
    let canonical = || decision::params::canonical_params(parameters.get().as_bytes()).ok();
    let parameters = request_id.is_none().then(canonical);
    Digest::sha256(
        json!([session, tool, request_id, parameters])
            .to_string()
            .as_bytes(),
    )
}

/// Requests a verdict. If the verdict is lost or this future is dropped, the call may nevertheless
/// hold budget, so it is then reported as not started.
async fn pre_exec(sidecar: &Sidecar, request: &sp::PreExecRequest) -> Result<sp::PreExecResponse, RpcError> {
    let mut withdrawal = Withdrawal {
        client: &sidecar.cluster.0,
        request: Some(request),
    };
    let result = Box::pin(sidecar.cluster.call(request.clone())).await;
    let may_hold_budget = match &result {
        // A node withholds a committed ALLOW if a halt follows it.
        Ok(response) => response.deny_reason() == sp::DenyReason::RunHalted,
        Err(error) => matches!(error.code, Code::DaemonUnavailable | Code::RateLimited),
    };
    withdrawal.request.take_if(|_| !may_hold_budget);
    result
}

/// Reports a request as not started when it is dropped.
struct Withdrawal<'a> {
    client: &'a Client,
    request: Option<&'a sp::PreExecRequest>,
}

impl Drop for Withdrawal<'_> {
    fn drop(&mut self) {
        let Some(request) = self.request else { return };
        let report = sp::PostExecNotification {
            session_id: request.session_id.clone(),
            call_request_id: request.request_id.clone(),
            attempt: request.attempt.clone(),
            execution: sp::Execution::NotStarted.into(),
            request_id: request_id(),
            ..Default::default()
        };
        let client = self.client.clone();
        tokio::spawn(async move { client.post_exec(&report).await });
    }
}

/// Returns the response that denies a call.
pub fn denial(reason: &str) -> Value {
    decision("DENY", reason)
}

/// Returns a final decision. The client reads `reason` from `/pre_exec` and `notes` from `/hitl_wait`.
fn decision(verdict: &str, reason: &str) -> Value {
    json!({ "decision": verdict, "reason": reason, "notes": reason, "hitl_token": null })
}

/// Formats an error in the same way as the reason of a denial.
pub fn describe(error: &RpcError) -> String {
    format!("{}: {}", error.code.as_str().to_lowercase(), error.message)
}
