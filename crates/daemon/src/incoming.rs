//! A message on its way in: in memory until it is whole, so its bytes are taken from a room that all callers share, and
//! it has seconds to come. Of a stream that holds for each of its messages, however long it rests between them.
//! What an organization's people send is read at a pace.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use cluster::{Place, Room, Who};
use decision::OrganizationId;
use futures::StreamExt as _;
use http_body::{Frame, SizeHint};
use http_body_util::{BodyStream, StreamBody};
use tokio::time::Sleep;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Bytes;
use wire::{Code, Failure};

use crate::limit::Limit;

/// Bytes of unfinished messages that a node keeps: 256 of the largest, or thousands of calls.
pub const INCOMING_BYTES_MAX: usize = 256 << 20;
/// The same of whole questions that wait in streams.
pub const AHEAD_BYTES_MAX: usize = 64 << 20;
/// How long a message may take from its headers to its last byte.
const MESSAGE: Duration = Duration::from_secs(5);
/// Bytes a second that are read from the people of one organization: the largest bundle of guards. Every node decodes, checks
/// and keeps what an order holds, so their number alone bounds nothing.
pub const PACED_BYTES: u32 = 256 << 10;
/// So much of each message never waits: whatever colleagues send, a halt or an approval passes.
const UNPACED_BYTES: usize = 2 << 10;

/// The same body, no faster than its organization's pace. HTTP/2's windows hold the sender back meanwhile.
pub fn paced(body: Body, pace: Arc<Limit<OrganizationId>>, organization: OrganizationId) -> Body {
    let mut unpaced = UNPACED_BYTES;
    let frames = BodyStream::new(body).then(move |frame| {
        let data = frame.as_ref().ok().and_then(Frame::data_ref);
        let bytes = data.map_or(0, Bytes::len);
        let counted = u32::try_from(bytes.saturating_sub(unpaced)).unwrap_or(u32::MAX);
        unpaced = unpaced.saturating_sub(bytes);
        let (pace, organization) = (Arc::clone(&pace), organization.clone());
        async move {
            pace.wait(organization, counted).await;
            frame
        }
    });
    Body::new(StreamBody::new(frames))
}

/// The body of a request, counted as it comes.
pub struct Incoming {
    body: Body,
    room: Arc<Room>,
    who: Who,
    /// Given back with the message.
    taken: Vec<Place>,
    /// When what has begun has to be whole.
    ends: Option<Pin<Box<Sleep>>>,
    /// Of a stream: the message that comes.
    coming: Option<Coming>,
}

/// How far one message of a stream has come: gRPC sends a flag and the length before each.
#[derive(Debug, Default)]
struct Coming {
    head: Vec<u8>,
    left: usize,
}

const HEAD: usize = 5;

impl Coming {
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
                let [_, a, b, c, d] = self.head.as_slice() else {
                    break;
                };
                self.left = usize::try_from(u32::from_be_bytes([*a, *b, *c, *d])).unwrap_or(usize::MAX);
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

impl Incoming {
    pub fn new(body: Body, room: Arc<Room>, who: Who, whole: bool) -> Self {
        Self {
            body,
            room,
            who,
            taken: Vec::new(),
            ends: whole.then(|| Box::pin(tokio::time::sleep(MESSAGE))),
            coming: (!whole).then(Coming::default),
        }
    }
}

impl http_body::Body for Incoming {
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
                if this.coming.as_ref().is_some_and(Coming::is_under_way) {
                    this.ends
                        .get_or_insert_with(|| Box::pin(tokio::time::sleep(MESSAGE)));
                }
                let ends = this.ends.as_mut();
                if ends.is_some_and(|ends| ends.as_mut().poll(cx).is_ready()) {
                    let why = "the message did not come to its end in time";
                    return Poll::Ready(Some(Err(Failure::new(Code::DaemonUnavailable, why).to_status())));
                }
                return Poll::Pending;
            }
        };
        let Some(data) = frame.data_ref() else {
            return Poll::Ready(Some(Ok(frame)));
        };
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
                let why = "too much is on its way to this node from this identity or organization";
                let failure = Failure::new(Code::DaemonUnavailable, why).retry_after_ms(50);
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
        let room = Room::new(16 * LARGE);
        let begins = |who: &str| {
            let body = Body::new(Half(Some(vec![7; LARGE].into())));
            let mut message = Incoming::new(body, Arc::clone(&room), Who::new(Some("acme"), who), true);
            let mut cx = Context::from_waker(std::task::Waker::noop());
            matches!(
                Pin::new(&mut message).poll_frame(&mut cx),
                Poll::Ready(Some(Ok(_)))
            )
            .then_some(message)
        };
        let kept: Vec<Incoming> = (0..16).filter_map(|_| begins("a")).collect();
        assert_eq!(kept.len(), 8, "half of the room, for one alone");
        assert!(begins("b").is_some());
        drop(kept);
        assert_eq!(room.taken(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn an_organization_is_read_at_its_pace_and_short_messages_pass() {
        use futures::future::join_all;
        use http_body_util::{BodyExt as _, Full};

        let (pace, began) = (Arc::new(Limit::new(PACED_BYTES)), tokio::time::Instant::now());
        let seconds = async |(organization, bytes)| {
            let body = Body::new(Full::new(Bytes::from(vec![7; bytes])));
            let body = paced(
                body,
                Arc::clone(&pace),
                OrganizationId::parse(organization).unwrap(),
            );
            assert_eq!(body.collect().await.unwrap().to_bytes().len(), bytes);
            began.elapsed().as_secs()
        };
        let large = UNPACED_BYTES + usize::try_from(PACED_BYTES).unwrap();
        let sent = [
            ("acme", large),
            ("acme", large),
            ("acme", large),
            ("acme", UNPACED_BYTES),
            ("globex", large),
        ];
        assert_eq!(join_all(sent.map(seconds)).await, [0, 1, 2, 0, 0]);
    }

    #[test]
    fn a_message_is_whole_at_its_last_byte() {
        let message = |length: u8| [vec![0, 0, 0, 0, length], vec![7; usize::from(length)]].concat();
        let all = [message(3), message(0), message(200)].concat();
        for piece in [1, 2, 5, 7, 400] {
            let (mut coming, mut ended) = (Coming::default(), 0);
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
        let mut coming = Coming::default();
        // The first message, and two bytes of the next one's head.
        assert_eq!(coming.take(&all[..10]), (2, true));
        assert!(coming.is_under_way());
    }
}
