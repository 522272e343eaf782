//! Periodic background work: firing timers, signing and archiving the audit log, committing session
//! heartbeats and building snapshots.
//!
//! Each task is a loop that runs under the supervisor until the node stops.

pub(crate) mod audit_history;
pub(crate) mod audit_retention;
pub(crate) mod heartbeat_buffer;
pub(crate) mod maintenance;
pub(crate) mod snapshot_scheduler;
