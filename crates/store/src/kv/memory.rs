//! An in-memory database for tests, which simulates power loss, failed syncs and a stalled disk.
//!
//! It tracks synced and unsynced writes separately, so that a crash can discard the unsynced ones.
//! It uses no threads and no clock, which keeps simulations deterministic.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::ops::Bound;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::error::DiskError;
use crate::kv::{Durability, Keyspace, KvStore, Op, Read, Record, Visitor};

/// A simulated disk. Clones share the same data, which outlives the node that uses it.
#[derive(Debug, Clone, Default)]
pub struct MemoryDisk(Arc<Mutex<DiskImage>>);

/// Which unsynced writes survive a crash. A batch survives completely or not at all, and only if
/// all earlier batches survive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CrashSurvival {
    /// All unsynced writes are lost.
    Nothing,
    /// The seed selects how many batches survive, from none to all.
    Prefix(u64),
    /// All writes survive, as when the process dies but the machine keeps running.
    Everything,
}

type Records = BTreeMap<Vec<u8>, Arc<[u8]>>;
type Keyspaces = BTreeMap<Keyspace, Records>;

#[derive(Default)]
struct DiskImage {
    /// The data that readers see, including unsynced writes.
    visible: Arc<Keyspaces>,
    /// The data that survives any crash.
    durable: Keyspaces,
    /// The batches that were written since the last sync.
    unsynced: Vec<Vec<Op>>,
    /// The number of crashes. A handle that was opened before the last crash can no longer read or
    /// write.
    generation: u64,
    /// The number of successful syncs.
    syncs: u64,
    /// The number of syncs that will succeed before one fails.
    fail_after: Option<u64>,
    /// Whether a sync has failed since the last crash.
    broken: bool,
    /// Whether writes to the Raft log are queued in `waiting` instead of being performed.
    stalled: bool,
    /// The writes that a stall has blocked, oldest first.
    waiting: VecDeque<Deferred>,
}

/// A write that can be performed later.
pub(crate) type Deferred = Box<dyn FnOnce() + Send>;

impl MemoryDisk {
    /// Simulates a crash, which discards unsynced writes and invalidates all open handles.
    pub fn crash(&self, survival: CrashSurvival) {
        let mut image = self.0.lock();
        let surviving = match survival {
            CrashSurvival::Nothing => 0,
            CrashSurvival::Everything => image.unsynced.len(),
            CrashSurvival::Prefix(seed) => {
                let batches = u64::try_from(image.unsynced.len()).unwrap_or(u64::MAX);
                let choices = batches.saturating_add(1);
                usize::try_from(seed % choices).unwrap_or(0)
            }
        };
        for batch in std::mem::take(&mut image.unsynced).into_iter().take(surviving) {
            apply(&mut image.durable, batch);
        }
        *image = DiskImage {
            visible: Arc::new(image.durable.clone()),
            durable: std::mem::take(&mut image.durable),
            generation: image.generation.saturating_add(1),
            syncs: image.syncs,
            ..DiskImage::default()
        };
    }

    /// Returns the size of the largest stored log entry, in bytes.
    pub fn largest_entry(&self) -> usize {
        let image = self.0.lock();
        let entries = image.visible.get(&Keyspace::LogEntries).into_iter().flatten();
        entries.map(|(_, entry)| entry.len()).max().unwrap_or(0)
    }

    /// Returns the number of puts and deletions since the last sync.
    #[cfg(test)]
    pub(crate) fn unsynced_operations(&self) -> usize {
        self.0.lock().unsynced.iter().map(Vec::len).sum()
    }

    /// Returns an independent disk with the current contents of this one.
    pub(crate) fn copy(&self) -> Self {
        let visible = Arc::clone(&self.0.lock().visible);
        Self(Arc::new(Mutex::new(DiskImage {
            durable: Keyspaces::clone(&visible),
            visible,
            ..DiskImage::default()
        })))
    }

    /// Makes a sync fail after `syncs` more have succeeded. All operations then fail until the next
    /// crash.
    pub fn fail_sync_after(&self, syncs: u64) {
        self.0.lock().fail_after = Some(syncs);
    }

    /// Returns the number of successful syncs.
    pub fn syncs(&self) -> u64 {
        self.0.lock().syncs
    }

    /// Blocks writes to the Raft log until [`resume`](Self::resume) is called.
    pub fn stall(&self) {
        self.0.lock().stalled = true;
    }

    /// Returns the number of writes that are blocked by a stall.
    pub fn waiting(&self) -> usize {
        self.0.lock().waiting.len()
    }

    /// Ends a stall and performs the blocked writes in order.
    pub fn resume(&self) {
        while self.run_next_write() {}
        self.0.lock().stalled = false;
    }

    /// Performs the oldest blocked write. Returns `false` if there is none.
    pub fn run_next_write(&self) -> bool {
        let Some(next) = self.0.lock().waiting.pop_front() else {
            return false;
        };
        next();
        true
    }

    /// Opens the database on this disk. The handle is valid until the next crash.
    pub(crate) fn attach(&self) -> MemoryStore {
        let generation = self.0.lock().generation;
        MemoryStore {
            disk: self.clone(),
            generation,
        }
    }
}

