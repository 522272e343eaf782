//! Serves HTTP on accepted connections until the node stops or the client's certificate becomes
//! invalid.

use std::error::Error;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::TryFutureExt as _;
use futures::future::{BoxFuture, Either};
use haltgate_cluster::Node;
use haltgate_protocol::RpcError;
use haltgate_protocol::rpc::Rpc;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tonic::body::Body;
use tonic::codegen::Bytes;
use tonic::codegen::http::header::{CONNECTION, UPGRADE};
use tonic::codegen::http::{Extensions, HeaderValue, Request, Response, Version};
use tower::{Service, ServiceExt as _};

use crate::auth::admission::Admission;
use crate::auth::revocation::RevocationChecker;
use crate::identity::caller::Caller;
use crate::limits::connections::ConnectionSlot;
use crate::net::drain_on_drop::DrainOnDrop;
use crate::net::listener::Connection;
use crate::net::progress::Progress;

/// The interval between HTTP/2 keepalive pings.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
/// The maximum number of concurrent requests on one HTTP/2 connection.
const STREAMS_MAX: u32 = 1_024;
/// The HTTP/2 flow control window of one request in bytes. Larger messages need several windows.
const STREAM_WINDOW: u32 = 64 << 10;
/// The flow control window of one connection. The HTTP/2 library closes a connection once small
/// unread frames, counted as 256 bytes each, fill half of the window. This size lets the maximum
/// number of requests start at once.
const CONNECTION_WINDOW: u32 = STREAMS_MAX * 512;
/// The send buffer of one response. A client that never reads occupies this much memory
/// indefinitely.
const SEND_BUFFER_BYTES: usize = 32 << 10;
/// How often the credential of an open connection is checked. The connection is closed after two
/// consecutive failures, so the client first has time to receive an error that explains why.
const REVOCATION_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How often a connection checks whether it must make room for a lighter organization.
const SHED_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The time that the requests on such a connection have to finish.
const SHED_GRACE: Duration = Duration::from_secs(2);

/// The time in which a client without a certificate must send its first HTTP/1.1 request, or its
/// first authenticated HTTP/2 request. This defends against slowloris attacks.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The time that an HTTP/1.1 client has to send the headers of a request, including idle time
/// between requests. An agent that pauses for longer needs a new TLS handshake.
const HEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum size of HTTP/1.1 request headers.
const HEADER_BYTES_MAX: usize = 16 << 10;

/// The HTTP protocol settings of a port.
pub type Http = auto::Builder<TokioExecutor>;

/// Counts the connection of a request for its authenticated caller. Later calls for the same
/// request do nothing.
///
/// If the caller's share of the connections is used up, the connection closes after the response,
/// so that a load balancer can send the next request to another node.
///
/// # Errors
/// Fails if that share is used up, unless the request `is_essential`.
pub fn admit(request: &mut Extensions, caller: &Caller, is_essential: bool) -> Result<(), RpcError> {
    let Some(connection) = request.remove::<Arc<ConnectionState>>() else {
        return Ok(());
    };
    connection.is_unused.store(false, Ordering::Relaxed);
    let assigned = connection.slot.assign(caller).inspect_err(|_| connection.close());
    if is_essential { Ok(()) } else { assigned }
}

/// Returns whether an RPC is served even if its caller has too many connections.
pub fn is_essential(rpc: Rpc) -> bool {
    rpc.is_stop() || rpc == Rpc::PostExec
}

/// The state that a connection shares with its requests, as an extension.
struct ConnectionState {
    caller: Arc<Caller>,
    slot: ConnectionSlot,
    wants_progress: bool,
    /// Whether [`FIRST_REQUEST_TIMEOUT`] closes the connection. Hyper applies no timeout until it knows the
    /// protocol, nor to an HTTP/2 connection.
    is_unused: AtomicBool,
    is_closing: AtomicBool,
    closing: Notify,
}

impl ConnectionState {
    fn new(caller: Arc<Caller>, slot: ConnectionSlot, wants_progress: bool) -> Arc<Self> {
        Arc::new(Self {
            is_unused: AtomicBool::new(caller.identity.is_err()),
            caller,
            slot,
            wants_progress,
            is_closing: AtomicBool::new(false),
            closing: Notify::new(),
        })
    }

    /// Closes the connection once its current requests have been answered.
    fn close(&self) {
        self.is_closing.store(true, Ordering::Relaxed);
        self.closing.notify_one();
    }

    /// Runs `serving` until it ends or the connection must make room for another one.
    fn run<F: Future<Output = ()>>(self: Arc<Self>, serving: F) -> impl Future<Output = ()> + use<F> {
        // This boxes the large future, which the task would otherwise contain twice.
        let serving = Box::pin(serving);
        async move {
            tokio::select! {
                biased;
                () = serving => {}
                () = self.slot.evicted() => {}
                () = self.until_shed() => {}
            }
        }
    }

