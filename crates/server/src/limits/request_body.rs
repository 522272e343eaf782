//! Memory and time limits for request bodies.
//!
//! A message stays in memory until it is complete. Its bytes are therefore charged to a quota pool
//! that all callers share, and it must arrive within a few seconds. This defends against slow POST
//! (slowloris) and memory exhaustion attacks. On a stream, the limits apply to each message, and
//! the stream may be idle between messages for any length of time.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use haltgate_limits::{Permit, QuotaKey, QuotaPool};
use haltgate_protocol::{Code, RpcError};
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use tokio::time::Sleep;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Bytes;

/// The memory for incomplete messages. It fits 256 messages of the default maximum size, or
/// thousands of typical calls.
pub const INCOMING_BYTES_MAX: usize = 256 << 20;
/// The size of the largest message on a `Multiplex` stream.
pub const MULTIPLEX_MESSAGE_BYTES_MAX: usize = 32 << 10;
/// The time that a message may take from its headers to its last byte.
pub const MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// A request body that charges its bytes to the caller's quota as they arrive.
pub struct LimitedRequestBody {
    body: Body,
    pool: Arc<QuotaPool>,
    quota_key: QuotaKey,
    /// One permit for each chunk of the current message. On a stream, they are released when the
    /// message is complete. Otherwise they are released when the body and every result of
    /// `reservation` have been dropped.
    permits: Arc<Mutex<Vec<Permit>>>,
    /// The time by which the current message must be complete. It is `None` while a stream is idle
    /// between messages.
    deadline: Option<Pin<Box<Sleep>>>,
    /// The progress of the current message, for streams only.
    progress: Option<FrameProgress>,
    /// The check of the message's declared length, if `check_length` has set one.
    unary: Option<UnaryLengthCheck>,
    /// The size of the largest message that a stream accepts.
    stream_message_bytes_max: usize,
}

/// Checks the declared length of a unary request and rejects any further message.
struct UnaryLengthCheck {
    /// Runs once, when the frame header is complete.
    check: Option<LengthCheck>,
    /// The bytes of the frame header that have arrived so far.
    header: Vec<u8>,
    /// The number of bytes that have arrived so far, including the header.
    bytes: usize,
}

type LengthCheck = Box<dyn FnOnce(usize) -> Result<(), RpcError> + Send>;

impl UnaryLengthCheck {
    /// Consumes a chunk of the body. Fails if the declared length is rejected, or if the body
    /// continues after the end of the message.
    fn take(&mut self, data: &[u8]) -> Result<(), RpcError> {
        self.bytes = self.bytes.saturating_add(data.len());
        self.header
            .extend(data.iter().take(HEADER_BYTES.saturating_sub(self.header.len())));
        let Some(length) = length(&self.header) else {
            return Ok(());
        };
        // tonic would decode every additional message, which would bypass the length check.
        if self.bytes > length.saturating_add(HEADER_BYTES) {
            let reason = "this RPC accepts only one message";
            return Err(RpcError::new(Code::InvalidRequest, reason));
        }
        self.check.take().map_or(Ok(()), |check| check(length))
    }
}

/// Tracks message boundaries in a gRPC stream. Each message starts with a frame header that
/// contains a flag byte and a four-byte length.
#[derive(Debug, Default)]
struct FrameProgress {
    /// The bytes of an incomplete frame header. It is cleared once the header is complete.
    header: Vec<u8>,
    /// The bytes that the current message still lacks, or 0 if a header is expected next.
    remaining: usize,
    /// The largest length that a frame header has declared.
    longest: usize,
}

const HEADER_BYTES: usize = 5;

/// Returns the message length in a frame header, or `None` if the header is incomplete.
fn length(header: &[u8]) -> Option<usize> {
    let &[_, a, b, c, d] = header else { return None };
    Some(usize::try_from(u32::from_be_bytes([a, b, c, d])).unwrap_or(usize::MAX))
}

