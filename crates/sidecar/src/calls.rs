//! Translates the requests of the SHACKLE reference client into RPCs.
//!
//! That client does not register, number its calls or resend a call after an approval. The sidecar
//! does all of this for it, and therefore remembers the calls that are waiting or running.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use haltgate_client::remote::AGENT_RPC_TIMEOUT;
use haltgate_client::{Attempt, OutcomeReport, Step, attempt_token, relay_token, request_id};
use haltgate_decision::{Digest, SessionKey};
use haltgate_http_api::Caller as _;
use haltgate_protocol::agent::report::ERROR_MESSAGE_BYTES_MAX;
use haltgate_protocol::proto::shackle::v1 as sp;
use haltgate_protocol::{Code, RpcError, ValidationError};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tokio::sync::OwnedSemaphorePermit;

use super::Sidecar;

/// The number of unreported calls, and of unused tokens, that are kept for one agent. It is several
/// times the number of the agent's connections.
const CALLS_MAX: usize = 4_096;
/// How long a `hitl_token` is valid. The client uses it immediately, and the session must not
/// become stale before the wait ends.
const TOKEN_LIFETIME: Duration = Duration::from_secs(60);
/// The longest delay after which a rate-limited registration is retried.
const RETRY_AFTER_MS_MAX: u64 = 1_000;

/// The calls of one agent that are waiting for approval or running.
pub struct Calls {
    /// The agent with its team, user and tags.
    identity: sp::RegisterRequest,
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
    attempt: Attempt,
    approval: sp::WaitApprovalRequest,
    issued: Instant,
    _memory: OwnedSemaphorePermit,
}

struct OpenCall {
    /// The result of [`call_key`].
    key: Digest,
    /// The call's report, without its outcome.
    report: sp::PostExecNotification,
    allowed: Instant,
    hold_ttl: Duration,
}

