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

mod accept;
mod admit;
mod api_key;
mod authorities;
mod buttons;
mod call_threads;
mod caller;
pub mod config;
mod door;
mod drill;
pub mod emergency;
mod entry;
mod environment;
mod fair_queue;
mod follow;
mod guard_section;
mod handshakes;
mod http;
mod https;
mod id_token;
pub mod identity;
mod incoming;
mod judge;
mod layer;
mod limit;
mod log;
mod metrics;
mod observe;
mod offline;
mod oidc;
mod order;
mod outgoing;
mod overload;
mod pace;
mod refusals;
mod restore;
mod road;
pub mod roles;
mod run;
mod serve;
mod service;
mod shares;
mod short_chains;
mod signing_key;
mod socket;
mod status;
mod tls;
mod traces;
mod trust;
mod visitor;

pub use api_key::Pass;
pub use config::{Config, ConfigError};
pub use guard_section::GuardSection;
pub use http::Few;
pub use offline::Offline;
pub use restore::restore;
pub use run::{Addresses, RunError, Running, check, run};
pub use signing_key::load_or_make as signing_seed;
