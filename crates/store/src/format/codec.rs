//! The CBOR encoding of openraft's types in the databases and in snapshots, and the database
//! operations that store them.
//!
//! Field and variant numbers are part of the storage format and must never be reused.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use minicbor::{Decode, Encode};
use openraft::EntryPayload;
use openraft::errors::NodeNotFound;
use openraft::impls::leader_id_adv::LeaderId;

use crate::db_keys;
use crate::error::StoreError;
use crate::format::type_config::{Entry, LogId, Member, Membership, Payload, StoredMembership, Vote};
use crate::kv::write_buffer::Batch;
use crate::kv::{Keyspace, Op, Read};

/// The reason why a stored record cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// The bytes are not the CBOR encoding of the expected type.
    #[error(transparent)]
    Cbor(#[from] minicbor::decode::Error),
    /// The record is followed by more bytes.
    #[error("unexpected bytes after the end of the record")]
    TrailingBytes,
    /// The record contains an invalid membership.
    #[error(transparent)]
    Membership(#[from] NodeNotFound<u64>),
}

/// Encodes a log entry without an intermediate copy of its payload.
pub(crate) fn encode_entry(entry: &Entry) -> Vec<u8> {
    let payload = match &entry.payload {
        EntryPayload::Blank => PayloadRecord::Blank,
        EntryPayload::Normal(payload) => PayloadRecord::Batch(payload.bytes()),
        EntryPayload::Membership(membership) => PayloadRecord::Membership(MembershipRecord::new(membership)),
    };
    haltgate_state_machine::row::bytes(&EntryRecord {
        log_id: LogIdRecord::new(&entry.log_id),
        payload,
    })
}

/// Decodes a stored log entry.
///
/// # Errors
/// Fails if `bytes` is not exactly one valid entry.
pub fn decode_entry(bytes: &[u8]) -> Result<Entry, DecodeError> {
    let record: EntryRecord<'_> = decode_exact(bytes)?;
    let payload = match record.payload {
        PayloadRecord::Blank => EntryPayload::Blank,
        PayloadRecord::Batch(bytes) => EntryPayload::Normal(Payload::from_bytes(bytes)),
        PayloadRecord::Membership(membership) => EntryPayload::Membership(membership.value()?),
    };
    Ok(Entry {
        log_id: record.log_id.value(),
        payload,
    })
}

/// The most commands for which memory is reserved before they are decoded.
const RESERVED_COMMANDS_MAX: usize = 256;

impl Payload {
    /// Decodes the batch.
    ///
    /// # Errors
    /// Fails unless the payload consists of one batch and any number of commands.
    pub fn decode(&self) -> Result<haltgate_state_machine::Batch, DecodeError> {
        let mut decoder = minicbor::Decoder::new(self.bytes());
        let mut batch: haltgate_state_machine::Batch = decoder.decode()?;
        batch
            .commands
            .reserve(batch.authenticated_by_node.len().min(RESERVED_COMMANDS_MAX));
        while decoder.position() < self.bytes().len() {
            batch.commands.push(decoder.decode()?);
        }
        Ok(batch)
    }
}

/// Reads and decodes one record, or returns `None` if it does not exist. `name` identifies the
/// record in the error message.
pub(crate) fn read<T, E: Display>(
    db: &dyn Read,
    keyspace: Keyspace,
    key: &[u8],
    name: &str,
    decode: impl FnOnce(&[u8]) -> Result<T, E>,
) -> Result<Option<T>, StoreError> {
    let decoded = db.get(keyspace, key)?.map(|bytes| decode(&bytes)).transpose();
    decoded.map_err(|error| StoreError::Corrupt(format!("cannot decode the {name}: {error}")))
}

/// Reads the ID of the last purged entry from the log database.
pub(crate) fn read_purged(db: &dyn Read) -> Result<Option<LogId>, StoreError> {
    read(
        db,
        Keyspace::LogMeta,
        db_keys::PURGED,
        "purged log ID",
        decode_log_id,
    )
}

pub(crate) fn put_vote(vote: &Vote) -> Op {
    Op::put(Keyspace::LogMeta, db_keys::VOTE, encode_vote(vote))
}

pub(crate) fn put_purged(log_id: &LogId) -> Op {
    Op::put(Keyspace::LogMeta, db_keys::PURGED, encode_log_id(log_id))
}

/// Adds the applied log ID and the membership to a batch, unless they are `None`.
pub(crate) fn add_meta(batch: &mut Batch, applied: Option<&LogId>, membership: Option<&StoredMembership>) {
    let records = [
        (db_keys::APPLIED, applied.map(encode_log_id)),
        (db_keys::MEMBERSHIP, membership.map(encode_membership)),
    ];
    for (key, value) in &records {
        if let Some(value) = value {
            batch.add((Keyspace::StateMeta, key, Some(value)));
        }
    }
}

pub(crate) fn add_audit_entries(batch: &mut Batch, entries: &[haltgate_audit::Entry]) {
    let mut encoded = Vec::new();
    for entry in entries {
        encoded.clear();
        haltgate_state_machine::row::append(entry, &mut encoded);
        batch.add((Keyspace::Audit, &db_keys::number(entry.sequence), Some(&encoded)));
    }
}

/// Returns the ID of the log entry at `index` that the leader `node_id` created in `term`.
pub(crate) fn log_id(term: u64, node_id: u64, index: u64) -> LogId {
    let leader_id = LeaderId { term, node_id };
    LogId { leader_id, index }
}

fn encode_vote(vote: &Vote) -> Vec<u8> {
    haltgate_state_machine::row::bytes(&VoteRecord {
        term: vote.leader_id.term,
        node: vote.leader_id.node_id,
        committed: vote.committed,
    })
}

pub(crate) fn decode_vote(bytes: &[u8]) -> Result<Vote, DecodeError> {
    let record: VoteRecord = decode_exact(bytes)?;
    Ok(match record.committed {
        true => Vote::new_committed(record.term, record.node),
        false => Vote::new(record.term, record.node),
    })
}

pub(crate) fn encode_log_id(log_id: &LogId) -> Vec<u8> {
    haltgate_state_machine::row::bytes(&LogIdRecord::new(log_id))
}

pub(crate) fn decode_log_id(bytes: &[u8]) -> Result<LogId, DecodeError> {
    Ok(decode_exact::<LogIdRecord>(bytes)?.value())
}

fn encode_membership(membership: &StoredMembership) -> Vec<u8> {
    haltgate_state_machine::row::bytes(&StoredMembershipRecord::new(membership))
}

pub(crate) fn decode_membership(bytes: &[u8]) -> Result<StoredMembership, DecodeError> {
    decode_exact::<StoredMembershipRecord>(bytes)?.value()
}

/// Decodes a value that must occupy all of `bytes`.
pub(crate) fn decode_exact<'b, T: Decode<'b, ()>>(bytes: &'b [u8]) -> Result<T, DecodeError> {
    let mut decoder = minicbor::Decoder::new(bytes);
    let value = decoder.decode()?;
    if decoder.position() == bytes.len() {
        Ok(value)
    } else {
        Err(DecodeError::TrailingBytes)
    }
}

#[derive(Encode, Decode)]
struct EntryRecord<'b> {
    #[n(0)]
    log_id: LogIdRecord,
    #[b(1)]
    payload: PayloadRecord<'b>,
}

