//! Connects the stdio transport to a server that uses streamable HTTP.
//!
//! The connection has the same input and output as a child process, so the same code checks the
//! messages of both. A stdio client knows nothing about HTTP, so this module sets the headers and
//! manages the server's session.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use haltgate_http_client::trusted_client;
use haltgate_model_api::Json;
use hyper::header::{self, HeaderName, HeaderValue};
use hyper::{HeaderMap, Method, StatusCode};
use parking_lot::Mutex;
use reqwest::{Response, Url};
use sse_core::SseEvent;
use tokio::sync::{Mutex as AsyncMutex, mpsc};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tokio_util::sync::DropGuard;
use tokio_util::task::TaskTracker;

use super::lines::{Line, QUEUE_LENGTH};
use crate::http::client::{self, Position, RESUME_DELAY, is_stream, read_body, status_error};
use crate::http::headers::{self, SESSION_ID, VERSION};
use crate::http::{HttpError, parse_url};
use crate::json_rpc::{self, INTERNAL_ERROR, Id};
use crate::message::{Action, CALL_TOOL, ClientMessage, ServerMessage};
use crate::reply::INITIALIZED;
use crate::state::Proxy;
use crate::transport::ExchangeError;

/// The time limit for delivering a message that gets no response.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before the stream of notifications is opened again after a failure.
const LISTEN_RETRY_DELAY: Duration = Duration::from_secs(30);
/// The location of a server's OAuth metadata (RFC 9728).
const OAUTH_METADATA_PATH: &str = "/.well-known/oauth-protected-resource";

/// The URL of a server, and the headers that every request to it includes.
#[expect(missing_debug_implementations, reason = "the URL can contain secrets")]
pub struct RemoteServer {
    client: reqwest::Client,
    url: Url,
    headers: HeaderMap,
    /// Whether the server has answered a request with HTTP 401.
    was_unauthorized: AtomicBool,
}

impl RemoteServer {
    /// Creates a client for a server, without contacting it.
    ///
    /// # Errors
    /// Fails if the URL or a header is not valid.
    pub fn new(url: &str, configured_headers: &[(String, String)]) -> Result<Self, HttpError> {
        let (url, mut headers) = (parse_url(url)?, HeaderMap::new());
        headers.insert(header::USER_AGENT, HeaderValue::from_static("haltgate"));
        for (name, value) in configured_headers {
            let name = HeaderName::try_from(name.as_str()).map_err(|_| HttpError::InvalidHeader)?;
            let mut value = HeaderValue::try_from(value.trim()).map_err(|_| HttpError::InvalidHeader)?;
            value.set_sensitive(true);
            headers.insert(name, value);
        }
        for (name, value) in [
            (header::ACCEPT, "application/json, text/event-stream"),
            (header::ACCEPT_ENCODING, "identity"),
            (header::CONTENT_TYPE, "application/json"),
        ] {
            headers.insert(name, HeaderValue::from_static(value));
        }
        Ok(Self {
            client: trusted_client(&url, None)?,
            url,
            headers,
            was_unauthorized: AtomicBool::new(false),
        })
    }

    /// Returns the URL and the headers, which together select an account. They can contain secrets.
    pub fn identity(&self) -> Vec<u8> {
        let mut parts = Vec::from_iter(
            self.headers
                .iter()
                .map(|(name, value)| [name.as_str().as_bytes(), value.as_bytes()].join(&b':')),
        );
        parts.sort();
        parts.push(self.url.as_str().as_bytes().to_vec());
        parts.join(&b'\n')
    }

    /// Returns whether the server has rejected a request, or offers OAuth and has no static token.
    /// Some servers list their tools for anyone, and require a sign-in only for calls.
    pub(super) async fn needs_oauth(&self) -> bool {
        if self.was_unauthorized.load(Ordering::Relaxed) {
            return true;
        }
        let is_credential = |name: &HeaderName| {
            ["auth", "key", "token"]
                .iter()
                .any(|word| name.as_str().contains(word))
        };
        !self.headers.keys().any(is_credential)
            && (self.has_oauth_metadata(self.url.path()).await || self.has_oauth_metadata("").await)
    }

    async fn has_oauth_metadata(&self, path: &str) -> bool {
        let mut url = self.url.clone();
        url.set_path(&format!("{OAUTH_METADATA_PATH}{path}"));
        url.set_query(None);
        let Ok(response) = client::send(self.client.get(url).timeout(DELIVERY_TIMEOUT)).await else {
            return false;
        };
        let body = read_body(response).await.unwrap_or_default();
        Json::parse_levels(&body, 1).is_ok_and(|metadata| metadata.has("authorization_servers"))
    }

