//! Takes a metered request from its hold to its settlement.
//!
//! Every path through this module that has obtained a hold reports exactly one outcome for it.
//!
//! A request is *canceled* if its client disconnects, its session ends or its circuit breaker trips.
//! The proxy then closes it upstream and charges an estimate. If the provider bills the whole answer
//! anyway, or a strict budget needs the exact cost, the proxy instead reads that answer in the
//! background, and charges its usage.
//!
//! A background response continues at the provider without a connection. The proxy keeps its hold and
//! polls for its usage, and cancels it after a halt.
//!
//! A request for a verdict is never canceled, because the hold of an ALLOW that nobody receives
//! would be charged when it expires.
//!
//! INVARIANT: a request that may have reached the provider is free only if the provider rejected
//! it. A timeout is not a rejection.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use haltgate_client::Settlement;
use haltgate_model_api::{
    Api, ESTIMATE_WARNING, Endpoint, InvalidRequest, Request, RequestHead, ResponseFilter, ToolCall,
    ToolVerdict,
};
use hyper::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, StatusCode};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::capacity::ResponseMemory;
use crate::cluster::conversation::Conversation;
use crate::cluster::hold::{self, Hold, Holds};
use crate::cluster::interrupts::{self, Interrupts};
use crate::cluster::pricing::{self, Pricing};
use crate::cluster::sessions::Session;
use crate::cluster::tool_calls::{AllowedCall, REPEATED_CALL_WARNING, RESULTS_MAX, ToolCalls};
use crate::cluster::verdicts;
use crate::failure::{Failure, counted_reason};
use crate::http::credential::Signature;
use crate::http::forwarder::{Forwarder, PendingBody};
use crate::http::inbound::{Caller, RequestBody};
use crate::http::reply::Reply;
use crate::http::target::Target;
use crate::sdk_upstreams::PROXY_URL_VARIABLE;
use crate::state::State;
use crate::telemetry::spans::Span;

/// The interval between keep-alives while the proxy holds back a tool call.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// How long a client may leave a stream unread before the stream is cut.
const CLIENT_STALL_MAX: Duration = Duration::from_secs(300);
/// How long the proxy waits for the end of a stream after its final event, so that it can reuse the
/// connection.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The most results of denied tool calls that the proxy adds to one request. Each one takes another
/// request to the provider.
const ADDED_RESULTS_MAX: usize = 32;
/// The most retries after a provider rejects an output limit that the proxy has added.
const LOWERED_LIMITS_MAX: usize = 8;
/// The intervals between the polls of a background response, which grow with its age.
const POLL_INTERVAL_MIN: Duration = Duration::from_secs(1);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(15);
/// The most polls in a row that may fail.
const FAILED_POLLS_MAX: usize = 30;
/// How long the proxy waits for the provider to cancel a background response.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);
const HOLD_HEADER: &str = "x-haltgate-hold";
const QUEUE_WARNING: &str = "calls are waiting, because running model calls have reserved the rest of the \
    budget; to run more at once, set a lower max_tokens or raise the budget";
const SHORTENED_WARNING: &str = "an answer was cut, because Haltgate had lowered its output limit to what \
    can be paid for; to get whole answers, raise the budget, or the limit for each call if you set one";
const HELD_CALL_WARNING: &str = "a client closed a stream while Haltgate was holding back a tool call until \
    it could be checked; if the client timed out, raise its timeout or use --no-tool-checks";
const SECOND_PROXY_WARNING: &str = "a model client's base URL is a Haltgate proxy, which also charges its \
    requests; if the program uses the same cluster, set HALTGATE_PROXY_URL to that proxy's URL, so that \
    they are charged once";

/// A metered request.
pub struct ModelCall<'a> {
    pub state: &'a Arc<State>,
    pub forwarder: &'a Forwarder,
    pub target: &'a Target,
    pub signature: Signature,
    pub caller: &'a Caller,
    /// The caller's tags, to which the end user is added once the body has been read.
    pub tags: HashMap<String, String>,
    /// The request's headers. They are kept only if `State::delegation` needs them.
    pub headers: Option<hyper::HeaderMap>,
    pub reply: &'a mut Reply,
    pub interrupts: Interrupts,
    pub span: Span,
    /// Whether the request was counted as a denial, so that it does not also count as a failure.
    pub is_denied: bool,
    pub conversation: Conversation,
    pub pricing: Pricing,
    /// Set while a canceled request continues in the background.
    pub background: Option<TaskTrackerToken>,
    /// The warnings about this request that an SDK logs.
    pub warnings: Vec<String>,
}

