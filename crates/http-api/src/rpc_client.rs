//! An in-process gRPC client. HTTP handlers use it so that their requests pass through the same
//! authorization, limits and metrics as gRPC requests.

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::uri::PathAndQuery;
use axum::http::{Extensions, HeaderMap, HeaderValue, Request, Response};
use futures::future::BoxFuture;
use haltgate_decision::RequestId;
use haltgate_protocol::codec::{Bytes, BytesCodec, decode_response, encode};
use haltgate_protocol::proto::shackle::v1::PostExecNotification;
use haltgate_protocol::rpc::{Rpc, ServerStreaming, Unary};
use haltgate_protocol::{RpcError, ValidationError};
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::{Status, Streaming};
use tonic_prost::ProstCodec;
use tower::util::BoxCloneSyncService;

const IDEMPOTENCY_KEY: &str = "Idempotency-Key";
/// The W3C Trace Context header.
const TRACEPARENT: &str = "traceparent";

/// A node's gRPC services, including their middleware.
pub type Rpcs = BoxCloneSyncService<Request<Body>, Response<Body>, !>;

/// A handle to a node's gRPC services that does not use the network. It is the state of the HTTP
/// routers. Handlers call RPCs through a [`CallerClient`].
#[derive(Debug, Clone)]
pub struct RpcClient {
    rpcs: Rpcs,
}

impl RpcClient {
    /// Creates a client.
    pub fn new(rpcs: Rpcs) -> Self {
        Self { rpcs }
    }
}

/// The timeout of a policy simulation, which can take longer than the default deadline.
const SIMULATION_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(20);

/// Calls RPCs on behalf of the caller of one HTTP request. Handlers receive it as an Axum
/// extractor.
#[derive(Debug, Clone)]
pub struct CallerClient {
    node: RpcClient,
    /// The request's extensions, which contain the caller's authenticated identity.
    extensions: Extensions,
    pub(crate) headers: HeaderMap,
}

impl FromRequestParts<RpcClient> for CallerClient {
    type Rejection = !;

    async fn from_request_parts(parts: &mut Parts, node: &RpcClient) -> Result<Self, !> {
        Ok(Self {
            node: node.clone(),
            extensions: parts.extensions.clone(),
            headers: parts.headers.clone(),
        })
    }
}

/// Calls RPCs as an agent, either within a node or over the network.
pub trait Caller: Sync {
    /// Calls a unary RPC.
    fn call<M: Unary>(&self, message: M) -> impl Future<Output = Result<M::Reply, RpcError>> + Send;

    /// Calls a server-streaming RPC.
    fn subscribe<M: ServerStreaming>(
        &self,
        message: M,
    ) -> impl Future<Output = Result<Streaming<M::Reply>, RpcError>> + Send;
}

impl Caller for CallerClient {
    async fn call<M: Unary>(&self, message: M) -> Result<M::Reply, RpcError> {
        Self::call(self, message).await
    }

    async fn subscribe<M: ServerStreaming>(&self, message: M) -> Result<Streaming<M::Reply>, RpcError> {
        Self::subscribe(self, message).await
    }
}

impl CallerClient {
    /// Calls a unary RPC.
    ///
    /// # Errors
    /// Returns the RPC's error.
    pub async fn call<M: Unary>(&self, message: M) -> Result<M::Reply, RpcError> {
        into_message(self.unary(message).await)
    }

    /// Reports the outcome of a call, and returns the call's total charge and the warnings about
    /// the report's fields.
    pub(crate) async fn report(
        &self,
        report: PostExecNotification,
    ) -> Result<(haltgate_decision::NanoUsd, Vec<String>), RpcError> {
        let response = self.unary(report).await;
        let response = response.map_err(|status| RpcError::from_status(&status))?;
        let charged = haltgate_protocol::agent::report::charged(response.metadata()).unwrap_or_default();
        Ok((
            charged,
            haltgate_protocol::agent::report::warnings(response.metadata()),
        ))
    }

    async fn unary<M: Unary>(&self, message: M) -> Result<tonic::Response<M::Reply>, Status> {
        let encoded = encode(&message);
        // Keep only one copy of a large request during the call.
        drop(message);
        decode_response(self.call_encoded(M::RPC, encoded).await?)
    }

    /// Calls a unary RPC with an encoded request. The future is boxed so that its code is compiled
    /// only in this crate.
    fn call_encoded(
        &self,
        rpc: Rpc,
        message: Bytes,
    ) -> BoxFuture<'_, Result<tonic::Response<Bytes>, Status>> {
        let mut request = self.request(message);
        if rpc == Rpc::GuardsSimulate {
            request.set_timeout(SIMULATION_TIMEOUT);
        }
        let path = PathAndQuery::from_static(rpc.route());
        Box::pin(async move { self.ready().await.unary(request, path, BytesCodec).await })
    }

    /// Calls a server-streaming RPC.
    ///
    /// # Errors
    /// Returns the RPC's error if it fails before the stream starts.
    pub async fn subscribe<M: ServerStreaming>(&self, message: M) -> Result<Streaming<M::Reply>, RpcError> {
        let mut grpc = self.ready().await;
        let path = PathAndQuery::from_static(M::RPC.route());
        let codec = ProstCodec::<M, M::Reply>::default();
        into_message(grpc.server_streaming(self.request(message), path, codec).await)
    }

    /// Returns the request's idempotency key, or an empty string if the header is absent.
    pub(crate) fn request_id(&self) -> Result<String, ValidationError> {
        let Some(value) = self.headers.get(IDEMPOTENCY_KEY) else {
            return Ok(String::new());
        };
        // The IETF draft specifies a quoted string, but many clients omit the quotes.
        let text = value.to_str().unwrap_or_default();
        let unquoted = text.strip_circumfix('"', '"');
        RequestId::parse(unquoted.unwrap_or(text))
            .map(|id| id.as_str().to_owned())
            .map_err(|error| ValidationError::new(IDEMPOTENCY_KEY, format!("must be {}", error.rule)))
    }

    /// Returns the idempotency key for an operation that is not safe to retry without one.
    pub(crate) fn required_request_id(&self) -> Result<String, ValidationError> {
        let id = self.request_id()?;
        if id.is_empty() {
            let reason = "is required: use a new key for each request, and the same key when you retry it";
            return Err(ValidationError::new(IDEMPOTENCY_KEY, reason));
        }
        Ok(id)
    }

    pub(crate) async fn ready(&self) -> Grpc<Rpcs> {
        let mut grpc = Grpc::new(self.node.rpcs.clone());
        let Ok(()) = grpc.ready().await;
        grpc
    }

    /// Builds a gRPC request that carries the caller's identity and trace context.
    pub(crate) fn request<M>(&self, message: M) -> tonic::Request<M> {
        let mut request = tonic::Request::new(message);
        self.extensions.clone_into(request.extensions_mut());
        let trace_parent = self.headers.get(TRACEPARENT).map(HeaderValue::to_str);
        if let Some(trace_parent) = trace_parent.and_then(|text| text.ok()?.parse().ok()) {
            request.metadata_mut().insert(TRACEPARENT, trace_parent);
        }
        request
    }
}

pub(crate) fn into_message<T>(result: Result<tonic::Response<T>, Status>) -> Result<T, RpcError> {
    let response = result.map_err(|status| RpcError::from_status(&status))?;
    Ok(response.into_inner())
}
