//! Runs Haltgate nodes on the user's own machine.
//!
//! | Module | What it runs | Used by |
//! |---|---|---|
//! | [`local_node`] | A shared background node | `haltgate run`, hooks and `haltgate --context local` |
//! | [`dev_node`] | A node in the foreground | `haltgate dev` |
//! | [`private_node`] | A node that belongs to one program | The SDKs in local mode |
//! | [`process_cluster`] | Three temporary nodes | The demo and the benchmark |
//!
//! The crate also contains what these nodes need: their configuration ([`local_cluster`]), their
//! certificates ([`pki`]), their [`files`] and a [`loopback_console`]. An [`agent_connection`]
//! chooses between a configured cluster, a [`saved_login`] and the local node.
//!
//! The node itself belongs in `server`. Command-line arguments and the printing of results belong
//! in `cli`.

#![deny(missing_docs)]

pub mod agent_connection;
pub mod dev_node;
mod error;
pub mod files;
mod free_ports;
pub mod local_cluster;
pub mod local_node;
pub mod loopback_console;
mod nodes;
pub mod pki;
pub mod private_node;
pub mod process_cluster;
pub mod requests;
pub mod saved_login;

use std::time::Duration;

pub use error::NodeError;
pub use nodes::Nodes;

/// How long to wait for a single node to become ready.
pub const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
