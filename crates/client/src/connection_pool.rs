//! Connections to the nodes of a cluster, with retries and failover.
//!
//! The pool sends each request to the node that last responded. If that node fails, the pool
//! switches to the leader that the error names, or otherwise to the next node. If a follower serves
//! an agent's requests, the pool looks for the leader in the background and switches to it.
//!
//! Stop commands, such as engaging the kill switch, are hedged: if one node has not responded after
//! a short delay, the command is also sent to the next, and the first success is returned. An
//! unresponsive node therefore cannot hold them up.

use std::error::Error as _;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::{BoxFuture, select_ok};
use futures::stream::FuturesUnordered;
use haltgate_protocol::agent::PROGRESS_INTERVAL;
use haltgate_protocol::codec::{Bytes, BytesCodec, decode_response, encode};
use haltgate_protocol::proto::haltgate::admin::v1::HaltsListRequest;
use haltgate_protocol::rpc::{NOT_LEADER_HEADER, Rpc, ServerStreaming, Unary};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;
use tower::service_fn;

use crate::bearer_token::Bearer;
use crate::leader_search::{SearchSchedule, find_leader};
use crate::multiplex::Streams;
use crate::retry::{Liveness, RetryPolicy, age_of_allow, jitter, random};
use crate::status::error_detail;
use crate::tls::{Credentials, FileVersions, HANDSHAKE_DROPPED, OpenError};
use crate::transport::{Stream, Transport};
use crate::unanswered::UnansweredCalls;

/// The delay before the first retry. It doubles with each retry, so that retries do not add to an
/// overload.
const BACKOFF_INITIAL: Duration = Duration::from_millis(5);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// The longest delay of a stop command, which also ignores the delays that nodes ask for.
const STOP_BACKOFF_MAX: Duration = Duration::from_millis(100);
/// The retry delay for a stop command whose TLS handshake was dropped. It is short because hundreds
/// of attempts may be needed: if a node is flooded with connections from the client's address, it
/// may accept only one handshake in twenty.
const HANDSHAKE_RETRY_INTERVAL: Duration = Duration::from_millis(1);
/// The number of handshakes that such a retry starts at once. A flooded node is slow to drop each
/// one, so too few consecutive attempts fit into a second.
const PARALLEL_HANDSHAKES: usize = 16;
/// The error for an ALLOW that a halt may have overtaken.
const STALE_ALLOW: &str =
    "the response arrived too late to be used; set a longer timeout for a distant cluster";
/// The time that a stop command waits for one node before it is also sent to the next.
const HEDGE_DELAY: Duration = Duration::from_millis(250);
/// How often the certificate files are checked for changes, and the minimum time between
/// reconnections. Nodes reject requests on a connection whose certificate has expired.
const CERTIFICATE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for establishing a connection, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The API key or token of a request, if it has one.
pub(crate) type Authorization<'a> = Option<&'a Bearer>;

/// A future that returns an encoded response. Boxing it prevents every calling crate from compiling
/// its own copy.
type ResponseFuture<'a> = BoxFuture<'a, Result<Response<Bytes>, Status>>;

/// Connections to all nodes of a cluster. Each one is opened on first use, and reopened after a
/// failure or a certificate renewal.
#[derive(Debug)]
pub struct Pool {
    pub(crate) endpoints: Vec<String>,
    transport: Arc<Transport>,
    /// The index of the preferred node, to which requests are sent first.
    preferred: Arc<AtomicUsize>,
    leader_search: Mutex<SearchSchedule>,
    /// Whether this pool has been given a stop command. Only then does it start parallel
    /// handshakes, with which a fleet of agents would overload a node further.
    has_stop_command: Arc<AtomicBool>,
    connections: Mutex<Connections>,
    pub(crate) unanswered: Arc<UnansweredCalls>,
    /// The login token that all requests carry, if the pool belongs to a login.
    pub(crate) login: Option<Bearer>,
}

