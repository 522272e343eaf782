//! AuthZEN 1.0 (docs/integrations/authzen.md): may this subject do this to that resource?
//!
//! The subject is the agent, the resource the tool; what else the request says are the call's arguments.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, header};
use serde::Deserialize;
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};
use wire::{Code, RpcError, ValidationError};

use super::{Run, ToolCall, ask, named, refusal, stopped, undecided};
use crate::extract::RequestMeta;
use crate::extract::json::Body;
use crate::problem::{self, Problem};
use crate::rpc_client::RpcClient;

const PREFIX: &str = "authzen";
/// Names a request, and is in its answer.
pub const REQUEST_ID: &str = "x-request-id";
/// Most evaluations of one request.
const EVALUATIONS_MAX: usize = 100;

/// An object, as its bytes arrived: a member that comes twice is seen by whoever judges it.
type Properties = Box<RawValue>;

/// One evaluation, or what all of a request have in common. Other members are passed over.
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

/// Which answer ends the list.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Semantic {
    #[default]
    ExecuteAll,
    DenyOnFirstDeny,
    PermitOnFirstPermit,
}

impl Semantic {
    fn ends(self, decision: bool) -> bool {
        match self {
            Self::ExecuteAll => false,
            Self::DenyOnFirstDeny => !decision,
            Self::PermitOnFirstPermit => decision,
        }
    }
}

pub async fn evaluation(
    State(cluster): State<RpcClient>,
    asked: RequestMeta,
    headers: HeaderMap,
    Body(evaluation): Body<Evaluation>,
) -> Result<Json<Value>, Problem> {
    let question = question(evaluation, &request_id(&headers), 0)?;
    Ok(Json(decide(&cluster, &asked, question).await?.answer))
}

pub async fn evaluations(
    State(cluster): State<RpcClient>,
    asked: RequestMeta,
    headers: HeaderMap,
    Body(list): Body<Evaluations>,
) -> Result<Json<Value>, Problem> {
    let id = request_id(&headers);
    let common = Evaluation {
        subject: list.subject,
        action: list.action,
        resource: list.resource,
        context: list.context,
    };
    if list.evaluations.is_empty() {
        let decided = decide(&cluster, &asked, question(common, &id, 0)?).await?;
        return Ok(Json(decided.answer));
    }
    if list.evaluations.len() > EVALUATIONS_MAX {
        return Err(ValidationError::new("evaluations", "must be 100 at most").into());
    }
    let mut answers = Vec::with_capacity(list.evaluations.len());
    // Where nobody could decide one, the others do not wait for their own silence.
    let mut undecided = None;
    let mut permitted: BTreeMap<String, Vec<usize>> = BTreeMap::new();
    for (place, own) in list.evaluations.into_iter().enumerate() {
        let decided = match (question(own.or(&common), &id, place), &undecided) {
            (Err(invalid), _) => Decided::failed(&invalid.into()),
            (Ok(_), Some(silence)) => Decided::clone(silence),
            (Ok(question), None) => decide(&cluster, &asked, question)
                .await
                .unwrap_or_else(|failure| Decided::failed(&failure)),
        };
        if let Some(session) = &decided.permits {
            permitted.entry(session.clone()).or_default().push(place);
        }
        if decided.is_silence {
            undecided = Some(decided.clone());
        }
        let decision = decided.permits.is_some();
        answers.push(decided.answer);
        if list.options.evaluations_semantic.ends(decision) {
            break;
        }
    }
    let mut silence = None;
    for (session, places) in permitted {
        let looked = match &silence {
            Some(silence) => Err(RpcError::clone(silence)),
            None => stopped(&cluster, &asked, &session).await,
        };
        let refused = match looked {
            Ok(None) => continue,
            Ok(Some(why)) => denied("run_halted", &why, None),
            Err(failure) => {
                let answer = Decided::failed(&failure).answer;
                silence = Some(failure).filter(|failure| failure.code == Code::DaemonUnavailable);
                answer
            }
        };
        for place in places {
            if let Some(answer) = answers.get_mut(place) {
                answer.clone_from(&refused);
            }
        }
    }
    Ok(Json(json!({ "evaluations": answers })))
}

/// What came of one evaluation.
#[derive(Clone)]
struct Decided {
    answer: Value,
    /// The session that its call runs in, where it may run.
    permits: Option<String>,
    /// Nobody could decide.
    is_silence: bool,
}

impl Decided {
    /// An evaluation of a list that could not be decided: the others are.
    fn failed(failure: &RpcError) -> Self {
        let error = json!({ "status": problem::status(failure.code).as_u16(), "message": failure.message });
        Self {
            answer: json!({ "decision": false, "context": { "error": error } }),
            permits: None,
            is_silence: false,
        }
    }
}

impl Evaluation {
    /// What it does not say itself is what all have in common.
    fn or(self, common: &Self) -> Self {
        let common = common.clone();
        Self {
            subject: self.subject.or(common.subject),
            action: self.action.or(common.action),
            resource: self.resource.or(common.resource),
            context: self.context.or(common.context),
        }
    }
}

