//! Runs the request handling of `haltgate_http_api` outside a node.

use haltgate_client::remote::AGENT_RPC_TIMEOUT;
use haltgate_client::{Client, error_detail};
use haltgate_http_api::Caller;
use haltgate_protocol::RpcError;
use haltgate_protocol::rpc::{ServerStreaming, Unary};
use tonic::{Status, Streaming};

/// Sends the requests of `haltgate_http_api::decide` and `haltgate_http_api::envelope` over the
/// network.
#[derive(Debug)]
pub struct RemoteCaller(pub Client);

impl Caller for RemoteCaller {
    async fn call<M: Unary>(&self, message: M) -> Result<M::Reply, RpcError> {
        self.0.call(&message, AGENT_RPC_TIMEOUT).await.map_err(rpc_error)
    }

    async fn subscribe<M: ServerStreaming>(&self, message: M) -> Result<Streaming<M::Reply>, RpcError> {
        self.0.subscribe(&message).await.map_err(rpc_error)
    }
}

/// Converts a status. One without details does not come from a node, so it counts as an outage.
fn rpc_error(status: Status) -> RpcError {
    match error_detail(&status) {
        Some(_) => RpcError::from_status(&status),
        None => RpcError::unavailable(status.message()),
    }
}