/// Held while this process waits for its user to confirm a request.
static CONFIRMATIONS: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// The connections that were created for one version of the certificate files.
#[derive(Debug)]
struct Connections {
    /// One connection for each endpoint, in the same order.
    nodes: Vec<Connection>,
    file_versions: FileVersions,
    /// The time at which the channels were created. It also identifies this set of channels.
    opened: Instant,
    /// The time at which the certificate files were last checked for changes.
    checked: Instant,
}

/// The channel to one node, and the `Multiplex` streams that are open on it.
#[derive(Debug, Clone)]
struct Connection {
    channel: Channel,
    streams: Arc<Streams>,
    liveness: Arc<Liveness>,
}

/// One attempt to send a request to one node.
struct Attempt {
    connection: Connection,
    unanswered: Arc<UnansweredCalls>,
    authorization: Option<AsciiMetadataValue>,
    timeout: Duration,
}

impl Attempt {
    /// Waits until the channel can take a request, and builds the request.
    async fn prepare<M: Clone>(&self, message: &M) -> Result<(Grpc<Channel>, Request<M>), Status> {
        let mut grpc = Grpc::new(self.connection.channel.clone());
        let unreachable = |error| Status::unknown(format!("the connection is not ready: {}", causes(&error)));
        grpc.ready().await.map_err(unreachable)?;
        let mut request = Request::new(message.clone());
        request.set_timeout(self.timeout);
        if let Some(value) = &self.authorization {
            request.metadata_mut().insert("authorization", value.clone());
        }
        Ok((grpc, request))
    }

    /// Sends an encoded message as a unary RPC.
    fn unary<'a>(&'a self, rpc: Rpc, message: &'a Bytes) -> ResponseFuture<'a> {
        Box::pin(async move {
            let (mut grpc, mut request) = self.prepare(message).await?;
            let mut count = self.unanswered.attach(request.metadata_mut());
            let result = grpc.unary(request, path(rpc), BytesCodec).await;
            count.finish(&result);
            result
        })
    }

    /// Sends the message on a stream if that is wanted and possible, and otherwise as a unary RPC.
    async fn send<M: Unary>(&self, message: &M, is_multiplexed: bool) -> Result<Response<M::Reply>, Status> {
        let Connection { channel, streams, .. } = &self.connection;
        // Only a unary RPC has headers, in which unanswered calls are reported.
        if is_multiplexed
            && self.unanswered.is_empty()
            && let Some(result) = streams.call(&self.authorization, message, self.timeout).await
        {
            return result;
        }
        let response = self.unary(M::RPC, &encode(message)).await?;
        if is_multiplexed {
            streams.open(channel, &self.authorization);
        }
        decode_response(response)
    }
}

impl Connections {
    fn new(
        endpoints: &[String],
        transport: &Arc<Transport>,
        has_stop_command: &Arc<AtomicBool>,
    ) -> Result<Self, OpenError> {
        // Record the metadata before reading the files, so that a concurrent change causes another
        // reload.
        let file_versions = transport.file_versions();
        let nodes = endpoints.iter().map(|endpoint| {
            channel(endpoint, transport, has_stop_command).map(|channel| Connection {
                channel,
                streams: Arc::default(),
                liveness: Arc::default(),
            })
        });
        Ok(Self {
            nodes: nodes.collect::<Result<_, _>>()?,
            file_versions,
            opened: Instant::now(),
            checked: Instant::now(),
        })
    }
}