impl FrameProgress {
    /// Consumes a chunk. Returns how many of its bytes belong to an incomplete message, and whether
    /// it completed a message.
    ///
    /// For example, a chunk with the last 8 bytes of one message and the first 2 bytes of the next
    /// returns `(2, true)`.
    fn take(&mut self, mut data: &[u8]) -> (usize, bool) {
        let (mut partial, mut ended) = (0_usize, false);
        while !data.is_empty() {
            let wanted = match self.remaining {
                0 => HEADER_BYTES.saturating_sub(self.header.len()),
                remaining => remaining,
            };
            let (part, rest) = data.split_at(data.len().min(wanted));
            data = rest;
            partial = partial.saturating_add(part.len());
            if self.remaining > 0 {
                self.remaining = self.remaining.saturating_sub(part.len());
            } else {
                self.header.extend_from_slice(part);
                let Some(length) = length(&self.header) else {
                    break;
                };
                self.remaining = length;
                self.longest = self.longest.max(length);
                self.header.clear();
            }
            if self.remaining == 0 {
                (partial, ended) = (0, true);
            }
        }
        (partial, ended)
    }

    /// Returns whether a message has started to arrive but is not complete.
    fn is_partial(&self) -> bool {
        self.remaining > 0 || !self.header.is_empty()
    }
}

impl LimitedRequestBody {
    /// Wraps a body. The timeout of a unary request starts now and covers the whole body.
    pub fn new(body: Body, pool: Arc<QuotaPool>, quota_key: QuotaKey, is_unary: bool) -> Self {
        Self {
            body,
            pool,
            quota_key,
            permits: Arc::default(),
            deadline: is_unary.then(|| Box::pin(tokio::time::sleep(MESSAGE_TIMEOUT))),
            progress: (!is_unary).then(FrameProgress::default),
            unary: None,
            stream_message_bytes_max: usize::MAX,
        }
    }

    /// Returns a handle that keeps the body's bytes charged to the caller after the body has been
    /// read. It is for handlers that keep the request in memory for a long time.
    pub fn reservation(&self) -> Arc<Mutex<Vec<Permit>>> {
        Arc::clone(&self.permits)
    }

    /// Restricts the body to one message, and passes its declared length to `check` before the rest
    /// is read.
    pub fn check_length(&mut self, check: impl FnOnce(usize) -> Result<(), RpcError> + Send + 'static) {
        self.unary = Some(UnaryLengthCheck {
            check: Some(Box::new(check)),
            header: Vec::new(),
            bytes: 0,
        });
    }

    /// Ends a stream that declares a message larger than `bytes_max`. Tonic keeps the buffer of the
    /// largest message for as long as the stream is open, and no quota covers that memory.
    pub const fn limit_stream_messages(&mut self, bytes_max: usize) {
        self.stream_message_bytes_max = bytes_max;
    }

    /// Checks the length of the message and charges a chunk of it to the caller's quota.
    fn charge(&mut self, data: &[u8]) -> Result<(), RpcError> {
        if let Some(unary) = &mut self.unary {
            unary.take(data)?;
        }
        let (bytes, message_ended) = match &mut self.progress {
            Some(progress) => progress.take(data),
            None => (data.len(), false),
        };
        let bytes_max = self.stream_message_bytes_max;
        if self
            .progress
            .as_ref()
            .is_some_and(|progress| progress.longest > bytes_max)
        {
            let reason = format!(
                "a message on this stream must not exceed {bytes_max} bytes; send larger requests as unary RPCs"
            );
            return Err(RpcError::new(Code::InvalidRequest, reason));
        }
        if message_ended {
            // The completed message no longer counts against the quota, and the next one gets its
            // own timeout.
            self.permits.lock().clear();
            self.deadline = None;
        }
        if bytes > 0 {
            let exhausted = || self.pool.refusal();
            let permit = self.pool.try_acquire(&self.quota_key, bytes);
            self.permits.lock().push(permit.ok_or_else(exhausted)?);
        }
        Ok(())
    }

