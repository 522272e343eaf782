//! Detects conditions that make a node unfit to serve requests or to lead, and reacts to them.
//!
//! Raft tolerates crashes and partitions, but it does not notice a skewed clock, a full disk, a
//! data directory from another cluster or a state that has diverged. The nodes therefore poll each
//! other and compare the responses. This module also shortens failover when the leader's process
//! exits.

pub(crate) mod disk_space;
pub(crate) mod fast_failover;
pub(crate) mod leader_transfer;
pub(crate) mod monitor;
