//! A node from its first file to its last answer.

use std::fs::{self, DirBuilder, Permissions};
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use cluster::{Node, PeerIdentity, Rejoined, Setup, SystemClock, SystemEntropy};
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
use crate::config::{Config, ConfigError};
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

/// Ports that hold connections: clients' two, the socket, the peers'.
const PORTS: usize = 4;
/// How long a node that stops tries to hand its leadership on.
const HAND_OVER: Duration = Duration::from_secs(3);
/// How long requests under way may take to end.
const FINISH: Duration = Duration::from_secs(10);
/// How long the members may take to answer the one that forms the cluster, before it begins again.
const FORM: Duration = Duration::from_secs(30);
/// The pause before a node without a cluster looks for one again.
const LOOK_AGAIN: Duration = Duration::from_millis(500);
/// Bytes that a client may send ahead of what was read, on one request and on one connection. Larger messages come in
/// several windows. HTTP/2 gives a connection up once small frames that nobody has read yet take half of its window, 256 bytes
/// each: so many requests may begin at once.
const STREAM_WINDOW: u32 = 64 << 10;
const CONNECTION_WINDOW: u32 = STREAMS_MAX * 512;

/// Why a node did not start, or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("{0}")]
    Log(String),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    Store(#[from] store::StoreError),
    #[error(transparent)]
    Start(#[from] cluster::StartError),
    #[error("{what} cannot be bound: {source}")]
    Bind { what: String, source: std::io::Error },
    #[error("{0}")]
    Internal(String),
    /// Raft ended by itself: nothing may go on answering beside it.
    #[error("Raft has ended: {0}")]
    Ended(String),
}

/// A node that listens.
#[derive(Debug)]
pub struct Running {
    node: Node,
    state: Arc<ServerState>,
    addresses: Addresses,
    draining: watch::Sender<bool>,
    /// Ends the peers' port, after everything else.
    closing: watch::Sender<bool>,
    /// Servers of the clients' and of the HTTP port.
    servers: JoinSet<()>,
    calls: AgentRuntime,
    peers: JoinSet<()>,
    chores: JoinSet<()>,
    traces: Option<SdkTracerProvider>,
}

/// Where a node listens: the configured addresses, with the ports that port 0 became.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Addresses {
    pub grpc: SocketAddr,
    pub https: Option<SocketAddr>,
    pub peer: SocketAddr,
    pub http: SocketAddr,
}

/// Runs a node in the foreground: says so when it listens, drains on SIGTERM or SIGINT.
///
/// # Errors
/// It did not start, or Raft ended.
pub async fn run(config: Config, listens: impl FnOnce()) -> Result<(), RunError> {
    // What this process writes is nobody else's to read.
    umask(Mode::RWXG | Mode::RWXO);
    let listened =
        signal(SignalKind::terminate()).and_then(|term| Ok((term, signal(SignalKind::interrupt())?)));
    let (mut term, mut interrupt) = listened.map_err(|error| RunError::Internal(error.to_string()))?;
    let running = Running::start(config).await?;
    listens();
    tokio::select! {
        reason = running.ended() => return Err(RunError::Ended(reason)),
        _ = term.recv() => tracing::info!("SIGTERM: draining"),
        _ = interrupt.recv() => tracing::info!("SIGINT: draining"),
    }
    running.stop().await;
    Ok(())
}

/// Says whether a node could start with these settings, as far as files tell.
///
/// # Errors
/// Certificates that are missing or do not fit, or a level that is none.
pub fn check(config: &Config) -> Result<(), RunError> {
    logging::init(&config.log).map_err(RunError::Log)?;
    Tls::load(&config.tls, config.node.id)?;
    config.console.oidc.as_ref().map(oidc::way).transpose()?;
    config.channel.iter().try_for_each(slack::check)?;
    Ok(())
}

