//! The streamable HTTP transport, in which the proxy forwards to a server at a URL.
//!
//! Each HTTP request from the client is handled by its own task, and is forwarded separately. The
//! server's session IDs, statuses and event IDs reach the client unchanged.

mod client;
mod headers;
mod responder;
mod upstream;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use haltgate_http_client::{BuildError, is_loopback, trusted_client};
use haltgate_protocol::attribution::{TAGS_HEADER, parse_tags_header};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::HeaderValue;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use reqwest::Url;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use self::responder::Responder;
use self::upstream::Upstream;
use crate::call::Call;
use crate::id_scanner::IdScanner;
use crate::json_rpc::{self, INTERNAL_ERROR, INVALID_REQUEST, Id};
use crate::message::{Action, ClientMessage, LIST_TOOLS, MESSAGE_BYTES_MAX, REQUESTS_MAX, Rejection};
use crate::reply::{self, HEADER_MISMATCH, Outgoing};
use crate::state::Proxy;
use crate::transport::Transport as _;

const CONNECTIONS_MAX: usize = 2 * REQUESTS_MAX;
/// The number of sessions for which the proxy remembers that the client supports URL elicitation.
/// Older sessions get a text message instead of an approval link.
const SESSIONS_MAX: usize = 1_024;
/// How long a client has to send the head of a request, and again its body.
const READ_TIMEOUT: Duration = Duration::from_secs(120);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The reason why the proxy cannot start.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The server's URL is not valid.
    #[error("the upstream URL must start with http:// or https://")]
    InvalidUrl,
    /// The server's token is not valid.
    #[error("the upstream token must be one line of text")]
    InvalidToken,
    /// The client for the server cannot be created.
    #[error(transparent)]
    Client(#[from] BuildError),
    /// The address is not available.
    #[error("cannot listen on {0}: {1}")]
    Listen(SocketAddr, std::io::Error),
}

/// A proxy that is listening for clients.
#[derive(Debug)]
pub struct HttpProxy {
    socket: TcpListener,
    listener: Arc<Listener>,
}

/// The state that all connections share.
#[derive(Debug)]
struct Listener {
    proxy: Arc<Proxy>,
    address: SocketAddr,
    client: reqwest::Client,
    url: Url,
    authorization: Option<HeaderValue>,
    requests: Mutex<Vec<Arc<InFlight>>>,
    sessions_with_links: Mutex<VecDeque<HeaderValue>>,
}

#[derive(Debug)]
struct InFlight {
    session: Option<HeaderValue>,
    id: Id,
    canceled: CancellationToken,
}

impl HttpProxy {
    /// Listens on `address` for requests to the server at `url`, which receives `token` as a bearer
    /// token.
    ///
    /// # Errors
    /// Fails if the URL or the token is not valid, or if the address is not available.
    pub async fn bind(
        proxy: Arc<Proxy>,
        address: SocketAddr,
        url: &str,
        token: Option<&str>,
    ) -> Result<Self, HttpError> {
        let url = parse_url(url)?;
        let mut authorization = None;
        if let Some(token) = token.map(str::trim) {
            let value = HeaderValue::try_from(format!("Bearer {token}"))
                .ok()
                .filter(|_| !token.is_empty());
            let mut value = value.ok_or(HttpError::InvalidToken)?;
            value.set_sensitive(true);
            authorization = Some(value);
            if url.scheme() == "http" && !is_loopback(&url) {
                proxy.warn("the upstream token is sent unencrypted; use an https:// URL");
            }
        }
        let failed = |error| HttpError::Listen(address, error);
        let socket = TcpListener::bind(address).await.map_err(failed)?;
        if !address.ip().is_loopback() {
            proxy.warn("the listener has no authentication, so anyone who can reach it can use the server");
        }
        let listener = Arc::new(Listener {
            proxy,
            address: socket.local_addr().map_err(failed)?,
            client: trusted_client(&url, None)?,
            url,
            authorization,
            requests: Mutex::default(),
            sessions_with_links: Mutex::default(),
        });
        Ok(Self { socket, listener })
    }

    /// Returns the URL for clients, such as `http://127.0.0.1:7080/mcp`.
    pub fn url(&self) -> String {
        format!("http://{}/mcp", self.listener.address)
    }

