//! Authentication and authorization of requests.
//!
//! The TLS handshake, an API key or a console token establishes the caller's identity (see
//! [`crate::identity`]). This module decides, for each request, whether that identity is still
//! valid and whether it may call the RPC:
//!
//! - `admission` runs all checks and creates the request context that every handler requires.
//! - `revocation` rejects expired and revoked credentials, even on connections that are already
//!   open.
//! - [`rbac`] implements role-based access control and tenant isolation.
//! - `failure_audit` records authorization failures in the audit log.

pub(crate) mod admission;
pub(crate) mod failure_audit;
pub mod rbac;
pub(crate) mod revocation;
