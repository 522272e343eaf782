//! Starts and stops a node.
//!
//! [`Running::start`] opens the store, binds the listeners, starts Raft and spawns the servers and
//! background tasks. [`run`] adds signal handling. If Raft, a listener or an essential task ends
//! unexpectedly, the whole node exits instead of continuing to serve requests without it.

use std::fs::{self, DirBuilder, Permissions};
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use cluster::{Node, PeerIdentity, RejoinOutcome, Setup, SystemClock, SystemEntropy};
use machine::command::Principal;
use opentelemetry_sdk::trace::SdkTracerProvider;
use rustix::fs::Mode;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit, umask};
use store::Store;
use tokio::net::{TcpListener, UnixListener};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tonic::service::{InterceptorLayer, Routes, RoutesBuilder};
use tonic::{Request, Status};
use tower::Layer as _;
use tower::util::BoxCloneSyncService;

use crate::auth::revocation::RevocationChecker;
use crate::config::{Config, ConfigError, LimitsSection};
use crate::grpc::dispatch;
use crate::grpc::middleware::GrpcLayer;
use crate::grpc::service::cluster::bootstrap_config;
use crate::http::probes::{LimitedListener, router};
use crate::http::{oidc, router, slack};
use crate::identity::Identity;
use crate::identity::caller::Caller;
use crate::net::agent_runtime::AgentRuntime;
use crate::net::connection::{STREAMS_MAX, http1, http2, serve};
use crate::net::listener::{self, Connection, incoming};
use crate::net::unix;
use crate::state::ServerState;
use crate::tasks::signing_key::{self, KeyError};
use crate::tasks::{metrics_collector, readiness};
use crate::telemetry::metrics::{Metrics, Port};
use crate::telemetry::{logging, otlp};
use crate::tls::{Tls, TlsConnector, TlsError};

/// The number of listeners to which `limits.connections` applies: gRPC, HTTPS, the Unix socket and
/// the peer port.
const LISTENERS: usize = 4;
/// The timeout for transferring leadership during shutdown. It also applies to closing peer
/// connections and flushing traces.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// The time that in-flight requests have to finish during shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of one attempt to bootstrap the cluster.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay between attempts to rejoin or bootstrap the cluster.
const JOIN_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// A connection limit that is sufficient for most deployments. If the default limit must be reduced
/// but stays at or above this value, the node logs an informational message instead of a warning.
const CONNECTIONS_SUFFICIENT: usize = 256;
/// The HTTP/2 flow control window of one request in bytes. Larger messages need several windows.
const STREAM_WINDOW: u32 = 64 << 10;
/// The flow control window of one connection. The HTTP/2 library closes a connection once small
/// unread frames, counted as 256 bytes each, fill half of the window. This size lets the maximum
/// number of requests start at once.
const CONNECTION_WINDOW: u32 = STREAMS_MAX * 512;

