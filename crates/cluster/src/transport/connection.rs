//! The pool of HTTP/2 connections to other nodes.
//!
//! A [`Connector`] supplies the byte streams, over TLS in production and over a simulated network
//! in tests. The pool keeps one connection per peer and traffic class, and replaces connections
//! that have stopped responding.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use haltgate_protocol::proto::haltgate::peer::v1::peer_client::PeerClient;
use haltgate_store::Member;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::transport::{Channel, Endpoint, Error};
use tower::{Service, service_fn};

/// A bidirectional byte stream.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin + 'static {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Io for T {}

/// A connection attempt in progress.
pub type Connecting = Pin<Box<dyn Future<Output = io::Result<Box<dyn Io>>> + Send>>;

/// Opens connections to other nodes.
pub trait Connector: Send + Sync + 'static {
    /// Connects to a peer. The implementation must authenticate the peer before it returns the
    /// stream.
    fn connect(&self, peer: &Member) -> Connecting;

    /// Returns a counter that changes when this node's certificate or trust store changes.
    /// Connections from an earlier generation are not reused, so none of them is left when the old
    /// certificate expires.
    fn generation(&self) -> u64 {
        0
    }
}

/// The size limit of a peer message in bytes. It leaves headroom above the largest snapshot chunk
/// and the largest append message.
pub const PEER_MESSAGE_MAX: usize = 8 * 1024 * 1024;

/// The timeout for establishing a connection. An election takes at least this long.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a failed connection attempt is cached and returned instead of a new attempt.
const FAILURE_TTL: Duration = Duration::from_millis(10);
/// A connection is unresponsive if it has outstanding requests and no response has arrived for this
/// long. One timed-out request is not enough evidence, because it may have waited for a slow disk
/// or had a short deadline.
const UNRESPONSIVE_AFTER: Duration = Duration::from_millis(450);
/// A connection with outstanding requests is pinged after this time without incoming data. A host
/// that loses power does not close its connections, and only the Raft connection carries
/// heartbeats.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// The connection is closed if a ping is not acknowledged within this time. A ping may be queued
/// behind a megabyte of snapshot data.
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// The kind of traffic on a connection. Each class has a separate connection, so a backlog of calls
/// delays neither Raft heartbeats nor admin commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TrafficClass {
    /// Raft messages and routine `Hello` polling.
    Raft,
    /// Urgent commands and the requests that admin operations make.
    Urgent,
    /// Forwarded calls, reads and the parameters of pending calls.
    Calls,
    /// Bulk transfers of snapshots and older audit entries.
    Snapshots,
    /// The replication of recorded arguments, whose requests wait until there are new records.
    Arguments,
}

/// A connection to a peer that tracks how long it has been unresponsive.
#[derive(Clone)]
pub(crate) struct PeerConnection {
    channel: Channel,
    /// The time of the first request since the last response.
    waiting_since: Arc<Mutex<Option<Instant>>>,
}

impl PeerConnection {
    pub fn client(&self) -> PeerClient<Self> {
        PeerClient::new(self.clone())
            .max_decoding_message_size(PEER_MESSAGE_MAX)
            .max_encoding_message_size(PEER_MESSAGE_MAX)
    }

    /// Returns whether both handles refer to the same connection.
    pub fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.waiting_since, &other.waiting_since)
    }

    /// Records that a request was sent. This is automatic for new RPCs, but the owner of a stream
    /// must call it for each later message.
    pub fn record_request(&self) {
        self.waiting_since.lock().get_or_insert_with(Instant::now);
    }

    /// Records that a response has arrived.
    pub fn record_response(&self) {
        *self.waiting_since.lock() = None;
    }

    pub fn is_unresponsive(&self) -> bool {
        self.waiting_since
            .lock()
            .is_some_and(|since| since.elapsed() >= UNRESPONSIVE_AFTER)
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
        self.record_request();
        let pending = self.channel.call(request);
        let connection = self.clone();
        Box::pin(async move {
            let response = pending.await;
            connection.record_response();
            response
        })
    }
}

/// The open connections of a pool.
#[derive(Default)]
struct Channels {
    /// The connector generation in which the connections were opened.
    generation: u64,
    /// The connections by peer name, peer address and traffic class.
    open: BTreeMap<(String, String, TrafficClass), PeerConnection>,
}

/// Holds one connection per peer and traffic class. A connection is established on first use and
/// again after it breaks. Clones share the connections.
#[derive(Clone)]
pub(crate) struct ConnectionPool {
    connector: Arc<dyn Connector>,
    channels: Arc<Mutex<Channels>>,
}

impl ConnectionPool {
    pub fn new(connector: Arc<dyn Connector>) -> Self {
        Self {
            connector,
            channels: Arc::default(),
        }
    }

    /// Returns the connection to `peer` for this class of traffic, and creates it if necessary. If
    /// the connector's generation has changed, this first discards all pooled connections.
    pub fn connection(&self, peer: &Member, class: TrafficClass) -> PeerConnection {
        let key = (peer.name.clone(), peer.peer.clone(), class);
        let generation = self.connector.generation();
        let mut channels = self.channels.lock();
        if channels.generation != generation {
            channels.generation = generation;
            channels.open.clear();
        }
        let connection = channels.open.entry(key).or_insert_with(|| PeerConnection {
            channel: self.channel(peer),
            waiting_since: Arc::default(),
        });
        connection.clone()
    }

