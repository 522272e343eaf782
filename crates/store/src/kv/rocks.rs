mod wal_check;

use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ColumnFamily, ColumnFamilyDescriptor, CompactOptions, DB,
    DBCompressionType, DBRawIterator, DBRecoveryMode, FlushOptions, LogLevel, LruCacheOptions, Options,
    ReadOptions, SnapshotWithThreadMode, WriteBatch, WriteOptions,
};

use crate::data_dir::disk_space::DiskMonitor;
use crate::error::StoreError;
use crate::kv::{Backlog, DiskError, Durability, Keyspace, KvStore, Op, Read, Record, Visitor, size};
use crate::testing::injected_bugs::Bug;

/// A disk in RocksDB, one database a disk: the log's syncs do not wait for the state's writes.
pub(crate) struct RocksDisk {
    // Dropped in this order: a directory is removed only after its database is closed.
    db: DB,
    directory: Directory,
    room: DiskMonitor,
}

/// Which of a node's databases; they differ in what recovery may forgive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Log,
    State,
    /// With the spaces of the state; what is written there is seldom read.
    Archive,
}

impl Kind {
    /// Whether a write may be relied on as soon as it is done.
    const fn writes(self) -> Durability {
        match self {
            Self::Log => Durability::Synced,
            Self::State | Self::Archive => Durability::Unsynced,
        }
    }

    /// The parts of a node's cache that it has for blocks that were read, and for each buffer of writes that are in no table
    /// yet. A space that is written to has two buffers at times. The log's newest entries are in memory anyway.
    const fn parts(self) -> (usize, usize) {
        match self {
            Self::Log => (64, 32),
            Self::State => (8, 16),
            Self::Archive => (128, 64),
        }
    }
}

/// Whether a database may be made where none is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Missing {
    Create,
    Refuse,
}

/// Bounds what has to be read again when the database is opened.
const WAL_BYTES_MAX: u64 = 256 << 20;
/// On a small disk each of these is at most this part of it. RocksDB reserves a buffer's size for a file of its log
/// when it begins one.
const WRITE_BUFFER_PART: u64 = 128;
const WAL_PART: u64 = 16;
/// RocksDB always makes this column family. Nothing is in it, but its buffer counts: after a full disk, writes go on
/// only once as much is free as the largest buffer has.
const UNUSED: &str = "default";
const UNUSED_WRITE_BUFFER_BYTES: usize = 64 << 10;
/// The cache is cut into so many parts (as a power of two), and keeps no block that is larger than one. By default the
/// parts of ours are 2 MiB: less than the index of a large table, which was then read anew for every row.
const CACHE_SHARD_BITS: i32 = 2;
/// A table goes to the disk in such pieces: a sync of the log waits behind one, not behind the table.
const TABLE_BYTES_A_SYNC: u64 = 1 << 20;
/// Table files kept open; each costs a file handle and its index in memory.
const OPEN_FILES_MAX: i32 = 512;
/// The archive's are seldom read, and there are ever more of them.
const ARCHIVE_OPEN_FILES_MAX: i32 = 32;

impl RocksDisk {
    pub fn open(
        path: &Path,
        kind: Kind,
        missing: Missing,
        cache_bytes: usize,
        room: &DiskMonitor,
    ) -> Result<Self, StoreError> {
        wal_check::check(path, kind.writes())?;
        let (blocks_part, buffer_part) = kind.parts();
        let buffer_bytes = u64::try_from(cache_bytes / buffer_part).unwrap_or(u64::MAX);
        let buffer_bytes =
            usize::try_from(room.scaled(buffer_bytes, WRITE_BUFFER_PART)).unwrap_or(usize::MAX);
        let mut options = Options::default();
        options.create_if_missing(missing == Missing::Create);
        options.create_missing_column_families(true);
        options.set_paranoid_checks(true);
        options.set_max_open_files(OPEN_FILES_MAX);
        options.set_max_total_wal_size(room.scaled(WAL_BYTES_MAX, WAL_PART));
        options.set_bytes_per_sync(TABLE_BYTES_A_SYNC);
        // Whoever closes an iterator deletes no files.
        options.set_avoid_unnecessary_blocking_io(true);
        options.set_keep_log_file_num(4);
        options.set_log_level(LogLevel::Warn);
        let spaces = match kind {
            Kind::Log => {
                // What was acknowledged was synced: only a record cut off at the very end may be missing,
                // a damaged one is refused. Forgiving more would forget votes and entries silently.
                options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
                options.set_track_and_verify_wals_in_manifest(true);
                Keyspace::LOG
            }
            Kind::State | Kind::Archive => {
                // Unsynced: power loss may leave any prefix. The log brings a state forward again, the state or other
                // nodes an archive. All column families are flushed as one, so that a prefix is one for all of them.
                options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
                options.set_atomic_flush(true);
                if kind == Kind::Archive {
                    options.set_max_open_files(ARCHIVE_OPEN_FILES_MAX);
                    // Each part of that cache keeps one at least.
                    options.set_table_cache_num_shard_bits(CACHE_SHARD_BITS);
                    options.set_db_write_buffer_size(buffer_bytes);
                }
                Keyspace::STATE
            }
        };
        let mut cache = LruCacheOptions::default();
        cache.set_capacity(cache_bytes / blocks_part);
        cache.set_num_shard_bits(CACHE_SHARD_BITS);
        let cache = Cache::new_lru_cache_opts(&cache);
        let families = spaces
            .iter()
            .map(|space| ColumnFamilyDescriptor::new(name(*space), tables(*space, &cache, buffer_bytes)));
        let mut unused = Options::default();
        unused.set_write_buffer_size(UNUSED_WRITE_BUFFER_BYTES);
        let families = families.chain([ColumnFamilyDescriptor::new(UNUSED, unused)]);
        let db = DB::open_cf_descriptors(&options, path, families).map_err(failed)?;
        Ok(Self {
            db,
            directory: Directory {
                path: path.to_owned(),
                retired: AtomicBool::new(false),
            },
            room: room.clone(),
        })
    }

