//! The RPC handlers, with one module for each service and one function for each RPC.
//!
//! A handler receives a request that has already been admitted. It parses the message with the
//! `wire` crate, proposes a command or reads the state, and builds the response. The `.proto` files
//! document the behavior of each RPC.

pub mod agent;
mod agent_watch;
pub mod approvals;
pub mod audit;
pub mod budgets;
pub mod cluster;
pub mod credentials;
pub mod guards;
pub mod halts;
pub mod identities;
mod pre_exec_stream;
pub mod sessions;
mod tickets;

use tonic::Status;

/// The response of a server-streaming RPC. A stream reports errors with the same statuses as a
/// unary RPC.
pub type ResponseStream<T> = std::pin::Pin<Box<dyn tokio_stream::Stream<Item = Result<T, Status>> + Send>>;
