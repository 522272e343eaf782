//! The nodes of one cluster, and which of them is asked: the one that answered last, the leader when a node
//! names it, else the next.

use std::error::Error as _;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use audit::signed_command::{AdminCommand, Statement, person};
use decision::Timestamp;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hyper_util::rt::TokioIo;
use prost::Message as _;
use tokio::time::Instant;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;
use tower::service_fn;
use wire::proto::haltgate::admin::v1::IdentitiesGetAuthoritiesRequest;
use wire::proto::haltgate::error::v1::Error;
use wire::rpc::{Rpc, ServerStreaming, Unary};

use crate::tls::{Credentials, Files, OpenError, TURNED_AWAY};

/// The pause before a first repetition; it doubles, so that a full queue is not filled by its own refusals.
const BACKOFF_FIRST: Duration = Duration::from_millis(5);
const BACKOFF_LAST: Duration = Duration::from_millis(100);
/// The pause of an order that stops something, after its handshake was turned away. Under a flood from its address a node
/// answers those that happen to find room: of one in twenty, it takes hundreds to be sure.
const INSIST: Duration = Duration::from_millis(1);
/// One node may take this part of what is left before another is asked: a node that is stopped, not dead,
/// does not answer at all.
const PATIENCE_PART: u32 = 2;
const PATIENCE_LEAST: Duration = Duration::from_millis(50);
/// How long a node may keep an order that stops something to itself: then the next one is asked, too.
const COMPANY: Duration = Duration::from_millis(250);
/// How often the files of the certificate are looked at, and how soon new connections may follow the ones before. Nodes
/// refuse a connection once its certificate has ended.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How long a connection may take, handshake included.
const CONNECT: Duration = Duration::from_secs(2);

/// When an order was signed, and the signature.
type Signed = (Timestamp, Vec<u8>);

/// Connections to all nodes, opened when first used and again when they broke, or when the certificate was renewed.
#[derive(Debug)]
pub struct Pool {
    endpoints: Vec<String>,
    credentials: Arc<Credentials>,
    current: AtomicUsize,
    open: Mutex<Open>,
}

/// The connections of one reading of the certificate.
#[derive(Debug)]
struct Open {
    channels: Vec<Channel>,
    files: Files,
    opened: Instant,
    looked: Instant,
}

impl Open {
    fn new(endpoints: &[String], credentials: &Arc<Credentials>) -> Result<Self, OpenError> {
        // Seen before it is read: what changes meanwhile is read again.
        let files = credentials.files();
        credentials.tls()?;
        let channels = endpoints.iter().map(|endpoint| channel(endpoint, credentials));
        Ok(Self {
            channels: channels.collect::<Result<_, _>>()?,
            files,
            opened: Instant::now(),
            looked: Instant::now(),
        })
    }
}

fn channel(endpoint: &str, credentials: &Arc<Credentials>) -> Result<Channel, OpenError> {
    let (address, credentials) = (endpoint.to_owned(), Arc::clone(credentials));
    // TLS is the connector's.
    let named = Endpoint::from_shared(format!("http://{endpoint}")).map_err(|error| OpenError::Endpoint {
        endpoint: endpoint.to_owned(),
        why: causes(&error),
    })?;
    Ok(named
        .connect_timeout(CONNECT)
        .http2_keep_alive_interval(Duration::from_secs(20))
        .keep_alive_timeout(Duration::from_secs(5))
        .connect_with_connector_lazy(service_fn(move |_uri| {
            let (address, credentials) = (address.clone(), Arc::clone(&credentials));
            async move { credentials.connect(&address).await.map(TokioIo::new) }
        })))
}

impl Pool {
    /// Prepares connections to `host:port` addresses; none is opened yet.
    ///
    /// # Errors
    /// A file cannot be read, or an address is none.
    pub fn open(endpoints: &[String], credentials: &Credentials) -> Result<Self, OpenError> {
        if endpoints.is_empty() {
            return Err(OpenError::NoEndpoint);
        }
        let credentials = Arc::new(credentials.clone());
        Ok(Self {
            endpoints: endpoints.to_vec(),
            open: Mutex::new(Open::new(endpoints, &credentials)?),
            credentials,
            current: AtomicUsize::new(0),
        })
    }

    /// The node that is asked next.
    pub fn channel(&self) -> Channel {
        self.connection(self.current.load(Ordering::Relaxed)).1
    }

