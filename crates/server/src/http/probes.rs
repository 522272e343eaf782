//! The unauthenticated HTTP port for Kubernetes probes and Prometheus metrics. It exposes no tenant
//! data.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use haltgate_cluster::{Permit, QuotaPool};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, Sleep};

use crate::identity::quota_key;
use crate::state::ServerState;
use crate::state::emergency_stop;

/// Returns the routes of `listen.http`.
pub fn router(state: Arc<ServerState>) -> Router {
    Router::new()
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics))
        .with_state(state)
}

/// The liveness probe, which succeeds as long as Raft is running.
async fn livez(State(state): State<Arc<ServerState>>) -> (StatusCode, String) {
    match state.node.status().stopped {
        None => (StatusCode::OK, "ok\n".to_owned()),
        Some(reason) => (
            StatusCode::SERVICE_UNAVAILABLE,
            format!("Raft has stopped: {reason}\n"),
        ),
    }
}

/// The readiness probe. If the node is not ready, the body has one line for each reason.
async fn readyz(State(state): State<Arc<ServerState>>) -> Response {
    let mut lines = state.health.readiness_failures.lock().clone();
    // Report the emergency stop immediately instead of after the next readiness check.
    if state.emergency.is_engaged() && lines.is_empty() {
        lines.push(emergency_stop::ENGAGED_MESSAGE.to_owned());
    }
    let mut status = StatusCode::SERVICE_UNAVAILABLE;
    if lines.is_empty() {
        lines.push("ready".to_owned());
        status = StatusCode::OK;
    }
    // During joint consensus, decisions need a quorum of both the old and the new members.
    if state.node.status().membership_changing {
        lines.push("a membership change is in progress".to_owned());
    }
    (status, lines.join("\n") + "\n").into_response()
}

async fn metrics(State(state): State<Arc<ServerState>>) -> Response {
    crate::tasks::metrics_collector::refresh_gauges(&state);
    match state.metrics.text() {
        Ok(text) => ([(header::CONTENT_TYPE, prometheus::TEXT_FORMAT)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")).into_response(),
    }
}

/// The connection limit, which is enough for probes and a few scrapers. Clients are
/// unauthenticated, so each address gets only a share.
const CONNECTIONS_MAX: usize = 64;
/// The lifetime of a connection after its first bytes.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(10);
/// The time that a client has to send its first bytes. Probes send their request immediately.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(1);

/// A TCP listener that limits the number and the lifetime of its connections, to defend against
/// slowloris attacks.
#[derive(Debug)]
pub struct LimitedListener {
    listener: TcpListener,
    pub(crate) pool: Arc<QuotaPool>,
}

impl LimitedListener {
    /// Wraps a bound listener.
    pub fn new(listener: TcpListener) -> Self {
        Self {
            listener,
            pool: QuotaPool::new("probes", CONNECTIONS_MAX),
        }
    }
}

impl axum::serve::Listener for LimitedListener {
    type Io = DeadlineStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (DeadlineStream, SocketAddr) {
        loop {
            let (stream, address) = axum::serve::Listener::accept(&mut self.listener).await;
            // Close the connection if there is no permit. Idle connections release theirs within a
            // second.
            let Some(permit) = self.pool.try_acquire(&quota_key::for_address(address.ip()), 1) else {
                self.pool.count_refusal();
                continue;
            };
            let limited = DeadlineStream {
                stream,
                deadline: Box::pin(tokio::time::sleep(FIRST_BYTE_TIMEOUT)),
                has_sent: false,
                _permit: permit,
            };
            return (limited, address);
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// A connection whose reads and writes fail after a deadline.
#[derive(Debug)]
pub struct DeadlineStream {
    stream: TcpStream,
    deadline: Pin<Box<Sleep>>,
    has_sent: bool,
    _permit: Permit,
}

impl AsyncRead for DeadlineStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.deadline.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        let read = Pin::new(&mut self.stream).poll_read(cx, buf);
        if read.is_ready() && !self.has_sent {
            self.has_sent = true;
            self.deadline.as_mut().reset(Instant::now() + CONNECTION_LIFETIME);
        }
        read
    }
}

impl AsyncWrite for DeadlineStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if self.deadline.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
