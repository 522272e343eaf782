//! The listener, its connections and the graceful shutdown.

#![expect(missing_debug_implementations, reason = "these types contain secrets")]

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use haltgate_client::Client;
use haltgate_model_api::Family;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::{LazyConfigAcceptor, TlsAcceptor};
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::cluster::sessions::SingleRun;
use crate::config::{ACCEPT_RETRY_DELAY, Config, StartError};
use crate::failure::Failure;
use crate::forward_proxy::{self, Peer, Upgrade, UpgradeSlot};
use crate::http::reply::{Body, Cut, Reply};
use crate::http::{inbound, target};
use crate::interception::{InterceptedHost, PROXY_USER};
use crate::state::State;
use crate::telemetry::metrics::Labels;
use crate::telemetry::totals::Totals;

/// The number of connections beyond the limit that are accepted in order to be refused.
const REFUSALS_MAX: usize = 128;
/// How long a client gets to send the request that is refused.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);
const BACKLOG: u32 = 4_096;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection may wait for the head of its next request. It exceeds the idle timeout of
/// most load balancers, so that they close a connection first.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// How long the client of an evicted connection gets to read a response that is complete.
const LAST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The size of a connection's buffers, which also limits the head of a request.
const BUFFER_BYTES_MAX: usize = 32 << 10;
/// How long connections may take to send the error events at the end of a shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a program's exit waits for charges that are expected soon.
const EXIT_WAIT_MAX: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A proxy that is listening. It accepts connections once [`Proxy::serve`] runs.
pub struct Proxy {
    listener: TcpListener,
    tls: Option<TlsAcceptor>,
    state: Arc<State>,
}

/// The URLs at which a program reaches a private proxy. They contain its secret.
#[derive(Serialize, Deserialize)]
pub struct ProxyUrls {
    /// The URL for the SDKs, which is also the prefix of the base URLs.
    pub proxy_url: String,
    /// The value for a base URL variable, such as `PROXY_URL/openai/v1`, by the upstream's name.
    pub base_urls: BTreeMap<String, String>,
    /// Set if the proxy [intercepts](SingleRun::intercepts).
    pub https_proxy: Option<HttpsProxy>,
}

/// Observes and ends the requests of a proxy that is serving.
pub struct ProxyHandle(Arc<State>);

/// What a command needs in order to use the proxy of a single run as its HTTPS proxy.
#[derive(Serialize, Deserialize)]
pub struct HttpsProxy {
    /// The URL, which contains the credentials of the run.
    pub url: String,
    /// The certificate of the CA for the intercepted hosts, in PEM format.
    pub ca_certificate: String,
}

impl Proxy {
    /// Checks the configuration and starts to listen. Each request supplies its own API key for
    /// `client`, unless there is a `single_run`. The client's timeout should cover a leader election.
    ///
    /// # Errors
    /// Fails if a setting is invalid, cloud credentials are missing, or the address is not
    /// available.
    pub async fn bind(
        mut config: Config,
        client: Client,
        single_run: Option<SingleRun>,
    ) -> Result<Self, StartError> {
        let tls = config.tls.as_ref().map(crate::tls::acceptor).transpose()?;
        let requested = config.listen;
        let (address, listener) = listen(requested).map_err(|error| StartError::Listen(requested, error))?;
        config.listen = address;
        let state = Arc::new(Box::pin(State::new(config, client, single_run)).await?);
        Ok(Self { listener, tls, state })
    }

