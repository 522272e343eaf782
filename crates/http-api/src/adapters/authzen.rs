//! The adapter for the AuthZEN Authorization API 1.0 (docs/integrations/gateways.md).
//!
//! The subject's ID is the agent and the resource's ID is the tool. The rest of the request becomes
//! the call's arguments.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::http::{HeaderMap, HeaderValue, header};
use haltgate_decision::Reason;
use haltgate_session::{Attempt, Step};
use haltgate_wire::{Code, RpcError, ValidationError};
use serde::Deserialize;
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};

use super::{
    SessionChoice, ToolCall, decide_and_count, denial_message, derive_id, error_message, recheck,
    withdraw_in_background,
};
use crate::extract::json::Body;
use crate::problem_details::{self, Problem};
use crate::rpc_client::CallerClient;

const PREFIX: &str = "authzen";
/// The header that identifies a request. The response echoes it.
pub const REQUEST_ID: &str = "x-request-id";
/// The maximum number of evaluations in one request.
const EVALUATIONS_MAX: usize = 100;

/// A JSON object that is kept as raw bytes, so that the policy engine can detect duplicate keys.
type Properties = Box<RawValue>;

/// One evaluation, or the defaults for a batch. Unknown fields are ignored.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct Evaluation {
    subject: Option<Entity>,
    action: Option<Action>,
    resource: Option<Entity>,
    context: Option<Properties>,
}

#[derive(Debug, Clone, Deserialize)]
struct Entity {
    #[serde(rename = "type")]
    kind: String,
    id: String,
    properties: Option<Properties>,
}

#[derive(Debug, Clone, Deserialize)]
struct Action {
    name: String,
    properties: Option<Properties>,
}

/// A batch request. Its top-level fields are the defaults for each evaluation.
#[derive(Debug, Deserialize)]
pub struct Evaluations {
    subject: Option<Entity>,
    action: Option<Action>,
    resource: Option<Entity>,
    context: Option<Properties>,
    #[serde(default)]
    evaluations: Vec<Evaluation>,
    #[serde(default)]
    options: Options,
}

#[derive(Debug, Default, Deserialize)]
struct Options {
    #[serde(default)]
    evaluations_semantic: Semantic,
}

/// Determines which decision ends a batch early.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Semantic {
    #[default]
    ExecuteAll,
    DenyOnFirstDeny,
    PermitOnFirstPermit,
}

impl Semantic {
    /// Returns whether the batch stops after an evaluation that has this decision.
    fn ends_batch(self, decision: bool) -> bool {
        match self {
            Self::ExecuteAll => false,
            Self::DenyOnFirstDeny => !decision,
            Self::PermitOnFirstPermit => decision,
        }
    }
}

/// Handles a request for a single evaluation.
pub async fn evaluation(
    client: CallerClient,
    Body(evaluation): Body<Evaluation>,
) -> Result<Json<Value>, Problem> {
    let tool_call = to_tool_call(evaluation, &request_id(&client.headers), 0)?;
    Ok(Json(decide(&client, tool_call).await?.response))
}

