//! The audit chain as one, wherever its parts rest: the newest entries with the state, all others in the archive.

use audit::{Entry, Seal};
use machine::row::{Fault, Key, Row, Rows as _};

use crate::error::StoreError;
use crate::keys;
use crate::kv::{Keyspace, Read};
use crate::raft::codec;
use crate::state::rows::DiskRows;

/// Where the parts are read. What is archived meanwhile is still in a view of the state that was there before.
pub(crate) struct ChainView<'v> {
    pub recent: &'v dyn Read,
    pub archive: &'v dyn Read,
}

impl ChainView<'_> {
    pub fn entry(&self, sequence: u64) -> Result<Option<Entry>, StoreError> {
        let key = keys::number(sequence);
        let found = match self.recent.get(Keyspace::Audit, &key)? {
            None => self.archive.get(Keyspace::Audit, &key)?,
            found => found,
        };
        match found {
            Some(bytes) => decode(sequence, &bytes).map(Some),
            None if sequence > 0 && first(self.recent)?.is_some_and(|first| sequence < first) => {
                Err(StoreError::Elsewhere(sequence))
            }
            None => Ok(None),
        }
    }

    /// Entries in order, at most so many; fewer where what follows is not here.
    pub fn entries(&self, from: u64, max: usize) -> Result<Vec<Entry>, StoreError> {
        let from = from.max(1);
        let mut recent = entries(self.recent, from, None, max)?;
        let begins = recent.first().map(|entry| entry.sequence);
        let Some(begins) = begins.filter(|begins| *begins > from) else {
            return Ok(recent);
        };
        let mut found = entries(self.archive, from, Some(begins), max)?;
        let follow = found.iter().zip(from..);
        let follow = follow.take_while(|(entry, expected)| entry.sequence == *expected);
        found.truncate(follow.count());
        match found.last() {
            None => return Err(StoreError::Elsewhere(from)),
            Some(last) if last.sequence.saturating_add(1) == begins => {
                recent.truncate(max.saturating_sub(found.len()));
                found.append(&mut recent);
            }
            Some(_) => {}
        }
        Ok(found)
    }

    /// Seals in order, at most so many, from the one that covers this sequence on.
    pub fn seals_from(&self, sequence: u64, max: usize) -> Result<Vec<Seal>, StoreError> {
        let sequence = sequence.max(1);
        let mut recent = seals(self.recent, sequence, u64::MAX, max)?;
        let begins = recent.first().map(|seal| seal.from);
        if begins.is_some_and(|begins| begins <= sequence) {
            return Ok(recent);
        }
        let mut found = seals(self.archive, sequence, begins.unwrap_or(u64::MAX), max)?;
        let mut next = sequence;
        let follow = found.iter().take_while(|seal| {
            let follows = seal.from <= next;
            next = seal.to.saturating_add(1);
            follows
        });
        let (here, follow) = (found.len(), follow.count());
        found.truncate(follow);
        match found.last() {
            // Nothing covers it yet, and nothing that comes after.
            None if recent.is_empty() && here == 0 => {}
            None => return Err(StoreError::Elsewhere(sequence)),
            Some(last) if Some(last.to.saturating_add(1)) == begins => {
                recent.truncate(max.saturating_sub(found.len()));
                found.append(&mut recent);
            }
            Some(_) => {}
        }
        Ok(found)
    }
}

/// The sequence of the first entry on a disk.
pub(crate) fn first(disk: &dyn Read) -> Result<Option<u64>, StoreError> {
    let mut first = None;
    disk.visit(Keyspace::Audit, &[], None, &mut |key, _| {
        first = Some(keys::read_number(key));
        false
    })?;
    first
        .transpose()
        .map_err(|error| StoreError::Damaged(error.to_string()))
}

fn entries(disk: &dyn Read, from: u64, until: Option<u64>, max: usize) -> Result<Vec<Entry>, StoreError> {
    let mut entries = Vec::new();
    let mut broken = None;
    if max == 0 {
        return Ok(entries);
    }
    let until = until.map(keys::number);
    let until = until.as_ref().map(<[u8; 8]>::as_slice);
    disk.visit(Keyspace::Audit, &keys::number(from), until, &mut |key, bytes| {
        let entry = keys::read_number(key)
            .map_err(|error| StoreError::Damaged(error.to_string()))
            .and_then(|sequence| decode(sequence, bytes));
        match entry {
            Ok(entry) => entries.push(entry),
            Err(error) => broken = Some(error),
        }
        broken.is_none() && entries.len() < max
    })?;
    broken.map_or(Ok(entries), Err)
}

/// Those whose last entry is at or after one sequence, and before another.
fn seals(disk: &dyn Read, from: u64, until: u64, max: usize) -> Result<Vec<Seal>, StoreError> {
    let damaged = |fault: Fault| StoreError::Damaged(fault.to_string());
    // A seal's key is the last sequence it covers.
    let rows = DiskRows(disk).scan(&Key::Seal(from), &Key::Seal(until), max);
    let seals = rows.map_err(damaged)?.into_iter().map(|(key, row)| match row {
        Row::Seal(seal) => Ok(seal),
        _ => Err(damaged(Fault::WrongRow(key))),
    });
    seals.collect()
}

fn decode(sequence: u64, bytes: &[u8]) -> Result<Entry, StoreError> {
    codec::exact(bytes).map_err(|what| StoreError::Damaged(format!("audit entry {sequence}: {what}")))
}