impl Calls {
    pub fn new(identity: sp::RegisterRequest) -> Self {
        Self {
            identity,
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
        haltgate_protocol::money::dollars("estimated_cost", estimated_cost_usd)?;
        haltgate_protocol::agent::check_params_size(call.parameters.get().as_bytes())?;
        let register = sp::RegisterRequest {
            session_key: session_key(&call.session_id)?,
            framework: "shackle".to_owned(),
            request_id: request_id(),
            ..self.identity.clone()
        };
        let session_id = open_session(sidecar, &register).await?;
        // The cluster allows each ID once, also across restarts of the sidecar.
        let id = call_id(&call.session_id, call.request_id.as_deref());
        let request = sp::PreExecRequest {
            session_id,
            request_id: id.unwrap_or_else(haltgate_client::call_id),
            attempt: relay_token(),
            tool_name: call.tool_name.clone(),
            params_json: call.parameters.get().into(),
            estimated_cost_usd,
            follow_approval: true,
            ..Default::default()
        };
        let mut attempt = Attempt::new(request);
        let (wait, reason) = match self.ask(sidecar, &call, &mut attempt).await? {
            (Step::Wait(wait), reason) => (wait, reason),
            (step, reason) => return Ok(final_verdict(step, &reason)),
        };
        let (token, mut pending) = (attempt_token(), self.pending.lock());
        if pending.len() >= CALLS_MAX {
            let reason = "this agent has too many calls that are waiting for approval; retry later";
            return Err(RpcError::new(Code::RateLimited, reason));
        }
        let body = json!({ "decision": "HITL", "reason": reason, "hitl_token": token });
        let waiting = PendingCall {
            call,
            attempt,
            approval: wait.approval,
            issued: Instant::now(),
            _memory: memory,
        };
        pending.insert(token, waiting);
        Ok(body)
    }

    /// Waits for the approver, and returns ALLOW or DENY. A token can be used once.
    pub async fn wait(&self, sidecar: &Sidecar, token: &str) -> Result<Value, RpcError> {
        let mut pending = self.pending.lock().remove(token).ok_or_else(|| {
            RpcError::new(
                Code::NotFound,
                "hitl_token is unknown, expired or already used; make the call again",
            )
        })?;
        if let Ok(decision) = Box::pin(sidecar.cluster.0.wait_approval(pending.approval, sidecar.wait)).await
        {
            pending.attempt.on_decision(decision);
        }
        let mut body = match self.ask(sidecar, &pending.call, &mut pending.attempt).await {
            Ok((step, reason)) => final_verdict(step, &reason),
            Err(error) => denial(&describe(&error)),
        };
        // Newer versions of the client accept the decision only if it repeats their IDs.
        let ids = json!({ "session_id": pending.call.session_id, "request_id": pending.call.request_id });
        haltgate_terminal::output::add_fields(&mut body, ids);
        Ok(body)
    }

    /// Requests a verdict, and returns the next step and the verdict's reason. An allowed call is
    /// remembered until it is reported.
    async fn ask(
        &self,
        sidecar: &Sidecar,
        call: &Call,
        attempt: &mut Attempt,
    ) -> Result<(Step, String), RpcError> {
        let backend = sidecar.cluster.0.clone().timeout(AGENT_RPC_TIMEOUT).backend();
        let (response, not_started) = OutcomeReport::ask(&backend, attempt).await?;
        let step = attempt.on_response(&response);
        if step != Step::Run {
            return Ok((step, response.reason));
        }
        not_started.discard();
        let key = call_key(
            &call.session_id,
            &call.tool_name,
            call.request_id.as_deref(),
            &call.parameters,
        );
        let mut open = self.open.lock();
        // The cluster settles the hold of a forgotten call when it expires.
        while open.len() >= CALLS_MAX {
            open.pop_front();
        }
        open.push_back(OpenCall {
            key,
            report: attempt.report(sp::Execution::Completed),
            allowed: Instant::now(),
            hold_ttl: Duration::from_millis(response.hold_ttl_ms),
        });
        Ok((step, response.reason))
    }

    /// Reports the outcome of the oldest matching call.
    pub async fn report(&self, sidecar: &Sidecar, outcome: Outcome) -> Result<Value, RpcError> {
        let key = call_key(
            &outcome.session_id,
            &outcome.tool_name,
            outcome.request_id.as_deref(),
            &outcome.parameters,
        );
        let call = self.take_open_call(key);
        let base_report = match &call {
            Some(call) => call.report.clone(),
            None => Box::pin(self.find_forgotten_call(sidecar, &outcome)).await?,
        };
        let mut error_message = outcome
            .error
            .as_deref()
            .and_then(haltgate_http_api::lossy_string)
            .unwrap_or_default();
        error_message.truncate(error_message.floor_char_boundary(ERROR_MESSAGE_BYTES_MAX));
        let seconds = outcome.execution_time_ms.as_f64().unwrap_or_default() / 1e3;
        let duration = Duration::try_from_secs_f64(seconds).unwrap_or_default();
        let result_hash = outcome
            .result
            .map(|result| Digest::sha256(result.get().as_bytes()));
        let report = sp::PostExecNotification {
            request_id: request_id(),
            // The client sends 0 if it does not know the cost, so `cost_known` is not set.
            actual_cost_usd: outcome.actual_cost.as_f64().unwrap_or_default(),
            success: outcome.error.is_none(),
            error_message,
            duration_ms: i64::try_from(duration.as_millis()).unwrap_or_default(),
            result_hash: result_hash
                .map(|hash| hash.as_bytes().to_vec())
                .unwrap_or_default(),
            ..base_report
        };
        // A separate task delivers the report even if the client disconnects.
        let client = sidecar.cluster.0.clone();
        let delivery = tokio::spawn(async move { client.post_exec(&report).await }).await;
        if let Err(status) = delivery.map_err(RpcError::internal)? {
            let error = RpcError::from_status(&status);
            // The client can repeat a report that may not have arrived.
            if matches!(error.code, Code::DaemonUnavailable | Code::RateLimited)
                && let Some(call) = call
            {
                self.open.lock().push_front(call);
            }
            return Err(error);
        }
        Ok(json!({ "status": "ACK", "message": "the outcome was recorded" }))
    }

    /// Returns the report, without its outcome, for a call that this process does not remember, for
    /// example after a restart. The cluster can find such a call only by the client's request ID.
    async fn find_forgotten_call(
        &self,
        sidecar: &Sidecar,
        outcome: &Outcome,
    ) -> Result<sp::PostExecNotification, RpcError> {
        let id = call_id(&outcome.session_id, outcome.request_id.as_deref());
        // If an open call has this ID, the report has the wrong tool or parameters.
        let id = id.filter(|id| {
            self.open
                .lock()
                .iter()
                .all(|call| call.report.call_request_id != *id)
        });
        let call_request_id = id.ok_or_else(|| {
            let reason = "no open call matches this report; repeat the session_id, request_id, tool_name and parameters of an allowed call";
            RpcError::new(Code::NotFound, reason)
        })?;
        let lookup = sp::RegisterRequest {
            session_key: session_key(&outcome.session_id)?,
            lookup_only: true,
            ..self.identity.clone()
        };
        Ok(sp::PostExecNotification {
            session_id: open_session(sidecar, &lookup).await?,
            call_request_id,
            attempt: relay_token(),
            execution: sp::Execution::Completed.into(),
            ..Default::default()
        })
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

/// Returns the cluster's request ID for a call to which the client has given an ID.
fn call_id(session: &str, client_id: Option<&str>) -> Option<String> {
    let id = client_id.filter(|id| !id.is_empty())?;
    Some(Digest::sha256(json!([session, id]).to_string().as_bytes()).to_string())
}

/// Returns the digest by which a report is matched to its call.
fn call_key(session: &str, tool: &str, request_id: Option<&str>, parameters: &RawValue) -> Digest {
    let parameters = haltgate_decision::params::canonical_params(parameters.get().as_bytes()).ok();
    Digest::sha256(
        json!([session, tool, request_id, parameters])
            .to_string()
            .as_bytes(),
    )
}

/// Returns ALLOW or DENY for a call that cannot wait any longer.
fn final_verdict(step: Step, reason: &str) -> Value {
    match step {
        Step::Run => decision("ALLOW", reason),
        Step::Wait(wait) => denial(&format!(
            "hitl_pending: {} is still waiting for an approver; make the same call again later",
            wait.approval.approval_id
        )),
        Step::Deny(denied) => denial(&format!("{}: {}", denied.reason, denied.message)),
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