fn channel(
    endpoint: &str,
    transport: &Arc<Transport>,
    has_stop_command: &Arc<AtomicBool>,
) -> Result<Channel, OpenError> {
    // Fail now if the files are unusable. Each connection builds its own TLS configuration later.
    let authority = transport.check(endpoint)?;
    let (address, transport) = (endpoint.to_owned(), Arc::clone(transport));
    let has_stop_command = Arc::clone(has_stop_command);
    // The scheme is `http` because the custom connector performs the TLS handshake.
    let builder =
        Endpoint::from_shared(format!("http://{authority}")).map_err(|error| OpenError::Endpoint {
            endpoint: endpoint.to_owned(),
            reason: causes(&error),
        })?;
    Ok(builder
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(Duration::from_secs(20))
        .keep_alive_timeout(Duration::from_secs(5))
        .connect_with_connector_lazy(service_fn(move |_uri| {
            let (address, transport) = (address.clone(), Arc::clone(&transport));
            let is_urgent = has_stop_command.load(Ordering::Relaxed);
            async move { connect(&transport, &address, is_urgent).await.map(TokioIo::new) }
        })))
}

/// Connects to a node. If it drops the handshake of an urgent connection, this starts several.
async fn connect(transport: &Transport, address: &str, is_urgent: bool) -> io::Result<Box<dyn Stream>> {
    match transport.connect(address).await {
        Err(error) if is_urgent && error.kind() == HANDSHAKE_DROPPED => {
            let attempts = (0..PARALLEL_HANDSHAKES).map(|_| Box::pin(transport.connect(address)));
            select_ok(attempts).await.map(|(stream, _others)| stream)
        }
        result => result,
    }
}

impl Pool {
    /// Creates a pool for these `host:port` addresses without connecting yet.
    ///
    /// # Errors
    /// Fails if a credential file is unreadable or malformed, or if the addresses are missing or
    /// invalid.
    pub fn open(endpoints: &[String], credentials: &Credentials) -> Result<Self, OpenError> {
        Self::new(endpoints, Transport::Certificate(credentials.clone()))
    }

    pub(crate) fn new(endpoints: &[String], transport: Transport) -> Result<Self, OpenError> {
        if endpoints.is_empty() {
            return Err(OpenError::NoEndpoint);
        }
        let (transport, has_stop_command) = (Arc::new(transport), Arc::default());
        Ok(Self {
            endpoints: endpoints.to_vec(),
            connections: Mutex::new(Connections::new(endpoints, &transport, &has_stop_command)?),
            has_stop_command,
            transport,
            preferred: Arc::default(),
            leader_search: Mutex::default(),
            unanswered: Arc::default(),
            login: None,
        })
    }

    /// Returns whether the requests carry a login.
    pub const fn has_login(&self) -> bool {
        self.login.is_some()
    }

    /// Creates a pool for the same nodes that has its own connections.
    pub(crate) fn duplicate(&self) -> Result<Self, OpenError> {
        Ok(Self {
            endpoints: self.endpoints.clone(),
            connections: Mutex::new(Connections::new(
                &self.endpoints,
                &self.transport,
                &self.has_stop_command,
            )?),
            has_stop_command: Arc::clone(&self.has_stop_command),
            transport: Arc::clone(&self.transport),
            preferred: Arc::new(AtomicUsize::new(self.preferred.load(Ordering::Relaxed))),
            leader_search: Mutex::default(),
            unanswered: Arc::clone(&self.unanswered),
            login: self.login.clone(),
        })
    }

    /// Returns whether a node responds within `timeout`. The request needs no credential, because a
    /// rejection is also a response.
    pub(crate) async fn is_reachable(&self, timeout: Duration) -> bool {
        let result = self.call(&HaltsListRequest::default(), timeout).await;
        result.map_or_else(|status| error_detail(&status).is_some(), |_| true)
    }

    /// Starts at a random node, so that a fleet's connections are spread over the cluster.
    pub(crate) fn prefer_random_node(&self) {
        let node = usize::from(random()) % self.endpoints.len().max(1);
        self.preferred.store(node, Ordering::Relaxed);
    }

    /// Returns the channel to the currently preferred node.
    pub fn channel(&self) -> Channel {
        self.connection(self.preferred.load(Ordering::Relaxed)).1.channel
    }

