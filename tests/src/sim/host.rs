//! A node's process in the simulation, with its simulated network, clock and random number
//! generator.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use haltgate_audit::Signer;
use haltgate_cluster::{
    BootstrapConfig, Clock, Connecting, Connector, Entropy, Io, Node, Options, PeerIdentity, RejoinOutcome,
    Setup,
};
use haltgate_decision::Timestamp;
use haltgate_state_machine::Guard;
use haltgate_state_machine::command::Principal;
use haltgate_store::{Member, Store};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Server;
use tonic::transport::server::Connected;
use turmoil::net::{TcpListener, TcpStream};

use crate::sim::client_protocol::serve_clients;
use crate::sim::shared_state::{SharedState, SimResult};

const PEER_PORT: u16 = 9001;
/// How often a node checks for tasks from the test.
const JOB_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// One node's process, from its start until it crashes.
pub(super) struct Host {
    pub seed: u64,
    /// The Raft ID of the node's original disks. A different stored ID means that the node was
    /// wiped.
    pub initial_raft_id: u64,
    pub name: String,
    /// The names of the cluster's initial members.
    pub names: Vec<String>,
    pub shared: Arc<SharedState>,
    pub options: Options,
}

impl Host {
    /// Starts the node and serves requests. Returns an error if the node stops, unless the test
    /// made its disk fail.
    pub async fn run(self) -> SimResult {
        // The start count is part of the random seed, so that a restarted node gets new random
        // numbers.
        let start_count = {
            let mut starts = self.shared.starts.lock();
            let start_count = starts.entry(self.name.clone()).or_default();
            *start_count += 1;
            *start_count
        };
        let disk = self
            .shared
            .disks
            .lock()
            .get(&self.name)
            .cloned()
            .ok_or("the node has no simulated disk")?;
        let options = haltgate_store::Options {
            recent_entries: 64,
            ..haltgate_store::Options::default()
        };
        let store = Store::in_memory(&disk, options)?;
        let raft_id = store.identity.identity().raft_id;
        let machine_version = self.shared.newest_version(&self.name);
        let rng = StdRng::seed_from_u64(
            self.seed.wrapping_mul(1_000_003) ^ (self.initial_raft_id << 32) ^ start_count,
        );
        let node = Node::start(Setup {
            retention: None,
            member: member(&self.name),
            configured_members: self.names.iter().map(|name| member(name)).collect(),
            store,
            options: Options {
                machine_version,
                ..self.options
            },
            connector: Arc::new(SimConnector {
                name: self.name.clone(),
            }),
            clock: Arc::new(SimClock {
                name: self.name.clone(),
                shared: self.shared.clone(),
            }),
            entropy: Arc::new(SimEntropy(Mutex::new(rng))),
            signer: Signer::from_seed(&[u8::try_from(raft_id)?; 32]),
        })
        .await?;
        self.shared
            .readers
            .lock()
            .insert(self.name.clone(), node.reader().clone());
        self.shared.nodes.lock().insert(self.name.clone(), node.clone());

        let peers = serve_peers(&node).await?;
        let clients = tokio::spawn(serve_clients(node.clone()));
        // A wiped node must rejoin under its new Raft ID. The first node initializes the cluster.
        if raft_id != self.initial_raft_id {
            tokio::spawn(rejoin(node.clone(), self.names.clone()));
        } else if self.initial_raft_id == 1 {
            tokio::spawn(bootstrap(node.clone(), self.names.clone()));
        }
        tokio::spawn(run_jobs(node.clone(), self.name.clone(), self.shared.clone()));
        tokio::select! {
            served = peers => served?,
            served = clients => served??,
            reason = node.stopped() => {
                if !self.shared.failing.lock().contains(&self.name) {
                    return Err(format!("{} stopped: {reason}", self.name).into());
                }
                self.shared.readers.lock().remove(&self.name);
                self.shared.nodes.lock().remove(&self.name);
            }
        }
        Ok(())
    }
}

/// Starts the tasks that the test has queued for this node with `Sim::spawn_on`.
async fn run_jobs(node: Node, name: String, shared: Arc<SharedState>) {
    loop {
        let jobs = shared.jobs.lock().remove(&name).unwrap_or_default();
        for job in jobs {
            tokio::spawn(job(node.clone()));
        }
        tokio::time::sleep(JOB_POLL_INTERVAL).await;
    }
}

/// Returns the name and address of a simulated node.
pub fn member(name: &str) -> Member {
    Member {
        name: name.to_owned(),
        peer: format!("{name}:{PEER_PORT}"),
        ..Member::default()
    }
}

