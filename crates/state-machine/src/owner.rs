//! The distinction between what the cluster imposes and what an organization sets for itself.

use crate::principal::Principal;

haltgate_decision::string_enum! {
    /// The party that an object belongs to. An organization's users can read what the cluster
    /// imposes on them, but cannot change it.
    #[derive(Default)]
    pub enum Owner {
        /// The organization to which the object applies.
        #[default]
        0 Organization "organization",
        /// The cluster, whose users belong to no organization. It ranks above the organization.
        1 Cluster "cluster",
    }
}

impl Owner {
    /// Both owners, in the order of their rank.
    pub const HIGHEST_FIRST: [Self; 2] = [Self::Cluster, Self::Organization];

    /// Returns the owner of what a caller creates.
    pub fn of(by: &Principal) -> Self {
        match by.organization {
            Some(_) => Self::Organization,
            None => Self::Cluster,
        }
    }

    /// Returns the owner of what the user with this identity has created.
    pub fn of_identity(identity: &str) -> Self {
        match identity.starts_with("cluster/") {
            true => Self::Cluster,
            false => Self::Organization,
        }
    }

    /// Returns whether a caller who may access an object's organization may also change the object.
    pub fn permits(self, by: &Principal) -> bool {
        self <= Self::of(by)
    }
}
