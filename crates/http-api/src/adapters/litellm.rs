//! The adapter for LiteLLM's guardrail API (docs/integrations/gateways.md).
//!
//! It checks the tool calls in a model response before the proxy forwards the response to the
//! client. The proxy can only forward or block a complete response, so one call that is not allowed
//! blocks all of them.
//!
//! It also blocks a request to a model if the run is stopped. The guardrail receives neither the
//! output limit nor the usage, so it cannot meter the request.
//!
//! That check is a dry run, so a request that also passes through `haltgate proxy` counts once.
//!
//! The calls have no IDs that survive a retry, so identical calls share one approval request.
//! Delivering both would need a command that uses several approvals or none. Such a repeat is
//! probably the model's mistake, so the adapter blocks the response and leaves the approval unused.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use axum::Json;
use haltgate_wire::proto::shackle::v1 as proto;
use haltgate_wire::{RpcError, ValidationError};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    SessionChoice, ToolCall, decide_and_count, denial_message, derive_id, recheck, withdraw_in_background,
    would_use_approval,
};
use crate::extract::json::Body;
use crate::extract::{Query, Wait};
use crate::problem_details::Problem;
use crate::routes::calls::Decision;
use crate::routes::sessions;
use crate::rpc_client::CallerClient;

const PREFIX: &str = "litellm";
/// The headers that identify a run, in order of precedence. A fixed order keeps a run in one
/// session when a client sends both.
const RUN_ID_HEADERS: [&str; 2] = ["x-litellm-trace-id", "x-litellm-session-id"];
/// The name that is checked if the proxy sends no model.
const UNKNOWN_MODEL: &str = "unknown";
const REPEATED_MESSAGE: &str = "This response repeats a call that needs approval, and an approval covers only one call. \
    Haltgate cannot deliver the response even after the approval. Make the call only once in each response.";

/// A guardrail request from the proxy. Unknown fields are ignored.
#[derive(Debug, Deserialize)]
pub struct GuardrailRequest {
    input_type: String,
    model: Option<String>,
    /// The calls as the proxy sent them. In a model request, they are the conversation's history,
    /// which can have other formats.
    tool_calls: Option<Value>,
    request_headers: Option<HashMap<String, Value>>,
}

#[derive(Debug, Deserialize)]
struct ModelToolCall {
    function: Function,
}

#[derive(Debug, Deserialize)]
struct Function {
    name: Option<String>,
    /// The arguments as JSON text, exactly as the model wrote them.
    #[serde(default)]
    arguments: String,
}

/// The allowed calls of a response that have not been reported yet. If the proxy hangs up or a
/// report fails, the response is not forwarded, so dropping this reports them as not started.
struct UnreportedCalls<'a> {
    client: &'a CallerClient,
    calls: Vec<Decision>,
}

impl Drop for UnreportedCalls<'_> {
    fn drop(&mut self) {
        withdraw_in_background(self.client, self.calls.iter().map(|call| &*call.attempt));
    }
}

/// Returns whether the proxy may forward a model request or a model response.
pub async fn guardrail(
    client: CallerClient,
    Query(wait): Query<Wait>,
    Body(request): Body<GuardrailRequest>,
) -> Result<Json<Value>, Problem> {
    let wait = wait.duration()?;
    // An unknown input type is treated as a response, so that its calls are not skipped.
    let denial = match request.input_type.as_str() {
        "request" => check_request(&client, request).await?,
        _ => check_response(&client, wait, tool_calls(request)?).await?,
    };
    Ok(Json(match denial {
        None => json!({ "action": "NONE" }),
        Some(message) => json!({ "action": "BLOCKED", "blocked_reason": message }),
    }))
}

/// Returns the message for the client if a request must not be sent to its model.
async fn check_request(client: &CallerClient, request: GuardrailRequest) -> Result<Option<String>, RpcError> {
    let run = session(&request).into_run(String::new(), PREFIX);
    let model = request.model.filter(|model| !model.is_empty());
    let model = model.unwrap_or_else(|| UNKNOWN_MODEL.to_owned());
    // This is a dry run, so that a request that also passes through `haltgate proxy` counts once.
    let probe = proto::PreExecRequest {
        session_id: sessions::find_or_open(client, run).await?,
        request_id: format!("ll:{}", uuid::Uuid::new_v4()),
        model: model.clone(),
        model_call: Some(proto::ModelCall::default()),
        dry_run: true,
        ..proto::PreExecRequest::default()
    };
    let response = client.call(probe).await?;
    // Limits on spending and rates do not block the request, because it is not counted.
    let is_blocked = matches!(
        response.reason_class(),
        proto::ReasonClass::Stopped | proto::ReasonClass::Forbidden
    );
    let reason = response.reason.trim_start_matches("dry_run:");
    Ok(is_blocked.then(|| format!("Haltgate blocked this request to {model} ({reason}). Do not retry it.")))
}

