//! A node's process in the simulated world, with its network, clock and dice.

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use audit::Signer;
use cluster::{
    BootstrapConfig, Clock, Connecting, Connector, Entropy, Io, Node, Options, PeerIdentity, Rejoined, Setup,
};
use decision::Timestamp;
use machine::Guard;
use machine::command::Principal;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use store::{Member, Store};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Server;
use tonic::transport::server::Connected;
use turmoil::net::{TcpListener, TcpStream};

use crate::sim::client_port::serve_door;
use crate::sim::shared::{Shared, SimResult, lock};

const PEER_PORT: u16 = 9001;
/// How often a node looks for work from outside.
const JOBS_EVERY: Duration = Duration::from_millis(50);

/// One node's process, from start to crash.
pub(super) struct Host {
    pub seed: u64,
    pub place: u64,
    pub name: String,
    pub names: Vec<String>,
    pub shared: Arc<Shared>,
    pub options: Options,
}

impl Host {
    pub async fn run(self) -> SimResult {
        let start = {
            let mut starts = lock(&self.shared.starts);
            let start = starts.entry(self.name.clone()).or_default();
            *start += 1;
            *start
        };
        let disk = lock(&self.shared.disks)
            .get(&self.name)
            .cloned()
            .ok_or("no disk")?;
        let options = store::Options {
            recent_entries: 64,
            ..store::Options::default()
        };
        let store = Store::in_memory(&disk, options)?;
        let raft_id = store.owner.identity().raft_id;
        let machine_version = self.shared.newest_version(&self.name);
        let rng = StdRng::seed_from_u64(self.seed.wrapping_mul(1_000_003) ^ (self.place << 32) ^ start);
        let node = Node::start(Setup {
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
        lock(&self.shared.readers).insert(self.name.clone(), node.reader().clone());
        lock(&self.shared.nodes).insert(self.name.clone(), node.clone());

        let peers = serve_peers(&node).await?;
        let door = tokio::spawn(serve_door(node.clone()));
        if raft_id != self.place {
            tokio::spawn(rejoin(node.clone(), self.names.clone()));
        } else if self.place == 1 {
            tokio::spawn(found(node.clone(), self.names.clone()));
        }
        tokio::spawn(work_off(node.clone(), self.name.clone(), self.shared.clone()));
        tokio::select! {
            served = peers => served?,
            served = door => served??,
            why = node.stopped() => {
                if !lock(&self.shared.failing).contains(&self.name) {
                    return Err(format!("{} stopped: {why}", self.name).into());
                }
                lock(&self.shared.readers).remove(&self.name);
                lock(&self.shared.nodes).remove(&self.name);
            }
        }
        Ok(())
    }
}

async fn work_off(node: Node, name: String, shared: Arc<Shared>) {
    loop {
        let jobs = lock(&shared.jobs).remove(&name).unwrap_or_default();
        for job in jobs {
            tokio::spawn(job(node.clone()));
        }
        tokio::time::sleep(JOBS_EVERY).await;
    }
}

/// How a simulated node introduces itself.
pub fn member(name: &str) -> Member {
    Member {
        name: name.to_owned(),
        peer: format!("{name}:{PEER_PORT}"),
        ..Member::default()
    }
}

async fn rejoin(node: Node, names: Vec<String>) {
    let listed: Vec<_> = names.iter().map(|name| member(name)).collect();
    while !matches!(node.rejoin(&listed).await, Ok(Rejoined::Member)) {
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

async fn found(node: Node, names: Vec<String>) {
    let founding = BootstrapConfig {
        by: Principal::of_cluster("cluster/admin/sim"),
        members: names.iter().map(|name| member(name)).collect(),
        default_guard: Guard::default(),
        allow_unbudgeted_organizations: false,
        authorities: None,
    };
    loop {
        match node.bootstrap(founding.clone(), Duration::from_secs(10)).await {
            Ok(()) | Err(cluster::MemberError::AlreadyInCluster { .. }) => return,
            Err(_again) => tokio::time::sleep(Duration::from_millis(500)).await,
        }
    }
}

/// Serves the peer port; a connection begins with its node's name, which stands for the certificate.
async fn serve_peers(node: &Node) -> io::Result<impl Future<Output = Result<(), tonic::transport::Error>>> {
    let listener = TcpListener::bind((IpAddr::from([0, 0, 0, 0]), PEER_PORT)).await?;
    let (out, incoming) = mpsc::channel(64);
    tokio::spawn(async move {
        while let Ok((mut stream, _from)) = listener.accept().await {
            let out = out.clone();
            tokio::spawn(async move {
                let mut name = vec![0; 2];
                if stream.read_exact(&mut name).await.is_ok() {
                    let name = String::from_utf8_lossy(&name).into_owned();
                    // The server ended: so does the connection.
                    let _closed = out.send(Ok::<_, io::Error>(PeerStream { stream, name })).await;
                }
            });
        }
    });
    let service = node.peer_service();
    Ok(Server::builder()
        .add_service(service)
        .serve_with_incoming(ReceiverStream::new(incoming)))
}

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
        let (own, peer) = (self.name.clone(), peer.name.clone());
        Box::pin(async move {
            let mut stream = TcpStream::connect((peer.as_str(), PEER_PORT)).await?;
            stream.write_all(own.as_bytes()).await?;
            let io: Box<dyn Io> = Box::new(stream);
            Ok(io)
        })
    }
}

struct SimClock {
    name: String,
    shared: Arc<Shared>,
}

impl Clock for SimClock {
    fn now(&self) -> Timestamp {
        let ahead = lock(&self.shared.clocks).get(&self.name).copied().unwrap_or(0);
        let now = timestamp(turmoil::since_epoch().unwrap_or_default() + *lock(&self.shared.leapt));
        Timestamp::from_nanos(now.nanos().saturating_add_signed(ahead))
    }
}

pub(super) fn timestamp(since_epoch: Duration) -> Timestamp {
    Timestamp::from_nanos(u64::try_from(since_epoch.as_nanos()).unwrap_or(u64::MAX))
}

struct SimEntropy(Mutex<StdRng>);

impl Entropy for SimEntropy {
    fn fill(&self, bytes: &mut [u8]) {
        lock(&self.0).fill_bytes(bytes);
    }
}