impl<'a> ModelCall<'a> {
    /// Serves the request.
    pub async fn run(
        mut self,
        endpoint: Endpoint,
        session: Arc<Session>,
        request: (Parts, RequestBody),
    ) -> Result<(), Failure> {
        let result = self.serve(endpoint, session, request).await;
        match &result {
            Err(failure) if !self.is_denied => self.state.totals.record_failure(&failure.code),
            Ok(()) if !self.reply.status.is_success() => {
                let reason = format!("the provider returned HTTP status {}", self.reply.status.as_u16());
                self.state.totals.record_failure(&reason);
            }
            Ok(()) | Err(_) => {}
        }
        self.span.end(result.as_ref().map(|()| self.reply.status));
        result
    }

    async fn serve(
        &mut self,
        endpoint: Endpoint,
        mut session: Arc<Session>,
        (head, body): (Parts, RequestBody),
    ) -> Result<(), Failure> {
        let organization = Arc::clone(&session.organization);
        let mut request = self.parse(endpoint, &head, &body, &organization.parsers).await?;
        let server = &self.forwarder.base_url;
        request.is_local =
            self.state.config.has_free_local_models && haltgate_http_client::is_loopback(server);
        self.pricing = Pricing::new(&organization, server, &request);
        let upstream = &self.forwarder.upstream;
        let isolates_objects = self.state.config.isolates_objects(upstream);
        if isolates_objects {
            organization.check_stored_objects(&upstream.name, &request.stored_objects)?;
        }
        // The client retrieves a background response with a request that the proxy does not read.
        if request.is_background && request.may_call_client && self.state.config.check_tool_calls {
            return Err(Failure::invalid_request(
                "the tool calls of a background response cannot be checked; remove `background`, or turn \
                 the checks off with `--no-tool-checks` or `check_tool_calls`",
            ));
        }
        if request.is_background && upstream.closes_stored_objects() {
            return Err(Failure::invalid_request(
                "its response could not be retrieved; remove `background`, or ask the operator to \
                 set `allow_stored_objects`",
            ));
        }
        let provider = request.provider.price_provider();
        for model in &request.other_models {
            let mut checked =
                verdicts::check_model(&session.client, &session.id, model, provider, &self.tags).await;
            if checked.as_ref().is_err_and(Failure::needs_registration) {
                session = Box::pin(self.state.sessions.get(self.caller, Some(&session))).await?;
                checked =
                    verdicts::check_model(&session.client, &session.id, model, provider, &self.tags).await;
            }
            checked?;
        }
        let mut hold = Box::pin(self.reserve(session, &mut request, body.bytes.len())).await?;
        // Under `haltgate run`, the hold is in the run's session, but the SDK's must also allow the model.
        if let Some(id) = self
            .caller
            .sdk_session
            .as_ref()
            .filter(|id| **id != hold.session.id)
            && let Err(failure) =
                verdicts::check_model(&hold.session.client, id, &request.model, provider, &self.tags).await
        {
            self.release(&hold).await;
            return Err(failure);
        }
        for &warning in &request.warnings {
            self.warn_once(warning);
        }

        let poll_head = request.is_background.then(|| Box::new(head.clone()));
        let Some(mut response) = Box::pin(self.forward(&mut hold, &request, (head, body))).await? else {
            return Ok(());
        };

        if self.caller.sdk_session.is_some()
            && response.headers().contains_key(HOLD_HEADER)
            && std::env::var_os(PROXY_URL_VARIABLE).is_none()
        {
            self.warn_once(SECOND_PROXY_WARNING);
        }
        let content_type = response
            .headers()
            .get(CONTENT_TYPE)
            .and_then(|value| value.to_str().ok());
        let is_event_stream = request.is_event_stream(content_type);
        let mut filter = self.new_filter(&hold, &request, is_event_stream);
        filter.read_headers(|name| response.headers().get(name)?.to_str().ok());
        self.describe_hold(&hold, &request);
        let mut memory = self.state.response_memory(&hold.session);
        let relayed = loop {
            let relay = Box::pin(relay(
                self.forwarder,
                &mut response,
                is_event_stream,
                &mut filter,
                &mut memory,
                self.reply,
            ));
            match renewing(&hold, self.interrupts.guard(relay)).await {
                Err(failure)
                    if self.must_finish_response(
                        &hold,
                        &failure,
                        is_event_stream && filter.is_generating() && !request.is_background,
                    ) =>
                {
                    if is_event_stream || !self.reply.is_for_sdk {
                        self.cut(&filter, &failure);
                    }
                    self.continue_in_background();
                }
                relayed => break relayed,
            }
        };
        if filter.is_complete() {
            let drain = async move { while let Ok(Some(_)) = response.chunk().await {} };
            tokio::spawn(timeout(DRAIN_TIMEOUT, drain));
        } else {
            drop(response);
        }
        if isolates_objects {
            organization.add_stored_objects(&upstream.name, filter.stored_objects());
        }
        if let Some((head, id)) = poll_head.zip(filter.running_id()) {
            let path = format!("{}/{id}", self.target.path);
            self.conversation.record_response(&filter);
            match relayed {
                Ok(_) => drop(self.reply.finish(self.forwarder.mask_key(filter.release(&[])))),
                Err(failure) => self.cut(&filter, &failure),
            }
            return Box::pin(self.settle_background(&hold, &request, &head, &path)).await;
        }
        if filter.is_holding_call() && self.reply.disconnected.is_cancelled() {
            self.warn_once(HELD_CALL_WARNING);
        }
        let calls = match relayed {
            Ok(calls) => calls,
            // Some servers never send a final event. If nothing is held back, the stream ends as theirs did.
            Err(_)
                if is_event_stream
                    && filter.is_truncated()
                    && self.reply.is_for_sdk
                    && !self.state.config.check_tool_calls =>
            {
                self.settle(&hold, &filter, None).await;
                self.reply.finish(Bytes::new());
                return Ok(());
            }
            Err(failure) => return Err(self.abort(&hold, &filter, failure).await),
        };
        self.conversation.record_response(&filter);
        // The client's next request must see the new balance, so this precedes the last byte.
        self.settle(&hold, &filter, None).await;
        if self.background.is_some() && !self.reply.is_open() {
            return Err(interrupts::disconnected());
        }
        Box::pin(self.deliver(&hold.session, filter, memory, &calls)).await
    }

