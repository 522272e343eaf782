//! A node's view of itself and its cluster, as plain values that do not depend on openraft.

use haltgate_store::Member;

/// The Raft state of a node. A log index is 0 if there is no such entry.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Status {
    /// This node's Raft ID.
    pub raft_id: u64,
    /// The cluster ID, or `None` until the node belongs to a cluster.
    pub cluster_id: Option<String>,
    /// This node's Raft role.
    pub role: Role,
    /// The current Raft term.
    pub term: u64,
    /// The leader's Raft ID and addresses, or `None` if no responsive leader is known.
    pub leader: Option<(u64, Member)>,
    /// All voters and learners.
    pub members: Vec<MemberStatus>,
    /// Whether the cluster is in joint consensus, in which every commit needs a majority of both
    /// the old and the new voters.
    pub membership_changing: bool,
    /// The index of the last entry in this node's log.
    pub last_log: u64,
    /// The highest log index that this node knows to be committed.
    pub committed: u64,
    /// The highest log index that this node has applied.
    pub applied: u64,
    /// The highest log index included in the current snapshot.
    pub snapshot: u64,
    /// The highest log index that has been deleted from the log.
    pub purged: u64,
    /// The reason why Raft has stopped. The node must not serve requests once this is set.
    pub stopped: Option<String>,
}

/// The Raft role of a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Role {
    /// The node does not vote. It is catching up, has not joined yet or has been removed.
    #[default]
    Learner,
    /// The node votes and replicates the leader's log.
    Follower,
    /// The node has started an election.
    Candidate,
    /// The node is the leader.
    Leader,
    /// Raft has shut down.
    Stopped,
}

impl Role {
    /// Returns the role's name in lowercase.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Learner => "learner",
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Leader => "leader",
            Self::Stopped => "stopped",
        }
    }
}

/// One member of the cluster, as recorded in the Raft membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberStatus {
    /// The member's Raft ID.
    pub raft_id: u64,
    /// The member's name and addresses.
    pub member: Member,
    /// Whether the member is a voter, as opposed to a learner. It is false for a voter that is being
    /// replaced.
    pub voter: bool,
    /// The highest log index known to be replicated to the member. Only the leader tracks this; it
    /// is 0 on other nodes.
    pub matched: u64,
}

/// The progress that a member reports about itself when it is asked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberReport {
    /// The member's Raft ID.
    pub raft_id: u64,
    /// The member's name and addresses.
    pub member: Member,
    /// The halt epoch (the number of kill switch changes) that the member has applied, or `None` if
    /// it did not respond in time.
    pub halt_epoch: Option<u64>,
    /// The number of older audit entries that the member has yet to fetch from its peers.
    pub missing_entries: u64,
}

impl Status {
    /// Returns whether this node has the leader role. It may still be unable to reach a quorum.
    pub fn is_leader(&self) -> bool {
        self.role == Role::Leader
    }

    /// Returns whether this node is a voter.
    pub fn is_voter(&self) -> bool {
        self.voters().any(|voter| voter.raft_id == self.raft_id)
    }

    /// Returns the member with the given Raft ID.
    pub fn member(&self, raft_id: u64) -> Option<&Member> {
        let known = self.members.iter().find(|known| known.raft_id == raft_id)?;
        Some(&known.member)
    }

    pub(crate) fn voters(&self) -> impl Iterator<Item = &MemberStatus> {
        self.members.iter().filter(|member| member.voter)
    }
}
