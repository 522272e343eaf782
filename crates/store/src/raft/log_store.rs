//! Stores the Raft log entries, the vote and the last purged log ID.
//!
//! Entries, votes, truncations and purges are acknowledged only after they have been synced. A
//! truncation removes conflicting entries from the end of the log, and a purge removes entries that
//! a snapshot covers from its start.
//!
//! Every change to the entries is made in `LogCache` first, so that readers see it immediately, and
//! is then queued on the `Writer`. Reads use the cache, and use the database for older entries.
//!
//! After a crash, the state can be ahead of the log, because a node can apply a committed entry
//! before its own copy is synced. The state then covers the entire log, which is purged at startup.

use std::fmt;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use openraft::base::OptionalSend;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::context::StoreContext;
use crate::db_keys;
use crate::error::{DiskError, StoreError};
use crate::fail_point;
use crate::format::codec;
use crate::format::type_config::{Entry, LogId, Raft, Vote};
use crate::kv::{self, Durability, Keyspace, KvStore, Op, Read};
use crate::raft::log_cache::{self, LogCache, ReadPlan};
use crate::raft::log_writer::Writer;
use crate::snapshot::log_growth::LogGrowth;

/// The write side of the Raft log, which openraft owns.
#[derive(Debug)]
pub struct LogStore(Arc<Log>);

/// The read side of the Raft log, which openraft uses to replicate and apply entries.
#[derive(Debug, Clone)]
pub struct LogReader(Arc<Log>);

/// The size limit of one read, which is also the limit of one replication message. A read always
/// returns at least one entry.
const READ_BYTES_MAX: usize = 1 << 20;

/// The state that `LogStore` and all `LogReader`s share.
#[derive(Debug)]
struct Log {
    // Fields are dropped in order: the writer stops, the database is closed, and the directory is
    // unlocked.
    writer: Writer,
    db: Arc<dyn KvStore>,
    cache: Arc<Mutex<LogCache>>,
    vote: Mutex<Option<Vote>>,
    /// The last entry that is known to be committed. At startup, it is derived from the watermark.
    committed: Mutex<Option<LogId>>,
    growth: LogGrowth,
    ctx: StoreContext,
}

impl LogStore {
    /// Opens the log and checks that it is consistent with the state and the snapshot.
    pub(crate) fn open(
        ctx: StoreContext,
        db: Arc<dyn KvStore>,
        writer: Writer,
        cache_bytes: usize,
    ) -> Result<Self, StoreError> {
        let (current, data_dir) = (&ctx.current, &ctx.data_dir);
        let vote = codec::read(&*db, Keyspace::LogMeta, db_keys::VOTE, "vote", codec::decode_vote)?;
        let purged = codec::read_purged(&*db)?;
        let last_applied = data_dir.watermark()?.checked_sub(1);
        let last = match db.last(Keyspace::LogEntries)? {
            Some((key, value)) => Some(decode_stored(&key, &value)?.log_id),
            None => None,
        };
        let begin = first_index(&*db, purged.map(|id| id.index))?;
        // Detect lost writes on a cluster member. The log or the snapshot must contain every entry
        // below the watermark, and a log with entries must have a vote. The state's applied index
        // cannot be used for this check, because a node can apply a committed entry before it has
        // synced its own copy.
        if !data_dir.identity().cluster_id.is_empty() {
            let snapshot_applied = data_dir.snapshot().and_then(|snapshot| snapshot.info().applied);
            let log_ends = [last, purged, snapshot_applied];
            let last_durable = log_ends.iter().flatten().map(|id| id.index).max();
            if let Some(applied) = last_applied.filter(|applied| Some(*applied) > last_durable) {
                let end = last_durable.map_or("is empty".to_owned(), |index| format!("ends at {index}"));
                return Err(StoreError::Corrupt(format!(
                    "this node has applied entry {applied}, but the log {end}: synced entries are missing"
                )));
            }
            if vote.is_none() && last.is_some() {
                return Err(StoreError::Corrupt(
                    "the log has entries but no vote, so this node could vote twice in one term".to_owned(),
                ));
            }
        }
        // If this entry has been purged, the state already contains its effects.
        let committed = match last_applied.map(db_keys::number) {
            Some(key) => db
                .get(Keyspace::LogEntries, &key)?
                .map(|value| decode_stored(&key, &value)),
            None => None,
        };
        let committed = committed.transpose()?.map(|entry| entry.log_id);
        let cache = LogCache::new(purged, begin, last, cache_bytes);
        current.set_first_unwritten(cache.first_unwritten());
        Ok(Self(Arc::new(Log {
            writer,
            cache: Arc::new(Mutex::new(cache)),
            vote: Mutex::new(vote),
            committed: Mutex::new(committed),
            growth: LogGrowth::new(Arc::clone(&db)),
            db,
            ctx,
        })))
    }

    /// Predicts the last purged log ID after openraft has started. If the state is ahead of the
    /// log, openraft purges the log up to `applied` at startup.
    pub(crate) fn purged_after_startup(&self, applied: Option<LogId>) -> Option<LogId> {
        let cache = self.0.cache.lock();
        if cache.last() < applied {
            applied
        } else {
            cache.purged()
        }
    }

