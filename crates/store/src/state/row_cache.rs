//! A state's disk, with the newest of its rows decoded in memory.

use std::collections::HashMap;
use std::sync::Arc;

use machine::Change;
use machine::row::{Fault, Key, Row, Rows};

use crate::guarded::Guarded;
use crate::keys;
use crate::kv::{Keyspace, KvStore, Op};
use crate::state::key_filter::KeyFilter;
use crate::state::rows::{DiskRows, decode, fault, read_row, scan_rows};
use crate::state::timer_cache::TimerCache;
use crate::testing::injected_bugs::{Bug, without_latch};

/// Rows as apply reads them: decoded ones are kept, also that there is none. Due work is kept apart.
///
/// INVARIANT: it holds nothing that is not on the disk; a run's changes are taken in after they are written.
/// So a scan may read the disk alone.
#[derive(Debug)]
pub(crate) struct StateDisk {
    pub disk: Arc<dyn KvStore>,
    pub due: Guarded<TimerCache>,
    few: Guarded<KeyFilter>,
    lasting: Guarded<Generations>,
    /// Rows of single calls come by the thousand and are read once more at most: they push out no session.
    passing: Guarded<Generations>,
}

/// The part of the cache that passing rows have.
const PASSING_PART: usize = 8;

fn is_passing(key: &Key) -> bool {
    matches!(
        key,
        Key::Call(..) | Key::Hold(..) | Key::Nonces(..) | Key::Request(..) | Key::Seal(_)
    )
}

impl StateDisk {
    pub fn over(disk: Arc<dyn KvStore>, rows_max: usize) -> Arc<Self> {
        let of = |rows_max| {
            Guarded::new(Generations {
                rows_max,
                ..Generations::default()
            })
        };
        let passing = rows_max / PASSING_PART;
        Arc::new(Self {
            disk,
            due: Guarded::default(),
            few: Guarded::default(),
            lasting: of(rows_max.saturating_sub(passing)),
            passing: of(passing),
        })
    }

    fn part(&self, key: &Key) -> &Guarded<Generations> {
        if is_passing(key) {
            &self.passing
        } else {
            &self.lasting
        }
    }

    /// Changes as the disk takes them, in their order. The rows' bytes go with them.
    pub fn ops(changes: &mut [Change]) -> Vec<Op> {
        changes
            .iter_mut()
            .map(|change| match change {
                Change::Put(key, _, bytes) => {
                    Op::Put(Keyspace::Rows, keys::encode(key), std::mem::take(bytes))
                }
                Change::Delete(key) => Op::Delete(Keyspace::Rows, keys::encode(key)),
            })
            .collect()
    }

    /// Takes in changes that were written as these operations.
    pub fn take_in(&self, changes: Vec<Change>, written: Vec<Op>) {
        let mut due = self.due.lock();
        for (change, op) in changes.into_iter().zip(written) {
            let (key, bytes) = match op {
                Op::Put(_, key, value) => (key, value.len()),
                Op::Delete(_, key) | Op::DeleteRange(_, key, _) => (key, 0),
            };
            if let Change::Put(of, ..) = &change
                && KeyFilter::counts(of)
            {
                self.few.lock().put(of.clone());
            }
            match change {
                Change::Put(Key::Due(..), row, _) => due.put(key, Some(row)),
                Change::Delete(Key::Due(..)) => due.put(key, None),
                Change::Put(of, row, _) => self.part(&of).lock().insert(key, Kept::of(Some(row), bytes)),
                Change::Delete(of) => self.part(&of).lock().insert(key, Kept::of(None, bytes)),
            }
        }
    }
}

