//! A write-behind buffer in front of the state database.
//!
//! The Raft log is the durable copy of every change, so the state does not need to be written
//! immediately. The buffer keeps the most recent batches in memory, and then writes them to the
//! database as one sorted, atomic batch. A row that changed many times is written once, and a row
//! that was created and deleted in the meantime, such as the hold of a short call, is not written.
//!
//! Buffered batches are immutable. A point-in-time view therefore consists of the current list of
//! batches and a view of the database, and it never blocks the writer.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fmt;
use std::hash::BuildHasher as _;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use foldhash::fast::FixedState;
use parking_lot::{Mutex, RwLock};

use crate::error::DiskError;
use crate::fail_point;
use crate::kv::{Backlog, Durability, Keyspace, KvStore, Op, Read, Record, RecordRef, Visitor};

/// The buffer is written when it has this many bytes, which is about 1,500 calls. The next log
/// entry waits for that write, so a larger buffer would increase the tail latency.
const BYTES_MAX: usize = 2 << 20;
/// The buffer is also written when it has this many batches. A hash bucket has one bit for each
/// batch, so more batches would make lookups slower.
const BATCHES_MAX: usize = 64;
/// The number of hash buckets. A full buffer has about one key for each.
const BUCKETS: usize = 1 << 14;

/// A database whose newest writes are in memory.
pub(crate) struct WriteBuffer {
    db: Arc<dyn KvStore>,
    pending: RwLock<Arc<Pending>>,
    /// Locked while batches are written to the database, which keeps the writes in order.
    writing: Mutex<()>,
}

impl WriteBuffer {
    pub fn new(db: Arc<dyn KvStore>) -> Self {
        Self {
            db,
            pending: RwLock::new(Arc::new(Pending::new(&[]))),
            writing: Mutex::default(),
        }
    }

    /// Makes a batch visible to readers atomically. To bound the memory, the caller must write the
    /// buffer whenever it [is full](Self::is_full).
    pub fn push(&self, mut batch: Batch) {
        let bytes = &batch.bytes;
        batch.slots.sort_by_key(|slot| slot.key(bytes));
        Arc::make_mut(&mut self.pending.write()).push(Arc::new(batch));
    }

    /// Returns whether the buffered batches have reached a limit.
    pub fn is_full(&self) -> bool {
        let pending = self.pending.read();
        let bytes: usize = pending.batches.iter().map(|batch| batch.bytes.len()).sum();
        bytes >= BYTES_MAX || pending.batches.len() >= BATCHES_MAX
    }

    /// Writes the buffered batches to the database without syncing it.
    pub fn write_buffered(&self) -> Result<(), DiskError> {
        let _writing = self.writing.lock();
        let written = self.pending();
        let batches = &written.batches;
        if batches.is_empty() {
            return Ok(());
        }
        let mut records = Vec::with_capacity(batches.iter().map(|batch| batch.slots.len()).sum());
        for merged in Merge::new(batches, (Keyspace::FIRST, &[])) {
            let (keyspace, key, value) = merged.newest;
            // Skip the deletion of a row that was created and deleted while it was buffered.
            let was_never_stored =
                value.is_none() && merged.has_older && self.db.get(keyspace, key)?.is_none();
            if !was_never_stored {
                records.push(merged.newest);
            }
        }
        fail_point!(BeforeBufferWrite);
        self.db.write_records(&records)?;
        fail_point!(BufferWritten);
        // Remove the batches only after the write, so that a reader always finds their records.
        let mut pending = self.pending.write();
        *pending = Arc::new(Pending::new(
            pending.batches.get(batches.len()..).unwrap_or_default(),
        ));
        Ok(())
    }

    fn pending(&self) -> Arc<Pending> {
        Arc::clone(&self.pending.read())
    }

    fn view_with<'v>(&'v self, open: impl FnOnce() -> Box<dyn Read + 'v>) -> Box<dyn Read + 'v> {
        // INVARIANT: The database's view is opened under the lock. Otherwise, the database could
        // receive newer batches first, and the older batches in this view would hide their changes.
        let pending = self.pending.read();
        Box::new(View {
            db: open(),
            pending: Arc::clone(&pending),
        })
    }
}

impl Read for WriteBuffer {
    fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Vec<u8>>, DiskError> {
        let buffered = self.pending.read().find(keyspace, key);
        buffered.map_or_else(|| self.db.get(keyspace, key), Ok)
    }

    fn visit(
        &self,
        keyspace: Keyspace,
        from: &[u8],
        until: Option<&[u8]>,
        visit: Visitor<'_>,
    ) -> Result<(), DiskError> {
        self.view().visit(keyspace, from, until, visit)
    }
}