impl Running {
    /// Starts a node; it listens when this returns, and joins or forms its cluster afterwards.
    ///
    /// # Errors
    /// A file, a port or the data directory cannot be used.
    pub async fn start(mut config: Config) -> Result<Self, RunError> {
        logging::init(&config.log).map_err(RunError::Log)?;
        config.channel.iter().try_for_each(slack::check)?;
        let limits = &mut config.limits;
        limits.connections = connections(limits.connections, raise_file_limit());
        let traces = otlp::init(&config.traces, config.node.id).map_err(RunError::Internal)?;
        let metrics = Metrics::new().map_err(|error| RunError::Internal(error.to_string()))?;
        let tls = Arc::new(Tls::load(&config.tls, config.node.id)?);
        metrics.certificate_expiry_seconds.set(tls.not_after());
        create_private_dir(&config.node.data_dir);
        // The store first: it knows by what is in the directory whether it is new.
        let options = store::Options {
            room_wanted: config.node.min_free_disk_mib.map(|mib| u64::from(mib) << 20),
            ..store::Options::with_cache(config.limits.cache_mib << 20)
        };
        let store = Store::open(&config.node.data_dir, options)?;
        let signer = signing_key::load_or_renew(&config.signing_key(), &store.reader.keys()?)?;
        // Bound before Raft starts: nobody is told of a node that cannot listen.
        let [clients, peers, http] = [
            bind("listen.grpc", config.listen.grpc)?,
            bind("listen.peer", config.listen.peer)?,
            bind("listen.http", config.listen.http)?,
        ];
        let json = match config.listen.https {
            Some(address) => Some(bind("listen.https", address)?),
            None => None,
        };
        let local = bind_socket(config.listen.socket.as_deref()).await?;
        let addresses = Addresses {
            grpc: bound(&clients, config.listen.grpc),
            https: json.as_ref().and_then(|json| json.local_addr().ok()),
            peer: bound(&peers, config.listen.peer),
            http: bound(&http, config.listen.http),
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
        let (draining, drains) = watch::channel(false);
        let (closing, closes) = watch::channel(false);
        let trust = Arc::new(RevocationChecker::new(node.clone(), Arc::clone(&tls)));
        let state = Arc::new(ServerState::new(
            node.clone(),
            config,
            metrics.clone(),
            drains,
            trust,
        ));
        let mut running = Self {
            node,
            state,
            addresses,
            draining,
            closing,
            servers: JoinSet::new(),
            calls: AgentRuntime::start().map_err(|error| RunError::Internal(error.to_string()))?,
            peers: JoinSet::new(),
            chores: JoinSet::new(),
            traces,
        };
        running.serve_peers(peers, &tls, closes);
        let paths = running.serve_clients(clients, &tls)?;
        running.serve_json(paths, json, local, &tls);
        running.serve_http(http);
        running.begin_chores(tls);
        tracing::info!(
            node = running.state.config.node.id,
            name = running.state.config.node.name,
            raft_id = running.node.raft_id(),
            grpc = %addresses.grpc,
            peer = %addresses.peer,
            http = %addresses.http,
            "listening"
        );
        Ok(running)
    }

    pub fn addresses(&self) -> Addresses {
        self.addresses
    }

    /// Why the node cannot decide now; nothing where it can.
    pub fn readiness_failures(&self) -> Vec<String> {
        self.state.readiness_failures()
    }

    /// Waits until Raft has ended by itself, and says why. The process must end then.
    pub async fn ended(&self) -> String {
        self.node.stopped().await
    }

    /// Takes no more work, hands leadership on, lets what is under way end, and ends.
    pub async fn stop(mut self) {
        self.draining.send_replace(true);
        if self.node.status().is_leader()
            && let Err(error) = self.node.transfer_leader(None, HAND_OVER).await
        {
            tracing::info!(%error, "leadership was not handed on");
        }
        if tokio::time::timeout(FINISH, all_of(&mut self.servers))
            .await
            .is_err()
        {
            tracing::warn!("some requests did not end in time");
        }
        self.node.shutdown().await;
        self.closing.send_replace(true);
        if tokio::time::timeout(HAND_OVER, all_of(&mut self.peers))
            .await
            .is_err()
        {
            tracing::debug!("some peers did not hang up in time");
        }
        self.chores.shutdown().await;
        self.calls.shutdown(FINISH).await;
        if let Some(traces) = self.traces.take() {
            let sent = tokio::task::spawn_blocking(move || traces.shutdown_with_timeout(HAND_OVER)).await;
            tracing::debug!(?sent, "the last traces");
        }
        tracing::info!("stopped");
    }

    fn serve_peers(&mut self, listener: TcpListener, tls: &Arc<Tls>, closes: watch::Receiver<bool>) {
        let max = self.state.config.limits.connections;
        let incoming = incoming(
            listener,
            Port::Peers,
            Arc::clone(tls),
            Arc::clone(&self.state.admission.revocation),
            self.state.metrics.clone(),
            max,
        );
        let only = InterceptorLayer::new(peers_only(Arc::clone(&self.state)));
        let service = only.layer(Routes::new(self.node.peer_service()).prepare());
        let trust = Arc::clone(&self.state.admission.revocation);
        let serving = serve(incoming, http2(), service, trust, closes.clone());
        self.peers
            .spawn(served(&self.node, "the peers' port", serving, closes));
    }

    /// Serves gRPC. Gives the same as HTTP and JSON.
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
        let reflected = wire::proto::reflected().map_err(|error| RunError::Internal(error.to_string()))?;
        let reflection = tonic_reflection::server::Builder::configure()
            .register_file_descriptor_set(reflected.clone())
            .build_v1()
            .map_err(|error| RunError::Internal(error.to_string()))?;
        // Tools of some age ask for the reflection's alpha.
        let reflection_alpha = tonic_reflection::server::Builder::configure()
            .register_file_descriptor_set(reflected)
            .build_v1alpha()
            .map_err(|error| RunError::Internal(error.to_string()))?;
        let (reporter, health) = tonic_health::server::health_reporter();
        let around = GrpcLayer::new(
            state.metrics.clone(),
            Arc::clone(&state.pace),
            self.traces.is_some(),
        );
        let mut routes = RoutesBuilder::default();
        routes
            .add_service(health)
            .add_service(reflection)
            .add_service(reflection_alpha);
        dispatch::add_all(&mut routes, state);
        let service = around.layer(routes.routes().prepare());
        let mut http = http2();
        http.http2()
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW);
        let serving = |incoming: mpsc::Receiver<Connection>| {
            let (draining, trust) = (self.draining.subscribe(), Arc::clone(&state.admission.revocation));
            let serving = serve(incoming, http.clone(), service.clone(), trust, draining.clone());
            served(&self.node, "the clients' port", serving, draining)
        };
        let (agents, others) = listener::split_agent_connections(incoming);
        let (of_agents, of_others) = (serving(agents), serving(others));
        self.servers.spawn_on(of_agents, self.calls.handle());
        self.servers.spawn(of_others);
        let paths = router::routes(state, BoxCloneSyncService::new(service))?;
        let (state, draining) = (Arc::clone(state), self.draining.subscribe());
        self.begin("readiness", async move {
            readiness::run(&state, &reporter, draining).await;
        });
        Ok(paths)
    }

    /// Serves HTTP and JSON where a port or a socket is set for it.
    fn serve_json(
        &mut self,
        paths: Router,
        https: Option<TcpListener>,
        socket: Option<UnixListener>,
        tls: &Arc<Tls>,
    ) {
        let trust = &self.state.admission.revocation;
        let (metrics, max) = (&self.state.metrics, self.state.config.limits.connections);
        if let Some(listener) = https {
            let (tls, trusted) = (Arc::clone(tls), Arc::clone(trust));
            let incoming = listener::incoming(listener, Port::Https, tls, trusted, metrics.clone(), max);
            let draining = self.draining.subscribe();
            let serving = serve(
                incoming,
                http1(),
                paths.clone(),
                Arc::clone(trust),
                draining.clone(),
            );
            let serving = served(&self.node, "the HTTPS port", serving, draining);
            self.servers.spawn_on(serving, self.calls.handle());
        }
        if let Some(listener) = socket {
            let incoming = unix::incoming(listener, metrics.clone(), max);
            let draining = self.draining.subscribe();
            let serving = serve(incoming, http1(), paths, Arc::clone(trust), draining.clone());
            let serving = served(&self.node, "the socket", serving, draining);
            self.servers.spawn_on(serving, self.calls.handle());
        }
    }

    fn serve_http(&mut self, listener: TcpListener) {
        let routes = router(Arc::clone(&self.state));
        // Probes are answered to the end: a node that drains says so.
        let serving = async move {
            if let Err(error) = axum::serve(LimitedListener::new(listener), routes).await {
                tracing::warn!(%error, "the HTTP port");
            }
        };
        self.chores.spawn(served(
            &self.node,
            "the HTTP port",
            serving,
            self.draining.subscribe(),
        ));
    }

    /// Runs what the node cannot do without until it stops.
    fn begin(&mut self, name: &'static str, chore: impl Future<Output = ()> + Send + 'static) {
        self.chores.spawn(self.node.supervise(name, chore));
    }

    fn begin_chores(&mut self, tls: Arc<Tls>) {
        let state = Arc::clone(&self.state);
        let metrics = state.metrics.clone();
        self.begin("the watch over certificates", async move {
            tls.run_reload_loop(&metrics).await;
        });
        let emergency = Arc::clone(&state.emergency);
        self.begin("the emergency stop", emergency.listen());
        let counting = Arc::clone(&state);
        self.begin("metrics", async move {
            metrics_collector::run(&counting).await
        });
        let signing = Arc::clone(&state);
        self.begin("the watch over the signing key", async move {
            signing_key::run_renewal_loop(&signing).await;
        });
        for channel in &state.channels {
            self.chores.spawn(Arc::clone(channel).tell(self.node.clone()));
        }
        self.begin(
            "the way into the cluster",
            async move { find_cluster(&state).await },
        );
    }
}

