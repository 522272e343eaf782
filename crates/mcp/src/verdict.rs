//! Obtains the verdict for a call.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use haltgate_client::{AllowedCall, RunError, UNAVAILABLE};
use haltgate_decision::Digest;
use haltgate_decision::denial_text::{approval_notice, omit_repeated_name};
use haltgate_decision::tool_catalog::MCP_DEFINITION_TAG;
use haltgate_protocol::proto::shackle::v1 as sp;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::message::{CALL_TOOL, ClientMessage};
use crate::reply;
use crate::running::Running;
use crate::state::{ConnectError, Connection, Proxy};
use crate::transport::Transport;

/// The default wait for an approver. Many clients cancel a call after 60 seconds.
const APPROVAL_WAIT: Duration = Duration::from_secs(45);
/// The time between the progress notifications of a call that is waiting for approval.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The annotations that become tags, and the values that MCP specifies if they are missing.
const ANNOTATIONS: [(&str, bool); 4] = [
    ("readOnlyHint", false),
    ("destructiveHint", true),
    ("idempotentHint", false),
    ("openWorldHint", true),
];

/// The reason why a call must not be forwarded. Each variant has a text for the model.
pub enum NotAllowed {
    Denied(String),
    Pending {
        text: String,
        approval_id: String,
        /// The console's page for the approval.
        url: Option<String>,
    },
}

impl Proxy {
    /// Requests a verdict, and waits for an approver if necessary. `definition` is the definition
    /// of the tool, or `null` if there is none.
    pub(crate) async fn authorize(
        &self,
        request: &ClientMessage,
        definition: &Value,
        transport: &impl Transport,
    ) -> Result<Running, NotAllowed> {
        let call = self.describe_call(request, definition, transport.subagent());
        let tool = call.tool_name.clone();
        let count = |verdict: &str| self.metrics.calls.with_label_values(&[verdict]).inc();
        let unavailable = |error: &str| {
            count("none");
            NotAllowed::Denied(outage_text(&tool, error))
        };
        let mut connection = self
            .connection(None)
            .await
            .map_err(|error| unavailable(&error.to_string()))?;
        let mut result = self
            .wait_for_verdict(&connection, call.clone(), request, transport)
            .await;
        if let Err(RunError::Denied { reason, .. }) = &result
            && haltgate_client::needs_registration(reason)
        {
            // The cluster does not replace a session that an operator has terminated.
            connection = self
                .connection(Some(&connection))
                .await
                .map_err(|error| unavailable(&error.to_string()))?;
            result = self.wait_for_verdict(&connection, call, request, transport).await;
        }
        match &result {
            Ok(_) => count("ALLOW"),
            Err(RunError::Hitl { .. }) => count("HITL"),
            Err(RunError::Denied { reason, .. }) if reason != UNAVAILABLE => count("DENY"),
            Err(_) => {}
        }
        match result {
            Ok(call) => Ok(Running::new(call, self.reports.clone())),
            Err(RunError::Hitl { reason, .. }) if reason.starts_with("run_halted") => {
                Err(NotAllowed::Denied(format!(
                    "The kill switch has paused this session ({reason}), so the call to `{tool}` did not run."
                )))
            }
            Err(RunError::Hitl {
                reason,
                message,
                approval_id,
            }) => Err(NotAllowed::Pending {
                text: format!(
                    "Haltgate did not run this call ({reason}). Tell the user: \"{}\" Do not run Haltgate's \
                     commands yourself. When the user says that the call may run, repeat it with the same arguments.",
                    approval_notice(
                        connection.is_local,
                        &tool,
                        &approval_id,
                        &omit_repeated_name(&message, &reason)
                    )
                ),
                // Omit the link if the call returned at once, so that the client shows the text.
                url: connection
                    .console_url
                    .as_ref()
                    .filter(|_| self.approval_wait(&connection).is_some())
                    .map(|url| format!("{url}/console/approvals/{approval_id}")),
                approval_id,
            }),
            Err(RunError::Denied { reason, message }) if reason == UNAVAILABLE => Err(unavailable(&message)),
            Err(RunError::Denied { reason, message }) => Err(NotAllowed::Denied(format!(
                "Haltgate denied the call to `{tool}` ({reason}), so it did not run. {}",
                omit_repeated_name(&message, &reason)
            ))),
            Err(error) => Err(unavailable(&error.to_string())),
        }
    }

