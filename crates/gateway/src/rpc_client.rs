//! An in-process gRPC client. HTTP handlers use it so that their requests pass through the same
//! authorization, limits and metrics as gRPC requests.

use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;

use axum::http::uri::PathAndQuery;
use axum::http::{Request, Response};
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::{Status, Streaming};
use tonic_prost::ProstCodec;
use tower::util::BoxCloneSyncService;
use wire::RpcError;
use wire::rpc::{Rpc, ServerStreaming, Unary};

use crate::extract::RequestMeta;

/// A node's gRPC services, including their middleware.
pub type Rpcs = BoxCloneSyncService<Request<Body>, Response<Body>, Infallible>;

/// Records adapter verdicts, which the RPC and HTTP status metrics do not show.
pub trait AdapterMetrics: fmt::Debug + Send + Sync {
    /// Counts one call through an adapter. `verdict` is `none` if an error prevented a verdict.
    fn record_verdict(&self, adapter: &str, verdict: &str);
}

/// Calls a node's gRPC services without using the network.
#[derive(Debug, Clone)]
pub struct RpcClient {
    rpcs: Rpcs,
    /// The size limit of a PreExec request.
    pub(crate) pre_exec_bytes: usize,
    pub(crate) metrics: Arc<dyn AdapterMetrics>,
}

impl RpcClient {
    /// Creates a client. `pre_exec_bytes` is the value of `limits.pre_exec_bytes`.
    pub fn new(rpcs: Rpcs, pre_exec_bytes: usize, metrics: Arc<dyn AdapterMetrics>) -> Self {
        Self {
            rpcs,
            pre_exec_bytes,
            metrics,
        }
    }

    /// Calls a unary RPC on behalf of the HTTP caller.
    ///
    /// # Errors
    /// Returns the RPC's error.
    pub async fn call<M: Unary>(&self, meta: &RequestMeta, message: M) -> Result<M::Reply, RpcError> {
        let mut grpc = self.ready().await?;
        let codec = ProstCodec::<M, M::Reply>::default();
        let response = grpc.unary(meta.request(message), path(M::RPC), codec).await;
        response
            .map(tonic::Response::into_inner)
            .map_err(|status| RpcError::from_status(&status))
    }

    /// Calls a server-streaming RPC on behalf of the HTTP caller.
    ///
    /// # Errors
    /// Returns the RPC's error if it fails before the stream starts.
    pub async fn subscribe<M: ServerStreaming>(
        &self,
        meta: &RequestMeta,
        message: M,
    ) -> Result<Streaming<M::Reply>, RpcError> {
        let mut grpc = self.ready().await?;
        let codec = ProstCodec::<M, M::Reply>::default();
        let response = grpc
            .server_streaming(meta.request(message), path(M::RPC), codec)
            .await;
        response
            .map(tonic::Response::into_inner)
            .map_err(|status| RpcError::from_status(&status))
    }

    async fn ready(&self) -> Result<Grpc<Rpcs>, RpcError> {
        let mut grpc = Grpc::new(self.rpcs.clone());
        let ready = grpc.ready().await;
        ready.map_err(|never| RpcError::from_status(&Status::unavailable(never.to_string())))?;
        Ok(grpc)
    }
}

fn path(rpc: Rpc) -> PathAndQuery {
    PathAndQuery::from_static(rpc.route())
}