    /// Returns [`Connector::generation`].
    pub fn generation(&self) -> u64 {
        self.connector.generation()
    }

    /// Drops a connection if it is unresponsive, and returns whether it is now gone. A caller uses
    /// this after its own request timed out.
    ///
    /// A network partition does not close connections, and this detects a dead connection sooner
    /// than the operating system would.
    pub fn drop_if_unresponsive(&self, peer: &Member, class: TrafficClass) -> bool {
        let mut channels = self.channels.lock();
        let key = (peer.name.clone(), peer.peer.clone(), class);
        let connection = channels.open.get(&key);
        let is_unresponsive = connection.is_none_or(PeerConnection::is_unresponsive);
        if is_unresponsive {
            channels.open.remove(&key);
        }
        is_unresponsive
    }

    fn channel(&self, peer: &Member) -> Channel {
        let dialer = Arc::new(Dialer {
            connector: self.connector.clone(),
            peer: peer.clone(),
            failed: Mutex::default(),
        });
        // The host in this URI is never resolved, because the dialer has the peer's address.
        Endpoint::from_static("http://peer")
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            .tcp_nodelay(true)
            .connect_with_connector_lazy(service_fn(move |_uri| Arc::clone(&dialer).dial()))
    }
}

/// Establishes a channel's connections, one at a time, and briefly caches failures. Every request
/// on a disconnected channel triggers an attempt, so without the cache, the calls that are waiting
/// for a dead leader would dial it thousands of times per second.
struct Dialer {
    connector: Arc<dyn Connector>,
    peer: Member,
    /// The time and the error of the last attempt, if it failed.
    failed: Mutex<Option<(Instant, Arc<io::Error>)>>,
}

impl Dialer {
    async fn dial(self: Arc<Self>) -> Result<TokioIo<Box<dyn Io>>, Arc<io::Error>> {
        let failed = || self.failed.lock();
        if let Some((_, error)) = failed().clone().filter(|(at, _)| at.elapsed() < FAILURE_TTL) {
            return Err(error);
        }
        let connected = self.connector.connect(&self.peer).await.map_err(Arc::new);
        let error = connected.as_ref().err();
        *failed() = error.map(|error| (Instant::now(), Arc::clone(error)));
        connected.map(TokioIo::new)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use haltgate_protocol::proto::haltgate::peer::v1::ForwardRequest;

    use super::*;

    /// A connector that refuses and counts every connection attempt.
    #[derive(Default)]
    struct RefusingConnector(AtomicUsize);

    impl Connector for RefusingConnector {
        fn connect(&self, _: &Member) -> Connecting {
            self.0.fetch_add(1, Ordering::Relaxed);
            Box::pin(async { Err(io::ErrorKind::ConnectionRefused.into()) })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn failed_dial_is_cached_briefly() {
        let connector = Arc::new(RefusingConnector::default());
        let pool = ConnectionPool::new(connector.clone());
        for attempts in 1..=3 {
            // Further requests do not extend the lifetime of a cached failure.
            for _ in 0..10 {
                let mut client = pool.connection(&Member::default(), TrafficClass::Calls).client();
                let refused = client.forward(ForwardRequest::default()).await.unwrap_err();
                assert_eq!(refused.code(), tonic::Code::Unavailable);
                assert!(refused.message().contains("refused"), "{refused}");
                tokio::time::advance(FAILURE_TTL / 10).await;
            }
            assert_eq!(connector.0.load(Ordering::Relaxed), attempts);
        }
    }

    /// A slow disk, or one caller with a short deadline, must not close a shared connection.
    #[tokio::test(start_paused = true)]
    async fn only_unresponsive_connection_is_dropped() {
        let pool = ConnectionPool::new(Arc::new(RefusingConnector::default()));
        let peer = Member {
            name: "2".to_owned(),
            ..Member::default()
        };
        let connection = pool.connection(&peer, TrafficClass::Calls);
        connection.record_request();
        tokio::time::advance(UNRESPONSIVE_AFTER / 2).await;
        assert!(
            !pool.drop_if_unresponsive(&peer, TrafficClass::Calls),
            "the threshold has not been reached"
        );
        connection.record_response();
        connection.record_request();
        tokio::time::advance(UNRESPONSIVE_AFTER * 2 / 3).await;
        assert!(
            !pool.drop_if_unresponsive(&peer, TrafficClass::Calls),
            "a response reset the timer"
        );
        assert!(pool.connection(&peer, TrafficClass::Calls).is_same(&connection));
        tokio::time::advance(UNRESPONSIVE_AFTER).await;
        assert!(pool.drop_if_unresponsive(&peer, TrafficClass::Calls));
        assert!(
            !pool.connection(&peer, TrafficClass::Calls).is_same(&connection),
            "the next request opens a new connection"
        );
        let separate =
            [TrafficClass::Raft, TrafficClass::Snapshots].map(|class| pool.connection(&peer, class));
        assert!(
            !separate[0].is_same(&separate[1]),
            "Raft and snapshot traffic use separate connections"
        );
    }
}
