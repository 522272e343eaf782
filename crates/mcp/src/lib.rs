//! A proxy that checks the tool calls between a Model Context Protocol (MCP) client and one server.
//!
//! The proxy works on JSON-RPC messages and does not terminate the protocol. It forwards the text
//! that it received, including methods and members that it does not know, so the client and the
//! server negotiate their revision and extensions with each other. It supports revision 2026-07-28,
//! which has no handshake, and the earlier revisions that begin with `initialize`.
//!
//! `message` decides without I/O what to do with a message. `call` takes a call through its verdict
//! to its outcome, and [`pins`] detects new and changed tools. [`stdio`] and [`http`] are the
//! transports.
//!
//! Everything that is specific to MCP belongs here. Finding the cluster belongs to the caller (see
//! [`Connect`]), and the HTTP client belongs in [`haltgate_http_client`].

#![deny(missing_docs)]

mod call;
mod continuations;
pub mod http;
mod id_scanner;
mod json_rpc;
mod message;
mod metrics;
pub mod pins;
pub mod read_only_tools;
mod reply;
mod running;
mod state;
pub mod stdio;
mod tool_list;
mod transport;
mod verdict;

pub use state::{Config, Connect, ConnectError, Connection, Proxy, is_valid_server_name};
