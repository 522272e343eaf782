//! A message on its way in: in memory until it is whole, so its bytes are taken from a room that all callers share, and
//! it has seconds to come. Of a stream that holds for each of its messages, however long it rests between them.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use cluster::{Permit, QuotaKey, QuotaPool};
use http_body::{Frame, SizeHint};
use tokio::time::Sleep;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Bytes;
use wire::{Code, RpcError};

/// Bytes of unfinished messages that a node keeps: 256 of the largest, or thousands of calls.
pub const INCOMING_BYTES_MAX: usize = 256 << 20;
/// The same of whole questions that wait in streams.
pub const STREAM_BUFFER_BYTES_MAX: usize = 64 << 20;
/// How long a message may take from its headers to its last byte.
const MESSAGE: Duration = Duration::from_secs(5);

/// The body of a request, counted as it comes.
pub struct LimitedRequestBody {
    body: Body,
    room: Arc<QuotaPool>,
    who: QuotaKey,
    /// Given back with the message.
    taken: Vec<Permit>,
    /// When what has begun has to be whole.
    ends: Option<Pin<Box<Sleep>>>,
    /// Of a stream: the message that comes.
    coming: Option<FrameProgress>,
    /// Where its length counts.
    single: Option<UnaryLengthCheck>,
}

/// A body of one message, which may be refused by the length that it announces.
struct UnaryLengthCheck {
    /// Until the head is whole.
    check: Option<LengthCheck>,
    head: Vec<u8>,
    bytes: usize,
}

type LengthCheck = Box<dyn FnOnce(usize) -> Result<(), RpcError> + Send>;

impl UnaryLengthCheck {
    fn take(&mut self, data: &[u8]) -> Result<(), RpcError> {
        self.bytes = self.bytes.saturating_add(data.len());
        self.head
            .extend(data.iter().take(HEAD.saturating_sub(self.head.len())));
        let Some(length) = length(&self.head) else {
            return Ok(());
        };
        // gRPC's own code would decode every further one.
        if self.bytes > length.saturating_add(HEAD) {
            return Err(RpcError::new(Code::InvalidRequest, "this call takes one message"));
        }
        self.check.take().map_or(Ok(()), |check| check(length))
    }
}

/// How far one message of a stream has come: gRPC sends a flag and the length before each.
#[derive(Debug, Default)]
struct FrameProgress {
    head: Vec<u8>,
    left: usize,
}

const HEAD: usize = 5;

/// None while the head is not whole.
fn length(head: &[u8]) -> Option<usize> {
    let &[_, a, b, c, d] = head else { return None };
    Some(usize::try_from(u32::from_be_bytes([a, b, c, d])).unwrap_or(usize::MAX))
}

impl FrameProgress {
    /// Takes in what came; gives how much of it belongs to a message that is not whole, and whether one has become so.
    fn take(&mut self, mut data: &[u8]) -> (usize, bool) {
        let (mut begun, mut ended) = (0_usize, false);
        while !data.is_empty() {
            let wanted = match self.left {
                0 => HEAD.saturating_sub(self.head.len()),
                left => left,
            };
            let (part, rest) = data.split_at(data.len().min(wanted));
            data = rest;
            begun = begun.saturating_add(part.len());
            if self.left > 0 {
                self.left = self.left.saturating_sub(part.len());
            } else {
                self.head.extend_from_slice(part);
                let Some(length) = length(&self.head) else {
                    break;
                };
                self.left = length;
                self.head.clear();
            }
            if self.left == 0 {
                (begun, ended) = (0, true);
            }
        }
        (begun, ended)
    }

    fn is_under_way(&self) -> bool {
        self.left > 0 || !self.head.is_empty()
    }
}

impl LimitedRequestBody {
    pub fn new(body: Body, room: Arc<QuotaPool>, who: QuotaKey, whole: bool) -> Self {
        Self {
            body,
            room,
            who,
            taken: Vec::new(),
            ends: whole.then(|| Box::pin(tokio::time::sleep(MESSAGE))),
            coming: (!whole).then(FrameProgress::default),
            single: None,
        }
    }

