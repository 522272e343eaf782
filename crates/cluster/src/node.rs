//! One Raft node, as everything in this crate and above it sees it: its parts, and who leads.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use audit::{KeyRing, PublicKey, Signer};
use decision::{DurationNs, SessionId, Timestamp};
use openraft::async_runtime::WatchReceiver as _;
use store::{Archive, DiskMonitor, IdentityHandle, Member, PendingParams, Progress, Snapshots, StateReader};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::error::{OutOfService, Unavailable};
use crate::health::state::NodeHealth;
use crate::proposal::batcher::Queues;
use crate::proposal::forward_queue::ForwardQueue;
use crate::raft::{LastLeaderContact, Leader, Options, RaftNode, ReadPoints};
use crate::status::Status;
use crate::tasks::heartbeat_buffer::HeartbeatBuffer;
use crate::time::log_time::Reading;
use crate::time::peer_clocks::{Clocks, Voters};
use crate::time::source::Entropy;
use crate::transport::connection::Peers;
use crate::transport::local_identity::{LocalIdentity, VerifiedLeaderCache};

/// A running node. Clones are handles of the same one.
#[derive(Clone)]
pub struct Node(pub(crate) Arc<NodeInner>);

/// What a node is made of, once it runs.
pub(crate) struct NodeInner {
    pub raft: RaftNode,
    pub raft_id: u64,
    pub member: Member,
    /// What this node signs the audit chain with.
    pub signer: watch::Sender<Arc<Signer>>,
    pub owner: IdentityHandle,
    pub snapshots: Snapshots,
    pub archive: Archive,
    pub held: PendingParams,
    pub room: DiskMonitor,
    pub reader: StateReader,
    pub options: Options,
    pub peers: Peers,
    /// The members that the configuration lists.
    pub listed: Vec<Member>,
    pub names_listed: BTreeSet<String>,
    pub vouched: VerifiedLeaderCache,
    pub clocks: Arc<Clocks>,
    pub entropy: Arc<dyn Entropy>,
    pub queues: Queues,
    pub relay: ForwardQueue,
    pub read_points: ReadPoints,
    pub heard: HeartbeatBuffer,
    pub leader_heard: LastLeaderContact,
    pub standing: NodeHealth,
    pub status: watch::Receiver<Status>,
    pub leading: watch::Sender<Leading>,
    /// Why a task that the node cannot do without has ended; none while all of them run.
    pub ended: watch::Sender<Option<String>>,
    /// Since when no leader could be reached.
    pub leaderless: Mutex<Option<Instant>>,
    pub membership_turn: Arc<tokio::sync::Mutex<()>>,
    pub tasks: Mutex<Vec<tokio::task::JoinHandle<()>>>,
}

/// Whether this node leads; told to all that wait for a place in its log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Leading {
    Yes,
    /// It does not reach a quorum.
    Alone,
    No,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node")
            .field("raft_id", &self.0.raft_id)
            .field("member", &self.0.member)
            .finish_non_exhaustive()
    }
}

impl Node {
    /// Local state: what this node has applied, without asking anyone.
    pub fn reader(&self) -> &StateReader {
        &self.0.reader
    }

    pub fn member(&self) -> &Member {
        &self.0.member
    }

    pub fn raft_id(&self) -> u64 {
        self.0.raft_id
    }

    /// The cluster's id; empty until the node belongs to one.
    pub fn cluster_id(&self) -> String {
        self.0.owner.identity().cluster_id
    }

    pub fn status(&self) -> Status {
        self.0.status.borrow().clone()
    }

    /// Whether a Raft id is that of the member of this name.
    pub(crate) fn knows(&self, raft_id: u64, name: &str) -> bool {
        let status = self.0.status.borrow();
        status.member(raft_id).is_some_and(|member| member.name == name)
    }

    /// Tells of every change of the status.
    pub fn changed(&self) -> watch::Receiver<Status> {
        self.0.status.clone()
    }

    /// What this node has applied.
    pub fn progress(&self) -> Progress {
        *self.0.reader.progress().borrow()
    }

    /// What this node signs with, as long as nobody retires the key.
    pub fn signer(&self) -> Arc<Signer> {
        self.0.signer.borrow().clone()
    }

    /// Signs with another key from now on, and makes it known.
    pub fn sign_with(&self, signer: Signer) {
        self.0.signer.send_replace(Arc::new(signer));
    }

