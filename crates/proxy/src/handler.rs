//! Handles one request: authenticates it, and passes it on if it is free or can be metered.

use std::sync::Arc;
use std::time::Duration;

use haltgate_client::Client;
use haltgate_decision::Digest;
use haltgate_protocol::agent::proxy::is_jwt;
use haltgate_protocol::attribution::{TAGS_HEADER, parse_tags_header};
use haltgate_protocol::proto::shackle::v1 as sp;
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, StatusCode};
use reqwest::Url;
use tokio::time::Instant;

use crate::capacity::{Consumer, ResponseMemory};
use crate::cluster::conversation::Conversation;
use crate::cluster::interrupts::{self, Interrupts};
use crate::cluster::pricing::Pricing;
use crate::failure::{Failure, OVERLOADED, counted_reason};
use crate::http::compression::Compression;
use crate::http::forwarder::{Forwarder, PendingBody};
use crate::http::inbound::{self, Caller, RequestBody};
use crate::http::reply::Reply;
use crate::http::sdk_header::SdkHeader;
use crate::http::target::{self, Target};
use crate::http::workload_token;
use crate::model_call::ModelCall;
use crate::relay::Relay;
use crate::sdk_upstreams::{has_same_origin, passes_through_run};
use crate::state::State;
use crate::telemetry::metrics::Labels;
use crate::token_exchange;

/// The header with the URL of a private proxy, for a client whose base URL other users can see.
pub const PROXY_URL_HEADER: &str = "x-haltgate-proxy-url";
/// How long `/readyz` waits for a node. It covers a new connection to another region.
const READY_TIMEOUT: Duration = Duration::from_millis(2_500);
const OTHER_CREDENTIAL_WARNING: &str = "the limits of the program's own session do not apply to its model \
    calls, because `haltgate run` uses another cluster or credential; give both the same HALTGATE_URL and key";

/// Responds to a request. `intercepted` is the host that it was sent to, unless that is the proxy.
pub async fn handle(
    state: Arc<State>,
    intercepted: Option<&Arc<Forwarder>>,
    request: Request<Incoming>,
    mut reply: Reply,
) {
    let (head, body) = request.into_parts();
    if !state.is_private() && serve_probe(&state, &head, &mut reply).await {
        return;
    }
    if !state.is_private() && token_exchange::matches(&state.config.upstreams, &head) {
        return Box::pin(token_exchange::serve(&state, &head, body, &mut reply)).await;
    }
    let (started, mut labels, mut body) = (Instant::now(), Labels::default(), Some(body));
    state.metrics.open_requests.inc();
    let result = forward(&state, intercepted, head, &mut body, &mut reply, &mut labels).await;
    state.metrics.open_requests.dec();
    if let Err(failure) = &result {
        let (status, code) = (failure.status.as_u16(), &failure.code);
        tracing::info!(
            upstream = labels.upstream,
            status,
            code,
            "the request was refused or cut"
        );
        if code == OVERLOADED {
            state.client.record_unanswered_call();
        }
        reply.fail(failure);
    }
    let outcome = result.as_ref().map(|()| reply.status);
    state.metrics.record_request(&labels, outcome, started.elapsed());
    if let Some(body) = body {
        tokio::spawn(inbound::discard_body(body));
    }
}

/// Serves the health checks and the metrics. Returns false if the request is for something else.
pub async fn serve_probe(state: &State, head: &Parts, reply: &mut Reply) -> bool {
    if ![Method::GET, Method::HEAD].contains(&head.method) {
        return false;
    }
    let text = match head.uri.path() {
        "/livez" => "ok\n".to_owned(),
        "/readyz" if Box::pin(state.client.clone().timeout(READY_TIMEOUT).is_reachable()).await => {
            "ok\n".to_owned()
        }
        "/readyz" => {
            reply.status = StatusCode::SERVICE_UNAVAILABLE;
            "no node of the cluster responds\n".to_owned()
        }
        "/metrics" => state.metrics.render(),
        _ => return false,
    };
    let content_type = HeaderValue::from_static("text/plain; version=0.0.4");
    reply.headers.insert(CONTENT_TYPE, content_type);
    reply.finish(text.into());
    true
}