fn question(evaluation: Evaluation, request_id: &str, place: usize) -> Result<ToolCall, ValidationError> {
    let lacks = |member| ValidationError::new(member, "is needed");
    let subject = evaluation.subject.ok_or_else(|| lacks("subject"))?;
    let action = evaluation.action.ok_or_else(|| lacks("action"))?;
    let resource = evaluation.resource.ok_or_else(|| lacks("resource"))?;
    let object = |member, given: Option<Properties>| match given {
        Some(given) if !given.get().starts_with('{') => {
            Err(ValidationError::new(member, "must be an object"))
        }
        given => Ok(given),
    };
    let context = object("context", evaluation.context)?.unwrap_or_else(|| RawValue::NULL.to_owned());
    let params = BTreeMap::from([
        (
            "action",
            part(
                "name",
                &action.name,
                object("action.properties", action.properties)?,
            ),
        ),
        (
            "resource",
            part(
                "type",
                &resource.kind,
                object("resource.properties", resource.properties)?,
            ),
        ),
        (
            "subject",
            part(
                "type",
                &subject.kind,
                object("subject.properties", subject.properties)?,
            ),
        ),
        ("context", Ok(context)),
    ]);
    let params: Result<BTreeMap<_, _>, _> =
        params.into_iter().map(|(name, part)| Ok((name, part?))).collect();
    let params = params.and_then(|params| serde_json::to_vec(&params));
    Ok(ToolCall {
        run: Run::OfMany(PREFIX),
        agent: subject.id,
        framework: PREFIX,
        request_id: named("az", &[request_id, &place.to_string()]),
        tool: resource.id,
        params: params.map_err(|error| ValidationError::new("body", error.to_string()))?,
    })
}

fn part(member: &str, value: &str, properties: Option<Properties>) -> serde_json::Result<Properties> {
    let mut part = BTreeMap::from([(member, to_raw_value(value)?)]);
    part.extend(properties.map(|properties| ("properties", properties)));
    to_raw_value(&part)
}

/// What is allowed is left to be charged when its hold ends: nobody says here how it ended, and until then the same request has the
/// same answer.
async fn decide(cluster: &RpcClient, asked: &RequestMeta, question: ToolCall) -> Result<Decided, RpcError> {
    let answer = match ask(cluster, asked, Duration::ZERO, question).await {
        Ok(answer) => answer,
        // A client that gets no decision may have one of its own; this one it can read.
        Err(failure) if failure.code == Code::DaemonUnavailable => {
            let why = undecided(failure.code.as_str(), &failure.message);
            return Ok(Decided {
                answer: denied("daemon_unavailable", &why, None),
                permits: None,
                is_silence: true,
            });
        }
        Err(failure) => return Err(failure),
    };
    let (answer, permits) = match refusal(&answer) {
        None => (
            json!({ "decision": true, "context": { "reason": answer.reason } }),
            Some(answer.session),
        ),
        Some(why) => {
            let approval = answer.approval.as_ref().map(|approval| &*approval.id);
            (denied(&answer.reason, &why, approval), None)
        }
    };
    Ok(Decided {
        answer,
        permits,
        is_silence: false,
    })
}

fn denied(reason: &str, why: &str, approval: Option<&str>) -> Value {
    json!({ "decision": false, "context": {
        "reason": reason, "reason_user": { "403": why }, "approval": approval,
    }})
}

/// The request's own name; one that has none is asked anew each time.
fn request_id(headers: &HeaderMap) -> String {
    let given = headers.get(REQUEST_ID).and_then(|id| id.to_str().ok());
    given.map_or_else(drawn, str::to_owned)
}

fn drawn() -> String {
    let mut bytes = [0; 16];
    // Without randomness two requests share a name: the second is a conflict, and denied.
    let _drawn = getrandom::fill(&mut bytes);
    decision::hex(&bytes)
}

/// Where the paths are, for whoever knows the host alone.
pub async fn configuration(headers: HeaderMap) -> Json<Value> {
    let host = headers.get(header::HOST).map(HeaderValue::to_str);
    let point = format!("https://{}", host.and_then(Result::ok).unwrap_or_default());
    Json(json!({
        "policy_decision_point": point,
        "access_evaluation_endpoint": format!("{point}/access/v1/evaluation"),
        "access_evaluations_endpoint": format!("{point}/access/v1/evaluations"),
    }))
}

#[cfg(test)]
mod tests {
    use super::{Evaluation, Evaluations, Semantic, question};

    const LIST: &str = r#"{"subject":{"type":"agent","id":"bot-1"},"action":{"name":"use"},"more":1,
        "evaluations":[{"resource":{"type":"tool","id":"pay"}},{"resource":{"type":"tool","id":"read"},
        "subject":{"type":"agent","id":"bot-2"}}],"options":{"evaluations_semantic":"deny_on_first_deny"}}"#;

    #[test]
    fn an_evaluation_takes_what_it_does_not_say_from_the_request() {
        let list: Evaluations = serde_json::from_str(LIST).unwrap();
        let common = Evaluation {
            subject: list.subject,
            action: list.action,
            ..Evaluation::default()
        };
        let each = list.evaluations.into_iter().map(|own| own.or(&common));
        let asked: Vec<_> = each.map(|own| question(own, "r", 0).unwrap()).collect();
        assert_eq!((&*asked[0].agent, &*asked[0].tool), ("bot-1", "pay"));
        assert_eq!((&*asked[1].agent, &*asked[1].tool), ("bot-2", "read"));
        assert!(question(Evaluation::default(), "r", 0).is_err());
    }

    #[test]
    fn a_semantic_ends_the_list_where_it_says() {
        for (semantic, decision, ends) in [
            (Semantic::ExecuteAll, false, false),
            (Semantic::DenyOnFirstDeny, false, true),
            (Semantic::DenyOnFirstDeny, true, false),
            (Semantic::PermitOnFirstPermit, true, true),
            (Semantic::PermitOnFirstPermit, false, false),
        ] {
            assert_eq!(semantic.ends(decision), ends, "{semantic:?} {decision}");
        }
    }
}
