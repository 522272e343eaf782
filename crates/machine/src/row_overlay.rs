//! Uncommitted row changes, layered over the stored rows.
//!
//! Commands write to an [`Overlay`] and read through it, so each command sees the changes of the
//! previous ones. The caller can apply several batches to one overlay and then write all changes
//! atomically, or drop the overlay to discard them.

use std::cell::RefCell;
use std::collections::BTreeMap;

use crate::encoding::{append, bytes};
use crate::row::{Fault, Key, Row, Rows};

/// The most guards or agents that one command reads to find out whether a guard or an account is
/// in use. Other commands wait while it does so.
pub(crate) const SCAN_MAX: usize = 4_096;

/// A change to one row.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "almost all changes are puts")]
pub enum Change {
    /// Writes a row. The last field is the row's on-disk encoding.
    Put(Key, Row, Vec<u8>),
    /// Deletes a row.
    Delete(Key),
}

/// Rows that can be modified.
pub trait RowsMut: Rows {
    fn put(&mut self, key: Key, row: Row);
    fn delete(&mut self, key: Key);
    /// Finishes the current batch, and appends its changes to `buffer` in key order. Each change is
    /// encoded as a CBOR pair of the key and the row, or null for a deletion. The chain row is left
    /// out, because it stores the digest of these changes.
    fn append_changes(&mut self, buffer: &mut Vec<u8>);
}

/// Lets an overlay be the base of another one, which can validate changes without applying them.
impl Rows for &(dyn RowsMut + '_) {
    fn read(&self, key: &Key) -> Result<Option<Row>, Fault> {
        (**self).read(key)
    }

    fn scan(&self, from: &Key, until: &Key, limit: usize) -> Result<Vec<(Key, Row)>, Fault> {
        (**self).scan(from, until, limit)
    }
}

/// A changed row. `row` is `None` if it was deleted.
#[derive(Debug)]
struct OverlayEntry {
    row: Option<Row>,
    /// The on-disk encoding. It is empty until the current batch has finished.
    bytes: Vec<u8>,
}

/// A set of uncommitted changes on top of the rows in `R`.
#[derive(Debug)]
pub struct Overlay<'a, R> {
    base: &'a R,
    /// The changes of finished batches.
    finished_batches: BTreeMap<Key, OverlayEntry>,
    /// The changes of the current batch, which take precedence.
    current_batch: BTreeMap<Key, OverlayEntry>,
    /// Speeds up repeated scans from the same start key. The pair is `(start, last_shadowed)`. A
    /// base row is shadowed if this overlay has replaced or deleted it. All base rows from `start`
    /// to `last_shadowed` are shadowed, so the next scan from `start` skips them.
    ///
    /// Without this, firing many timers would take quadratic time, because each scan would reread
    /// all timers that have already been deleted.
    shadowed: RefCell<Option<(Key, Key)>>,
}

impl<R: Rows> Rows for Overlay<'_, R> {
    fn read(&self, key: &Key) -> Result<Option<Row>, Fault> {
        match self
            .current_batch
            .get(key)
            .or_else(|| self.finished_batches.get(key))
        {
            Some(entry) => Ok(entry.row.clone()),
            None => self.base.read(key),
        }
    }

    fn scan(&self, from: &Key, until: &Key, limit: usize) -> Result<Vec<(Key, Row)>, Fault> {
        // Skip the base rows that an earlier scan from the same key found to be shadowed.
        let shadowed = self
            .shadowed
            .take()
            .filter(|(start, last_shadowed)| start == from && last_shadowed < until);
        let base_from = shadowed.as_ref().map_or(from, |(_, last_shadowed)| last_shadowed);
        // Changes may shadow some base rows, so read that many more.
        let change_count = self.changes_in(base_from, until).count();
        let found = self
            .base
            .scan(base_from, until, limit.saturating_add(change_count))?;
        // Remember how far the shadowed rows at the start of the range now extend.
        let is_shadowed = |(key, _): &&(Key, Row)| {
            self.finished_batches.contains_key(key) || self.current_batch.contains_key(key)
        };
        let last_shadowed = found.iter().take_while(is_shadowed).last();
        let shadowed = last_shadowed
            .map(|(key, _)| (from.clone(), key.clone()))
            .or(shadowed);
        self.shadowed.replace(shadowed);
        // Apply the overlay's changes to the base rows.
        let mut rows: BTreeMap<Key, Row> = found.into_iter().collect();
        for (key, entry) in self.changes_in(from, until) {
            match &entry.row {
                Some(row) => rows.insert(key.clone(), row.clone()),
                None => rows.remove(key),
            };
        }
        Ok(rows.into_iter().take(limit).collect())
    }
}