/// Serves a port until the node stops. One that closes by itself leaves the node without it: the node ends, too.
fn served<F: Future<Output = ()> + Send + 'static>(
    node: &Node,
    port: &'static str,
    serving: F,
    stops: watch::Receiver<bool>,
) -> impl Future<Output = ()> + Send + 'static + use<F> {
    let ending = node.clone();
    node.supervise(port, async move {
        serving.await;
        if !*stops.borrow() {
            ending.fail(format!("{port} closed"));
        }
    })
}

/// Comes back to the cluster that this node was a member of, or forms the one that it is to form.
async fn find_cluster(state: &ServerState) {
    let members = state.config.members();
    let mut complained = String::new();
    loop {
        let failed = match state.node.rejoin(&members).await {
            Ok(Rejoined::Member) => return,
            Ok(Rejoined::NoCluster) if state.config.is_bootstrap_node() => form(state, members.clone()).await,
            Ok(Rejoined::NoCluster) => None,
            Err(error) => Some(error.to_string()),
        };
        if let Some(reason) = failed
            && reason != complained
        {
            tracing::info!(reason, "no cluster yet");
            complained = reason;
        }
        tokio::time::sleep(LOOK_AGAIN).await;
    }
}

/// Forms the cluster; says why it could not.
async fn form(state: &ServerState, members: Vec<store::Member>) -> Option<String> {
    let by = Principal::of_cluster(format!("node/{}", state.config.node.id));
    match bootstrap_config(state, by, members) {
        Ok(founding) => state
            .node
            .bootstrap(founding, FORM)
            .await
            .err()
            .map(|error| error.to_string()),
        Err(failure) => Some(failure.to_string()),
    }
}

