//! Protobuf types, and their conversion to and from Haltgate's domain types.
//!
//! The API layer uses this crate to validate each incoming message once. A message becomes either a
//! domain type, such as a state machine command, or a [`ValidationError`] that names the invalid
//! field. The decision logic, the state machine and the audit log therefore never depend on
//! generated code.
//!
//! | Protobuf package | Module | Contents |
//! |---|---|---|
//! | `shackle.v1` | [`agent`] | Requests from agents, and their responses |
//! | `shackle.v1` | [`guard_config`] | Guards, in messages and in guard files |
//! | `haltgate.admin.v1` | [`admin`] | Admin commands and queries |
//! | `haltgate.audit.v1` | [`mod@audit`] | Audit entries, seals, keys and checkpoints |
//! | `haltgate.error.v1` | [`error`] | Error details in a gRPC status |
//!
//! [`audit_export`] defines the file format of an exported audit log. Without the default feature
//! `grpc`, the crate has only messages, and does not depend on tonic.
//!
//! By convention, a function that takes a message validates and parses it, and a function that
//! returns a message builds it from domain types.
//!
//! Parsing also converts floating-point amounts to integers (see [`money`]), and computes the
//! fingerprint that distinguishes a retry from a different request with the same idempotency key.
//!
//! Conversions, the RPC table and the presets belong here. Checks that need stored state belong in
//! `state-machine`, handlers in `server`, and the agents' JSON types in `http-api`.

#![deny(missing_docs)]

pub mod admin;
pub mod agent;
pub mod attribution;
pub mod audit;
pub mod audit_export;
pub mod audit_search;
pub mod cert_chain_limit;
pub mod enum_map;
pub mod error;
pub mod guard_config;
pub mod money;
pub mod pagination;
pub mod proto;
pub mod protocol_version;
mod request_fingerprint;
pub mod rpc;
pub mod scope;
pub mod validate;

pub use error::{Code, Leader, RpcError};
pub use haltgate_state_machine::reply::UNCHARGED_WARNING;
pub use request_fingerprint::request_id;
pub use validate::ValidationError;
