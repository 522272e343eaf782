//! Passes each RPC in the table of `haltgate_protocol::rpc` to its handler in [`service`].
//!
//! Handlers are called only by [`admit_and_handle`], so no RPC can omit authorization. Except on a
//! `Multiplex` stream, a request is decoded only after its admission, because it can then be many
//! times larger than the bytes that the caller's quota counts.

use std::sync::Arc;

use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _};
use haltgate_protocol::RpcError;
use haltgate_protocol::codec::{Bytes, BytesCodec, decode_request, encode};
use haltgate_protocol::rpc::Rpc;
use tonic::body::Body;
use tonic::codec::Codec;
use tonic::codegen::http;
use tonic::server::Grpc;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;
use tower::service_fn;

use crate::auth::admission::RequestContext;
use crate::grpc::confirmation;
use crate::grpc::service::{self, ResponseStream};
use crate::grpc::timeout::request_timeout;
use crate::state::ServerState;

/// The maximum size of a request message, which SP/1.0 specifies.
const REQUEST_MESSAGE_BYTES_MAX: usize = 1 << 20;

/// Answers an admitted request `M` with a response `R`.
type Handler<M, R> =
    for<'a> fn(&'a Arc<ServerState>, &'a RequestContext, M) -> BoxFuture<'a, Result<Response<R>, RpcError>>;

type ResponseFuture = BoxFuture<'static, http::Response<Body>>;

/// A request whose body has not been read yet.
pub struct IncomingRpc {
    pub state: Arc<ServerState>,
    pub rpc: Rpc,
    pub request: http::Request<Body>,
}

/// Generates `serve` from the RPC table, which `haltgate_protocol::rpcs!` passes to this macro.
macro_rules! dispatch_table {
    ($($path:literal = $package:ident, $file:ident, $priority:ident {
        $($rpc:ident $name:ident $function:ident($request:ident) $reply:ident $roles:ident $kind:ident)*
    })*) => {
        /// Reads a request, admits it and returns its handler's response.
        pub fn serve(incoming: IncomingRpc) -> ResponseFuture {
            match incoming.rpc {
                $($(Rpc::$rpc => serve_row!(
                    $kind incoming,
                    service::$file::$function,
                    haltgate_protocol::rpc::$package::$request,
                    haltgate_protocol::rpc::$package::$reply
                ),)*)*
            }
        }
    };
}

/// Serves one row of the table. A unary handler may wrap its reply in a `Response` with metadata.
macro_rules! serve_row {
    (one $incoming:ident, $handler:path, $request:ty, $reply:ty) => {
        $incoming.unary(|state, ctx, message| {
            Box::pin(async move {
                confirmation::check(&state.cluster, ctx, &message).await?;
                let message = decode_request::<$request>(message)?;
                let response = Response::<$reply>::from($handler(state, ctx, message).await?);
                Ok(response.map(|reply| encode(&reply)))
            })
        })
    };
    (many $incoming:ident, $handler:path, $request:ty, $reply:ty) => {
        $incoming.server_streaming(|state, ctx, message| {
            Box::pin(async move {
                let message = decode_request::<$request>(message)?;
                let replies: ResponseStream<$reply> = $handler(state, ctx, message).await?;
                Ok(Response::new(replies.map_ok(|reply| encode(&reply)).boxed()))
            })
        })
    };
    (both $incoming:ident, $handler:path, $request:ty, $reply:ty) => {
        $incoming.bidirectional::<$request, $reply>(|state, ctx, messages| {
            Box::pin(async move { Ok($handler(state, ctx, messages).await?.into()) })
        })
    };
}

haltgate_protocol::rpcs!(dispatch_table);

impl IncomingRpc {
    fn unary(self, handler: Handler<Bytes, Bytes>) -> ResponseFuture {
        let Self { state, rpc, request } = self;
        let service = service_fn(move |request| {
            admit_and_handle(Arc::clone(&state), rpc, request, Bytes::len, handler)
        });
        Box::pin(async move { size_limited_server(BytesCodec, rpc).unary(service, request).await })
    }

    fn server_streaming(self, handler: Handler<Bytes, ResponseStream<Bytes>>) -> ResponseFuture {
        let Self { state, rpc, request } = self;
        let service = service_fn(move |request| {
            admit_and_handle(Arc::clone(&state), rpc, request, Bytes::len, handler)
        });
        let mut grpc = size_limited_server(BytesCodec, rpc);
        Box::pin(async move { grpc.server_streaming(service, request).await })
    }

    fn bidirectional<M, R>(self, handler: Handler<Streaming<M>, ResponseStream<R>>) -> ResponseFuture
    where
        M: prost::Message + Default + 'static,
        R: prost::Message + 'static,
    {
        let Self { state, rpc, request } = self;
        let service =
            service_fn(move |request| admit_and_handle(Arc::clone(&state), rpc, request, |_| 0, handler));
        Box::pin(async move {
            size_limited_server(ProstCodec::default(), rpc)
                .streaming(service, request)
                .await
        })
    }
}

/// Authorizes a request, acquires its permit and calls its handler.
async fn admit_and_handle<M, R>(
    state: Arc<ServerState>,
    rpc: Rpc,
    request: Request<M>,
    size_of: fn(&M) -> usize,
    handler: Handler<M, R>,
) -> Result<Response<R>, Status> {
    let to_status = |failure| state.cluster.status(failure);
    let timeout = request_timeout(request.metadata(), state.config.limits.deadline_ms);
    let ctx = state
        .admit(
            request.extensions().get(),
            rpc,
            timeout,
            size_of(request.get_ref()),
        )
        .map_err(to_status)?;
    let admission = &state.admission;
    let permit = match rpc.is_unary() {
        true => ctx.permit.clone(),
        // A `Multiplex` stream needs only one permit, because each of its requests has another.
        false => Some(
            admission
                .acquire(&admission.streams, &ctx.caller, 1)
                .map_err(to_status)?,
        ),
    };
    let handling = handler(&state, &ctx, request.into_inner());
    let mut response = state.serve(&ctx, handling).await.map_err(to_status)?;
    // The middleware moves the permit into the response body, which holds it until it is sent.
    response.extensions_mut().insert(permit);
    Ok(response)
}

/// Returns a tonic server with the size limit of the RPC's requests. The parameters of a call have
/// their own limit, so the RPCs that may receive them accept larger messages.
fn size_limited_server<C: Codec>(codec: C, rpc: Rpc) -> Grpc<C> {
    let params_bytes = match rpc.is_agent_rpc() || rpc == Rpc::ApprovalsDecide {
        true => haltgate_decision::params::PARAMS_BYTES_MAX,
        false => 0,
    };
    Grpc::new(codec).max_decoding_message_size(REQUEST_MESSAGE_BYTES_MAX.saturating_add(params_bytes))
}