    /// Reads a request. One that cannot be metered gets the operator's fixed price, if there is one.
    async fn parse(
        &self,
        endpoint: Endpoint,
        head: &Parts,
        body: &RequestBody,
        threads: &Arc<Semaphore>,
    ) -> Result<Request, Failure> {
        let upstream = &self.forwarder.upstream;
        let cloud_headers = head
            .headers
            .iter()
            .filter(|(name, _)| {
                let name = name.as_str();
                (name.starts_with("x-amzn-bedrock-") || name.starts_with("x-vertex-ai-"))
                    && self.forwarder.permits_header(name)
            })
            .map(|(name, value)| {
                (
                    name.to_string(),
                    String::from_utf8_lossy(value.as_bytes()).into_owned(),
                )
            })
            .collect();
        let head = RequestHead {
            endpoint,
            path: self.target.path.clone(),
            cloud_headers,
            query: head.uri.query().unwrap_or_default().to_owned(),
            // Repeated headers become one, which is not a valid type for a form.
            content_type: Vec::from_iter(
                head.headers
                    .get_all(CONTENT_TYPE)
                    .iter()
                    .map(|value| String::from_utf8_lossy(value.as_bytes())),
            )
            .join(", "),
            deployments: Arc::clone(&upstream.models),
            is_signed: self.signature == Signature::Kept,
        };
        let (price, checks_tool_calls) = (self.target.fixed_price, self.state.config.check_tool_calls);
        let parse = move |bytes: Bytes| {
            let metered = (head.endpoint.api != Api::FixedPrice).then(|| Request::parse(&head, &bytes));
            Ok(match (metered, price) {
                (None | Some(Err(InvalidRequest::Unsupported(_))), Some(price)) => {
                    Request::with_fixed_price(&head, &bytes, &head.path, price, checks_tool_calls)
                }
                (metered, _) => metered.unwrap_or(Err(InvalidRequest::Unsupported("its format is unknown"))),
            })
        };
        body.parse(threads, parse).await?.map_err(|error| match error {
            InvalidRequest::Unsupported(reason) => {
                let hint = upstream.fixed_price_hint(&self.target.path);
                let message =
                    format!("This request cannot be metered, because {reason}. Alternatively, {hint}.");
                Failure::new(StatusCode::BAD_REQUEST, "not_metered", message)
            }
            other => Failure::invalid_request(other),
        })
    }