    /// Returns the scheme and the address, such as `http://127.0.0.1:4000`.
    pub fn origin(&self) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        format!("{scheme}://{}", self.state.config.listen)
    }

    /// Returns the URLs of a private proxy.
    pub fn urls(&self) -> ProxyUrls {
        let config = &self.state.config;
        let secret = config.path_secret.as_ref().map_or("", |secret| secret.expose());
        let proxy_url = format!("{}/{secret}", self.origin());
        let base_urls = config.upstreams.iter().map(|upstream| {
            // Azure's clients append `/openai/...` to the base URL, so a cloud's URL has no `/v1`.
            let has_version = upstream.family == Family::OpenAi && upstream.provider.cloud.is_none();
            let (name, version) = (&upstream.name, if has_version { "/v1" } else { "" });
            (name.clone(), format!("{proxy_url}/{name}{version}"))
        });
        ProxyUrls {
            base_urls: base_urls.collect(),
            https_proxy: self.state.interceptor.as_ref().map(|interceptor| HttpsProxy {
                url: format!("http://{PROXY_USER}:{secret}@{}", config.listen),
                ca_certificate: interceptor.authority.certificate.clone(),
            }),
            proxy_url,
        }
    }

    /// Returns a handle that remains valid while the proxy serves, and afterward.
    pub fn handle(&self) -> ProxyHandle {
        ProxyHandle(Arc::clone(&self.state))
    }

    /// Serves requests. Returns after `shutdown` has completed, open requests have ended or been
    /// cut, and their usage has been reported.
    pub async fn serve(self, shutdown: impl Future<Output = ()>) {
        let (state, closing, mut connections) = (self.state, CancellationToken::new(), JoinSet::new());
        let mut shutdown = pin!(shutdown);
        for upstream in &state.config.upstreams {
            let credentials = if upstream.is_managed() {
                "managed"
            } else {
                "pass-through"
            };
            // The user information and the query are left out, because they can contain a key.
            let url = reqwest::Url::parse(&upstream.url)
                .map(|url| url.origin().ascii_serialization() + url.path())
                .unwrap_or_default();
            tracing::info!(upstream = upstream.name, url, credentials, "forwarding requests");
        }
        let connections_max = 2 * state.config.requests_max();
        let gauge = state.metrics.limit("connections", connections_max);
        // The tokens that close the connections, oldest first.
        let (mut closers, mut refusals) = (BTreeMap::<u64, CancellationToken>::new(), JoinSet::new());
        for number in 0_u64.. {
            gauge.set(i64::try_from(connections.len()).unwrap_or(0));
            tokio::select! {
                () = &mut shutdown => break,
                Some(ended) = connections.join_next() => if let Ok(number) = ended {
                    closers.remove(&number);
                },
                Some(_) = refusals.join_next() => {}
                accepted = self.listener.accept(), if refusals.len() < REFUSALS_MAX => match accepted {
                    Ok((stream, _)) => {
                        // Idle connections must not keep others out. A busy one finishes its request.
                        if connections.len() >= connections_max / 8 * 7
                            && let Some((_, oldest)) = closers.pop_first()
                        {
                            oldest.cancel();
                        }
                        let (state, tls) = (Arc::clone(&state), self.tls.clone());
                        if connections.len() >= connections_max {
                            refusals.spawn(timeout(REFUSAL_TIMEOUT, refuse(state, stream, tls)));
                            continue;
                        }
                        let closer = closers.entry(number).or_insert(closing.child_token()).clone();
                        connections.spawn(accept(state, stream, tls, closer).map(move |()| number));
                    }
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept a connection");
                        sleep(ACCEPT_RETRY_DELAY).await;
                    }
                },
            }
        }
        drop(self.listener);
        tracing::info!(
            open_requests = state.metrics.open_requests.get(),
            timeout = ?state.config.shutdown_timeout,
            "waiting for open requests and their reports; a second signal cuts them"
        );
        state.tasks.close();
        closing.cancel();
        let finished = async {
            while connections.join_next().await.is_some() {}
            state.tasks.wait().await;
        };
        let finished = state.shutdown_deadline.run_until_cancelled(finished);
        if timeout(state.config.shutdown_timeout, finished).await != Ok(Some(())) {
            state.shutdown_deadline.cancel();
            state.tasks.wait().await;
            let _ = timeout(FLUSH_TIMEOUT, connections.join_all()).await;
        }
        state.spans.flush().await;
    }
}

impl ProxyUrls {
    /// Replaces the secret in a base URL with `-`, for a client that sends
    /// [`PROXY_URL_HEADER`](crate::PROXY_URL_HEADER).
    pub fn without_secret(&self, url: &str) -> String {
        let origin = self.proxy_url.rsplit_once('/').unwrap_or_default().0;
        url.replacen(&self.proxy_url, &format!("{origin}/-"), 1)
    }
}

