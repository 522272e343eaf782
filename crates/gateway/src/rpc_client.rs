//! The RPCs behind the paths.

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

/// A node's gRPC services, limits and metrics included.
pub type Rpcs = BoxCloneSyncService<Request<Body>, Response<Body>, Infallible>;

/// Whoever counts what no RPC and no HTTP status tells.
pub trait AdapterMetrics: fmt::Debug + Send + Sync {
    /// A call that came by a mapper has its verdict, or `none`.
    fn mapped(&self, mapper: &str, answer: &str);
}

/// Asks them as a client does, without a network between.
#[derive(Debug, Clone)]
pub struct RpcClient {
    rpcs: Rpcs,
    /// Largest question about a call, bytes.
    pub(crate) question_bytes: usize,
    pub(crate) counts: Arc<dyn AdapterMetrics>,
}

impl RpcClient {
    /// `question_bytes` is what the RPCs take of a question about a call (`limits.pre_exec_bytes`).
    pub fn new(rpcs: Rpcs, question_bytes: usize, counts: Arc<dyn AdapterMetrics>) -> Self {
        Self {
            rpcs,
            question_bytes,
            counts,
        }
    }

    /// # Errors
    /// Those of the RPC.
    pub async fn ask<M: Unary>(&self, asked: &RequestMeta, message: M) -> Result<M::Reply, RpcError> {
        let mut grpc = self.ready().await?;
        let codec = ProstCodec::<M, M::Reply>::default();
        let answer = grpc.unary(asked.request(message), path(M::RPC), codec).await;
        answer
            .map(tonic::Response::into_inner)
            .map_err(|status| RpcError::from_status(&status))
    }

    /// # Errors
    /// Those of the RPC, before its first answer.
    pub async fn follow<M: ServerStreaming>(
        &self,
        asked: &RequestMeta,
        message: M,
    ) -> Result<Streaming<M::Reply>, RpcError> {
        let mut grpc = self.ready().await?;
        let codec = ProstCodec::<M, M::Reply>::default();
        let answers = grpc
            .server_streaming(asked.request(message), path(M::RPC), codec)
            .await;
        answers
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
