//! The handle through which components send requests to other nodes, including the `Hello` RPC,
//! which returns a node's identity, clock and status.

use std::time::Duration;

use haltgate_protocol::proto::haltgate::peer::v1 as peer;
use haltgate_protocol::proto::haltgate::peer::v1::peer_client::PeerClient;
use haltgate_store::{Member, Progress};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;

use crate::error::MemberError;
use crate::status::MemberStatus;
use crate::transport::connection::{ConnectionPool, PeerConnection, TrafficClass};
use crate::transport::local_identity::LocalIdentity;

/// The timeout of one `Hello` or `Join` request during a membership operation.
pub(crate) const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause before a step of a membership operation is retried.
pub(crate) const MEMBERSHIP_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// A client for the other nodes. Clones share their connections.
#[derive(Clone)]
pub(crate) struct Peers {
    pub identity: LocalIdentity,
    pub pool: ConnectionPool,
    /// This node's apply progress, whose index every `Hello` request includes.
    pub progress: watch::Receiver<Progress>,
}

impl Peers {
    pub fn client(&self, member: &Member, class: TrafficClass) -> PeerClient<PeerConnection> {
        self.pool.connection(member, class).client()
    }

    /// Returns the `sender` field of a request for the node with the Raft ID `to_raft_id`. Zero
    /// addresses any node that listens on the destination port.
    pub fn sender(&self, to_raft_id: u64) -> Option<peer::Sender> {
        Some(peer::Sender {
            cluster_id: self.identity.cluster_id(),
            raft_id: self.identity.raft_id,
            node: self.identity.member.name.clone(),
            to_raft_id,
        })
    }

    /// Sends a routine `Hello`. It uses the Raft connection, so that a timeout cannot close the
    /// connection that carries admin commands.
    pub async fn hello(&self, member: &Member, timeout: Duration) -> Result<peer::HelloResponse, Status> {
        self.send_hello(TrafficClass::Raft, member, false, timeout).await
    }

    /// Sends a `Hello` for an admin operation. Returns `None` unless the node responds in time and
    /// has the expected Raft ID.
    pub async fn hello_member(&self, known: &MemberStatus, timeout: Duration) -> Option<peer::HelloResponse> {
        let hello = self.send_hello(TrafficClass::Urgent, &known.member, false, timeout);
        hello.await.ok().filter(|hello| hello.raft_id == known.raft_id)
    }

    /// Retries a `Hello` until it succeeds or `deadline` passes. If `bootstrap` is set, a receiver
    /// that has no cluster ID adopts this node's.
    pub async fn hello_until(
        &self,
        member: &Member,
        bootstrap: bool,
        deadline: Instant,
    ) -> Result<peer::HelloResponse, MemberError> {
        loop {
            let hello = self.send_hello(TrafficClass::Urgent, member, bootstrap, HELLO_TIMEOUT);
            let reason = match hello.await {
                Ok(hello) => return Ok(hello),
                Err(status) => status.message().to_owned(),
            };
            if Instant::now() + MEMBERSHIP_RETRY_INTERVAL > deadline {
                let member = member.clone();
                return Err(MemberError::Unreachable { member, reason });
            }
            tokio::time::sleep(MEMBERSHIP_RETRY_INTERVAL).await;
        }
    }

    async fn send_hello(
        &self,
        class: TrafficClass,
        member: &Member,
        bootstrap: bool,
        timeout: Duration,
    ) -> Result<peer::HelloResponse, Status> {
        let request = peer::HelloRequest {
            sender: self.sender(0),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            bootstrap,
            applied_index: self.progress.borrow().applied_index,
        };
        match tokio::time::timeout(timeout, self.client(member, class).hello(request)).await {
            Ok(response) => response.map(tonic::Response::into_inner),
            Err(_elapsed) => {
                self.pool.drop_if_unresponsive(member, class);
                Err(Status::deadline_exceeded("request timed out"))
            }
        }
    }
}