/// Lets nodes in, and tells the peer service which.
fn peers_only(state: Arc<ServerState>) -> impl Fn(Request<()>) -> Result<Request<()>, Status> + Clone {
    move |mut request| {
        let caller = request.extensions().get::<Arc<Caller>>().cloned();
        let node = caller.and_then(|caller| match caller.identity {
            Ok(Identity::Node(id)) => Some((caller, id)),
            Ok(_) | Err(_) => None,
        });
        let Some((caller, id)) = node else {
            let reason = "this port is for nodes";
            return Err(wire::RpcError::new(wire::Code::PermissionDenied, reason).to_status());
        };
        let state = Arc::clone(&state);
        let counts = move || match state.admission.authenticate(&caller) {
            Ok(_) => Ok(()),
            Err(failure) => Err(failure.to_status()),
        };
        counts()?;
        let identity = PeerIdentity::new(id.to_string(), counts);
        request.extensions_mut().insert(identity);
        Ok(request)
    }
}

/// Makes the data directory, readable by its owner alone; one that was made wider is narrowed, where it is ours.
pub(crate) fn create_private_dir(data_dir: &Path) {
    const OWNER: u32 = 0o700;
    // Whatever is in the way the store meets next, and says.
    let _there = DirBuilder::new().recursive(true).mode(OWNER).create(data_dir);
    if let Err(error) = fs::set_permissions(data_dir, Permissions::from_mode(OWNER)) {
        tracing::warn!(%error, data_dir = %data_dir.display(), "others may read the data directory");
    }
}

/// A connection is a file: as many as the system lets this process have, not the few it gives every process. Gives the number.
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
            tracing::warn!(%error, ?current, "the limit of open files stays as it is");
            current
        }
    }
}

/// The connections that each port may have. Where all of them and their handshakes would take more than half of the files, the
/// other half being the store's and the other nodes', there are fewer: a process without a file left hears no operator.
fn connections(wanted: usize, files: Option<u64>) -> usize {
    let Some(files) = files.and_then(|files| usize::try_from(files).ok()) else {
        return wanted;
    };
    let each = files / 2 / PORTS;
    let possible = (each / 2)
        .max(each.saturating_sub(crate::net::handshake_limit::HANDSHAKES_MAX))
        .max(16);
    if possible < wanted {
        tracing::warn!(
            files,
            possible,
            wanted,
            "each port has fewer connections than limits.connections: this process may open few files"
        );
    }
    possible.min(wanted)
}

fn bind(key: &str, address: SocketAddr) -> Result<TcpListener, RunError> {
    let what = format!("{key} {address}");
    listener::listen(address).map_err(|source| RunError::Bind { what, source })
}

async fn bind_socket(path: Option<&Path>) -> Result<Option<UnixListener>, RunError> {
    let Some(path) = path else { return Ok(None) };
    let what = format!("listen.socket {}", path.display());
    let bound = unix::bind(path).await;
    bound.map(Some).map_err(|source| RunError::Bind { what, source })
}

fn bound(listener: &TcpListener, configured: SocketAddr) -> SocketAddr {
    listener.local_addr().unwrap_or(configured)
}

async fn all_of(tasks: &mut JoinSet<()>) {
    while tasks.join_next().await.is_some() {}
}
