//! Tells an HTTP/1.1 client that its request is still being served, so that it can tell a slow node
//! from a frozen one (docs/reference/http.md#timeouts-and-retries).
//!
//! Hyper cannot send interim responses, so they are written to the stream below it. Hyper flushes
//! that stream whenever it has polled a handler and has nothing left to write.

use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use haltgate_protocol::agent::PROGRESS_INTERVAL;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The ALPN protocol that a client offers if it accepts interim responses. Many clients and reverse
/// proxies mistake one for the final response, and a reverse proxy would forward a header.
pub const ALPN_PROTOCOL: &[u8] = b"haltgate-progress";
const INTERIM_RESPONSE: &[u8] = b"HTTP/1.1 102 Processing\r\n\r\n";

/// Whether an interim response is due on a connection.
#[derive(Debug, Clone, Default)]
pub struct Progress(Arc<AtomicBool>);

impl Progress {
    /// Waits for `response`. If there is a `progress`, it requests interim responses meanwhile.
    pub async fn report<F: Future>(progress: Option<Self>, response: F) -> F::Output {
        let mut response = pin!(response);
        let Some(Self(is_due)) = progress else {
            return response.await;
        };
        loop {
            let result = tokio::time::timeout(PROGRESS_INTERVAL, &mut response).await;
            is_due.store(result.is_err(), Ordering::Relaxed);
            if let Ok(response) = result {
                return response;
            }
        }
    }

    /// Returns a stream that writes the interim responses when it is flushed.
    pub fn wrap<I>(&self, inner: I) -> ProgressStream<I> {
        ProgressStream {
            inner,
            progress: self.clone(),
            unsent: &[],
        }
    }
}

pub struct ProgressStream<I> {
    inner: I,
    progress: Progress,
    /// The rest of an interim response, which must precede all other output.
    unsent: &'static [u8],
}

impl<I: AsyncWrite + Unpin> ProgressStream<I> {
    fn poll_unsent(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.inner).poll_write(cx, self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.unsent = self.unsent.get(written..).unwrap_or_default(),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for ProgressStream<I> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(cx, buf)
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for ProgressStream<I> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_unsent(cx))?;
        Pin::new(&mut self.inner).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.unsent.is_empty() && self.progress.0.swap(false, Ordering::Relaxed) {
            self.unsent = INTERIM_RESPONSE;
        }
        ready!(self.poll_unsent(cx))?;
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