    /// Returns the time at which the channels were created, and the connection to one node. All
    /// channels are replaced if the certificate files have changed.
    fn connection(&self, index: usize) -> (Instant, Connection) {
        let mut connections = self.connections.lock();
        if connections.checked.elapsed() >= CERTIFICATE_POLL_INTERVAL {
            connections.checked = Instant::now();
            if connections.file_versions != self.transport.file_versions() {
                self.renew(&mut connections);
            }
        }
        #[expect(
            clippy::indexing_slicing,
            reason = "`Pool::open` rejects an empty list, and the index is reduced modulo the length"
        )]
        let connection = connections.nodes[index % connections.nodes.len()].clone();
        (connections.opened, connection)
    }

    /// Reconnects after a node has rejected a client certificate, possibly because it expired.
    /// `rejected_opened` is the `opened` time of the rejected connections. If the current
    /// connections have another time, a concurrent request has already replaced them.
    ///
    /// Returns whether newer connections are now available. Reconnecting is rate limited, so a
    /// certificate that stays invalid does not cause an endless loop.
    fn try_reconnect(&self, rejected_opened: Instant) -> bool {
        // A new connection cannot make an API key valid, and other keys share this one.
        if self.credentials().is_none() {
            return false;
        }
        let mut connections = self.connections.lock();
        if connections.opened == rejected_opened && rejected_opened.elapsed() >= CERTIFICATE_POLL_INTERVAL {
            self.renew(&mut connections);
        }
        connections.opened != rejected_opened
    }

    fn credentials(&self) -> Option<&Credentials> {
        match &*self.transport {
            Transport::Certificate(credentials) => Some(credentials),
            Transport::ApiKey { .. } | Transport::Proxy(_) => None,
        }
    }

    /// Replaces the connections. If the files are inconsistent because only one has been renewed so
    /// far, the old connections remain until the next check.
    fn renew(&self, connections: &mut Connections) {
        if let Ok(renewed) = Connections::new(&self.endpoints, &self.transport, &self.has_stop_command) {
            *connections = renewed;
        }
    }

    /// Sends a request, and retries it on other nodes after transient failures until `timeout`
    /// expires.
    ///
    /// The request must be idempotent, because every attempt carries the same request ID.
    ///
    /// # Errors
    /// Returns a permanent error immediately. On timeout, returns the last error that a node sent,
    /// or otherwise the last connection error.
    pub async fn call<M: Unary>(&self, message: &M, timeout: Duration) -> Result<M::Reply, Status> {
        let request = encode(message);
        let send = || self.call_encoded(M::RPC, request.clone(), timeout);
        let needs_confirmation = |result: &Result<_, Status>| {
            let code = result
                .as_ref()
                .err()
                .map(|status| crate::RpcError::from_status(status).code);
            code == Some(haltgate_protocol::Code::ConfirmationRequired)
        };
        let mut result = send().await;
        if let Some(Bearer::Changing(login)) = &self.login
            && needs_confirmation(&result)
        {
            // The user confirms one request at a time, and that can also permit the waiting ones.
            let _turn = CONFIRMATIONS.lock().await;
            result = send().await;
            if needs_confirmation(&result) {
                login.confirm(M::RPC, request.clone()).await?;
                result = send().await;
            }
        }
        decode_response(result?).map(Response::into_inner)
    }

    /// Works like [`Pool::call`], but takes and returns the protobuf encoding of the messages.
    pub fn call_encoded(&self, rpc: Rpc, message: Bytes, timeout: Duration) -> ResponseFuture<'_> {
        self.send(None, rpc, message, RetryPolicy::within(timeout))
    }

    /// Sends an agent's request like [`Pool::call`], and returns the response with its metadata.
    pub(crate) async fn call_as<M: Unary>(
        &self,
        authorization: Authorization<'_>,
        message: &M,
        policy: RetryPolicy,
    ) -> Result<Response<M::Reply>, Status> {
        let response = self.send(authorization, M::RPC, encode(message), policy).await;
        response
            .and_then(decode_response)
            .inspect(|response| self.follow_leader_hint(response))
            .inspect_err(|status| self.unanswered.record_failure(M::RPC, status))
    }

    /// Works like [`Pool::call_as`] for the requests of a tool call. They can use a stream, and an
    /// ALLOW that is too old is requested again.
    pub(crate) async fn call_for_tool<M: Unary>(
        &self,
        authorization: Authorization<'_>,
        message: &M,
        policy: RetryPolicy,
        is_multiplexed: bool,
    ) -> Result<Response<M::Reply>, Status> {
        let invoke = |attempt: Attempt| async move {
            let started = Instant::now();
            let response = attempt.send(message, is_multiplexed).await?;
            match age_of_allow(response.get_ref(), started.elapsed()) {
                Some(age) if age > policy.age_max => Err(Status::unavailable(STALE_ALLOW)),
                Some(_) | None => Ok(response),
            }
        };
        let response = self.retry(None, authorization, policy, invoke).await;
        response
            .inspect(|response| self.follow_leader_hint(response))
            .inspect_err(|status| self.unanswered.record_failure(M::RPC, status))
    }

    /// Starts a background search for the leader if a follower sent `response` and a search is due.
    fn follow_leader_hint<T>(&self, response: &Response<T>) {
        let has_hint = self.endpoints.len() > 1 && response.metadata().contains_key(NOT_LEADER_HEADER);
        if !has_hint || !self.leader_search.lock().record_hint() {
            return;
        }
        let preferred = Arc::clone(&self.preferred);
        let current = preferred.load(Ordering::Relaxed);
        let others = (0..self.endpoints.len()).filter(|node| *node != current);
        let candidates = others.map(|node| (node, self.connection(node).1.channel));
        let search = find_leader(candidates.collect());
        tokio::spawn(async move {
            if let Some(leader) = search.await {
                // If a failure has caused a switch in the meantime, keep that choice.
                let _moved =
                    preferred.compare_exchange(current, leader, Ordering::Relaxed, Ordering::Relaxed);
            }
        });
    }

    /// Sends a unary request with retries. Only stop commands are hedged.
    fn send<'a>(
        &'a self,
        authorization: Authorization<'a>,
        rpc: Rpc,
        message: Bytes,
        policy: RetryPolicy,
    ) -> ResponseFuture<'a> {
        Box::pin(async move {
            let message = &message;
            let invoke = |attempt: Attempt| async move { attempt.unary(rpc, message).await };
            match rpc.is_stop() {
                true => self.hedge(authorization, policy, invoke).await,
                false => self.retry(None, authorization, policy, invoke).await,
            }
        })
    }

    /// Starts one retry loop per node, each `HEDGE_DELAY` after the previous one, and returns the
    /// first success.
    async fn hedge<Fut: Future<Output = Result<Response<Bytes>, Status>>>(
        &self,
        authorization: Authorization<'_>,
        policy: RetryPolicy,
        invoke: impl Fn(Attempt) -> Fut + Copy,
    ) -> Result<Response<Bytes>, Status> {
        self.has_stop_command.store(true, Ordering::Relaxed);
        let (started, first) = (Instant::now(), self.preferred.load(Ordering::Relaxed));
        let mut in_flight: FuturesUnordered<_> = (0..self.endpoints.len())
            .zip(0..)
            .map(async |(offset, position)| {
                let delay = HEDGE_DELAY * position;
                tokio::time::sleep(delay.min(policy.timeout)).await;
                let remaining = RetryPolicy::within(policy.timeout.saturating_sub(delay));
                let node = first.wrapping_add(offset) % self.endpoints.len().max(1);
                self.retry(Some(node), authorization, remaining, invoke).await
            })
            .collect();
        // After `HEDGE_DELAY`, several nodes have the request. One may reject it while another
        // executes it, for example if their certificate files differ. An error is therefore
        // returned only after every attempt has failed.
        let mut best_error = Status::unavailable("the request was not sent to any node");
        // The best error is a permanent one, or else one that a node sent rather than a connection
        // failure. A permanent error before `HEDGE_DELAY` is final, because no other loop has
        // started.
        let rank = |status: &Status| (is_permanent(status), error_detail(status).is_some());
        while let Some(response) = in_flight.next().await {
            match response {
                Ok(response) => return Ok(response),
                Err(status) if is_permanent(&status) && started.elapsed() < HEDGE_DELAY => {
                    return Err(status);
                }
                Err(status) if rank(&status) >= rank(&best_error) => best_error = status,
                Err(_) => {}
            }
        }
        Err(best_error)
    }

    /// Opens a server stream, with the same retries as [`Pool::call`]. The timeout applies only to
    /// opening the stream.
    ///
    /// # Errors
    /// Fails in the same cases as [`Pool::call`].
    pub async fn subscribe<M: ServerStreaming>(
        &self,
        message: &M,
        timeout: Duration,
    ) -> Result<Streaming<M::Reply>, Status> {
        self.subscribe_as(None, message, RetryPolicy::within(timeout))
            .await
    }

    pub(crate) async fn subscribe_as<M: ServerStreaming>(
        &self,
        authorization: Authorization<'_>,
        message: &M,
        policy: RetryPolicy,
    ) -> Result<Streaming<M::Reply>, Status> {
        let invoke = |attempt: Attempt| async move {
            let (mut grpc, request) = attempt.prepare(message).await?;
            let codec = ProstCodec::<M, M::Reply>::default();
            grpc.server_streaming(request, path(M::RPC), codec).await
        };
        let response = self.retry(None, authorization, policy, invoke).await;
        response.map(Response::into_inner)
    }

    /// Sends a request with `invoke` until it succeeds, fails permanently or runs out of time.
    ///
    /// For an ordinary request, `assigned` is `None`, and each attempt goes to the preferred node.
    /// A stop command runs one loop per node. The first attempt of each loop goes to its `assigned`
    /// node, and later attempts go to the preferred node. However, if the assigned node drops the
    /// TLS handshake, it is running but overloaded. The loop then keeps retrying that node, because
    /// the others may be unresponsive.
    async fn retry<T, F, Fut>(
        &self,
        assigned: Option<usize>,
        authorization: Authorization<'_>,
        policy: RetryPolicy,
        invoke: F,
    ) -> Result<Response<T>, Status>
    where
        F: Fn(Attempt) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        // The gRPC port ignores API keys, so the request would act as the certificate's identity.
        if authorization.is_some() && self.credentials().is_some() {
            return Err(Status::unauthenticated(
                "a client with a certificate cannot use an API key; create it with `Client::connect`",
            ));
        }
        let deadline = Instant::now() + policy.timeout;
        let bearer = authorization.or(self.login.as_ref());
        let mut header = match bearer {
            Some(bearer) => Some(bearer.header(None, deadline).await?),
            None => None,
        };
        let mut renewable = bearer.filter(|bearer| matches!(bearer, Bearer::Changing(_)));
        // A request with a short timeout needs short pauses to get enough attempts.
        let backoff_max = match assigned {
            Some(_) => STOP_BACKOFF_MAX,
            None => (policy.timeout / 10).clamp(STOP_BACKOFF_MAX, BACKOFF_MAX),
        };
        let (mut failures, mut was_stale, mut silence_max) = (0, false, policy.silence_max);
        // `first` is the node for the first attempt only. `pinned` is the node for all further
        // attempts, and is set once the assigned node has dropped a handshake.
        let (mut first, mut pinned, mut backoff) = (assigned, None, BACKOFF_INITIAL);
        // An error from a node is more informative than a later failure to reach another node.
        let mut node_error: Option<Status> = None;
        // The last attempt may have almost no time, so its timeout must not hide an earlier cause.
        let mut connection_error: Option<Status> = None;
        loop {
            let chosen = first.take().or(pinned);
            let node = chosen.unwrap_or_else(|| self.preferred.load(Ordering::Relaxed));
            let (opened, connection) = self.connection(node);
            let remaining = deadline.saturating_duration_since(Instant::now());
            // Probing helps only if the first probe is sent before `silence_max` ends.
            let is_probed = policy.waits_for_slow_node && silence_max > PROGRESS_INTERVAL;
            let has_alternative = self.endpoints.len() > 1;
            let attempt_timeout = match has_alternative && !is_probed {
                true => remaining.min(silence_max),
                false => remaining,
            };
            let started = Instant::now();
            let in_flight = invoke(Attempt {
                connection: connection.clone(),
                unanswered: Arc::clone(&self.unanswered),
                authorization: header.clone(),
                timeout: attempt_timeout,
            });
            let silence = connection.liveness.until_silent(&connection.channel, silence_max);
            let result = tokio::select! {
                biased;
                result = tokio::time::timeout(attempt_timeout, in_flight) => result.map_err(drop),
                () = silence, if has_alternative && is_probed => Err(()),
            };
            let has_timed_out = result.is_err() || started.elapsed() >= attempt_timeout;
            let status = match result {
                Ok(Err(status)) if status.message() == STALE_ALLOW => {
                    // The handshake may have taken the time, so the node gets a second attempt.
                    was_stale = !was_stale;
                    if was_stale && Instant::now() < deadline {
                        continue;
                    }
                    status
                }
                Ok(Ok(response)) => {
                    connection.liveness.record_response();
                    // Later requests should go to the node that responded.
                    if chosen.is_some() {
                        self.preferred.store(node, Ordering::Relaxed);
                    }
                    return Ok(response);
                }
                // The certificate may have been renewed, so retry immediately on new connections.
                Ok(Err(status)) if status.code() == Code::Unauthenticated && self.try_reconnect(opened) => {
                    continue;
                }
                Ok(Err(status)) if status.code() == Code::Unauthenticated && renewable.is_some() => status,
                Ok(Err(status)) if policy.retries_rate_limits && is_rate_limit(&status) => status,
                Ok(Err(status)) if is_permanent(&status) => return Err(status),
                Ok(Err(status)) => status,
                Err(()) => Status::unavailable("request timed out"),
            };
            // Any slow failure counts, because the node's timeout error can arrive just before ours.
            if started.elapsed() > silence_max / 2 {
                silence_max = silence_max.saturating_mul(2);
            }
            if let Some(bearer) = renewable.take_if(|_| status.code() == Code::Unauthenticated) {
                header = Some(bearer.header(header.as_ref(), deadline).await?);
                continue;
            }
            // An overloaded node refuses a request after a long wait. Another attempt would only add load.
            let is_refusal = error_detail(&status).is_some_and(|error| error.retry_after_ms > 0);
            if is_refusal && started.elapsed() > deadline.saturating_duration_since(Instant::now()) {
                return Err(status);
            }
            failures += 1;
            let is_rate_limited = is_rate_limit(&status);
            if !is_rate_limited {
                self.fail_over(node, &status);
            }
            // A node's outage says nothing about the others, so each is tried before the client waits.
            let must_wait = assigned.is_none() && (is_rate_limited || failures >= self.endpoints.len());
            let detail = error_detail(&status).filter(|_| must_wait);
            let retry_after = Duration::from_millis(detail.map_or(0, |error| error.retry_after_ms));
            if assigned == Some(node) && is_handshake_dropped(&status) {
                (pinned, backoff) = (assigned, HANDSHAKE_RETRY_INTERVAL);
            }
            // Remember an error that a node sent, and add the address to a connection error.
            let status = match error_detail(&status) {
                Some(_) => {
                    node_error = Some(status.clone());
                    status
                }
                None => {
                    let endpoint = self.endpoints.get(node).map_or("", String::as_str);
                    let status = Status::new(status.code(), format!("{endpoint}: {}", describe(&status)));
                    if !has_timed_out {
                        connection_error = Some(status.clone());
                    }
                    status
                }
            };
            backoff = backoff.max(retry_after).min(backoff_max);
            let pause = retry_after.saturating_add(backoff / 2 + jitter(backoff / 2));
            if pause >= deadline.saturating_duration_since(Instant::now()) {
                return Err(node_error.or(connection_error).unwrap_or(status));
            }
            tokio::time::sleep(pause).await;
            backoff *= 2;
        }
    }

    /// Switches from a node that failed to the leader that its error names, or otherwise to the
    /// next node.
    fn fail_over(&self, node: usize, status: &Status) {
        let leader = error_detail(status).and_then(|error| error.leader);
        let leader = leader.and_then(|leader| {
            self.endpoints
                .iter()
                .position(|address| *address == leader.grpc_addr)
        });
        let next = match leader {
            Some(leader) if leader != node => leader,
            _ => node.wrapping_add(1) % self.endpoints.len().max(1),
        };
        // If another task has already switched nodes, keep its choice.
        let _moved = self
            .preferred
            .compare_exchange(node, next, Ordering::Relaxed, Ordering::Relaxed);
    }
}