    /// Serves clients until `shutdown` completes, and then cancels the calls in flight.
    pub async fn serve(self, shutdown: impl Future<Output = ()>) {
        let (mut shutdown, mut connections) = (pin!(shutdown), JoinSet::new());
        loop {
            tokio::select! {
                () = &mut shutdown => break,
                Some(_) = connections.join_next() => {}
                accepted = self.socket.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                    Ok((stream, _)) => drop(connections.spawn(serve_connection(Arc::clone(&self.listener), stream))),
                    Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
                },
            }
        }
        connections.shutdown().await;
        self.listener.proxy.flush_reports().await;
    }
}

fn parse_url(text: &str) -> Result<Url, HttpError> {
    let url = Url::parse(text).ok();
    url.filter(|url| ["http", "https"].contains(&url.scheme()))
        .ok_or(HttpError::InvalidUrl)
}

async fn serve_connection(listener: Arc<Listener>, stream: TcpStream) {
    let _ = stream.set_nodelay(true);
    let service = service_fn(move |request| {
        let ((responder, response), listener) = (Responder::new(), Arc::clone(&listener));
        // A shutdown waits for this task, which reports its call as canceled when it is dropped.
        listener.proxy.reports.clone().spawn(async move {
            tokio::select! {
                biased;
                () = responder.closed.cancelled() => {}
                () = Box::pin(listener.handle(request, &responder)) => {}
            }
        });
        response
    });
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(READ_TIMEOUT);
    // A client that disconnects or sends malformed HTTP is not an error of the proxy.
    let _ = builder.serve_connection(TokioIo::new(stream), service).await;
}

impl Listener {
    async fn handle(self: &Arc<Self>, request: Request<Incoming>, responder: &Responder) {
        let (head, body) = request.into_parts();
        let reject =
            |status, message: &str| responder.reject(status, json_rpc::error(None, INVALID_REQUEST, message));
        if headers::is_foreign(&head.headers, self.address.ip().is_loopback()) {
            return reject(
                StatusCode::FORBIDDEN,
                "Haltgate accepts no requests from another origin or host.",
            )
            .await;
        }
        if head.method == Method::GET && head.uri.path() == "/metrics" {
            return responder.send_metrics(self.proxy.metrics.render()).await;
        }
        if !["/", "/mcp", "/mcp/", self.url.path()].contains(&head.uri.path()) {
            return reject(StatusCode::NOT_FOUND, "The MCP endpoint is /mcp.").await;
        }
        let mut upstream = Upstream {
            listener: Arc::clone(self),
            responder: responder.clone(),
            headers: Arc::new(Mutex::new(headers::for_server(
                &head.headers,
                self.authorization.as_ref(),
            ))),
            uses_handshake: true,
            declares_links: false,
        };
        let message = match head.method {
            Method::POST => timeout(READ_TIMEOUT, read_message(body)).await,
            Method::GET | Method::DELETE => return forward(&upstream, head.method, String::new()).await,
            _ => return reject(StatusCode::METHOD_NOT_ALLOWED, "Use POST, GET or DELETE.").await,
        };
        let message = match message {
            Ok(Ok(message)) => message,
            Ok(Err(Rejection {
                response,
                is_too_large,
            })) => {
                let status = if is_too_large {
                    StatusCode::PAYLOAD_TOO_LARGE
                } else {
                    StatusCode::BAD_REQUEST
                };
                return responder.reject(status, response).await;
            }
            Err(_) => return reject(StatusCode::REQUEST_TIMEOUT, "The body did not arrive in time.").await,
        };
        let id = match &message.action {
            Action::Evaluate(id) | Action::Forward(id) => Some(id.clone()),
            Action::Cancel(_) | Action::Deliver => None,
        };
        if let Some(problem) = headers::check_routing(&head.headers, &message) {
            let response = json_rpc::error(id.as_ref(), HEADER_MISMATCH, &problem);
            return responder.reject(StatusCode::BAD_REQUEST, response).await;
        }
        let message = match parse_tags_header(head.headers.get_all(TAGS_HEADER)) {
            Ok(tags) => ClientMessage { tags, ..message },
            Err(error) => {
                let response = json_rpc::error(id.as_ref(), json_rpc::INVALID_REQUEST, &error.to_string());
                return responder.reject(StatusCode::BAD_REQUEST, response).await;
            }
        };
        upstream.uses_handshake = message.revision().is_none();
        upstream.declares_links = message.handshake_allows_links() == Some(true);
        if let Action::Cancel(id) = &message.action {
            self.cancel(upstream.session().as_ref(), id);
        }
        match id {
            Some(id) => self.handle_request(upstream, id, message).await,
            None => forward(&upstream, Method::POST, message.text).await,
        }
    }

