pub(crate) mod disk_space;
pub(crate) mod fast_failover;
pub(crate) mod monitor;
pub(crate) mod state;
