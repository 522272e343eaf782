//! HTTP on verified connections, until the node stops or a connection's certificate no longer counts.

use std::convert::Infallible;
use std::error::Error;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tonic::body::Body;
use tonic::codegen::Bytes;
use tonic::codegen::http::{Request, Response};
use tower::{Service, ServiceExt as _};

use crate::auth::revocation::RevocationChecker;
use crate::limits::fair_scheduler::{FairExecutor, FairQueues};
use crate::net::listener::Connection;

/// Idle connections are asked for a sign of life this often.
const KEEPALIVE: Duration = Duration::from_secs(30);
/// Requests of one connection under way.
pub const STREAMS_MAX: u32 = 1_024;
/// Bytes of one answer that wait to be sent: what a reader leaves there for ever, the node keeps for ever.
const UNSENT: usize = 32 << 10;
/// How often an open connection's certificate is looked at. Whoever was refused meanwhile was told why; at the second look
/// the place is another's.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// How long a connection of HTTP/1.1 may take to bring a request's headers, the time between two requests included.
const HEADERS: Duration = Duration::from_secs(30);
/// Largest headers, bytes.
const HEADERS_MAX: usize = 16 << 10;

/// What a port speaks.
pub type Http = auto::Builder<FairExecutor>;

/// HTTP/1.1, for whoever speaks no gRPC.
pub fn http1() -> Http {
    let mut http = auto::Builder::new(FairExecutor).http1_only();
    http.http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADERS)
        .max_buf_size(HEADERS_MAX);
    http
}

/// HTTP/2, as gRPC has it.
pub fn http2() -> Http {
    let mut http = auto::Builder::new(FairExecutor).http2_only();
    http.http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEPALIVE)
        .max_concurrent_streams(STREAMS_MAX)
        .max_send_buf_size(UNSENT);
    http
}

/// Serves what comes in. When the node drains, requests under way end and no more are taken.
pub async fn serve<I, S, B>(
    mut incoming: mpsc::Receiver<Connection<I>>,
    http: Http,
    service: S,
    trust: Arc<RevocationChecker>,
    mut draining: watch::Receiver<bool>,
) where
    I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    S: Service<Request<Body>, Response = Response<B>, Error = Infallible> + Clone + Send + Sync + 'static,
    S::Future: Send,
    B: http_body::Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Send + 'static,
{
    let (mut open, queues) = (JoinSet::new(), FairQueues::new());
    loop {
        let connection = tokio::select! {
            connection = incoming.recv() => connection,
            Some(_ended) = open.join_next() => continue,
            _ = draining.wait_for(|draining| *draining) => None,
        };
        let Some(connection) = connection else { break };
        let (http, service) = (http.clone(), service.clone());
        let queue = queues.for_caller(&connection.caller);
        let talk = converse(connection, http, service, Arc::clone(&trust), draining.clone());
        open.spawn(queue.run(talk));
    }
    drop(incoming);
    // A port that died ends its node: nobody waits for who may stay for ever.
    if !*draining.borrow() {
        return;
    }
    while open.join_next().await.is_some() {}
}

/// One connection to its end.
async fn converse<I, S, B>(
    connection: Connection<I>,
    http: Http,
    service: S,
    trust: Arc<RevocationChecker>,
    mut draining: watch::Receiver<bool>,
) where
    I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    S: Service<Request<Body>, Response = Response<B>, Error = Infallible> + Clone + Send + Sync + 'static,
    S::Future: Send,
    B: http_body::Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Send + 'static,
{
    let Connection { stream, caller, permit: held } = connection;
    let answer = |mut request: Request<Incoming>| {
        request.extensions_mut().insert(Arc::clone(&caller));
        service.clone().oneshot(request.map(Body::new))
    };
    let mut talk = pin!(http.serve_connection(TokioIo::new(stream), service_fn(answer)));
    let (mut is_refused, mut is_draining) = (false, false);
    loop {
        tokio::select! {
            ended = &mut talk => {
                if let Err(error) = ended {
                    tracing::debug!(%error, peer = %caller.address, "a connection broke");
                }
                break;
            }
            _ = draining.wait_for(|draining| *draining), if !is_draining => {
                is_draining = true;
                talk.as_mut().graceful_shutdown();
            }
            () = tokio::time::sleep(LOOK_EVERY) => {
                let counts = trust.check(&caller).is_ok();
                if is_refused && !counts {
                    break;
                }
                is_refused = !counts;
            }
        }
    }
    drop(held);
}
