//! Reads the audit log across the state, which has the recent entries, and the archive.
//!
//! Entries are numbered from 1. A seal contains the signatures for a range of entries. A node that
//! has installed a snapshot may lack some old entries until it has fetched (backfilled) them from a
//! peer. A read that starts in such a gap fails with `NotBackfilled`, and a read that runs into one
//! returns the part before it.

use audit::{Entry, Seal};
use machine::row::{Fault, Key, Row, Rows as _};

use crate::db_keys;
use crate::error::StoreError;
use crate::kv::{Keyspace, Read, read_range};
use crate::raft::codec;
use crate::state::rows::DbRows;

/// The two parts of the audit log. `recent` must be a point-in-time view of the state, so that
/// entries that are archived during a read remain visible.
pub(crate) struct ChainView<'v> {
    pub recent: &'v dyn Read,
    pub archive: &'v dyn Read,
}

impl ChainView<'_> {
    /// Returns an entry, or `None` if it does not exist yet.
    pub fn entry(&self, sequence: u64) -> Result<Option<Entry>, StoreError> {
        let key = db_keys::number(sequence);
        let found = match self.recent.get(Keyspace::Audit, &key)? {
            None => self.archive.get(Keyspace::Audit, &key)?,
            found => found,
        };
        match found {
            Some(bytes) => decode(sequence, &bytes).map(Some),
            // The entry is older than those in the state, so it exists, but not on this node.
            None if sequence > 0 && first_sequence(self.recent)?.is_some_and(|first| sequence < first) => {
                Err(StoreError::NotBackfilled(sequence))
            }
            None => Ok(None),
        }
    }

    /// Returns up to `max` consecutive entries, starting at `from` and stopping at the first gap.
    pub fn entries(&self, from: u64, max: usize) -> Result<Vec<Entry>, StoreError> {
        let from = from.max(1);
        let mut recent = entries(self.recent, from, None, max)?;
        let recent_start = recent.first().map(|entry| entry.sequence);
        // The archive is needed only if the state starts after `from`.
        let Some(recent_start) = recent_start.filter(|recent_start| *recent_start > from) else {
            return Ok(recent);
        };
        let mut archived = entries(self.archive, from, Some(recent_start), max)?;
        let consecutive = archived.iter().zip(from..);
        let consecutive = consecutive.take_while(|(entry, expected)| entry.sequence == *expected);
        archived.truncate(consecutive.count());
        match archived.last() {
            None => return Err(StoreError::NotBackfilled(from)),
            // The archived entries reach the ones in the state, so the two parts can be joined.
            Some(last) if last.sequence.saturating_add(1) == recent_start => {
                recent.truncate(max.saturating_sub(archived.len()));
                archived.append(&mut recent);
            }
            // A gap or the limit `max` ended the read within the archive.
            Some(_) => {}
        }
        Ok(archived)
    }

    /// Returns up to `max` consecutive seals, starting with the one that covers `sequence`.
    pub fn seals_from(&self, sequence: u64, max: usize) -> Result<Vec<Seal>, StoreError> {
        let sequence = sequence.max(1);
        let mut recent = seals(self.recent, sequence, u64::MAX, max)?;
        let recent_start = recent.first().map(|seal| seal.from);
        if recent_start.is_some_and(|recent_start| recent_start <= sequence) {
            return Ok(recent);
        }
        let mut archived = seals(self.archive, sequence, recent_start.unwrap_or(u64::MAX), max)?;
        // Keep only the archived seals that follow each other without a gap.
        let mut next = sequence;
        let consecutive = archived.iter().take_while(|seal| {
            let is_consecutive = seal.from <= next;
            next = seal.to.saturating_add(1);
            is_consecutive
        });
        let (archived_count, consecutive) = (archived.len(), consecutive.count());
        archived.truncate(consecutive);
        match archived.last() {
            // Neither this entry nor any later one has been sealed yet.
            None if recent.is_empty() && archived_count == 0 => {}
            None => return Err(StoreError::NotBackfilled(sequence)),
            Some(last) if Some(last.to.saturating_add(1)) == recent_start => {
                recent.truncate(max.saturating_sub(archived.len()));
                archived.append(&mut recent);
            }
            // A gap, the limit `max` or the newest seal ended the read within the archive.
            Some(_) => {}
        }
        Ok(archived)
    }
}

/// Returns the sequence number of the first audit entry in a database.
pub(crate) fn first_sequence(db: &dyn Read) -> Result<Option<u64>, StoreError> {
    let sequence = |key: &[u8], _: &[u8]| db_keys::read_number(key).map_err(StoreError::corrupt);
    Ok(read_range(db, Keyspace::Audit, &[], None, 1, sequence)?.pop())
}

/// Returns up to `max` entries whose sequence numbers are in `from..until`.
fn entries(db: &dyn Read, from: u64, until: Option<u64>, max: usize) -> Result<Vec<Entry>, StoreError> {
    let (from, until) = (db_keys::number(from), until.map(db_keys::number));
    let until = until.as_ref().map(<[u8; 8]>::as_slice);
    read_range(db, Keyspace::Audit, &from, until, max, |key, bytes| {
        decode(db_keys::read_number(key).map_err(StoreError::corrupt)?, bytes)
    })
}

/// Returns up to `max` seals whose last entry is in `from..until`.
fn seals(db: &dyn Read, from: u64, until: u64, max: usize) -> Result<Vec<Seal>, StoreError> {
    // The key of a seal is the last sequence number that it covers.
    let rows = DbRows(db).scan(&Key::Seal(from), &Key::Seal(until), max);
    let rows = rows.map_err(StoreError::corrupt)?;
    let seals = rows.into_iter().map(|(key, row)| match row {
        Row::Seal(seal) => Ok(seal),
        _ => Err(StoreError::corrupt(Fault::WrongRow(key))),
    });
    seals.collect()
}

fn decode(sequence: u64, bytes: &[u8]) -> Result<Entry, StoreError> {
    codec::decode_exact(bytes)
        .map_err(|error| StoreError::Corrupt(format!("audit entry {sequence}: {error}")))
}
