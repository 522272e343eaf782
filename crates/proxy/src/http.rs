//! The HTTP messages that the proxy exchanges with clients and upstreams.

pub mod compression;
pub mod credential;
pub mod forwarder;
pub mod inbound;
pub mod reply;
pub mod sdk_header;
pub mod target;
pub mod workload_token;
