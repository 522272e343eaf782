//! The concrete types that Haltgate uses with openraft: log entries, responses and members.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use haltgate_state_machine::{Batch, Reply};
use minicbor::{Decode, Encode};
use openraft::alias;
use openraft_rt::deterministic_rng::DeterministicRng;
use openraft_rt_tokio::TokioRuntime;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

openraft::declare_raft_types!(
    /// Haltgate's type configuration for openraft.
    pub Raft:
        D = Payload,
        R = ApplyResponse,
        NodeId = u64,
        Node = Member,
        // Election timeouts come from a seeded RNG, so that simulations are reproducible.
        AsyncRuntime = DeterministicRng<TokioRuntime>,
);

/// A Raft log entry.
pub type Entry = alias::EntryOf<Raft>;
/// The term, leader and index of a log entry.
pub type LogId = alias::LogIdOf<Raft>;
/// The vote that a node has granted.
pub type Vote = alias::VoteOf<Raft>;
/// The voters and learners of a cluster.
pub type Membership = openraft::Membership<u64, Member>;
/// A membership and the ID of the log entry that established it.
pub type StoredMembership = alias::StoredMembershipOf<Raft>;
/// The last log ID and the membership of a snapshot.
pub type SnapshotMeta = alias::SnapshotMetaOf<Raft>;

/// A batch of commands, which stays encoded until it is applied.
///
/// The bytes are a CBOR sequence. The first item is a `Batch`, and each further item is a command that
/// is appended to it during decoding. The leader can therefore assemble a payload from commands that
/// are already encoded.
#[derive(Clone, PartialEq, Eq)]
pub struct Payload(Arc<[u8]>);

impl Payload {
    /// Encodes a batch.
    pub fn encode(batch: &Batch) -> Self {
        Self::with_commands(batch, &[])
    }

    /// Encodes a batch and appends further commands, each of which must be one encoded command.
    pub fn with_commands(batch: &Batch, commands: &[&[u8]]) -> Self {
        let mut bytes = haltgate_state_machine::row::bytes(batch);
        bytes.reserve_exact(commands.iter().map(|command| command.len()).sum());
        commands
            .iter()
            .for_each(|command| bytes.extend_from_slice(command));
        Self(bytes.into())
    }

    /// Wraps an encoded batch without validating it.
    pub fn from_bytes(bytes: impl Into<Arc<[u8]>>) -> Self {
        Self(bytes.into())
    }

    /// Returns the encoded batch.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "batch of {} bytes", self.0.len())
    }
}

/// The result of applying a log entry.
///
/// openraft requires the serde traits, but a response never leaves the node that computed it, so
/// its fields are not serialized.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApplyResponse {
    /// One reply for each command. Blank and membership entries have none.
    #[serde(skip)]
    pub replies: Vec<Reply>,
    /// The time that this node spent applying the entry and the others in its group, for tracing.
    #[serde(skip)]
    pub applied_in: Duration,
}

/// A node's name and addresses, as recorded in the Raft membership.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct Member {
    /// The node's name.
    #[n(0)]
    pub name: String,
    /// The address that other nodes connect to.
    #[n(1)]
    pub peer: String,
    /// The address that clients connect to.
    #[n(2)]
    pub client: String,
    /// The address of the health and metrics endpoints.
    #[n(3)]
    pub http: String,
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.name, self.peer)
    }
}

impl Serialize for Payload {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Payload {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // Peer messages are decoded from a complete buffer, so the bytes can be borrowed from it.
        <&[u8]>::deserialize(deserializer).map(Self::from_bytes)
    }
}