/// The reason why a node failed to start or had to exit.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A certificate or TLS key cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The audit signing key cannot be used.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The data directory cannot be opened or restored.
    #[error(transparent)]
    Store(#[from] store::StoreError),
    /// Raft failed to start.
    #[error(transparent)]
    Start(#[from] cluster::StartError),
    /// A listener cannot be bound.
    #[error("cannot bind {listener}: {source}")]
    Bind {
        /// The configuration key and the address.
        listener: String,
        /// The error from the operating system.
        source: std::io::Error,
    },
    /// The node could not set up its signal handlers, threads, metrics or gRPC reflection.
    #[error("cannot start the node: {0}")]
    Internal(Box<dyn std::error::Error + Send + Sync>),
    /// Raft or an essential task stopped. The process must exit so that it serves no stale state.
    #[error("Raft has stopped: {0}")]
    Ended(String),
}

fn internal(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> RunError {
    RunError::Internal(error.into())
}

/// A running node.
#[derive(Debug)]
pub struct Running {
    node: Node,
    state: Arc<ServerState>,
    #[cfg(feature = "testing")]
    addresses: Addresses,
    draining: watch::Sender<bool>,
    /// Closes the peer port, which must stay open until Raft has shut down.
    closing: watch::Sender<bool>,
    /// The servers of the gRPC port, the HTTPS port and the Unix socket.
    servers: JoinSet<()>,
    agent_runtime: AgentRuntime,
    peers: JoinSet<()>,
    tasks: JoinSet<()>,
    traces: Option<SdkTracerProvider>,
}

/// The addresses on which a node listens. A configured port 0 is replaced by the assigned port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Addresses {
    /// The address of `listen.grpc`.
    pub grpc: SocketAddr,
    /// The address of `listen.https`, if it is configured.
    pub https: Option<SocketAddr>,
    /// The address of `listen.peer`.
    pub peer: SocketAddr,
    /// The address of `listen.http`.
    pub http: SocketAddr,
}

/// Runs a node until it receives SIGTERM or SIGINT, and then shuts it down gracefully.
/// `on_listening` is called once all listeners are bound.
///
/// # Errors
/// Fails if the node cannot start or if Raft stops unexpectedly.
pub async fn run(config: Config, on_listening: impl FnOnce()) -> Result<(), RunError> {
    // Files that this process creates must be private to its user.
    umask(Mode::RWXG | Mode::RWXO);
    let signals =
        signal(SignalKind::terminate()).and_then(|term| Ok((term, signal(SignalKind::interrupt())?)));
    let (mut term, mut interrupt) = signals.map_err(internal)?;
    let running = Running::start(config).await?;
    on_listening();
    tokio::select! {
        reason = running.ended() => return Err(RunError::Ended(reason)),
        _ = term.recv() => tracing::info!("SIGTERM: draining"),
        _ = interrupt.recv() => tracing::info!("SIGINT: draining"),
    }
    running.stop().await;
    Ok(())
}

/// Checks the log settings and the files that the configuration refers to, without starting the
/// node.
///
/// # Errors
/// Fails if `log.level` is invalid, or if a certificate, key or secret file cannot be used.
pub fn check(config: &Config) -> Result<(), RunError> {
    logging::init(&config.log)?;
    Tls::load(&config.tls, config.node.id)?;
    config.console.oidc.as_ref().map(oidc::http_client).transpose()?;
    config.channel.iter().try_for_each(slack::check)?;
    Ok(())
}

impl Running {
    /// Starts a node. When this returns, the node is listening, and it joins or bootstraps its
    /// cluster in the background.
    ///
    /// # Errors
    /// Fails if a file, a port or the data directory cannot be used.
    pub async fn start(mut config: Config) -> Result<Self, RunError> {
        logging::init(&config.log)?;
        config.channel.iter().try_for_each(slack::check)?;
        let limits = &mut config.limits;
        limits.connections = connection_limit(limits.connections, raise_file_limit());
        let traces = otlp::init(&config.traces, config.node.id)?;
        let metrics = Metrics::new().map_err(internal)?;
        let tls = Arc::new(Tls::load(&config.tls, config.node.id)?);
        metrics.certificate_expiry_seconds.set(tls.not_after());
        create_private_dir(&config.node.data_dir);
        // Open the store before creating the signing key, because the store detects a new directory
        // by its contents.
        let options = store::Options {
            min_free_bytes: config.node.min_free_disk_mib.map(|mib| u64::from(mib) << 20),
            ..store::Options::with_cache(config.limits.cache_mib << 20)
        };
        let store = Store::open(&config.node.data_dir, options)?;
        let signer = signing_key::load_or_renew(&config.signing_key(), &store.reader.keys()?)?;
        // Bind before Raft starts, so that a node that cannot listen never announces itself to its
        // peers.
        let [clients, peers, http] = [
            bind("listen.grpc", config.listen.grpc)?,
            bind("listen.peer", config.listen.peer)?,
            bind("listen.http", config.listen.http)?,
        ];
        let https_listener = match config.listen.https {
            Some(address) => Some(bind("listen.https", address)?),
            None => None,
        };
        let unix_listener = bind_socket(config.listen.socket.as_deref()).await?;
        let addresses = Addresses {
            grpc: bound_address(&clients, config.listen.grpc),
            https: https_listener
                .as_ref()
                .and_then(|https_listener| https_listener.local_addr().ok()),
            peer: bound_address(&peers, config.listen.peer),
            http: bound_address(&http, config.listen.http),
        };
        let node = Node::start(Setup {
            member: config.member(),
            configured_members: config.members(),
            store,
            options: config.raft_options(),
            connector: Arc::new(TlsConnector(Arc::clone(&tls))),
            clock: Arc::new(SystemClock::default()),
            entropy: Arc::new(SystemEntropy),
            signer,
        })
        .await?;
        let (draining, draining_rx) = watch::channel(false);
        let (closing, closing_rx) = watch::channel(false);
        let revocation = Arc::new(RevocationChecker::new(node.clone(), Arc::clone(&tls)));
        let state = Arc::new(ServerState::new(
            node.clone(),
            config,
            metrics.clone(),
            draining_rx,
            revocation,
        ));
        let mut running = Self {
            node,
            state,
            #[cfg(feature = "testing")]
            addresses,
            draining,
            closing,
            servers: JoinSet::new(),
            agent_runtime: AgentRuntime::start().map_err(internal)?,
            peers: JoinSet::new(),
            tasks: JoinSet::new(),
            traces,
        };
        running.serve_peers(peers, &tls, closing_rx);
        let http_routes = running.serve_clients(clients, &tls)?;
        running.serve_http_api(http_routes, https_listener, unix_listener, &tls);
        running.serve_probes(http);
        running.spawn_tasks(tls);
        tracing::info!(
            node = running.state.config.node.id,
            name = running.state.config.node.name,
            raft_id = running.node.raft_id(),
            grpc = %addresses.grpc,
            https = addresses.https.map(tracing::field::display),
            peer = %addresses.peer,
            http = %addresses.http,
            "listening"
        );
        Ok(running)
    }

    /// Returns the addresses on which the node listens.
    #[cfg(feature = "testing")]
    pub fn addresses(&self) -> Addresses {
        self.addresses
    }

    /// Returns the reasons why the node is not ready. The list is empty if it is ready.
    #[cfg(feature = "testing")]
    pub fn readiness_failures(&self) -> Vec<String> {
        self.state.health.readiness_failures.lock().clone()
    }

    /// Waits until Raft stops unexpectedly and returns the reason. The process must then exit.
    pub async fn ended(&self) -> String {
        self.node.stopped().await
    }

    /// Shuts down gracefully: stops accepting requests, transfers leadership and waits for
    /// in-flight requests.
    pub async fn stop(mut self) {
        self.draining.send_replace(true);
        if self.node.status().is_leader()
            && let Err(error) = self.node.transfer_leader(None, TRANSFER_TIMEOUT).await
        {
            tracing::info!(%error, "could not transfer leadership before shutdown");
        }
        if tokio::time::timeout(DRAIN_TIMEOUT, join_all(&mut self.servers))
            .await
            .is_err()
        {
            tracing::warn!("some requests were still in flight when the shutdown timeout expired");
        }
        self.node.shutdown().await;
        self.closing.send_replace(true);
        if tokio::time::timeout(TRANSFER_TIMEOUT, join_all(&mut self.peers))
            .await
            .is_err()
        {
            tracing::debug!("some peer connections were still open when the shutdown timeout expired");
        }
        self.tasks.shutdown().await;
        self.agent_runtime.shutdown(DRAIN_TIMEOUT).await;
        if let Some(traces) = self.traces.take() {
            let sent =
                tokio::task::spawn_blocking(move || traces.shutdown_with_timeout(TRANSFER_TIMEOUT)).await;
            tracing::debug!(?sent, "flushed the remaining traces");
        }
        tracing::info!("stopped");
    }

    fn serve_peers(&mut self, listener: TcpListener, tls: &Arc<Tls>, closing_rx: watch::Receiver<bool>) {
        let max = self.state.config.limits.connections;
        let incoming = incoming(
            listener,
            Port::Peers,
            Arc::clone(tls),
            Arc::clone(&self.state.admission.revocation),
            self.state.metrics.clone(),
            max,
        );
        let interceptor = InterceptorLayer::new(peers_only(Arc::clone(&self.state)));
        let service = interceptor.layer(Routes::new(self.node.peer_service()).prepare());
        let revocation = Arc::clone(&self.state.admission.revocation);
        let serving = serve(incoming, http2(), service, revocation, closing_rx.clone());
        self.peers
            .spawn(supervise(&self.node, "the peer port", serving, closing_rx));
    }

    /// Serves the gRPC port. Returns the HTTP routes, which call the same services.
    fn serve_clients(&mut self, listener: TcpListener, tls: &Arc<Tls>) -> Result<Router, RunError> {
        let state = &self.state;
        let limits = &state.config.limits;
        let incoming = incoming(
            listener,
            Port::Clients,
            Arc::clone(tls),
            Arc::clone(&state.admission.revocation),
            state.metrics.clone(),
            limits.connections,
        );
        let reflected = wire::proto::reflected().map_err(internal)?;
        let reflection = tonic_reflection::server::Builder::configure()
            .register_file_descriptor_set(reflected.clone())
            .build_v1()
            .map_err(internal)?;
        // Older tools support only the v1alpha reflection service.
        let reflection_alpha = tonic_reflection::server::Builder::configure()
            .register_file_descriptor_set(reflected)
            .build_v1alpha()
            .map_err(internal)?;
        let (reporter, health) = tonic_health::server::health_reporter();
        let middleware = GrpcLayer::new(
            state.metrics.clone(),
            Arc::clone(&state.limits.admin),
            self.traces.is_some(),
        );
        let mut routes = RoutesBuilder::default();
        routes
            .add_service(health)
            .add_service(reflection)
            .add_service(reflection_alpha);
        dispatch::add_all(&mut routes, state);
        let service = middleware.layer(routes.routes().prepare());
        let mut http = http2();
        http.http2()
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW);
        let serving = |incoming: mpsc::Receiver<Connection>| {
            let (draining, revocation) = (self.draining.subscribe(), Arc::clone(&state.admission.revocation));
            let serving = serve(
                incoming,
                http.clone(),
                service.clone(),
                revocation,
                draining.clone(),
            );
            supervise(&self.node, "the gRPC port", serving, draining)
        };
        let (agents, others) = listener::split_agent_connections(incoming);
        let (agent_server, other_server) = (serving(agents), serving(others));
        self.servers.spawn_on(agent_server, self.agent_runtime.handle());
        self.servers.spawn(other_server);
        let http_routes = router::routes(state, BoxCloneSyncService::new(service))?;
        let (state, draining) = (Arc::clone(state), self.draining.subscribe());
        self.spawn_task("readiness", async move {
            readiness::run(&state, &reporter, draining).await;
        });
        Ok(http_routes)
    }

    /// Serves the HTTP routes on the HTTPS port and the Unix socket, if they are configured.
    fn serve_http_api(
        &mut self,
        http_routes: Router,
        https: Option<TcpListener>,
        socket: Option<UnixListener>,
        tls: &Arc<Tls>,
    ) {
        let revocation = &self.state.admission.revocation;
        let (metrics, max) = (&self.state.metrics, self.state.config.limits.connections);
        if let Some(listener) = https {
            let (tls, checker) = (Arc::clone(tls), Arc::clone(revocation));
            let incoming = listener::incoming(listener, Port::Https, tls, checker, metrics.clone(), max);
            let draining = self.draining.subscribe();
            let serving = serve(
                incoming,
                http1(),
                http_routes.clone(),
                Arc::clone(revocation),
                draining.clone(),
            );
            let serving = supervise(&self.node, "the HTTPS port", serving, draining);
            self.servers.spawn_on(serving, self.agent_runtime.handle());
        }
        if let Some(listener) = socket {
            let incoming = unix::incoming(listener, metrics.clone(), max);
            let draining = self.draining.subscribe();
            let serving = serve(
                incoming,
                http1(),
                http_routes,
                Arc::clone(revocation),
                draining.clone(),
            );
            let serving = supervise(&self.node, "the Unix socket", serving, draining);
            self.servers.spawn_on(serving, self.agent_runtime.handle());
        }
    }

    fn serve_probes(&mut self, listener: TcpListener) {
        let routes = router(Arc::clone(&self.state));
        // This server ignores draining, so that probes can report that the node is stopping.
        let serving = async move {
            if let Err(error) = axum::serve(LimitedListener::new(listener), routes).await {
                tracing::warn!(%error, "the HTTP port for probes and metrics failed");
            }
        };
        self.tasks.spawn(supervise(
            &self.node,
            "the HTTP port",
            serving,
            self.draining.subscribe(),
        ));
    }

    /// Spawns a background task that the node requires. If the task panics, the node exits.
    fn spawn_task(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(self.node.supervise(name, task));
    }

    fn spawn_tasks(&mut self, tls: Arc<Tls>) {
        let state = Arc::clone(&self.state);
        let metrics = state.metrics.clone();
        self.spawn_task("the certificate reloader", async move {
            tls.run_reload_loop(&metrics).await;
        });
        let emergency = Arc::clone(&state.emergency);
        self.spawn_task("the emergency stop", emergency.listen());
        let collector = Arc::clone(&state);
        self.spawn_task("metrics", async move { metrics_collector::run(&collector).await });
        let signing = Arc::clone(&state);
        self.spawn_task("the signing key renewal task", async move {
            signing_key::run_renewal_loop(&signing.node, &signing.config.signing_key()).await;
        });
        for channel in &state.channels {
            self.tasks.spawn(Arc::clone(channel).run(self.node.clone()));
        }
        self.spawn_task(
            "the cluster discovery task",
            async move { find_cluster(&state).await },
        );
    }
}

