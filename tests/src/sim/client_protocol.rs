//! A minimal client protocol for the simulation, which replaces the gRPC API. This file contains
//! both the server and the client.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use haltgate_cluster::{Node, Priority};
use haltgate_state_machine::reply::VerdictReply;
use haltgate_state_machine::row::Read as _;
use haltgate_state_machine::{Command, Reply};
use haltgate_store::{ParamsKind, StateReader};
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use turmoil::net::{TcpListener, TcpStream};

use crate::history::Attempt;
use crate::sim::shared_state::SharedState;

const CLIENT_PORT: u16 = 9000;
/// The size of the parameters of each pending call, which is close to the limit.
const PARAMS_BYTES: usize = 60_000;
/// How long a node waits for a client's command to be applied.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a client waits for a reply.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(2_500);

/// Serves clients. Each connection carries one length-prefixed command and one length-prefixed
/// reply.
pub(super) async fn serve_clients(node: Node) -> io::Result<()> {
    let listener = TcpListener::bind((IpAddr::from([0, 0, 0, 0]), CLIENT_PORT)).await?;
    loop {
        let (mut stream, _from) = listener.accept().await?;
        let node = node.clone();
        tokio::spawn(async move {
            let Ok(bytes) = receive(&mut stream).await else {
                return;
            };
            let Ok(command) = minicbor::decode::<Command>(&bytes) else {
                return;
            };
            let priority = match command {
                Command::Engage(_) | Command::DetectorReport(_) | Command::Release(_) => Priority::Urgent,
                _ => Priority::Call,
            };
            if let Ok(reply) = node.propose(command, priority, PROPOSE_TIMEOUT).await {
                store_pending_params(&node, &reply).await;
                // Ignore errors. A client that has disconnected will retry.
                let _gone = send(&mut stream, &haltgate_state_machine::row::bytes(&reply)).await;
            }
        });
    }
}

/// Replicates the parameters of a call that has just started to wait for approval, as the real
/// server does.
async fn store_pending_params(node: &Node, reply: &Reply) {
    let Reply::Verdict(VerdictReply {
        approval_id: Some(approval),
        replayed: false,
        session,
        ..
    }) = reply
    else {
        return;
    };
    let stored_session = node.reader().at(|view| view.session(session));
    if let Ok(Ok(Some(session))) = stored_session {
        // Commands contain no parameters, so store placeholder bytes.
        node.pending_params()
            .put(
                session.organization,
                approval.clone(),
                ParamsKind::Call,
                &haltgate_decision::params::secret::MarkedParams {
                    json: vec![b' '; PARAMS_BYTES],
                    ..Default::default()
                },
            )
            .await;
    }
}

async fn receive(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let length = stream.read_u32().await?;
    let mut bytes = vec![0; usize::try_from(length).map_err(io::Error::other)?];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

async fn send(stream: &mut TcpStream, bytes: &[u8]) -> io::Result<()> {
    stream
        .write_u32(u32::try_from(bytes.len()).map_err(io::Error::other)?)
        .await?;
    stream.write_all(bytes).await?;
    stream.flush().await
}

/// A simulated client. It records every attempt in the history.
pub struct Client {
    pub number: usize,
    pub(super) names: Vec<String>,
    pub(super) shared: Arc<SharedState>,
    pub rng: StdRng,
}

impl Client {
    /// Returns whether a fault has made all clocks jump forward.
    pub fn has_time_jumped(&self) -> bool {
        !self.shared.time_jump.lock().is_zero()
    }

    /// Returns a reader for the most advanced node. This bypasses the network and takes no
    /// simulated time.
    pub fn reader(&self) -> Option<StateReader> {
        self.shared
            .readers
            .lock()
            .values()
            .max_by_key(|reader| reader.progress().borrow().applied_index)
            .cloned()
    }

    /// Sends a command once to a random node. Returns `None` if no reply arrives, in which case the
    /// command may still have been applied.
    pub async fn attempt(&mut self, command: &Command) -> Option<Reply> {
        let node = self.names[self.rng.random_range(0..self.names.len())].clone();
        let invoked = turmoil::sim_elapsed().unwrap_or_default();
        let exchange = async {
            let mut stream = TcpStream::connect((node.as_str(), CLIENT_PORT)).await?;
            send(&mut stream, &haltgate_state_machine::row::bytes(command)).await?;
            receive(&mut stream).await
        };
        let reply = match tokio::time::timeout(CLIENT_TIMEOUT, exchange).await {
            Ok(Ok(bytes)) => minicbor::decode(&bytes).ok(),
            Ok(Err(_)) | Err(_) => None,
        };
        let returned = turmoil::sim_elapsed().unwrap_or_default();
        let attempt = Attempt {
            client: self.number,
            node,
            command: command.clone(),
            invoked,
            returned,
            reply: reply.clone(),
        };
        self.shared.history().attempts.push(attempt);
        reply
    }

    /// Retries a command until it receives a reply or the simulated time reaches `until`.
    pub async fn send_with_retry(&mut self, command: &Command, until: Duration) -> Option<Reply> {
        while turmoil::sim_elapsed().unwrap_or_default() < until {
            if let Some(reply) = self.attempt(command).await {
                return Some(reply);
            }
            tokio::time::sleep(Duration::from_millis(self.rng.random_range(5..100))).await;
        }
        None
    }
}