    async fn until_shed(&self) {
        tokio::time::sleep(SHED_CHECK_INTERVAL).await;
        while !self.slot.shed() {
            tokio::time::sleep(SHED_CHECK_INTERVAL).await;
        }
        self.close();
        tokio::time::sleep(SHED_GRACE).await;
    }
}

/// A request extension in which a handler stores the future that serves an upgraded connection. The
/// future runs in the connection's own task, so it keeps the connection's slot, and a
/// shutdown waits for it.
#[derive(Clone, Default)]
pub struct UpgradeSlot(Arc<Mutex<Option<BoxFuture<'static, ()>>>>);

impl UpgradeSlot {
    /// Stores the future, which must end when the node drains or a credential becomes invalid.
    pub fn set(&self, serving: BoxFuture<'static, ()>) {
        *self.0.lock() = Some(serving);
    }
}

/// Returns the settings of the HTTPS port and the Unix socket, which serve the HTTP API and the
/// console over HTTP/1.1, and the agent RPCs over HTTP/2.
pub fn http1_and_grpc() -> Http {
    let mut http = with_windows(with_http2());
    http.http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(HEADER_BYTES_MAX);
    http
}

/// Returns the settings of the gRPC port.
pub fn grpc() -> Http {
    with_windows(http2())
}

/// Returns the settings of the peer port.
pub fn http2() -> Http {
    with_http2().http2_only()
}

fn with_windows(mut http: Http) -> Http {
    http.http2()
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW);
    http
}

fn with_http2() -> Http {
    let mut http = auto::Builder::new(TokioExecutor::new());
    http.http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .max_concurrent_streams(STREAMS_MAX)
        // By default, a connection closes if 20 requests time out before the node has read them, which
        // fails the requests of all other callers of a proxy.
        .max_pending_accept_reset_streams(usize::try_from(STREAMS_MAX).ok())
        .max_send_buf_size(SEND_BUFFER_BYTES);
    http
}

/// Returns the task that serves the incoming connections of `port`. When `draining` becomes true,
/// the task stops accepting requests and waits for those in flight.
pub fn serve<I, S, B>(
    port: &'static str,
    admission: &Admission,
    mut incoming: mpsc::UnboundedReceiver<Connection<I>>,
    http: Http,
    service: S,
    mut draining: watch::Receiver<bool>,
) -> impl Future<Output = ()> + Send + use<I, S, B>
where
    I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    S: Service<Request<Body>, Response = Response<B>, Error = !> + Clone + Send + Sync + 'static,
    S::Future: Send,
    B: http_body::Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Send + 'static,
{
    let (node, revocation) = (admission.node.clone(), Arc::clone(&admission.revocation));
    supervise(&admission.node, port, draining.clone(), async move {
        let mut open = JoinSet::new();
        loop {
            let connection = tokio::select! {
                connection = incoming.recv() => connection,
                Some(_ended) = open.join_next() => continue,
                _ = draining.wait_for(|draining| *draining) => None,
            };
            let Some(connection) = connection else { break };
            let (http, service, revocation) = (http.clone(), service.clone(), Arc::clone(&revocation));
            let state = ConnectionState::new(connection.caller, connection.slot, connection.wants_progress);
            let serving = serve_connection(
                Box::new(connection.stream),
                Arc::clone(&state),
                http,
                service,
                node.clone(),
                revocation,
                draining.clone(),
            );
            open.spawn(state.run(serving));
        }
        drop(incoming);
        // If the node is not draining, the listener has failed and the node must exit. Do not wait
        // for connections that may stay open forever.
        if *draining.borrow() {
            while open.join_next().await.is_some() {}
        }
    })
}

/// Runs the server of a port. If it ends before `stopping` becomes true, the node exits.
pub fn supervise<F: Future<Output = ()> + Send + 'static>(
    node: &Node,
    port: &'static str,
    stopping: watch::Receiver<bool>,
    serving: F,
) -> impl Future<Output = ()> + Send + 'static + use<F> {
    let handle = node.clone();
    node.supervise(port, async move {
        serving.await;
        if !*stopping.borrow() {
            handle.fail(format!("{port} closed"));
        }
    })
}

