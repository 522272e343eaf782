//! The HTTP endpoints of a node.
//!
//! `router` builds the routes of `listen.https` and `listen.socket`: the HTTP API for agents, the
//! admin API (`admin_api`), the web console (`console_auth` and `oidc`), the Slack endpoint
//! (`slack_buttons`) and SP/1.0's WebSocket transport (`websocket`). `login` and `refresh`
//! serve `haltgate login`, and `bearer` and `workload_token` authenticate callers without a certificate.
//!
//! These routes authenticate the caller and then invoke the gRPC services in process, so both
//! protocols share one implementation of authorization and limits. `probes` serves the
//! unauthenticated health checks and metrics of `listen.http`.

pub(crate) mod admin_api;
mod bearer;
pub(crate) mod console_auth;
pub(crate) mod login;
pub(crate) mod oidc;
pub(crate) mod probes;
mod refresh;
pub(crate) mod router;
pub(crate) mod sign_in;
pub(crate) mod slack_buttons;
pub(crate) mod state;
pub(crate) mod websocket;
pub(crate) mod workload_token;