    /// A full disk is no damage: RocksDB goes on by itself once there is room, and so does whoever writes.
    fn with_room(
        &self,
        write: impl Fn() -> Result<Result<(), rocksdb::Error>, DiskError>,
    ) -> Result<(), DiskError> {
        let mut waits = false;
        loop {
            match write()? {
                Err(error) if is_full(&error) && self.room.wait_for_more() => {
                    if !waits {
                        tracing::error!(%error, disk = %self.directory.path.display(), "a write waits for room");
                    }
                    waits = true;
                }
                done => return done.map_err(failed),
            }
        }
    }

    fn encode(&self, batch: &[Op]) -> Result<WriteBatch, DiskError> {
        let mut written = WriteBatch::with_capacity_bytes(size(batch).saturating_mul(2));
        for op in batch {
            match op {
                Op::Put(space, key, value) => written.put_cf(self.family(*space)?, key, value),
                Op::Delete(space, key) => written.delete_cf(self.family(*space)?, key),
                Op::DeleteRange(space, from, until) => {
                    written.delete_range_cf(self.family(*space)?, from, until);
                }
            }
        }
        Ok(written)
    }

    fn family(&self, space: Keyspace) -> Result<&ColumnFamily, DiskError> {
        self.db
            .cf_handle(name(space))
            .ok_or_else(|| DiskError(format!("{space:?} is not on this disk")))
    }
}

impl Read for RocksDisk {
    fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Vec<u8>>, DiskError> {
        self.db.get_cf(self.family(space)?, key).map_err(failed)
    }

    fn visit(
        &self,
        space: Keyspace,
        from: &[u8],
        until: Option<&[u8]>,
        visit: Visitor<'_>,
    ) -> Result<(), DiskError> {
        walk(
            self.db.raw_iterator_cf_opt(self.family(space)?, bounded(until)),
            from,
            visit,
        )
    }

    fn last(&self, space: Keyspace) -> Result<Option<Record>, DiskError> {
        end(self.db.raw_iterator_cf(self.family(space)?))
    }
}

impl KvStore for RocksDisk {
    fn write(&self, batch: &[Op], durability: Durability) -> Result<(), DiskError> {
        let mut options = WriteOptions::default();
        // RocksDB does not sync unless it is told to.
        options.set_sync(durability == Durability::Synced && !Bug::RocksNotSynced.is_planted());
        self.with_room(|| Ok(self.db.write_opt(self.encode(batch)?, &options)))
    }

    fn flush(&self) -> Result<(), DiskError> {
        self.with_room(|| Ok(self.db.flush_wal(true)))
    }

    fn size(&self) -> u64 {
        let of = |property: &str| {
            let families = Keyspace::LOG
                .iter()
                .chain(Keyspace::STATE)
                .filter_map(|space| self.db.cf_handle(name(*space)));
            let sizes = families.filter_map(|family| self.db.property_int_value_cf(family, property).ok()?);
            sizes.fold(0, u64::saturating_add)
        };
        // Tables are about half as large as what is in them.
        of("rocksdb.estimate-live-data-size")
            .saturating_mul(2)
            .saturating_add(of("rocksdb.cur-size-active-mem-table"))
    }

    fn backlog(&self) -> Backlog {
        let pending = Keyspace::LOG.iter().chain(Keyspace::STATE).filter_map(|space| {
            let family = self.db.cf_handle(name(*space))?;
            self.db
                .property_int_value_cf(family, "rocksdb.estimate-pending-compaction-bytes")
                .ok()?
        });
        let is_set = |property: &str| matches!(self.db.property_int_value(property), Ok(Some(1..)));
        Backlog {
            compaction_bytes: pending.fold(0, u64::saturating_add),
            stalls: is_set("rocksdb.is-write-stopped") || is_set("rocksdb.actual-delayed-write-rate"),
        }
    }

