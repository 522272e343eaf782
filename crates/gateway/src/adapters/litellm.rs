//! LiteLLM's guardrail API (docs/integrations/litellm.md): the tool calls of a model's answer, before a client gets them.
//!
//! The proxy hands an answer on whole or not at all, so one refused call refuses its siblings, too.

use std::collections::HashMap;

use axum::Json;
use axum::extract::State;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{End, Run, ToolCall, ask, named, refusal, settle, stopped};
use crate::extract::json::Body;
use crate::extract::{Query, RequestMeta, Wait};
use crate::problem::Problem;
use crate::rpc_client::RpcClient;

const PREFIX: &str = "litellm";
/// Headers by which a client names its run. Where both come the first counts, or one run would be two sessions.
const NAMES: [&str; 2] = ["x-litellm-trace-id", "x-litellm-session-id"];

/// What the proxy sends; members that are not named here are passed over.
#[derive(Debug, Deserialize)]
pub struct GuardrailRequest {
    input_type: String,
    tool_calls: Option<Vec<ModelToolCall>>,
    litellm_call_id: Option<String>,
    request_headers: Option<HashMap<String, Value>>,
}

#[derive(Debug, Deserialize)]
struct ModelToolCall {
    id: Option<String>,
    function: Function,
}

#[derive(Debug, Deserialize)]
struct Function {
    name: Option<String>,
    /// JSON as text, as the model wrote it.
    #[serde(default)]
    arguments: String,
}

pub async fn judge(
    State(cluster): State<RpcClient>,
    asked: RequestMeta,
    Query(wait): Query<Wait>,
    Body(moderated): Body<GuardrailRequest>,
) -> Result<Json<Value>, Problem> {
    let wait = wait.long()?;
    let mut allowed = Vec::new();
    let mut refused = Ok(None);
    for question in questions(moderated) {
        refused = ask(&cluster, &asked, wait, question).await.map(|answer| {
            let why = refusal(&answer);
            if why.is_none() {
                allowed.push(answer);
            }
            why
        });
        if !matches!(refused, Ok(None)) {
            break;
        }
    }
    // How a call ended is never said here: it costs what was held for it.
    let end = if matches!(refused, Ok(None)) {
        End::AtItsHold
    } else {
        End::NotRun
    };
    for call in &allowed {
        settle(&cluster, &asked, call, end).await?;
    }
    if let (Ok(None), Some(call)) = (&refused, allowed.first()) {
        refused = stopped(&cluster, &asked, &call.session).await;
    }
    Ok(Json(written(refused?)))
}

/// One question for each call of an answer. In a request, the calls are those of earlier answers.
fn questions(moderated: GuardrailRequest) -> Vec<ToolCall> {
    if moderated.input_type != "response" {
        return Vec::new();
    }
    let answer = moderated.litellm_call_id.unwrap_or_default();
    // The proxy draws a trace id where its client names none: only the client's own headers name a run.
    let headers = moderated.request_headers.unwrap_or_default();
    let named_by = |known: &str| {
        let (_, value) = headers
            .iter()
            .find(|(name, _)| name.eq_ignore_ascii_case(known))?;
        value.as_str().filter(|run| !run.is_empty()).map(str::to_owned)
    };
    let run = match NAMES.into_iter().find_map(named_by) {
        Some(run) => Run::Named(named(PREFIX, &[&run])),
        None => Run::OfMany(PREFIX),
    };
    let calls = moderated.tool_calls.unwrap_or_default().into_iter().enumerate();
    let question = |(place, call): (usize, ModelToolCall)| ToolCall {
        run: run.clone(),
        agent: String::new(),
        framework: PREFIX,
        request_id: named("ll", &[&answer, &call.id.unwrap_or_default(), &place.to_string()]),
        tool: call.function.name.unwrap_or_default(),
        // Some models write nothing for a tool without parameters.
        params: match call.function.arguments.trim() {
            "" => b"{}".to_vec(),
            arguments => arguments.into(),
        },
    };
    calls.map(question).collect()
}

fn written(refused: Option<String>) -> Value {
    match refused {
        None => json!({ "action": "NONE" }),
        Some(why) => json!({ "action": "BLOCKED", "blocked_reason": why }),
    }
}

#[cfg(test)]
mod tests {
    use super::questions;

    const ANSWER: &str = r#"{"input_type":"response","texts":[],"litellm_call_id":"c1","request_headers":{"X-LiteLLM-Trace-Id":"t1"},"model":"m",
        "tool_calls":[{"id":"a","type":"function","function":{"name":"pay","arguments":"{\"to\": 1}"}},
        {"id":"b","type":"function","function":{"name":"read","arguments":"{}"}}]}"#;

    #[test]
    fn calls_of_an_answer_are_asked_once_each_and_history_never() {
        let asked = questions(serde_json::from_str(ANSWER).unwrap());
        assert_eq!(asked.len(), 2);
        assert_eq!(
            (&*asked[0].tool, &*asked[0].params),
            ("pay", &br#"{"to": 1}"#[..])
        );
        assert_eq!(asked[0].run, asked[1].run);
        assert_ne!(asked[0].request_id, asked[1].request_id);
        assert!(asked[0].request_id.len() <= 64);
        let history = ANSWER.replace("response", "request");
        assert!(questions(serde_json::from_str(&history).unwrap()).is_empty());
        let text = r#"{"input_type":"response","texts":["hello"],"tool_calls":null}"#;
        assert!(questions(serde_json::from_str(text).unwrap()).is_empty());
    }
}
