//! A write-through cache of decoded rows, which the state machine reads while it applies entries.
//!
//! The cache also remembers that a row does not exist. Rows that belong to a single call are not
//! cached, because there are many of them and they are read again at most once.
//!
//! Two more caches serve particular kinds of rows: `TimerCache` for scheduled work, and `KeyFilter`
//! for [guards](haltgate_state_machine::Guard) and halts.

use std::fmt;
use std::sync::Arc;

use foldhash::HashMap;
use haltgate_state_machine::Overlay;
use haltgate_state_machine::row::{Fault, Key, Row, Rows};
use parking_lot::Mutex;

use crate::db_keys::{self, InlineKey};
use crate::kv::write_buffer::{Batch, WriteBuffer};
use crate::kv::{Keyspace, KvStore, Read as _};
use crate::state::negative_cache::KeyFilter;
use crate::state::rows::{DbRows, decode_row, read_row, scan_rows};
use crate::state::timer_cache::TimerCache;

/// A state database and its caches.
///
/// INVARIANT: Whenever the state machine reads, the caches contain nothing that is not in `db`. A
/// scan can therefore bypass them.
pub(crate) struct StateDb {
    pub db: Arc<WriteBuffer>,
    /// Answers scans for the timers that expire next. Timers are not stored in the row cache.
    pub timers: Mutex<TimerCache>,
    /// Answers lookups of guard and halt rows that do not exist.
    key_filter: Mutex<KeyFilter>,
    /// Long-lived rows, such as sessions and balances.
    rows: Mutex<Generations>,
}

/// Omits the caches, which are large and contain tenant data.
impl fmt::Debug for StateDb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateDb")
            .field("db", &self.db)
            .finish_non_exhaustive()
    }
}

/// Returns whether a row is kept out of the row cache. Such rows are rarely read again: the records
/// of calls, their budget reservations (holds), used nonces, stored replies for retries, audit log
/// signatures (seals), timers, conversations and the price table.
fn bypasses_row_cache(key: &Key) -> bool {
    matches!(
        key,
        Key::Call(..)
            | Key::Hold(..)
            | Key::Nonces(..)
            | Key::ExpiringNonce(..)
            | Key::PrunedCall(..)
            | Key::AllowedCall(_)
            | Key::Request(..)
            | Key::Seal(_)
            | Key::Timer(..)
            | Key::Conversation(..)
            | Key::ConversationIndex(..)
            | Key::PriceFile
    )
}

impl StateDb {
    /// Wraps a database in empty caches. `rows_max` is the capacity of the row cache, in units of
    /// `ROW_BYTES`.
    pub fn new(db: Arc<dyn KvStore>, rows_max: usize) -> Arc<Self> {
        Arc::new(Self {
            db: Arc::new(WriteBuffer::new(db)),
            timers: Mutex::default(),
            key_filter: Mutex::default(),
            rows: Mutex::new(Generations {
                rows_max,
                ..Generations::default()
            }),
        })
    }

    /// Adds the changes in `overlay` to `batch` and to the caches, and buffers that batch.
    pub fn write(&self, overlay: Overlay<'_, Self>, mut batch: Batch) {
        // Without this lock, another thread could load more timers from the database after the
        // cache has ignored a new timer, but before the database has that timer.
        let mut timers = self.timers.lock();
        overlay.for_each_change(|key, row, encoded_row| {
            let encoded_key = db_keys::encode_inline(&key);
            batch.add((Keyspace::Rows, &encoded_key, row.is_some().then_some(encoded_row)));
            if row.is_some() && KeyFilter::covers(&key) {
                self.key_filter.lock().put(key.clone());
            }
            if let Key::Timer(..) = key {
                timers.put(&encoded_key, row);
            } else if !bypasses_row_cache(&key) {
                self.rows
                    .lock()
                    .insert(encoded_key, CachedRow::new(row, encoded_row.len()));
            }
        });
        self.db.push(batch);
    }
}

impl Rows for StateDb {
    fn read(&self, key: &Key) -> Result<Option<Row>, Fault> {
        let db = self.db.as_ref();
        if bypasses_row_cache(key) {
            return read_row(db, &db_keys::encode_inline(key));
        }
        #[cfg(feature = "fault-injection")]
        if matches!(key, Key::ScopeState(_)) && crate::injected_bug!(LatchDropped) {
            return Ok(read_row(db, &db_keys::encode(key))?
                .map(crate::fault_injection::injected_bugs::without_latch));
        }
        if KeyFilter::covers(key) && self.key_filter.lock().is_absent(db, key)? {
            return Ok(None);
        }
        // Only the applying task modifies the cache, so it can release the lock while it reads the
        // database. A `CachedReader` then never waits for that read.
        let key = db_keys::encode_inline(key);
        if let Some(row) = self.rows.lock().get(&key) {
            return Ok(row);
        }
        let found = db.get(Keyspace::Rows, &key)?;
        let bytes = found.as_ref().map_or(0, Vec::len);
        let row = found.map(|found| decode_row(&key, &found)).transpose()?;
        self.rows.lock().insert(key, CachedRow::new(row.clone(), bytes));
        Ok(row)
    }

