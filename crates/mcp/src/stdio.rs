//! The stdio transport, in which the client runs the proxy as a child process.
//!
//! One loop reads the client's messages and another reads the server's, so that neither side can
//! block the other. Messages that need no verdict keep their order. Each call has its own task.

mod lines;
mod listing;
mod server;
mod server_process;

use std::collections::HashMap;
use std::io;
use std::mem::DropGuard;
use std::pin::pin;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::lines::Line;
pub use self::listing::PinToolsError;
pub use self::server::ServerCommand;
use crate::call::Call;
use crate::json_rpc::{self, INTERNAL_ERROR, Id};
use crate::message::{Action, ClientMessage, LIST_TOOLS, REQUESTS_MAX, Rejection, ServerMessage};
use crate::reply::{self, Outgoing};
use crate::state::Proxy;
use crate::transport::{ExchangeError, Transport};

/// How long the calls in flight may continue after the client has closed the proxy's input.
const CLOSE_WAIT: Duration = Duration::from_secs(5);
/// How long the proxy keeps reading or writing a stream after the server has exited.
const DRAIN_WAIT: Duration = Duration::from_millis(500);
/// How long a request may remain unanswered after the server has printed invalid output. The output
/// may have been a damaged response, or only a log message that precedes the response.
const INVALID_OUTPUT_WAIT: Duration = Duration::from_secs(5);

/// The reason why the proxy ended although the client had not closed it.
#[derive(Debug, thiserror::Error)]
pub enum StdioError {
    /// The server's command could not be executed.
    #[error("cannot start the MCP server: {0}")]
    Start(io::Error),
    /// The server exited or closed its output. The text describes its exit status.
    #[error("the MCP server exited ({0})")]
    Exited(String),
}

/// Starts the server, and serves the client on this process's standard streams until the
/// client closes them or `shutdown` completes.
///
/// # Errors
/// Fails if the server cannot be started, or if it exits first. A client then restarts the proxy,
/// as it would restart the server.
pub async fn serve(
    proxy: Arc<Proxy>,
    command: &ServerCommand,
    shutdown: impl Future<Output = ()>,
) -> Result<(), StdioError> {
    let (mut server, to_server, output) = command.start(Stdio::inherit()).map_err(StdioError::Start)?;
    let (to_client, client_writer) = lines::write(io::stdout());
    let relay = Arc::new(Relay {
        proxy,
        to_client: Mutex::new(Some(to_client)),
        to_server: Mutex::new(Some(to_server)),
        requests: Mutex::default(),
        calls: TaskTracker::new(),
        allows_links: AtomicBool::new(false),
    });
    let mut server_loop = tokio::spawn(Arc::clone(&relay).read_server(output));
    let mut client_loop = pin!(relay.read_client(lines::read(io::stdin())));
    let has_server_exited = tokio::select! {
        biased;
        () = shutdown => false,
        () = &mut client_loop => false,
        _ = server.exited() => true,
        _ = &mut server_loop => true,
    };
    if has_server_exited {
        relay.to_server.lock().take();
        // Requests that the client has already written still get an error.
        let _ = timeout(DRAIN_WAIT, client_loop).await;
    } else {
        relay.cancel_calls().await;
        relay.to_server.lock().take();
    }
    server.stop().await;
    if !server_loop.is_finished() {
        let _ = timeout(DRAIN_WAIT, server_loop).await;
    }
    let _ = timeout(DRAIN_WAIT, relay.fail_requests()).await;
    relay.cancel_calls().await;
    relay.to_client.lock().take();
    let _ = tokio::join!(relay.proxy.flush_reports(), timeout(CLOSE_WAIT, client_writer));
    match server.exited().await {
        Some(status) if has_server_exited => Err(StdioError::Exited(status.to_string())),
        _ => Ok(()),
    }
}

struct Relay {
    proxy: Arc<Proxy>,
    /// The queues of the two outputs. Taking one closes its stream.
    to_client: Mutex<Option<mpsc::Sender<String>>>,
    to_server: Mutex<Option<mpsc::Sender<String>>>,
    requests: Mutex<Requests>,
    calls: TaskTracker,
    allows_links: AtomicBool,
}

#[derive(Default)]
struct Requests {
    /// The requests that have a task, from their arrival until their response.
    calls: HashMap<Id, CancellationToken>,
    /// The requests that the server has not answered yet.
    sent: HashMap<Id, (Instant, Recipient)>,
}

