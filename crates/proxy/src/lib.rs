//! A proxy that applies budgets, policies and the kill switch to requests for LLM providers.
//!
//! The proxy is a client of the cluster, so prompts and provider keys never reach a node. For each
//! request, it reserves the highest possible cost, forwards the request, and then replaces the
//! reservation with the reported usage. It stores nothing, and any number of proxies enforce the
//! same budgets.
//!
//! [`api`] parses and rewrites the providers' formats without I/O. To follow a request through the
//! other modules, start with `handler` and `model_call`.

#![deny(missing_docs)]

pub mod api;
mod capacity;
mod cluster;
mod config;
mod failure;
mod handler;
mod http;
mod model_call;
mod server;
mod state;
mod telemetry;

pub use cluster::sessions::{Delegation, SingleRun};
pub use config::{Config, Secret, StartError, TlsFiles, Traces, Upstream};
pub use http::forwarder::{
    REMOVED_REQUEST_HEADERS, REMOVED_RESPONSE_HEADERS, describe as describe_http_error, forwarded_headers,
    http_client,
};
pub use server::Proxy;
pub use telemetry::metrics::LATENCY_BUCKETS;
pub use telemetry::totals::{ModelTotals, Totals, TotalsHandle};