/// Decides the tool calls of a response, and returns the message for the client if it is blocked.
async fn check_response(
    client: &CallerClient,
    wait: Duration,
    calls: Vec<ToolCall>,
) -> Result<Option<String>, RpcError> {
    let is_shared = calls
        .iter()
        .any(|call| matches!(call.session, SessionChoice::Shared(_)));
    let mut allowed = UnreportedCalls {
        client,
        calls: Vec::new(),
    };
    let denial = decide_all(client, wait, calls, &mut allowed.calls).await;
    // Each allowed call has reserved part of the budget. LiteLLM never reports an outcome, so
    // report it here. If the response is forwarded, each call is charged the amount that it
    // reserved. Otherwise, none of them starts.
    let will_run = matches!(denial, Ok(None));
    let execution = if will_run {
        proto::Execution::Completed
    } else {
        proto::Execution::NotStarted
    };
    let session = allowed.calls.first().map(|call| call.session.clone());
    while let Some(call) = allowed.calls.first() {
        let report = proto::PostExecNotification {
            success: will_run,
            ..call.attempt.report(execution)
        };
        client.call(report).await?;
        allowed.calls.remove(0);
    }
    // An operator may have stopped the run while the reports were being committed.
    match (denial?, session) {
        (None, Some(session_id)) => {
            let lookup = proto::GetSessionStateRequest {
                session_id,
                allow_stale: false,
            };
            Ok(stop_message(&client.call(lookup).await?, is_shared))
        }
        (denial, _) => Ok(denial),
    }
}

/// Returns the message for the client if calls that have been reported must be withheld.
///
/// The reports themselves can trip the circuit breaker or let a shared session be renewed, so
/// neither counts as a stop.
fn stop_message(state: &proto::SessionState, is_shared: bool) -> Option<String> {
    let reason = if !state.halted_by.is_empty() {
        "run_halted"
    } else if state.paused_by_operator {
        "session_paused"
    } else if state.status() == proto::SessionStatus::Terminated && !is_shared {
        "session_terminated"
    } else {
        return None;
    };
    Some(format!(
        "Haltgate stopped this run ({reason}), so none of these calls will run. Do not retry them. \
         Tell the user what happened."
    ))
}

/// Decides `calls` in order, and adds those that are allowed to `allowed`. Returns the message for
/// the model if the response must be blocked.
async fn decide_all(
    client: &CallerClient,
    mut wait: Duration,
    calls: Vec<ToolCall>,
    allowed: &mut Vec<Decision>,
) -> Result<Option<String>, RpcError> {
    // Identical calls share one approval request. The first would use up the approval and the second
    // would block the response, on every retry. Such a response is therefore blocked beforehand.
    let repeated = repeated_calls(&calls);
    for (call, is_repeated) in calls.iter().zip(&repeated) {
        if *is_repeated && would_use_approval(client, call.clone()).await? {
            return Ok(Some(REPEATED_MESSAGE.to_owned()));
        }
    }
    let mut denial = None;
    for (call, is_repeated) in calls.into_iter().zip(repeated) {
        let response = decide_and_count(client, wait, call).await?;
        let Some(message) = denial_message(&response) else {
            allowed.push(response);
            continue;
        };
        denial.get_or_insert(match is_repeated && response.verdict == "HITL" {
            true => format!("{message} {REPEATED_MESSAGE}"),
            false => message,
        });
        if response.verdict != "HITL" {
            break;
        }
        // Open the approval requests of the remaining calls too. Otherwise, the retry would use up
        // this call's approval and then be blocked by the next call.
        wait = Duration::ZERO;
    }
    if denial.is_some() {
        return Ok(denial);
    }
    // A call that was allowed before the last wait for an approver may have been stopped since.
    let last_waited = allowed.iter().rposition(|call| call.attempt.has_waited());
    for call in allowed.iter().take(last_waited.unwrap_or_default()) {
        if let Some(denied) = recheck(client, &call.attempt).await? {
            return Ok(denial_message(&denied));
        }
    }
    Ok(None)
}

