//! Sends requests to the server over HTTP, and relays the messages in its responses.

use std::sync::Arc;
use std::time::Duration;

use haltgate_decision::Digest;
use haltgate_http_client::forwarding;
use haltgate_model_api::Json;
use hyper::header::{self, HeaderValue};
use hyper::{HeaderMap, Method, StatusCode};
use parking_lot::Mutex;
use serde_json::Value;
use sse_core::SseEvent;

use super::client::{self, Position, RESUME_DELAY, is_stream, read_body, status_error};
use super::responder::{self, Responder};
use super::{Listener, headers};
use crate::json_rpc::Id;
use crate::message::{CANCELLED, ClientMessage, ServerMessage};
use crate::reply::{self, Outgoing};
use crate::transport::{ExchangeError, Transport};

const CANCELLATION_TIMEOUT: Duration = Duration::from_secs(5);

/// One HTTP request of the client, with the means to reach the server on its behalf.
#[derive(Clone)]
pub struct Upstream {
    pub listener: Arc<Listener>,
    pub responder: Responder,
    /// The headers for the server.
    pub headers: Arc<Mutex<HeaderMap>>,
    /// Whether the request is from a revision with a handshake, in which closing the connection
    /// does not cancel it.
    pub uses_handshake: bool,
    /// Whether the request is a handshake in which the client declares that it can open a URL.
    pub declares_links: bool,
}

impl Upstream {
    /// Forwards an HTTP request that has no JSON-RPC response, and returns the body for the client.
    pub async fn forward(&self, method: Method, body: String) -> Result<String, ExchangeError> {
        let headers = self.headers.lock().clone();
        // This status remains if the server gives no usable answer.
        self.responder.set_head(StatusCode::BAD_GATEWAY, HeaderMap::new());
        let response = self.send(method, headers, body, true).await?;
        if is_stream(&response) {
            self.read_events(response, None, true, &mut Position::default())
                .await?;
            return Ok(String::new());
        }
        let (status, body) = (response.status(), read_body(response).await?);
        match ServerMessage::parse(&body) {
            _ if status.is_success() || body.is_empty() => Ok(String::new()),
            ServerMessage::Other(text) => Ok(text),
            _ => Err(status_error(status, &body)),
        }
    }

    /// Sends a request. The client gets the status and the headers if `is_relayed`, or if the
    /// server does not know the client's session, because the client must then start a new one.
    async fn send(
        &self,
        method: Method,
        headers: HeaderMap,
        body: String,
        is_relayed: bool,
    ) -> Result<reqwest::Response, ExchangeError> {
        let has_session = headers.contains_key(headers::SESSION_ID);
        let mut request = self
            .listener
            .client
            .request(method, self.listener.url.clone())
            .headers(headers);
        if !body.is_empty() {
            request = request.body(body);
        }
        let response = client::send(request).await?;
        let status = response.status();
        if is_relayed || (has_session && status == StatusCode::NOT_FOUND) {
            let mut headers = forwarding::response_headers(response.headers());
            headers.remove(header::WWW_AUTHENTICATE);
            if let Some(session) = headers.get(headers::SESSION_ID).filter(|_| self.declares_links) {
                self.listener.allow_links(session);
            }
            self.responder.set_head(status, headers);
        }
        Ok(response)
    }

    async fn request(&self, request: Outgoing) -> Result<String, ExchangeError> {
        let (mut headers, is_relayed) = (self.headers.lock().clone(), request.own_method.is_none());
        if let Some(method) = request.own_method {
            headers = headers::for_own_request(headers, method, request.name.as_deref());
        }
        let mut response = self
            .send(Method::POST, headers.clone(), request.text, is_relayed)
            .await?;
        if !is_stream(&response) {
            let (status, body) = (response.status(), read_body(response).await?);
            return match ServerMessage::parse(&body) {
                ServerMessage::Response(id, text) if id == request.id => Ok(text),
                // A server that rejects the HTTP request may not have read its ID.
                ServerMessage::Other(text) if !status.is_success() => Ok(text),
                _ if status.is_success() => Err(ExchangeError::InvalidResponse),
                _ => Err(status_error(status, &body)),
            };
        }
        if let Some(session) = response.headers().get(headers::SESSION_ID) {
            headers.insert(headers::SESSION_ID, session.clone());
        }
        let mut position = Position::default();
        loop {
            if let Some(text) = self
                .read_events(response, Some(&request.id), is_relayed, &mut position)
                .await?
            {
                return Ok(text);
            }
            // Before 2026-07-28, a server may close a stream and expect it to be resumed. The proxy
            // does that itself, because it has to see the outcome.
            if !self.uses_handshake {
                return Err(ExchangeError::InvalidResponse);
            }
            position.prepare_resumption(&mut headers).await?;
            response = self
                .send(Method::GET, headers.clone(), String::new(), false)
                .await?;
            if !is_stream(&response) {
                return Err(ExchangeError::InvalidResponse);
            }
        }
    }

