//! The archive: a separate database for old audit entries and their seals. A seal contains the
//! signatures for a range of entries.
//!
//! Moving sealed entries out of the state keeps the state and its snapshots from growing with the
//! history of the cluster. Each node archives independently.
//!
//! A node that has installed a snapshot lacks the entries that the sender had already archived. The
//! archive tracks these gaps, and the `cluster` crate backfills them from peers. It fetches the
//! newest entries first, so that each range can be verified against the hash chain that follows it.
//!
//! "The state" is the database that holds the replicated state, including the newest audit entries.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use audit::{Entry, Seal, chain};
use machine::row::{Key, Read as _, Row, Rows as _};
use parking_lot::Mutex;

use crate::audit::reader::{ChainView, first_sequence};
use crate::context::StoreContext;
use crate::db_keys;
use crate::error::{BackfillError, StoreError};
use crate::fault_injection::fail_point;
use crate::kv::{Durability, Keyspace, KvStore, Op, Read};
use crate::raft::codec;
use crate::state::rows::DbRows;

/// A handle to a node's archive of old audit entries.
#[derive(Debug, Clone)]
pub struct Archive {
    // Fields are dropped in order, so the databases are closed before the directory is unlocked.
    db: Arc<dyn KvStore>,
    ctx: StoreContext,
    /// The number of recent entries that stay in the state.
    recent_entries: u64,
    /// Serializes changes, because each one reads and rewrites the list of gaps.
    write_lock: Arc<Mutex<()>>,
    /// The number of missing entries at the last check.
    missing_count: Arc<AtomicU64>,
}

/// The result of copying entries from the state to the archive.
struct Copied {
    /// The first entry that was not copied.
    next: u64,
    /// The total size of the copied entries and seals.
    bytes: usize,
    /// The keys of the copied seals.
    seals: Vec<Vec<u8>>,
}

/// A range of audit entries that this node does not have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gap {
    /// The sequence number of the first missing entry.
    pub from: u64,
    /// The sequence number of the last missing entry.
    pub to: u64,
}

/// The default number of recent audit entries that stay in the state, and therefore in snapshots.
/// This is about 10 MB, or a few seconds at full load.
pub const RECENT_ENTRIES: u64 = 16_384;
/// The number of seals that one write copies, together with their entries.
const SEALS_PER_WRITE: usize = 16;
/// Copied entries are deleted from the state after this many bytes, which limits the disk space
/// used by duplicates.
const STEP_BYTES: usize = 64 << 20;

impl Archive {
    pub(crate) fn open(
        ctx: StoreContext,
        db: Arc<dyn KvStore>,
        recent_entries: u64,
    ) -> Result<Self, StoreError> {
        let archive = Self {
            db,
            ctx,
            recent_entries,
            write_lock: Arc::default(),
            missing_count: Arc::default(),
        };
        // Initialize `missing_count`.
        archive.newest_gap()?;
        Ok(archive)
    }

    /// Moves sealed entries, except for the most recent ones, from the state to the archive.
    ///
    /// After each step it sleeps for as long as the step took, to leave half of the disk's time to
    /// other writers.
    ///
    /// # Errors
    /// Fails if the disk is full or fails. No entries are lost.
    pub async fn archive_sealed(&self) -> Result<(), StoreError> {
        loop {
            let elapsed = self.ctx.executor.stopwatch();
            if !self.run(Self::archive_step).await? {
                return Ok(());
            }
            tokio::time::sleep(elapsed()).await;
        }
    }

    /// Returns the newest range of missing entries, and updates
    /// [`missing_count`](Self::missing_count).
    ///
    /// # Errors
    /// Fails if a database fails or is corrupt.
    pub fn newest_gap(&self) -> Result<Option<Gap>, StoreError> {
        let state = self.ctx.current.state();
        let gaps = self.gaps(state.db.view().as_ref())?;
        let counts = gaps
            .iter()
            .map(|gap| gap.to.saturating_sub(gap.from).saturating_add(1));
        self.missing_count
            .store(counts.fold(0, u64::saturating_add), Ordering::Relaxed);
        Ok(gaps.last().copied())
    }

    /// Returns the number of missing entries as of the last call to
    /// [`newest_gap`](Self::newest_gap).
    pub fn missing_count(&self) -> u64 {
        self.missing_count.load(Ordering::Relaxed)
    }

    /// Archives the sealed entries that would be lost when `new_state` replaces the active state.
    /// These are the entries that precede the first one in `new_state`.
    ///
    /// # Errors
    /// Fails if the disk is full or fails.
    pub(crate) fn archive_before(&self, new_state: &dyn Read) -> Result<(), StoreError> {
        let _guard = self.write_lock.lock();
        let state = self.ctx.current.state();
        let view = state.db.view();
        let until = first_sequence(new_state)?.unwrap_or(u64::MAX).saturating_sub(1);
        match first_sequence(view.as_ref())? {
            Some(first) if first <= until => self.copy(view.as_ref(), first, until, usize::MAX).map(drop),
            _ => Ok(()),
        }
    }