/// Forwards a request. If it fails before it has read the body, it leaves the rest in `incoming`.
async fn forward(
    state: &Arc<State>,
    intercepted: Option<&Arc<Forwarder>>,
    mut head: Parts,
    incoming: &mut Option<Incoming>,
    reply: &mut Reply,
    labels: &mut Labels,
) -> Result<(), Failure> {
    let sdk = read_sdk_header(state, &mut head)?;
    reply.is_for_sdk = sdk.as_ref().is_some_and(|sdk| sdk.reads_response);
    let routed = match intercepted {
        Some(forwarder) => {
            reply.family = forwarder.upstream.family;
            Target::intercepted(&forwarder.upstream, &head)
                .map(|target| (Arc::clone(forwarder), target, None))
        }
        None => route(state, &head, sdk.as_ref(), reply).await,
    };
    let (forwarder, target, path_key) = routed.inspect_err(|failure| {
        // With other methods, clients only probe what the server supports.
        if head.method == Method::POST && failure.status == StatusCode::NOT_FOUND {
            let content_type = head.headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
            state.totals.record_failure(
                match content_type.is_some_and(|own| own.starts_with(b"application/grpc")) {
                    true => "gRPC cannot be metered; select the client's REST transport",
                    false => &failure.code,
                },
            );
        }
    })?;
    reply.family = target.family;
    state.totals.record_request();
    let forwarder = &*forwarder;
    let mut caller = match &sdk {
        Some(sdk) => Caller::from_sdk(sdk, &head)?,
        None => Caller::read(path_key, &head, forwarder.upstream.is_managed())?,
    };
    if state.is_single_run {
        Box::pin(join_run(state, &mut caller)).await?;
        // Neither the run's secret nor its tags are meant for the provider.
        head.headers.remove(PROXY_URL_HEADER);
        if state.relay.is_none() && sdk.as_ref().is_some_and(|sdk| !passes_through_run(sdk)) {
            head.headers.remove(TAGS_HEADER);
        }
    }
    if let Some((relay, session_key)) = &state.relay
        && let Some(path) = relay.central_path(&forwarder.base_url, &target.path)
    {
        for (name, value) in [
            ("x-haltgate-session", session_key),
            ("x-haltgate-subagent", &caller.subagent),
        ] {
            let value = HeaderValue::from_str(value).map_err(Failure::invalid_request)?;
            head.headers.insert(name, value);
        }
        let request = (head, incoming.take().ok_or_else(Failure::internal)?);
        let model_host = forwarder
            .base_url
            .host_str()
            .filter(|_| target.endpoint.is_some());
        return Box::pin(forward_to_central_proxy(
            state, relay, &path, model_host, request, reply,
        ))
        .await;
    }
    if let Some(claims) = caller.claims.as_ref().filter(|_| !state.is_single_run) {
        claims.time_left(state.config.has_certificate)?;
    }
    if !forwarder.forwards_api_key {
        workload_token::remove_from(&mut head, caller.claims.as_ref())?;
    }
    let compression = Compression::from_headers(&head.headers)?;
    labels.upstream.clone_from(&forwarder.upstream.name);
    labels.api = target
        .endpoint
        .as_ref()
        .map_or("free", |endpoint| endpoint.api.name());
    let mut interrupts = Interrupts {
        disconnected: reply.disconnected.clone(),
        shutdown_deadline: state.shutdown_deadline.child_token(),
        stops: [None, None],
    };
    let pending = state
        .pending_work
        .reserve(state.sessions.key(&caller)?.consumer_at(caller.address), 1)?;
    // The session comes first, so that a caller without a valid key cannot use up the memory.
    let mut session = interrupts
        .guard(Box::pin(state.sessions.get(&caller, None)))
        .await?;
    // The key's organization may not have been known before.
    drop(pending);
    let consumer = Consumer {
        upstream: Some(Digest::sha256(forwarder.base_url.as_str().as_bytes())),
        ..session.key.consumer()
    };
    let _pending = state.pending_work.reserve(consumer, 1)?;
    let (upstream, organization) = (&forwarder.upstream, Arc::clone(&session.organization));
    if !upstream.serves(&organization.id) {
        let message = format!(
            "The organization {} may not use the upstream `{}`. Ask the operator of this Haltgate proxy for access.",
            organization.id, upstream.name
        );
        return Err(Failure::new(
            StatusCode::FORBIDDEN,
            "upstream_not_allowed",
            message,
        ));
    }
    let unread = incoming.as_mut().ok_or_else(Failure::internal)?;
    // The halt check can wait for the verdict, unless parsing the request could delay other callers.
    let is_expensive = compression.is_some() || !inbound::is_small(unread);
    if target.endpoint.is_none() || (is_expensive && !state.is_private()) {
        // A disconnect does not cancel this, because a node closes a connection with many resets.
        let mut checked = Box::pin(check_not_halted(&session.client, &session.id)).await;
        if checked.as_ref().is_err_and(Failure::needs_registration) {
            session = Box::pin(state.sessions.get(&caller, Some(&session))).await?;
            checked = Box::pin(check_not_halted(&session.client, &session.id)).await;
        }
        if let (Some(_), Err(failure)) = (&target.endpoint, &checked) {
            if failure.is_outage() {
                state.client.record_unanswered_call();
            }
            state.totals.record_failure(&failure.code);
        }
        checked?;
    }
    let memory = state.body_memory.reserve(consumer, 0)?;
    let read = inbound::read_body(
        unread,
        compression,
        &organization.parsers,
        state.config.max_request_bytes,
        memory,
    );
    let body = interrupts.guard(read).await?;
    *incoming = None;
    let Some(endpoint) = &target.endpoint else {
        if target.counts_tokens && state.config.isolates_objects(upstream) {
            let objects = body
                .parse(&organization.parsers, |bytes| {
                    haltgate_model_api::referenced_objects(&bytes)
                })
                .await?;
            organization.check_stored_objects(&upstream.name, &objects)?;
        }
        let memory = state.response_memory(&session);
        let work = forward_free(forwarder, (head, body), &target, memory, reply);
        return interrupts.guard(Box::pin(work)).await;
    };
    let call = ModelCall {
        span: state.spans.start(endpoint.api, forwarder, &head.headers),
        state,
        forwarder,
        target: &target,
        signature: forwarder.credential.signature(&head.headers).await,
        caller: &caller,
        tags: caller.tags.clone(),
        headers: state.delegation.as_ref().map(|_| head.headers.clone()),
        reply,
        interrupts,
        is_denied: false,
        conversation: Conversation::default(),
        pricing: Pricing::default(),
        background: None,
        warnings: Vec::new(),
    };
    state
        .totals
        .record_metered_host(forwarder.base_url.host_str().unwrap_or_default());
    let result = Box::pin(call.run(endpoint.clone(), session, (head, body))).await;
    match &result {
        Ok(()) => state.totals.record_served(),
        Err(failure) if failure.status == StatusCode::PAYMENT_REQUIRED => state.totals.record_refusal(),
        Err(_) => {}
    }
    result
}