/// Handles a batch request, and decides its evaluations in order.
pub async fn evaluations(
    client: CallerClient,
    Body(list): Body<Evaluations>,
) -> Result<Json<Value>, Problem> {
    let id = request_id(&client.headers);
    let defaults = Evaluation {
        subject: list.subject,
        action: list.action,
        resource: list.resource,
        context: list.context,
    };
    if list.evaluations.is_empty() {
        let result = decide(&client, to_tool_call(defaults, &id, 0)?).await?;
        return Ok(Json(result.response));
    }
    if list.evaluations.len() > EVALUATIONS_MAX {
        return Err(ValidationError::new("evaluations", "must contain at most 100 items").into());
    }
    let mut responses = Vec::with_capacity(list.evaluations.len());
    // Once the cluster is unavailable, the remaining evaluations fail without waiting for their own
    // timeouts.
    let mut unavailable = None;
    // The allowed calls of each session, with the indexes of their evaluations.
    let mut permitted: BTreeMap<String, Vec<(usize, Arc<Attempt>)>> = BTreeMap::new();
    for (index, item) in list.evaluations.into_iter().enumerate() {
        let result = match (to_tool_call(item.or(&defaults), &id, index), &unavailable) {
            (Err(invalid), _) => EvaluationResult::failed(&invalid.into()),
            (Ok(_), Some(denial)) => EvaluationResult::clone(denial),
            (Ok(tool_call), None) => decide(&client, tool_call)
                .await
                .unwrap_or_else(|failure| EvaluationResult::failed(&failure)),
        };
        if let Some(attempt) = &result.allowed {
            let session = permitted.entry(attempt.request().session_id.clone());
            session.or_default().push((index, Arc::clone(attempt)));
        }
        if result.is_unavailable {
            unavailable = Some(result.clone());
        }
        let decision = result.allowed.is_some();
        responses.push(result.response);
        if list.options.evaluations_semantic.ends_batch(decision) {
            break;
        }
    }
    // A session may have been stopped while the batch was running, so check each session
    // again. If it is stopped or the check fails, its allowed evaluations become denials. As above,
    // the first outage also fails the remaining checks.
    let mut outage = None;
    for calls in permitted.into_values() {
        let Some((_, first)) = calls.first() else { continue };
        let halt = match &outage {
            Some(outage) => Err(RpcError::clone(outage)),
            None => recheck(&client, first).await,
        };
        let denial = match halt {
            Ok(None) => continue,
            // A later evaluation of this batch may have tripped the circuit breaker.
            Ok(Some(stop)) if stop.reason == Reason::CircuitOpen.code() => continue,
            Ok(Some(stop)) => denied(&stop.reason, &stop.model_message.unwrap_or_default(), None),
            Err(failure) => {
                let response = EvaluationResult::failed(&failure).response;
                outage = Some(failure).filter(|failure| failure.code == Code::DaemonUnavailable);
                response
            }
        };
        for (index, _) in &calls {
            if let Some(response) = responses.get_mut(*index) {
                response.clone_from(&denial);
            }
        }
        withdraw_in_background(&client, calls.iter().map(|(_, attempt)| &**attempt));
    }
    Ok(Json(json!({ "evaluations": responses })))
}

/// The result of one evaluation.
#[derive(Clone)]
struct EvaluationResult {
    response: Value,
    /// The call, if it is allowed.
    allowed: Option<Arc<Attempt>>,
    /// Whether the cluster was unavailable.
    is_unavailable: bool,
}

impl EvaluationResult {
    /// Reports an error for one evaluation without failing the rest of the batch.
    fn failed(failure: &RpcError) -> Self {
        let error =
            json!({ "status": problem_details::status(failure.code).as_u16(), "message": failure.message });
        Self {
            response: json!({ "decision": false, "context": { "error": error } }),
            allowed: None,
            is_unavailable: false,
        }
    }
}

impl Evaluation {
    /// Fills in missing fields from the batch's defaults.
    fn or(self, defaults: &Self) -> Self {
        let defaults = defaults.clone();
        Self {
            subject: self.subject.or(defaults.subject),
            action: self.action.or(defaults.action),
            resource: self.resource.or(defaults.resource),
            context: self.context.or(defaults.context),
        }
    }
}

/// Converts the evaluation at `index` in a request to a tool call.
fn to_tool_call(evaluation: Evaluation, request_id: &str, index: usize) -> Result<ToolCall, ValidationError> {
    let missing = |field| ValidationError::new(field, "is required");
    let subject = evaluation.subject.ok_or_else(|| missing("subject"))?;
    let action = evaluation.action.ok_or_else(|| missing("action"))?;
    let resource = evaluation.resource.ok_or_else(|| missing("resource"))?;
    for (field, value) in [
        ("context", &evaluation.context),
        ("action.properties", &action.properties),
        ("resource.properties", &resource.properties),
        ("subject.properties", &subject.properties),
    ] {
        if value.as_ref().is_some_and(|value| !value.get().starts_with('{')) {
            return Err(ValidationError::new(field, "must be an object"));
        }
    }
    let context = evaluation.context.unwrap_or_else(|| RawValue::NULL.to_owned());
    let params = BTreeMap::from([
        ("action", to_object("name", &action.name, action.properties)?),
        (
            "resource",
            to_object("type", &resource.kind, resource.properties)?,
        ),
        ("subject", to_object("type", &subject.kind, subject.properties)?),
        ("context", context),
    ]);
    Ok(ToolCall {
        session: SessionChoice::Shared(PREFIX),
        agent: subject.id,
        model: String::new(),
        framework: PREFIX,
        request_id: derive_id("az", &[request_id, &index.to_string()]),
        tool: resource.id,
        params: serde_json::to_vec(&params).map_err(invalid_body)?,
    })
}

/// Builds a JSON object that has the string member `key`, and `properties` if there are any.
fn to_object(key: &str, value: &str, properties: Option<Properties>) -> Result<Properties, ValidationError> {
    let mut object = BTreeMap::from([(key, to_raw_value(value).map_err(invalid_body)?)]);
    object.extend(properties.map(|properties| ("properties", properties)));
    to_raw_value(&object).map_err(invalid_body)
}

