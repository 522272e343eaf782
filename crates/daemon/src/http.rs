pub(crate) mod console_auth;
pub(crate) mod oidc;
pub(crate) mod probes;
pub(crate) mod router;
pub(crate) mod slack;
