//! The client side of the peer protocol: connections and outgoing requests to other nodes.
//!
//! Nodes communicate with gRPC over byte streams that an injected `Connector` opens. The server
//! side is in `peer_service`.

pub(crate) mod connection;
pub(crate) mod local_identity;
pub(crate) mod peer_client;
pub(crate) mod raft_client;
