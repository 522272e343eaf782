//! Haltgate as a library. It decides an agent's tool calls in the agent's own process, with the
//! same state machine and request pipeline as the server.
//!
//! ```
//! use haltgate_embedded::{Call, Haltgate, Registration, ToolOutput};
//! use serde_json::json;
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let haltgate = Haltgate::builder().budget("5.00".parse()?).allowed_tools(["search"]).build()?;
//! let session = haltgate.guarded(&Registration::default()).await?;
//!
//! let call = Call::new("search", json!({ "query": "raft" }));
//! let tool = |_params| async { Ok::<_, std::io::Error>(ToolOutput::new("3 results")) };
//! assert_eq!(session.run(call, tool).await?, "3 results");
//! # Ok(())
//! # }
//! ```
//!
//! [`GuardedSession`] is the type that `haltgate-client` also returns, so a program moves to a
//! cluster by changing its constructor. All state is in memory, and is lost when the process exits.
//! The library fails closed: if it cannot record a verdict in its audit log, it denies the call.
//!
//! The builder, the lock around the state and the audit file belong here. The steps of a request
//! belong in `pipeline`, and the running of tools in `guarded-call`. Durable state is left to `server`,
//! which has the storage engine for it.

#![deny(missing_docs)]

mod approval;
mod audit_log;
mod builder;
mod engine;
mod haltgate;

pub use approval::{ApprovalRequest, Decision};
pub use builder::{BuildError, Builder};
pub use haltgate::Haltgate;
pub use haltgate_decision::NanoUsd;
pub use haltgate_guarded_call::{
    ALREADY_ALLOWED, Call, GuardedSession, Registration, RunError, ToolOutput, UNAVAILABLE,
};
pub use haltgate_protocol::RpcError;
pub use haltgate_protocol::proto::haltgate::admin::v1::{
    UsageGetRequest, UsageGetResponse, UsageInterval, UsageRow,
};
/// The messages of the agent API, which the low-level methods of [`Haltgate`] use.
pub use haltgate_protocol::proto::shackle::v1 as proto;
pub use haltgate_protocol::proto::shackle::v1::{GuardConfig, ToolList};

/// Compiles and runs the examples in the user guide as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/how-to/embed-in-rust.md")]
struct UserGuide;
