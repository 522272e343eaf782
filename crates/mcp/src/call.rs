//! Takes a tool call, a resource read or a prompt request from its verdict to its outcome.

use std::sync::Arc;
use std::time::Duration;

use haltgate_decision::Digest;
use haltgate_model_api::Json;
use serde_json::Value;

use crate::continuations::Continuation;
use crate::json_rpc::{self, INTERNAL_ERROR, INVALID_PARAMS, Id};
use crate::message::{
    self, CALL_TOOL, CAPABILITIES_KEY, ClientMessage, EVALUATED_KEYS, GET_PROMPT, READ_RESOURCE,
};
use crate::reply::{self, APPROVAL_INPUT, Outgoing};
use crate::running::Running;
use crate::state::Proxy;
use crate::transport::Transport;
use crate::verdict::NotAllowed;

/// The label of a session that has read a resource or a prompt.
const UNTRUSTED: &str = "untrusted";
/// How long a halt still cancels a task that a call has started on the server.
const TASK_WATCH_TIME: Duration = Duration::from_secs(3_600);

/// A request that needs a verdict.
pub struct Call<T> {
    pub proxy: Arc<Proxy>,
    pub transport: T,
    pub id: Id,
    pub request: ClientMessage,
}

/// A JSON-RPC response of the proxy's own, which ends a call in place of the server's response.
struct EarlyResponse(String);

impl<T: Transport> Call<T> {
    /// Returns the response for the client. Dropping the future cancels the call.
    pub async fn run(self) -> String {
        let _timer = self.proxy.metrics.call_duration.start_timer();
        let (Ok(response) | Err(EarlyResponse(response))) = Box::pin(self.evaluate_and_forward()).await;
        response
    }

    async fn evaluate_and_forward(&self) -> Result<String, EarlyResponse> {
        let definition = match self.request.method() == CALL_TOOL {
            true => self.check_tool().await?,
            false => Arc::default(),
        };
        // This copy exists only if the request has to be changed.
        let mut changed = None;
        let mut running = match self.take_continuation()? {
            None => self.authorize(&definition, true).await?,
            Some(Continuation::ServerInput(running, state)) => {
                running.call.confirm().await.map_err(|denial| {
                    self.refuse(&format!(
                        "Haltgate did not continue the call to `{}` ({}). {}",
                        self.request.target(),
                        denial.reason,
                        denial.message
                    ))
                })?;
                self.set_param(&mut changed, "requestState", state);
                *running
            }
            Some(Continuation::Approval(text)) => {
                // Accepting the link approves nothing. It only means that waiting is worthwhile.
                if self.request.params()["inputResponses"][APPROVAL_INPUT]["action"].text() != "accept" {
                    return Err(self.refuse(&text));
                }
                self.set_param(&mut changed, "requestState", Json::Null);
                self.set_param(&mut changed, "inputResponses", Json::Null);
                self.authorize(&definition, false).await?
            }
        };
        if let Some(edited) = running.call.edited_params() {
            self.apply_edit(&mut changed, edited, &definition)?;
        }
        let text = changed.map_or_else(|| self.request.text.clone(), |json| json.to_string());
        running.start();
        let response = tokio::select! {
            biased;
            reason = running.call.stopped() => Err(self.refuse(&format!(
                "Haltgate stopped the call ({reason}). It may have had some of its effects. Do not retry it."
            ))),
            response = self.transport.exchange(Outgoing::forwarded(&self.id, text)) => {
                response.map_err(|problem| self.fail(INTERNAL_ERROR, &problem.to_string()))
            }
        };
        self.settle(running, response?).await
    }

