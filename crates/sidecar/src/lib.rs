//! The `sidecar` command, which serves SP/1.0 clients on Unix sockets (docs/reference/sockets.md).
//!
//! The sidecar holds the cluster credential, and its clients have none. `agents` identifies a
//! client by the user and group IDs of its process. `frames` serves the framing in the
//! specification, and `http` and `calls` serve the different protocol of the reference client.
//!
//! The handling of envelopes, which a node also serves, belongs in `http-api`. The choice of a
//! cluster belongs in `connection`, and command-line arguments belong in `cli`.

#![deny(missing_docs)]

mod agents;
mod calls;
mod error;
mod frames;
mod http;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use haltgate_client::remote::AGENT_RPC_TIMEOUT;
use haltgate_client::{Client, Credentials};
use haltgate_connection::agent_connection::{AgentConnection, Cluster, ConnectionOptions, RemoteCaller};
use haltgate_terminal::output;
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use self::agents::{Agents, CONNECTIONS_MAX};
pub use self::error::{ConfigError, EntryError, SidecarError};

/// The longest wait for an approver. It leaves time to send the approved call to the cluster before
/// the response is due.
const WAIT_MAX: Duration = Duration::from_secs(20);
/// The time in which a client must send or receive a frame. It also limits the lifetime of a
/// rejected connection.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay after a failed `accept`, which keeps the loop from spinning without file descriptors.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The options of [`run`].
#[derive(Debug)]
pub struct Options {
    /// The Unix socket for the HTTP requests of the reference client.
    pub socket: PathBuf,
    /// The Unix socket for length-prefixed frames.
    pub frame_socket: Option<PathBuf>,
    /// The file that maps user and group IDs to agents. Without it, only this user is served.
    pub config: Option<PathBuf>,
    /// How long a call of the reference client waits for an approver.
    pub wait: Duration,
    /// The cluster to use.
    pub connection: ConnectionOptions,
}

/// The state that all connections share.
struct Sidecar {
    cluster: RemoteCaller,
    /// How long a call of the reference client waits for an approver.
    wait: Duration,
    stopping: watch::Sender<bool>,
}

impl Sidecar {
    /// Completes when the sidecar starts to shut down.
    async fn stopped(&self) {
        let _ = self.stopping.subscribe().wait_for(|stopping| *stopping).await;
    }
}

/// Serves clients until SIGINT or SIGTERM.
pub async fn run(options: Options) -> Result<(), SidecarError> {
    if options.wait > WAIT_MAX {
        return Err(SidecarError::WaitTooLong(WAIT_MAX));
    }
    let agents = Agents::load(options.config.as_deref())?;
    let sidecar = Arc::new(Sidecar {
        cluster: RemoteCaller(Box::pin(connect(&options.connection)).await?.multiplexed()),
        wait: options.wait,
        stopping: watch::Sender::new(false),
    });
    haltgate_limits::raise_file_limit();
    let listen = |kind| signal(kind).map_err(SidecarError::Signals);
    let (mut interrupt, mut term) = (listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?);
    let http_socket = Socket::bind(&options.socket).await?;
    let mut announcement = format!("listening on {} (HTTP)", options.socket.display());
    let mut frame_socket = None;
    if let Some(path) = &options.frame_socket {
        frame_socket = Some(Socket::bind(path).await?);
        announcement.push_str(&format!(" and {} (frames)", path.display()));
    }
    output::announce_in_background(announcement);

    let (mut connections, rejected) = (JoinSet::new(), Arc::new(Semaphore::new(CONNECTIONS_MAX)));
    loop {
        let (stream, is_http) = tokio::select! {
            stream = accept(Some(&http_socket)) => (stream, true),
            stream = accept(frame_socket.as_ref()) => (stream, false),
            Some(_ended) = connections.join_next() => continue,
            _ = interrupt.recv() => break,
            _ = term.recv() => break,
        };
        // A rejected client is still served, because it must receive a denial and not a reset.
        let (agent, permit, lifetime) = match agents.admit(&stream) {
            Ok((agent, permit)) => (Ok(agent), permit, Duration::MAX),
            Err(error) => match Arc::clone(&rejected).try_acquire_owned() {
                Ok(permit) => (Err(error), permit, TRANSFER_TIMEOUT),
                Err(_) => continue,
            },
        };
        let sidecar = Arc::clone(&sidecar);
        connections.spawn(timeout(lifetime, async move {
            match is_http {
                true => Box::pin(http::serve(&sidecar, agent, stream)).await,
                false => Box::pin(frames::serve(&sidecar, agent, stream)).await,
            }
            drop(permit);
        }));
    }
    drop((http_socket, frame_socket));
    sidecar.stopping.send_replace(true);
    let drained = async { while connections.join_next().await.is_some() {} };
    let _ = timeout(AGENT_RPC_TIMEOUT, drained).await;
    Ok(())
}

/// Returns a client for the configured cluster, or else for the local node.
async fn connect(options: &ConnectionOptions) -> Result<Client, SidecarError> {
    let cluster = Cluster::configured(options)?;
    // `AgentConnection` would reject the certificate of a sidecar identity.
    if let Some(Cluster::Certificate {
        endpoints,
        ca,
        cert,
        key,
    }) = cluster
    {
        return Ok(Client::open(&endpoints, &Credentials { ca, cert, key })?
            .timeout(AGENT_RPC_TIMEOUT)
            .report_rate_limits());
    }
    let mut connection = AgentConnection::connect(cluster, None).await?;
    if connection.is_local() {
        output::note("no cluster is configured, so the sidecar uses the local node");
    }
    connection.keep_node_running();
    Ok(connection.client)
}

/// A listening socket, whose file is removed when it is dropped.
struct Socket {
    listener: UnixListener,
    path: PathBuf,
}

impl Socket {
    async fn bind(path: &Path) -> Result<Self, SidecarError> {
        let listener = haltgate_http_api::unix_socket::bind(path)
            .await
            .map_err(|error| SidecarError::Listen(path.to_owned(), error))?;
        Ok(Self {
            listener,
            path: path.to_owned(),
        })
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Returns the next connection. It never completes if there is no socket.
async fn accept(socket: Option<&Socket>) -> UnixStream {
    let Some(socket) = socket else {
        return std::future::pending().await;
    };
    loop {
        match socket.listener.accept().await {
            Ok((stream, _)) => return stream,
            Err(_) => tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await,
        }
    }
}