    /// Whether the chain says that this node's key signs nothing any more.
    pub fn is_key_retired(&self) -> bool {
        let signs = |keys: KeyRing| keys.signing(self.signer().key_id(), u64::MAX).map(|_| ());
        let signs = self.reader().keys().map(signs);
        matches!(signs, Ok(Err(audit::Error::RetiredKey { .. })))
    }

    /// The voter that has to sign for this leader, whose key is new: whoever knows the keys that signed the chain so far
    /// takes those that founded it, or came in a part that is signed. None where this node's own is one, or nobody's is.
    pub(crate) fn who_vouches(&self) -> Option<u64> {
        let (keys, chain) = (self.reader().keys().ok()?, self.reader().chain().ok()??);
        let is_known = |key: &&PublicKey| {
            let founded = audit::crypto::signer::is_founder(&chain.head.chain_id, &key.public);
            key.retired_at.is_none() && (founded || key.registered_at <= chain.sealed_to)
        };
        let known: BTreeSet<&str> = keys
            .iter()
            .filter(is_known)
            .map(|key| key.node.as_str())
            .collect();
        // A key that is not there yet, or no longer counts, is looked at elsewhere.
        let own = keys.signing(self.signer().key_id(), u64::MAX).ok()?;
        let members = self.status().members;
        let mut others = members
            .iter()
            .filter(|member| member.voter && member.raft_id != self.raft_id());
        let other = others.find(|member| known.contains(member.member.name.as_str()))?;
        (!is_known(&own)).then_some(other.raft_id)
    }

    /// How this node stands beside its cluster.
    pub fn standing(&self) -> &NodeHealth {
        &self.0.standing
    }

    /// Refuses where what this node holds is not what its cluster holds: nothing of it may be answered.
    ///
    /// # Errors
    /// Why the node is out of service.
    pub fn in_service(&self) -> Result<(), OutOfService> {
        self.0.standing.out_of_service().map_or(Ok(()), Err)
    }

    /// Why nothing goes on here, where that is so.
    pub(crate) fn ended(&self) -> Option<String> {
        let ended = self.0.ended.borrow().clone();
        ended.or_else(|| self.0.status.borrow().stopped.clone())
    }

    pub(crate) fn is_running(&self) -> bool {
        self.ended().is_none()
    }

    /// Waits until Raft or a task that this node cannot do without has ended, and says why. The process must end
    /// then: nothing may go on answering.
    pub async fn stopped(&self) -> String {
        let mut status = self.0.status.clone();
        let mut ended = self.0.ended.subscribe();
        let said = tokio::select! {
            status = status.wait_for(|status| status.stopped.is_some()) => {
                status.ok().and_then(|status| status.stopped.clone())
            }
            ended = ended.wait_for(Option::is_some) => ended.ok().and_then(|ended| ended.clone()),
        };
        said.unwrap_or_else(|| "the status watcher ended".to_owned())
    }

    /// Ends Raft, then everything around it. What is queued is answered with `Stopped`.
    pub async fn shutdown(&self) {
        self.0.room.close();
        if let Err(error) = self.0.raft.shutdown().await {
            tracing::warn!(%error, "Raft did not end cleanly");
        }
        let tasks = std::mem::take(&mut *self.0.tasks.lock().unwrap_or_else(PoisonError::into_inner));
        for task in tasks {
            task.abort();
            let _aborted = task.await;
        }
    }

    pub(crate) fn raft(&self) -> &RaftNode {
        &self.0.raft
    }

    pub(crate) fn owner(&self) -> &IdentityHandle {
        &self.0.owner
    }

    pub(crate) fn snapshots(&self) -> &Snapshots {
        &self.0.snapshots
    }

    pub(crate) fn archive(&self) -> &Archive {
        &self.0.archive
    }

    /// The arguments of held calls that are on this node.
    pub(crate) fn held(&self) -> &PendingParams {
        &self.0.held
    }

    pub(crate) fn room(&self) -> &DiskMonitor {
        &self.0.room
    }

    /// Held while a membership is changed: one change at a time.
    pub(crate) fn membership_turn(&self) -> Arc<tokio::sync::Mutex<()>> {
        self.0.membership_turn.clone()
    }

    pub(crate) fn options(&self) -> &Options {
        &self.0.options
    }

    pub(crate) fn peers(&self) -> &Peers {
        &self.0.peers
    }

