//! The Raft log: vote, entries, and what was purged. Nothing is reported before it is synced.

use std::fmt;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use futures::{Stream, stream};
use openraft::base::OptionalSend;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use tokio::sync::oneshot;

use crate::data_dir::DataDir;
use crate::error::StoreError;
use crate::executor::Executor;
use crate::guarded::Guarded;
use crate::keys;
use crate::kv::{self, DiskError, Durability, Keyspace, KvStore, Op, Read};
use crate::raft::codec;
use crate::raft::log_cache::{self, LogCache, Plan};
use crate::raft::log_writer::Writer;
use crate::raft::type_config::{Entry, LogId, Raft, Vote};
use crate::state::current::CurrentState;
use crate::testing::failpoint::Point;
use crate::testing::injected_bugs::Bug;

/// The log as openraft writes it.
#[derive(Debug)]
pub struct LogStore(Arc<Log>);

/// The log as replication and apply read it.
#[derive(Debug, Clone)]
pub struct LogReader(Arc<Log>);

/// How far what is committed may be ahead of what the disk says of it: a node that starts hears the rest from its leader.
const COMMITTED_AHEAD: u64 = 64;

/// Bytes that one limited read gives at most, beyond its first entry: what one message to a peer may hold.
const READ_BYTES_MAX: usize = 1 << 20;

/// What the log has taken in since the last snapshot, and what of it can go.
#[derive(Debug, Clone)]
pub(crate) struct Growth {
    disk: Arc<dyn KvStore>,
    bytes: Arc<AtomicU64>,
    opened: SystemTime,
}

impl Growth {
    /// Of a log that was there: all that it has counts, so that the next snapshot comes rather early than late.
    fn of(disk: Arc<dyn KvStore>) -> Self {
        Self {
            bytes: Arc::new(AtomicU64::new(disk.size())),
            disk,
            opened: SystemTime::now(),
        }
    }

