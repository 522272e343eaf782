//! Listeners and connections.
//!
//! `listener` accepts TCP connections and performs the TLS handshake, and `unix` accepts
//! connections on a Unix socket. `connection` then serves HTTP on them. Unauthenticated clients can
//! reach this code, so it defends against denial of service (DoS) by connection exhaustion, TLS
//! handshake floods (`handshake_limit`) and slowloris attacks. Agent traffic runs on a separate
//! runtime (`agent_runtime`) so that it cannot starve Raft or the kill switch.

pub(crate) mod agent_runtime;
pub(crate) mod connection;
pub(crate) mod drain_on_drop;
pub(crate) mod handshake_limit;
pub(crate) mod listener;
pub(crate) mod progress;
pub(crate) mod unix;
