pub(crate) mod audit_archiver;
pub(crate) mod heartbeat_buffer;
pub(crate) mod maintenance;
pub(crate) mod snapshot_scheduler;
