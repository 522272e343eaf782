//! The history: a separate database for old audit entries and their seals. The entries are stored
//! in compressed blocks.
//!
//! Moving sealed entries out of the state keeps the state and its snapshots small. Each node moves
//! and prunes its entries independently.
//!
//! A node that has installed a snapshot lacks the entries that the sender had already moved. The
//! history tracks these gaps, and the `cluster` crate backfills them from peers. It fetches the
//! newest entries first, so that each range can be verified against the hash chain that follows it.
//! Entries that any node has pruned do not count as a gap.
//!
//! "The state" is the database that holds the replicated state, including the newest audit entries.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use haltgate_archive::block::{self, Block};
use haltgate_archive::{EntryRange, SEGMENT_ENTRIES, Segment};
use haltgate_audit::{Entry, Seal, chain};
use haltgate_state_machine::row::{Key, Read as _, Row};
use parking_lot::Mutex;

use crate::audit::reader::{self, BlockCache, ChainView, first_sequence};
use crate::context::StoreContext;
use crate::db_keys;
use crate::error::{BackfillError, StoreError};
use crate::fail_point;
use crate::format::codec;
use crate::kv::{Durability, Keyspace, KvStore, Op, Read};
use crate::state::rows::DbRows;

/// A handle to a node's history of old audit entries.
#[derive(Debug, Clone)]
pub struct History {
    // Fields are dropped in order, so the databases are closed before the directory is unlocked.
    db: Arc<dyn KvStore>,
    ctx: StoreContext,
    /// The number of recent entries that stay in the state.
    recent_entries: u64,
    /// Serializes changes, because each one reads and rewrites the list of gaps.
    write_lock: Arc<Mutex<()>>,
    /// The number of missing entries at the last check.
    missing_count: Arc<AtomicU64>,
    /// The total size of the blocks and seals. Each write also stores it in the database.
    bytes: Arc<AtomicU64>,
    /// The size of the records that were pruned since the last compaction.
    uncompacted_bytes: Arc<AtomicU64>,
    block_cache: Arc<BlockCache>,
}

/// The result of copying entries from the state to the history.
struct Copied {
    /// The first entry that was not copied.
    next: u64,
    /// The total size of the copied entries and seals.
    bytes: usize,
    /// The keys of the copied seals.
    seals: Vec<Vec<u8>>,
}

/// The default number of recent audit entries that stay in the state, and therefore in snapshots.
/// This is about 10 MB, or a few seconds at full load.
pub const RECENT_ENTRIES: u64 = 16_384;
/// The number of entries in a block. Reading one entry requires hashing its whole block, which
/// takes less than a millisecond.
const BLOCK_ENTRIES: usize = 128;
/// A block ends earlier if the large fields of its entries, such as guards, reach this size.
const BLOCK_BYTES: usize = 256 << 10;
/// The number of entries after which a write batch ends. A batch always contains whole seals.
const ENTRIES_PER_WRITE: usize = 1_024;
/// Compaction rewrites whole files, so it runs only after an eighth of the history has been pruned.
const COMPACTION_DIVISOR: u64 = 8;
/// A segment also ends with each hour of log time, so that a quiet cluster archives its entries.
const SEGMENT_NANOS: u64 = 3_600 * 1_000_000_000;
/// Copied entries are deleted from the state after this many compressed bytes, which limits the
/// disk space used by duplicates.
const STEP_BYTES: usize = 16 << 20;

impl History {
    pub(crate) fn open(
        ctx: StoreContext,
        db: Arc<dyn KvStore>,
        recent_entries: u64,
    ) -> Result<Self, StoreError> {
        let decode = |bytes: &[u8]| codec::decode_exact::<u64>(bytes);
        let bytes = codec::read(
            db.as_ref(),
            Keyspace::StateMeta,
            db_keys::HISTORY_BYTES,
            "size of the history",
            decode,
        )?;
        let history = Self {
            db,
            ctx,
            recent_entries,
            write_lock: Arc::default(),
            missing_count: Arc::default(),
            bytes: Arc::new(AtomicU64::new(bytes.unwrap_or(0))),
            uncompacted_bytes: Arc::default(),
            block_cache: Arc::default(),
        };
        // Initialize `missing_count`.
        history.newest_gap()?;
        Ok(history)
    }