    /// Relays the events of a stream until it ends, or until it has the response to `request`.
    async fn read_events(
        &self,
        mut response: reqwest::Response,
        request: Option<&Id>,
        is_relayed: bool,
        position: &mut Position,
    ) -> Result<Option<String>, ExchangeError> {
        let mut decoder = client::event_decoder();
        let (mut output, mut answer, mut is_damaged) = (String::new(), None, false);
        loop {
            if is_relayed {
                self.responder.stream(std::mem::take(&mut output)).await;
            }
            output.clear();
            if answer.is_some() {
                // Reading to the end lets the connection be used again.
                tokio::spawn(tokio::time::timeout(RESUME_DELAY, read_body(response)));
                return Ok(answer);
            }
            let Ok(Some(mut chunk)) = response.chunk().await else {
                return if is_damaged {
                    Err(ExchangeError::InvalidResponse)
                } else {
                    Ok(None)
                };
            };
            if chunk.starts_with(b":") {
                output.push_str(": keep-alive\n\n");
            }
            while answer.is_none()
                && let Some(event) = decoder.next(&mut chunk)
            {
                let event = match event.map_err(|_| ExchangeError::InvalidResponse)? {
                    SseEvent::Message(event) => event,
                    SseEvent::Retry(milliseconds) => {
                        position.retry = Some(Duration::from_millis(milliseconds.into()));
                        output.push_str(&format!("retry: {milliseconds}\n"));
                        continue;
                    }
                };
                let id_line = event
                    .last_event_id
                    .as_ref()
                    .map(|id| format!("id: {id}\n"))
                    .unwrap_or_default();
                position.last_event_id = event.last_event_id;
                if event.data.trim().is_empty() {
                    output.push_str(&format!("{id_line}data: \n\n"));
                    continue;
                }
                match ServerMessage::parse(event.data.as_bytes()) {
                    ServerMessage::Response(id, text) if Some(&id) == request => {
                        if is_relayed {
                            self.responder.set_last_event_id(id_line);
                        }
                        answer = Some(text);
                    }
                    // A client that has resumed a stream receives its response here.
                    ServerMessage::Response(id, text) if request.is_none() => {
                        output.push_str(&responder::event(
                            &id_line,
                            &self.check_resumed_response(&id, text),
                        ));
                    }
                    ServerMessage::Other(text) => {
                        self.listener.proxy.observe_notification(&text);
                        output.push_str(&responder::event(&id_line, &text));
                    }
                    ServerMessage::Invalid(Some(id)) if Some(&id) == request => {
                        return Err(ExchangeError::InvalidResponse);
                    }
                    ServerMessage::Response(..) | ServerMessage::Invalid(_) => is_damaged = request.is_some(),
                }
            }
        }
    }

    /// Checks a response whose request is unknown, and which may therefore be a list of tools.
    fn check_resumed_response(&self, id: &Id, text: String) -> String {
        let json = Json::parse_levels(text.as_bytes(), 2);
        match json.is_ok_and(|json| !json["result"].has("tools")) {
            true => text,
            false => self.listener.proxy.filter_tool_list(id, text),
        }
    }

    pub fn session(&self) -> Option<HeaderValue> {
        self.headers.lock().get(headers::SESSION_ID).cloned()
    }
}

impl Transport for Upstream {
    async fn exchange(&self, request: Outgoing) -> Result<String, ExchangeError> {
        let mut cancel = CancelOnDrop(self, self.uses_handshake.then(|| request.id.clone()));
        let response = Box::pin(self.request(request)).await;
        cancel.1 = None;
        response
    }

    async fn notify(&self, text: String) {
        self.responder.stream(responder::event("", &text)).await;
    }

    fn handshake_allows_links(&self) -> bool {
        self.session()
            .is_some_and(|session| self.listener.sessions_with_links.lock().contains(&session))
    }

    fn was_rejected(&self) -> bool {
        [StatusCode::BAD_REQUEST, StatusCode::NOT_FOUND].contains(&self.responder.status())
    }

    fn check_arguments(&self, request: &ClientMessage, schema: &Value) -> Option<String> {
        let problem = headers::check_arguments(&self.headers.lock(), &request.params()["arguments"], schema)?;
        self.responder.set_head(StatusCode::BAD_REQUEST, HeaderMap::new());
        Some(problem)
    }

    fn replace_arguments(&self, arguments: &Json<'_>, schema: &Value) {
        if !self.uses_handshake {
            headers::replace_arguments(&mut self.headers.lock(), arguments, schema);
        }
    }

    /// Returns `client#DIGEST`, or `client` without an MCP session. Loop detection counts each MCP
    /// session separately. Approvals ignore the part after `#`, so they survive a reconnection.
    fn subagent(&self) -> String {
        let instance = self
            .session()
            .map(|session| format!("#{}", Digest::sha256(session.as_bytes())));
        format!("client{}", instance.unwrap_or_default())
    }
}

/// Sends `notifications/cancelled` for a request when dropped, unless the ID has been taken out.
struct CancelOnDrop<'a>(&'a Upstream, Option<Id>);

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        let Some(id) = &self.1 else { return };
        let (listener, headers) = (&self.0.listener, self.0.headers.lock().clone());
        let request = listener
            .client
            .post(listener.url.clone())
            .timeout(CANCELLATION_TIMEOUT);
        let request = request.headers(headers::for_own_request(headers, CANCELLED, None));
        listener
            .proxy
            .reports
            .spawn(request.body(reply::cancellation(id)).send());
    }
}