/// Runs the server of a port. If it ends before shutdown has started, the node exits.
fn supervise<F: Future<Output = ()> + Send + 'static>(
    node: &Node,
    port: &'static str,
    serving: F,
    stopping: watch::Receiver<bool>,
) -> impl Future<Output = ()> + Send + 'static + use<F> {
    let handle = node.clone();
    node.supervise(port, async move {
        serving.await;
        if !*stopping.borrow() {
            handle.fail(format!("{port} closed"));
        }
    })
}

/// Rejoins the cluster of which this node was a member, or bootstraps a new one if the
/// configuration says so. Retries until the node is a member.
async fn find_cluster(state: &ServerState) {
    let members = state.config.members();
    let mut last_error = String::new();
    loop {
        let failed = match state.node.rejoin(&members).await {
            Ok(RejoinOutcome::Member) => return,
            Ok(RejoinOutcome::NoCluster) if state.config.is_bootstrap_node() => {
                bootstrap(state, members.clone()).await
            }
            Ok(RejoinOutcome::NoCluster) => None,
            Err(error) => Some(error.to_string()),
        };
        if let Some(reason) = failed
            && reason != last_error
        {
            tracing::info!(reason, "waiting to join a cluster");
            last_error = reason;
        }
        tokio::time::sleep(JOIN_RETRY_INTERVAL).await;
    }
}

