//! Resource limits for the programs that accept connections: nodes, proxies, sidecars and witnesses.
//!
//! The mechanisms belong here. Each program chooses its own pools and their sizes.

#![deny(missing_docs)]

mod listener;
mod open_files;
mod quota;
mod round_robin;

pub use listener::LimitedListener;
pub use open_files::raise_file_limit;
pub use quota::{Permit, QuotaKey, QuotaPool};
pub use round_robin::RoundRobinQueue;
