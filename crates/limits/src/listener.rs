//! The listener for unauthenticated ports, such as those of probes and witnesses.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, Sleep};

use crate::quota::{Permit, QuotaKey, QuotaPool};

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
    /// The permits of the open connections.
    pub pool: Arc<QuotaPool>,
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
            let Some(permit) = self.pool.try_acquire(&QuotaKey::for_address(address.ip()), 1) else {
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
