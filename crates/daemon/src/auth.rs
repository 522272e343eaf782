pub(crate) mod admission;
pub(crate) mod failure_audit;
pub mod rbac;
pub(crate) mod revocation;
pub(crate) mod signing_cas;