    async fn handle_request(&self, upstream: Upstream, id: Id, request: ClientMessage) {
        let responder = upstream.responder.clone();
        let registration = match self.register(upstream.session(), &id) {
            Ok(registration) => registration,
            Err((status, response)) => return responder.reject(status, response).await,
        };
        let answer = async {
            if matches!(request.action, Action::Evaluate(_)) {
                let (proxy, transport) = (Arc::clone(&self.proxy), upstream);
                return Call {
                    proxy,
                    transport,
                    id,
                    request,
                }
                .run()
                .await;
            }
            let is_list = request.method() == LIST_TOOLS;
            match upstream.exchange(Outgoing::forwarded(&id, request.text)).await {
                Ok(response) if is_list => self.proxy.filter_tool_list(&id, response),
                Ok(response) => response,
                Err(problem) => json_rpc::error(Some(&id), INTERNAL_ERROR, &problem.to_string()),
            }
        };
        let response = tokio::select! {
            biased;
            () = registration.request.canceled.cancelled() => None,
            response = answer => Some(response),
        };
        drop(registration);
        if response.is_none() {
            // A canceled request gets no response, which only a stream can express.
            responder.stream(String::new()).await;
        }
        responder.finish(response.unwrap_or_default()).await;
    }

    /// Records a request until the returned value is dropped. The proxy cannot distinguish clients
    /// that have no session, so they may use the same IDs.
    fn register(
        &self,
        session: Option<HeaderValue>,
        id: &Id,
    ) -> Result<Registration<'_>, (StatusCode, String)> {
        let mut requests = self.requests.lock();
        if session.is_some()
            && requests
                .iter()
                .any(|other| other.session == session && other.id == *id)
        {
            return Err((StatusCode::BAD_REQUEST, reply::duplicate_id(id)));
        }
        if requests.len() >= REQUESTS_MAX {
            return Err((StatusCode::SERVICE_UNAVAILABLE, reply::overloaded(id)));
        }
        let request = Arc::new(InFlight {
            session,
            id: id.clone(),
            canceled: CancellationToken::new(),
        });
        requests.push(Arc::clone(&request));
        Ok(Registration {
            listener: self,
            request,
        })
    }

    /// Cancels the request with this ID, unless several requests have that ID.
    fn cancel(&self, session: Option<&HeaderValue>, id: &Id) {
        let requests = self.requests.lock();
        let mut matching = requests
            .iter()
            .filter(|other| other.session.as_ref() == session && other.id == *id);
        if let (Some(request), None) = (matching.next(), matching.next()) {
            request.canceled.cancel();
        }
    }

    fn allow_links(&self, session: &HeaderValue) {
        let mut sessions = self.sessions_with_links.lock();
        sessions.truncate(SESSIONS_MAX - 1);
        // A copy does not keep the buffer of the server's response allocated.
        if let Ok(session) = HeaderValue::from_bytes(session.as_bytes()) {
            sessions.push_front(session);
        }
    }
}

struct Registration<'a> {
    listener: &'a Listener,
    request: Arc<InFlight>,
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.listener
            .requests
            .lock()
            .retain(|other| !Arc::ptr_eq(other, &self.request));
    }
}

async fn forward(upstream: &Upstream, method: Method, body: String) {
    let response = upstream.forward(method, body).await;
    let response =
        response.unwrap_or_else(|problem| json_rpc::error(None, INTERNAL_ERROR, &problem.to_string()));
    upstream.responder.finish(response).await;
}

/// Reads a whole body, even if it is too large, because most clients read no response before they
/// have sent their request.
async fn read_message(mut body: Incoming) -> Result<ClientMessage, Rejection> {
    let (mut bytes, mut scanner) = (Vec::new(), None::<IdScanner>);
    while let Some(Ok(frame)) = body.frame().await {
        bytes.extend_from_slice(&frame.into_data().unwrap_or_default());
        if bytes.len() > MESSAGE_BYTES_MAX || scanner.is_some() {
            scanner.get_or_insert_default().feed(&std::mem::take(&mut bytes));
        }
    }
    match scanner {
        Some(scanned) => Err(Rejection::too_large(&scanned)),
        None => ClientMessage::parse(&bytes),
    }
}