    /// Takes one message only, and has it refused by the length that it announces, before any more of it is read.
    pub fn check_length(&mut self, check: impl FnOnce(usize) -> Result<(), RpcError> + Send + 'static) {
        self.single = Some(UnaryLengthCheck {
            check: Some(Box::new(check)),
            head: Vec::new(),
            bytes: 0,
        });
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
        let frame = match Pin::new(&mut this.body).poll_frame(cx) {
            Poll::Ready(Some(Ok(frame))) => frame,
            Poll::Ready(other) => return Poll::Ready(other),
            Poll::Pending => {
                if this.coming.as_ref().is_some_and(FrameProgress::is_under_way) {
                    this.ends
                        .get_or_insert_with(|| Box::pin(tokio::time::sleep(MESSAGE)));
                }
                let ends = this.ends.as_mut();
                if ends.is_some_and(|ends| ends.as_mut().poll(cx).is_ready()) {
                    let reason = "the message did not come to its end in time";
                    return Poll::Ready(Some(Err(RpcError::new(Code::DaemonUnavailable, reason).to_status())));
                }
                return Poll::Pending;
            }
        };
        let Some(data) = frame.data_ref() else {
            return Poll::Ready(Some(Ok(frame)));
        };
        if let Some(Err(failure)) = this.single.as_mut().map(|single| single.take(data)) {
            return Poll::Ready(Some(Err(failure.to_status())));
        }
        let mut bytes = data.len();
        if let Some(coming) = &mut this.coming {
            let ended;
            (bytes, ended) = coming.take(data);
            if ended {
                // It is decided, and gone: the next one has its own time.
                this.taken.clear();
                this.ends = None;
            }
        }
        if bytes > 0 {
            let Some(place) = this.room.take(&this.who, bytes) else {
                let reason = "too much is on its way to this node from this identity or organization";
                let failure = RpcError::new(Code::DaemonUnavailable, reason).retry_after_ms(50);
                return Poll::Ready(Some(Err(failure.to_status())));
            };
            this.taken.push(place);
        }
        Poll::Ready(Some(Ok(frame)))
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

    /// A message that never comes to its end.
    struct Half(Option<Bytes>);

    impl http_body::Body for Half {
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
    async fn who_sends_half_messages_leaves_others_room() {
        const LARGE: usize = 1 << 20;
        let room = QuotaPool::new(16 * LARGE);
        let begins = |who: &str| {
            let body = Body::new(Half(Some(vec![7; LARGE].into())));
            let mut message =
                LimitedRequestBody::new(body, Arc::clone(&room), QuotaKey::new(Some("acme"), who), true);
            let mut cx = Context::from_waker(std::task::Waker::noop());
            matches!(
                Pin::new(&mut message).poll_frame(&mut cx),
                Poll::Ready(Some(Ok(_)))
            )
            .then_some(message)
        };
        let kept: Vec<LimitedRequestBody> = (0..16).filter_map(|_| begins("a")).collect();
        assert_eq!(kept.len(), 8, "half of the room, for one alone");
        assert!(begins("b").is_some());
        drop(kept);
        assert_eq!(room.taken(), 0);
    }

    #[tokio::test]
    async fn a_length_is_checked_in_whatever_pieces_it_comes_and_nothing_follows() {
        for piece in [1, 2, 5, 9] {
            let mut message =
                LimitedRequestBody::new(Body::empty(), QuotaPool::new(1), QuotaKey::new(None, "a"), true);
            message.check_length(|length| Err(RpcError::new(Code::DaemonUnavailable, length.to_string())));
            let mut single = message.single.unwrap();
            let pieces = [0, 0, 0, 0, 4, 7, 7, 7, 7].chunks(piece).chain([[0].as_slice()]);
            let said = Vec::from_iter(pieces.filter_map(|data| Some(single.take(data).err()?.message)));
            assert_eq!(said, ["4", "this call takes one message"], "pieces of {piece}");
        }
    }

    #[test]
    fn a_message_is_whole_at_its_last_byte() {
        let message = |length: u8| [vec![0, 0, 0, 0, length], vec![7; usize::from(length)]].concat();
        let all = [message(3), message(0), message(200)].concat();
        for piece in [1, 2, 5, 7, 400] {
            let (mut coming, mut ended) = (FrameProgress::default(), 0);
            for part in all.chunks(piece) {
                let (begun, one_ended) = coming.take(part);
                assert!(begun <= part.len());
                ended += usize::from(one_ended);
            }
            assert!(
                !coming.is_under_way() && (1..=3).contains(&ended),
                "pieces of {piece}"
            );
        }
        let mut coming = FrameProgress::default();
        // The first message, and two bytes of the next one's head.
        assert_eq!(coming.take(&all[..10]), (2, true));
        assert!(coming.is_under_way());
    }
}
