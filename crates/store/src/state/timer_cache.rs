//! An in-memory copy of the timers that expire next.
//!
//! Timers are keyed by expiry time, so every scan starts at the beginning of their table. Most
//! timers are deleted before they fire, for example when an agent reports a call's outcome. RocksDB
//! keeps tombstones for deleted keys until compaction, and each scan would have to skip them again.
//!
//! This cache contains all timers up to a key called the horizon, which only moves forward. The
//! database is read only to advance the horizon, so each tombstone is skipped once.

use std::collections::BTreeMap;
use std::ops::Bound;

use haltgate_decision::{DurationNs, Timestamp};
use haltgate_state_machine::row::{Fault, Key, Row};

use crate::db_keys;
use crate::kv::Read;
use crate::state::rows::scan_rows;

/// All timer rows whose keys are below a horizon.
#[derive(Debug)]
pub(crate) struct TimerCache {
    rows: BTreeMap<Vec<u8>, Row>,
    /// INVARIANT: `rows` contains exactly the stored timers whose keys are below this key.
    horizon: Vec<u8>,
}

/// How far the horizon moves beyond the requested time, which limits how often the database is
/// read.
const LOOKAHEAD: DurationNs = DurationNs::from_secs(10);
/// The maximum number of rows in one read. After a long outage, many timers expire at once.
const ROWS_READ_MAX: usize = 4096;

impl Default for TimerCache {
    fn default() -> Self {
        Self {
            rows: BTreeMap::new(),
            horizon: vec![db_keys::table::TIMER],
        }
    }
}

impl TimerCache {
    /// Records that a timer row has been written, or deleted if `row` is `None`. A timer beyond the
    /// horizon is ignored, because it is read from the database when the horizon reaches it.
    pub fn put(&mut self, key: &[u8], row: Option<Row>) {
        if key < self.horizon.as_slice() {
            match row {
                Some(row) => self.rows.insert(key.to_vec(), row),
                None => self.rows.remove(key),
            };
        }
    }

    /// Returns up to `limit` rows with keys in `from..until`, in order.
    pub fn scan(
        &mut self,
        db: &dyn Read,
        from: &[u8],
        until: &[u8],
        limit: usize,
    ) -> Result<Vec<(Key, Row)>, Fault> {
        if from >= until || limit == 0 {
            return Ok(Vec::new());
        }
        // Load more timers until the cache covers the whole range or has enough rows in it.
        while self.horizon.as_slice() < until && self.range(from, until).take(limit).count() < limit {
            self.move_horizon(db, until)?;
        }
        self.range(from, until)
            .take(limit)
            .map(|(key, row)| {
                let key = db_keys::decode(key).map_err(|error| Fault::Storage(error.to_string()))?;
                Ok((key, row.clone()))
            })
            .collect()
    }

    /// Returns whether any timer has expired at `now`.
    pub fn is_due(&mut self, db: &dyn Read, now: Timestamp) -> Result<bool, Fault> {
        let after = db_keys::timer_bound(now.plus(DurationNs::from_nanos(1)));
        Ok(!self.scan(db, &[db_keys::table::TIMER], &after, 1)?.is_empty())
    }

    fn range(&self, from: &[u8], until: &[u8]) -> impl Iterator<Item = (&Vec<u8>, &Row)> {
        self.rows
            .range::<[u8], _>((Bound::Included(from), Bound::Excluded(until)))
    }

    /// Moves the horizon beyond `until`, or as far as `ROWS_READ_MAX` rows permit.
    fn move_horizon(&mut self, db: &dyn Read, until: &[u8]) -> Result<(), Fault> {
        let ahead = db_keys::timer_expiry(until).map(|time| db_keys::timer_bound(time.plus(LOOKAHEAD)));
        let horizon = ahead.unwrap_or_default().max(until.to_vec());
        let rows = scan_rows(db, &self.horizon, &horizon, ROWS_READ_MAX)?;
        let is_complete = rows.len() < ROWS_READ_MAX;
        let rows: Vec<_> = rows
            .into_iter()
            .map(|(key, row)| (db_keys::encode(&key), row))
            .collect();
        self.horizon = match rows.last() {
            // The row limit ended the read, so the horizon moves only to the smallest key after the
            // last one that was read.
            Some((last, _)) if !is_complete => [last.as_slice(), &[0]].concat(),
            Some(_) | None => horizon,
        };
        self.rows.extend(rows);
        Ok(())
    }
}