    /// Reports the tool results in a request, and then obtains its hold.
    async fn reserve(
        &mut self,
        session: Arc<Session>,
        request: &mut Request,
        body_bytes: usize,
    ) -> Result<Hold, Failure> {
        let state = self.state;
        self.conversation = Conversation::new(self.caller, state.is_single_run, request);
        if let Some(end_user) = &request.end_user {
            self.tags
                .entry("end_user".to_owned())
                .or_insert_with(|| end_user.to_string());
        }
        let results = std::mem::take(&mut request.tool_results);
        if state.config.check_tool_calls {
            let _pending = state
                .pending_work
                .reserve(session.key.consumer(), results.len().min(RESULTS_MAX))?;
            self.tool_calls(&session).report_results(results).await;
        }
        let mut call = hold::model_call(request);
        self.pricing.describe_call(&mut call, request);
        self.span.record_request(&request.model, &session.id);
        let started = Instant::now();
        let has_waited = AtomicBool::new(false);
        let on_long_wait = || {
            has_waited.store(true, Ordering::Relaxed);
            if state.totals.record_warning(QUEUE_WARNING) {
                tracing::warn!("{QUEUE_WARNING}");
            }
        };
        let holds = Holds {
            queue: &state.queue,
            on_long_wait: &on_long_wait,
            sessions: &state.sessions,
            reporter: &state.reporter,
            halt_watch: &state.halt_watch,
            conversation: &self.conversation,
            tags: &self.tags,
            verdict_permits: &state.verdict_permits,
            verdict_duration: &state.metrics.verdict_duration,
        };
        let result = holds
            .reserve(
                self.caller,
                session,
                (request, call, body_bytes),
                &mut self.interrupts,
            )
            .await;
        self.warnings
            .extend(has_waited.into_inner().then(|| QUEUE_WARNING.to_owned()));
        state
            .metrics
            .hold_duration
            .observe(started.elapsed().as_secs_f64());
        match &result {
            Ok(hold) => {
                if let Some(limit) = hold.grant.output_limit.or(request.max_output_tokens) {
                    self.span.record_limit(limit);
                }
            }
            Err(failure)
                if [StatusCode::PAYMENT_REQUIRED, StatusCode::TOO_MANY_REQUESTS]
                    .contains(&failure.status) =>
            {
                state.totals.record_denial(
                    &request.model,
                    counted_reason(&failure.code, failure.retry_after.is_some()),
                );
                self.is_denied = true;
            }
            Err(_) => {}
        }
        result
    }

