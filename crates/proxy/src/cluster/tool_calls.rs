//! Obtains verdicts for the tool calls in a response, and reports their results from the next
//! request.
//!
//! The request ID of a call is derived from the ID that the provider gave it, so any proxy can
//! report its result. Some servers send no IDs or repeat them. Such a call gets a random request ID,
//! which only this proxy remembers. A repeated ID never gets the earlier verdict, because the client
//! would run the tool again.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use futures::FutureExt as _;
use haltgate_client::{Attempt, Denial, Step};
use haltgate_decision::Digest;
use haltgate_decision::denial_text::omit_repeated_name;
use haltgate_model_api::{ToolCall, ToolResult, ToolVerdict};
use haltgate_protocol::proto::shackle::v1 as sp;
use hyper::StatusCode;
use parking_lot::Mutex;

use crate::cluster::backoff::Backoff;
use crate::cluster::bounded_map::{self, BoundedMap};
use crate::cluster::conversation::Conversation;
use crate::cluster::interrupts::Interrupts;
use crate::cluster::queue::POLL_DELAY_MAX;
use crate::cluster::reports::Reporter;
use crate::cluster::sessions::Session;
use crate::cluster::verdicts;
use crate::failure::{Failure, OVERLOADED, counted_reason};

/// The proxy remembers at most twice this number of keys. A call has up to three.
const GENERATION_SIZE: usize = 49_152;
/// The number of tool results that are reported from one request.
pub const RESULTS_MAX: usize = 256;
/// The number of holds that one heartbeat can renew.
const RENEWALS_MAX: usize = 256;
/// The message for a verdict with the warning `repeated_call`.
pub const REPEATED_CALL_WARNING: &str = "the model keeps repeating a tool call, which is allowed while the \
    call succeeds; to stop such loops, set max_repeat_calls = 4 in a guard, such as the file of \
    `haltgate run --guard`";

/// The request IDs of the delivered calls that have no result yet. The key is a hash of the
/// provider's call ID, or of the tool if there is none. An empty entry marks a call ID as used.
pub struct DeliveredCalls(Mutex<BoundedMap<VecDeque<String>>>);

impl Default for DeliveredCalls {
    fn default() -> Self {
        Self(Mutex::new(BoundedMap::new(GENERATION_SIZE)))
    }
}

/// Handles the tool results of one request and the tool calls of its response.
pub struct ToolCalls<'a> {
    pub delivered: &'a DeliveredCalls,
    pub reporter: &'a Reporter,
    pub session: &'a Session,
    /// The session in which a hook or an SDK may check the calls again, or empty if there is none.
    pub recipient: &'a str,
    pub subagent: &'a str,
    pub enclosing_sessions: &'a [String],
    pub tags: HashMap<String, String>,
    pub conversation: Conversation,
}

/// A call that has been allowed but not yet delivered.
pub struct AllowedCall {
    key: Digest,
    attempt: Attempt,
    hold_ttl: Duration,
}

impl AllowedCall {
    fn request_id(&self) -> String {
        self.attempt.request().request_id.clone()
    }
}

/// The verdict on a tool call, and its reason.
pub struct Checked {
    pub verdict: ToolVerdict,
    pub reason: String,
    pub allowed: Option<AllowedCall>,
    /// Whether the call was allowed although it is part of a loop.
    pub is_repeated: bool,
    /// Whether the call was allowed without a wait. The calls that were allowed just before it then
    /// need no [confirmation](ToolCalls::confirm).
    pub was_allowed_at_once: bool,
}

