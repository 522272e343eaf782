//! Memory limits for responses that the client has not read yet.
//!
//! A response holds its bytes in a quota pool, and the permit of its call or stream, until HTTP/2
//! has sent it. A client that stops reading (a slow read attack) therefore occupies no more than
//! its share of the node's memory.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use haltgate_limits::{Permit, QuotaKey, QuotaPool};
use http_body::{Frame, SizeHint};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Bytes;
use tonic::codegen::http::HeaderMap;

/// The memory for unsent responses. It fits sixteen of the largest list responses.
pub const OUTGOING_BYTES_MAX: usize = 256 << 20;
/// Chunks up to this size are not charged, because the call and stream permits already bound them.
const EXEMPT_CHUNK_BYTES: usize = 4 << 10;

/// A response body that charges its bytes to the caller's quota until they are sent.
pub struct LimitedResponseBody {
    body: Body,
    pool: Arc<QuotaPool>,
    quota_key: QuotaKey,
    /// The permit that counts the call or stream against its concurrency limit. Each chunk holds a
    /// reference to it, so the call counts as in flight until its last chunk has been sent.
    permit: Option<Arc<Permit>>,
}

/// A chunk and its permits. HTTP/2 drops it after it has sent the last byte.
struct Unsent {
    bytes: Bytes,
    _byte_permit: Option<Permit>,
    _call_permit: Option<Arc<Permit>>,
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl LimitedResponseBody {
    pub fn new(body: Body, pool: Arc<QuotaPool>, quota_key: QuotaKey, permit: Option<Arc<Permit>>) -> Self {
        Self {
            body,
            pool,
            quota_key,
            permit,
        }
    }

    /// Attaches the permits to a chunk. Returns `None` if the caller's quota is exhausted.
    pub fn charge(&self, bytes: Bytes) -> Option<Bytes> {
        let byte_permit = match bytes.len() {
            0..=EXEMPT_CHUNK_BYTES => None,
            length => Some(self.pool.try_acquire(&self.quota_key, length)?),
        };
        if byte_permit.is_none() && self.permit.is_none() {
            return Some(bytes);
        }
        Some(Bytes::from_owner(Unsent {
            bytes,
            _byte_permit: byte_permit,
            _call_permit: self.permit.clone(),
        }))
    }
}

impl http_body::Body for LimitedResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(cx)?) else {
            return Poll::Ready(None);
        };
        let data = match frame.into_data() {
            Ok(data) => data,
            Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
        };
        if let Some(charged) = self.charge(data) {
            return Poll::Ready(Some(Ok(Frame::data(charged))));
        }
        // The quota is exhausted. Discard the rest of the response, and end it with an error status
        // in the gRPC trailers.
        self.body = Body::empty();
        let failure = self.pool.refusal();
        let mut trailers = HeaderMap::new();
        failure.to_status().add_header(&mut trailers)?;
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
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

    /// A body that yields the given frames in reverse order.
    struct Frames(Vec<Frame<Bytes>>);

    impl http_body::Body for Frames {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            Poll::Ready(self.0.pop().map(Ok))
        }
    }

    fn response(pool: &Arc<QuotaPool>, quota_key: &str, bytes: usize) -> LimitedResponseBody {
        let frames = vec![
            Frame::trailers(HeaderMap::new()),
            Frame::data(vec![7; bytes].into()),
        ];
        let quota_key = QuotaKey::new(Some("acme"), quota_key);
        LimitedResponseBody::new(Body::new(Frames(frames)), Arc::clone(pool), quota_key, None)
    }

    fn next(response: &mut LimitedResponseBody) -> Frame<Bytes> {
        let mut cx = Context::from_waker(std::task::Waker::noop());
        match Pin::new(response).poll_frame(&mut cx) {
            Poll::Ready(Some(Ok(frame))) => frame,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn slow_reader_cannot_exhaust_pool() {
        const LARGE: usize = 1 << 20;
        let pool = QuotaPool::new("test", 64 * LARGE);
        let mut responses: Vec<LimitedResponseBody> = (0..64).map(|_| response(&pool, "a", LARGE)).collect();
        let unread: Vec<Bytes> = responses
            .iter_mut()
            .filter_map(|response| next(response).into_data().ok())
            .collect();
        assert_eq!(unread.len(), 56, "one identity gets seven eighths of the pool");
        assert!(next(&mut response(&pool, "b", LARGE)).is_data());
        // HTTP/2 polls for the next frame long before it has sent the previous one.
        assert!(next(&mut responses[0]).is_trailers());
        drop(responses.drain(..56));
        assert_eq!(pool.used(), 56 * LARGE);
        drop(unread);
        assert_eq!(pool.used(), 0);
        // A response that exceeded the quota ends with its error.
        let refused = &mut responses[0];
        assert!(Pin::new(refused).is_end_stream());
        assert!(next(&mut response(&pool, "a", LARGE)).is_data());
    }

    #[test]
    fn call_permit_is_held_until_response_is_sent() {
        let (pool, calls) = (QuotaPool::new("test", 1), QuotaPool::new("test", 1));
        let quota_key = QuotaKey::new(Some("acme"), "a");
        let permit = calls.try_acquire(&quota_key, 1).map(Arc::new);
        let body = Body::new(Frames(vec![Frame::data(Bytes::from_static(b"yes"))]));
        let mut response = LimitedResponseBody::new(body, pool, quota_key, permit);
        let sent = next(&mut response).into_data().unwrap();
        drop(response);
        assert_eq!(calls.used(), 1);
        drop(sent);
        assert_eq!(calls.used(), 0);
    }
}