    /// Returns the definition of the tool if it may be called, or `null` if it has never had one.
    async fn check_tool(&self) -> Result<Arc<Value>, EarlyResponse> {
        let name = self.request.target();
        // Such a tool would match the rules and the catalog entries for resources or prompts.
        let lowercase = name.to_ascii_lowercase();
        if lowercase.ends_with(READ_RESOURCE) || lowercase.ends_with(GET_PROMPT) {
            return Err(self.refuse(&format!(
                "Haltgate reserves the tool name `{name}`, so the call did not run."
            )));
        }
        let definition = self
            .proxy
            .current_definition(&name, &self.request, &self.transport)
            .await;
        let definition = definition
            .map_err(|problem| self.refuse(&format!("Haltgate did not run the tool `{name}`. {problem}")))?;
        let schema = input_schema(&definition);
        let properties = schema.get("properties").and_then(Value::as_object);
        let declared = Vec::from_iter(properties.into_iter().flatten().map(|(key, _)| key.as_str()));
        message::check_spelling(&self.request.params()["arguments"], &declared).map_err(|problem| {
            self.refuse(&format!("Haltgate did not run the call, because it {problem}."))
        })?;
        match self.transport.check_arguments(&self.request, schema) {
            Some(problem) => Err(self.fail(reply::HEADER_MISMATCH, &problem)),
            None => Ok(definition),
        }
    }

    fn take_continuation(&self) -> Result<Option<Continuation>, EarlyResponse> {
        let state = &self.request.params()["requestState"];
        if state.is_null() {
            return Ok(None);
        }
        let problem = "Haltgate did not forward the request, because its requestState has expired, has been \
                       used, or belongs to another call. Send the call again without it.";
        let continuation = self.proxy.continuations.take(&state.text(), self.digest());
        continuation
            .map(Some)
            .ok_or_else(|| self.fail(INVALID_PARAMS, problem))
    }

    async fn authorize(&self, definition: &Value, may_send_link: bool) -> Result<Running, EarlyResponse> {
        match self
            .proxy
            .authorize(&self.request, definition, &self.transport)
            .await
        {
            Ok(mut running) => {
                if self.request.method() != CALL_TOOL {
                    running.call.label(UNTRUSTED);
                }
                Ok(running)
            }
            Err(NotAllowed::Denied(text)) => Err(self.refuse(&text)),
            Err(NotAllowed::Pending {
                text,
                approval_id,
                url,
            }) => {
                let url = url.filter(|_| may_send_link);
                let link = url.and_then(|url| self.link_response(&text, &url, &approval_id));
                Err(link.map_or_else(|| self.refuse(&text), EarlyResponse))
            }
        }
    }

    /// Returns a response that asks the client to open `url`, if the client can do that.
    fn link_response(&self, text: &str, url: &str, approval_id: &str) -> Option<String> {
        if self.request.revision().is_none() {
            let allows_links = self.transport.handshake_allows_links();
            return allows_links.then(|| reply::link_error(&self.id, text, url, approval_id));
        }
        if !self.request.params()["_meta"][CAPABILITIES_KEY]["elicitation"].has("url") {
            return None;
        }
        let token = self
            .proxy
            .continuations
            .insert(self.digest(), Continuation::Approval(text.to_owned()))?;
        Some(reply::link_result(&self.id, text, url, &token))
    }

    /// Puts the parameters that an approver edited into the request.
    fn apply_edit(
        &self,
        changed: &mut Option<Json<'static>>,
        edited: &[u8],
        definition: &Value,
    ) -> Result<(), EarlyResponse> {
        let edited = Json::parse(edited)
            .map(|json| json.to_static())
            .map_err(|error| {
                self.refuse(&format!(
                    "Haltgate did not run the call, because the approver's edit {error}."
                ))
            })?;
        if self.request.method() == CALL_TOOL {
            self.transport
                .replace_arguments(&edited, input_schema(definition));
            self.set_param(changed, "arguments", edited);
        } else {
            for key in EVALUATED_KEYS {
                self.set_param(changed, key, edited[key].clone());
            }
        }
        Ok(())
    }

    /// Sets a parameter in the changed copy of the request, or removes it if `value` is `null`.
    fn set_param(&self, changed: &mut Option<Json<'static>>, key: &str, value: Json<'static>) {
        match changed
            .get_or_insert_with(|| self.request.json.clone())
            .get_mut("params")
        {
            Some(params) if value.is_null() => drop(params.remove(key)),
            Some(params) => params.set(key, value),
            None => {}
        }
    }