impl ToolCalls<'_> {
    /// Reports tool results as the outcomes of their calls.
    pub async fn report_results(&self, results: Vec<ToolResult>) {
        let positions = self.conversation.result_positions();
        let send = |result: ToolResult| {
            let report = sp::PostExecNotification {
                session_id: self.session.id.clone(),
                call_request_id: self.delivered.take(&self.scope(), &positions, &result)?,
                // A client that restarts invents an error for a call whose outcome it does not know,
                // so only a success resolves a call whose hold has expired.
                attempt: if result.error.is_none() {
                    haltgate_client::relay_token()
                } else {
                    String::new()
                },
                success: result.error.is_none(),
                error_message: result.error.unwrap_or_default(),
                result_hash: result.hash.to_vec(),
                ..sp::PostExecNotification::default()
            };
            Some(self.reporter.send(&self.session.client, report))
        };
        let reports: Vec<_> = results.into_iter().take(RESULTS_MAX).filter_map(send).collect();
        futures::future::join_all(reports).await;
    }

    /// Obtains a verdict for a call, and waits for an approver or for model calls if necessary.
    ///
    /// # Errors
    /// Fails if the whole response must be cut.
    pub async fn check(&self, call: &ToolCall, interrupts: &mut Interrupts) -> Result<Checked, Failure> {
        let id = call.id.as_deref().filter(|id| !id.is_empty());
        let key = call_key(&self.scope(), id, &call.name);
        let derived_id = id
            .filter(|_| self.delivered.mark_used(key))
            .map(derive_request_id);
        let mut may_be_reused = derived_id.is_some();
        let request = sp::PreExecRequest {
            session_id: self.session.id.clone(),
            recipient_session_id: self.recipient.to_owned(),
            tool_call_id: id.unwrap_or_default().to_owned(),
            request_id: derived_id.unwrap_or_else(haltgate_client::call_id),
            attempt: haltgate_client::relay_token(),
            tool_name: call.name.clone(),
            params_json: match call.arguments.trim_ascii() {
                b"" => b"{}".to_vec(),
                _ => call.arguments.clone(),
            },
            enclosing_sessions: self.enclosing_sessions.to_vec(),
            subagent: self.subagent.to_owned(),
            tags: self.tags.clone(),
            conversation: self.conversation.markers(Some(call)),
            follow_approval: true,
            ..sp::PreExecRequest::default()
        };
        let mut attempt = Attempt::accepting_edits(request);
        let (mut was_held, mut backoff) = (false, Backoff::up_to(POLL_DELAY_MAX));
        loop {
            let result = verdicts::request(self.session, self.reporter, &attempt, Vec::new()).await;
            if result
                .as_ref()
                .is_err_and(|failure| failure.held_balance.is_some())
            {
                was_held = true;
                interrupts.guard(backoff.wait().map(Ok)).await?;
                continue;
            }
            if std::mem::take(&mut may_be_reused) && shows_reused_id(&result) {
                attempt = Attempt::accepting_edits(sp::PreExecRequest {
                    request_id: haltgate_client::call_id(),
                    ..attempt.request().clone()
                });
                continue;
            }
            let verdict = match result {
                Ok(verdict) => verdict,
                // The cluster rejects an invalid tool name or oversized arguments without a verdict.
                Err(failure)
                    if [StatusCode::BAD_REQUEST, StatusCode::PAYLOAD_TOO_LARGE].contains(&failure.status) =>
                {
                    return Ok(denial(call, failure.code, &failure.message));
                }
                Err(failure) => return Err(failure),
            };
            match attempt.on_response(&verdict) {
                Step::Run => {
                    let hold_ttl = Duration::from_millis(verdict.hold_ttl_ms);
                    return Ok(Checked {
                        verdict: match attempt.edited_params() {
                            Some(params) => ToolVerdict::Edit(params.to_vec()),
                            None => ToolVerdict::Allow,
                        },
                        is_repeated: verdict.warnings.iter().any(|warning| warning == "repeated_call"),
                        reason: verdict.reason,
                        was_allowed_at_once: !was_held && !attempt.has_waited(),
                        allowed: Some(AllowedCall {
                            key,
                            attempt,
                            hold_ttl,
                        }),
                    });
                }
                Step::Wait(wait) => {
                    match verdicts::wait_for_approval(self.session, &mut attempt, wait, interrupts).await {
                        // After an error, the client would retry and pay for another response.
                        Err(failure) if failure.code == OVERLOADED => {
                            return Ok(denial(call, failure.code, &failure.message));
                        }
                        result => result?,
                    }
                }
                Step::Deny(denied) => return deny_or_cut(call, denied, &verdict),
            }
        }
    }

    /// Renews the holds of allowed calls until the future is dropped.
    pub async fn renew(&self, calls: &[AllowedCall]) -> ! {
        let Some(ttl) = calls.iter().map(|call| call.hold_ttl).min() else {
            std::future::pending().await
        };
        let heartbeat = sp::Heartbeat {
            session_id: self.session.id.clone(),
            renew_holds: calls
                .iter()
                .take(RENEWALS_MAX)
                .map(AllowedCall::request_id)
                .collect(),
            ..sp::Heartbeat::default()
        };
        verdicts::renew(&self.session.client, &heartbeat, ttl).await
    }

    /// Asks whether an allowed call may still start, and returns its denial if it may not.
    ///
    /// # Errors
    /// Fails if the whole response must be cut.
    pub async fn confirm(&self, call: &ToolCall, allowed: &AllowedCall) -> Result<Option<Checked>, Failure> {
        let verdict = verdicts::request(self.session, self.reporter, &allowed.attempt, Vec::new()).await?;
        let denied = allowed.attempt.confirm(&verdict).err();
        denied
            .map(|denied| deny_or_cut(call, denied, &verdict))
            .transpose()
    }

    /// Keeps the result of a call that another integration evaluates from being reported.
    pub fn ignore_result(&self, call: &ToolCall) {
        if let Some(id) = call.id.as_deref().filter(|id| !id.is_empty()) {
            self.delivered
                .mark_used(call_key(&self.scope(), Some(id), &call.name));
        }
    }

    /// Remembers calls that are about to be delivered, so that their results can be reported.
    pub fn expect_results(&self, calls: &[AllowedCall]) {
        self.delivered.insert(calls, &self.conversation.call_positions());
    }

    /// Reports that allowed calls never reached the client.
    pub async fn withdraw(&self, calls: Vec<AllowedCall>) {
        let send = |call: AllowedCall| {
            self.reporter.send(
                &self.session.client,
                call.attempt.report(sp::Execution::NotStarted),
            )
        };
        let reports: Vec<_> = calls.into_iter().map(send).collect();
        futures::future::join_all(reports).await;
    }

    /// Identifies the conversation within which call IDs are compared.
    fn scope(&self) -> String {
        format!("{}{}", self.session.run, self.subagent)
    }
}

