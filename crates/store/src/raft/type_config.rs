//! The concrete types that Haltgate uses with openraft: log entries, responses and members.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use machine::{Batch, Reply};
use minicbor::{Decode, Encode};
use openraft::alias;
use openraft_rt::deterministic_rng::DeterministicRng;
use openraft_rt_tokio::TokioRuntime;
use serde::de::{Error as _, SeqAccess, Visitor};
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

/// A batch of commands. The proposer encodes it once, and it stays encoded until it is applied.
#[derive(Clone, PartialEq, Eq)]
pub struct Payload(Arc<[u8]>);

impl Payload {
    /// Encodes a batch.
    pub fn encode(batch: &Batch) -> Self {
        Self(machine::row::bytes(batch).into())
    }

    /// Wraps an encoded batch without validating it.
    pub fn from_bytes(bytes: impl Into<Arc<[u8]>>) -> Self {
        Self(bytes.into())
    }

    /// Returns the encoded batch.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Decodes the batch.
    ///
    /// # Errors
    /// Fails if the payload is not exactly one encoded batch.
    pub fn decode(&self) -> Result<Batch, minicbor::decode::Error> {
        let mut decoder = minicbor::Decoder::new(&self.0);
        let batch = decoder.decode()?;
        if decoder.position() == self.0.len() {
            Ok(batch)
        } else {
            Err(minicbor::decode::Error::message(
                "unexpected bytes after the end of the batch",
            ))
        }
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
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct ApplyResponse {
    /// One reply for each command. Blank and membership entries have none.
    #[n(0)]
    pub replies: Vec<Reply>,
    /// The time that this node spent on the entry's apply group before responding, for tracing.
    #[cbor(skip)]
    pub applied_in: Duration,
}

impl fmt::Display for ApplyResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} replies", self.replies.len())
    }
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
        deserializer.deserialize_byte_buf(Bytes).map(Self::from_bytes)
    }
}

impl Serialize for ApplyResponse {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&machine::row::bytes(self))
    }
}

impl<'de> Deserialize<'de> for ApplyResponse {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = deserializer.deserialize_byte_buf(Bytes)?;
        minicbor::decode(&bytes).map_err(D::Error::custom)
    }
}

/// A serde visitor that accepts either a byte string or a sequence of numbers.
struct Bytes;

impl<'de> Visitor<'de> for Bytes {
    type Value = Vec<u8>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("bytes")
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Vec<u8>, E> {
        Ok(bytes.to_vec())
    }

    fn visit_byte_buf<E>(self, bytes: Vec<u8>) -> Result<Vec<u8>, E> {
        Ok(bytes)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut numbers: A) -> Result<Vec<u8>, A::Error> {
        let mut bytes = Vec::new();
        while let Some(byte) = numbers.next_element()? {
            bytes.push(byte);
        }
        Ok(bytes)
    }
}