/// Returns whether the error is permanent, so that retrying cannot help.
fn is_permanent(status: &Status) -> bool {
    match status.code() {
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled => false,
        // A connection failure during a request also has these codes, but no Haltgate error detail.
        Code::Unknown | Code::Internal | Code::ResourceExhausted => error_detail(status).is_some(),
        _ => true,
    }
}

/// Returns whether a node rejected the request only until a time that it has stated.
fn is_rate_limit(status: &Status) -> bool {
    let code = haltgate_protocol::Code::RateLimited.as_str();
    error_detail(status).is_some_and(|error| error.code == code && error.retry_after_ms > 0)
}

/// Returns whether the node closed the connection during the TLS handshake, which it does when it
/// has too many handshakes in progress.
fn is_handshake_dropped(status: &Status) -> bool {
    let causes = std::iter::successors(status.source(), |&cause| cause.source());
    let mut errors = causes.filter_map(|cause| cause.downcast_ref::<io::Error>());
    errors.any(|error| error.kind() == HANDSHAKE_DROPPED)
}

/// Describes an error that did not come from a node. In TLS 1.3, a rejected client certificate
/// appears as a connection that closes after the handshake.
fn describe(status: &Status) -> String {
    match status.source() {
        Some(cause) if status.message() == "transport error" => format!(
            "the connection was closed, either because the node is shutting down or because it rejected the client \
             certificate as revoked, expired or untrusted (check it with `haltgate access pki inspect`): {}",
            causes(cause)
        ),
        Some(_) | None => status.message().to_owned(),
    }
}

