//! An answer on its way out: its bytes, and the place of its call or stream, are taken until HTTP/2 has sent them. Whoever reads
//! nothing fills no more of a node's memory than its share.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use cluster::{Permit, QuotaKey, QuotaPool};
use http_body::{Frame, SizeHint};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Bytes;
use tonic::codegen::http::HeaderMap;
use wire::{Code, RpcError};

/// Bytes of answers that a node keeps for their readers: sixteen of the largest lists.
pub const OUTGOING_BYTES_MAX: usize = 256 << 20;
/// Smaller pieces are bounded by those places.
const COUNTED: usize = 4 << 10;

/// The body of an answer, counted as it goes.
pub struct LimitedResponseBody {
    body: Body,
    room: Arc<QuotaPool>,
    who: QuotaKey,
    /// Of its call or stream, among those under way.
    place: Option<Arc<Permit>>,
}

/// A piece that HTTP/2 keeps whole until its reader has taken the end of it, with all that it takes meanwhile.
struct Unsent {
    bytes: Bytes,
    _taken: Option<Permit>,
    _place: Option<Arc<Permit>>,
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl LimitedResponseBody {
    pub fn new(body: Body, room: Arc<QuotaPool>, who: QuotaKey, place: Option<Arc<Permit>>) -> Self {
        Self {
            body,
            room,
            who,
            place,
        }
    }

    /// The same bytes, counted until they are gone; none where there is no room for them.
    fn count(&self, bytes: Bytes) -> Option<Bytes> {
        let taken = match bytes.len() {
            0..=COUNTED => None,
            many => Some(self.room.take(&self.who, many)?),
        };
        if taken.is_none() && self.place.is_none() {
            return Some(bytes);
        }
        Some(Bytes::from_owner(Unsent {
            bytes,
            _taken: taken,
            _place: self.place.clone(),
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
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let data = match frame.map(|frame| frame.map(Frame::into_data)) {
            Some(Ok(Ok(data))) => data,
            Some(Ok(Err(other))) => return Poll::Ready(Some(Ok(other))),
            Some(Err(error)) => return Poll::Ready(Some(Err(error))),
            None => return Poll::Ready(None),
        };
        if let Some(counted) = self.count(data) {
            return Poll::Ready(Some(Ok(Frame::data(counted))));
        }
        self.body = Body::empty();
        let reason = "this identity or organization leaves too much unread on this node";
        let failure = RpcError::new(Code::DaemonUnavailable, reason).retry_after_ms(50);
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

    /// Data, and then the trailers that every answer of gRPC ends with.
    struct Answer(Vec<Frame<Bytes>>);

    impl http_body::Body for Answer {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            Poll::Ready(self.0.pop().map(Ok))
        }
    }

    fn answer(room: &Arc<QuotaPool>, who: &str, bytes: usize) -> LimitedResponseBody {
        let frames = vec![
            Frame::trailers(HeaderMap::new()),
            Frame::data(vec![7; bytes].into()),
        ];
        let who = QuotaKey::new(Some("acme"), who);
        LimitedResponseBody::new(Body::new(Answer(frames)), Arc::clone(room), who, None)
    }

    fn next(answer: &mut LimitedResponseBody) -> Frame<Bytes> {
        let mut cx = Context::from_waker(std::task::Waker::noop());
        match Pin::new(answer).poll_frame(&mut cx) {
            Poll::Ready(Some(Ok(frame))) => frame,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn who_reads_nothing_keeps_a_share_and_leaves_others_room() {
        const LARGE: usize = 1 << 20;
        let room = QuotaPool::new(16 * LARGE);
        let mut asked: Vec<LimitedResponseBody> = (0..16).map(|_| answer(&room, "a", LARGE)).collect();
        let unread: Vec<Bytes> = asked
            .iter_mut()
            .filter_map(|answer| next(answer).into_data().ok())
            .collect();
        assert_eq!(unread.len(), 8, "half of the room, for one alone");
        assert!(next(&mut answer(&room, "b", LARGE)).is_data());
        // HTTP/2 asks for what follows long before it has sent what it has.
        assert!(next(&mut asked[0]).is_trailers());
        drop(asked.drain(..8));
        assert_eq!(room.taken(), 8 * LARGE);
        drop(unread);
        assert_eq!(room.taken(), 0);
        // Without room the answer is an error, and nothing follows it.
        let refused = &mut asked[0];
        assert!(Pin::new(refused).is_end_stream());
        assert!(next(&mut answer(&room, "a", LARGE)).is_data());
    }

    #[test]
    fn a_call_keeps_its_place_until_its_answer_is_sent() {
        let (room, calls) = (QuotaPool::new(1), QuotaPool::new(1));
        let who = QuotaKey::new(Some("acme"), "a");
        let place = calls.take(&who, 1).map(Arc::new);
        let body = Body::new(Answer(vec![Frame::data(Bytes::from_static(b"yes"))]));
        let mut answer = LimitedResponseBody::new(body, room, who, place);
        let sent = next(&mut answer).into_data().unwrap();
        drop(answer);
        assert_eq!(calls.taken(), 1);
        drop(sent);
        assert_eq!(calls.taken(), 0);
    }
}