    /// The connection to one node, and when its like were opened. Where the certificate was renewed all are new.
    fn connection(&self, index: usize) -> (Instant, Channel) {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        if open.looked.elapsed() >= LOOK_EVERY {
            open.looked = Instant::now();
            if open.files != self.credentials.files() {
                self.renew(&mut open);
            }
        }
        #[expect(
            clippy::indexing_slicing,
            reason = "`open` refuses an empty list, and the index is below its length"
        )]
        let channel = open.channels[index % open.channels.len()].clone();
        (open.opened, channel)
    }

    /// Says whether there is another connection than the one that a node has refused: its certificate may have ended.
    fn opened_since(&self, refused: Instant) -> bool {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        if open.opened == refused && refused.elapsed() >= LOOK_EVERY {
            self.renew(&mut open);
        }
        open.opened != refused
    }

    /// Half of a new pair is left alone, and looked at again.
    fn renew(&self, open: &mut Open) {
        if let Ok(renewed) = Open::new(&self.endpoints, &self.credentials) {
            *open = renewed;
        }
    }

    /// Asks, again and elsewhere while nodes are unavailable, until the time is up.
    ///
    /// The request must be one that may be repeated: its request id is the same every time. A person's order is signed.
    ///
    /// # Errors
    /// The status of the last attempt.
    pub async fn call<M: Unary>(&self, message: &M, within: Duration) -> Result<M::Reply, Status> {
        let began = Instant::now();
        let signed = match wire::admin::signed_command::for_request(message) {
            Some(order) => Box::pin(self.sign(order, within)).await?,
            None => None,
        };
        self.send(message, signed.as_ref(), within.saturating_sub(began.elapsed()))
            .await
    }

    /// None for who is no person, and for a node of a release that knows no signatures: the cluster says what it makes of that.
    async fn sign(&self, order: AdminCommand, within: Duration) -> Result<Option<Signed>, Status> {
        let unusable = |error: OpenError| Status::unauthenticated(error.to_string());
        let (_, by) = self.credentials.name().map_err(unusable)?;
        if person(&by).is_none() {
            return Ok(None);
        }
        let cluster = match self.send(&IdentitiesGetAuthoritiesRequest {}, None, within).await {
            Err(status) if status.code() == Code::Unimplemented => return Ok(None),
            answer => answer?.cluster_id,
        };
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let at = Timestamp::from_nanos(u64::try_from(now.as_nanos()).unwrap_or(u64::MAX));
        let statement = Statement {
            cluster,
            by,
            at,
            order,
        };
        Ok(Some((at, self.credentials.sign(&statement).map_err(unusable)?)))
    }

    async fn send<M: Unary>(
        &self,
        message: &M,
        signed: Option<&Signed>,
        within: Duration,
    ) -> Result<M::Reply, Status> {
        let ask = |mut grpc: Grpc<Channel>, mut request: Request<M>| async move {
            if let Some((at, signature)) = signed {
                wire::admin::signed_command::attach(request.metadata_mut(), *at, signature);
            }
            let codec = ProstCodec::<M, M::Reply>::default();
            grpc.unary(request, path(M::RPC), codec).await
        };
        // Nobody waits for a node that is silent.
        if !M::RPC.is_stop() {
            return self.repeat(None, message, within, ask).await;
        }
        let (began, first) = (Instant::now(), self.current.load(Ordering::Relaxed));
        let mut asking: FuturesUnordered<_> = (0..self.endpoints.len())
            .zip(0..)
            .map(async |(next, before)| {
                let waits = COMPANY * before;
                tokio::time::sleep(waits.min(within)).await;
                let left = within.saturating_sub(waits);
                let asked = first.wrapping_add(next) % self.endpoints.len().max(1);
                self.repeat(Some(asked), message, left, ask).await
            })
            .collect();
        // Once several are asked, one may refuse what another has carried out, as where its files are older.
        let mut refused = Status::unavailable("no node was asked");
        let worth = |status: &Status| (is_final(status), error_detail(status).is_some());
        while let Some(answer) = asking.next().await {
            match answer {
                Ok(answer) => return Ok(answer),
                Err(status) if is_final(&status) && began.elapsed() < COMPANY => return Err(status),
                Err(status) if worth(&status) >= worth(&refused) => refused = status,
                Err(_) => {}
            }
        }
        Err(refused)
    }

    /// The same of a request that a stream answers: the time is for its beginning.
    ///
    /// # Errors
    /// The status of the last attempt.
    pub async fn follow<M: ServerStreaming>(
        &self,
        message: &M,
        within: Duration,
    ) -> Result<Streaming<M::Reply>, Status> {
        let ask = |mut grpc: Grpc<Channel>, request| async move {
            let codec = ProstCodec::<M, M::Reply>::default();
            grpc.server_streaming(request, path(M::RPC), codec).await
        };
        self.repeat(None, message, within, ask).await
    }

    /// Begins with the node that is asked next. An order that stops something is repeated once for each node: that begins with
    /// its `own`, and stays there once it was turned away, since the next may be silent.
    async fn repeat<M, T, F, Fut>(
        &self,
        own: Option<usize>,
        message: &M,
        within: Duration,
        ask: F,
    ) -> Result<T, Status>
    where
        M: Clone,
        F: Fn(Grpc<Channel>, Request<M>) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let deadline = Instant::now() + within;
        let (mut first, mut stays, mut backoff) = (own, None, BACKOFF_FIRST);
        // What a node said is worth more than that another could not be reached.
        let mut told: Option<Status> = None;
        loop {
            let chosen = first.take().or(stays);
            let asked = chosen.unwrap_or_else(|| self.current.load(Ordering::Relaxed));
            let (opened, channel) = self.connection(asked);
            let left = deadline.saturating_duration_since(Instant::now());
            let patience = if self.endpoints.len() > 1 {
                (left / PATIENCE_PART).max(PATIENCE_LEAST).min(left)
            } else {
                left
            };
            let mut request = Request::new(message.clone());
            request.set_timeout(patience);
            let mut grpc = Grpc::new(channel);
            let asking = async {
                let unreachable = |error| Status::unknown(format!("not ready: {}", causes(&error)));
                grpc.ready().await.map_err(unreachable)?;
                ask(grpc, request).await
            };
            let status = match tokio::time::timeout(patience, asking).await {
                Ok(Ok(answer)) => {
                    if chosen.is_some() {
                        self.current.store(asked, Ordering::Relaxed);
                    }
                    return Ok(answer.into_inner());
                }
                Ok(Err(status)) if status.code() == Code::Unauthenticated && self.opened_since(opened) => {
                    continue;
                }
                Ok(Err(status)) if is_final(&status) => return Err(status),
                Ok(Err(status)) => status,
                Err(_elapsed) => Status::unavailable("no answer in time"),
            };
            self.turn_from(asked, &status);
            if own == Some(asked) && was_turned_away(&status) {
                (stays, backoff) = (own, INSIST);
            }
            let status = match error_detail(&status) {
                Some(_) => {
                    told = Some(status.clone());
                    status
                }
                None => Status::new(
                    status.code(),
                    format!("{}: {}", self.endpoint(asked), said(&status)),
                ),
            };
            if Instant::now() + backoff >= deadline {
                return Err(told.unwrap_or(status));
            }
            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(BACKOFF_LAST);
        }
    }

    /// Moves on from a node that could not answer: to the leader it names, else to the next.
    fn turn_from(&self, asked: usize, status: &Status) {
        let leader = error_detail(status)
            .and_then(|error| error.leader)
            .map(|leader| leader.grpc_addr);
        let named = leader.and_then(|leader| self.endpoints.iter().position(|endpoint| *endpoint == leader));
        let next = named
            .filter(|named| *named != asked)
            .unwrap_or(asked.wrapping_add(1) % self.endpoints.len().max(1));
        // Another task may have moved already: then its choice stands.
        let _moved = self
            .current
            .compare_exchange(asked, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    fn endpoint(&self, index: usize) -> &str {
        self.endpoints.get(index).map_or("", String::as_str)
    }
}

/// Whether asking again cannot help.
fn is_final(status: &Status) -> bool {
    match status.code() {
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled => false,
        // A transport that broke under a request surfaces as unknown, without any detail of ours.
        Code::Unknown | Code::Internal => error_detail(status).is_some(),
        _ => true,
    }
}

fn was_turned_away(status: &Status) -> bool {
    let causes = std::iter::successors(status.source(), |&cause| cause.source());
    let mut errors = causes.filter_map(|cause| cause.downcast_ref::<io::Error>());
    errors.any(|error| error.kind() == TURNED_AWAY)
}

/// The `haltgate-error` detail that every refusal of a node carries.
pub fn error_detail(status: &Status) -> Option<Error> {
    let bytes = status.metadata().get_bin("haltgate-error-bin")?.to_bytes().ok()?;
    Error::decode(bytes).ok()
}

/// A status that no node gave, in words. A certificate that is refused ends a connection after its handshake.
fn said(status: &Status) -> String {
    match status.source() {
        Some(why) if status.message() == "transport error" => format!(
            "the connection was closed: a node does so where it does not accept the certificate (revoked, expired, or of \
             another authority: `haltgate pki inspect` tells; use another), and when it stops: {}",
            causes(why)
        ),
        Some(_) | None => status.message().to_owned(),
    }
}

fn path(rpc: Rpc) -> PathAndQuery {
    PathAndQuery::from_static(rpc.route())
}

fn causes(error: &dyn std::error::Error) -> String {
    let mut words = error.to_string();
    let mut cause = error.source();
    while let Some(next) = cause {
        words.push_str(": ");
        // Some name a page for programmers.
        let said = next.to_string();
        words.push_str(said.split(": https://").next().unwrap_or_default());
        cause = next.source();
    }
    words
}