    /// Sends a request to the provider, and returns the response if it has a 2xx status. Otherwise
    /// this settles the hold, and returns `None` if it has passed the provider's error on.
    async fn forward(
        &mut self,
        hold: &mut Hold,
        request: &Request,
        (mut head, mut body): (Parts, RequestBody),
    ) -> Result<Option<reqwest::Response>, Failure> {
        let may_lack_results = self.state.config.check_tool_calls && request.continues_stored_conversation;
        let (mut added_results, mut lowered_limits) = (0, 0);
        let threads = Arc::clone(&hold.session.organization.parsers);
        loop {
            let may_add_result = may_lack_results && added_results < ADDED_RESULTS_MAX;
            let may_lower_limit = request.max_output_tokens.is_none()
                && hold.grant.output_limit.is_some()
                && lowered_limits < LOWERED_LIMITS_MAX;
            let may_resend = request.can_edit_body() && (may_add_result || may_lower_limit);
            let copy = may_resend.then(|| (head.clone(), body.clone()));
            let (grant, original) = (hold.grant, request.clone());
            match body
                .parse(&threads, move |bytes| original.upstream_body(bytes, grant))
                .await
            {
                Ok(bytes) => body.bytes = bytes,
                Err(failure) => {
                    self.release(hold).await;
                    return Err(failure);
                }
            }
            let response = Box::pin(self.send(hold, request, (head, body))).await?;
            self.forwarder.copy_head(&response, self.reply);
            self.reply.describe_balance(hold.balance.as_deref());
            if response.status().is_success() {
                return Ok(Some(response));
            }
            let memory = self.state.response_memory(&hold.session);
            let read = self.forwarder.read_unmetered(response, memory);
            let error = renewing(hold, self.interrupts.guard(read)).await;
            let is_invalid =
                [StatusCode::BAD_REQUEST, StatusCode::UNPROCESSABLE_ENTITY].contains(&self.reply.status);
            if let (true, Ok(error), Some(copy)) = (is_invalid && self.background.is_none(), &error, copy) {
                (head, body) = copy;
                if let Some(grant) = request
                    .grant_after_error(grant, error)
                    .filter(|_| may_lower_limit)
                {
                    (hold.grant, lowered_limits) = (grant, lowered_limits + 1);
                    continue;
                }
                let error = error.clone();
                let add = move |bytes: Bytes| Ok(haltgate_model_api::add_missing_tool_result(&bytes, &error));
                if may_add_result && let Ok(Some(bytes)) = body.parse(&threads, add).await {
                    (body.bytes, added_results) = (bytes, added_results + 1);
                    continue;
                }
            }
            if request.may_be_billed(self.reply.status.as_u16(), error.as_deref().unwrap_or_default()) {
                let reason = "it returned an error, and is charged because the provider may bill it";
                let failure = Failure::upstream(&self.forwarder.upstream.name, "upstream_error", reason);
                let filter = self.new_filter(hold, request, request.is_streamed);
                self.describe_hold(hold, request);
                self.settle(hold, &filter, Some(&failure)).await;
            } else {
                self.release(hold).await;
            }
            self.reply.finish(error?);
            return Ok(None);
        }
    }

    /// Sends a request once, and waits for the head of the response. If that fails, it settles the hold.
    async fn send(
        &mut self,
        hold: &Hold,
        request: &Request,
        (head, body): (Parts, RequestBody),
    ) -> Result<reqwest::Response, Failure> {
        let (pending, signature) = (PendingBody::new(body), self.signature.clone());
        let mut sending = Box::pin(self.forwarder.send(head, self.target, &pending, &signature));
        loop {
            match renewing(hold, self.interrupts.guard(&mut sending)).await {
                Ok(response) => return Ok(response),
                Err(failure) if pending.withdraw() => {
                    self.release(hold).await;
                    return Err(failure);
                }
                Err(failure)
                    if self.must_finish_response(
                        hold,
                        &failure,
                        request.is_streamed && !request.is_background,
                    ) =>
                {
                    // An SDK's background task can outlive its session, so it still receives an unstreamed answer.
                    if request.is_streamed || !self.reply.is_for_sdk {
                        self.reply.fail(&failure);
                    }
                    self.continue_in_background();
                }
                Err(failure) => {
                    let filter = self.new_filter(hold, request, request.is_streamed);
                    return Err(self.abort(hold, &filter, failure).await);
                }
            }
        }
    }

    /// Returns whether `failure` is a cancellation after which the proxy reads the rest of the answer.
    fn must_finish_response(&self, hold: &Hold, failure: &Failure, is_unfinished_stream: bool) -> bool {
        let is_billed_anyway =
            !is_unfinished_stream || self.forwarder.upstream.provider.bills_canceled_streams;
        failure.is_cancellation && (is_billed_anyway || hold.grant.is_strict)
    }

    fn continue_in_background(&mut self) {
        self.interrupts.ignore_cancellation();
        self.background = Some(self.state.background_requests.token());
    }

    /// Adds the headers that describe the hold. They also tell an SDK that the request is charged.
    fn describe_hold(&mut self, hold: &Hold, request: &Request) {
        let kind = if hold.grant.is_strict {
            "maximum"
        } else {
            "expected"
        };
        let headers = &mut self.reply.headers;
        if let Some(limit) = hold.grant.output_limit {
            headers.insert("x-haltgate-max-output-tokens", limit.into());
        }
        headers.insert(HOLD_HEADER, HeaderValue::from_static(kind));
        if !self.reply.is_for_sdk {
            return;
        }
        if let Some(limit) = hold.lowered_limit() {
            headers.insert("x-haltgate-lowered-limit", limit.into());
        }
        if hold.has_fallback_price && !request.provider.states_cost() {
            self.warnings.push(self.pricing.sdk_warning(request));
        }
        // Some warnings about earlier calls arose after their headers had been sent.
        if self.state.is_private() {
            self.warnings.extend(self.state.totals.get().warnings);
        }
        if !self.warnings.is_empty()
            && let Ok(value) = HeaderValue::try_from(serde_json::json!(self.warnings).to_string())
        {
            headers.insert("x-haltgate-warnings", value);
        }
    }

