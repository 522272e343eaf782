//! Conversion between protobuf messages and the state machine's types.
//!
//! The API layer uses this crate to validate each incoming message once. A message becomes either a
//! domain type, such as a state machine command, or a `ValidationError` that names the invalid
//! field. The decision logic, the state machine and the audit log therefore never depend on
//! generated code.
//!
//! | Protobuf package | Module | Contents |
//! |---|---|---|
//! | `shackle.v1` | [`agent`] | Requests from agents, and their responses |
//! | `shackle.v1` | [`guard_config`] | Guards, in messages and in guard files |
//! | `haltgate.admin.v1` | [`admin`] | Admin commands and queries |
//!
//! By convention, a function that takes a message validates and parses it, and a function that
//! returns a message builds it from domain types.
//!
//! Parsing also converts floating-point amounts to integers, and computes the fingerprint that
//! distinguishes a retry from a different request with the same idempotency key.
//!
//! The messages and everything else that clients need belong in `protocol`. Checks that need stored
//! state belong in `state-machine`, handlers in `server`, and the agents' JSON types in `http-api`.

#![deny(missing_docs)]

pub mod admin;
pub mod agent;
pub mod audit_search;
pub mod enum_map;
pub mod guard_config;
pub mod pagination;
mod refusal;
mod request_fingerprint;
pub mod scope;

pub use refusal::{refusal_error, session_not_found};
pub use request_fingerprint::request_id;
