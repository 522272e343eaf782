//! Agents' RPCs as HTTP and JSON (docs/reference/http.md).
//!
//! ```text
//!   request ─► asked, body ─► a path's function ─► Cluster: one RPC, in this process ─► answer, or a problem
//! ```
//!
//! Whoever serves the paths says in the request's extensions who calls, as for gRPC; nothing here does. No rule, no limit and
//! no text of a refusal is here either: they are the RPC's own.

mod approvals;
mod asked;
mod body;
mod calls;
mod cluster;
mod contract;
mod events;
mod mapper;
mod problem;
mod sessions;
mod tickets;
mod values;

use axum::Router;
use axum::body::Bytes;
use axum::extract::DefaultBodyLimit;
use axum::http::header::CONTENT_TYPE;
use axum::middleware::from_fn;
use axum::routing::get;

pub use approvals::word as approval_word;
pub use asked::Asked;
pub use cluster::{Cluster, Counts, Rpcs};
pub use contract::contract;
pub use mapper::closed;
pub use problem::{Problem, status};
pub use values::time;

/// Largest body, bytes. Parameters that a question cannot carry go by their digest.
const BODY_BYTES_MAX: usize = 1 << 20;

const CONTRACT: &str = "/v1/openapi.json";

/// Tells whether a path says the same to everybody: there no identity is asked.
pub fn is_public(path: &str) -> bool {
    path == CONTRACT || path == mapper::AUTHZEN || path.starts_with("/problems/")
}

/// The paths that agents call, over the RPCs of a node.
pub fn router(cluster: Cluster) -> Router {
    let (paths, _) = contract::described().split_for_parts();
    // Whoever asks costs no more than its bytes: nobody has to say who they are.
    let contract = Bytes::from(contract().to_string());
    paths
        .route(
            CONTRACT,
            get(async move || ([(CONTENT_TYPE, "application/json")], contract.clone())),
        )
        .route("/problems/{code}", get(problem::explain))
        .merge(mapper::routes())
        .fallback(problem::nowhere)
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .layer(from_fn(body::framed))
        .with_state(cluster)
}