    fn scan(&self, from: &Key, until: &Key, limit: usize) -> Result<Vec<(Key, Row)>, Fault> {
        let db = self.db.as_ref();
        let is_timer_scan = matches!(from, Key::Timer(..)) && matches!(until, Key::Timer(..));
        let (from, until) = (db_keys::encode(from), db_keys::encode(until));
        if is_timer_scan {
            self.timers.lock().scan(db, &from, &until, limit)
        } else {
            scan_rows(db, &from, &until, limit)
        }
    }
}

/// Reads rows from the cache if possible, and otherwise from the database.
///
/// Each row is recent, but two reads may reflect different log positions, in either order. This
/// reader never inserts into the cache and holds no lock while it reads the database, so it cannot
/// slow down the state machine.
#[derive(Debug)]
pub struct CachedReader(pub(crate) Arc<StateDb>);

impl Rows for CachedReader {
    fn read(&self, key: &Key) -> Result<Option<Row>, Fault> {
        if KeyFilter::covers(key) && self.0.key_filter.lock().is_known_absent(key) {
            return Ok(None);
        }
        let key = db_keys::encode_inline(key);
        let cached = self.0.rows.lock().peek(&key);
        cached.map_or_else(|| read_row(self.0.db.as_ref(), &key), Ok)
    }

    fn scan(&self, from: &Key, until: &Key, limit: usize) -> Result<Vec<(Key, Row)>, Fault> {
        DbRows(self.0.db.as_ref()).scan(from, until, limit)
    }
}

/// An approximate LRU cache with two generations. When the young generation reaches half of the
/// capacity, the old one is discarded and the young one takes its place. Reading a row moves it to
/// the young generation.
#[derive(Debug, Default)]
struct Generations {
    young: HashMap<InlineKey, CachedRow>,
    old: HashMap<InlineKey, CachedRow>,
    /// The total weight of the young generation.
    weight: usize,
    /// The capacity of both generations together, in the same unit as `weight`.
    rows_max: usize,
}

/// A cached row, or `None` if the row does not exist.
#[derive(Debug)]
struct CachedRow {
    row: Option<Row>,
    /// The size of the row in units of `ROW_BYTES`. Rows are weighted because agents control their
    /// size.
    weight: usize,
}

/// The typical size of an encoded row, in bytes.
pub(crate) const ROW_BYTES: usize = 1 << 10;

const GUARD_WEIGHT_FACTOR: usize = 4;

impl CachedRow {
    fn new(row: Option<Row>, bytes: usize) -> Self {
        let mut weight = bytes.div_ceil(ROW_BYTES).max(1);
        // A guard is larger in memory than on disk, and it also caches its effective guard.
        if matches!(row, Some(Row::SharedGuard(_))) {
            weight = weight.saturating_mul(GUARD_WEIGHT_FACTOR);
        }
        Self { row, weight }
    }
}

impl Generations {
    /// Looks up a row without marking it as recently used. Returns `None` on a cache miss, and
    /// `Some(None)` if the row is known not to exist.
    fn peek(&self, key: &[u8]) -> Option<Option<Row>> {
        let cached = self.young.get(key).or_else(|| self.old.get(key))?;
        Some(cached.row.clone())
    }

    /// Looks up a row like `peek`, and moves it to the young generation.
    fn get(&mut self, key: &[u8]) -> Option<Option<Row>> {
        if let Some(cached) = self.young.get(key) {
            return Some(cached.row.clone());
        }
        let (key, cached) = self.old.remove_entry(key)?;
        let row = cached.row.clone();
        self.insert(key, cached);
        Some(row)
    }

    fn insert(&mut self, key: InlineKey, cached: CachedRow) {
        if self.weight >= self.rows_max / 2 {
            // Reuse the allocation of the old generation.
            std::mem::swap(&mut self.young, &mut self.old);
            self.young.clear();
            self.weight = 0;
        }
        // An entry with the same key in the old generation is now shadowed, and it is evicted
        // before this one.
        self.weight = self.weight.saturating_add(cached.weight);
        if let Some(replaced) = self.young.insert(key, cached) {
            self.weight = self.weight.saturating_sub(replaced.weight);
        }
    }
}

#[cfg(test)]
mod tests;
