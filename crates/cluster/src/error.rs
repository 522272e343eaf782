//! The errors of proposals, reads, startup and membership changes.
//!
//! None of these errors is a verdict. A caller must not execute a tool call after receiving one,
//! and in general it cannot assume that its command was not applied.

use haltgate_protocol::proto::haltgate::peer::v1 as peer;
use haltgate_state_machine::{Refusal, Reply};
use haltgate_store::{Member, StoreError};
use openraft::errors::Fatal;

/// The reason why a proposal or a read returned no result. The caller may retry on any node until
/// its deadline.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unavailable {
    /// This node is not the leader and cannot reach one.
    ///
    /// INVARIANT: An attempt to propose a command returns this error only if the command had no
    /// effect, so the command can be sent again even if it is not idempotent.
    #[error("no leader is known: the cluster has no quorum or is holding an election")]
    NoLeader,
    /// The leader is isolated from a majority of the voters.
    #[error("the leader cannot reach a quorum; check that a majority of the voters is running and connected")]
    NoQuorum,
    /// The leader cannot determine log time (the cluster's clock) yet.
    #[error(
        "the leader cannot process requests yet, because it has not received the current time from a majority of the voters; retry shortly"
    )]
    NoClock,
    /// The command found its queue full, or waited too long for its turn. It was not proposed.
    #[error("the cluster is overloaded, and too many requests are waiting; retry later")]
    Overloaded,
    /// The command does not fit into a log entry and was not proposed.
    #[error("the command is too large{}", describe_size(*.bytes, *.max))]
    TooLarge {
        /// The encoded size of the command, or 0 if another node rejected it.
        bytes: usize,
        /// The size limit, or 0 if another node rejected the command.
        max: usize,
    },
    /// The deadline passed. The command may have been applied, so a retry must use the same request
    /// ID.
    #[error("the request timed out and may have been applied; retry with the same request ID")]
    Deadline,
    /// The leader changed before it replied. The command may have been applied, so a retry must use
    /// the same request ID.
    #[error("the leader changed and the request may have been applied; retry with the same request ID")]
    LeaderChanged,
    /// A disk is full or a storage operation failed.
    #[error("storage error: {0}")]
    Storage(String),
    /// This node must not serve requests, although other nodes may.
    #[error("{0}")]
    OutOfService(#[from] OutOfService),
    /// This node is shutting down for the given reason.
    #[error("this node is stopping: {0}")]
    Stopped(String),
}

impl Unavailable {
    /// Returns the value of the metric label for this error.
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::NoLeader => "no_leader",
            Self::NoQuorum => "no_quorum",
            Self::NoClock => "no_clock",
            Self::Overloaded => "overloaded",
            Self::TooLarge { .. } => "too_large",
            Self::Deadline => "deadline",
            Self::LeaderChanged => "leader_changed",
            Self::Storage(_) => "storage",
            Self::OutOfService(reason) => reason.as_str(),
            Self::Stopped(_) => "stopped",
        }
    }

    pub(crate) fn storage(error: impl ToString) -> Self {
        Self::Storage(error.to_string())
    }

    pub(crate) fn raft_stopped(fatal: Fatal<haltgate_store::Raft>) -> Self {
        Self::Stopped(fatal.to_string())
    }

    /// Converts the error to its code in the peer protocol.
    pub(crate) fn to_wire(&self) -> peer::Unavailable {
        match self {
            Self::NoLeader => peer::Unavailable::NotLeader,
            Self::NoQuorum => peer::Unavailable::NoQuorum,
            Self::NoClock => peer::Unavailable::NoClock,
            Self::Overloaded => peer::Unavailable::Overloaded,
            Self::TooLarge { .. } => peer::Unavailable::TooLarge,
            Self::Deadline => peer::Unavailable::Deadline,
            Self::LeaderChanged => peer::Unavailable::Moved,
            Self::Storage(_) => peer::Unavailable::Storage,
            Self::OutOfService(_) | Self::Stopped(_) => peer::Unavailable::Stopped,
        }
    }

    /// Converts a code from another node. An unknown code is treated as "may have been applied".
    pub(crate) fn from_wire(code: i32) -> Self {
        match peer::Unavailable::try_from(code) {
            Ok(peer::Unavailable::NotLeader) => Self::NoLeader,
            Ok(peer::Unavailable::NoQuorum) => Self::NoQuorum,
            Ok(peer::Unavailable::NoClock) => Self::NoClock,
            Ok(peer::Unavailable::Overloaded) => Self::Overloaded,
            Ok(peer::Unavailable::TooLarge) => Self::TooLarge { bytes: 0, max: 0 },
            Ok(peer::Unavailable::Deadline) => Self::Deadline,
            Ok(peer::Unavailable::Storage) => Self::storage("the leader cannot write to its disk"),
            Ok(peer::Unavailable::Moved | peer::Unavailable::Stopped | peer::Unavailable::Unspecified)
            | Err(_) => Self::LeaderChanged,
        }
    }
}

