//! Probes and metrics: no identity is asked, no content is given.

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
use cluster::{Permit, QuotaPool};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, Sleep};

use crate::identity::quota_key;
use crate::state::ServerState;
use crate::state::emergency_stop;

/// The routes of the HTTP port.
pub fn router(state: Arc<ServerState>) -> Router {
    Router::new()
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics))
        .with_state(state)
}

/// The process lives as long as Raft does.
async fn livez(State(state): State<Arc<ServerState>>) -> Response {
    match state.node.status().stopped {
        None => (StatusCode::OK, "ok\n").into_response(),
        Some(reason) => (
            StatusCode::SERVICE_UNAVAILABLE,
            format!("Raft has ended: {reason}\n"),
        )
            .into_response(),
    }
}

/// It can decide, or says what is in the way, one line each.
async fn readyz(State(state): State<Arc<ServerState>>) -> Response {
    let mut obstacles = state.readiness_failures();
    // What was pulled by hand is not looked for: it holds from this moment on.
    if state.emergency.is_engaged() && obstacles.is_empty() {
        obstacles.push(emergency_stop::ENGAGED_MESSAGE.to_owned());
    }
    let status = match obstacles.is_empty() {
        true => {
            obstacles.push("ready".to_owned());
            StatusCode::OK
        }
        false => StatusCode::SERVICE_UNAVAILABLE,
    };
    // Until it is done, the members of before and of after decide together.
    if state.node.status().membership_changing {
        obstacles.push("a change of members is under way".to_owned());
    }
    let mut lines = obstacles.join("\n");
    lines.push('\n');
    (status, lines).into_response()
}

async fn metrics(State(state): State<Arc<ServerState>>) -> Response {
    crate::tasks::metrics_collector::refresh_gauges(&state);
    match state.metrics.text() {
        Ok(text) => ([(header::CONTENT_TYPE, prometheus::TEXT_FORMAT)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")).into_response(),
    }
}

/// Connections of the HTTP port at once: probes and a few scrapers. Anyone may open one, so they are few, one address has
/// a share of them, and each lives for a bounded time.
const CONNECTIONS_MAX: usize = 64;
const CONNECTION_MAX: Duration = Duration::from_secs(10);
/// How long a connection may say nothing at first: a probe speaks at once.
const SILENCE_MAX: Duration = Duration::from_secs(1);

/// A listener that keeps few connections, none for long.
#[derive(Debug)]
pub struct LimitedListener {
    listener: TcpListener,
    places: Arc<QuotaPool>,
}

impl LimitedListener {
    pub fn new(listener: TcpListener) -> Self {
        Self {
            listener,
            places: QuotaPool::new(CONNECTIONS_MAX),
        }
    }
}

impl axum::serve::Listener for LimitedListener {
    type Io = DeadlineStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (DeadlineStream, SocketAddr) {
        loop {
            let (stream, address) = axum::serve::Listener::accept(&mut self.listener).await;
            // Without a place it is closed: whoever came first and says nothing is gone a second later.
            let Some(place) = self.places.take(&quota_key::for_address(address.ip()), 1) else {
                continue;
            };
            let brief = DeadlineStream {
                stream,
                ends: Box::pin(tokio::time::sleep(SILENCE_MAX)),
                has_spoken: false,
                _place: place,
            };
            return (brief, address);
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// A connection that ends when its time is up.
#[derive(Debug)]
pub struct DeadlineStream {
    stream: TcpStream,
    ends: Pin<Box<Sleep>>,
    has_spoken: bool,
    _place: Permit,
}

impl AsyncRead for DeadlineStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.ends.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        let read = Pin::new(&mut self.stream).poll_read(cx, buf);
        if read.is_ready() && !self.has_spoken {
            self.has_spoken = true;
            self.ends.as_mut().reset(Instant::now() + CONNECTION_MAX);
        }
        read
    }
}

impl AsyncWrite for DeadlineStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if self.ends.as_mut().poll(cx).is_ready() {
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