/// Returns, for each call, whether it is the first of several with the same tool and arguments.
fn repeated_calls(calls: &[ToolCall]) -> Vec<bool> {
    let mut first_indexes = BTreeMap::new();
    let mut repeated = BTreeSet::new();
    for (index, call) in calls.iter().enumerate() {
        // Arguments without a digest never match an approval.
        if let Some(digest) = haltgate_decision::params::inspect(&call.params).digest {
            let first = *first_indexes.entry((&call.tool, digest)).or_insert(index);
            if first != index {
                repeated.insert(first);
            }
        }
    }
    (0..calls.len()).map(|index| repeated.contains(&index)).collect()
}

/// Returns the session of the run that a request belongs to.
fn session(request: &GuardrailRequest) -> SessionChoice {
    // The proxy generates a trace ID if the client sends none, so only the client's own headers
    // identify a run.
    let header = |wanted: &str| {
        let mut headers = request.request_headers.iter().flatten();
        let (_, value) = headers.find(|(name, _)| name.eq_ignore_ascii_case(wanted))?;
        value.as_str().filter(|run| !run.is_empty()).map(str::to_owned)
    };
    match RUN_ID_HEADERS.into_iter().find_map(header) {
        Some(run) => SessionChoice::PerRun(derive_id(PREFIX, &[&run])),
        None => SessionChoice::Shared(PREFIX),
    }
}

/// Extracts the tool calls from a model response.
fn tool_calls(request: GuardrailRequest) -> Result<Vec<ToolCall>, ValidationError> {
    let session = session(&request);
    let model = request.model.unwrap_or_default();
    let calls: Vec<ModelToolCall> = serde_json::from_value(request.tool_calls.unwrap_or_else(|| json!([])))
        .map_err(|error| ValidationError::new("tool_calls", error.to_string()))?;
    let tool_call = |call: ModelToolCall| ToolCall {
        session: session.clone(),
        agent: String::new(),
        model: model.clone(),
        framework: PREFIX,
        // The proxy's client can choose the ID of a response, and some models reuse their call IDs.
        // An ID derived from those would let one ALLOW deliver a call many times.
        request_id: format!("ll:{}", uuid::Uuid::new_v4()),
        tool: call.function.name.unwrap_or_default(),
        // Some models send an empty string for a tool without parameters.
        params: match call.function.arguments.trim() {
            "" => b"{}".to_vec(),
            arguments => arguments.into(),
        },
    };
    Ok(calls.into_iter().map(tool_call).collect())
}

#[cfg(test)]
mod tests {
    use super::{GuardrailRequest, ToolCall, proto, stop_message};

    const MODEL_RESPONSE: &str = r#"{"input_type":"response","texts":[],"litellm_call_id":"c1","request_headers":{"X-LiteLLM-Trace-Id":"t1"},"model":"m",
        "tool_calls":[{"id":"a","type":"function","function":{"name":"pay","arguments":"{\"to\": 1}"}},
        {"id":"b","type":"function","function":{"name":"read","arguments":"{}"}}]}"#;

    fn tool_calls(request: GuardrailRequest) -> Vec<ToolCall> {
        super::tool_calls(request).unwrap()
    }

    #[test]
    fn pause_or_termination_withholds_reported_calls() {
        let mut state = proto::SessionState {
            circuit_tripped: true,
            ..Default::default()
        };
        assert_eq!(stop_message(&state, false), None);
        state.status = proto::SessionStatus::Terminated.into();
        assert!(
            stop_message(&state, false)
                .unwrap()
                .contains("session_terminated")
        );
        assert_eq!(stop_message(&state, true), None);
        state.paused_by_operator = true;
        assert!(stop_message(&state, true).unwrap().contains("session_paused"));
    }

    #[test]
    fn tool_calls_are_extracted_with_their_model() {
        let calls = tool_calls(serde_json::from_str(MODEL_RESPONSE).unwrap());
        assert_eq!(calls.len(), 2);
        assert_eq!(
            (&*calls[0].tool, &*calls[0].params),
            ("pay", &br#"{"to": 1}"#[..])
        );
        assert_eq!(calls[0].session, calls[1].session);
        assert_ne!(calls[0].request_id, calls[1].request_id);
        let repeated = tool_calls(serde_json::from_str(MODEL_RESPONSE).unwrap());
        assert_ne!(calls[0].request_id, repeated[0].request_id);
        assert!(calls[0].request_id.len() <= 64);
        assert_eq!(calls[0].model, "m");
        let text = r#"{"input_type":"response","texts":["hello"],"tool_calls":null}"#;
        assert!(tool_calls(serde_json::from_str(text).unwrap()).is_empty());
    }
}
