//! Creates a cluster and changes its set of members.
//!
//! A member has a name, which comes from its certificate, and a Raft ID, which belongs to its data
//! directory. A node whose data directory was wiped keeps its name but gets a new Raft ID, because
//! it has lost the votes and log entries that Raft relies on it to remember.

pub(crate) mod bootstrap;
pub(crate) mod change;
