//! The admin API as JSON over HTTP (docs/reference/admin-api.md).
//!
//! Every unary RPC in the table of `haltgate_protocol::rpc`, except those for agents, is served at
//! `POST /v1/admin/SERVICE/METHOD`. One handler serves all of them. It converts messages with the
//! protobuf JSON mapping, so a new RPC needs no code here.

pub(crate) mod openapi;

use std::sync::LazyLock;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes, to_bytes};
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::http::uri::PathAndQuery;
use axum::middleware::from_fn;
use axum::response::{IntoResponse as _, Response};
use axum::routing::post;
use haltgate_protocol::codec::{BytesCodec, encode};
use haltgate_protocol::rpc::Rpc;
use haltgate_protocol::{Code, RpcError, ValidationError};
use prost_reflect::{
    DescriptorPool, DynamicMessage, MessageDescriptor, MethodDescriptor, SerializeOptions, Value,
};
use tonic::metadata::MetadataMap;

use crate::extract::duplicate_keys;
use crate::extract::json::check_encoding;
use crate::problem_details::Problem;
use crate::rpc_client::{CallerClient, RpcClient, into_message};

/// The size limit of a request body. It fits 1 MiB of arguments in base64. The RPC's own limit also
/// applies to the converted message.
const BODY_BYTES_MAX: usize = 2 << 20;
/// The default deadline of a request. It allows for a leader election, because a simple client such
/// as a pager may not retry.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The header that is passed to the RPC as metadata.
const TIMEOUT_HEADER: &str = "grpc-timeout";
/// Responses use the field names of the `.proto` files, and include fields with default values.
pub(crate) const JSON_OPTIONS: SerializeOptions = SerializeOptions::new()
    .use_proto_field_name(true)
    .skip_default_fields(false);

/// Iterates over the RPCs of the admin API and their paths, such as `/v1/admin/guards/put-bundle`.
pub fn endpoints() -> impl Iterator<Item = (Rpc, String)> {
    let served = Rpc::ALL
        .iter()
        .filter(|rpc| rpc.is_unary() && !rpc.is_agent_rpc());
    served.map(|rpc| {
        let mut path = "/v1/admin/".to_owned();
        for character in rpc.path().rsplit('.').next().unwrap_or_default().chars() {
            if character.is_ascii_uppercase() && !path.ends_with('/') {
                path.push('-');
            }
            path.push(character.to_ascii_lowercase());
        }
        (*rpc, path)
    })
}

/// Returns the router for one of the [`endpoints`]. The server adds authentication to it.
pub fn router(rpc: Rpc, path: &str, client: RpcClient) -> Router {
    let handler = move |client: CallerClient, body: Body| call(rpc, client, body);
    Router::new()
        .route(path, post(handler))
        .route_layer(from_fn(check_encoding))
        .with_state(client)
}

async fn call(rpc: Rpc, client: CallerClient, body: Body) -> Result<Response, Problem> {
    let method = descriptor(rpc).ok_or_else(|| RpcError::internal("the RPC has no descriptor"))?;
    let mut message = parse(method.input(), &read_body(body).await?)?;
    set_request_id(&mut message, client.request_id()?)?;

    let mut request = client.request(encode(&message));
    // Keep only one copy of a large request during the call.
    drop(message);
    request.set_timeout(TIMEOUT);
    let mut headers = std::mem::take(request.metadata_mut()).into_headers();
    if let Some(value) = client.headers.get(TIMEOUT_HEADER) {
        headers.insert(TIMEOUT_HEADER, value.clone());
    }
    *request.metadata_mut() = MetadataMap::from_headers(headers);

    // The response comes from this process, and the RPC has already limited its size.
    let mut grpc = client.ready().await.max_decoding_message_size(usize::MAX);
    let path = PathAndQuery::from_static(rpc.route());
    let reply = into_message(grpc.unary(request, path, BytesCodec).await)?;
    let reply = DynamicMessage::decode(method.output(), reply)
        .map_err(|_| RpcError::internal("cannot decode the response"))?;
    let mut json = Vec::new();
    reply
        .serialize_with_options(&mut serde_json::Serializer::new(&mut json), &JSON_OPTIONS)
        .map_err(|_| RpcError::internal("cannot convert the response to JSON"))?;
    json.push(b'\n');
    // Some responses contain secrets, so none may be cached.
    Ok((
        [(CONTENT_TYPE, "application/json"), (CACHE_CONTROL, "no-store")],
        json,
    )
        .into_response())
}

/// Converts the encoded request of an RPC to JSON, without the fields that have default values.
/// Returns `None` if the request is malformed.
pub fn request_json(rpc: Rpc, request: &[u8]) -> Option<serde_json::Value> {
    let message = DynamicMessage::decode(descriptor(rpc)?.input(), request).ok()?;
    let options = JSON_OPTIONS.skip_default_fields(true);
    message
        .serialize_with_options(serde_json::value::Serializer, &options)
        .ok()
}

pub(crate) fn descriptor(rpc: Rpc) -> Option<MethodDescriptor> {
    static POOL: LazyLock<Option<DescriptorPool>> =
        LazyLock::new(|| DescriptorPool::decode(haltgate_protocol::proto::DESCRIPTORS).ok());
    let (service, name) = rpc.path().split_once('/')?;
    let service = POOL.as_ref()?.get_service_by_name(service)?;
    service.methods().find(|method| method.name() == name)
}

async fn read_body(body: Body) -> Result<Bytes, RpcError> {
    to_bytes(body, BODY_BYTES_MAX).await.map_err(|error| {
        // The server's quotas and timeouts fail the body with a gRPC status.
        match tonic::Status::try_from_error(error.into_inner()) {
            Ok(status) => RpcError::from_status(&status),
            Err(_) => RpcError::new(
                Code::MessageTooLarge,
                format!("the request body exceeds the limit of {BODY_BYTES_MAX} bytes"),
            ),
        }
    })
}

/// Parses a request body. An empty body is equivalent to an empty object.
fn parse(message_type: MessageDescriptor, body: &[u8]) -> Result<DynamicMessage, ValidationError> {
    duplicate_keys::check(body)?;
    let mut json = serde_json::Deserializer::from_slice(if body.is_empty() { b"{}" } else { body });
    let mut track = serde_path_to_error::Track::new();
    let tracked = serde_path_to_error::Deserializer::new(&mut json, &mut track);
    let parsed = DynamicMessage::deserialize(message_type, tracked);
    parsed
        .and_then(|message| json.end().map(|()| message))
        .map_err(|error| {
            let path = track.path();
            let is_in_field = error.is_data() && path.iter().next().is_some();
            ValidationError {
                field: if is_in_field {
                    path.to_string().into()
                } else {
                    "body".into()
                },
                reason: format!("{error}; see /v1/openapi.json for the fields and their types"),
            }
        })
}

/// Fills in a command's `request_id` from the `Idempotency-Key` header, or with a new ID.
fn set_request_id(message: &mut DynamicMessage, header: String) -> Result<(), ValidationError> {
    let Some(Value::String(id)) = message.get_field_by_name_mut("request_id") else {
        return Ok(());
    };
    if id.is_empty() {
        *id = if header.is_empty() {
            uuid::Uuid::now_v7().to_string()
        } else {
            header
        };
    } else if !header.is_empty() && *id != header {
        return Err(ValidationError::new(
            "request_id",
            "differs from the Idempotency-Key header; send only one of them",
        ));
    }
    Ok(())
}
