//! Starts a node: everything is put together here, and nothing knows this file.

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, PoisonError};

use audit::Signer;
use futures::FutureExt as _;
use openraft_rt::deterministic_rng::DeterministicRng;
use openraft_rt_tokio::TokioRuntime;
use store::{Member, Store};
use tokio::sync::watch;
use tokio::time::Instant;
use wire::proto::haltgate::peer::v1::peer_server::PeerServer;

use crate::error::StartError;
use crate::health::disk_space;
use crate::health::fast_failover;
use crate::health::monitor as minding;
use crate::health::state::NodeHealth;
use crate::node::{Leading, Node, NodeInner};
use crate::pending_params;
use crate::proposal::batcher::Proposer;
use crate::proposal::forward_queue::ForwardQueue;
use crate::proposal::submit;
use crate::raft::{self, LastLeaderContact, Options, ReadPoints};
use crate::status::Status;
use crate::tasks::audit_archiver;
use crate::tasks::heartbeat_buffer::HeartbeatBuffer;
use crate::tasks::maintenance;
use crate::tasks::snapshot_scheduler;
use crate::time::peer_clocks::Clocks;
use crate::time::source::{Clock, Entropy};
use crate::transport::connection::{Connector, PEER_MESSAGE_MAX, Peers};
use crate::transport::local_identity::{LocalIdentity, VerifiedLeaderCache};
use crate::transport::peer_service::PeerService;
use crate::transport::raft_client::Network;

/// Everything a node is made of.
pub struct Setup {
    /// This node's name and addresses.
    pub member: Member,
    /// The members that the configuration lists: besides those of the membership it knows, this node takes Raft's
    /// messages from them.
    pub listed: Vec<Member>,
    pub store: Store,
    pub options: Options,
    pub connector: Arc<dyn Connector>,
    pub clock: Arc<dyn Clock>,
    pub entropy: Arc<dyn Entropy>,
    /// Signs the audit chain when this node leads.
    pub signer: Signer,
}

impl fmt::Debug for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Setup")
            .field("member", &self.member)
            .field("options", &self.options)
            .finish_non_exhaustive()
    }
}

impl Node {
    /// Starts Raft over the store. The node answers to peers once its `peer_service` is served.
    ///
    /// # Errors
    /// The store cannot be read, or the timings do not fit each other.
    pub async fn start(setup: Setup) -> Result<Self, StartError> {
        let Setup {
            member,
            listed,
            store,
            options,
            connector,
            clock,
            entropy,
            signer,
        } = setup;
        let peers = Peers::new(connector);
        let network = Network {
            whoami: LocalIdentity::new(&store.owner, &member),
            peers: peers.clone(),
        };
        let raft_id = own_raft_id(&store, &member)?;
        let config = Arc::new(options.raft_config()?);
        // Elections draw from the injected source, so that a simulation repeats them.
        let starting = openraft::Raft::new(raft_id, config, network, store.log, store.state);
        let raft = DeterministicRng::<TokioRuntime>::scope(entropy.number(), starting)
            .await
            .map_err(|error| StartError::Raft(error.to_string()))?;

        let clocks = Arc::new(Clocks::new(clock));
        let progress = store.reader.progress();
        let (queues, proposer) =
            Proposer::new(raft.clone(), clocks.clone(), entropy.clone(), progress, &options);
        let leader_heard = LastLeaderContact::default();
        let unknown = Status {
            raft_id,
            ..Status::default()
        };
        let (status_out, status) = watch::channel(unknown);
        let watching = raft::watch_status(
            raft.clone(),
            store.owner.clone(),
            options.clone(),
            leader_heard.clone(),
            status_out,
        );
        let node = Self(Arc::new(NodeInner {
            raft,
            raft_id,
            member,
            signer: watch::Sender::new(Arc::new(signer)),
            owner: store.owner,
            snapshots: store.snapshots,
            archive: store.archive,
            held: store.held,
            room: store.room,
            reader: store.reader,
            options,
            peers,
            names_listed: listed.iter().map(|member| member.name.clone()).collect(),
            listed,
            vouched: VerifiedLeaderCache::default(),
            clocks,
            entropy,
            queues,
            relay: ForwardQueue::default(),
            read_points: ReadPoints::default(),
            heard: HeartbeatBuffer::default(),
            leader_heard,
            standing: NodeHealth::default(),
            status,
            leading: watch::Sender::new(Leading::No),
            ended: watch::Sender::new(None),
            leaderless: Mutex::new(Some(Instant::now())),
            membership_turn: Arc::default(),
            tasks: Mutex::default(),
        }));
        node.keep_up("the status watcher", watching);
        node.keep_up("the proposer", proposer.run());
        node.begin_chores();
        Ok(node)
    }

