//! Sends a drill's test call, called a probe, through each node.
//!
//! A drill halts a session of a reserved organization and then checks that a call is denied on
//! every node. Each node submits the call in the same way as a call from one of its own clients.
//!
//! The result includes the node's halt epoch. It shows whether that node has applied the drill's
//! halt.

use std::time::Duration;

use haltgate_decision::OrganizationId;
use haltgate_decision::identity::PROBE_ORGANIZATION;
use haltgate_protocol::proto::haltgate::peer::v1 as peer;
use haltgate_protocol::proto::haltgate::peer::v1::probe_response::Outcome;
use haltgate_state_machine::{Command, Reply};
use haltgate_store::Member;

use crate::error::Unavailable;
use crate::proposal::batcher::Priority;
use crate::proposal::forward_queue::millis;
use crate::proposal::submit::Submitter;
use crate::transport::connection::TrafficClass;
use crate::transport::peer_client::Peers;

/// The result of probing one node.
#[derive(Debug)]
pub struct NodeProbe {
    /// The node's Raft ID.
    pub raft_id: u64,
    /// The node's name and addresses.
    pub member: Member,
    /// The state machine's reply to the call.
    pub outcome: Result<Reply, ProbeError>,
    /// The halt epoch that the node had applied when it responded, or 0 if it did not respond.
    pub halt_epoch: u64,
}

/// The reason why a probe returned no reply.
#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    /// The local node could not propose the call.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// The request to a remote node failed, or that node could not propose the call.
    #[error("{0}")]
    Remote(String),
    /// The remote node did not respond in time.
    #[error("the node did not respond in time")]
    Timeout,
    /// The remote node's response had neither a reply nor an error.
    #[error("the node returned an empty response")]
    EmptyResponse,
    /// The remote node's reply could not be decoded.
    #[error("failed to decode the node's reply: {0}")]
    Decode(#[from] minicbor::decode::Error),
}

/// The outcome of a probe and the halt epoch of the probed node.
type ProbeResult = (Result<Reply, ProbeError>, u64);

/// Submits the call from this node. The halt epoch is read after the reply has arrived.
pub(crate) async fn probe_local(submitter: &Submitter, call: Command, timeout: Duration) -> ProbeResult {
    let reply = submitter.propose(call, Priority::Urgent, timeout).await;
    let halt_epoch = submitter.replica.progress().halt_epoch;
    (reply.map_err(ProbeError::from), halt_epoch)
}

/// Asks another node to submit the call.
pub(crate) async fn probe_remote(
    peers: &Peers,
    raft_id: u64,
    member: &Member,
    call: &Command,
    timeout: Duration,
) -> ProbeResult {
    let request = peer::ProbeRequest {
        sender: peers.sender(raft_id),
        command: haltgate_state_machine::row::bytes(call).into(),
        deadline_ms: millis(timeout),
    };
    let mut client = peers.client(member, TrafficClass::Urgent);
    let response = match tokio::time::timeout(timeout, client.probe(request)).await {
        Ok(Ok(response)) => response.into_inner(),
        Ok(Err(status)) => return (Err(ProbeError::Remote(status.message().to_owned())), 0),
        Err(_elapsed) => {
            peers.pool.drop_if_unresponsive(member, TrafficClass::Urgent);
            return (Err(ProbeError::Timeout), 0);
        }
    };
    let outcome = match response.outcome {
        Some(Outcome::Reply(reply)) => minicbor::decode(&reply).map_err(ProbeError::from),
        Some(Outcome::Error(message)) => Err(ProbeError::Remote(message)),
        None => Err(ProbeError::EmptyResponse),
    };
    (outcome, response.halt_epoch)
}

/// Returns whether a command is a call from the drill organization. The `Probe` RPC accepts no
/// other commands.
pub(crate) fn is_probe(command: &Command) -> bool {
    let is_reserved = |organization: &OrganizationId| organization.as_str() == PROBE_ORGANIZATION;
    matches!(command, Command::PreExec(call) if call.by.organization.as_ref().is_some_and(is_reserved))
}