impl DeliveredCalls {
    /// Marks a call ID as used. Returns false if it already was.
    fn mark_used(&self, key: Digest) -> bool {
        let mut map = self.0.lock();
        let is_new = map.get(key).is_none();
        if is_new {
            map.insert(key, VecDeque::new());
        }
        is_new
    }

    /// Records the calls of one response. They replace earlier calls with the same key, whose
    /// results have evidently not been sent.
    fn insert(&self, calls: &[AllowedCall], positions: &[Digest]) {
        let mut queues = HashMap::<_, VecDeque<_>>::new();
        for call in calls {
            queues.entry(call.key).or_default().push_back(call.request_id());
        }
        let mut map = self.0.lock();
        for (key, queue) in queues {
            for key in positioned_keys(key, positions) {
                map.insert(key, queue.clone());
            }
        }
    }

    /// Returns the request ID of the call that produced `result`, unless it has been reported.
    fn take(&self, scope: &str, positions: &[Digest], result: &ToolResult) -> Option<String> {
        let id = result.call_id.as_deref().filter(|id| !id.is_empty());
        let tool = result.tool.as_deref().unwrap_or_default();
        let mut map = self.0.lock();
        let mut pop =
            |key| positioned_keys(key, positions).find_map(|key| map.get(key).map(VecDeque::pop_front));
        if let Some(request_id) = pop(call_key(scope, id, tool)) {
            return request_id;
        }
        // Gemini CLI adds its own ID to the result of a call that had none.
        let by_tool = pop(call_key(scope, None, tool)).flatten();
        by_tool.or_else(|| id.map(derive_request_id))
    }
}