impl KvStore for WriteBuffer {
    /// Writes the buffered batches and then this one.
    fn write(&self, batch: &[Op], durability: Durability) -> Result<(), DiskError> {
        self.write_buffered()?;
        self.db.write(batch, durability)
    }

    fn last(&self, keyspace: Keyspace) -> Result<Option<Record>, DiskError> {
        self.write_buffered()?;
        self.db.last(keyspace)
    }

    fn flush(&self) -> Result<(), DiskError> {
        self.write_buffered()?;
        self.db.flush()
    }

    fn size(&self) -> u64 {
        self.db.size()
    }

    fn backlog(&self) -> Backlog {
        self.db.backlog()
    }

    fn compact(&self, keyspace: Keyspace, until: &[u8]) -> Result<(), DiskError> {
        self.db.compact(keyspace, until)
    }

    fn view(&self) -> Box<dyn Read + '_> {
        self.view_with(|| self.db.view())
    }

    fn scan_view(&self) -> Box<dyn Read + '_> {
        self.view_with(|| self.db.scan_view())
    }

    fn retire(&self) {
        self.db.retire();
    }
}

/// Writes the buffer, so that the next start does not have to apply these log entries again.
impl Drop for WriteBuffer {
    fn drop(&mut self) {
        if let Err(error) = self.write_buffered() {
            tracing::debug!(%error, "could not write the buffered state; the Raft log will restore it");
        }
    }
}

/// Omits the batches, which contain tenant data.
impl fmt::Debug for WriteBuffer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WriteBuffer")
            .field("db", &self.db)
            .finish_non_exhaustive()
    }
}

/// The batches that are not in the database yet.
#[derive(Clone)]
struct Pending {
    /// The batches, oldest first.
    batches: Vec<Arc<Batch>>,
    /// A filter that lets a lookup skip most batches. Bit N of a bucket is set if a key of batch N
    /// hashes to that bucket. Clones share the buckets, which is safe because an extra bit only
    /// causes an unnecessary search.
    buckets: Arc<[AtomicU64]>,
}

impl Pending {
    fn new(batches: &[Arc<Batch>]) -> Self {
        let mut pending = Self {
            batches: Vec::new(),
            buckets: (0..BUCKETS).map(|_| AtomicU64::new(0)).collect(),
        };
        batches.iter().for_each(|batch| pending.push(Arc::clone(batch)));
        pending
    }

    fn push(&mut self, batch: Arc<Batch>) {
        let bit = batch_bit(self.batches.len());
        for bucket in batch.records().filter_map(|(_, key, _)| self.bucket(key)) {
            // The lock that publishes the batch also publishes these bits.
            bucket.fetch_or(bit, Ordering::Relaxed);
        }
        self.batches.push(batch);
    }

    /// Returns the newest value of a key. The result is `None` if no batch has the key, and
    /// `Some(None)` if the key was deleted.
    fn find(&self, keyspace: Keyspace, key: &[u8]) -> Option<Option<Vec<u8>>> {
        let bits = self
            .bucket(key)
            .map_or(u64::MAX, |bucket| bucket.load(Ordering::Relaxed));
        let newest_first = self.batches.iter().enumerate().rev();
        let mut candidates = newest_first.filter(|(index, _)| bits & batch_bit(*index) != 0);
        candidates.find_map(|(_, batch)| {
            let (found_keyspace, found_key, value) = batch.record(batch.seek((keyspace, key)))?;
            ((found_keyspace, found_key) == (keyspace, key)).then(|| value.map(<[u8]>::to_vec))
        })
    }

    fn bucket(&self, key: &[u8]) -> Option<&AtomicU64> {
        let [.., high, low] = FixedState::default().hash_one(key).to_be_bytes();
        self.buckets
            .get(usize::from(u16::from_be_bytes([high, low])) % BUCKETS)
    }
}

const fn batch_bit(index: usize) -> u64 {
    1 << (index % BATCHES_MAX)
}

/// A set of changes to distinct keys. All keys and values share one allocation.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    bytes: Vec<u8>,
    /// The location of each change in `bytes`. The slots of a buffered batch are sorted by key.
    slots: Vec<Slot>,
}

#[derive(Debug)]
struct Slot {
    keyspace: Keyspace,
    key: Range<usize>,
    /// `None` for a deletion.
    value: Option<Range<usize>>,
}

/// A key together with its keyspace. Batches are sorted in the order of this pair.
type FullKey<'k> = (Keyspace, &'k [u8]);

