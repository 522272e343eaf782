//! Routes a command to the leader and returns its reply.
//!
//! On the leader, a command goes into the local queue. A follower forwards it to the leader,
//! together with the principal that the follower has authenticated and the time that remains until
//! the caller's deadline. A command is forwarded at most once per attempt: a node that receives a
//! forwarded command and is not the leader rejects it.
//!
//! A call is an agent's request to run a tool (`Command::PreExec`). A leader is isolated if it
//! cannot reach a quorum.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use haltgate_protocol::proto::haltgate::peer::v1 as peer;
use haltgate_protocol::proto::haltgate::peer::v1::forward_response::Outcome;
use haltgate_state_machine::refusal::InvalidError;
use haltgate_state_machine::{Command, Refusal, Reply};
use haltgate_store::Member;
use prost::bytes::Bytes;
use tokio::time::Instant;
use tonic::Response;

use crate::error::Unavailable;
use crate::health::disk_space::{DiskAdmission, WriteClass};
use crate::proposal::batcher::{Priority, Queues};
use crate::proposal::encoded_command::EncodedCommand;
use crate::proposal::forward_queue::{ForwardQueue, millis_until};
use crate::proposal::trace;
use crate::replica::Replica;
use crate::replica::leadership::{Leader, LeaderState};
use crate::status::Status;
use crate::transport::connection::TrafficClass;

/// The pause before a failed attempt is retried, unless the status changes first.
const PROPOSE_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The entry point of the write path.
pub(crate) struct Submitter {
    pub replica: Arc<Replica>,
    disk: Arc<DiskAdmission>,
    /// The commands that are waiting for a log entry while this node is the leader.
    pub queues: Queues,
    /// The calls that are waiting to be forwarded while another node is the leader.
    pub forward_queue: ForwardQueue,
}

impl Submitter {
    pub fn new(replica: &Arc<Replica>, disk: &Arc<DiskAdmission>, queues: Queues) -> Arc<Self> {
        Arc::new(Self {
            replica: replica.clone(),
            disk: disk.clone(),
            queues,
            forward_queue: ForwardQueue::default(),
        })
    }

    /// Has the leader commit and apply a command, and returns the reply. After a transient failure,
    /// this retries until `timeout` if it is safe to send the command again.
    pub fn propose(
        &self,
        command: Command,
        priority: Priority,
        timeout: Duration,
    ) -> impl Future<Output = Result<Reply, Unavailable>> {
        // The command is encoded here, so that the future does not contain it.
        self.propose_encoded(EncodedCommand::new(&command), priority, timeout)
    }

    async fn propose_encoded(
        &self,
        command: EncodedCommand,
        priority: Priority,
        timeout: Duration,
    ) -> Result<Reply, Unavailable> {
        let deadline = Instant::now() + timeout;
        self.replica.health.check_in_service()?;
        self.queues.check_size(command.bytes.len())?;
        self.check_disk_space(&command, priority)?;
        let mut updates = self.replica.watch_status();
        loop {
            let error = match self.try_once(&command, priority, deadline).await {
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };
            let is_retryable = match error {
                // Wait for an election, unless there has been no leader for a long time.
                Unavailable::NoLeader => !self.replica.leadership.is_leaderless(),
                // The old leader may have committed the command already.
                Unavailable::LeaderChanged => command.is_idempotent,
                // A new leader soon learns the other voters' clocks.
                Unavailable::NoClock => true,
                // The command was never queued, so a retry is safe.
                Unavailable::Overloaded => priority == Priority::RetryIfFull,
                _ => false,
            };
            if !is_retryable {
                return Err(error);
            }
            if let Some(reason) = self.replica.stop_reason() {
                return Err(Unavailable::Stopped(reason));
            }
            let retry_at = (Instant::now() + PROPOSE_RETRY_INTERVAL).min(deadline);
            tokio::select! {
                _ = updates.changed() => {}
                () = tokio::time::sleep_until(retry_at) => {}
            }
            if Instant::now() >= deadline {
                return Err(error);
            }
        }
    }