/// Takes an SDK's header from a request, and adapts the request to `haltgate run`.
fn read_sdk_header(state: &State, head: &mut Parts) -> Result<Option<SdkHeader>, Failure> {
    let Some(mut sdk) = SdkHeader::take(&mut head.headers)? else {
        return Ok(None);
    };
    // A run's proxy is the client's HTTP proxy, and must not send the request to itself.
    sdk.http_proxy
        .take_if(|url| has_same_origin(url, &format!("http://{}", state.config.listen)));
    // The run's session does not have the tags of the SDK's session.
    if !sdk.tags.is_empty() && (state.is_single_run || passes_through_run(&sdk)) {
        let mut tags =
            parse_tags_header(head.headers.get_all(TAGS_HEADER)).map_err(Failure::invalid_request)?;
        tags.extend(sdk.tags.clone());
        let pairs = Vec::from_iter(tags.iter().map(|(name, value)| format!("{name}={value}")));
        let value = HeaderValue::try_from(pairs.join(",")).map_err(Failure::invalid_request)?;
        head.headers.insert(TAGS_HEADER, value);
    }
    Ok(Some(sdk))
}

/// Moves a caller into the session of the single run. The budget of an SDK's session still applies.
async fn join_run(state: &State, caller: &mut Caller) -> Result<(), Failure> {
    caller.handles_approvals = false;
    let Some(id) = &caller.sdk_session else {
        if caller.subagent.is_empty() {
            caller.subagent = caller.run.clone().unwrap_or_default();
        }
        return Ok(());
    };
    let can_use_sdk_session = match check_not_halted(&state.client, id).await {
        Err(failure) if failure.needs_registration() => false,
        checked => checked.map(|()| true)?,
    };
    if can_use_sdk_session && state.relay.is_none() {
        caller.enclosing_sessions.insert(0, id.clone());
    } else {
        state.totals.record_warning(OTHER_CREDENTIAL_WARNING);
        (caller.sdk_session, caller.enclosing_sessions) = (None, Vec::new());
    }
    Ok(())
}

