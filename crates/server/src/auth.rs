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
//! - `command_signing_cas` reads the CAs whose certificates may sign admin commands.

pub(crate) mod admission;
pub(crate) mod command_signing_cas;
pub(crate) mod failure_audit;
pub mod rbac;
pub(crate) mod revocation;