/// Returns the end of the message of [`Unavailable::TooLarge`]. It is empty if another node
/// rejected the command, because the peer protocol does not carry the sizes.
fn describe_size(bytes: usize, max: usize) -> String {
    if max == 0 {
        return String::new();
    }
    format!(": {bytes} bytes exceeds the limit of {max} bytes")
}

/// The reason why a running node serves no requests: its data does not match its cluster's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OutOfService {
    /// Another cluster's volume is mounted, or the configuration lists another cluster's nodes.
    #[error(
        "this data directory belongs to cluster {local}, but the responding peers belong to cluster {remote}; \
         check the mounted volume and the configured members"
    )]
    OtherCluster {
        /// The cluster ID in this node's data directory.
        local: String,
        /// The cluster ID that the peers report.
        remote: String,
    },
    /// The leader no longer lists this node's Raft ID as a member.
    #[error(
        "this node was removed from its cluster; add the node again with an empty data directory, or shut \
         it down"
    )]
    Removed,
    /// Applying the same log entries produced a different state than on a majority of the nodes.
    #[error(
        "this node's state diverged from the other nodes at log index {index}; keep this data directory for analysis \
         and rejoin with an empty one"
    )]
    Diverged {
        /// The log index at which the difference was detected.
        index: u64,
    },
    /// The responding nodes disagree, and no state is shared by a majority of them.
    #[error(
        "replicas have diverged at log index {index} and no majority agrees on the state; all nodes have stopped serving requests"
    )]
    NoMajority {
        /// The log index at which the difference was detected.
        index: u64,
    },
}

impl OutOfService {
    /// Returns the short name that readiness checks and metrics use for this reason.
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::OtherCluster { .. } => "other_cluster",
            Self::Removed => "removed",
            Self::Diverged { .. } | Self::NoMajority { .. } => "diverged",
        }
    }
}

/// The reason why a node failed to start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The store could not be read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The timings or limits in [`Options`](crate::Options) are inconsistent.
    #[error("invalid Raft options: {0}")]
    Options(String),
    /// The data directory belongs to another node.
    #[error("this data directory belongs to node {stored}, but the configuration is for node {configured}")]
    WrongNode {
        /// The name that the stored membership has for the directory's Raft ID.
        stored: String,
        /// The name in the configuration.
        configured: String,
    },
    /// openraft returned a fatal error.
    #[error("failed to start Raft: {0}")]
    Raft(String),
}

