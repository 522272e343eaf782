//! Asking another node how it stands.

use std::time::Duration;

use store::Member;
use tokio::time::Instant;
use wire::proto::haltgate::peer::v1 as peer;

use crate::error::MemberError;
use crate::node::Node;
use crate::status::MemberStatus;
use crate::transport::connection::TrafficClass;

/// How long one peer may take to say who it is.
pub(crate) const HELLO: Duration = Duration::from_secs(2);
/// The pause before peers are asked again.
pub(crate) const AGAIN: Duration = Duration::from_millis(200);

impl Node {
    /// Whether the node with this Raft id answers there in time, and what.
    pub(crate) async fn hello_of(
        &self,
        known: &MemberStatus,
        within: Duration,
    ) -> Option<peer::HelloResponse> {
        let hello = self
            .hello(TrafficClass::Urgent, &known.member, false, within)
            .await;
        hello.ok().filter(|hello| hello.raft_id == known.raft_id)
    }

    async fn hello(
        &self,
        lane: TrafficClass,
        member: &Member,
        bootstrap: bool,
        within: Duration,
    ) -> Result<peer::HelloResponse, tonic::Status> {
        let progress = self.progress();
        let request = peer::HelloRequest {
            sender: Some(self.whoami().sender(0)),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            bootstrap,
            applied_index: progress.applied_index,
        };
        match tokio::time::timeout(within, self.peers().client(member, lane).hello(request)).await {
            Ok(answer) => answer.map(tonic::Response::into_inner),
            Err(_elapsed) => {
                self.peers().no_answer(member, lane);
                Err(tonic::Status::deadline_exceeded("no answer"))
            }
        }
    }

    /// Asks a peer how it stands, beside Raft's heartbeats: no operator's command loses its connection by it.
    pub(crate) async fn ask(
        &self,
        member: &Member,
        within: Duration,
    ) -> Result<peer::HelloResponse, tonic::Status> {
        self.hello(TrafficClass::Raft, member, false, within).await
    }

    pub(crate) async fn hello_until(
        &self,
        member: &Member,
        bootstrap: bool,
        deadline: Instant,
    ) -> Result<peer::HelloResponse, MemberError> {
        loop {
            let why = match self.hello(TrafficClass::Urgent, member, bootstrap, HELLO).await {
                Ok(hello) => return Ok(hello),
                Err(status) => status.message().to_owned(),
            };
            if Instant::now() + AGAIN > deadline {
                return Err(MemberError::Unreachable {
                    member: member.clone(),
                    why,
                });
            }
            tokio::time::sleep(AGAIN).await;
        }
    }
}