async fn rejoin(node: Node, names: Vec<String>) {
    let configured: Vec<_> = names.iter().map(|name| member(name)).collect();
    while !matches!(node.rejoin(&configured).await, Ok(RejoinOutcome::Member)) {
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

async fn bootstrap(node: Node, names: Vec<String>) {
    let config = BootstrapConfig {
        by: Principal::cluster_wide("cluster/admin/sim"),
        members: names.iter().map(|name| member(name)).collect(),
        default_guard: Guard::default(),
        allow_unbudgeted_organizations: false,
    };
    loop {
        match node.bootstrap(config.clone(), Duration::from_secs(10)).await {
            Ok(()) | Err(haltgate_cluster::MemberError::AlreadyInCluster { .. }) => return,
            Err(_retry) => tokio::time::sleep(Duration::from_millis(500)).await,
        }
    }
}

/// Serves the peer port. Each connection starts with the caller's two-character name, which
/// replaces the TLS certificate.
async fn serve_peers(node: &Node) -> io::Result<impl Future<Output = Result<(), tonic::transport::Error>>> {
    let listener = TcpListener::bind((IpAddr::from([0, 0, 0, 0]), PEER_PORT)).await?;
    let (connections, incoming) = mpsc::channel(64);
    tokio::spawn(async move {
        while let Ok((mut stream, _from)) = listener.accept().await {
            let connections = connections.clone();
            tokio::spawn(async move {
                let mut name = vec![0; 2];
                if stream.read_exact(&mut name).await.is_ok() {
                    let name = String::from_utf8_lossy(&name).into_owned();
                    // If the server has stopped, the connection is dropped.
                    let _closed = connections
                        .send(Ok::<_, io::Error>(PeerStream { stream, name }))
                        .await;
                }
            });
        }
    });
    let service = node.peer_service();
    Ok(Server::builder()
        .add_service(service)
        .serve_with_incoming(ReceiverStream::new(incoming)))
}

/// A connection from a peer, and the name that the peer sent.
struct PeerStream {
    stream: TcpStream,
    name: String,
}

impl Connected for PeerStream {
    type ConnectInfo = PeerIdentity;

    fn connect_info(&self) -> PeerIdentity {
        PeerIdentity::new(self.name.clone(), || Ok(()))
    }
}

impl AsyncRead for PeerStream {
    fn poll_read(
        mut self: std::pin::Pin<&mut Self>,
        context: &mut std::task::Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> std::task::Poll<io::Result<()>> {
        std::pin::Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for PeerStream {
    fn poll_write(
        mut self: std::pin::Pin<&mut Self>,
        context: &mut std::task::Context<'_>,
        bytes: &[u8],
    ) -> std::task::Poll<io::Result<usize>> {
        std::pin::Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(
        mut self: std::pin::Pin<&mut Self>,
        context: &mut std::task::Context<'_>,
    ) -> std::task::Poll<io::Result<()>> {
        std::pin::Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(
        mut self: std::pin::Pin<&mut Self>,
        context: &mut std::task::Context<'_>,
    ) -> std::task::Poll<io::Result<()>> {
        std::pin::Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

struct SimConnector {
    name: String,
}

impl Connector for SimConnector {
    fn connect(&self, peer: &Member) -> Connecting {
        let (local, peer) = (self.name.clone(), peer.name.clone());
        Box::pin(async move {
            let mut stream = TcpStream::connect((peer.as_str(), PEER_PORT)).await?;
            stream.write_all(local.as_bytes()).await?;
            let io: Box<dyn Io> = Box::new(stream);
            Ok(io)
        })
    }
}

struct SimClock {
    name: String,
    shared: Arc<SharedState>,
}

impl Clock for SimClock {
    fn now(&self) -> Timestamp {
        let ahead = self.shared.clocks.lock().get(&self.name).copied().unwrap_or(0);
        let now = timestamp(turmoil::since_epoch().unwrap_or_default() + *self.shared.time_jump.lock());
        Timestamp::from_nanos(now.nanos().saturating_add_signed(ahead))
    }
}

pub(super) fn timestamp(since_epoch: Duration) -> Timestamp {
    Timestamp::from_nanos(u64::try_from(since_epoch.as_nanos()).unwrap_or(u64::MAX))
}

struct SimEntropy(Mutex<StdRng>);

impl Entropy for SimEntropy {
    fn fill(&self, bytes: &mut [u8]) {
        self.0.lock().fill_bytes(bytes);
    }
}