/// Tries to bootstrap the cluster. Returns the reason if that fails.
async fn bootstrap(state: &ServerState, members: Vec<store::Member>) -> Option<String> {
    let by = Principal::cluster_wide(format!("node/{}", state.config.node.id));
    match bootstrap_config(&state.config, by, members) {
        Ok(config) => state
            .node
            .bootstrap(config, BOOTSTRAP_TIMEOUT)
            .await
            .err()
            .map(|error| error.to_string()),
        Err(failure) => Some(failure.to_string()),
    }
}

/// Returns an interceptor that admits only nodes and passes their identity to the peer service.
fn peers_only(state: Arc<ServerState>) -> impl Fn(Request<()>) -> Result<Request<()>, Status> + Clone {
    move |mut request| {
        let caller = request.extensions().get::<Arc<Caller>>().cloned();
        let node = caller.and_then(|caller| match caller.identity {
            Ok(Identity::Node(id)) => Some((caller, id)),
            Ok(_) | Err(_) => None,
        });
        let Some((caller, id)) = node else {
            let reason = "the peer port accepts only node certificates";
            return Err(wire::RpcError::new(wire::Code::PermissionDenied, reason).to_status());
        };
        let state = Arc::clone(&state);
        let authenticate = move || match state.admission.authenticate(&caller) {
            Ok(_) => Ok(()),
            Err(failure) => Err(failure.to_status()),
        };
        authenticate()?;
        let identity = PeerIdentity::new(id.to_string(), authenticate);
        request.extensions_mut().insert(identity);
        Ok(request)
    }
}

