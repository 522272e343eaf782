//! One node as a process: configuration, certificates, roles, services, probes and metrics.
//!
//! ```text
//!   run ─ config ─ tls ─► accept, serve ──► layer ──► entry ──► service, road ──► door ──► cluster
//!           │                │                │         └ admit: identity, role, deadline    └ order: a command, its reply
//!           │                │                └ room, metrics, details of errors
//!           │                └ identity: whom the certificate names
//!           └ find or form the cluster · readiness · observe · http
//! ```
//!
//! 1. `accept` verifies a certificate and reads the identity in it (`identity`); nothing else gives one.
//! 2. `entry` has a function for every RPC, made from the table in `wire::rpc`. `admit` lets its request in, by the
//!    roles of that table; the request is then an `Ask`, and nothing else makes one.
//! 3. A `service` has `wire` read the message, proposes or reads through the `door`, and has `wire` write the answer.
//!    A call takes the `road`.
//! 4. Before an ALLOW leaves, `road` looks at the halts once more.
//! 5. Whatever fails leaves as a status with a detail, and never as a verdict.

pub mod auth;
pub mod config;
mod grpc;
mod http;
pub mod identity;
mod limits;
mod net;
mod pipeline;
mod restore;
mod server;
mod state;
mod tasks;
mod telemetry;
mod tls;

pub use config::guard::GuardSection;
pub use config::{Config, ConfigError};
pub use http::probes::LimitedListener;
pub use identity::api_key::ConsoleToken;
pub use pipeline::offline::Offline;
pub use restore::restore;
pub use server::{Addresses, RunError, Running, check, run};
pub use state::emergency_stop;
pub use tasks::signing_key::load_or_create as signing_seed;