    /// Sends the command to the current leader, without retrying.
    async fn try_once(
        &self,
        command: &EncodedCommand,
        priority: Priority,
        deadline: Instant,
    ) -> Result<Reply, Unavailable> {
        match self.replica.leadership.leader() {
            Leader::Local => {
                let node = self.replica.member().name.clone();
                let reply = self.enqueue(node, command.clone(), priority);
                tokio::time::timeout_at(deadline, trace::in_span("propose", reply))
                    .await
                    .unwrap_or(Err(Unavailable::Deadline))
            }
            Leader::Isolated => Err(Unavailable::NoQuorum),
            Leader::Remote(raft_id, member) => {
                let reply = self.forward(raft_id, &member, &command.bytes, priority, deadline);
                Box::pin(trace::in_span("forward", reply)).await
            }
            Leader::Unknown => Err(Unavailable::NoLeader),
        }
    }

    /// Proposes a command for one of the leader's background tasks. The command is urgent, and it
    /// is neither forwarded nor retried.
    pub async fn propose_as_leader(&self, command: Command) -> Result<Reply, Unavailable> {
        let node = self.replica.member().name.clone();
        self.enqueue(node, EncodedCommand::new(&command), Priority::Urgent)
            .await
    }

    /// Proposes a command that another node has forwarded. `node` must be the name in that node's
    /// certificate, not a name from its message.
    pub async fn propose_forwarded(
        &self,
        node: String,
        encoded: &[u8],
        priority: Priority,
        deadline_ms: u32,
    ) -> Result<peer::ForwardResponse, minicbor::decode::Error> {
        // The peer's bytes are encoded again, so that a log entry contains only valid commands.
        let checked = {
            let command = minicbor::decode(encoded)?;
            check_forwardable(&command, &node).map(|()| EncodedCommand::new(&command))
        };
        let result = match checked {
            Err(refusal) => Ok(Reply::Refused(refusal)),
            Ok(command) => {
                let timeout = Duration::from_millis(u64::from(deadline_ms));
                let reply = self.enqueue(node, command, priority);
                let result = tokio::time::timeout(timeout, reply).await;
                result.unwrap_or(Err(Unavailable::Deadline))
            }
        };
        let outcome = Some(match result {
            Ok(reply) => Outcome::Reply(haltgate_state_machine::row::bytes(&reply).into()),
            Err(error) => Outcome::Unavailable(error.to_wire().into()),
        });
        Ok(peer::ForwardResponse { outcome })
    }

    /// Queues a command on this node, which must be the leader, and waits for the reply. The wait
    /// ends early if this node loses its leadership or its quorum.
    ///
    /// `authenticated_by` is the node that authenticated the command's principal.
    async fn enqueue(
        &self,
        authenticated_by: String,
        command: EncodedCommand,
        priority: Priority,
    ) -> Result<Reply, Unavailable> {
        // The reply is computed from this node's state, so a node with suspect data must not act as
        // the leader, even for forwarded commands.
        if self.replica.health.check_in_service().is_err() {
            return Err(Unavailable::NoLeader);
        }
        let leadership = &self.replica.leadership;
        match leadership.leader() {
            // The published state is otherwise updated only periodically. Update it now, so that
            // `lost` below does not return a state from before this node was elected.
            Leader::Local => leadership.publish(LeaderState::Active),
            Leader::Isolated => return Err(Unavailable::NoQuorum),
            Leader::Remote(..) | Leader::Unknown => return Err(Unavailable::NoLeader),
        }
        self.check_disk_space(&command, priority)?;
        let reply = self.queues.push(authenticated_by, command, priority)?;
        tokio::select! {
            reply = reply => reply,
            leading = leadership.lost() => Err(match leading {
                LeaderState::Isolated => Unavailable::NoQuorum,
                LeaderState::Active | LeaderState::Inactive => Unavailable::LeaderChanged,
            }),
        }
    }

    /// Rejects a command if there is too little disk space for its class. Background work, such as
    /// signing the audit log (`Seal`), can be rejected even if it is urgent.
    fn check_disk_space(&self, command: &EncodedCommand, priority: Priority) -> Result<(), Unavailable> {
        let class = match priority {
            _ if command.is_maintenance || command.is_final_report => WriteClass::Maintenance,
            Priority::Urgent => WriteClass::Admin,
            Priority::Call | Priority::RetryIfFull => WriteClass::Call,
        };
        self.disk.check(class).map_err(Unavailable::storage)
    }

