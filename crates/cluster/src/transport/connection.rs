//! How a node reaches another: bytes to and from a peer's port. TLS, or a simulated network, is behind it.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use store::Member;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::transport::{Channel, Endpoint, Error};
use tower::{Service, service_fn};
use wire::proto::haltgate::peer::v1::peer_client::PeerClient;

/// A connection's bytes.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin + 'static {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Io for T {}

/// A connection in the making.
pub type Connecting = Pin<Box<dyn Future<Output = io::Result<Box<dyn Io>>> + Send>>;

/// Opens connections to peers, and has made sure who is at the other end before it gives one out.
pub trait Connector: Send + Sync + 'static {
    fn connect(&self, peer: &Member) -> Connecting;

    /// Counts what this node shows of itself, and whom it trusts: a connection made under an earlier count is not used
    /// any more, so that none is left when its certificate ends.
    fn generation(&self) -> u64 {
        0
    }
}

/// The largest message between peers: a snapshot chunk, or an append of capped size, with room.
pub const PEER_MESSAGE_MAX: usize = 8 * 1024 * 1024;

/// How long a connection may take to be made; an election takes no less.
const CONNECT: Duration = Duration::from_secs(1);
/// How long the reason why one could not be made is the answer to whoever asks for another.
const FAILED_FOR: Duration = Duration::from_millis(10);
/// How long a connection may leave all that is asked on it unanswered. One question alone may wait longer: for a slow
/// disk, or in vain, because its caller had little time.
const SILENT: Duration = Duration::from_millis(450);
/// A connection on which something is waited for, and nothing comes, is pinged after the first and closed after the second: a host
/// that has lost power closes nothing, and only one lane has heartbeats. The ping may wait behind a megabyte of a snapshot.
const PING_AFTER: Duration = Duration::from_secs(1);
const PONG_WITHIN: Duration = Duration::from_secs(5);

/// What a connection carries. Each lane has one of its own: calls that pile up delay neither Raft's heartbeats
/// nor an operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TrafficClass {
    /// And what nodes ask each other all the time: clocks, and who leads.
    Raft,
    /// Operators' commands, and what nodes ask each other for them.
    Urgent,
    Calls,
    /// Megabytes at a time: heartbeats do not wait behind them.
    Snapshots,
}

/// A connection to a peer, which knows how long it has answered nothing.
#[derive(Clone)]
pub(crate) struct PeerConnection {
    channel: Channel,
    /// When the first of the questions was asked that have no answer, since there was one.
    unanswered: Arc<Mutex<Option<Instant>>>,
}

impl PeerConnection {
    pub fn client(&self) -> PeerClient<Self> {
        PeerClient::new(self.clone())
            .max_decoding_message_size(PEER_MESSAGE_MAX)
            .max_encoding_message_size(PEER_MESSAGE_MAX)
    }

    /// Whether this is the same connection.
    pub fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.unanswered, &other.unanswered)
    }

    /// Something was asked; an open stream says so by itself.
    pub fn asks(&self) {
        self.unanswered().get_or_insert_with(Instant::now);
    }

    /// An answer came.
    pub fn hears(&self) {
        *self.unanswered() = None;
    }

    fn unanswered(&self) -> MutexGuard<'_, Option<Instant>> {
        self.unanswered.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn is_silent(&self) -> bool {
        self.unanswered().is_some_and(|since| since.elapsed() >= SILENT)
    }
}

impl Service<Request<Body>> for PeerConnection {
    type Response = Response<Body>;
    type Error = Error;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.channel.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        self.asks();
        let answering = self.channel.call(request);
        let line = self.clone();
        Box::pin(async move {
            let answer = answering.await;
            line.hears();
            answer
        })
    }
}

#[derive(Default)]
struct Channels {
    /// Under which the channels were opened.
    generation: u64,
    open: BTreeMap<(String, String, TrafficClass), PeerConnection>,
}

/// One channel a peer and lane, opened when first used and again whenever it broke.
#[derive(Clone)]
pub(crate) struct Peers {
    connector: Arc<dyn Connector>,
    /// By the peer's name, its address, and the lane.
    channels: Arc<Mutex<Channels>>,
}

impl Peers {
    pub fn new(connector: Arc<dyn Connector>) -> Self {
        Self {
            connector,
            channels: Arc::default(),
        }
    }

    pub fn client(&self, peer: &Member, lane: TrafficClass) -> PeerClient<PeerConnection> {
        self.line(peer, lane).client()
    }

    pub fn line(&self, peer: &Member, lane: TrafficClass) -> PeerConnection {
        let key = (peer.name.clone(), peer.peer.clone(), lane);
        let generation = self.connector.generation();
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        if channels.generation != generation {
            *channels = Channels {
                generation,
                open: BTreeMap::new(),
            };
        }
        let line = channels.open.entry(key).or_insert_with(|| PeerConnection {
            channel: self.channel(peer),
            unanswered: Arc::default(),
        });
        line.clone()
    }