    fn new_filter(&self, hold: &Hold, request: &Request, is_event_stream: bool) -> ResponseFilter {
        let check_tool_calls = self.state.config.check_tool_calls;
        ResponseFilter::new(
            request,
            hold.grant.output_limit.unwrap_or(request.longest_output()),
            is_event_stream,
            check_tool_calls,
        )
    }

    /// Obtains the verdicts for the tool calls of a complete response, and sends the rest of it.
    async fn deliver(
        &mut self,
        session: &Session,
        filter: ResponseFilter,
        memory: ResponseMemory,
        calls: &[ToolCall],
    ) -> Result<(), Failure> {
        let (state, tool_calls, mut allowed) = (self.state, self.tool_calls(session), Vec::new());
        let delegation = state.delegation.as_ref().zip(self.headers.as_ref());
        let is_delegated = move |call: &ToolCall| {
            delegation.is_some_and(|(has_hook, headers)| has_hook(headers, &call.name))
        };
        let check = check_tool_calls(
            state,
            &tool_calls,
            calls,
            &is_delegated,
            &mut allowed,
            &mut self.interrupts,
        );
        let verdicts = tokio::select! {
            biased;
            verdicts = check => verdicts,
            never = keep_alive(self.reply, filter.keep_alive()) => never,
        };
        let failure = match verdicts {
            Ok(verdicts) => {
                tool_calls.expect_results(&allowed);
                let rest = filter.release(&verdicts);
                // A tool call must not change after its verdict.
                let rest = if calls.is_empty() {
                    self.forwarder.mask_key(rest)
                } else {
                    rest
                };
                if self.reply.finish(memory.attach(rest)) {
                    return Ok(());
                }
                interrupts::disconnected()
            }
            Err(failure) => {
                self.cut(&filter, &failure);
                failure
            }
        };
        tool_calls.withdraw(allowed).await;
        Err(failure)
    }

    /// Cuts the response to a request that the provider has received, and charges its usage so far.
    async fn abort(&mut self, hold: &Hold, filter: &ResponseFilter, failure: Failure) -> Failure {
        let settled = self.settle(hold, filter, Some(&failure));
        // A client retries after a failure of the upstream, and must then see the new balance. A
        // stop must not wait for the cluster.
        if failure.status == StatusCode::BAD_GATEWAY {
            settled.await;
        }
        self.cut(filter, &failure);
        failure
    }

    fn cut(&mut self, filter: &ResponseFilter, failure: &Failure) {
        self.reply
            .cut(failure, filter.error_event(&failure.code, &failure.message));
    }

