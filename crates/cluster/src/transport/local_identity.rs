//! The identity that this node attaches to every peer message.

use haltgate_store::{IdentityHandle, Member, StoreError};

/// This node's Raft ID, name, addresses and cluster ID.
#[derive(Clone)]
pub(crate) struct LocalIdentity {
    pub raft_id: u64,
    pub member: Member,
    stored: IdentityHandle,
}

impl LocalIdentity {
    pub fn new(stored: IdentityHandle, member: Member) -> Self {
        Self {
            raft_id: stored.identity().raft_id,
            member,
            stored,
        }
    }

    /// Returns the cluster ID, which is empty until the node belongs to a cluster.
    pub fn cluster_id(&self) -> String {
        self.stored.identity().cluster_id
    }

    /// Durably stores the cluster ID. Fails if the node belongs to a different cluster.
    pub fn set_cluster_id(&self, cluster_id: &str) -> Result<(), StoreError> {
        self.stored.set_cluster_id(cluster_id)
    }
}