/// Where the response to a request goes.
enum Recipient {
    /// The client, which sent a request with this method.
    Client(String),
    /// The task of a call.
    Task(oneshot::Sender<Result<String, ExchangeError>>),
}

impl Relay {
    /// Handles the client's messages. At the end of the input, it lets the running calls finish.
    async fn read_client(self: &Arc<Self>, mut lines: mpsc::Receiver<Line>) {
        while let Some(line) = lines.recv().await {
            let line = line.map_err(|scanned| Rejection::too_large(&scanned));
            match line.and_then(|line| ClientMessage::parse(&line)) {
                Ok(message) => self.handle_client_message(message).await,
                Err(rejection) => self.send_to_client(rejection.response).await,
            }
        }
        self.proxy.closing.cancel();
        self.calls.close();
        let _ = timeout(CLOSE_WAIT, self.calls.wait()).await;
    }

    async fn handle_client_message(self: &Arc<Self>, message: ClientMessage) {
        if let Action::Evaluate(id) | Action::Forward(id) = &message.action
            && let Some(error) = self.check_id(id)
        {
            return self.send_to_client(error).await;
        }
        if let Some(allows_links) = message.handshake_allows_links() {
            self.allows_links.store(allows_links, Ordering::Relaxed);
        }
        match &message.action {
            Action::Evaluate(id) => self.start_call(id.clone(), message),
            Action::Forward(id) => {
                let (id, recipient) = (id.clone(), Recipient::Client(message.method()));
                self.send_request(&id, message.text, recipient).await;
            }
            Action::Cancel(id) => {
                // Forward the cancellation only for a request that the server has received and not
                // answered.
                let was_sent = self.requests.lock().sent.remove(id);
                if let Some(call) = self.requests.lock().calls.remove(id) {
                    call.cancel();
                }
                if was_sent.is_some() {
                    self.send_to_server(message.text).await;
                }
            }
            Action::Deliver => drop(self.send_to_server(message.text).await),
        }
    }

    /// Returns the error response if a new request cannot have this ID.
    fn check_id(&self, id: &Id) -> Option<String> {
        let requests = self.requests.lock();
        if requests.calls.contains_key(id) || requests.sent.contains_key(id) {
            return Some(reply::duplicate_id(id));
        }
        (requests.calls.len().max(requests.sent.len()) >= REQUESTS_MAX).then(|| reply::overloaded(id))
    }

    fn start_call(self: &Arc<Self>, id: Id, request: ClientMessage) {
        let (relay, canceled) = (Arc::clone(self), CancellationToken::new());
        self.requests.lock().calls.insert(id.clone(), canceled.clone());
        let call = Call {
            proxy: Arc::clone(&self.proxy),
            transport: Arc::clone(self),
            id: id.clone(),
            request,
        };
        self.calls.spawn(async move {
            let response = tokio::select! {
                biased;
                () = canceled.cancelled() => return,
                response = call.run() => response,
            };
            relay.requests.lock().calls.remove(&id);
            relay.send_to_client(response).await;
        });
    }

    /// Cancels all calls. If the server has exited, the client gets an error for each of them.
    async fn cancel_calls(&self) {
        let has_server_exited = self.to_server.lock().is_none();
        let calls = std::mem::take(&mut self.requests.lock().calls);
        calls.values().for_each(CancellationToken::cancel);
        self.calls.close();
        let finish = async {
            for id in calls.keys().filter(|_| has_server_exited) {
                self.send_to_client(json_rpc::error(
                    Some(id),
                    INTERNAL_ERROR,
                    &ExchangeError::ServerExited.to_string(),
                ))
                .await;
            }
            self.calls.wait().await;
        };
        let _ = timeout(DRAIN_WAIT, finish).await;
    }

