//! Delivers a client's update of an event stream to the node that serves the stream.
//!
//! A load balancer can send the stream and its updates to different nodes. An update changes no
//! replicated state, so it bypasses the Raft log.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use haltgate_protocol::proto::haltgate::peer::v1 as peer;
use haltgate_protocol::proto::shackle::v1::UpdateWatchRequest;
use prost::Message as _;

use crate::replica::Replica;
use crate::transport::connection::TrafficClass;

/// The timeout of a relayed update. It is shorter than a client's attempt, so the client learns that
/// its stream is on a node that does not respond.
const RELAY_TIMEOUT: Duration = Duration::from_millis(700);

type Handler = Box<dyn Fn(&str, &UpdateWatchRequest) -> bool + Send + Sync>;

/// Sends and receives updates of event streams.
#[expect(missing_debug_implementations, reason = "holds the Raft instance")]
pub struct WatchRelay {
    replica: Arc<Replica>,
    handler: OnceLock<Handler>,
}

impl WatchRelay {
    pub(crate) fn new(replica: &Arc<Replica>) -> Self {
        Self {
            replica: replica.clone(),
            handler: OnceLock::new(),
        }
    }

    /// Sets the function that receives the updates of this node's streams with the identity of their
    /// caller, and returns whether it accepted them. Only the first call has an effect.
    pub fn serve(&self, handler: impl Fn(&str, &UpdateWatchRequest) -> bool + Send + Sync + 'static) {
        self.handler.get_or_init(|| Box::new(handler));
    }

    /// Delivers an update to the node `raft_id`, and returns whether that node accepted it.
    pub async fn send(&self, raft_id: u64, caller: String, update: &UpdateWatchRequest) -> bool {
        if raft_id == self.replica.raft_id() {
            return self.receive(&caller, update);
        }
        let Some(member) = self.replica.borrow_status().member(raft_id).cloned() else {
            return false;
        };
        let request = peer::RelayWatchUpdateRequest {
            sender: self.replica.peers.sender(raft_id),
            caller,
            update: update.encode_to_vec().into(),
        };
        let mut client = self.replica.peers.client(&member, TrafficClass::Calls);
        let response = tokio::time::timeout(RELAY_TIMEOUT, client.relay_watch_update(request)).await;
        matches!(response, Ok(Ok(response)) if response.get_ref().accepted)
    }

    pub(crate) fn receive(&self, caller: &str, update: &UpdateWatchRequest) -> bool {
        self.handler.get().is_some_and(|handler| handler(caller, update))
    }
}