    fn begin_chores(&self) {
        let node = || self.clone();
        self.keep_up("the watch over leadership", minding::leading(node()));
        self.keep_up("the watch over the peers", minding::peers(node()));
        self.keep_up("the watch over the leader", fast_failover::watch(node()));
        self.keep_up("the way of calls to the leader", submit::carry_calls(node()));
        self.keep_up("the watch over the disk", disk_space::watch(node()));
        self.keep_up("due work", maintenance::due(node()));
        self.keep_up("sealing", maintenance::seal(node()));
        self.keep_up("the registration of the key", maintenance::register_key(node()));
        self.keep_up("heartbeats", maintenance::write_seen(node()));
        self.keep_up("snapshots", snapshot_scheduler::keep(node()));
        self.keep_up("the archive", audit_archiver::keep(node()));
        self.keep_up("held arguments", pending_params::forget(node()));
        self.keep_up("changes of members", maintenance::finish_changes(node()));
    }

    fn keep_up(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let minding = tokio::spawn(self.minded(name, task));
        let mut tasks = self.0.tasks.lock().unwrap_or_else(PoisonError::into_inner);
        tasks.push(minding);
    }

    /// A task that the node cannot do without: where it panics, the node ends. One that returns has nothing left to do.
    pub fn minded<F>(&self, name: &'static str, task: F) -> impl Future<Output = ()> + Send + 'static + use<F>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        minded(name, task, self.0.ended.clone())
    }

    /// Says that the node cannot go on, and why: [`Node::stopped`] tells whoever runs it.
    pub fn ends(&self, why: String) {
        self.0.ended.send_replace(Some(why));
    }

    /// The service that peers call; the TLS layer puts a `PeerIdentity` into every request.
    pub fn peer_service(&self) -> PeerServer<PeerService> {
        PeerServer::new(PeerService::new(self.clone()))
            .max_decoding_message_size(PEER_MESSAGE_MAX)
            .max_encoding_message_size(PEER_MESSAGE_MAX)
    }
}

/// The Raft id of the data directory, which must be this member's.
fn own_raft_id(store: &Store, member: &Member) -> Result<u64, StartError> {
    let raft_id = store.owner.identity().raft_id;
    let known = store
        .reader
        .at(|view| view.membership().membership().get_node(&raft_id).cloned())?;
    match known {
        Some(known) if known.name != member.name => Err(StartError::Options(format!(
            "this data directory is node {}'s, the configuration is node {}'s",
            known.name, member.name
        ))),
        Some(_) | None => Ok(raft_id),
    }
}

fn minded(
    name: &'static str,
    task: impl Future<Output = ()> + Send + 'static,
    ended: watch::Sender<Option<String>>,
) -> impl Future<Output = ()> + Send + 'static {
    let task = AssertUnwindSafe(task).catch_unwind();
    async move {
        if task.await.is_err() {
            ended.send_replace(Some(format!("{name} panicked")));
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::watch;

    use super::minded;

    #[tokio::test]
    async fn a_task_that_panics_ends_the_node_and_one_that_returns_does_not() {
        let ended = watch::Sender::new(None);
        minded("a change of members", async {}, ended.clone()).await;
        assert_eq!(*ended.borrow(), None);
        let panics = async { panic!("as a bug does") };
        minded("due work", panics, ended.clone()).await;
        assert_eq!(ended.borrow().as_deref(), Some("due work panicked"));
    }
}