    /// Returns the seal that ends at entry `to` and the entries that it covers, or `None` if this
    /// node does not have them.
    ///
    /// # Errors
    /// Fails if a database fails or is corrupt.
    pub async fn sealed(&self, to: u64) -> Result<Option<(Seal, Vec<Entry>)>, StoreError> {
        self.run(move |archive| {
            let state = archive.ctx.current.state();
            let view = state.db.view();
            let chain = archive.chain(view.as_ref());
            let found = match chain.seals_from(to, 1) {
                Err(StoreError::NotBackfilled(_)) => return Ok(None),
                found => found?.into_iter().find(|seal| seal.to == to),
            };
            let Some(seal) = found else { return Ok(None) };
            let entries = chain.entries(seal.from, seal.entry_count())?;
            Ok((entries.len() == seal.entry_count()).then_some((seal, entries)))
        })
        .await
    }

    /// Verifies and stores sealed entries from a peer. They must be at the end of the newest gap.
    ///
    /// # Errors
    /// Fails if the entries do not link to the stored ones, if the seal is invalid, or if the disk
    /// is full or fails.
    pub async fn backfill(&self, seal: Seal, entries: Vec<Entry>) -> Result<(), StoreError> {
        self.run(move |archive| archive.verify_and_store(&seal, &entries))
            .await
    }

    /// Archives up to about `STEP_BYTES`. Returns whether more entries may remain.
    fn archive_step(&self) -> Result<bool, StoreError> {
        let _guard = self.write_lock.lock();
        let state = self.ctx.current.state();
        let view = state.db.view();
        let audit_head = DbRows(view.as_ref()).chain().map_err(StoreError::corrupt)?;
        let (Some(audit_head), Some(first)) = (audit_head, first_sequence(view.as_ref())?) else {
            return Ok(false);
        };
        let until = audit_head.head.sequence.saturating_sub(self.recent_entries);
        // Every range deletion leaves a tombstone that slows down later reads, so wait until at
        // least `recent_entries` entries can be archived at once.
        if until < first.saturating_add(self.recent_entries) {
            return Ok(false);
        }
        let copied = self.copy(view.as_ref(), first, until, STEP_BYTES)?;
        drop(view);
        if copied.next == first {
            return Ok(false);
        }
        fail_point!(EntriesArchived);
        // INVARIANT: An entry is deleted from the state only after it is durable in the archive.
        let (from, until) = (db_keys::number(0), db_keys::number(copied.next));
        let seals = copied
            .seals
            .into_iter()
            .map(|seal| Op::Delete(Keyspace::Rows, seal));
        let entries = Op::DeleteRange(Keyspace::Audit, from.to_vec(), until.to_vec());
        let ops: Vec<Op> = seals.chain([entries]).collect();
        state.db.write(&ops, Durability::Unsynced)?;
        fail_point!(EntriesLeftState);
        let has_more = copied.bytes >= STEP_BYTES;
        if has_more {
            // Automatic compaction would not reach these old tables.
            state.db.compact(Keyspace::Audit, &until)?;
        }
        Ok(has_more)
    }

    /// Durably copies the sealed entries in `first..=until` from `state` to the archive, stopping
    /// after about `bytes_max` bytes.
    fn copy(&self, state: &dyn Read, first: u64, until: u64, bytes_max: usize) -> Result<Copied, StoreError> {
        let (mut next, mut bytes, mut seals) = (first, 0, Vec::new());
        // Record the gaps with the first write. The gap between the archive and the state is
        // otherwise derived from the archive's last entry, which this copy changes.
        let mut ops = vec![put_gaps(&self.gaps(state)?)];
        while bytes < bytes_max {
            // The key of a seal is the last sequence number that it covers.
            let (start, end) = (Key::Seal(next), Key::Seal(until.saturating_add(1)));
            let found = DbRows(state).scan(&start, &end, SEALS_PER_WRITE);
            let found = found.map_err(StoreError::corrupt)?;
            let Some((Key::Seal(to), _)) = found.last() else {
                break;
            };
            let (from_key, until_key) = (db_keys::number(next), db_keys::number(to.saturating_add(1)));
            next = to.saturating_add(1);
            state.visit(Keyspace::Audit, &from_key, Some(&until_key), &mut |key, value| {
                bytes = value.len().saturating_add(bytes);
                ops.push(Op::Put(Keyspace::Audit, key.to_vec(), value.to_vec()));
                true
            })?;
            for (key, row) in found {
                let (key, row) = (db_keys::encode(&key), machine::row::bytes(&row));
                bytes = row.len().saturating_add(bytes);
                ops.push(Op::Put(Keyspace::Rows, key.clone(), row));
                seals.push(key);
            }
            self.write(&std::mem::take(&mut ops))?;
            fail_point!(EntriesHalfArchived);
        }
        self.db.flush()?;
        Ok(Copied { next, bytes, seals })
    }