    /// Returns the server's input and output. Closing the input ends the session and drops `ended`.
    pub(super) fn connect(
        self: &Arc<Self>,
        proxy: Option<Arc<Proxy>>,
        ended: DropGuard,
    ) -> (mpsc::Sender<String>, mpsc::Receiver<Line>) {
        let ((input, messages), (output, lines)) = (mpsc::channel(QUEUE_LENGTH), mpsc::channel(1));
        let connection = Arc::new(Connection {
            server: Arc::clone(self),
            proxy,
            output,
            session: Mutex::default(),
            handshake: AsyncMutex::default(),
        });
        tokio::spawn(async move {
            Box::pin(connection.run(messages)).await;
            drop(ended);
        });
        (input, lines)
    }
}

struct Connection {
    server: Arc<RemoteServer>,
    proxy: Option<Arc<Proxy>>,
    output: mpsc::Sender<Line>,
    /// The headers that the handshake established. They are empty in revision 2026-07-28.
    session: Mutex<HeaderMap>,
    /// The client's `initialize` request, which is sent again when the session expires.
    handshake: AsyncMutex<Option<(Id, String)>>,
}

impl Connection {
    async fn run(self: Arc<Self>, mut messages: mpsc::Receiver<String>) {
        let (mut tasks, deliveries) = (JoinSet::<()>::new(), TaskTracker::new());
        let (mut requests, mut is_listening) = (HashMap::<Id, AbortHandle>::new(), false);
        while let Some(text) = messages.recv().await {
            while tasks.try_join_next().is_some() {}
            requests.retain(|_, task| !task.is_finished());
            let message = match ClientMessage::parse(text.as_bytes()) {
                Ok(message) => message,
                Err(rejection) => {
                    self.emit(rejection.response).await;
                    continue;
                }
            };
            let connection = Arc::clone(&self);
            match &message.action {
                Action::Evaluate(id) | Action::Forward(id) => {
                    let id = id.clone();
                    requests.insert(id.clone(), tasks.spawn(connection.answer(id, message)));
                }
                Action::Cancel(id) => {
                    // In revision 2026-07-28, closing the connection is the cancellation.
                    if let Some(task) = requests.remove(id) {
                        task.abort();
                    }
                    if !self.session.lock().is_empty() {
                        deliveries.spawn(connection.deliver(message));
                    }
                }
                Action::Deliver if !is_listening && message.method() == "notifications/initialized" => {
                    // The server may reject requests that arrive before this notification.
                    connection.deliver(message).await;
                    tasks.spawn(Arc::clone(&self).listen());
                    is_listening = true;
                }
                Action::Deliver => drop(deliveries.spawn(connection.deliver(message))),
            }
        }
        drop(tasks);
        deliveries.close();
        deliveries.wait().await;
        let session = self.session.lock().clone();
        if session.contains_key(SESSION_ID) {
            let _ = timeout(DELIVERY_TIMEOUT, self.send(Method::DELETE, session, "")).await;
        }
    }

    /// Sends a notification or a response.
    async fn deliver(self: Arc<Self>, message: ClientMessage) {
        let sent = self.send(Method::POST, self.headers(&message), &message.text);
        let _ = timeout(DELIVERY_TIMEOUT, sent).await;
    }

    /// Sends a request, and writes its response or an error to the output.
    async fn answer(self: Arc<Self>, id: Id, request: ClientMessage) {
        let response = Box::pin(self.exchange(&id, &request)).await;
        let response =
            response.unwrap_or_else(|error| json_rpc::error(Some(&id), INTERNAL_ERROR, &error.to_string()));
        self.emit(response).await;
    }

    async fn exchange(&self, id: &Id, request: &ClientMessage) -> Result<String, ExchangeError> {
        if request.method() == "initialize" {
            let (response, session) = self.initialize(id, &request.text).await?;
            *self.handshake.lock().await = Some((id.clone(), request.text.clone()));
            *self.session.lock() = session;
            return Ok(response);
        }
        let mut headers = self.headers(request);
        let mut response = self.send(Method::POST, headers.clone(), &request.text).await?;
        // This status means that the session has expired, and that the request did not run.
        if response.status() == StatusCode::NOT_FOUND && headers.contains_key(SESSION_ID) {
            self.renew_session(&headers).await?;
            headers = self.headers(request);
            response = self.send(Method::POST, headers.clone(), &request.text).await?;
        }
        self.read_response(id, headers, response).await
    }

    /// Returns the response to an `initialize` request, and the headers of the new session.
    async fn initialize(&self, id: &Id, request: &str) -> Result<(String, HeaderMap), ExchangeError> {
        let response = self.send(Method::POST, HeaderMap::new(), request).await?;
        let mut session = HeaderMap::new();
        if let Some(value) = response.headers().get(SESSION_ID) {
            session.insert(SESSION_ID, value.clone());
        }
        let text = self.read_response(id, session.clone(), response).await?;
        let version = Json::parse_levels(text.as_bytes(), 2).unwrap_or_default()["result"]["protocolVersion"]
            .as_string();
        if let Some(value) = version.and_then(|version| HeaderValue::try_from(version).ok()) {
            session.insert(VERSION, value);
        }
        Ok((text, session))
    }