impl<'a, R: Rows> Overlay<'a, R> {
    /// Creates an empty overlay on top of `base`.
    pub fn over(base: &'a R) -> Self {
        Self {
            base,
            finished_batches: BTreeMap::new(),
            current_batch: BTreeMap::new(),
            shadowed: RefCell::default(),
        }
    }

    /// Returns the changes in key order.
    pub fn into_changes(mut self) -> Vec<Change> {
        self.finish_batch(|_, _| ());
        self.finished_batches
            .into_iter()
            .map(|(key, entry)| match entry.row {
                Some(row) => Change::Put(key, row, entry.bytes),
                None => Change::Delete(key),
            })
            .collect()
    }

    fn set(&mut self, key: Key, row: Option<Row>) {
        let entry = OverlayEntry {
            row,
            bytes: Vec::new(),
        };
        self.current_batch.insert(key, entry);
    }

    /// Iterates over the changes in a key range. If a key occurs twice, its newest change comes
    /// last.
    fn changes_in(&self, from: &Key, until: &Key) -> impl Iterator<Item = (&Key, &OverlayEntry)> {
        let newest = self.current_batch.range(from..until);
        self.finished_batches.range(from..until).chain(newest)
    }

    /// Finishes the current batch: encodes its changes, passes each one to `visit`, and merges them
    /// into those of the earlier batches.
    fn finish_batch(&mut self, mut visit: impl FnMut(&Key, &OverlayEntry)) {
        for (key, entry) in &mut self.current_batch {
            entry.bytes = entry.row.as_ref().map(bytes).unwrap_or_default();
            visit(key, entry);
        }
        let current_batch = std::mem::take(&mut self.current_batch);
        if self.finished_batches.is_empty() {
            self.finished_batches = current_batch;
        } else {
            self.finished_batches.extend(current_batch);
        }
    }
}

impl<R: Rows> RowsMut for Overlay<'_, R> {
    fn put(&mut self, key: Key, row: Row) {
        self.set(key, Some(row));
    }

    fn delete(&mut self, key: Key) {
        self.set(key, None);
    }

    fn append_changes(&mut self, buffer: &mut Vec<u8>) {
        /// The CBOR header of a two-element array.
        const PAIR: u8 = 0x82;
        const NULL: &[u8] = &[0xf6];
        self.finish_batch(|key, entry| {
            // The chain row is excluded, because it stores the digest of these changes.
            if *key != Key::Chain {
                buffer.push(PAIR);
                append(key, buffer);
                buffer.extend_from_slice(if entry.row.is_some() { &entry.bytes } else { NULL });
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::BTreeMap;

    use super::{Overlay, RowsMut as _};
    use crate::row::{Fault, Key, Row, Rows};

    /// Rows that count how many of them were scanned.
    struct Counting(BTreeMap<Key, Row>, Cell<usize>);

    impl Rows for Counting {
        fn read(&self, key: &Key) -> Result<Option<Row>, Fault> {
            self.0.read(key)
        }

        fn scan(&self, from: &Key, until: &Key, limit: usize) -> Result<Vec<(Key, Row)>, Fault> {
            let rows = self.0.scan(from, until, limit)?;
            self.1.set(self.1.get() + rows.len());
            Ok(rows)
        }
    }

    #[test]
    fn repeated_scans_skip_deleted_prefix() {
        let base = Counting(
            (0..1_000).map(|number| (Key::Seal(number), Row::Empty)).collect(),
            Cell::new(0),
        );
        let mut overlay = Overlay::over(&base);
        let (first, last) = (Key::Seal(0), Key::Seal(u64::MAX));
        let mut expected = 0..1_000_u64;
        // Each round deletes the first ten rows. A row that is later inserted into the skipped
        // range must still be found.
        for round in 0..50 {
            base.1.set(0);
            let rows = overlay.scan(&first, &last, 10).unwrap();
            let keys: Vec<Key> = rows.into_iter().map(|(key, _)| key).collect();
            let wanted: Vec<Key> = expected.by_ref().take(10).map(Key::Seal).collect();
            assert_eq!(keys, wanted, "round {round}");
            // A scan rereads the 11 rows that it has not learned to skip yet, and 10 new ones.
            assert!(base.1.get() <= 21, "round {round} read {} rows", base.1.get());
            keys.into_iter().for_each(|key| overlay.delete(key));
        }
        overlay.put(Key::Seal(5), Row::Empty);
        let rows = overlay.scan(&first, &last, 2).unwrap();
        assert_eq!(
            rows.into_iter().map(|(key, _)| key).collect::<Vec<_>>(),
            [Key::Seal(5), Key::Seal(500)]
        );
        // A scan with another start key skips nothing.
        overlay.put(Key::Seal(7), Row::Empty);
        assert_eq!(
            overlay.scan(&Key::Seal(6), &last, 1).unwrap(),
            [(Key::Seal(7), Row::Empty)]
        );
    }
}
