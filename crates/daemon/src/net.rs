pub(crate) mod agent_runtime;
pub(crate) mod connection;
pub(crate) mod handshake_limit;
pub(crate) mod listener;
pub(crate) mod unix;