impl Batch {
    /// Adds a change. A value of `None` deletes the key.
    pub fn add(&mut self, (keyspace, key, value): RecordRef<'_>) {
        let mut append = |bytes: &[u8]| {
            let start = self.bytes.len();
            self.bytes.extend_from_slice(bytes);
            start..self.bytes.len()
        };
        let (key, value) = (append(key), value.map(append));
        self.slots.push(Slot { keyspace, key, value });
    }

    /// Iterates over the changes in the order of their slots.
    pub fn records(&self) -> impl Iterator<Item = RecordRef<'_>> {
        self.slots.iter().map(|slot| slot.record(&self.bytes))
    }

    /// Returns the position of the first slot whose key is at least `key`.
    fn seek(&self, key: FullKey<'_>) -> usize {
        self.slots.partition_point(|slot| slot.key(&self.bytes) < key)
    }

    fn record(&self, position: usize) -> Option<RecordRef<'_>> {
        Some(self.slots.get(position)?.record(&self.bytes))
    }
}

impl Slot {
    fn key<'b>(&self, bytes: &'b [u8]) -> FullKey<'b> {
        (self.keyspace, bytes.get(self.key.clone()).unwrap_or_default())
    }

    fn record<'b>(&self, bytes: &'b [u8]) -> RecordRef<'b> {
        let (keyspace, key) = self.key(bytes);
        (
            keyspace,
            key,
            self.value.clone().and_then(|value| bytes.get(value)),
        )
    }
}

/// A point-in-time view of the buffered batches on top of the database.
struct View<'v> {
    db: Box<dyn Read + 'v>,
    pending: Arc<Pending>,
}

impl Read for View<'_> {
    fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Vec<u8>>, DiskError> {
        self.pending
            .find(keyspace, key)
            .map_or_else(|| self.db.get(keyspace, key), Ok)
    }

    fn visit(
        &self,
        keyspace: Keyspace,
        from: &[u8],
        until: Option<&[u8]>,
        visit: Visitor<'_>,
    ) -> Result<(), DiskError> {
        let mut buffered = Merge::new(&self.pending.batches, (keyspace, from))
            .map(|merged| merged.newest)
            .take_while(|(found, key, _)| *found == keyspace && until.is_none_or(|until| *key < until))
            .peekable();
        let mut continues = true;
        self.db
            .visit(keyspace, from, until, &mut |stored_key, stored_value| {
                // First visit the buffered keys that are less than or equal to the stored key. A
                // buffered change to the same key replaces the stored value.
                let mut is_outdated = false;
                while continues
                    && let Some((_, key, value)) = buffered.next_if(|(_, key, _)| *key <= stored_key)
                {
                    is_outdated = key == stored_key;
                    continues = value.is_none_or(|value| visit(key, value));
                }
                continues = continues && (is_outdated || visit(stored_key, stored_value));
                continues
            })?;
        while continues && let Some((_, key, value)) = buffered.next() {
            continues = value.is_none_or(|value| visit(key, value));
        }
        Ok(())
    }
}

/// Iterates over the keys of several batches in order (a k-way merge).
struct Merge<'b> {
    batches: &'b [Arc<Batch>],
    /// The next key of each batch, with the index of that batch and the position of the key in it.
    /// The smallest key is on top, and among equal keys, the one of the newest batch.
    next: BinaryHeap<(Reverse<FullKey<'b>>, usize, usize)>,
}

/// All buffered changes to one key.
struct Merged<'b> {
    newest: RecordRef<'b>,
    /// Whether an older batch also changed the key.
    has_older: bool,
}

impl<'b> Merge<'b> {
    fn new(batches: &'b [Arc<Batch>], from: FullKey<'_>) -> Self {
        let mut merge = Self {
            batches,
            next: BinaryHeap::with_capacity(batches.len()),
        };
        for (index, batch) in batches.iter().enumerate() {
            merge.enqueue(index, batch.seek(from));
        }
        merge
    }

    fn enqueue(&mut self, index: usize, position: usize) {
        if let Some((keyspace, key, _)) = self.batches.get(index).and_then(|batch| batch.record(position)) {
            self.next.push((Reverse((keyspace, key)), index, position));
        }
    }

    fn pop(&mut self) -> Option<RecordRef<'b>> {
        let (_, index, position) = self.next.pop()?;
        self.enqueue(index, position + 1);
        self.batches.get(index)?.record(position)
    }
}

impl<'b> Iterator for Merge<'b> {
    type Item = Merged<'b>;

    fn next(&mut self) -> Option<Merged<'b>> {
        let newest @ (keyspace, key, _) = self.pop()?;
        let mut has_older = false;
        while self
            .next
            .peek()
            .is_some_and(|(next, ..)| next.0 == (keyspace, key))
        {
            self.pop();
            has_older = true;
        }
        Some(Merged { newest, has_older })
    }
}

#[cfg(test)]
mod tests;
