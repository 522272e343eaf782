//! Changes of a run of commands, laid over the rows they began with: a command sees what the one before it did.

use std::cell::RefCell;
use std::collections::BTreeMap;

use crate::encoding::{append, bytes};
use crate::row::{Fault, Key, Row, Rows};

/// One changed row.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "nearly all of them put a row")]
pub enum Change {
    /// The row, and its bytes as they rest on disk.
    Put(Key, Row, Vec<u8>),
    Delete(Key),
}

/// Rows that can be changed.
pub trait RowsMut: Rows {
    fn put(&mut self, key: Key, row: Row);
    fn delete(&mut self, key: Key);
    /// Appends what was changed since the last call, in key order: of each row its key, and its bytes or nothing.
    fn append_changes(&mut self, to: &mut Vec<u8>);
}

/// So that changes can be tried out over them.
impl Rows for &(dyn RowsMut + '_) {
    fn read(&self, key: &Key) -> Result<Option<Row>, Fault> {
        (**self).read(key)
    }

    fn scan(&self, from: &Key, until: &Key, limit: usize) -> Result<Vec<(Key, Row)>, Fault> {
        (**self).scan(from, until, limit)
    }
}

/// A row as it was laid over the others; none where it was deleted.
#[derive(Debug)]
struct OverlayEntry {
    row: Option<Row>,
    /// As it rests on disk; empty while its batch is at work.
    bytes: Vec<u8>,
}

/// Changes laid over rows.
#[derive(Debug)]
pub struct Overlay<'a, R> {
    base: &'a R,
    /// By the batches before.
    changed: BTreeMap<Key, OverlayEntry>,
    /// By the batch at work; over all others.
    fresh: BTreeMap<Key, OverlayEntry>,
    /// Where a scan began, and how far it found nothing but changed rows: the next one from there goes on from here.
    /// Due work is deleted where every scan of it begins.
    passed: RefCell<Option<(Key, Key)>>,
}

impl<R: Rows> Rows for Overlay<'_, R> {
    fn read(&self, key: &Key) -> Result<Option<Row>, Fault> {
        match self.fresh.get(key).or_else(|| self.changed.get(key)) {
            Some(laid) => Ok(laid.row.clone()),
            None => self.base.read(key),
        }
    }

    fn scan(&self, from: &Key, until: &Key, limit: usize) -> Result<Vec<(Key, Row)>, Fault> {
        let passed = self
            .passed
            .take()
            .filter(|(began, to)| began == from && to < until);
        let begin = passed.as_ref().map_or(from, |(_, to)| to);
        // Changed rows may hide some of what the base gives: ask for as many more.
        let hidden = self.laid(begin, until).count();
        let found = self.base.scan(begin, until, limit.saturating_add(hidden))?;
        let is_hidden =
            |(key, _): &&(Key, Row)| self.changed.contains_key(key) || self.fresh.contains_key(key);
        let last_hidden = found.iter().take_while(is_hidden).last();
        let passed = last_hidden.map(|(key, _)| (from.clone(), key.clone())).or(passed);
        self.passed.replace(passed);
        let mut rows: BTreeMap<Key, Row> = found.into_iter().collect();
        for (key, laid) in self.laid(from, until) {
            match &laid.row {
                Some(row) => rows.insert(key.clone(), row.clone()),
                None => rows.remove(key),
            };
        }
        Ok(rows.into_iter().take(limit).collect())
    }
}

impl<'a, R: Rows> Overlay<'a, R> {
    pub fn over(base: &'a R) -> Self {
        Self {
            base,
            changed: BTreeMap::new(),
            fresh: BTreeMap::new(),
            passed: RefCell::default(),
        }
    }

    /// The changes, in key order.
    pub fn into_changes(mut self) -> Vec<Change> {
        self.settle(|_, _| ());
        self.changed
            .into_iter()
            .map(|(key, laid)| match laid.row {
                Some(row) => Change::Put(key, row, laid.bytes),
                None => Change::Delete(key),
            })
            .collect()
    }

    fn lay(&mut self, key: Key, row: Option<Row>) {
        let laid = OverlayEntry {
            row,
            bytes: Vec::new(),
        };
        self.fresh.insert(key, laid);
    }

    /// What lies over the rows of a range; of a key that is there twice the newest comes last.
    fn laid(&self, from: &Key, until: &Key) -> impl Iterator<Item = (&Key, &OverlayEntry)> {
        let newest = self.fresh.range(from..until);
        self.changed.range(from..until).chain(newest)
    }

    /// The batch at work is done: what it changed is encoded, shown, and laid with what the batches before changed.
    fn settle(&mut self, mut show: impl FnMut(&Key, &OverlayEntry)) {
        for (key, laid) in &mut self.fresh {
            laid.bytes = laid.row.as_ref().map(bytes).unwrap_or_default();
            show(key, laid);
        }
        let fresh = std::mem::take(&mut self.fresh);
        if self.changed.is_empty() {
            self.changed = fresh;
        } else {
            self.changed.extend(fresh);
        }
    }
}

impl<R: Rows> RowsMut for Overlay<'_, R> {
    fn put(&mut self, key: Key, row: Row) {
        self.lay(key, Some(row));
    }

    fn delete(&mut self, key: Key) {
        self.lay(key, None);
    }

    fn append_changes(&mut self, to: &mut Vec<u8>) {
        /// CBOR of a pair, and of nothing.
        const PAIR: u8 = 0x82;
        const NULL: &[u8] = &[0xf6];
        self.settle(|key, laid| {
            // The chain's own row holds the digest.
            if *key != Key::Chain {
                to.push(PAIR);
                append(key, to);
                to.extend_from_slice(if laid.row.is_some() { &laid.bytes } else { NULL });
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

    /// Counts the rows that it gives.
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
    fn what_was_deleted_in_front_is_gone_over_once() {
        let base = Counting(
            (0..1_000).map(|number| (Key::Seal(number), Row::Mark)).collect(),
            Cell::new(0),
        );
        let mut working = Overlay::over(&base);
        let (first, last) = (Key::Seal(0), Key::Seal(u64::MAX));
        let mut expected = 0..1_000_u64;
        // Each time the first ten are taken away; one comes back in front of what was passed, and is seen.
        for round in 0..50 {
            base.1.set(0);
            let rows = working.scan(&first, &last, 10).unwrap();
            let keys: Vec<Key> = rows.into_iter().map(|(key, _)| key).collect();
            let wanted: Vec<Key> = expected.by_ref().take(10).map(Key::Seal).collect();
            assert_eq!(keys, wanted, "round {round}");
            assert!(base.1.get() <= 21, "round {round} read {} rows", base.1.get());
            keys.into_iter().for_each(|key| working.delete(key));
        }
        working.put(Key::Seal(5), Row::Mark);
        let rows = working.scan(&first, &last, 2).unwrap();
        assert_eq!(
            rows.into_iter().map(|(key, _)| key).collect::<Vec<_>>(),
            [Key::Seal(5), Key::Seal(500)]
        );
        // Another scan is not shortened by it.
        working.put(Key::Seal(7), Row::Mark);
        assert_eq!(
            working.scan(&Key::Seal(6), &last, 1).unwrap(),
            [(Key::Seal(7), Row::Mark)]
        );
    }
}