    /// Reports the outcome that the server's response shows, unless the server needs more input.
    async fn settle(&self, mut running: Running, response: String) -> Result<String, EarlyResponse> {
        let mut json = Json::parse_levels(response.as_bytes(), 2)
            .map_err(|error| self.fail(INTERNAL_ERROR, &format!("The MCP server's response {error}.")))?;
        // A tool that has asked for input has already run in part, so its call is never withdrawn.
        if json.has("error")
            && !json.has("result")
            && self.transport.was_rejected()
            && !running.has_asked_for_input
        {
            running.call.withdraw();
            return Ok(response);
        }
        let result = &json["result"];
        if result["resultType"].text() == "input_required" {
            running.has_asked_for_input = true;
            let continuation =
                Continuation::ServerInput(Box::new(running), result["requestState"].to_static());
            let token = self.proxy.continuations.insert(self.digest(), continuation);
            let token =
                token.ok_or_else(|| self.fail(INTERNAL_ERROR, "Too many calls are waiting for input."))?;
            if let Some(result) = json.get_mut("result") {
                result.set("requestState", token.as_str());
            }
            return Ok(json.to_string());
        }
        let error = match (json.has("error"), result["isError"].as_bool()) {
            (true, _) => Some(json["error"]["message"].text().into_owned()),
            (false, Some(true)) => Some(result["content"].to_string()),
            (false, _) => None,
        };
        let task_id = task_id(result);
        // Metadata such as trace IDs would make every result look new to loop detection.
        let mut outcome = json.remove(if json.has("error") { "error" } else { "result" });
        outcome.remove("_meta");
        let report = running.finish(error, Some(Digest::sha256(outcome.to_string().as_bytes())));
        // The session must have its label before the model can act on the content.
        let needs_label = self.request.method() != CALL_TOOL;
        let is_reported = (needs_label || running.call.await_report) && report.await;
        if needs_label && !is_reported {
            return Err(self.refuse("Haltgate withheld the content, because it could not label the session."));
        }
        if let Some(task_id) = task_id {
            self.cancel_task_on_halt(running, &task_id);
        }
        Ok(response)
    }

    /// Watches a task, which continues on the server after its call has been answered.
    fn cancel_task_on_halt(&self, mut running: Running, task_id: &str) {
        let Ok(permit) = Arc::clone(&self.proxy.watched_tasks).try_acquire_owned() else {
            return self.proxy.warn(&format!(
                "a halt will not cancel the task {task_id}: there are too many"
            ));
        };
        let cancel = Outgoing::own(
            "tasks/cancel",
            Json::object().with("taskId", task_id),
            &self.request,
        );
        let transport = self.transport.clone();
        tokio::spawn(tokio::time::timeout(TASK_WATCH_TIME, async move {
            running.call.stopped().await;
            let _ = transport.exchange(cancel).await;
            drop(permit);
        }));
    }

    /// Identifies the call, however the client orders and formats its members.
    fn digest(&self) -> Digest {
        let call = self
            .request
            .evaluated_members()
            .with("method", self.request.method().as_str());
        let text = call.to_string();
        Digest::sha256(
            haltgate_decision::params::canonical_params(text.as_bytes())
                .unwrap_or(text)
                .as_bytes(),
        )
    }

    fn refuse(&self, text: &str) -> EarlyResponse {
        EarlyResponse(reply::refusal(&self.id, &self.request, text))
    }

    fn fail(&self, code: i32, message: &str) -> EarlyResponse {
        EarlyResponse(json_rpc::error(Some(&self.id), code, message))
    }
}

fn input_schema(definition: &Value) -> &Value {
    definition.get("inputSchema").unwrap_or(&Value::Null)
}

/// Returns the ID of the task that a result announces, as the tasks extension or revision
/// 2025-11-25 writes it.
fn task_id(result: &Json<'_>) -> Option<String> {
    if result["resultType"].text() == "task" && result.has("taskId") {
        return result["taskId"].as_string();
    }
    Json::parse(result["task"].to_string().as_bytes()).ok()?["taskId"].as_string()
}