    /// Waits for the end of the background response at `path`, and charges its usage. If that fails,
    /// this cancels the response and charges an estimate.
    async fn settle_background(
        &mut self,
        hold: &Hold,
        request: &Request,
        head: &Parts,
        path: &str,
    ) -> Result<(), Failure> {
        self.continue_in_background();
        let (state, forwarder, signature) = (self.state, self.forwarder, self.signature.clone());
        let family = self.target.family;
        let send = |method, path| {
            let (mut head, signature) = (head.clone(), signature.clone());
            head.method = method;
            async move {
                let (target, body) = (Target::free(path, family), PendingBody::default());
                let response = forwarder.send(head, &target, &body, &signature).await?;
                response
                    .error_for_status()
                    .map_err(|error| forwarder.failure(error))
            }
        };
        let poll = async {
            let mut failed_polls = 0;
            loop {
                sleep((hold.age() / 5).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)).await;
                let mut filter = ResponseFilter::new(request, request.longest_output(), false, false);
                let read = async {
                    let mut response = send(Method::GET, path.to_owned()).await?;
                    let mut memory = state.response_memory(&hold.session);
                    relay(
                        forwarder,
                        &mut response,
                        false,
                        &mut filter,
                        &mut memory,
                        self.reply,
                    )
                    .await
                };
                let result = read.await;
                match result {
                    Ok(_) if filter.running_id().is_none() => return Ok(filter),
                    Ok(_) => failed_polls = 0,
                    Err(failure) if failed_polls == FAILED_POLLS_MAX => return Err(failure),
                    Err(_) => failed_polls += 1,
                }
            }
        };
        let polled = renewing(hold, self.interrupts.guard(Box::pin(poll))).await;
        let failure = match polled {
            Ok(filter) => {
                self.settle(hold, &filter, None).await;
                return Ok(());
            }
            Err(failure) => failure,
        };
        let _ = timeout(CANCEL_TIMEOUT, send(Method::POST, format!("{path}/cancel"))).await;
        let filter = self.new_filter(hold, request, false);
        Err(self.abort(hold, &filter, failure).await)
    }

    /// Starts to report the usage. The returned future waits for the report.
    fn settle(
        &mut self,
        hold: &Hold,
        filter: &ResponseFilter,
        failure: Option<&Failure>,
    ) -> impl Future<Output = ()> + use<> {
        let mut usage = filter.usage(hold.age());
        self.pricing
            .complete_usage(&hold.session.organization, filter, &mut usage);
        self.span.record_usage(&usage);
        if usage.is_estimated && usage.output_tokens > 0 {
            self.warn_once(ESTIMATE_WARNING);
        }
        if !usage.is_estimated
            && hold
                .lowered_limit()
                .is_some_and(|limit| usage.output_tokens >= limit * hold.candidates())
        {
            self.state.totals.record_shortened();
            self.warn_once(SHORTENED_WARNING);
        }
        let mut report = hold.used(&usage, failure.is_none());
        report.result_hash = self.conversation.result_hash();
        let (state, upstream) = (Arc::clone(self.state), self.forwarder.upstream.name.clone());
        let (is_local, session) = (self.pricing.is_local, hold.session.id.clone());
        let record = move |settlement: Option<Settlement>| {
            state.queue.wake(&session);
            for warning in settlement.iter().flat_map(|settlement| &settlement.warnings) {
                if warning.starts_with("max_call_usd:") {
                    tracing::warn!(%upstream, "{warning}");
                    state.totals.record_warning(
                        "a model call cost more than max_call_usd, because it exceeded its estimate",
                    );
                }
            }
            let lacks_price = settlement
                .as_ref()
                .is_some_and(|own| pricing::lacks_price(&own.warnings));
            let cost = settlement
                .and_then(|settlement| settlement.charged)
                .unwrap_or_default();
            state.metrics.record_usage(&upstream, &usage, cost);
            state.totals.record_usage(&usage, cost, lacks_price, is_local);
        };
        self.state
            .reporter
            .send_then(&hold.session.settlement_client, report, record)
    }

    fn warn_once(&mut self, warning: &'static str) {
        self.warnings.push(warning.to_owned());
        if self.state.totals.record_warning(warning) {
            tracing::warn!(upstream = self.forwarder.upstream.name, "{warning}");
        }
    }

    /// Releases the hold of a request that the provider has rejected or never received.
    fn release(&self, hold: &Hold) -> impl Future<Output = ()> + use<> {
        self.state
            .reporter
            .send(&hold.session.settlement_client, hold.not_started())
    }

    fn tool_calls<'b>(&self, session: &'b Session) -> ToolCalls<'b>
    where
        'a: 'b,
    {
        ToolCalls {
            delivered: &self.state.delivered_calls,
            reporter: &self.state.reporter,
            session,
            recipient: match &self.caller.sdk_session {
                Some(id) => id,
                None if self.caller.run.is_some() || self.state.is_single_run => &session.id,
                None => "",
            },
            enclosing_sessions: &self.caller.enclosing_sessions,
            subagent: &self.caller.subagent,
            tags: self.tags.clone(),
            conversation: self.conversation.clone(),
        }
    }
}

/// Renews `hold` until `work` completes.
async fn renewing<T>(hold: &Hold, work: impl Future<Output = T>) -> T {
    tokio::select! {
        biased;
        output = work => output,
        never = hold.renew() => never,
    }
}