/// Relays a request of a single run, and adds its outcome to the totals. `model_host` is the host
/// that the request was meant for, unless the request is free.
async fn forward_to_central_proxy(
    state: &State,
    relay: &Relay,
    path: &str,
    model_host: Option<&str>,
    (head, body): (Parts, Incoming),
    reply: &mut Reply,
) -> Result<(), Failure> {
    let disconnected = reply.disconnected.clone();
    let result = tokio::select! {
        biased;
        result = relay.forward(path, &head, body, reply) => result,
        // Many clients disconnect after the final event. The central proxy charges the call anyway.
        () = disconnected.cancelled() => Ok(None),
        () = state.shutdown_deadline.cancelled() => Err(interrupts::disconnected()),
    };
    let (totals, Some(host)) = (&state.totals, model_host) else {
        return result.map(drop);
    };
    totals.record_relayed();
    match (&result, reply.status) {
        (Ok(Some(code)), StatusCode::PAYMENT_REQUIRED) => {
            totals.record_denial(host, code);
            totals.record_refusal();
        }
        (Ok(Some(code)), StatusCode::TOO_MANY_REQUESTS) => {
            totals.record_denial(host, counted_reason(code, true))
        }
        (Ok(Some(code)) | Err(Failure { code, .. }), _) => totals.record_failure(code),
        (Ok(None), _) => totals.record_served(),
    }
    result.map(drop)
}