/// An open database on a [`MemoryDisk`]. After a simulated crash, all of its operations fail, so
/// that the crashed node cannot change the disk.
#[derive(Debug, Clone)]
pub(crate) struct MemoryStore {
    disk: MemoryDisk,
    generation: u64,
}

impl MemoryStore {
    /// Runs `job` immediately, or queues it if the disk is stalled.
    pub fn run_in_order(&self, job: Deferred) {
        let mut image = self.disk.0.lock();
        if image.generation == self.generation && image.stalled {
            image.waiting.push_back(job);
            return;
        }
        drop(image);
        job();
    }

    fn contents(&self) -> MemoryView {
        let image = self.disk.0.lock();
        MemoryView(self.check_usable(&image).map(|()| Arc::clone(&image.visible)))
    }

    fn check_usable(&self, image: &DiskImage) -> Result<(), DiskError> {
        if image.generation != self.generation {
            return Err(DiskError(
                "the database was used after a simulated crash".to_owned(),
            ));
        }
        if image.broken {
            return Err(DiskError("an earlier sync failed".to_owned()));
        }
        Ok(())
    }
}

impl Read for MemoryStore {
    fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Vec<u8>>, DiskError> {
        self.contents().get(keyspace, key)
    }

    fn visit(
        &self,
        keyspace: Keyspace,
        from: &[u8],
        until: Option<&[u8]>,
        visit: Visitor<'_>,
    ) -> Result<(), DiskError> {
        self.contents().visit(keyspace, from, until, visit)
    }
}

impl KvStore for MemoryStore {
    fn write(&self, batch: &[Op], durability: Durability) -> Result<(), DiskError> {
        let mut image = self.disk.0.lock();
        self.check_usable(&image)?;
        apply(Arc::make_mut(&mut image.visible), batch.to_vec());
        image.unsynced.push(batch.to_vec());
        match durability {
            Durability::Synced => image.sync(),
            Durability::Unsynced => Ok(()),
        }
    }

    fn last(&self, keyspace: Keyspace) -> Result<Option<Record>, DiskError> {
        let contents = self.contents();
        let last = contents.records(keyspace)?.last_key_value();
        Ok(last.map(|(key, value)| (key.clone(), value.to_vec())))
    }

    fn flush(&self) -> Result<(), DiskError> {
        let mut image = self.disk.0.lock();
        self.check_usable(&image)?;
        image.sync()
    }

    fn size(&self) -> u64 {
        // The simulation does not estimate the size of a database.
        0
    }

    fn compact(&self, _keyspace: Keyspace, _until: &[u8]) -> Result<(), DiskError> {
        Ok(())
    }

    fn view(&self) -> Box<dyn Read + '_> {
        Box::new(self.contents())
    }

    fn retire(&self) {}
}

impl DiskImage {
    fn sync(&mut self) -> Result<(), DiskError> {
        match self.fail_after {
            Some(0) => {
                self.broken = true;
                return Err(DiskError("the sync failed".to_owned()));
            }
            Some(remaining) => self.fail_after = Some(remaining.saturating_sub(1)),
            None => {}
        }
        self.syncs = self.syncs.saturating_add(1);
        for batch in std::mem::take(&mut self.unsynced) {
            apply(&mut self.durable, batch);
        }
        Ok(())
    }
}

fn apply(keyspaces: &mut Keyspaces, batch: Vec<Op>) {
    for op in batch {
        match op {
            Op::Put(keyspace, key, value) => {
                keyspaces.entry(keyspace).or_default().insert(key, value.into());
            }
            Op::Delete(keyspace, key) => {
                keyspaces.entry(keyspace).or_default().remove(&key);
            }
            Op::DeleteRange(keyspace, from, until) => {
                let records = keyspaces.entry(keyspace).or_default();
                records.retain(|key, _| *key < from || *key >= until);
            }
        }
    }
}

/// A point-in-time view of a disk. If the disk was unusable, every read returns that error.
struct MemoryView(Result<Arc<Keyspaces>, DiskError>);

impl MemoryView {
    fn records(&self, keyspace: Keyspace) -> Result<&Records, DiskError> {
        static EMPTY: Records = Records::new();
        let keyspaces = self.0.as_ref().map_err(DiskError::clone)?;
        Ok(keyspaces.get(&keyspace).unwrap_or(&EMPTY))
    }
}

impl Read for MemoryView {
    fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Vec<u8>>, DiskError> {
        Ok(self.records(keyspace)?.get(key).map(|value| value.to_vec()))
    }

    fn visit(
        &self,
        keyspace: Keyspace,
        from: &[u8],
        until: Option<&[u8]>,
        visit: Visitor<'_>,
    ) -> Result<(), DiskError> {
        let records = self.records(keyspace)?;
        for (key, value) in records.range::<[u8], _>((Bound::Included(from), Bound::Unbounded)) {
            if until.is_some_and(|until| key.as_slice() >= until) || !visit(key, value) {
                break;
            }
        }
        Ok(())
    }
}

impl fmt::Debug for DiskImage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DiskImage")
            .field("generation", &self.generation)
            .field("syncs", &self.syncs)
            .field("unsynced", &self.unsynced.len())
            .field("stalled", &self.stalled)
            .field("broken", &self.broken)
            .finish_non_exhaustive()
    }
}