    pub(crate) fn queues(&self) -> &Queues {
        &self.0.queues
    }

    pub(crate) fn relay(&self) -> &ForwardQueue {
        &self.0.relay
    }

    pub(crate) fn heard(&self) -> &HeartbeatBuffer {
        &self.0.heard
    }

    /// Notes that a session's agent is alive; written down together with others, some seconds later.
    pub fn seen(&self, session: SessionId) {
        self.0.heard.note(session);
    }

    pub(crate) fn entropy(&self) -> &dyn Entropy {
        &*self.0.entropy
    }

    pub(crate) fn clocks(&self) -> &Clocks {
        &self.0.clocks
    }

    /// How far this node's clock is from the median of the voters', in nanoseconds, above 0 ahead; none while a
    /// majority has not told its clock.
    pub fn clock_skew(&self) -> Option<i64> {
        let own = self.clocks().own();
        let median = self.clocks().median(&Voters::of(self.raft()), own)?;
        Some(median.skew(Reading::exact(own)))
    }

    /// The log time that this node would stamp, if it leads.
    pub(crate) fn log_time(&self) -> Option<Timestamp> {
        self.clocks()
            .log_time(&Voters::of(self.raft()), self.progress().log_time)
            .map(|(stamp, _)| stamp)
    }

    /// How far log time is ahead of what the voters' clocks bear out: no time where it is not, or where they are not
    /// known.
    pub fn log_time_ahead(&self) -> DurationNs {
        let own = self.clocks().own();
        let median = self.clocks().median(&Voters::of(self.raft()), own);
        let borne_out = median.map(|median| median.stamp(own));
        borne_out.map_or(DurationNs::ZERO, |borne_out| {
            self.progress().log_time.since(borne_out)
        })
    }

    /// The members that the configuration lists.
    pub(crate) fn listed(&self) -> &[Member] {
        &self.0.listed
    }

    /// Whether the configuration lists a member of this name.
    pub(crate) fn lists(&self, name: &str) -> bool {
        self.0.names_listed.contains(name)
    }

    pub(crate) fn vouched(&self) -> &VerifiedLeaderCache {
        &self.0.vouched
    }

    pub(crate) fn leader_heard(&self) -> &LastLeaderContact {
        &self.0.leader_heard
    }

    pub(crate) fn whoami(&self) -> LocalIdentity {
        LocalIdentity::new(&self.0.owner, &self.0.member)
    }

    /// Who leads, as far as Raft has told.
    pub(crate) fn leader(&self) -> Leader {
        let metrics = self.0.raft.metrics();
        let leader = Leader::of(&metrics.borrow_watched(), &self.0.options, &self.0.leader_heard);
        let leader = match leader {
            Leader::Here if self.0.standing.is_silent() => Leader::HereAlone,
            leader => leader,
        };
        match leader {
            Leader::Here => self.leader_found(),
            Leader::Unknown => self.leader_lost(),
            Leader::HereAlone | Leader::There(..) => {}
        }
        leader
    }

    pub(crate) fn leads(&self) -> bool {
        matches!(self.leader(), Leader::Here)
    }

    /// Waits until this node does not lead, or leads nobody.
    pub(crate) async fn stops_leading(&self) -> Leading {
        let mut leading = self.0.leading.subscribe();
        let stopped = leading.wait_for(|leading| *leading != Leading::Yes).await;
        stopped.map_or(Leading::No, |leading| *leading)
    }

    /// The leader, and how to say that it is no more.
    pub(crate) fn now_leading(&self, leading: Leading) {
        self.0.leading.send_if_modified(|current| {
            let modified = *current != leading;
            *current = leading;
            modified
        });
    }

    /// Says whether no leader could be reached for longer than an election takes: waiting is no use.
    pub(crate) fn is_leaderless(&self) -> bool {
        let since = *self.0.leaderless.lock().unwrap_or_else(PoisonError::into_inner);
        since.is_some_and(|since| since.elapsed() > self.0.options.election_max * 2)
    }

    pub(crate) fn leader_lost(&self) {
        let mut since = self.0.leaderless.lock().unwrap_or_else(PoisonError::into_inner);
        since.get_or_insert_with(Instant::now);
    }

    pub(crate) fn leader_found(&self) {
        *self.0.leaderless.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }
}

impl From<OutOfService> for crate::error::MemberError {
    fn from(why: OutOfService) -> Self {
        Unavailable::from(why).into()
    }
}
