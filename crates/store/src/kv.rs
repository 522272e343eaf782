//! A small ordered key-value engine, and what a write to it promises.

pub(crate) mod memory;
pub(crate) mod rocks;

use std::fmt;
use std::io;

/// Where a key lives; the log's spaces and the state's are on disks of their own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Keyspace {
    /// Vote, committed and purged log ids.
    LogMeta,
    /// Log entries by index.
    LogEntries,
    /// Applied log id and membership.
    StateMeta,
    /// The machine's rows.
    Rows,
    /// Audit entries by sequence.
    Audit,
}

impl Keyspace {
    pub const LOG: &[Self] = &[Self::LogMeta, Self::LogEntries];
    pub const STATE: &[Self] = &[Self::StateMeta, Self::Rows, Self::Audit];
}

/// One change; a batch of them is written as one.
#[derive(Debug, Clone)]
pub enum Op {
    Put(Keyspace, Vec<u8>, Vec<u8>),
    Delete(Keyspace, Vec<u8>),
    /// Deletes `from <= key < until`.
    DeleteRange(Keyspace, Vec<u8>, Vec<u8>),
}

/// The bytes of their keys and values.
pub(crate) fn size(ops: &[Op]) -> usize {
    ops.iter()
        .map(|op| match op {
            Op::Put(_, key, value) => key.len().saturating_add(value.len()),
            Op::Delete(_, key) => key.len(),
            Op::DeleteRange(_, from, until) => from.len().saturating_add(until.len()),
        })
        .fold(0, usize::saturating_add)
}

/// What holds when a write returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// It, and all before it, survives power loss.
    Synced,
    /// It can be read; a crash may take it back, with all after it.
    Unsynced,
}

/// How far an engine is behind with its own work.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Backlog {
    /// About how many bytes it has to rewrite.
    pub compaction_bytes: u64,
    /// It slows writes down, or holds them, until it has caught up.
    pub stalls: bool,
}

/// A key and its value.
pub type Record = (Vec<u8>, Vec<u8>);

/// Called with a key and its value; says whether to go on.
pub type Visitor<'v> = &'v mut dyn FnMut(&[u8], &[u8]) -> bool;

/// Reads, from a disk as it is or from a view of it.
pub trait Read {
    fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Vec<u8>>, DiskError>;
    /// Visits `from <= key < until` in order; no `until` means to the end.
    fn visit(
        &self,
        space: Keyspace,
        from: &[u8],
        until: Option<&[u8]>,
        visit: Visitor<'_>,
    ) -> Result<(), DiskError>;
    /// Gives the greatest key and its value.
    fn last(&self, space: Keyspace) -> Result<Option<Record>, DiskError>;
}

/// An ordered key-value engine. Batches are atomic, and a crash keeps a prefix of them in order.
pub trait KvStore: Read + fmt::Debug + Send + Sync {
    fn write(&self, batch: &[Op], durability: Durability) -> Result<(), DiskError>;
    /// Makes all that was written survive power loss.
    fn flush(&self) -> Result<(), DiskError>;
    /// About how many bytes its records are.
    fn size(&self) -> u64;
    fn backlog(&self) -> Backlog {
        Backlog::default()
    }
    /// Gives back the room of what was deleted below this key, which may take a while.
    fn compact(&self, space: Keyspace, until: &[u8]) -> Result<(), DiskError>;
    /// A view that later writes do not change.
    fn view(&self) -> Box<dyn Read + '_>;
    /// The same for who reads much, once: it pushes nothing out of a cache.
    fn view_once(&self) -> Box<dyn Read + '_> {
        self.view()
    }
    /// Says that this disk was replaced: what it holds goes when its last user does.
    fn retire(&self);
}

/// The engine failed. Nothing written since the last sync can be trusted: the process must stop.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("disk: {0}")]
pub struct DiskError(pub String);

impl From<DiskError> for io::Error {
    fn from(error: DiskError) -> Self {
        io::Error::other(error)
    }
}