impl ProxyHandle {
    /// Returns the totals of all requests so far.
    pub fn totals(&self) -> Totals {
        self.0.totals.get()
    }

    /// Returns the totals for a program that is exiting, with the number of open requests. It waits
    /// briefly for the charges of closed streams, but not for the requests in the background.
    pub async fn totals_at_exit(&self) -> Totals {
        let is_settled = || self.0.tasks.len() <= self.0.background_requests.len();
        let _ = timeout(EXIT_WAIT_MAX, wait_until(is_settled)).await;
        Totals {
            open_requests: Some(self.0.tasks.len()),
            ..self.totals()
        }
    }

    /// Waits until all requests have ended and been charged. It cuts them if `interrupt` completes or
    /// the shutdown timeout passes first.
    pub async fn drain(&self, interrupt: impl Future) {
        let is_idle = || self.0.tasks.is_empty();
        tokio::select! {
            () = wait_until(is_idle) => {}
            _ = timeout(self.0.config.shutdown_timeout, interrupt) => self.cut_requests(),
        }
        wait_until(is_idle).await;
    }

    /// Cuts the open requests and all later ones.
    pub fn cut_requests(&self) {
        self.0.shutdown_deadline.cancel();
    }
}

async fn wait_until(condition: impl Fn() -> bool) {
    while !condition() {
        sleep(POLL_INTERVAL).await;
    }
}

/// Binds `address`. On a host without IPv6, `[::]` means all IPv4 addresses.
fn listen(address: SocketAddr) -> std::io::Result<(SocketAddr, TcpListener)> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => match TcpSocket::new_v6() {
            Err(_) if address.ip().is_unspecified() => {
                return listen((Ipv4Addr::UNSPECIFIED, address.port()).into());
            }
            socket => socket?,
        },
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok((socket.local_addr()?, socket.listen(BACKLOG)?))
}

/// Responds to the first request of a connection with an error that names the limit.
async fn refuse(state: Arc<State>, stream: TcpStream, tls: Option<TlsAcceptor>) -> Option<()> {
    let stream = match tls {
        Some(tls) => Either::Left(Box::pin(tls.accept(stream)).await.ok()?),
        None => Either::Right(stream),
    };
    let service = service_fn(move |request: Request<Incoming>| {
        let state = Arc::clone(&state);
        async move {
            let ((mut reply, response), (head, body)) = (Reply::new(), request.into_parts());
            // A failed liveness check would restart a proxy that is only busy.
            if state.is_private() || !crate::handler::serve_probe(&state, &head, &mut reply).await {
                let failure = Failure::overloaded("connections");
                reply.family = target::client_family(&state.config.upstreams, head.uri.path(), &head.headers);
                reply.fail(&failure);
                state
                    .metrics
                    .record_request(&Labels::default(), Err(&failure), Duration::ZERO);
            }
            tokio::spawn(inbound::discard_body(body));
            response.await
        }
    });
    Box::pin(
        http1::Builder::new()
            .keep_alive(false)
            .serve_connection(TokioIo::new(stream), service),
    )
    .await
    .ok()
}

/// Serves a new connection. The future is boxed so that its code is compiled only in this crate.
fn accept(
    state: Arc<State>,
    stream: TcpStream,
    tls: Option<TlsAcceptor>,
    closing: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        // Without this, the kernel would delay the small chunks of a stream.
        let _ = stream.set_nodelay(true);
        let address = stream.peer_addr().ok().map(|peer| peer.ip());
        let mut upgrade = match tls {
            None => Box::pin(serve_connection(&state, None, address, stream, &closing)).await,
            Some(tls) => {
                let handshake = timeout(HANDSHAKE_TIMEOUT, Box::pin(tls.accept(stream)));
                let Some(Ok(Ok(stream))) = closing.run_until_cancelled(handshake).await else {
                    return;
                };
                Box::pin(serve_connection(&state, None, address, stream, &closing)).await
            }
        };
        // An intercepted connection can be upgraded a second time, to a WebSocket.
        while let Some(next) = upgrade {
            upgrade = Box::pin(serve_upgrade(&state, next, &closing)).await;
        }
    })
}

