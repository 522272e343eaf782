//! Sends the RPCs of the console's pages to the cluster.
//!
//! Each request is decoded and sent through a connection pool, so that it is retried and failed
//! over in the same way as the request of a command.

use std::convert::Infallible;
use std::sync::Arc;

use axum::http::{Request, Response};
use haltgate_client::remote::Remote;
use haltgate_http_api::{RpcClient, Rpcs};
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::rpc::{Rpc, ServerStreaming, Unary};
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
            async move { Ok::<_, Infallible>(Box::pin(forwarder.forward(request)).await) }
        });
        RpcClient::new(Rpcs::new(service))
    }

    async fn forward(self: Arc<Self>, request: Request<Body>) -> Response<Body> {
        match Rpc::from_route(request.uri().path()) {
            // The cluster does not know this console's session, and would end the user's sessions
            // in all other browsers instead.
            Some(Rpc::CredentialsLeaveConsole) => {
                self.sign_in.end_session();
                let reply = |_: tonic::Request<admin::CredentialsLeaveConsoleRequest>| async {
                    Ok(tonic::Response::new(
                        admin::CredentialsLeaveConsoleResponse::default(),
                    ))
                };
                Grpc::new(ProstCodec::default())
                    .unary(service_fn(reply), request)
                    .await
            }
            // Every role may read an approval request, but only an approver may see its secrets.
            Some(Rpc::ApprovalsGet) => {
                let required = |message: &admin::ApprovalsGetRequest| match message.show_secrets {
                    true => Rpc::ApprovalsDecide,
                    false => Rpc::ApprovalsGet,
                };
                self.unary(request, required).await
            }
            Some(rpc) => dispatch(self, rpc, request).await,
            None => not_forwarded(),
        }
    }

    /// Returns the user's connection, or the approver's if only the approver may call `rpc`.
    fn remote(&self, rpc: Rpc) -> &Remote {
        match &self.approver {
            Some(approver) if !self.user.may_call(rpc) && approver.may_call(rpc) => &approver.remote,
            Some(_) | None => &self.user.remote,
        }
    }

    /// Forwards a unary request. `required` returns the RPC whose permission the message needs.
    async fn unary<M: Unary>(
        self: Arc<Self>,
        request: Request<Body>,
        required: fn(&M) -> Rpc,
    ) -> Response<Body> {
        let call = move |request: tonic::Request<M>| {
            let (forwarder, message) = (Arc::clone(&self), request.into_inner());
            async move {
                let Remote { pool, timeout, .. } = forwarder.remote(required(&message));
                pool.call(&message, *timeout).await.map(tonic::Response::new)
            }
        };
        Grpc::new(ProstCodec::default())
            .unary(service_fn(call), request)
            .await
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

/// Generates `dispatch` from the RPC table, which `haltgate_protocol::rpcs!` passes to this macro.
macro_rules! dispatch_table {
    ($($path:literal = $package:ident::$module:ident::{$service:ident, $server:ident}, $file:ident, $priority:ident {
        $($rpc:ident $name:ident $function:ident($request:ident) $reply:ident $roles:ident $kind:ident $(($stream:ident))?)*
    })*) => {
        /// Forwards a request as the message type of `rpc`.
        fn dispatch(
            forwarder: Arc<Forwarder>,
            rpc: Rpc,
            request: Request<Body>,
        ) -> futures::future::BoxFuture<'static, Response<Body>> {
            match rpc {
                $($(Rpc::$rpc => forward_as!($roles $kind haltgate_protocol::rpc::$package::$request, forwarder, request),)*)*
            }
        }
    };
}

/// Forwards one row of the table. The console never acts as an agent.
macro_rules! forward_as {
    (AGENTS $kind:ident $message:ty, $forwarder:ident, $request:ident) => {
        Box::pin(std::future::ready(not_forwarded()))
    };
    (SETTLE $($rest:tt)*) => {
        forward_as!(AGENTS $($rest)*)
    };
    ($roles:ident one $message:ty, $forwarder:ident, $request:ident) => {
        Box::pin($forwarder.unary::<$message>($request, |_| <$message>::RPC))
    };
    ($roles:ident many $message:ty, $forwarder:ident, $request:ident) => {
        Box::pin($forwarder.server_streaming::<$message>($request))
    };
}

haltgate_protocol::rpcs!(dispatch_table);

fn not_forwarded() -> Response<Body> {
    Status::unimplemented("the console cannot call this RPC").into_http()
}