/// Reads the upstream, the target and the key in a request's path, and selects the error format of
/// `reply`.
async fn route<'h>(
    state: &State,
    head: &'h Parts,
    sdk: Option<&SdkHeader>,
    reply: &mut Reply,
) -> Result<(Arc<Forwarder>, Target, Option<&'h str>), Failure> {
    let (prefix, rest) = target::split_segment(head.uri.path());
    let path_key = Some(prefix).filter(|prefix| prefix.starts_with("hg_") || is_jwt(prefix));
    let has_prefix = state.is_private() || path_key.is_some();
    let path = if has_prefix { rest } else { head.uri.path() };
    reply.family = target::client_family(&state.config.upstreams, path, &head.headers);
    let proxy_url = head.headers.get(PROXY_URL_HEADER).filter(|_| prefix == "-");
    let presented = proxy_url.and_then(|url| url.to_str().ok()?.rsplit('/').next());
    if state
        .path_secret
        .is_some_and(|secret| secret != Digest::sha256(presented.unwrap_or(prefix).as_bytes()))
    {
        let message =
            "This Haltgate proxy serves only one run. Use the base URL that `haltgate run` has set.";
        return Err(Failure::new(StatusCode::UNAUTHORIZED, "invalid_api_key", message));
    }
    let (forwarder, rest) = if let Some(sdk) = sdk
        && let Some(origin) = &sdk.upstream
    {
        let origin = Url::parse(origin).map_err(|_| Failure::invalid_request("its upstream is not a URL"))?;
        if state.is_private() {
            let (forwarder, target) = Box::pin(state.sdk_upstreams.route(sdk, (&origin, path), head)).await?;
            return Ok((forwarder, target, None));
        }
        let session = Box::pin(state.sessions.get(&Caller::from_sdk(sdk, head)?, None)).await?;
        configured_upstream(state, &session.organization.id, &origin, path)?
    } else {
        let (index, rest) = target::select_upstream(&state.config.upstreams, path, reply.family)?;
        (state.forwarders.get(index).ok_or_else(Failure::internal)?, rest)
    };
    let isolates_objects = state.config.isolates_objects(&forwarder.upstream);
    let target = Target::find(
        (&forwarder.upstream, &forwarder.base_url),
        rest,
        head,
        isolates_objects,
    )?;
    Ok((Arc::clone(forwarder), target, path_key))
}

/// Returns the organization's upstream whose base URL matches the most of a URL, and the rest of the path.
fn configured_upstream<'a>(
    state: &'a State,
    organization: &str,
    origin: &Url,
    path: &'a str,
) -> Result<(&'a Arc<Forwarder>, &'a str), Failure> {
    let matches = state.forwarders.iter().filter_map(|forwarder| {
        let rest = path.strip_prefix(forwarder.base_url.path().trim_end_matches('/'))?;
        let is_match = forwarder.base_url.origin() == origin.origin() && rest.starts_with('/');
        (is_match && forwarder.upstream.serves(organization)).then_some((forwarder, rest))
    });
    matches.min_by_key(|(_, rest)| rest.len()).ok_or_else(|| {
        let message = format!(
            "The Haltgate proxy has no upstream for {}{path}. Ask its operator to add one, or unset HALTGATE_PROXY_URL.",
            origin.origin().ascii_serialization()
        );
        Failure::new(StatusCode::FORBIDDEN, "upstream_not_allowed", message)
    })
}

/// Fails if the session is halted. This also checks the key again, because the session may come from
/// the cache.
async fn check_not_halted(client: &Client, session_id: &str) -> Result<(), Failure> {
    let heartbeat = sp::Heartbeat {
        session_id: session_id.to_owned(),
        ..sp::Heartbeat::default()
    };
    let status = client.heartbeat(&heartbeat).await?;
    if status.halted {
        return Err(Failure::stopped("run_halted", &status.halt_reason));
    }
    Ok(())
}

/// Forwards a request that the provider does not bill, such as one that counts tokens.
async fn forward_free(
    forwarder: &Forwarder,
    (head, body): (Parts, RequestBody),
    target: &Target,
    memory: ResponseMemory,
    reply: &mut Reply,
) -> Result<(), Failure> {
    let signature = forwarder.credential.signature(&head.headers).await;
    let mut response = forwarder
        .send(head, target, &PendingBody::new(body), &signature)
        .await?;
    forwarder.copy_head(&response, reply);
    // The proxy's key can be masked only in a whole body, for which a file can be too large.
    let is_download = target.path.ends_with("/content") || target.path.ends_with(":download");
    if (forwarder.upstream.is_managed() && !is_download) || !response.status().is_success() {
        reply.finish(forwarder.read_unmetered(response, memory).await?);
        return Ok(());
    }
    while let Some(chunk) = response.chunk().await.map_err(|error| forwarder.failure(error))? {
        reply.send(memory.reserve_chunk(chunk)?).await;
    }
    reply.finish(bytes::Bytes::new());
    Ok(())
}