impl Rows for StateDisk {
    fn read(&self, key: &Key) -> Result<Option<Row>, Fault> {
        let disk = self.disk.as_ref();
        if let Key::Due(..) = key {
            return read_row(disk, &keys::encode(key));
        }
        if matches!(key, Key::Tally(_)) && Bug::LatchDropped.is_planted() {
            return Ok(read_row(disk, &keys::encode(key))?.map(without_latch));
        }
        if KeyFilter::counts(key) && self.few.lock().lacks(disk, key)? {
            return Ok(None);
        }
        // Nobody else changes them; who glances does not wait for the disk.
        let (rows, passes) = (self.part(key), is_passing(key));
        let key = keys::encode(key);
        if let Some(row) = rows.lock().get(&key) {
            return Ok(row);
        }
        let found = disk.get(Keyspace::Rows, &key).map_err(fault)?;
        let bytes = found.as_ref().map_or(0, Vec::len);
        let row = found.map(|found| decode(&key, &found)).transpose()?;
        // What a new call brings is looked for once, and there a moment later.
        if row.is_some() || !passes {
            rows.lock().insert(key, Kept::of(row.clone(), bytes));
        }
        Ok(row)
    }

    fn scan(&self, from: &Key, until: &Key, limit: usize) -> Result<Vec<(Key, Row)>, Fault> {
        let disk = self.disk.as_ref();
        let due = matches!(from, Key::Due(..)) && matches!(until, Key::Due(..));
        let (from, until) = (keys::encode(from), keys::encode(until));
        if due {
            self.due.lock().scan(disk, &from, &until, limit)
        } else {
            scan_rows(disk, &from, &until, limit)
        }
    }
}

/// Rows as others than apply find them without a view: from memory where they are there. Each is of some recent position, and
/// the next may be of an earlier or a later one.
///
/// INVARIANT: it puts nothing into memory, and holds no lock over the disk: whatever is asked for, apply pays nothing for it.
#[derive(Debug)]
pub struct CachedReader(pub(crate) Arc<StateDisk>);

impl Rows for CachedReader {
    fn read(&self, key: &Key) -> Result<Option<Row>, Fault> {
        if KeyFilter::counts(key) && self.0.few.lock().is_known_to_lack(key) {
            return Ok(None);
        }
        let (part, key) = (self.0.part(key), keys::encode(key));
        let kept = part.lock().peek(&key);
        kept.map_or_else(|| read_row(self.0.disk.as_ref(), &key), Ok)
    }

    fn scan(&self, from: &Key, until: &Key, limit: usize) -> Result<Vec<(Key, Row)>, Fault> {
        DiskRows(self.0.disk.as_ref()).scan(from, until, limit)
    }
}

/// Two generations of rows: what was not read while one filled up is let go of when the next has.
#[derive(Debug, Default)]
struct Generations {
    young: HashMap<Vec<u8>, Kept>,
    old: HashMap<Vec<u8>, Kept>,
    /// What is young counts as so many rows.
    count: usize,
    rows_max: usize,
}

/// A row, or that there is none.
#[derive(Debug)]
struct Kept {
    row: Option<Row>,
    /// A large row counts as several: agents choose how large theirs are.
    count: usize,
}

/// The bytes that a row has on the disk, as a rule.
pub(crate) const ROW_BYTES: usize = 1 << 10;

impl Kept {
    fn of(row: Option<Row>, bytes: usize) -> Self {
        let count = bytes.div_ceil(ROW_BYTES).max(1);
        Self { row, count }
    }
}

impl Generations {
    fn peek(&self, key: &[u8]) -> Option<Option<Row>> {
        let kept = self.young.get(key).or_else(|| self.old.get(key))?;
        Some(kept.row.clone())
    }

    fn get(&mut self, key: &[u8]) -> Option<Option<Row>> {
        if let Some(kept) = self.young.get(key) {
            return Some(kept.row.clone());
        }
        let (key, kept) = self.old.remove_entry(key)?;
        let row = kept.row.clone();
        self.insert(key, kept);
        Some(row)
    }

    fn insert(&mut self, key: Vec<u8>, kept: Kept) {
        if self.count >= self.rows_max / 2 {
            // The memory of the old one serves again.
            std::mem::swap(&mut self.young, &mut self.old);
            self.young.clear();
            self.count = 0;
        }
        // What the old one has under this key is hidden from now on, and goes before this does.
        self.count = self.count.saturating_add(kept.count);
        if let Some(replaced) = self.young.insert(key, kept) {
            self.count = self.count.saturating_sub(replaced.count);
        }
    }
}

#[cfg(test)]
mod tests;
