//! The gRPC API that agents, operators and auditors call.
//!
//! A request passes through `middleware` (timeouts, body limits and metrics) and `dispatch`
//! (authentication and authorization) before it reaches its handler in `service`. Streaming
//! handlers use `subscription` to receive state machine events.

pub(crate) mod confirmation;
mod dispatch;
pub(crate) mod middleware;
pub(crate) mod service;
mod status;
pub(crate) mod subscription;
mod timeout;
