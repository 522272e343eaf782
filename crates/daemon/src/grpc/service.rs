//! The gRPC services: one function an RPC, called by its entry (`entry`). Each has a request that was let in
//! (`admit`), reads the message (`wire`), has it decided or reads the state (`door`), and writes the answer (`wire`).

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

/// Streams end with the statuses that unary RPCs have.
pub type Streamed<T> = std::pin::Pin<Box<dyn tokio_stream::Stream<Item = Result<T, Status>> + Send>>;
