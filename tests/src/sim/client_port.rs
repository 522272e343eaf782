//! How clients reach a simulated node, at both ends.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use cluster::{Node, Priority};
use machine::reply::VerdictReply;
use machine::row::Read as _;
use machine::{Command, Reply};
use rand::RngExt as _;
use rand::rngs::StdRng;
use store::{ParamsKind, StateReader};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use turmoil::net::{TcpListener, TcpStream};

use crate::history::Attempt;
use crate::sim::shared::{Shared, lock};

const DOOR_PORT: u16 = 9000;
/// The arguments of each call that waits for people.
const PARAMS_BYTES: usize = 60_000;
/// How long a node works on a client's command.
const NODE_PATIENCE: Duration = Duration::from_secs(2);
/// How long a client waits for an answer before it asks again.
const CLIENT_PATIENCE: Duration = Duration::from_millis(2_500);

/// The clients' port: a command in, a reply out, each behind its length.
pub(super) async fn serve_door(node: Node) -> io::Result<()> {
    let listener = TcpListener::bind((IpAddr::from([0, 0, 0, 0]), DOOR_PORT)).await?;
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
            let urgency = match command {
                Command::Engage(_) | Command::Release(_) => Priority::Urgent,
                _ => Priority::Call,
            };
            if let Ok(reply) = node.propose(command, urgency, NODE_PATIENCE).await {
                hold(&node, &reply).await;
                // A client that has gone asks again.
                let _gone = send(&mut stream, &machine::row::bytes(&reply)).await;
            }
        });
    }
}

/// A call that waits for people brings its arguments, as many bytes as it may.
async fn hold(node: &Node, reply: &Reply) {
    let Reply::Verdict(VerdictReply {
        approval_id: Some(approval),
        replayed: false,
        session,
        ..
    }) = reply
    else {
        return;
    };
    let organization = node.reader().at(|view| view.session(session));
    if let Ok(Ok(Some(session))) = organization {
        node.pending_params().put(
            session.organization,
            approval.clone(),
            ParamsKind::Call,
            vec![b' '; PARAMS_BYTES],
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

/// A client's way to the nodes: every attempt is on record.
pub struct Asker {
    pub number: usize,
    pub(super) names: Vec<String>,
    pub(super) shared: Arc<Shared>,
    pub rng: StdRng,
}

impl Asker {
    pub fn has_time_leapt(&self) -> bool {
        !lock(&self.shared.leapt).is_zero()
    }

    /// What the furthest node has applied: outside the simulated world, it costs no time.
    pub fn reader(&self) -> Option<StateReader> {
        lock(&self.shared.readers)
            .values()
            .max_by_key(|reader| reader.progress().borrow().applied_index)
            .cloned()
    }

    /// Sends a command to a random node, once.
    pub async fn attempt(&mut self, command: &Command) -> Option<Reply> {
        let node = self.names[self.rng.random_range(0..self.names.len())].clone();
        let invoked = turmoil::sim_elapsed().unwrap_or_default();
        let asking = async {
            let mut stream = TcpStream::connect((node.as_str(), DOOR_PORT)).await?;
            send(&mut stream, &machine::row::bytes(command)).await?;
            receive(&mut stream).await
        };
        let reply = match tokio::time::timeout(CLIENT_PATIENCE, asking).await {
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

    /// Sends a command until it is answered, or the time is up.
    pub async fn ask(&mut self, command: &Command, until: Duration) -> Option<Reply> {
        while turmoil::sim_elapsed().unwrap_or_default() < until {
            if let Some(reply) = self.attempt(command).await {
                return Some(reply);
            }
            tokio::time::sleep(Duration::from_millis(self.rng.random_range(5..100))).await;
        }
        None
    }
}
