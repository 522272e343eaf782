//! One node of the cluster: commands in, replies out, wherever the leader is.
//!
//! ```text
//!   propose(command) ─┬─ leader here ──► proposer: queues ──► batch, stamp ──► Raft ──► apply ──► reply
//!                     └─ elsewhere ───► one hop ──────────► its queues
//!   read() ──► the leader's index and time ──► this node has applied it ──► a view
//!   watch: clocks and states of the others, and whether this node still leads anyone ──► standing
//!   succession: the leader's process has ended, and who takes over
//!   room: what the nodes' disks still have room for
//!   chores: due work · seals · snapshots · heartbeats · this node's key · changes of members left half-way
//!   found, member: founded · taken in again · learner → voter → removed · leader transfer
//!   held: arguments of calls that wait for people, beside the log
//!   probe: one question to every node, for drills
//!   peer ◄── the other nodes (connect: whatever bytes the connector brings)
//! ```
//!
//! Each file uses only those above it in this list. Clock, randomness and network are given to it, so that a whole
//! cluster runs in one thread, by a seed. Every openraft type stays inside this crate and `store`.

mod error;
mod quota;
mod status;

mod raft;

mod node;

mod read;

mod drill_probe;

mod pending_params;

mod health;
mod membership;
mod proposal;
mod start;
mod tasks;
mod time;
mod transport;

pub use drill_probe::{NodeProbe, PROBE_ORGANIZATION};
pub use error::{MemberError, OutOfService, StartError, Unavailable};
pub use health::state::NodeHealth;
pub use membership::bootstrap::{BootstrapConfig, Rejoined};
pub use membership::change::Force;
pub use node::Node;
pub use proposal::batcher::Priority;
pub use quota::{Permit, QuotaKey, QuotaPool};
pub use raft::Options;
pub use start::Setup;
pub use status::{MemberReport, MemberStatus, Role, Status};
pub use time::source::{Clock, Entropy, SystemClock, SystemEntropy};
pub use transport::connection::{Connecting, Connector, Io, PEER_MESSAGE_MAX};
pub use transport::peer_service::{PeerIdentity, PeerService};
