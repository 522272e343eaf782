//! Sends the RPCs of the console's pages to the cluster.
//!
//! Each request is sent through a connection pool, so that it is retried and failed over in the
//! same way as the request of a command.

use std::sync::Arc;

use axum::http::{Request, Response};
use haltgate_client::remote::Remote;
use haltgate_http_api::{RpcClient, Rpcs};
use haltgate_protocol::codec::{Bytes, BytesCodec, decode_request, encode};
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::haltgate::audit::v1::AuditStreamRequest;
use haltgate_protocol::rpc::{Rpc, ServerStreaming};
use tonic::Status;
use tonic::body::Body;
use tonic::server::Grpc;
use tonic_prost::ProstCodec;
use tower::service_fn;

use super::ConsoleUser;
use super::sign_in::SignIn;

/// The connections over which the console's RPCs are sent.
pub struct Forwarder {
    pub user: ConsoleUser,
    pub approver: Option<ConsoleUser>,
    pub sign_in: Arc<SignIn>,
}

impl Forwarder {
    /// Returns the client through which the pages call RPCs.
    pub fn into_client(self) -> RpcClient {
        let forwarder = Arc::new(self);
        let service = service_fn(move |request| {
            let forwarder = Arc::clone(&forwarder);
            async move { Ok::<_, !>(Box::pin(forwarder.forward(request)).await) }
        });
        RpcClient::new(Rpcs::new(service))
    }

    async fn forward(self: Arc<Self>, request: Request<Body>) -> Response<Body> {
        match Rpc::from_route(request.uri().path()) {
            Some(Rpc::ApprovalsWatch) => {
                self.server_streaming::<admin::ApprovalsWatchRequest>(request)
                    .await
            }
            Some(Rpc::AuditStream) => self.server_streaming::<AuditStreamRequest>(request).await,
            // The console never acts as an agent.
            Some(rpc) if rpc.is_unary() && !rpc.is_agent_rpc() => {
                let call = move |request: tonic::Request<Bytes>| {
                    let reply = Arc::clone(&self).unary(rpc, request.into_inner());
                    async { reply.await.map(tonic::Response::new) }
                };
                Grpc::new(BytesCodec).unary(service_fn(call), request).await
            }
            _ => Status::unimplemented("the console cannot call this RPC").into_http(),
        }
    }

    /// Returns the user's connection, or the approver's if only the approver may call `rpc`.
    fn remote(&self, rpc: Rpc) -> &Remote {
        match &self.approver {
            Some(approver) if !self.user.may_call(rpc) && approver.may_call(rpc) => &approver.remote,
            Some(_) | None => &self.user.remote,
        }
    }

    async fn unary(self: Arc<Self>, rpc: Rpc, message: Bytes) -> Result<Bytes, Status> {
        let Remote { pool, timeout, .. } = match rpc {
            // The cluster does not know this console's session, and would end the user's sessions
            // in all other browsers instead.
            Rpc::CredentialsSignOut => {
                self.sign_in.end_session();
                return Ok(encode(&admin::CredentialsSignOutResponse::default()));
            }
            // Every role may read an approval request, but only an approver may see its secrets.
            Rpc::ApprovalsGet if asks_for_secrets(&message) => self.remote(Rpc::ApprovalsDecide),
            _ => self.remote(rpc),
        };
        Ok(pool.call_encoded(rpc, message, *timeout).await?.into_inner())
    }

    async fn server_streaming<M: ServerStreaming>(self: Arc<Self>, request: Request<Body>) -> Response<Body> {
        let subscribe = move |request: tonic::Request<M>| {
            let (forwarder, message) = (Arc::clone(&self), request.into_inner());
            async move {
                let Remote { pool, timeout, .. } = forwarder.remote(M::RPC);
                pool.subscribe(&message, *timeout).await.map(tonic::Response::new)
            }
        };
        let mut grpc = Grpc::new(ProstCodec::default());
        grpc.server_streaming(service_fn(subscribe), request).await
    }
}

fn asks_for_secrets(message: &Bytes) -> bool {
    decode_request(message.clone()).is_ok_and(|request: admin::ApprovalsGetRequest| request.show_secrets)
}