fn path(rpc: Rpc) -> PathAndQuery {
    PathAndQuery::from_static(rpc.route())
}

/// Formats an error and its chain of causes.
fn causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(next) = cause {
        text.push_str(": ");
        // Some library errors end with a link to developer documentation, which does not help
        // users.
        let cause_text = next.to_string();
        text.push_str(cause_text.split(": https://").next().unwrap_or_default());
        cause = next.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::{AtomicBool, Duration, Ordering, Pool, Response, RetryPolicy, Status, Transport};

    #[tokio::test(start_paused = true)]
    async fn timeout_of_the_last_attempt_does_not_hide_an_earlier_error() {
        let transport = Transport::ApiKey { ca: "".into() };
        let pool = Pool::new(&["unix:///unused".to_owned()], transport).unwrap();
        let is_retry = AtomicBool::new(false);
        let invoke = |_| async {
            if is_retry.swap(true, Ordering::Relaxed) {
                std::future::pending::<()>().await;
            }
            Err::<Response<()>, _>(Status::unavailable("untrusted certificate"))
        };
        let policy = RetryPolicy::within(Duration::from_secs(5));
        let error = pool.retry(None, None, policy, invoke).await.unwrap_err();
        assert!(error.message().ends_with("untrusted certificate"));
    }
}
