//! Uncommitted row changes, layered over the stored rows.
//!
//! Commands write to an [`Overlay`] and read through it, so each command sees the changes of the
//! previous ones. The caller can apply several batches to one overlay and then write all changes
//! atomically, or drop the overlay to discard them.
//!
//! A command copies the rows that it changes, because concurrent reads must not see a partial
//! change and a refused command must leave none.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;

use crate::encoding::append;
use crate::row::{Fault, Key, Row, Rows};
use crate::work_limit::StepCounter;

/// The steps to start a scan of the database.
const SEEK_STEPS: usize = 300;

/// A change to one row.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "almost all changes are puts")]
pub enum Change {
    /// Writes a row.
    Put(Key, Row),
    /// Deletes a row.
    Delete(Key),
}

/// Rows that can be modified.
pub trait RowsMut: Rows {
    /// Creates or replaces a row.
    fn put(&mut self, key: Key, row: Row);
    /// Deletes a row if it exists.
    fn delete(&mut self, key: Key);
    /// Finishes the current batch, and returns its changes in key order. Each change is encoded as a
    /// CBOR pair of the key and the row, or null for a deletion. The chain row is left out, because
    /// it stores the digest of these changes.
    fn finish_batch(&mut self) -> &[u8];
    /// Returns the counter to which every read and write adds its steps.
    fn steps(&self) -> &StepCounter;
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
    /// The location of the row's on-disk encoding in `Overlay::encoded`, or `None` if the row has
    /// changed in the current batch.
    encoding: Option<Range<usize>>,
}

/// A set of uncommitted changes on top of the rows in `R`.
#[derive(Debug)]
pub struct Overlay<'a, R> {
    base: &'a R,
    /// The position of each changed row in `entries`. The rows are not in the map itself, because
    /// every insertion would move several of them.
    positions: BTreeMap<Key, usize>,
    entries: Vec<OverlayEntry>,
    /// The encoded changes of the finished batches.
    encoded: Vec<u8>,
    /// Speeds up repeated scans from the same start key. The pair is `(start, last_shadowed)`. A
    /// base row is shadowed if this overlay has replaced or deleted it. All base rows from `start`
    /// to `last_shadowed` are shadowed, so the next scan from `start` skips them.
    ///
    /// Without this, firing many timers would take quadratic time, because each scan would reread
    /// all timers that have already been deleted.
    shadowed: RefCell<Option<(Key, Key)>>,
    steps: StepCounter,
}

impl<R: Rows> Rows for Overlay<'_, R> {
    fn read(&self, key: &Key) -> Result<Option<Row>, Fault> {
        let row = match self
            .positions
            .get(key)
            .and_then(|position| self.entries.get(*position))
        {
            Some(entry) => entry.row.clone(),
            None => self.base.read(key)?,
        };
        self.steps.add_row(key, row.as_ref());
        Ok(row)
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
        let is_shadowed = |(key, _): &&(Key, Row)| self.positions.contains_key(key);
        let last_shadowed = found.iter().take_while(is_shadowed).last();
        let shadowed = last_shadowed
            .map(|(key, _)| (from.clone(), key.clone()))
            .or(shadowed);
        self.shadowed.replace(shadowed);
        // Apply the overlay's changes to the base rows.
        let mut rows = found;
        if self.changes_in(from, until).next().is_some() {
            let mut merged: BTreeMap<Key, Row> = rows.into_iter().collect();
            for (key, entry) in self.changes_in(from, until) {
                match &entry.row {
                    Some(row) => merged.insert(key.clone(), row.clone()),
                    None => merged.remove(key),
                };
            }
            rows = merged.into_iter().take(limit).collect();
        }
        self.steps.add(SEEK_STEPS);
        for (key, row) in &rows {
            self.steps.add_row(key, Some(row));
        }
        Ok(rows)
    }
}

impl<'a, R: Rows> Overlay<'a, R> {
    /// Creates an empty overlay on top of `base`.
    pub fn over(base: &'a R) -> Self {
        Self {
            base,
            positions: BTreeMap::new(),
            entries: Vec::new(),
            encoded: Vec::new(),
            shadowed: RefCell::default(),
            steps: StepCounter::default(),
        }
    }

    /// Returns the changes in key order.
    pub fn into_changes(self) -> Vec<Change> {
        let mut changes = Vec::with_capacity(self.entries.len());
        self.for_each_change(|key, row, _| {
            changes.push(match row {
                Some(row) => Change::Put(key, row),
                None => Change::Delete(key),
            });
        });
        changes
    }

    /// Calls `visit` for each change in key order, with the key, the row and the row's on-disk
    /// encoding. For a deletion, the row is `None` and the encoding must be ignored.
    pub fn for_each_change(mut self, mut visit: impl FnMut(Key, Option<Row>, &[u8])) {
        let mut unfinished = Vec::new();
        for (key, position) in self.positions {
            let Some(entry) = self.entries.get_mut(position) else {
                continue;
            };
            let encoding = entry.encoding.take().and_then(|range| self.encoded.get(range));
            let encoding = encoding.unwrap_or_else(|| {
                unfinished.clear();
                append(&entry.row, &mut unfinished);
                &unfinished
            });
            visit(key, entry.row.take(), encoding);
        }
    }

    fn set(&mut self, key: Key, row: Option<Row>) {
        self.steps.add_row(&key, row.as_ref());
        let position = *self.positions.entry(key).or_insert(self.entries.len());
        let changed = OverlayEntry { row, encoding: None };
        match self.entries.get_mut(position) {
            Some(entry) => *entry = changed,
            None => self.entries.push(changed),
        }
    }

    /// Iterates over the changes in a key range.
    fn changes_in(&self, from: &Key, until: &Key) -> impl Iterator<Item = (&Key, &OverlayEntry)> {
        let positions = self.positions.range(from..until);
        positions.filter_map(|(key, position)| Some((key, self.entries.get(*position)?)))
    }
}

impl<R: Rows> RowsMut for Overlay<'_, R> {
    fn put(&mut self, key: Key, row: Row) {
        self.set(key, Some(row));
    }

    fn delete(&mut self, key: Key) {
        self.set(key, None);
    }

    fn steps(&self) -> &StepCounter {
        &self.steps
    }

    fn finish_batch(&mut self) -> &[u8] {
        /// The CBOR header of a two-element array.
        const PAIR: u8 = 0x82;
        let start = self.encoded.len();
        for (key, position) in &self.positions {
            if let Some(entry) = self.entries.get_mut(*position)
                && entry.encoding.is_none()
                && !matches!(key, Key::Chain)
            {
                self.encoded.push(PAIR);
                append(key, &mut self.encoded);
                let row_start = self.encoded.len();
                append(&entry.row, &mut self.encoded);
                entry.encoding = Some(row_start..self.encoded.len());
            }
        }
        self.encoded.get(start..).unwrap_or_default()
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