    /// Polls the deadline of the current message. On a stream, the timer starts when a message
    /// first stalls partway.
    fn has_timed_out(&mut self, cx: &mut Context<'_>) -> bool {
        if self.deadline.is_none() && self.progress.as_ref().is_some_and(FrameProgress::is_partial) {
            self.deadline = Some(Box::pin(tokio::time::sleep(MESSAGE_TIMEOUT)));
        }
        let deadline = self.deadline.as_mut();
        deadline.is_some_and(|deadline| deadline.as_mut().poll(cx).is_ready())
    }
}

impl http_body::Body for LimitedRequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        match Pin::new(&mut this.body).poll_frame(cx) {
            Poll::Ready(Some(Ok(frame))) => {
                if let Some(data) = frame.data_ref() {
                    this.charge(data)?;
                }
                Poll::Ready(Some(Ok(frame)))
            }
            Poll::Pending if this.has_timed_out(cx) => {
                let failure = RpcError::unavailable("timed out while receiving the request body");
                Poll::Ready(Some(Err(failure.to_status())))
            }
            other => other,
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use http_body::Body as _;

    use super::*;

    /// A body that sends one chunk and then stalls.
    struct Stalled(Option<Bytes>);

    impl http_body::Body for Stalled {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            self.0
                .take()
                .map_or(Poll::Pending, |data| Poll::Ready(Some(Ok(Frame::data(data)))))
        }
    }

    #[tokio::test]
    async fn stalled_sender_cannot_exhaust_pool() {
        const LARGE: usize = 1 << 20;
        let pool = QuotaPool::new("test", 64 * LARGE);
        let start = |quota_key: &str| {
            let body = Body::new(Stalled(Some(vec![7; LARGE].into())));
            let mut message = LimitedRequestBody::new(
                body,
                Arc::clone(&pool),
                QuotaKey::new(Some("acme"), quota_key),
                true,
            );
            let mut cx = Context::from_waker(std::task::Waker::noop());
            matches!(
                Pin::new(&mut message).poll_frame(&mut cx),
                Poll::Ready(Some(Ok(_)))
            )
            .then_some(message)
        };
        let admitted: Vec<LimitedRequestBody> = (0..64).filter_map(|_| start("a")).collect();
        assert_eq!(admitted.len(), 56, "one identity gets seven eighths of the pool");
        assert!(start("b").is_some());
        drop(admitted);
        assert_eq!(pool.used(), 0);
    }

    #[tokio::test]
    async fn length_is_checked_across_chunks_and_extra_data_is_rejected() {
        for piece in [1, 2, 5, 9] {
            let mut message = LimitedRequestBody::new(
                Body::empty(),
                QuotaPool::new("test", 1),
                QuotaKey::new(None, "a"),
                true,
            );
            message.check_length(|length| Err(RpcError::unavailable(length)));
            let mut unary = message.unary.unwrap();
            let pieces = [0, 0, 0, 0, 4, 7, 7, 7, 7].chunks(piece).chain([[0].as_slice()]);
            let errors = Vec::from_iter(pieces.filter_map(|data| Some(unary.take(data).err()?.message)));
            assert_eq!(
                errors,
                ["4", "this RPC accepts only one message"],
                "pieces of {piece}"
            );
        }
    }

    #[test]
    fn message_boundaries_are_tracked_across_chunks() {
        let message = |length: u8| [vec![0, 0, 0, 0, length], vec![7; usize::from(length)]].concat();
        let all = [message(3), message(0), message(200)].concat();
        for piece in [1, 2, 5, 7, 400] {
            let (mut progress, mut ended) = (FrameProgress::default(), 0);
            for part in all.chunks(piece) {
                let (partial, one_ended) = progress.take(part);
                assert!(partial <= part.len());
                ended += usize::from(one_ended);
            }
            assert!(
                !progress.is_partial() && (1..=3).contains(&ended),
                "pieces of {piece}"
            );
        }
        let mut progress = FrameProgress::default();
        // The chunk contains the first message and two bytes of the next frame header.
        assert_eq!(progress.take(&all[..10]), (2, true));
        assert!(progress.is_partial());
    }
}
