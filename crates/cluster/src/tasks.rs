//! Periodic background work: timers, audit seals, session heartbeats, snapshots and archiving.
//!
//! Each task is a loop that runs under the supervisor until the node stops.

pub(crate) mod audit_archiver;
pub(crate) mod heartbeat_buffer;
pub(crate) mod maintenance;
pub(crate) mod snapshot_scheduler;