    fn by(&self, ops: &[Op]) {
        let bytes = u64::try_from(kv::size(ops)).unwrap_or(u64::MAX);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// A snapshot covers what came before these bytes.
    pub fn begin_after(&self, bytes: u64) {
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// How long ago a snapshot was made; without one, how long the log is open.
    pub fn age(&self, made: Option<SystemTime>) -> Duration {
        made.unwrap_or(self.opened).elapsed().unwrap_or_default()
    }

    /// Gives back the room of purged entries.
    pub fn give_back_purged(&self) -> Result<(), StoreError> {
        let Some(purged) = self.disk.get(Keyspace::LogMeta, keys::PURGED)? else {
            return Ok(());
        };
        let purged = codec::decode_log_id(&purged).map_err(StoreError::Damaged)?;
        let until = keys::number(purged.index.saturating_add(1));
        Ok(self.disk.compact(Keyspace::LogEntries, &until)?)
    }
}

struct Log {
    // Dropped in this order: the writer ends, the database closes, the directory is unlocked.
    writer: Writer,
    disk: Arc<dyn KvStore>,
    tail: Arc<Guarded<LogCache>>,
    vote: Guarded<Option<Vote>>,
    committed: Guarded<Option<LogId>>,
    /// The index that the disk has of it.
    committed_saved: AtomicU64,
    growth: Growth,
    live: Arc<CurrentState>,
    work: Executor,
    _home: Arc<dyn DataDir>,
}

impl LogStore {
    /// Opens the log that is on the disk.
    pub(crate) fn open(
        disk: Arc<dyn KvStore>,
        writer: Writer,
        live: Arc<CurrentState>,
        home: Arc<dyn DataDir>,
        work: Executor,
        tail_bytes: usize,
    ) -> Result<Self, StoreError> {
        let meta = |key: &[u8]| disk.get(Keyspace::LogMeta, key);
        let vote = meta(keys::VOTE)?.map(|bytes| codec::decode_vote(&bytes));
        let vote = vote
            .transpose()
            .map_err(|what| StoreError::Damaged(format!("the vote: {what}")))?;
        let log_id = |name: &str, bytes: Option<Vec<u8>>| {
            bytes
                .map(|bytes| codec::decode_log_id(&bytes))
                .transpose()
                .map_err(|what| StoreError::Damaged(format!("the {name} log id: {what}")))
        };
        let purged = log_id("purged", meta(keys::PURGED)?)?;
        let committed = log_id("committed", meta(keys::COMMITTED)?)?;
        let last = match disk.last(Keyspace::LogEntries)? {
            Some((key, value)) => Some(entry(&key, &value).map_err(StoreError::Damaged)?.log_id),
            None => None,
        };
        let begin = first(&*disk, purged.map(|id| id.index))?;
        // Of a member, the log is never behind the state, and a vote comes before both.
        if !home.identity().cluster_id.is_empty() {
            let of_snapshot = home.snapshot().and_then(|snapshot| snapshot.info().applied);
            let durable = [&last, &purged, &of_snapshot]
                .into_iter()
                .flatten()
                .map(|id| id.index)
                .max();
            let applied = live.progress().borrow().applied_index;
            // A process that dies may leave a state that went ahead of the log's own disk, as far as it says so.
            let next = durable.map_or(0, |last| last.saturating_add(1));
            let went_ahead = live.went_ahead_of()?.is_some_and(|missing| missing <= next);
            if applied > durable.unwrap_or(0) && !went_ahead {
                return Err(StoreError::Damaged(format!(
                    "the state has applied entry {applied}, but the log ends at {durable:?}: synced entries are missing"
                )));
            }
            if vote.is_none() && last.is_some() {
                return Err(StoreError::Damaged(
                    "the vote is missing beside a log: it could be given twice".to_owned(),
                ));
            }
        }
        let tail = LogCache::new(purged, begin, last, tail_bytes);
        live.log_is_written(tail.unwritten());
        Ok(Self(Arc::new(Log {
            writer,
            tail: Arc::new(Guarded::new(tail)),
            vote: Guarded::new(vote),
            committed: Guarded::new(committed),
            committed_saved: AtomicU64::new(committed.map_or(0, |id| id.index)),
            growth: Growth::of(Arc::clone(&disk)),
            disk,
            live,
            work,
            _home: home,
        })))
    }

    /// What will be purged once openraft has started: it takes entries that only the state has for purged, too.
    pub(crate) fn begins_after(&self, applied: Option<LogId>) -> Option<LogId> {
        let tail = self.0.tail.lock();
        if tail.last() < applied {
            applied
        } else {
            tail.purged()
        }
    }

    pub(crate) fn growth(&self) -> Growth {
        self.0.growth.clone()
    }
}

/// Where the log begins: right after what was purged.
fn first(disk: &dyn KvStore, purged: Option<u64>) -> Result<u64, StoreError> {
    let mut found = None;
    disk.visit(Keyspace::LogEntries, &[], None, &mut |key, _| {
        found = Some(keys::read_number(key));
        false
    })?;
    let begin = purged.map_or(0, |index| index.saturating_add(1));
    let found = found
        .transpose()
        .map_err(|error| StoreError::Damaged(format!("log entry: {error}")))?;
    match found {
        Some(first) if purged.is_some() && first != begin => Err(StoreError::Damaged(format!(
            "log entry {begin} is missing: {first} is the first"
        ))),
        Some(first) => Ok(first),
        None => Ok(begin),
    }
}

impl RaftLogStorage<Raft> for LogStore {
    type LogReader = LogReader;

    async fn get_log_state(&mut self) -> Result<LogState<Raft>, io::Error> {
        let tail = self.0.tail.lock();
        Ok(LogState {
            last_purged_log_id: tail.purged(),
            last_log_id: tail.last(),
        })
    }

    async fn get_log_reader(&mut self) -> LogReader {
        LogReader(Arc::clone(&self.0))
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let put = Op::Put(Keyspace::LogMeta, keys::VOTE.to_vec(), codec::encode_vote(vote));
        Point::VoteComes.reached();
        if Bug::VoteNotSynced.is_planted() {
            self.0
                .writer
                .submit(vec![put], Durability::Unsynced, Box::new(drop));
        } else {
            self.0.written(vec![put]).await?;
        }
        Point::VoteSynced.reached();
        *self.0.vote.lock() = Some(*vote);
        Ok(())
    }

    /// Now and then, and not synced: a crash may take it back to an earlier one, never to one that was not committed.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        *self.0.committed.lock() = committed;
        let index = committed.map_or(0, |id| id.index);
        let saved = self.0.committed_saved.load(Ordering::Relaxed);
        if (saved..saved.saturating_add(COMMITTED_AHEAD)).contains(&index) {
            return Ok(());
        }
        self.0.committed_saved.store(index, Ordering::Relaxed);
        let op = match &committed {
            Some(id) => Op::Put(
                Keyspace::LogMeta,
                keys::COMMITTED.to_vec(),
                codec::encode_log_id(id),
            ),
            None => Op::Delete(Keyspace::LogMeta, keys::COMMITTED.to_vec()),
        };
        // A failure shows at the next write, which the writer fails too.
        self.0
            .writer
            .submit(vec![op], Durability::Unsynced, Box::new(|_| {}));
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
        let ops: Vec<Op> = entries
            .iter()
            .map(|entry| {
                let key = keys::number(entry.log_id.index).to_vec();
                Op::Put(Keyspace::LogEntries, key, codec::encode_entry(entry))
            })
            .collect();
        self.0.growth.by(&ops);
        let until = entries
            .last()
            .map_or(0, |entry| entry.log_id.index.saturating_add(1));
        self.0.tail.lock().append(&entries)?;
        // The tail alone: were the writer's thread the last to hold the log, nobody would wait for it to end.
        let (tail, live) = (Arc::clone(&self.0.tail), Arc::clone(&self.0.live));
        let done = move |result: Result<(), DiskError>| {
            if result.is_ok() {
                Point::EntriesSynced.reached();
                let mut tail = tail.lock();
                tail.written(until);
                live.log_is_written(tail.unwritten());
            }
            callback.io_completed(result.map_err(io::Error::from));
        };
        Point::EntriesReadable.reached();
        let durability = match Bug::AnswerBeforeSync.is_planted() {
            true => Durability::Unsynced,
            false => Durability::Synced,
        };
        self.0.writer.submit(ops, durability, Box::new(done));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        let from = last.map_or(0, |id| id.index.saturating_add(1));
        // Readers stop seeing them at once.
        self.0.change(|tail| tail.truncate_after(last));
        Point::TruncationComes.reached();
        self.0.written(vec![delete_entries(from, u64::MAX)]).await?;
        Point::TruncationSynced.reached();
        // INVARIANT: the writes of the removed entries are over, so that what follows is not taken for written.
        self.0.change(|tail| tail.truncate_after(last));
        Ok(())
    }

    /// Purges the log up to here, after making the state durable that the entries made.
    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        if self.0.tail.lock().purged() >= Some(upto) {
            return Ok(());
        }
        if self.0.live.durable() < Some(upto) {
            let live = Arc::clone(&self.0.live);
            self.0.work.run(move || live.flush()).await??;
        }
        Point::PurgeComes.reached();
        self.0.change(|tail| tail.purge(upto));
        self.0
            .written(vec![
                Op::Put(
                    Keyspace::LogMeta,
                    keys::PURGED.to_vec(),
                    codec::encode_log_id(&upto),
                ),
                delete_entries(0, upto.index.saturating_add(1)),
            ])
            .await?;
        Point::PurgeSynced.reached();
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

    /// Reads piece by piece, so that a long range is never in memory at once.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + fmt::Debug + OptionalSend,
    {
        let (from, until) = bounds(&range);
        let pieces = ChunkedRange {
            log: Arc::clone(&self.0),
            next: from,
            until,
            read: Vec::new().into_iter(),
        };
        stream::unfold(pieces, |mut pieces| async move {
            pieces.next().map(|entry| (entry, pieces))
        })
    }
}

/// A range of the log, read a piece at a time.
struct ChunkedRange {
    log: Arc<Log>,
    next: u64,
    until: u64,
    read: std::vec::IntoIter<Entry>,
}

impl ChunkedRange {
    fn next(&mut self) -> Option<Result<Entry, io::Error>> {
        if let Some(entry) = self.read.next() {
            return Some(Ok(entry));
        }
        if self.next >= self.until {
            return None;
        }
        match self.log.read(self.next, self.until, READ_BYTES_MAX) {
            Err(error) => {
                self.next = self.until;
                Some(Err(error))
            }
            Ok(entries) => {
                self.next = entries
                    .last()
                    .map_or(self.until, |last| last.log_id.index.saturating_add(1));
                self.read = entries.into_iter();
                self.read.next().map(Ok)
            }
        }
    }
}

impl Log {
    /// Changes what is known of the log, for readers and for whoever applies.
    fn change(&self, change: impl FnOnce(&mut LogCache)) {
        let mut tail = self.tail.lock();
        change(&mut tail);
        self.live.log_is_written(tail.unwritten());
    }