/// Serves a connection until it ends or is upgraded. After `closing`, it completes only the current
/// request. `tunnel` is the host that the connection was meant for, if it is intercepted.
async fn serve_connection(
    state: &Arc<State>,
    tunnel: Option<Arc<InterceptedHost>>,
    client_address: Option<IpAddr>,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    closing: &CancellationToken,
) -> Option<Upgrade> {
    let slot = UpgradeSlot::default();
    let (has_requested, handlers) = (AtomicBool::new(false), TaskTracker::new());
    let service = service_fn(|mut request: Request<Incoming>| {
        has_requested.store(true, Ordering::Relaxed);
        if let Some(address) = client_address {
            request.extensions_mut().insert(address);
        }
        respond(state, tunnel.clone(), request, Arc::clone(&slot), &handlers)
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .max_buf_size(BUFFER_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    let mut connection = pin!(connection);
    // A client that disconnects or sends malformed HTTP is not an error of the proxy.
    let is_open = closing.run_until_cancelled(connection.as_mut()).await.is_none();
    // Hyper would wait for a client that never completes its first request or reads its response.
    if is_open && has_requested.load(Ordering::Relaxed) {
        connection.as_mut().graceful_shutdown();
        handlers.close();
        let unread = handlers.wait().then(|()| sleep(LAST_RESPONSE_TIMEOUT));
        tokio::select! {
            _closed = connection => {}
            // A shutdown has its own timeout.
            () = unread, if !state.tasks.is_closed() => {}
        }
    }
    slot.lock().take()
}

/// Does the same as [`serve_connection`] for an intercepted client that offers only HTTP/2, such as
/// the AWS SDK for JavaScript.
async fn serve_http2(
    state: &Arc<State>,
    host: Arc<InterceptedHost>,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    closing: &CancellationToken,
) {
    let service = service_fn(|request| {
        respond(
            state,
            Some(Arc::clone(&host)),
            request,
            UpgradeSlot::default(),
            &state.tasks,
        )
    });
    let builder = http2::Builder::new(TokioExecutor::new());
    let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service));
    if closing.run_until_cancelled(connection.as_mut()).await.is_none() {
        connection.as_mut().graceful_shutdown();
        let _ = connection.await;
    }
}

/// Handles a request in its own task, which continues if the client disconnects.
fn respond(
    state: &Arc<State>,
    tunnel: Option<Arc<InterceptedHost>>,
    request: Request<Incoming>,
    slot: UpgradeSlot,
    handlers: &TaskTracker,
) -> impl Future<Output = Result<Response<Body>, Cut>> + use<> {
    let (reply, response) = Reply::new();
    let handler = forward_proxy::handle(Arc::clone(state), tunnel, request, reply, slot);
    state.tasks.spawn(handlers.track_future(handler));
    response
}

/// Relays an upgraded connection, or serves it in the name of an intercepted host.
async fn serve_upgrade(state: &Arc<State>, upgrade: Upgrade, closing: &CancellationToken) -> Option<Upgrade> {
    let mut client = TokioIo::new(upgrade.client.await.ok()?);
    let host = match upgrade.peer {
        Peer::Intercepted(host) => host,
        Peer::Server(mut server) => {
            closing
                .run_until_cancelled(copy_bidirectional(&mut client, &mut server))
                .await;
            return None;
        }
    };
    let handshake = async {
        // A client that leaves before its first message has not seen the certificate.
        let hello = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), client)
            .await
            .ok()?;
        let stream = hello.into_stream(Arc::clone(&host.tls)).await;
        if stream.is_err() {
            state
                .totals
                .record_failed_handshake(&host.forwarder.upstream.name);
        }
        stream.ok()
    };
    let handshake = timeout(IDLE_TIMEOUT, Box::pin(handshake));
    let stream = closing.run_until_cancelled(handshake).await?.ok()??;
    if stream.get_ref().1.alpn_protocol() == Some(b"h2") {
        Box::pin(serve_http2(state, host, stream, closing)).await;
        return None;
    }
    Box::pin(serve_connection(state, Some(host), None, stream, closing)).await
}