    fn describe_call(
        &self,
        request: &ClientMessage,
        definition: &Value,
        subagent: String,
    ) -> sp::PreExecRequest {
        let (method, params) = (request.method(), request.params());
        let (tool, params, tags) = if method == CALL_TOOL {
            let arguments = params.has("arguments").then(|| params["arguments"].to_string());
            (
                request.target(),
                arguments.unwrap_or_else(|| "{}".to_owned()),
                tags(definition),
            )
        } else {
            let mut members = request.evaluated_members();
            if let Some(path) = file_path(&params["uri"].text()) {
                members.set("path", path.as_str());
            }
            (method, members.to_string(), HashMap::new())
        };
        let mut tags: HashMap<_, _> = request.tags.clone().into_iter().chain(tags).collect();
        // A remembered answer is bound to this tag, so the client must not choose it.
        tags.remove(MCP_DEFINITION_TAG);
        if !definition.is_null() {
            let digest = Digest::sha256(format!("{}{definition}", self.config.server_digest).as_bytes());
            tags.insert(MCP_DEFINITION_TAG.to_owned(), digest.to_string());
        }
        sp::PreExecRequest {
            tool_name: format!("mcp.{}.{tool}", self.config.name),
            params_json: params.into_bytes(),
            tags,
            subagent,
            // A client repeats a call with a new ID.
            follow_approval: true,
            project_dir: self.config.project_dir.clone(),
            ..sp::PreExecRequest::default()
        }
    }

    /// Returns the session, and opens it if there is none or if it is the `expired` one.
    async fn connection(&self, expired: Option<&Arc<Connection>>) -> Result<Arc<Connection>, ConnectError> {
        let is_usable = |current: &Arc<_>| !expired.is_some_and(|expired| Arc::ptr_eq(expired, current));
        if let Some(current) = self.connection.lock().clone().filter(is_usable) {
            return Ok(current);
        }
        // Concurrent calls may each connect. They all get the same session, and fail together
        // instead of one after another if the cluster is unreachable.
        let opened = Arc::new((self.connect)().await?);
        *self.connection.lock() = Some(Arc::clone(&opened));
        Ok(opened)
    }

    /// Returns how long to wait for an approver, or `None` if nobody is watching for requests.
    fn approval_wait(&self, connection: &Connection) -> Option<Duration> {
        self.config
            .wait
            .or_else(|| (!connection.is_local || (connection.has_local_watcher)()).then_some(APPROVAL_WAIT))
    }

    /// Waits for the final verdict, and sends progress notifications while an approval is pending.
    async fn wait_for_verdict(
        &self,
        connection: &Connection,
        call: sp::PreExecRequest,
        request: &ClientMessage,
        transport: &impl Transport,
    ) -> Result<AllowedCall, RunError<!>> {
        let tool = call.tool_name.clone();
        let wait = self.approval_wait(connection).filter(|wait| !wait.is_zero());
        let (sender, mut pending) = watch::channel((String::new(), String::new()));
        let on_pending =
            |id: &str, message: &str| drop(sender.send_replace((id.to_owned(), message.to_owned())));
        let mut verdict = pin!(connection.session.authorize(call, wait, on_pending));
        let timer = self.metrics.verdict_duration.start_timer();
        tokio::select! {
            result = &mut verdict => return result,
            _ = pending.changed() => timer.observe_duration(),
        }
        let (token, mut next, mut number) = (&request.params()["_meta"]["progressToken"], Instant::now(), 0);
        loop {
            let (approval_id, message) = pending.borrow().clone();
            tokio::select! {
                result = &mut verdict => return result,
                () = self.closing.cancelled() => {
                    let reason = "hitl_pending".to_owned();
                    return Err(RunError::Hitl { reason, message, approval_id });
                }
                () = tokio::time::sleep_until(next), if !token.is_null() => {}
            }
            (next, number) = (Instant::now() + PROGRESS_INTERVAL, number + 1);
            let text = approval_notice(connection.is_local, &tool, &approval_id, &message);
            transport.notify(reply::progress(token, number, &text)).await;
        }
    }
}

/// Returns the path in a `file:` URI, so that it can be inspected like that of any other file.
fn file_path(uri: &str) -> Option<String> {
    let url = reqwest::Url::parse(uri)
        .ok()
        .filter(|url| url.scheme() == "file")?;
    let path = percent_encoding::percent_decode_str(url.path()).decode_utf8_lossy();
    // Some servers read `file://dir/name` as a relative path.
    Some(format!("{}{path}", url.host_str().unwrap_or_default()))
}

fn tags(definition: &Value) -> HashMap<String, String> {
    let hint = |name: &str| definition.get("annotations")?.get(name)?.as_bool();
    let is_read_only = hint("readOnlyHint") == Some(true);
    let tag = |(name, default): (&str, bool)| {
        let default = default && !(is_read_only && name == "destructiveHint");
        (name.to_owned(), hint(name).unwrap_or(default).to_string())
    };
    // Most tools have no annotations, so a rule must be able to tell the default from a declaration.
    let is_default = hint("destructiveHint")
        .is_none()
        .then(|| ("destructiveHintIsDefault".to_owned(), "true".to_owned()));
    ANNOTATIONS.into_iter().map(tag).chain(is_default).collect()
}

fn outage_text(tool: &str, error: &str) -> String {
    format!(
        "Haltgate could not check the call to `{tool}` ({UNAVAILABLE}), so it did not run: {}. Ask the user to \
         check that Haltgate is running and that its credentials are valid.",
        error.trim_end_matches('.')
    )
}