/// Serves one connection until it closes. The stream is boxed, because the future would otherwise
/// have room for several copies of the TLS state.
async fn serve_connection<I, S, B>(
    stream: Box<I>,
    state: Arc<ConnectionState>,
    http: Http,
    service: S,
    node: Node,
    revocation: Arc<RevocationChecker>,
    mut draining: watch::Receiver<bool>,
) where
    I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    S: Service<Request<Body>, Response = Response<B>, Error = !> + Clone + Send + Sync + 'static,
    S::Future: Send,
    B: http_body::Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Send + 'static,
{
    let (caller, is_unused) = (&state.caller, &state.is_unused);
    let mut first_request_timeout = pin!(tokio::time::sleep(FIRST_REQUEST_TIMEOUT));
    // A node that is out of service, such as a removed one, closes an agent's connection after the
    // response, so that a load balancer can send the retry to another node.
    let may_be_agent = caller.is_agent() || caller.identity.is_err();
    let (upgrade, progress) = (UpgradeSlot::default(), Progress::default());
    let handle = |mut request: Request<Incoming>| {
        if may_be_agent && node.health().out_of_service().is_some() {
            state.close();
        }
        let is_http1 = request.version() != Version::HTTP_2;
        if is_http1 {
            is_unused.store(false, Ordering::Relaxed);
            if request.headers().contains_key(UPGRADE) {
                request.extensions_mut().insert(upgrade.clone());
            }
        }
        request.extensions_mut().insert(Arc::clone(caller));
        request.extensions_mut().insert(Arc::clone(&state));
        let state = Arc::clone(&state);
        let sends_progress = state.wants_progress && request.version() == Version::HTTP_11;
        let mut large_body = None;
        let response = service.clone().oneshot(request.map(|body| match is_http1 {
            true => Body::new(DrainOnDrop::new(body, &mut large_body)),
            false => Body::new(body),
        }));
        let response = Progress::report(sends_progress.then(|| progress.clone()), response);
        response.map_ok(move |mut response: Response<B>| {
            // Hyper can write the response before the loop below starts the shutdown.
            let is_closing = state.is_closing.load(Ordering::Relaxed);
            if is_http1 && is_closing || large_body.is_some_and(|body| !body.has_ended()) {
                let header = response.headers_mut().entry(CONNECTION);
                header.or_insert(HeaderValue::from_static("close"));
            }
            response
        })
    };
    let (stream, handle) = (TokioIo::new(progress.wrap(stream)), service_fn(handle));
    // A connection that supports upgrades ignores `http2_only`.
    let mut serving = pin!(match http.is_http1_available() {
        true => Either::Left(http.serve_connection_with_upgrades(stream, handle)),
        false => Either::Right(http.serve_connection(stream, handle)),
    });
    let (mut was_invalid, mut is_draining) = (false, false);
    loop {
        tokio::select! {
            ended = &mut serving => {
                if let Err(error) = ended {
                    tracing::debug!(%error, peer = %caller.address, "connection failed");
                }
                break;
            }
            _ = draining.wait_for(|draining| *draining), if !is_draining => {}
            () = state.closing.notified(), if !is_draining => {}
            () = &mut first_request_timeout, if is_unused.load(Ordering::Relaxed) => {
                if is_unused.load(Ordering::Relaxed) {
                    break;
                }
                continue;
            }
            () = tokio::time::sleep(REVOCATION_CHECK_INTERVAL), if caller.identity.is_ok() => {
                let is_valid = revocation.check(caller).is_ok();
                if was_invalid && !is_valid {
                    break;
                }
                was_invalid = !is_valid;
                continue;
            }
        }
        // The node is draining, or this connection must close.
        is_draining = true;
        match serving.as_mut().as_pin_mut() {
            Either::Left(connection) => connection.graceful_shutdown(),
            Either::Right(connection) => connection.graceful_shutdown(),
        }
    }
    let upgraded = upgrade.0.lock().take();
    if let Some(upgraded) = upgraded {
        upgraded.await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::{Body, Incoming, Request, Response, TokioIo, grpc, mpsc, service_fn};

    // Frame types and flags from RFC 9113, and indexed headers from RFC 7541.
    const SETTINGS: [u8; 2] = [4, 0];
    const FINAL_HEADERS: [u8; 2] = [1, 5];
    const RESET: [u8; 2] = [3, 0];
    const GET_ROOT: &[u8] = &[0x82, 0x86, 0x84];
    const POST_ROOT: &[u8] = &[0x83, 0x86, 0x84];
    const CANCEL: &[u8] = &[0, 0, 0, 8];

    fn frame([kind, flags]: [u8; 2], stream: u8, payload: &[u8]) -> Vec<u8> {
        let length = u8::try_from(payload.len()).unwrap();
        [&[0, 0, length, kind, flags, 0, 0, 0, stream], payload].concat()
    }

    #[tokio::test]
    async fn connection_survives_requests_that_are_canceled_before_they_are_read() {
        let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        bytes.extend(frame(SETTINGS, 0, &[]));
        for stream in (1..200).step_by(2) {
            bytes.extend(frame(FINAL_HEADERS, stream, GET_ROOT));
            bytes.extend(frame(RESET, stream, CANCEL));
        }
        bytes.extend(frame(FINAL_HEADERS, 201, POST_ROOT));
        let (mut client, server) = tokio::io::duplex(1 << 16);
        client.write_all(&bytes).await.unwrap();

        let (posted, mut posts) = mpsc::unbounded_channel();
        let service = service_fn(move |request: Request<Incoming>| {
            if request.method() == "POST" {
                posted.send(()).unwrap();
            }
            std::future::pending::<Result<Response<Body>, !>>()
        });
        let http = grpc();
        let post = tokio::select! {
            _closed = http.serve_connection(TokioIo::new(server), service) => None,
            post = posts.recv() => post,
        };
        assert!(post.is_some(), "the node closed the connection");
    }
}