    pub(crate) fn growth(&self) -> LogGrowth {
        self.0.growth.clone()
    }
}

/// Returns the index of the first stored entry, and checks that it directly follows the purged
/// entries.
fn first_index(db: &dyn KvStore, purged: Option<u64>) -> Result<u64, StoreError> {
    let mut found = kv::read_range(db, Keyspace::LogEntries, &[], None, 1, |key, _| index_in_key(key))?;
    let begin = purged.map_or(0, |index| index.saturating_add(1));
    match found.pop() {
        Some(first) if purged.is_some() && first != begin => Err(StoreError::Corrupt(format!(
            "log entry {begin} is missing; the first stored entry is {first}"
        ))),
        Some(first) => Ok(first),
        None => Ok(begin),
    }
}

impl RaftLogStorage<Raft> for LogStore {
    type LogReader = LogReader;

    async fn get_log_state(&mut self) -> Result<LogState<Raft>, io::Error> {
        let cache = self.0.cache.lock();
        Ok(LogState {
            last_purged_log_id: cache.purged(),
            last_log_id: cache.last(),
        })
    }

    async fn get_log_reader(&mut self) -> LogReader {
        LogReader(Arc::clone(&self.0))
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let put = codec::put_vote(vote);
        fail_point!(BeforeVote);
        if crate::injected_bug!(VoteNotSynced) {
            self.0
                .writer
                .submit(vec![put], Durability::Unsynced, Box::new(drop));
        } else {
            self.0.write_synced(vec![put]).await?;
        }
        fail_point!(VoteSynced);
        *self.0.vote.lock() = Some(*vote);
        Ok(())
    }

    /// Keeps the committed log ID only in memory. After a restart, it is derived from the watermark.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        *self.0.committed.lock() = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(*self.0.committed.lock())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Raft>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let put = |entry: &Entry| {
            let key = db_keys::number(entry.log_id.index);
            Op::put(Keyspace::LogEntries, &key, codec::encode_entry(entry))
        };
        let ops: Vec<Op> = entries.iter().map(put).collect();
        self.0.growth.add(&ops);
        let until = entries
            .last()
            .map_or(0, |entry| entry.log_id.index.saturating_add(1));
        self.0.cache.lock().append(&entries)?;
        // The callback must not own the `Log`. If the writer thread dropped the last reference to
        // it, no other thread would wait for the writer to finish.
        let (cache, current) = (Arc::clone(&self.0.cache), Arc::clone(&self.0.ctx.current));
        let done = move |result: Result<(), DiskError>| {
            if result.is_ok() {
                fail_point!(EntriesSynced);
                let mut cache = cache.lock();
                cache.mark_written(until);
                current.set_first_unwritten(cache.first_unwritten());
            }
            callback.io_completed(result.map_err(io::Error::from));
        };
        fail_point!(EntriesReadable);
        let durability = match crate::injected_bug!(AnswerBeforeSync) {
            true => Durability::Unsynced,
            false => Durability::Synced,
        };
        self.0.writer.submit(ops, durability, Box::new(done));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        let from = last.map_or(0, |id| id.index.saturating_add(1));
        // Hide the entries from readers immediately.
        self.0.update_cache(|cache| cache.truncate_after(last));
        fail_point!(BeforeTruncation);
        self.0.write_synced(vec![delete_entries(from, u64::MAX)]).await?;
        fail_point!(TruncationSynced);
        // INVARIANT: Pending appends of the removed entries have now finished, and they may have
        // advanced the written index. Reset it, so that new entries are not considered written.
        self.0.update_cache(|cache| cache.truncate_after(last));
        Ok(())
    }

    /// Deletes the entries up to and including `upto`, after syncing the state that they produced.
    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        if self.0.cache.lock().purged() >= Some(upto) {
            return Ok(());
        }
        if self.0.ctx.current.durable() < Some(upto) {
            self.0.ctx.flush_state().await?;
        }
        fail_point!(BeforePurge);
        self.0.update_cache(|cache| cache.purge(upto));
        let delete = delete_entries(0, upto.index.saturating_add(1));
        self.0
            .write_synced(vec![codec::put_purged(&upto), delete])
            .await?;
        fail_point!(PurgeSynced);
        Ok(())
    }
}

impl RaftLogReader<Raft> for LogReader {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> Result<Vec<Entry>, io::Error>
    where
        RB: RangeBounds<u64> + Clone + fmt::Debug + OptionalSend,
    {
        let (from, until) = bounds(&range);
        self.0.read(from, until, usize::MAX)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(*self.0.vote.lock())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        self.0.read(start, end, READ_BYTES_MAX)
    }