    /// Stores entries from a peer and shrinks the newest gap accordingly.
    ///
    /// The peer is not trusted. The entries must form a hash chain that leads to the stored entry
    /// after the gap, and the seal must be signed with a registered key.
    fn verify_and_store(&self, seal: &Seal, entries: &[Entry]) -> Result<(), StoreError> {
        let _guard = self.write_lock.lock();
        let state = self.ctx.current.state();
        let view = state.db.view();
        let mut gaps = self.gaps(view.as_ref())?;
        let gap = gaps.last_mut().filter(|gap| gap.to == seal.to);
        let gap = gap.ok_or(BackfillError::NotMissing(seal.to))?;
        let next = self.chain(view.as_ref()).entry(seal.to.saturating_add(1))?;
        if seal.from < gap.from {
            return Err(BackfillError::Overlap(seal.from).into());
        }
        if entries.first().map(|entry| entry.sequence) != Some(seal.from)
            || !next.is_some_and(|next| chain::is_chain_leading_to(entries, &next))
        {
            return Err(BackfillError::OtherChain(seal.to).into());
        }
        let keys = DbRows(view.as_ref()).keys().map_err(StoreError::corrupt)?;
        let keys = keys.unwrap_or_default();
        let verified = keys
            .signing(&seal.key_id, seal.to)
            .and_then(|key| seal.verify(key, entries).map(|()| key.registered_at));
        let registered_at = verified.map_err(BackfillError::Seal)?;
        // A verifier reads the log from the start, so only the first key may sign entries that
        // precede its own registration.
        let first_key = keys.iter().map(|key| key.registered_at).min();
        if registered_at > seal.to && Some(registered_at) != first_key {
            return Err(BackfillError::LateKey(seal.to).into());
        }
        if seal.from > gap.from {
            gap.to = seal.from.saturating_sub(1);
        } else {
            gaps.pop();
        }
        let puts = entries.iter().map(codec::put_audit_entry);
        let key = db_keys::encode(&Key::Seal(seal.to));
        let seal = Op::Put(Keyspace::Rows, key, machine::row::bytes(&Row::Seal(seal.clone())));
        self.write(&puts.chain([seal, put_gaps(&gaps)]).collect::<Vec<_>>())
    }

    /// Returns all gaps, oldest first. These are the recorded gaps, plus any gap that installing a
    /// snapshot has left between the archive and the state.
    fn gaps(&self, state: &dyn Read) -> Result<Vec<Gap>, StoreError> {
        let db = self.db.as_ref();
        let decode = |bytes: &[u8]| codec::decode_exact::<Vec<(u64, u64)>>(bytes);
        let name = "archive's list of gaps";
        let recorded = codec::read(db, Keyspace::StateMeta, db_keys::MISSING, name, decode)?;
        let recorded = recorded.unwrap_or_default().into_iter();
        let mut gaps: Vec<Gap> = recorded.map(|(from, to)| Gap { from, to }).collect();
        let newest = db
            .last(Keyspace::Audit)?
            .map(|(key, _)| db_keys::read_number(&key));
        let newest = newest.transpose().map_err(StoreError::corrupt)?;
        let from = newest.map_or(1, |newest| newest.saturating_add(1));
        if let Some(to) = first_sequence(state)?.map(|first| first.saturating_sub(1))
            && from <= to
        {
            gaps.push(Gap { from, to });
        }
        Ok(gaps)
    }

    /// Returns a view of the whole audit log. `recent` is a view of the state.
    fn chain<'v>(&'v self, recent: &'v dyn Read) -> ChainView<'v> {
        ChainView {
            recent,
            archive: self.db.as_ref(),
        }
    }

    /// Writes to the archive without syncing, unless the disk is almost full.
    fn write(&self, ops: &[Op]) -> Result<(), StoreError> {
        let fits = self.ctx.data_dir.disk_monitor().check_space_for(0);
        fits.map_err(StoreError::io("archiving audit entries"))?;
        Ok(self.db.write(ops, Durability::Unsynced)?)
    }

    /// Runs `job` on a thread that may block.
    async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Self) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let archive = self.clone();
        let job = move || job(&archive);
        self.ctx.executor.run("archiving audit entries", job).await?
    }
}

/// Returns the operation that records the list of gaps.
fn put_gaps(gaps: &[Gap]) -> Op {
    let gaps: Vec<(u64, u64)> = gaps.iter().map(|gap| (gap.from, gap.to)).collect();
    Op::put(Keyspace::StateMeta, db_keys::MISSING, machine::row::bytes(&gaps))
}