fn invalid_body(error: serde_json::Error) -> ValidationError {
    ValidationError::new("body", error.to_string())
}

/// Decides one evaluation.
///
/// An allowed call reserves part of the budget. AuthZEN has no way to report an outcome, so the
/// call is charged when that reservation expires. A replayed ALLOW is a denial, because an AuthZEN
/// client acts on `decision` alone.
async fn decide(client: &CallerClient, tool_call: ToolCall) -> Result<EvaluationResult, RpcError> {
    let response = match decide_and_count(client, Duration::ZERO, tool_call).await {
        Ok(response) => response,
        // Return an explicit denial, because a client might fail open on an HTTP error.
        Err(failure) if failure.code == Code::DaemonUnavailable => {
            let message = error_message(failure.code.as_str(), &failure.message);
            return Ok(EvaluationResult {
                response: denied("daemon_unavailable", &message, None),
                allowed: None,
                is_unavailable: true,
            });
        }
        Err(failure) => return Err(failure),
    };
    let (response, allowed) = match denial_message(&response) {
        None => (
            json!({ "decision": true, "context": { "reason": response.reason } }),
            Some(response.attempt.into()),
        ),
        Some(message) => {
            let approval = response.approval.as_ref().map(|approval| &*approval.id);
            let reason = match &response.step {
                Step::Deny(denial) => &denial.reason,
                Step::Run | Step::Wait(_) => &response.reason,
            };
            (denied(reason, &message, approval), None)
        }
    };
    Ok(EvaluationResult {
        response,
        allowed,
        is_unavailable: false,
    })
}

/// Builds a denial. `approval` is the ID of the approval request, if the call is waiting for one.
fn denied(reason: &str, message: &str, approval: Option<&str>) -> Value {
    json!({ "decision": false, "context": {
        "reason": reason, "reason_user": { "403": message }, "approval": approval,
    }})
}

/// Returns the client's request ID, or a random one. A request without an ID is never treated as a
/// retry.
fn request_id(headers: &HeaderMap) -> String {
    let given = headers.get(REQUEST_ID).and_then(|id| id.to_str().ok());
    given
        .filter(|id| !id.is_empty())
        .map_or_else(|| uuid::Uuid::new_v4().to_string(), str::to_owned)
}

/// Serves the AuthZEN discovery document.
pub async fn configuration(headers: HeaderMap) -> Json<Value> {
    let host = headers.get(header::HOST).map(HeaderValue::to_str);
    let base_url = format!("https://{}", host.and_then(Result::ok).unwrap_or_default());
    Json(json!({
        "policy_decision_point": base_url,
        "access_evaluation_endpoint": format!("{base_url}/access/v1/evaluation"),
        "access_evaluations_endpoint": format!("{base_url}/access/v1/evaluations"),
    }))
}

#[cfg(test)]
mod tests {
    use super::{Evaluation, Evaluations, Semantic, to_tool_call};

    const LIST: &str = r#"{"subject":{"type":"agent","id":"bot-1"},"action":{"name":"use"},"more":1,
        "evaluations":[{"resource":{"type":"tool","id":"pay"}},{"resource":{"type":"tool","id":"read"},
        "subject":{"type":"agent","id":"bot-2"}}],"options":{"evaluations_semantic":"deny_on_first_deny"}}"#;

    #[test]
    fn evaluation_inherits_defaults_from_the_batch() {
        let list: Evaluations = serde_json::from_str(LIST).unwrap();
        let defaults = Evaluation {
            subject: list.subject,
            action: list.action,
            ..Evaluation::default()
        };
        let each = list.evaluations.into_iter().map(|item| item.or(&defaults));
        let calls: Vec<_> = each.map(|item| to_tool_call(item, "r", 0).unwrap()).collect();
        assert_eq!((&*calls[0].agent, &*calls[0].tool), ("bot-1", "pay"));
        assert_eq!((&*calls[1].agent, &*calls[1].tool), ("bot-2", "read"));
        assert!(to_tool_call(Evaluation::default(), "r", 0).is_err());
    }

    #[test]
    fn semantic_determines_when_a_batch_ends() {
        for (semantic, decision, ends_batch) in [
            (Semantic::ExecuteAll, false, false),
            (Semantic::DenyOnFirstDeny, false, true),
            (Semantic::DenyOnFirstDeny, true, false),
            (Semantic::PermitOnFirstPermit, true, true),
            (Semantic::PermitOnFirstPermit, false, false),
        ] {
            assert_eq!(
                semantic.ends_batch(decision),
                ends_batch,
                "{semantic:?} {decision}"
            );
        }
    }
}