    /// Reads the range in chunks, so that a long range is never in memory all at once.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + fmt::Debug + OptionalSend,
    {
        let (mut next, until) = bounds(&range);
        let log = Arc::clone(&self.0);
        let chunks = std::iter::from_fn(move || {
            let chunk = (next < until).then(|| log.read(next, until, READ_BYTES_MAX))?;
            // An error or an empty chunk ends the stream.
            let last = chunk.as_ref().ok().and_then(|entries| entries.last());
            next = last.map_or(until, |last| last.log_id.index.saturating_add(1));
            Some(chunk.map(|entries| stream::iter(entries).map(Ok::<_, io::Error>)))
        });
        stream::iter(chunks).try_flatten()
    }
}

impl Log {
    /// Modifies the cache, and tells the state machine which entries are on disk, so that it can
    /// compute the watermark.
    fn update_cache(&self, update: impl FnOnce(&mut LogCache)) {
        let mut cache = self.cache.lock();
        update(&mut cache);
        self.ctx.current.set_first_unwritten(cache.first_unwritten());
    }

    /// Writes a batch and waits until it is synced.
    async fn write_synced(&self, ops: Vec<Op>) -> io::Result<()> {
        let (done, written) = oneshot::channel();
        // Sending fails only if the node is shutting down.
        let callback = Box::new(move |result| drop(done.send(result)));
        self.writer.submit(ops, Durability::Synced, callback);
        written.await.map_err(io::Error::other)?.map_err(io::Error::from)
    }

    /// Reads the part of `from..until` that the log contains, up to `bytes_max`.
    fn read(&self, from: u64, until: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        let cache = self.cache.lock();
        let ReadPlan { on_disk, memory } = cache.plan(from, until, bytes_max);
        if on_disk.is_empty() {
            return Ok(memory);
        }
        // Create the view under the lock, so that a later purge or truncation cannot affect it.
        let view = self.db.view();
        drop(cache);
        let mut entries = read_entries(view.as_ref(), on_disk.clone(), bytes_max)?;
        // The cached entries may be added only if the size limit did not cut the disk read short.
        // Otherwise, the result would have a hole.
        let is_complete = entries.last().map(|last| last.log_id.index.saturating_add(1)) == Some(on_disk.end);
        if is_complete {
            let mut bytes = entries.iter().map(log_cache::size).fold(0, usize::saturating_add);
            entries.extend(memory.into_iter().take_while(|entry| {
                bytes = bytes.saturating_add(log_cache::size(entry));
                bytes <= bytes_max
            }));
        }
        Ok(entries)
    }
}

/// Reads a range of entries from disk, up to `bytes_max`. A missing entry is an error.
fn read_entries(view: &dyn Read, range: std::ops::Range<u64>, bytes_max: usize) -> io::Result<Vec<Entry>> {
    let mut entries: Vec<Entry> = Vec::new();
    let mut failure = None;
    let mut expected = range.start;
    let mut bytes = 0_usize;
    let (from, until) = (db_keys::number(range.start), db_keys::number(range.end));
    view.visit(
        Keyspace::LogEntries,
        &from,
        Some(&until),
        &mut |key, value| match decode_stored(key, value) {
            Ok(stored) if stored.log_id.index == expected => {
                bytes = bytes.saturating_add(log_cache::size(&stored));
                if !entries.is_empty() && bytes > bytes_max {
                    return false;
                }
                expected = expected.saturating_add(1);
                entries.push(stored);
                true
            }
            Ok(stored) => {
                failure = Some(StoreError::Corrupt(format!(
                    "log entry {expected} is missing; the next stored entry is {}",
                    stored.log_id.index
                )));
                false
            }
            Err(error) => {
                failure = Some(error);
                false
            }
        },
    )?;
    // If neither an error nor the size limit ended the scan early, the last entries are missing.
    if failure.is_none() && bytes <= bytes_max && expected < range.end {
        failure = Some(StoreError::Corrupt(format!("log entry {expected} is missing")));
    }
    failure.map_or(Ok(entries), |error| Err(error.into()))
}

fn index_in_key(key: &[u8]) -> Result<u64, StoreError> {
    db_keys::read_number(key).map_err(|error| StoreError::Corrupt(format!("log entry: {error}")))
}

/// Decodes a stored entry and checks that its index matches its key.
fn decode_stored(key: &[u8], value: &[u8]) -> Result<Entry, StoreError> {
    let index = index_in_key(key)?;
    let entry = codec::decode_entry(value)
        .map_err(|error| StoreError::Corrupt(format!("log entry {index}: {error}")))?;
    if entry.log_id.index != index {
        let problem = format!("log entry {index} contains the index {}", entry.log_id.index);
        return Err(StoreError::Corrupt(problem));
    }
    Ok(entry)
}

/// Returns the operation that deletes the entries in `from..until`.
fn delete_entries(from: u64, until: u64) -> Op {
    let (from, until) = (db_keys::number(from), db_keys::number(until));
    Op::DeleteRange(Keyspace::LogEntries, from.to_vec(), until.to_vec())
}

/// Converts any range of indexes to an inclusive start and an exclusive end.
fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(from) => *from,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let until = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(until) => *until,
        Bound::Unbounded => u64::MAX,
    };
    (from, until)
}

#[cfg(test)]
mod tests;
