pub(crate) mod connection;
pub(crate) mod hello;
pub(crate) mod local_identity;
pub(crate) mod peer_service;
pub(crate) mod raft_client;