    async fn read_server(self: Arc<Self>, mut lines: mpsc::Receiver<Line>) {
        // The time of the oldest invalid output that has not been attributed to a request yet, and
        // of the latest.
        let mut invalid: Option<(Instant, Instant)> = None;
        loop {
            let deadline = invalid.map(|(first, _)| first + INVALID_OUTPUT_WAIT);
            let line = tokio::select! {
                line = lines.recv() => line,
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                    if let Some((first, last)) = invalid.take() {
                        self.fail_last_request_before(first).await;
                        invalid = (last > first).then_some((last, last));
                    }
                    continue;
                }
            };
            let Some(line) = line else { return };
            match line.map_or_else(ServerMessage::invalid, |line| self.parse_server_line(&line)) {
                ServerMessage::Response(id, text) => self.answer(&id, Ok(text)).await,
                ServerMessage::Other(text) => {
                    self.proxy.observe_notification(&text);
                    self.send_to_client(text).await;
                }
                ServerMessage::Invalid(Some(id)) => self.answer(&id, Err(ExchangeError::InvalidOutput)).await,
                ServerMessage::Invalid(None) => {
                    let now = Instant::now();
                    invalid = Some((invalid.map_or(now, |(first, _)| first), now));
                }
            }
        }
    }

    fn parse_server_line(&self, line: &[u8]) -> ServerMessage {
        let message = ServerMessage::parse(line);
        if matches!(message, ServerMessage::Invalid(_)) {
            let start = String::from_utf8_lossy(line.get(..200).unwrap_or(line).trim_ascii());
            self.proxy.warn(&format!(
                "ignoring output of the MCP server that is not JSON-RPC: {start}"
            ));
        }
        message
    }

    /// Fails the request that most likely caused invalid output at `time`, if it is still open.
    async fn fail_last_request_before(&self, time: Instant) {
        let suspect = {
            let requests = self.requests.lock();
            let open = requests.sent.iter().filter(|(_, (sent, recipient))| {
                *sent <= time
                    && !matches!(recipient, Recipient::Client(method) if method == "subscriptions/listen")
            });
            open.max_by_key(|(_, (sent, _))| *sent).map(|(id, _)| id.clone())
        };
        if let Some(id) = suspect {
            self.answer(&id, Err(ExchangeError::InvalidOutput)).await;
            self.cancel_on_server(&id);
        }
    }

    async fn fail_requests(&self) {
        let ids = Vec::from_iter(self.requests.lock().sent.keys().cloned());
        for id in ids {
            self.answer(&id, Err(ExchangeError::ServerExited)).await;
        }
    }

    /// Delivers the response to a request. A response that no request is waiting for is dropped,
    /// because it has not been checked.
    async fn answer(&self, id: &Id, response: Result<String, ExchangeError>) {
        let request = self.requests.lock().sent.remove(id);
        let text = match (request.map(|(_, recipient)| recipient), response) {
            (None, _) => return,
            (Some(Recipient::Task(task)), response) => return drop(task.send(response)),
            (Some(Recipient::Client(method)), Ok(text)) if method == LIST_TOOLS => {
                self.proxy.filter_tool_list(id, text)
            }
            (Some(Recipient::Client(_)), Ok(text)) => text,
            (Some(Recipient::Client(_)), Err(problem)) => {
                json_rpc::error(Some(id), INTERNAL_ERROR, &problem.to_string())
            }
        };
        self.send_to_client(text).await;
    }

    async fn send_request(&self, id: &Id, text: String, recipient: Recipient) {
        self.requests
            .lock()
            .sent
            .insert(id.clone(), (Instant::now(), recipient));
        if !self.send_to_server(text).await {
            self.answer(id, Err(ExchangeError::ServerExited)).await;
        }
    }

    fn cancel_on_server(&self, id: &Id) {
        let (Some(queue), text) = (self.to_server.lock().clone(), reply::cancellation(id)) else {
            return;
        };
        if let Err(mpsc::error::TrySendError::Full(text)) = queue.try_send(text) {
            tokio::spawn(async move { queue.send(text).await });
        }
    }

    /// Returns false if the server's input is closed.
    async fn send_to_server(&self, text: String) -> bool {
        let Some(queue) = self.to_server.lock().clone() else {
            return false;
        };
        queue.send(text).await.is_ok()
    }

    async fn send_to_client(&self, text: String) {
        let queue = self.to_client.lock().clone();
        if let Some(queue) = queue {
            let _ = queue.send(text).await;
        }
    }
}

impl Transport for Arc<Relay> {
    async fn exchange(&self, request: Outgoing) -> Result<String, ExchangeError> {
        let (sender, response) = oneshot::channel();
        let _cancel_if_unanswered = DropGuard::new((), |()| {
            if self.requests.lock().sent.remove(&request.id).is_some() {
                self.cancel_on_server(&request.id);
            }
        });
        self.send_request(&request.id, request.text, Recipient::Task(sender))
            .await;
        response.await.unwrap_or(Err(ExchangeError::Canceled))
    }

    async fn notify(&self, text: String) {
        self.send_to_client(text).await;
    }

    fn handshake_allows_links(&self) -> bool {
        self.allows_links.load(Ordering::Relaxed)
    }
}