    /// As `Connector::generation`.
    pub fn generation(&self) -> u64 {
        self.connector.generation()
    }

    /// For whoever got no answer: gives the connection up where nobody else got one either, and says so. A cut network
    /// closes nothing by itself, and heartbeats find a dead connection sooner than the system would.
    pub fn no_answer(&self, peer: &Member, lane: TrafficClass) -> bool {
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (peer.name.clone(), peer.peer.clone(), lane);
        let is_silent = channels.open.get(&key).is_none_or(PeerConnection::is_silent);
        if is_silent {
            channels.open.remove(&key);
        }
        is_silent
    }

    fn channel(&self, peer: &Member) -> Channel {
        let dialer = Arc::new(Dialer {
            connector: self.connector.clone(),
            peer: peer.clone(),
            failed: Mutex::default(),
        });
        // The address in the URI is never resolved: the connector knows the peer.
        Endpoint::from_static("http://peer")
            .connect_timeout(CONNECT)
            .http2_keep_alive_interval(PING_AFTER)
            .keep_alive_timeout(PONG_WITHIN)
            .tcp_nodelay(true)
            .connect_with_connector_lazy(service_fn(move |_uri| Arc::clone(&dialer).dial()))
    }
}

/// Makes a channel's connections, one at a time. While the channel has none, each of its requests asks for one: the calls that
/// wait for a dead leader would dial it thousands of times a second.
struct Dialer {
    connector: Arc<dyn Connector>,
    peer: Member,
    /// The last attempt that failed: when, and why.
    failed: Mutex<Option<(Instant, Arc<io::Error>)>>,
}

impl Dialer {
    async fn dial(self: Arc<Self>) -> Result<TokioIo<Box<dyn Io>>, Arc<io::Error>> {
        let failed = || self.failed.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, why)) = failed().clone().filter(|(at, _)| at.elapsed() < FAILED_FOR) {
            return Err(why);
        }
        let connected = self.connector.connect(&self.peer).await.map_err(Arc::new);
        *failed() = connected
            .as_ref()
            .err()
            .map(|why| (Instant::now(), Arc::clone(why)));
        connected.map(TokioIo::new)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use wire::proto::haltgate::peer::v1::ForwardRequest;

    use super::*;

    /// Counts how often it is dialled.
    #[derive(Default)]
    struct Nowhere(AtomicUsize);

    impl Connector for Nowhere {
        fn connect(&self, _: &Member) -> Connecting {
            self.0.fetch_add(1, Ordering::Relaxed);
            Box::pin(async { Err(io::ErrorKind::ConnectionRefused.into()) })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_that_refuses_is_dialled_once_for_all_who_wait() {
        let nowhere = Arc::new(Nowhere::default());
        let peers = Peers::new(nowhere.clone());
        for attempts in 1..=3 {
            // Who goes on asking does not make a failure last.
            for _ in 0..10 {
                let mut client = peers.client(&Member::default(), TrafficClass::Calls);
                let refused = client.forward(ForwardRequest::default()).await.unwrap_err();
                assert_eq!(refused.code(), tonic::Code::Unavailable);
                assert!(refused.message().contains("refused"), "{refused}");
                tokio::time::advance(FAILED_FOR / 10).await;
            }
            assert_eq!(nowhere.0.load(Ordering::Relaxed), attempts);
        }
    }

    /// A slow disk, or one caller with little time, takes nobody else's connection away.
    #[tokio::test(start_paused = true)]
    async fn only_a_connection_that_answers_nobody_is_given_up() {
        let peers = Peers::new(Arc::new(Nowhere::default()));
        let peer = Member {
            name: "2".to_owned(),
            ..Member::default()
        };
        let line = peers.line(&peer, TrafficClass::Calls);
        line.asks();
        tokio::time::advance(SILENT / 2).await;
        assert!(!peers.no_answer(&peer, TrafficClass::Calls), "it has time yet");
        line.hears();
        line.asks();
        tokio::time::advance(SILENT * 2 / 3).await;
        assert!(
            !peers.no_answer(&peer, TrafficClass::Calls),
            "somebody was answered meanwhile"
        );
        assert!(peers.line(&peer, TrafficClass::Calls).is(&line));
        tokio::time::advance(SILENT).await;
        assert!(peers.no_answer(&peer, TrafficClass::Calls));
        assert!(
            !peers.line(&peer, TrafficClass::Calls).is(&line),
            "the next request makes another"
        );
        let apart = [TrafficClass::Raft, TrafficClass::Snapshots].map(|lane| peers.line(&peer, lane));
        assert!(!apart[0].is(&apart[1]), "heartbeats wait behind no snapshot");
    }
}
