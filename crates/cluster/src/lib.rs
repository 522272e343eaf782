//! Replicates the Haltgate state machine across the nodes of a cluster with Raft.
//!
//! A process starts one [`Node`] over its [`haltgate_store::Store`]. Callers then use [`Node::propose`] to
//! have a command committed and applied, and [`Node::read`] for linearizable reads. Both work on
//! every node, because a follower contacts the leader on the caller's behalf.
//!
//! ```text
//! propose ─┬─ on the leader ──► queue ──► batch ──► Raft log ──► apply ──► reply
//!          └─ on a follower ──► forward to the leader's queue
//!
//! read ──► get the read index from the leader ──► wait until it is applied ──► read local state
//! ```
//!
//! `Node` is a facade over components that each have one job. The modules are listed here from the
//! lowest layer up, and each one depends only on those before it.
//!
//! | Module | Purpose |
//! |---|---|
//! | `status`, `error` | Plain value types and errors |
//! | `supervisor` | Runs background tasks and stops the node if one panics |
//! | `transport` | Connections and outgoing requests to other nodes |
//! | `raft_config`, `replica` | The Raft instance, its status, its health and the current leader |
//! | `time` | Clocks and log time |
//! | `health` | Divergence, disk space, leadership transfer and fast failover |
//! | `proposal`, `linearizable_read` | The write path and the read path |
//! | `audit_log`, `audit_signing_key` | Reads of the audit log and its archive, and the signing key |
//! | `membership` | Bootstrap, rejoin and membership changes |
//! | `tasks`, `pending_call_params`, `recorded_arguments`, `drill_probe` | Background work and data that bypasses the log |
//! | `peer_auth` | Authorizes requests from other nodes |
//! | `node`, `start` | The facade and its construction |
//! | `peer_service` | The gRPC service that other nodes call |
//!
//! The clock, the random number generator and the network are injected through [`Setup`], so a test
//! can run a cluster deterministically on one thread. The openraft types are confined to this crate
//! and `store`.
//!
//! Log time is the cluster's monotonic clock, which the leader stores in each log entry.
//!
//! Everything that nodes do with each other belongs here. The meaning of a command belongs in
//! `state-machine`, files and databases in `store`, and the APIs for clients in `server`.

#![deny(missing_docs)]

mod audit_log;
mod audit_signing_key;
mod drill_probe;
mod error;
mod health;
mod linearizable_read;
mod membership;
mod node;
mod peer_auth;
mod peer_service;
mod pending_call_params;
mod proposal;
mod raft_config;
mod recorded_arguments;
mod replica;
mod start;
mod status;
mod supervisor;
mod tasks;
mod time;
mod transport;
mod watch_relay;

pub use audit_log::{AuditLog, AuditLogError};
pub use audit_signing_key::SigningKey;
pub use drill_probe::{NodeProbe, ProbeError};
pub use error::{MemberError, OutOfService, Rejection, StartError, Unavailable};
pub use health::disk_space::DiskSpaceError;
pub use membership::bootstrap::{BootstrapConfig, RejoinOutcome};
pub use membership::change::{Force, Membership};
pub use node::Node;
pub use peer_auth::PeerIdentity;
pub use peer_service::PeerService;
pub use pending_call_params::ParamsReplicator;
pub use proposal::batcher::Priority;
pub use raft_config::Options;
pub use recorded_arguments::{ArgumentRecorder, FoundCalls, NewRecord};
pub use replica::health::NodeHealth;
pub use start::Setup;
pub use status::{MemberReport, MemberStatus, Role, Status};
pub use tasks::audit_retention::{ArchiveHealth, RetentionPolicy};
pub use tasks::snapshot_scheduler::SnapshotScheduler;
pub use time::clock_and_entropy::{Clock, Entropy, SystemClock, SystemEntropy};
pub use transport::connection::{Connecting, Connector, Io, PEER_MESSAGE_MAX};
pub use watch_relay::WatchRelay;
