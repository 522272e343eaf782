//! The only place that knows protobuf. A message becomes a domain type or an [`ValidationError`], once; nothing
//! behind this crate sees a generated type.
//!
//! ```text
//!   gRPC ──► proto::shackle::v1 ──► guard ──► machine::Command        machine::Reply ──► guard ──► gRPC
//!        ──► proto::haltgate::admin::v1 ──► admin, approval ──► …     rows ──► session, admin, approval ──►
//!        ──► proto::haltgate::audit::v1 ◄─► audit ◄─► audit::Entry, Seal, PublicKey
//!
//!   Invalid, Refusal ──► error::Failure ◄─► tonic::Status with `haltgate-error-bin`
//! ```
//!
//! A function that takes a message reads it; one that gives a message writes it.
//!
//! Doubles stop in [`money`]. What a retry must agree with is worked out here too, over the fields as they
//! were read.

pub mod admin;
pub mod agent;
pub mod audit;
pub mod cert_chain_limit;
pub mod enum_map;
pub mod error;
pub mod guard_config;
pub mod money;
pub mod pagination;
pub mod proto;
mod request_fingerprint;
pub mod rpc;
pub mod validate;
pub mod version;

pub use error::{Code, Leader, RpcError};
pub use request_fingerprint::request_id;
pub use validate::ValidationError;