/// The reason why a bootstrap, a membership change or a leadership transfer failed.
#[derive(Debug, thiserror::Error)]
pub enum MemberError {
    /// A node that was listed for a new cluster already belongs to one.
    #[error("node {} already belongs to cluster {cluster} and cannot be part of a new one", .member.name)]
    AlreadyInCluster {
        /// The node.
        member: Member,
        /// The ID of the node's cluster.
        cluster: String,
    },
    /// A node that must take part did not respond.
    #[error("node {} at {} is unreachable: {reason}", .member.name, .member.peer)]
    Unreachable {
        /// The node.
        member: Member,
        /// The transport error, or a description of the information that is missing.
        reason: String,
    },
    /// The requested node is not a member. The value describes it, as in "node a" or "the node with
    /// Raft ID 7".
    #[error("{0} is not a member of this cluster")]
    Unknown(String),
    /// A precondition of the change is not met.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The cluster could not process the change.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// The local store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// An unmet precondition of a membership change or a leadership transfer.
#[derive(Debug, thiserror::Error)]
pub enum Rejection {
    /// The node at the given address has a different Raft ID than the request specifies.
    #[error("{member} has Raft ID {actual}, but the request specifies {expected}")]
    RaftIdMismatch {
        /// The node.
        member: Member,
        /// The Raft ID that the node reports.
        actual: u64,
        /// The Raft ID in the request.
        expected: u64,
    },
    /// A node does not support the state machine version that is active or is being activated.
    #[error(
        "state machine version {required} is required, but {member} only supports versions up to {supported}; \
         upgrade that node first"
    )]
    UnsupportedVersion {
        /// The node.
        member: Member,
        /// The newest version that the node supports.
        supported: u32,
        /// The version that the node must support.
        required: u32,
    },
    /// The joining node still has the log of a member that was removed.
    #[error(
        "cannot add {0}: its data directory belongs to a member that was removed from the cluster; start the node with an empty data directory"
    )]
    RemovedLog(Member),
    /// A node asked to replace the given member, which is still running.
    #[error("two nodes have the same name: {0} is still running with Raft ID {1}; stop one of the two nodes")]
    DuplicateName(Member, u64),
    /// The removal would leave the cluster without redundancy.
    #[error(
        "cannot remove the node: only one voter would be left, so a single disk failure would lose data; add another voter first, or \
         force the removal with --force"
    )]
    SingleVoter,
    /// The voters that result from the change could not commit an entry.
    #[error(
        "the change would leave no quorum: only {available} of {voters} voters would be available ({problems}); \
         repair or remove the unavailable nodes first. If you force a removal anyway, the cluster will be down \
         until enough of the unavailable voters recover"
    )]
    NoQuorum {
        /// The number of resulting voters that are reachable and have caught up.
        available: usize,
        /// The number of resulting voters.
        voters: usize,
        /// A description of each unavailable voter.
        problems: String,
    },
    /// The removal would leave the complete audit log on only a minority of the voters.
    #[error(
        "cannot remove the node: only {complete} of the {voters} remaining voters have the complete audit log; wait until `haltgate \
         status` shows that the other voters have copied the audit log, or force the removal with --force"
    )]
    IncompleteAuditLog {
        /// The number of remaining voters that have the complete audit log.
        complete: usize,
        /// The number of remaining voters.
        voters: usize,
    },
    /// The named target of a leadership transfer is a learner.
    #[error("cannot transfer leadership: node {0} is not a voter; promote it first")]
    NotVoter(String),
    /// No voter is eligible to take over leadership.
    #[error("cannot transfer leadership: no other voter is reachable, healthy and caught up")]
    NoSuccessor,
    /// Raft rejected the change with the given message.
    #[error("{0}")]
    Raft(String),
    /// The state machine refused the command that records the change.
    #[error("{0}")]
    StateMachine(Refusal),
    /// The state machine returned a reply that does not belong to the command.
    #[error("unexpected reply from the state machine: {0:?}")]
    UnexpectedReply(Box<Reply>),
}

#[cfg(test)]
mod tests {
    use super::{OutOfService, Unavailable};

    /// A command that may have been applied must never be reported as not applied.
    #[test]
    fn wire_round_trip_preserves_uncertain_outcomes() {
        let round_trip = |error: Unavailable| Unavailable::from_wire(error.to_wire().into());
        let rows = [
            (Unavailable::NoLeader, "no_leader"),
            (Unavailable::NoQuorum, "no_quorum"),
            (Unavailable::NoClock, "no_clock"),
            (Unavailable::Overloaded, "overloaded"),
            (Unavailable::TooLarge { bytes: 2, max: 1 }, "too_large"),
            (Unavailable::Deadline, "deadline"),
            (Unavailable::Storage("full".to_owned()), "storage"),
        ];
        for (unavailable, label) in rows {
            assert_eq!(round_trip(unavailable).as_str(), label);
        }
        let uncertain = [
            Unavailable::LeaderChanged,
            Unavailable::Stopped(String::new()),
            Unavailable::OutOfService(OutOfService::Removed),
        ];
        for error in uncertain {
            assert_eq!(round_trip(error), Unavailable::LeaderChanged);
        }
        assert_eq!(
            Unavailable::from_wire(99),
            Unavailable::LeaderChanged,
            "an unknown code means that the command may have been applied"
        );
    }
}