/// Passes a response to the client as far as the filter permits, and returns its tool calls.
async fn relay(
    forwarder: &Forwarder,
    response: &mut reqwest::Response,
    is_event_stream: bool,
    filter: &mut ResponseFilter,
    memory: &mut ResponseMemory,
    reply: &mut Reply,
) -> Result<Vec<ToolCall>, Failure> {
    let encoding = response.headers().get(CONTENT_ENCODING);
    if encoding.is_some_and(|encoding| encoding != "identity") {
        return Err(forwarder.invalid_response("the response is compressed"));
    }
    // The headers keep the connection's first read buffer allocated.
    *response.headers_mut() = hyper::HeaderMap::new();
    if is_event_stream {
        reply.send(Bytes::new()).await;
    }
    let mut last_write = Instant::now();
    while let Some(chunk) = response.chunk().await.map_err(|error| forwarder.failure(error))? {
        let mut output = filter
            .feed(&chunk)
            .map_err(|error| forwarder.invalid_response(error))?;
        memory.grow_to(filter.buffered_bytes())?;
        if output.is_empty() && is_event_stream && last_write.elapsed() >= KEEP_ALIVE_INTERVAL {
            output = filter.keep_alive();
        }
        if !output.is_empty() {
            let output = memory.reserve_chunk(forwarder.mask_key(output))?;
            if timeout(CLIENT_STALL_MAX, reply.send(output)).await.is_err() {
                let failure = interrupts::disconnected();
                reply.cut(&failure, filter.error_event(&failure.code, &failure.message));
                reply.disconnected.cancel();
            }
            last_write = Instant::now();
        }
        if filter.is_complete() {
            break;
        }
    }
    filter.finish().map_err(|error| forwarder.invalid_response(error))
}

/// Obtains the verdicts for `calls` in order, and adds the allowed ones to `allowed`.
async fn check_tool_calls(
    state: &State,
    tool_calls: &ToolCalls<'_>,
    calls: &[ToolCall],
    is_delegated: &(dyn Fn(&ToolCall) -> bool + Sync),
    allowed: &mut Vec<AllowedCall>,
    interrupts: &mut Interrupts,
) -> Result<Vec<ToolVerdict>, Failure> {
    let mut verdicts = Vec::new();
    // The position of each allowed call in `calls`, and the number of them whose ALLOW may be outdated.
    let (mut positions, mut outdated) = (Vec::new(), 0);
    for call in calls {
        interrupts.check()?;
        // The hook could take over the approval of another call that has the same ID.
        if is_delegated(call)
            && (call.id.is_none() || calls.iter().filter(|other| other.id == call.id).count() == 1)
        {
            tool_calls.ignore_result(call);
            verdicts.push(ToolVerdict::Allow);
            continue;
        }
        let checked = tokio::select! {
            biased;
            checked = tool_calls.check(call, interrupts) => checked?,
            never = tool_calls.renew(allowed) => never,
        };
        state.metrics.record_tool_call(&checked.verdict);
        if checked.is_repeated && state.totals.record_warning(REPEATED_CALL_WARNING) {
            tracing::warn!("{REPEATED_CALL_WARNING}");
        }
        if !checked.was_allowed_at_once {
            outdated = allowed.len();
        }
        match checked.allowed {
            Some(call) => {
                positions.push(verdicts.len());
                allowed.push(call);
            }
            None => state.totals.record_removed_call(&call.name, &checked.reason),
        }
        verdicts.push(checked.verdict);
    }
    for (index, position) in positions.into_iter().enumerate().take(outdated).rev() {
        if let (Some(call), Some(verdict)) = (calls.get(position), verdicts.get_mut(position))
            && let Some(held) = allowed.get(index)
            && let Some(denied) = Box::pin(tool_calls.confirm(call, held)).await?
        {
            state.totals.record_removed_call(&call.name, &denied.reason);
            *verdict = denied.verdict;
            tool_calls.withdraw(vec![allowed.remove(index)]).await;
        }
    }
    // A response that cannot start a tool is delivered even if its own usage or denial has tripped
    // the circuit breaker.
    if !allowed.is_empty() {
        interrupts.check()?;
    }
    Ok(verdicts)
}

async fn keep_alive(reply: &mut Reply, bytes: Bytes) -> ! {
    loop {
        sleep(KEEP_ALIVE_INTERVAL).await;
        reply.send(bytes.clone()).await;
    }
}