    /// Forwards a command to the leader. Calls use the shared stream if possible, and urgent
    /// commands always use a separate request.
    async fn forward(
        &self,
        raft_id: u64,
        leader: &Member,
        command: &Bytes,
        priority: Priority,
        deadline: Instant,
    ) -> Result<Reply, Unavailable> {
        // `stream_response` is the channel for the response if the stream has accepted the command,
        // and `None` if the command needs a separate request.
        let (class, stream_response) = match priority {
            Priority::Call | Priority::RetryIfFull => {
                let stream_response = self.forward_queue.send(raft_id, command, deadline)?;
                (TrafficClass::Calls, stream_response)
            }
            Priority::Urgent => (TrafficClass::Urgent, None),
        };
        let is_streamed = stream_response.is_some();
        let response = async {
            match stream_response {
                Some(response) => response.await.ok(),
                None => Box::pin(self.forward_unary(raft_id, leader, class, command.clone(), deadline)).await,
            }
        };
        let drop_if_unresponsive = || match is_streamed {
            true => self.forward_queue.close_if_unresponsive(),
            false => self.replica.peers.pool.drop_if_unresponsive(leader, class),
        };
        let mut updates = self.replica.watch_status();
        let is_leader = |status: &Status| status.leader.as_ref().is_some_and(|(id, _)| *id == raft_id);
        let waiting = async {
            tokio::select! {
                response = response => response,
                // A leader that fails without closing its connections never responds, and a new
                // leader is elected long before an admin command's deadline. `drop` releases the
                // lock on the status before the branch runs.
                () = updates.wait_for(|status| !is_leader(status)).map(drop) => {
                    drop_if_unresponsive();
                    None
                }
            }
        };
        let leadership = &self.replica.leadership;
        let response = match tokio::time::timeout_at(deadline, waiting).await {
            Ok(Some(response)) => response,
            // The request failed or the leader changed. The leader may already have accepted the
            // command.
            Ok(None) => {
                leadership.mark_unreachable();
                return Err(Unavailable::LeaderChanged);
            }
            Err(_elapsed) => {
                if drop_if_unresponsive() {
                    leadership.mark_unreachable();
                }
                return Err(Unavailable::Deadline);
            }
        };
        leadership.mark_reachable();
        match response.outcome {
            Some(Outcome::Reply(reply)) => minicbor::decode(&reply).map_err(|error| {
                Unavailable::Storage(format!("failed to decode the leader's reply: {error}"))
            }),
            Some(Outcome::Unavailable(code)) => Err(Unavailable::from_wire(code)),
            Some(Outcome::Error(_)) | None => Err(Unavailable::LeaderChanged),
        }
    }

    /// Forwards one command in a separate request. Returns `None` if the request fails.
    async fn forward_unary(
        &self,
        raft_id: u64,
        leader: &Member,
        class: TrafficClass,
        command: Bytes,
        deadline: Instant,
    ) -> Option<peer::ForwardResponse> {
        let request = peer::ForwardRequest {
            sender: self.replica.peers.sender(raft_id),
            command,
            deadline_ms: millis_until(deadline),
            urgent: class == TrafficClass::Urgent,
            traceparent: trace::traceparent(),
        };
        let response = self.replica.peers.client(leader, class).forward(request).await;
        response.ok().map(Response::into_inner)
    }
}

/// Rejects commands that a correct node never forwards.
fn check_forwardable(command: &Command, from: &str) -> Result<(), Refusal> {
    let error = match command {
        // The cluster stores a limited number of signing keys per node and never deletes one. A
        // node must not use up the limit of another node.
        Command::RegisterKey(key) if key.node != from => InvalidError::ForeignSigningKey {
            from: from.to_owned(),
            owner: key.node.clone(),
        },
        // A node must not release another node's legal hold.
        Command::RecordRetention(record) if record.node != from => InvalidError::ForeignRetention {
            from: from.to_owned(),
            owner: record.node.clone(),
        },
        _ => return Ok(()),
    };
    Err(error.into())
}