    /// Tables that lie below all that is written never meet a new one: nothing but this takes their deleted records out.
    /// Nor does a file of RocksDB's own log go before all that is in it is in tables.
    fn compact(&self, space: Keyspace, until: &[u8]) -> Result<(), DiskError> {
        let family = self.family(space)?;
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        let all = Keyspace::LOG.iter().chain(Keyspace::STATE);
        let all: Vec<_> = all.filter_map(|space| self.db.cf_handle(name(*space))).collect();
        self.with_room(|| Ok(self.db.flush_cfs_opt(&all, &FlushOptions::default())))?;
        self.db
            .compact_range_cf_opt(family, None::<&[u8]>, Some(until), &options);
        Ok(())
    }

    fn view(&self) -> Box<dyn Read + '_> {
        Box::new(RocksView {
            disk: self,
            snapshot: self.db.snapshot(),
            fills_cache: true,
        })
    }

    fn view_once(&self) -> Box<dyn Read + '_> {
        Box::new(RocksView {
            disk: self,
            snapshot: self.db.snapshot(),
            fills_cache: false,
        })
    }

    fn retire(&self) {
        self.directory.retired.store(true, Ordering::Release);
    }
}

impl fmt::Debug for RocksDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("RocksDisk").field(&self.directory.path).finish()
    }
}

struct RocksView<'a> {
    disk: &'a RocksDisk,
    snapshot: SnapshotWithThreadMode<'a, DB>,
    fills_cache: bool,
}

impl Read for RocksView<'_> {
    fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Vec<u8>>, DiskError> {
        self.snapshot
            .get_cf(self.disk.family(space)?, key)
            .map_err(failed)
    }

    fn visit(
        &self,
        space: Keyspace,
        from: &[u8],
        until: Option<&[u8]>,
        visit: Visitor<'_>,
    ) -> Result<(), DiskError> {
        let mut options = bounded(until);
        options.fill_cache(self.fills_cache);
        walk(
            self.snapshot
                .raw_iterator_cf_opt(self.disk.family(space)?, options),
            from,
            visit,
        )
    }

    fn last(&self, space: Keyspace) -> Result<Option<Record>, DiskError> {
        end(self.snapshot.raw_iterator_cf(self.disk.family(space)?))
    }
}

fn bounded(until: Option<&[u8]>) -> ReadOptions {
    let mut options = ReadOptions::default();
    if let Some(until) = until {
        options.set_iterate_upper_bound(until);
    }
    options
}

fn walk(mut iterator: DBRawIterator<'_>, from: &[u8], visit: Visitor<'_>) -> Result<(), DiskError> {
    iterator.seek(from);
    while let Some((key, value)) = iterator.item() {
        if !visit(key, value) {
            return Ok(());
        }
        iterator.next();
    }
    iterator.status().map_err(failed)
}

fn end(mut iterator: DBRawIterator<'_>) -> Result<Option<Record>, DiskError> {
    iterator.seek_to_last();
    let last = iterator.item().map(|(key, value)| (key.to_vec(), value.to_vec()));
    iterator.status().map_err(failed)?;
    Ok(last)
}

/// Column families' names; one once given is never reused for something else.
fn name(space: Keyspace) -> &'static str {
    match space {
        Keyspace::LogMeta => "log_meta",
        Keyspace::LogEntries => "log_entries",
        Keyspace::StateMeta => "state_meta",
        Keyspace::Rows => "rows",
        Keyspace::Audit => "audit",
    }
}

fn tables(space: Keyspace, cache: &Cache, buffer_bytes: usize) -> Options {
    let mut blocks = BlockBasedOptions::default();
    // Index and filter come in pieces: a state larger than the cache reads one for a row, not megabytes.
    blocks.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    blocks.set_partition_filters(true);
    blocks.set_pin_top_level_index_and_filter(true);
    blocks.set_block_cache(cache);
    blocks.set_cache_index_and_filter_blocks(true);
    blocks.set_pin_l0_filter_and_index_blocks_in_cache(true);
    let mut options = Options::default();
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_write_buffer_size(buffer_bytes);
    if space == Keyspace::Rows {
        // Most reads of rows are of rows that are not there: new nonces, new request ids.
        blocks.set_bloom_filter(10.0, false);
        options.set_memtable_whole_key_filtering(true);
        options.set_memtable_prefix_bloom_ratio(0.02);
    }
    options.set_block_based_table_factory(&blocks);
    options
}

/// Removes the directory of a retired database when the last user is gone.
struct Directory {
    path: PathBuf,
    retired: AtomicBool,
}

impl Drop for Directory {
    fn drop(&mut self) {
        if self.retired.load(Ordering::Acquire)
            && let Err(error) = fs::remove_dir_all(&self.path)
        {
            // Removed at the next start.
            tracing::warn!(path = %self.path.display(), %error, "a replaced state was not removed");
        }
    }
}

/// As the system says it (`ENOSPC`, `EDQUOT`); RocksDB's binding gives words alone.
fn is_full(error: &rocksdb::Error) -> bool {
    ["No space left on device", "Disk quota exceeded"]
        .iter()
        .any(|full| error.as_ref().contains(full))
}

fn failed(error: rocksdb::Error) -> DiskError {
    DiskError(error.into_string())
}