/// Creates the data directory with mode 0700, or restricts an existing one to that mode.
pub(crate) fn create_private_dir(data_dir: &Path) {
    const OWNER: u32 = 0o700;
    // If this fails, opening the store reports the error.
    let _created = DirBuilder::new().recursive(true).mode(OWNER).create(data_dir);
    if let Err(error) = fs::set_permissions(data_dir, Permissions::from_mode(OWNER)) {
        tracing::warn!(%error, data_dir = %data_dir.display(), "cannot restrict the permissions of the data directory; other users may be able to read it");
    }
}

/// Raises the soft limit on open files to the hard limit, because each connection needs a file
/// descriptor. Returns the resulting limit, or `None` if it is unlimited.
fn raise_file_limit() -> Option<u64> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current == maximum {
        return maximum;
    }
    let all = Rlimit {
        current: maximum,
        maximum,
    };
    match setrlimit(Resource::Nofile, all) {
        Ok(()) => maximum,
        Err(error) => {
            tracing::warn!(%error, ?current, "cannot raise the limit on open files");
            current
        }
    }
}

/// Returns the connection limit of each port, reduced so that connections and handshakes use at
/// most half of the file descriptors. The other half is for the store and for peers. A process
/// without free descriptors could not accept an operator's connection.
fn connection_limit(wanted: usize, files: Option<u64>) -> usize {
    let Some(files) = files.and_then(|files| usize::try_from(files).ok()) else {
        return wanted;
    };
    let each = files / 2 / LISTENERS;
    let possible = (each / 2)
        .max(each.saturating_sub(crate::net::handshake_limit::HANDSHAKES_MAX))
        .max(16);
    let is_default = wanted == LimitsSection::default().connections;
    if possible < wanted && is_default && possible >= CONNECTIONS_SUFFICIENT {
        tracing::info!(
            files,
            connections = possible,
            "adjusted limits.connections to the limit on open files"
        );
    } else if possible < wanted {
        tracing::warn!(
            files,
            possible,
            wanted,
            "limits.connections was reduced because the limit on open files is too low; raise it with `ulimit -n` or LimitNOFILE"
        );
    }
    possible.min(wanted)
}

fn bind(key: &str, address: SocketAddr) -> Result<TcpListener, RunError> {
    let listener = format!("{key} {address}");
    crate::net::listener::listen(address).map_err(|source| RunError::Bind { listener, source })
}

async fn bind_socket(path: Option<&Path>) -> Result<Option<UnixListener>, RunError> {
    let Some(path) = path else { return Ok(None) };
    let listener = format!("listen.socket {}", path.display());
    let bound = unix::bind(path).await;
    bound
        .map(Some)
        .map_err(|source| RunError::Bind { listener, source })
}

fn bound_address(listener: &TcpListener, configured: SocketAddr) -> SocketAddr {
    listener.local_addr().unwrap_or(configured)
}

async fn join_all(tasks: &mut JoinSet<()>) {
    while tasks.join_next().await.is_some() {}
}
