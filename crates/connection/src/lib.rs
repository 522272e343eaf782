//! Finds the node that a program on the user's machine connects to, and the credentials for it.
//!
//! An [`agent_connection`] chooses between a configured cluster, a [`saved_login`] and the shared
//! [`local_node`]. For the last of these, it writes a configuration ([`local_cluster`]) and
//! certificates ([`pki`]), and starts `haltgate local-node serve` as a separate process.
//!
//! This crate does not depend on the server. Code that runs a node belongs in `local-node`, and
//! requests and failover belong in `client`.

#![deny(missing_docs)]

pub mod agent_connection;
mod browser;
mod error;
pub mod files;
mod free_ports;
pub mod local_cluster;
pub mod local_node;
pub mod parent_process;
pub mod pki;
pub mod saved_login;

use std::time::Duration;

pub use browser::launch_browser;
pub use error::NodeError;

/// How long to wait for a single node to become ready.
pub const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
