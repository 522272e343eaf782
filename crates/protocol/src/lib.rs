//! The protocol that clients and nodes share: the generated [messages](proto), the [RPC table](rpc),
//! [errors](error), and the formats of [guard files](guard_config) and [audit exports](audit_export).
//!
//! Without the default feature `grpc`, the crate does not depend on tonic.
//!
//! Every client compiles this crate, so code that needs the state machine belongs in `conversions`.

#![deny(missing_docs)]

pub mod admin;
pub mod agent;
pub mod attribution;
pub mod audit;
pub mod audit_export;
pub mod cert_chain_limit;
#[cfg(feature = "grpc")]
pub mod codec;
pub mod enum_map;
pub mod error;
pub mod guard_config;
pub mod money;
pub mod proto;
pub mod protocol_version;
pub mod rpc;
pub mod validate;

pub use error::{Code, Leader, RpcError};
pub use validate::ValidationError;