    /// Writes and waits until it is synced.
    async fn written(&self, ops: Vec<Op>) -> io::Result<()> {
        let (done, written) = oneshot::channel();
        self.writer.submit(
            ops,
            Durability::Synced,
            Box::new(move |result| {
                // Whoever waited may be gone: the node is shutting down.
                let _ = done.send(result);
            }),
        );
        written.await.map_err(io::Error::other)?.map_err(io::Error::from)
    }

    /// Reads `from..until` as far as the log has it, as of now, and stops beyond the limit.
    fn read(&self, from: u64, until: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        let tail = self.tail.lock();
        let Plan { disk, memory } = tail.plan(from, until, bytes_max);
        if disk.is_empty() {
            return Ok(memory);
        }
        // The view is taken under the lock: what is purged or truncated afterwards does not show in it.
        let view = self.disk.view();
        drop(tail);
        let mut entries = read_entries(view.as_ref(), disk.clone(), bytes_max)?;
        let whole = entries.last().map(|last| last.log_id.index.saturating_add(1)) == Some(disk.end);
        if whole {
            let mut bytes = entries.iter().map(log_cache::size).fold(0, usize::saturating_add);
            entries.extend(memory.into_iter().take_while(|entry| {
                bytes = bytes.saturating_add(log_cache::size(entry));
                bytes <= bytes_max
            }));
        }
        Ok(entries)
    }
}

/// Reads entries that must all be there, until the limit is passed.
fn read_entries(
    view: &(impl Read + ?Sized),
    range: std::ops::Range<u64>,
    bytes_max: usize,
) -> io::Result<Vec<Entry>> {
    let mut entries: Vec<Entry> = Vec::new();
    let mut broken = None;
    let mut expected = range.start;
    let mut bytes = 0_usize;
    let (from, until) = (keys::number(range.start), keys::number(range.end));
    view.visit(
        Keyspace::LogEntries,
        &from,
        Some(&until),
        &mut |key, value| match entry(key, value) {
            Ok(read) if read.log_id.index == expected => {
                bytes = bytes.saturating_add(log_cache::size(&read));
                if !entries.is_empty() && bytes > bytes_max {
                    return false;
                }
                expected = expected.saturating_add(1);
                entries.push(read);
                true
            }
            Ok(read) => {
                broken = Some(format!(
                    "log entry {expected} is missing: {} follows",
                    read.log_id.index
                ));
                false
            }
            Err(what) => {
                broken = Some(what);
                false
            }
        },
    )?;
    if broken.is_none() && bytes <= bytes_max && expected < range.end {
        broken = Some(format!("log entry {expected} is missing"));
    }
    match broken {
        Some(what) => Err(io::Error::other(StoreError::Damaged(what))),
        None => Ok(entries),
    }
}

/// Decodes an entry and holds it against its key; the error names the index.
fn entry(key: &[u8], value: &[u8]) -> Result<Entry, String> {
    let index = keys::read_number(key).map_err(|error| format!("log entry: {error}"))?;
    let entry = codec::decode_entry(value).map_err(|what| format!("log entry {index}: {what}"))?;
    if entry.log_id.index == index {
        Ok(entry)
    } else {
        Err(format!(
            "log entry {index} says that it is {}",
            entry.log_id.index
        ))
    }
}

fn delete_entries(from: u64, until: u64) -> Op {
    Op::DeleteRange(
        Keyspace::LogEntries,
        keys::number(from).to_vec(),
        keys::number(until).to_vec(),
    )
}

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

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Log")
            .field("disk", &self.disk)
            .field("last", &self.tail.lock().last())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