#[derive(Encode, Decode)]
enum PayloadRecord<'b> {
    #[n(0)]
    Blank,
    #[n(1)]
    Batch(#[cbor(b(0), with = "minicbor::bytes")] &'b [u8]),
    #[n(2)]
    Membership(#[n(0)] MembershipRecord),
}

#[derive(Encode, Decode)]
struct VoteRecord {
    #[n(0)]
    term: u64,
    #[n(1)]
    node: u64,
    #[n(2)]
    committed: bool,
}

#[derive(Encode, Decode)]
pub(crate) struct LogIdRecord {
    #[n(0)]
    term: u64,
    #[n(1)]
    node: u64,
    #[n(2)]
    index: u64,
}

impl LogIdRecord {
    pub fn new(log_id: &LogId) -> Self {
        Self {
            term: log_id.leader_id.term,
            node: log_id.leader_id.node_id,
            index: log_id.index,
        }
    }

    pub fn value(&self) -> LogId {
        log_id(self.term, self.node, self.index)
    }
}

#[derive(Encode, Decode)]
pub(crate) struct StoredMembershipRecord {
    #[n(0)]
    log_id: Option<LogIdRecord>,
    #[n(1)]
    membership: MembershipRecord,
}

impl StoredMembershipRecord {
    pub fn new(stored: &StoredMembership) -> Self {
        Self {
            log_id: stored.log_id().as_ref().map(LogIdRecord::new),
            membership: MembershipRecord::new(stored.membership()),
        }
    }

    pub fn value(self) -> Result<StoredMembership, DecodeError> {
        let log_id = self.log_id.as_ref().map(LogIdRecord::value);
        Ok(StoredMembership::new(log_id, self.membership.value()?))
    }
}

#[derive(Encode, Decode)]
struct MembershipRecord {
    /// The voters. There are two sets during a membership change (joint consensus).
    #[n(0)]
    configs: Vec<BTreeSet<u64>>,
    /// All members, including learners.
    #[n(1)]
    nodes: BTreeMap<u64, Member>,
}

impl MembershipRecord {
    fn new(membership: &Membership) -> Self {
        Self {
            configs: membership.get_joint_config().clone(),
            nodes: membership
                .nodes()
                .map(|(id, member)| (*id, member.clone()))
                .collect(),
        }
    }

    fn value(self) -> Result<Membership, DecodeError> {
        Ok(Membership::new(self.configs, self.nodes)?)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use openraft::EntryPayload;

    use super::{
        LogIdRecord, decode_entry, decode_membership, decode_vote, encode_entry, encode_membership,
        encode_vote,
    };
    use crate::format::type_config::{Entry, Member, Membership, Payload, StoredMembership, Vote};

    fn membership() -> Membership {
        let member = Member {
            name: "a".into(),
            peer: "a:1".into(),
            client: "a:2".into(),
            http: "a:3".into(),
        };
        Membership::new(
            vec![BTreeSet::from([1]), BTreeSet::from([1, 2])],
            BTreeMap::from([(1, member.clone()), (2, member.clone()), (3, member)]),
        )
        .unwrap()
    }

    #[test]
    fn entries_votes_and_memberships_round_trip() {
        let log_id = LogIdRecord {
            term: 3,
            node: u64::MAX,
            index: 7,
        }
        .value();
        let payloads = [
            EntryPayload::Blank,
            EntryPayload::Normal(Payload::from_bytes(vec![0, 1, 255])),
            EntryPayload::Membership(membership()),
        ];
        for payload in payloads {
            let entry = Entry { log_id, payload };
            let bytes = encode_entry(&entry);
            assert_eq!(decode_entry(&bytes).unwrap(), entry);
            assert!(decode_entry(&bytes[..bytes.len() - 1]).is_err());
            assert!(decode_entry(&[&bytes[..], &[0]].concat()).is_err());
        }
        for vote in [Vote::new(3, 4), Vote::new_committed(5, 6)] {
            assert_eq!(decode_vote(&encode_vote(&vote)).unwrap(), vote);
        }
        for stored in [
            StoredMembership::default(),
            StoredMembership::new(Some(log_id), membership()),
        ] {
            assert_eq!(decode_membership(&encode_membership(&stored)).unwrap(), stored);
        }
    }

    /// These bytes are stored on disk, so changing them requires a new storage format version.
    #[test]
    fn encoding_is_stable() {
        let log_id = LogIdRecord {
            term: 3,
            node: 4,
            index: 5,
        }
        .value();
        let entry = Entry {
            log_id,
            payload: EntryPayload::Normal(Payload::from_bytes(vec![9])),
        };
        assert_eq!(
            encode_entry(&entry),
            [0x82, 0x83, 3, 4, 5, 0x82, 1, 0x81, 0x41, 9]
        );
        assert_eq!(encode_vote(&Vote::new(3, 4)), [0x83, 3, 4, 0xf4]);
    }
}