    /// Moves sealed entries, except for the most recent ones, from the state to the history.
    ///
    /// After each step it sleeps for as long as the step took, to leave half of the disk's time to
    /// other writers.
    ///
    /// # Errors
    /// Fails if the disk is full or fails. No entries are lost.
    pub async fn move_sealed(&self) -> Result<(), StoreError> {
        loop {
            let elapsed = self.ctx.executor.stopwatch();
            if !self.run(Self::move_step).await? {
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
    pub fn newest_gap(&self) -> Result<Option<EntryRange>, StoreError> {
        let state = self.ctx.current.state();
        let gaps = self.gaps(state.db.view().as_ref())?;
        let counts = gaps.iter().map(|gap| gap.count());
        self.missing_count
            .store(counts.fold(0, u64::saturating_add), Ordering::Relaxed);
        Ok(gaps.last().copied())
    }

    /// Returns the number of missing entries as of the last call to
    /// [`newest_gap`](Self::newest_gap).
    pub fn missing_count(&self) -> u64 {
        self.missing_count.load(Ordering::Relaxed)
    }

    /// Moves the sealed entries that would be lost when `new_state` replaces the active state.
    /// These are the entries that precede the first one in `new_state`.
    ///
    /// # Errors
    /// Fails if the disk is full or fails.
    pub(crate) fn copy_before(&self, new_state: &dyn Read) -> Result<(), StoreError> {
        let _guard = self.write_lock.lock();
        let state = self.ctx.current.state();
        let view = state.db.view();
        let until = first_sequence(new_state)?.unwrap_or(u64::MAX).saturating_sub(1);
        match first_sequence(view.as_ref())? {
            Some(first) if first <= until => self.copy(view.as_ref(), first, until, usize::MAX).map(drop),
            _ => Ok(()),
        }
    }

    /// Returns the total size of the blocks and seals in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns the range from the oldest to the newest entry in the history. It may contain gaps.
    ///
    /// # Errors
    /// Fails if the database fails or is corrupt.
    pub fn stored_range(&self) -> Result<Option<EntryRange>, StoreError> {
        let oldest = reader::seals(self.db.as_ref(), 0, u64::MAX, 1)?.pop();
        let to = self.newest()?;
        Ok(oldest.map(|seal| EntryRange { from: seal.from, to }))
    }

    /// Returns the range of the first segment in `within` that this node has, or `None` if that
    /// segment is not complete yet. A segment of large entries can end before this range does.
    ///
    /// # Errors
    /// Fails if a database fails or is corrupt.
    pub async fn segment_range(&self, within: EntryRange) -> Result<Option<EntryRange>, StoreError> {
        self.run(move |history| history.find_segment(history.ctx.current.state().db.view().as_ref(), within))
            .await
    }

    /// Reads the first segment in `within` that this node has. The result is empty if that segment
    /// is not complete yet.
    ///
    /// # Errors
    /// Fails if a database fails or is corrupt.
    pub async fn next_segment(&self, within: EntryRange) -> Result<Segment, StoreError> {
        self.run(move |history| {
            let state = history.ctx.current.state();
            let view = state.db.view();
            let mut remaining = history.find_segment(view.as_ref(), within)?;
            let mut segment = Segment::with_capacity(remaining.map_or(0, EntryRange::count));
            while let Some(range) = remaining.filter(|_| !segment.is_full())
                && let Some((seal, entries)) = history.chain(view.as_ref()).sealed_range(range.from)?
            {
                remaining = range.within(seal.to.saturating_add(1), u64::MAX);
                segment.push(seal, entries);
            }
            Ok(segment)
        })
        .await
    }

    /// Deletes the entries up to `to`, which must be the last entry of a seal. A block that also
    /// has later entries remains until those are pruned.
    ///
    /// # Errors
    /// Fails if the database fails.
    pub async fn prune(&self, to: u64) -> Result<(), StoreError> {
        self.run(move |history| history.delete_to(to)).await
    }

    /// Returns the free space of an archive directory, or `None` if it is on the data disk.
    ///
    /// # Errors
    /// Fails if the directory is missing, or if it is on the data disk and would use the space that
    /// calls need.
    pub async fn check_archive_space(&self, directory: PathBuf) -> Result<Option<u64>, StoreError> {
        self.run(move |history| {
            let disk = history.ctx.data_dir.disk_monitor();
            let checked = disk.free_bytes_elsewhere(&directory).and_then(|free_bytes| {
                if free_bytes.is_none() {
                    disk.check_space_for(disk.space().min_free_bytes)?;
                }
                Ok(free_bytes)
            });
            checked.map_err(StoreError::io(format!("writing to {}", directory.display())))
        })
        .await
    }

    /// Checks that a segment from a peer is authentic and directly precedes `next`, and returns it.
    ///
    /// # Errors
    /// Fails if the entries do not link to `next`, or if a seal is invalid.
    pub async fn verify(&self, segment: Segment, next: Entry) -> Result<Segment, StoreError> {
        self.run(move |history| {
            verify(history.ctx.current.state().db.as_ref(), &segment, &next)?;
            Ok(segment)
        })
        .await
    }

    /// Verifies and stores sealed entries from a peer. They must be at the end of the newest gap.
    ///
    /// # Errors
    /// Fails if the entries do not link to the stored ones, if the seal is invalid, or if the disk
    /// is full or fails.
    pub async fn backfill(&self, segment: Segment) -> Result<(), StoreError> {
        self.run(move |history| history.verify_and_store(segment)).await
    }

    fn find_segment(&self, state: &dyn Read, within: EntryRange) -> Result<Option<EntryRange>, StoreError> {
        let chain = self.chain(state);
        let first_seal = |db: &dyn Read| reader::seals(db, within.from, u64::MAX, 1);
        let first_seals = [first_seal(self.db.as_ref())?, first_seal(state)?].concat();
        let from = first_seals.iter().map(|seal| seal.from).min();
        let (Some(from), Some(head)) = (from.filter(|from| *from <= within.to), reader::audit_head(state)?)
        else {
            return Ok(None);
        };
        // Wait while earlier entries are being backfilled, so that the segments are not fragmented.
        let is_backfilling = from > within.from && self.gaps(state)?.iter().any(|gap| gap.contains(from - 1));
        if is_backfilling || from > head.sealed_to {
            return Ok(None);
        }
        let hour = |sequence| {
            let entry = chain.entry(sequence)?;
            Ok::<_, StoreError>(entry.map(|entry| entry.timestamp.nanos() / SEGMENT_NANOS))
        };
        let (first_hour, limit) = (hour(from)?, within.to.min(from.next_multiple_of(SEGMENT_ENTRIES)));
        // This is the usual result, so avoid reading all seals for it.
        if head.sealed_to < limit && hour(head.head.sequence)? == first_hour {
            return Ok(None);
        }
        let mut next = from;
        while next <= limit {
            match (hour(next), chain.seals_from(next, 1)) {
                (Ok(Some(hour)), _) if Some(hour) != first_hour => break,
                (_, Err(StoreError::NotBackfilled(_) | StoreError::Pruned(_))) => break,
                (Err(error), _) | (_, Err(error)) => return Err(error),
                (Ok(_), Ok(seals)) => match seals.first() {
                    Some(seal) => next = seal.to.saturating_add(1),
                    None => return Ok(None),
                },
            }
        }
        Ok((next > from).then(|| EntryRange { from, to: next - 1 }))
    }

    fn delete_to(&self, to: u64) -> Result<(), StoreError> {
        fail_point!(BeforePruning);
        let next = to.saturating_add(1);
        let ends = [
            (Keyspace::Audit, db_keys::number(next).to_vec()),
            (Keyspace::Rows, db_keys::encode(&Key::Seal(next))),
        ];
        let guard = self.write_lock.lock();
        let (mut deleted, mut ops) = (0, Vec::new());
        for (keyspace, until) in &ends {
            self.db.visit(*keyspace, &[], Some(until), &mut |key, value| {
                deleted += key.len() + value.len();
                true
            })?;
            ops.push(Op::DeleteRange(*keyspace, vec![0], until.clone()));
        }
        let deleted = u64::try_from(deleted).unwrap_or(u64::MAX);
        self.write(ops, self.bytes().saturating_sub(deleted))?;
        drop(guard);
        fail_point!(EntriesPruned);
        let uncompacted = self.uncompacted_bytes.fetch_add(deleted, Ordering::Relaxed);
        if uncompacted.saturating_add(deleted) >= self.bytes() / COMPACTION_DIVISOR {
            self.uncompacted_bytes.store(0, Ordering::Relaxed);
            for (keyspace, until) in &ends {
                self.db.compact(*keyspace, until)?;
            }
        }
        Ok(())
    }

    /// Moves up to about `STEP_BYTES`. Returns whether more entries may remain.
    fn move_step(&self) -> Result<bool, StoreError> {
        let _guard = self.write_lock.lock();
        let state = self.ctx.current.state();
        let view = state.db.view();
        let audit_head = DbRows(view.as_ref()).chain().map_err(StoreError::corrupt)?;
        let (Some(audit_head), Some(first)) = (audit_head, first_sequence(view.as_ref())?) else {
            return Ok(false);
        };
        let until = audit_head.head.sequence.saturating_sub(self.recent_entries);
        // Every range deletion leaves a tombstone that slows down later reads, so wait until at
        // least `recent_entries` entries can be moved to the history at once.
        if until < first.saturating_add(self.recent_entries) {
            return Ok(false);
        }
        let copied = self.copy(view.as_ref(), first, until, STEP_BYTES)?;
        drop(view);
        if copied.next == first {
            return Ok(false);
        }
        fail_point!(EntriesCopied);
        // INVARIANT: An entry is deleted from the state only after it is durable in the history.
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

    /// Durably copies the sealed entries in `first..=until` from `state` to the history, stopping
    /// after about `bytes_max` bytes.
    fn copy(&self, state: &dyn Read, first: u64, until: u64, bytes_max: usize) -> Result<Copied, StoreError> {
        let (mut next, mut bytes, mut seals) = (first, 0, Vec::new());
        // Record the gaps with each write. The gap between the history and the state is otherwise
        // derived from the history's last entry, which this copy changes.
        let (gaps, newest) = (self.gaps(state)?, self.newest()?);
        while bytes < bytes_max {
            let found = reader::seals(state, next, until.saturating_add(1), BLOCK_ENTRIES)?;
            if found.is_empty() {
                break;
            }
            let mut segment = Segment::default();
            for seal in found {
                next = seal.to.saturating_add(1);
                seals.push(db_keys::encode(&Key::Seal(seal.to)));
                // After a crash, the state can have entries that were already copied.
                if seal.to > newest {
                    let entries = reader::entries(state, seal.from, seal.entry_count())?;
                    segment.push(seal, entries);
                }
                if segment.entries().len() >= ENTRIES_PER_WRITE {
                    break;
                }
            }
            if segment.range().is_some() {
                bytes += self.store(segment, &gaps)?;
            }
            fail_point!(EntriesHalfCopied);
        }
        self.db.flush()?;
        Ok(Copied { next, bytes, seals })
    }

    /// Stores entries from a peer and shrinks the newest gap accordingly.
    fn verify_and_store(&self, segment: Segment) -> Result<(), StoreError> {
        let EntryRange { from, to } = segment.range().ok_or(BackfillError::NotMissing(0))?;
        let _guard = self.write_lock.lock();
        let state = self.ctx.current.state();
        let view = state.db.view();
        let mut gaps = self.gaps(view.as_ref())?;
        let gap = gaps.pop().filter(|gap| gap.to == to);
        let gap = gap.ok_or(BackfillError::NotMissing(to))?;
        if from < gap.from {
            return Err(BackfillError::Overlap(from).into());
        }
        let next = self.chain(view.as_ref()).entry(to.saturating_add(1))?;
        verify(
            view.as_ref(),
            &segment,
            &next.ok_or(BackfillError::OtherChain(to))?,
        )?;
        gaps.extend(gap.within(0, from.saturating_sub(1)));
        self.store(segment, &gaps).map(drop)
    }

    /// Returns all gaps, oldest first. These are the recorded gaps, plus any gap that installing a
    /// snapshot has left between the history and the state.
    fn gaps(&self, state: &dyn Read) -> Result<Vec<EntryRange>, StoreError> {
        let db = self.db.as_ref();
        let decode = |bytes: &[u8]| codec::decode_exact::<Vec<(u64, u64)>>(bytes);
        let name = "history's list of gaps";
        let recorded = codec::read(db, Keyspace::StateMeta, db_keys::MISSING, name, decode)?;
        let recorded = recorded.unwrap_or_default().into_iter();
        let mut gaps: Vec<EntryRange> = recorded.map(|(from, to)| EntryRange { from, to }).collect();
        let from = self.newest()?.saturating_add(1);
        if let Some(to) = first_sequence(state)?.map(|first| first.saturating_sub(1))
            && from <= to
        {
            gaps.push(EntryRange { from, to });
        }
        let first = reader::retention(state)?.pruned_to.saturating_add(1);
        Ok(gaps
            .iter()
            .filter_map(|gap| gap.within(first, u64::MAX))
            .collect())
    }

    /// Returns the sequence number of the newest entry in the history, or 0 if it is empty.
    fn newest(&self) -> Result<u64, StoreError> {
        let last = self.db.last(Keyspace::Audit)?;
        last.map_or(Ok(0), |(key, _)| {
            db_keys::read_number(&key).map_err(StoreError::corrupt)
        })
    }

    /// Returns a view of the whole audit log. `recent` is a view of the state.
    fn chain<'v>(&'v self, recent: &'v dyn Read) -> ChainView<'v> {
        ChainView {
            recent,
            history: self.db.as_ref(),
            cache: &self.block_cache,
        }
    }

    /// Writes entries, their seals and the list of gaps, unless the disk is almost full. Returns
    /// the size of the new records.
    fn store(&self, segment: Segment, gaps: &[EntryRange]) -> Result<usize, StoreError> {
        let fits = self.ctx.data_dir.disk_monitor().check_space_for(0);
        fits.map_err(StoreError::io("updating the audit history"))?;
        segment.check_coverage().map_err(StoreError::corrupt)?;
        let mut ops = Vec::from_iter(segment.seals().iter().map(put_seal));
        ops.extend(put_blocks(segment.into_entries())?);
        let added = crate::kv::size(&ops);
        ops.push(put_gaps(gaps));
        self.write(
            ops,
            self.bytes()
                .saturating_add(u64::try_from(added).unwrap_or(u64::MAX)),
        )?;
        Ok(added)
    }

    /// Writes a batch without syncing. `bytes` is the size of the history afterward.
    fn write(&self, mut ops: Vec<Op>, bytes: u64) -> Result<(), StoreError> {
        ops.push(Op::put(
            Keyspace::StateMeta,
            db_keys::HISTORY_BYTES,
            haltgate_state_machine::row::bytes(&bytes),
        ));
        self.db.write(&ops, Durability::Unsynced)?;
        self.bytes.store(bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Runs `job` on a thread that may block.
    async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Self) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let history = self.clone();
        let job = move || job(&history);
        self.ctx.executor.run("updating the audit history", job).await?
    }
}

/// Checks entries from a peer, which is not trusted. They must form a hash chain that leads to
/// `next`, and each seal must be signed with a registered key.
fn verify(state: &dyn Read, segment: &Segment, next: &Entry) -> Result<(), StoreError> {
    if segment.check_coverage().is_err() || !chain::is_chain_leading_to(segment.entries(), next) {
        return Err(BackfillError::OtherChain(next.sequence.saturating_sub(1)).into());
    }
    let keys = DbRows(state)
        .keys()
        .map_err(StoreError::corrupt)?
        .unwrap_or_default();
    let first_key = keys.iter().map(|key| key.registered_at).min();
    for (seal, entries) in segment.sealed_ranges() {
        let key = keys.signing(&seal.key_id, seal.to).map_err(BackfillError::Seal)?;
        seal.verify(key, entries).map_err(BackfillError::Seal)?;
        // A verifier reads the log from the start, so only the first key may sign entries that
        // precede its own registration.
        if key.registered_at > seal.to && Some(key.registered_at) != first_key {
            return Err(BackfillError::LateKey(seal.to).into());
        }
    }
    Ok(())
}

/// Returns the operations that store entries as blocks, each under the number of its last entry.
fn put_blocks(entries: Vec<Entry>) -> Result<Vec<Op>, StoreError> {
    let (mut ops, mut pending, mut bytes) = (Vec::new(), Vec::new(), 0);
    let mut entries = entries.into_iter().peekable();
    while let Some(entry) = entries.next() {
        let sequence = entry.sequence;
        bytes += block::variable_bytes(&entry);
        pending.push(entry);
        if pending.len() >= BLOCK_ENTRIES || bytes >= BLOCK_BYTES || entries.peek().is_none() {
            let block = Block::new(pending.drain(..)).map_err(StoreError::corrupt)?;
            ops.push(Op::put(
                Keyspace::Audit,
                &db_keys::number(sequence),
                haltgate_state_machine::row::bytes(&block),
            ));
            bytes = 0;
        }
    }
    Ok(ops)
}

fn put_seal(seal: &Seal) -> Op {
    let key = db_keys::encode(&Key::Seal(seal.to));
    Op::Put(
        Keyspace::Rows,
        key,
        haltgate_state_machine::row::bytes(&Row::Seal(seal.clone())),
    )
}

/// Returns the operation that records the list of gaps.
fn put_gaps(gaps: &[EntryRange]) -> Op {
    let gaps: Vec<(u64, u64)> = gaps.iter().map(|gap| (gap.from, gap.to)).collect();
    Op::put(
        Keyspace::StateMeta,
        db_keys::MISSING,
        haltgate_state_machine::row::bytes(&gaps),
    )
}
