//! The interface to an ordered key-value database, and its durability guarantees.
//!
//! A node has three databases: the log, the state and the history. They are stored in RocksDB, or
//! in memory during tests.

pub(crate) mod disk_space;
#[cfg(feature = "testing")]
pub(crate) mod memory;
pub(crate) mod rocks;
pub(crate) mod write_buffer;

use std::fmt;

use crate::error::DiskError;

/// A separate namespace for keys. In RocksDB, each keyspace is a column family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Keyspace {
    /// The vote and the last purged log ID.
    LogMeta,
    /// Log entries by index.
    LogEntries,
    /// The applied log ID and the membership.
    StateMeta,
    /// The state machine's rows.
    Rows,
    /// Audit entries by sequence number.
    Audit,
}

impl Keyspace {
    /// The keyspace that sorts before all others.
    pub const FIRST: Self = Self::LogMeta;
    /// The keyspaces of the log database.
    pub const LOG: &[Self] = &[Self::LogMeta, Self::LogEntries];
    /// The keyspaces of the state database and of the history.
    pub const STATE: &[Self] = &[Self::StateMeta, Self::Rows, Self::Audit];
}

/// One operation in an atomic write batch.
#[derive(Debug, Clone)]
pub enum Op {
    Put(Keyspace, Vec<u8>, Vec<u8>),
    Delete(Keyspace, Vec<u8>),
    /// Deletes the keys from the first bound (inclusive) to the second bound (exclusive).
    DeleteRange(Keyspace, Vec<u8>, Vec<u8>),
}

impl Op {
    /// Returns an operation that stores `value` under a copy of `key`.
    pub(crate) fn put(keyspace: Keyspace, key: &[u8], value: Vec<u8>) -> Self {
        Self::Put(keyspace, key.to_vec(), value)
    }
}

/// Returns the total size of the operations' keys and values, in bytes.
pub(crate) fn size(ops: &[Op]) -> usize {
    ops.iter()
        .map(|op| match op {
            Op::Put(_, key, value) => key.len().saturating_add(value.len()),
            Op::Delete(_, key) => key.len(),
            Op::DeleteRange(_, from, until) => from.len().saturating_add(until.len()),
        })
        .fold(0, usize::saturating_add)
}

/// The guarantee that holds when a write returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// This write and all earlier writes survive power loss.
    Synced,
    /// The write is visible to readers. A crash may lose it, together with all later writes.
    Unsynced,
}

/// A database's pending background work.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Backlog {
    /// The estimated number of bytes that compaction still has to rewrite.
    pub compaction_bytes: u64,
    /// Whether writes are delayed or stopped until compaction catches up.
    pub stalled: bool,
}

/// A key and its value.
pub type Record = (Vec<u8>, Vec<u8>);

/// A borrowed key and its new value, which is `None` for a deletion.
pub type RecordRef<'r> = (Keyspace, &'r [u8], Option<&'r [u8]>);

/// A callback that receives a key and its value, and returns `true` to continue the scan.
pub type Visitor<'v> = &'v mut dyn FnMut(&[u8], &[u8]) -> bool;

/// Read access to a database, or to a point-in-time view of it.
pub trait Read {
    /// Returns the value of a key.
    fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Vec<u8>>, DiskError>;
    /// Visits the keys in `from..until` in order. If `until` is `None`, there is no upper bound.
    fn visit(
        &self,
        keyspace: Keyspace,
        from: &[u8],
        until: Option<&[u8]>,
        visit: Visitor<'_>,
    ) -> Result<(), DiskError>;
}

/// Decodes up to `limit` records whose keys are in `from..until`, and stops at the first error.
pub(crate) fn read_range<T, E: From<DiskError>>(
    db: &dyn Read,
    keyspace: Keyspace,
    from: &[u8],
    until: Option<&[u8]>,
    limit: usize,
    decode: impl Fn(&[u8], &[u8]) -> Result<T, E>,
) -> Result<Vec<T>, E> {
    let (mut records, mut failure) = (Vec::new(), None);
    if limit > 0 {
        db.visit(keyspace, from, until, &mut |key, value| {
            match decode(key, value) {
                Ok(record) => records.push(record),
                Err(error) => failure = Some(error),
            }
            failure.is_none() && records.len() < limit
        })?;
    }
    failure.map_or(Ok(records), Err)
}

/// An ordered key-value database. Batches are atomic, and a crash preserves a prefix of them.
pub trait KvStore: Read + fmt::Debug + Send + Sync {
    /// Writes a batch atomically.
    fn write(&self, batch: &[Op], durability: Durability) -> Result<(), DiskError>;
    /// Writes borrowed records atomically and without syncing.
    fn write_records(&self, records: &[RecordRef<'_>]) -> Result<(), DiskError> {
        let ops = records.iter().map(|(keyspace, key, value)| match value {
            Some(value) => Op::put(*keyspace, key, value.to_vec()),
            None => Op::Delete(*keyspace, key.to_vec()),
        });
        self.write(&Vec::from_iter(ops), Durability::Unsynced)
    }
    /// Returns the greatest key and its value.
    fn last(&self, keyspace: Keyspace) -> Result<Option<Record>, DiskError>;
    /// Makes all earlier writes durable.
    fn flush(&self) -> Result<(), DiskError>;
    /// Returns the estimated uncompressed size of all records, in bytes.
    fn size(&self) -> u64;
    /// Returns the pending background work.
    fn backlog(&self) -> Backlog {
        Backlog::default()
    }
    /// Reclaims the disk space of deleted records below `until`. This can take a long time.
    fn compact(&self, keyspace: Keyspace, until: &[u8]) -> Result<(), DiskError>;
    /// Returns a point-in-time view that later writes do not affect.
    fn view(&self) -> Box<dyn Read + '_>;
    /// Returns a view for a single large scan, which does not evict blocks from the cache.
    fn scan_view(&self) -> Box<dyn Read + '_> {
        self.view()
    }
    /// Marks the database as replaced, so that its files are deleted when it is dropped.
    fn retire(&self);
}
