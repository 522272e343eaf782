//! Agents' RPCs as HTTP and JSON (docs/reference/http.md).
//!
//! ```text
//!   request ─► asked, body ─► a path's function ─► Cluster: one RPC, in this process ─► answer, or a problem
//! ```
//!
//! Whoever serves the paths says in the request's extensions who calls, as for gRPC; nothing here does. No rule, no limit and
//! no text of a refusal is here either: they are the RPC's own.

mod adapters;
mod extract;
mod json_types;
mod openapi;
mod problem;
mod routes;
mod rpc_client;

use axum::Router;
use axum::body::Bytes;
use axum::extract::DefaultBodyLimit;
use axum::http::header::CONTENT_TYPE;
use axum::middleware::from_fn;
use axum::routing::get;

pub use adapters::fail_closed;
pub use extract::RequestMeta;
pub use json_types::time;
pub use openapi::contract;
pub use problem::{Problem, status};
pub use routes::approvals::word as approval_word;
pub use rpc_client::{AdapterMetrics, RpcClient, Rpcs};

/// Largest body, bytes. Parameters that a question cannot carry go by their digest.
const BODY_BYTES_MAX: usize = 1 << 20;

const CONTRACT: &str = "/v1/openapi.json";

/// Tells whether a path says the same to everybody: there no identity is asked.
pub fn is_public(path: &str) -> bool {
    path == CONTRACT || path == adapters::AUTHZEN || path.starts_with("/problems/")
}

/// The paths that agents call, over the RPCs of a node.
pub fn router(cluster: RpcClient) -> Router {
    let (paths, _) = openapi::described().split_for_parts();
    // Whoever asks costs no more than its bytes: nobody has to say who they are.
    let contract = Bytes::from(contract().to_string());
    paths
        .route(
            CONTRACT,
            get(async move || ([(CONTENT_TYPE, "application/json")], contract.clone())),
        )
        .route("/problems/{code}", get(problem::explain))
        .merge(adapters::routes())
        .fallback(problem::nowhere)
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .layer(from_fn(extract::json::framed))
        .with_state(cluster)
}