    /// Repeats the handshake, unless another request has already replaced the expired session.
    async fn renew_session(&self, expired: &HeaderMap) -> Result<(), ExchangeError> {
        let handshake = self.handshake.lock().await;
        let is_expired = self.session.lock().get(SESSION_ID) == expired.get(SESSION_ID);
        if is_expired && let Some((id, request)) = &*handshake {
            let (_, session) = self.initialize(id, request).await?;
            if session.is_empty() {
                return Err(ExchangeError::InvalidResponse);
            }
            self.send(Method::POST, session.clone(), INITIALIZED).await?;
            *self.session.lock() = session;
        }
        Ok(())
    }

    async fn read_response(
        &self,
        id: &Id,
        mut headers: HeaderMap,
        mut response: Response,
    ) -> Result<String, ExchangeError> {
        let mut position = Position::default();
        while is_stream(&response) {
            if let Some(text) = self.read_events(response, Some(id), &mut position).await? {
                return Ok(text);
            }
            position.prepare_resumption(&mut headers).await?;
            response = self.send(Method::GET, headers.clone(), "").await?;
        }
        let (status, body) = (response.status(), read_body(response).await?);
        match ServerMessage::parse(&body) {
            ServerMessage::Response(answered, text) if answered == *id => Ok(text),
            _ if status.is_success() => Err(ExchangeError::InvalidResponse),
            // An error page can repeat a secret from the URL or the headers.
            _ => Err(status_error(status, b"the request failed.")),
        }
    }

    /// Relays the messages that belong to no request, if the server offers a stream for them.
    async fn listen(self: Arc<Self>) {
        loop {
            let session = self.session.lock().clone();
            let delay = match self.send(Method::GET, session, "").await {
                Ok(response) if response.status() == StatusCode::METHOD_NOT_ALLOWED => return,
                Ok(response) if is_stream(&response) => {
                    let _ = self.read_events(response, None, &mut Position::default()).await;
                    RESUME_DELAY
                }
                _ => LISTEN_RETRY_DELAY,
            };
            sleep(delay).await;
        }
    }

    /// Relays the events of a stream until it ends, or until it has the response to `request`.
    async fn read_events(
        &self,
        mut response: Response,
        request: Option<&Id>,
        position: &mut Position,
    ) -> Result<Option<String>, ExchangeError> {
        let mut decoder = client::event_decoder();
        while let Ok(Some(mut chunk)) = response.chunk().await {
            while let Some(event) = decoder.next(&mut chunk) {
                let event = match event.map_err(|_| ExchangeError::InvalidResponse)? {
                    SseEvent::Message(event) => event,
                    SseEvent::Retry(milliseconds) => {
                        position.retry = Some(Duration::from_millis(milliseconds.into()));
                        continue;
                    }
                };
                position.last_event_id = event.last_event_id;
                match ServerMessage::parse(event.data.as_bytes()) {
                    ServerMessage::Response(id, text) if Some(&id) == request => return Ok(Some(text)),
                    ServerMessage::Invalid(Some(id)) if Some(&id) == request => {
                        return Err(ExchangeError::InvalidResponse);
                    }
                    ServerMessage::Other(text) => self.emit(text).await,
                    ServerMessage::Response(..) | ServerMessage::Invalid(_) => {}
                }
            }
        }
        Ok(None)
    }

    /// Returns the headers that MCP requires for a message.
    fn headers(&self, message: &ClientMessage) -> HeaderMap {
        if message.revision().is_none() {
            return self.session.lock().clone();
        }
        let mut headers = headers::routing(message);
        if message.method() == CALL_TOOL
            && let Some(proxy) = &self.proxy
            && let Some((_, definition)) = proxy.tools.lock().get(&message.target())
            && let Some(schema) = definition.get("inputSchema")
        {
            headers::replace_arguments(&mut headers, &message.params()["arguments"], schema);
        }
        headers
    }

    async fn send(&self, method: Method, headers: HeaderMap, body: &str) -> Result<Response, ExchangeError> {
        let server = &self.server;
        let request = server.client.request(method, server.url.clone());
        let mut request = request.headers(server.headers.clone()).headers(headers);
        if !body.is_empty() {
            request = request.body(body.to_owned());
        }
        let response = Box::pin(client::send(request)).await;
        if matches!(response, Err(ExchangeError::Unauthorized)) {
            server.was_unauthorized.store(true, Ordering::Relaxed);
        }
        response
    }

    async fn emit(&self, text: String) {
        let _ = self.output.send(Ok(text.into_bytes())).await;
    }
}