/// Returns the keys of a call at each of its positions in a conversation, and then `key` itself.
fn positioned_keys(key: Digest, positions: &[Digest]) -> impl Iterator<Item = Digest> {
    let keys = positions
        .iter()
        .map(move |position| Digest::sha256_all([key, *position].into_iter()));
    keys.chain([key])
}

fn call_key(scope: &str, id: Option<&str>, tool: &str) -> Digest {
    match id {
        Some(id) => bounded_map::key(&[scope, "id", id]),
        None => bounded_map::key(&[scope, "tool", tool]),
    }
}

fn derive_request_id(call_id: &str) -> String {
    let mut id = format!(
        "{}{}",
        haltgate_decision::RequestId::REUSABLE_PREFIX,
        Digest::sha256(call_id.as_bytes())
    );
    id.truncate(48);
    id
}

/// Returns whether the first response to a call refers to an earlier call with its request ID.
fn shows_reused_id(result: &Result<sp::PreExecResponse, Failure>) -> bool {
    match result {
        Ok(verdict) => verdict.replayed || verdict.reason_class() == sp::ReasonClass::Duplicate,
        Err(failure) => failure.code == "request_conflict",
    }
}

/// Fails if a denial applies to the whole run, including the calls that were allowed before.
fn deny_or_cut(call: &ToolCall, denied: Denial, verdict: &sp::PreExecResponse) -> Result<Checked, Failure> {
    if denied.class == sp::ReasonClass::Stopped {
        return Err(Failure::denied(verdict));
    }
    let reason = counted_reason(&denied.reason, denied.class == sp::ReasonClass::Temporary).to_owned();
    Ok(Checked {
        reason,
        ..denial(call, denied.reason, &denied.message)
    })
}

fn denial(call: &ToolCall, reason: String, explanation: &str) -> Checked {
    let explanation = omit_repeated_name(explanation, &reason);
    let text = format!(
        "Haltgate denied the call to the tool `{}` ({reason}), so it did not run. {explanation}",
        call.name
    );
    Checked {
        verdict: ToolVerdict::Deny(text),
        reason,
        allowed: None,
        was_allowed_at_once: false,
        is_repeated: false,
    }
}

#[cfg(test)]
mod tests {
    use haltgate_model_api::ToolResult;
    use haltgate_protocol::proto::shackle::v1::PreExecRequest;

    use super::{AllowedCall, Attempt, DeliveredCalls, Duration, call_key, derive_request_id};

    #[test]
    fn result_is_matched_by_call_id_or_else_by_tool_in_order() {
        let call = |id, request_id: &str| AllowedCall {
            key: call_key("run", id, "read"),
            attempt: Attempt::new(PreExecRequest {
                request_id: request_id.to_owned(),
                ..PreExecRequest::default()
            }),
            hold_ttl: Duration::ZERO,
        };
        let delivered = DeliveredCalls::default();
        delivered.insert(&[call(None, "abandoned")], &[]);
        delivered.insert(
            &[
                call(None, "first"),
                call(None, "second"),
                call(Some("call_0"), "third"),
            ],
            &[],
        );
        for (id, expected) in [
            (Some("call_0"), Some("third".to_owned())),
            (Some("call_0"), None),
            (None, Some("first".to_owned())),
            (Some("added by the client"), Some("second".to_owned())),
            (None, None),
            (
                Some("from another proxy"),
                Some(derive_request_id("from another proxy")),
            ),
        ] {
            let result = ToolResult {
                call_id: id.map(str::to_owned),
                tool: Some("read".to_owned()),
                error: None,
                hash: [0; 32],
            };
            assert_eq!(delivered.take("run", &[], &result), expected, "{id:?}");
        }
    }
}
