//! The RocksDB backend.
//!
//! The log, the state and the history are separate RocksDB databases, so that a sync of the log
//! does not wait for writes to the other two.
//!
//! The state has no write-ahead log (WAL), because the Raft log serves that purpose. Its writes
//! become durable when RocksDB flushes its memtables to tables.
//!
//! Haltgate can link either the bundled RocksDB, whose only compression codec is LZ4, or a prebuilt
//! library that has more codecs. Use only LZ4 here, so that each build can read the files of the
//! other.

mod wal_check;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ColumnFamily, ColumnFamilyDescriptor, CompactOptions, DB,
    DBCompressionType, DBRawIterator, DBRecoveryMode, Env, FlushOptions, LogLevel, LruCacheOptions, Options,
    ReadOptions, SnapshotWithThreadMode, WriteBatch, WriteOptions,
};

use crate::error::{DiskError, StoreError};
use crate::kv::disk_space::DiskMonitor;
use crate::kv::{Backlog, Durability, Keyspace, KvStore, Op, Read, Record, RecordRef, Visitor, size};

/// One RocksDB database.
#[derive(Debug)]
pub(crate) struct RocksStore {
    // Fields are dropped in order, so the database is closed before its directory is removed.
    db: DB,
    directory: Directory,
    disk_monitor: DiskMonitor,
    has_wal: bool,
}

/// The role of a database, which determines its memory share and how much recovery may discard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Log,
    State,
    /// The history has the same keyspaces as the state, but it is rarely read.
    History,
}

impl Kind {
    /// Returns whether acknowledged writes to this database have been synced.
    const fn durability(self) -> Durability {
        match self {
            Self::Log => Durability::Synced,
            Self::State | Self::History => Durability::Unsynced,
        }
    }

    /// Returns the numbers by which the node's memory budget is divided to get the size of the
    /// block cache and the size of each memtable.
    ///
    /// A keyspace has two memtables while one is being flushed. The log needs little, because
    /// its recent entries are cached separately.
    const fn memory_divisors(self) -> (usize, usize) {
        match self {
            Self::Log => (64, 32),
            Self::State => (8, 16),
            Self::History => (128, 64),
        }
    }
}

/// Whether a missing database is created or reported as an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Missing {
    Create,
    Refuse,
}

/// Limits the WAL, and thereby the time to replay it at startup.
const WAL_BYTES_MAX: u64 = 256 << 20;
/// The maximum size of a memtable. A crash loses the state's memtables, and the node must then apply
/// their log entries again. At this size, that takes a few seconds.
const MEMTABLE_BYTES_MAX: u64 = 64 << 20;
/// The size of a memtable is limited to the disk size divided by this number, because RocksDB
/// preallocates that much space for each new WAL file.
const MEMTABLE_DISK_DIVISOR: u64 = 128;
/// The size of the WAL is also limited to the disk size divided by this number.
const WAL_DISK_DIVISOR: u64 = 16;
/// An upper estimate of the space that a record needs in a write batch besides its key and value.
const RECORD_HEADER_BYTES: usize = 16;
/// The column family that RocksDB always creates. It stays empty, but its memtable must be
/// small: after the disk has filled up, RocksDB resumes only when the largest memtable would
/// fit.
const UNUSED_FAMILY: &str = "default";
const UNUSED_MEMTABLE_BYTES: usize = 64 << 10;
/// The base-2 logarithm of the number of cache shards. A block that is larger than a shard is never
/// cached. The default would give shards of 2 MiB, which is smaller than the index of a large
/// table.
const CACHE_SHARD_BITS: i32 = 2;
/// Table files are written back in increments of this size, so that a sync of the log waits for one
/// increment and not for a whole table.
const TABLE_BYTES_PER_SYNC: u64 = 1 << 20;
/// The limit on open table files. Each one uses a file descriptor, and memory for its index.
const OPEN_FILES_MAX: i32 = 512;
/// The history has a lower limit, because it is large and rarely read.
const HISTORY_OPEN_FILES_MAX: i32 = 32;

impl RocksStore {
    /// Checks the database's files and opens it. `cache_bytes` is the memory budget of the whole
    /// node. If `disk_monitor` monitors memory, the files are in memory.
    pub fn open(
        path: &Path,
        kind: Kind,
        missing: Missing,
        cache_bytes: usize,
        disk_monitor: &DiskMonitor,
    ) -> Result<Self, StoreError> {
        wal_check::check(path, kind.durability())?;
        let (cache_divisor, buffer_divisor) = kind.memory_divisors();
        let buffer_bytes = u64::try_from(cache_bytes / buffer_divisor).unwrap_or(u64::MAX);
        let buffer_bytes = buffer_bytes.min(MEMTABLE_BYTES_MAX);
        let buffer_bytes =
            usize::try_from(disk_monitor.cap_to_disk_fraction(buffer_bytes, MEMTABLE_DISK_DIVISOR))
                .unwrap_or(usize::MAX);
        let mut options = Options::default();
        if disk_monitor.is_memory() {
            options.set_env(&Env::mem_env().map_err(failed)?);
        }
        options.create_if_missing(missing == Missing::Create);
        options.create_missing_column_families(true);
        options.set_paranoid_checks(true);
        options.set_max_open_files(OPEN_FILES_MAX);
        options.set_max_total_wal_size(disk_monitor.cap_to_disk_fraction(WAL_BYTES_MAX, WAL_DISK_DIVISOR));
        options.set_bytes_per_sync(TABLE_BYTES_PER_SYNC);
        // Delete obsolete files in the background, and not on the thread that closes an iterator.
        options.set_avoid_unnecessary_blocking_io(true);
        options.set_keep_log_file_num(4);
        options.set_log_level(LogLevel::Warn);
        let keyspaces = match kind {
            Kind::Log => {
                // Acknowledged writes were synced, so only a truncated final record may be
                // discarded. A more lenient mode could silently lose votes and log entries.
                options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
                options.set_track_and_verify_wals_in_manifest(true);
                Keyspace::LOG
            }
            Kind::State | Kind::History => {
                // These writes are not synced, so power loss may leave any prefix of them. The
                // state has no WAL, so a crash of the process can lose its writes too. The state
                // recovers from the Raft log, and the history from the state or from peers.
                // Atomic flush ensures that all column families have the same prefix.
                options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
                options.set_atomic_flush(true);
                if kind == Kind::History {
                    options.set_max_open_files(HISTORY_OPEN_FILES_MAX);
                    // Each shard of the table cache holds at least one open file.
                    options.set_table_cache_num_shard_bits(CACHE_SHARD_BITS);
                    options.set_db_write_buffer_size(buffer_bytes);
                }
                Keyspace::STATE
            }
        };
        let mut cache = LruCacheOptions::default();
        cache.set_capacity(cache_bytes / cache_divisor);
        cache.set_num_shard_bits(CACHE_SHARD_BITS);
        let cache = Cache::new_lru_cache_opts(&cache);
        let families = keyspaces.iter().map(|keyspace| {
            ColumnFamilyDescriptor::new(name(*keyspace), family_options(*keyspace, &cache, buffer_bytes))
        });
        let mut unused = Options::default();
        unused.set_write_buffer_size(UNUSED_MEMTABLE_BYTES);
        let families = families.chain([ColumnFamilyDescriptor::new(UNUSED_FAMILY, unused)]);
        let db = DB::open_cf_descriptors(&options, path, families).map_err(failed)?;
        check_table_files(&db, path)?;
        Ok(Self {
            db,
            directory: Directory {
                path: path.to_owned(),
                retired: AtomicBool::new(false),
            },
            disk_monitor: disk_monitor.clone(),
            has_wal: kind != Kind::State && !disk_monitor.is_memory(),
        })
    }

    /// Writes the batch that `encode` returns.
    fn write_batch(
        &self,
        encode: impl Fn() -> Result<WriteBatch, DiskError>,
        durability: Durability,
    ) -> Result<(), DiskError> {
        let must_sync = durability == Durability::Synced && !crate::injected_bug!(RocksNotSynced);
        let mut options = WriteOptions::default();
        options.disable_wal(!self.has_wal);
        // RocksDB does not sync by default.
        options.set_sync(must_sync && self.has_wal);
        self.retry_while_full(|| Ok(self.db.write_opt(encode()?, &options)))?;
        if must_sync && !self.has_wal {
            self.flush()?;
        }
        Ok(())
    }

    /// Writes the memtables of all keyspaces to tables, and waits until they are durable.
    fn flush_memtables(&self) -> Result<(), DiskError> {
        let all: Vec<_> = self.families().collect();
        self.retry_while_full(|| Ok(self.db.flush_cfs_opt(&all, &FlushOptions::default())))
    }

    /// Runs a write, and retries it for as long as the disk is full and the node is running.
    /// RocksDB recovers from a full disk automatically once space is available.
    ///
    /// The outer error of `write` is a failure to prepare the write, which is never retried. The
    /// inner error comes from RocksDB.
    fn retry_while_full(
        &self,
        write: impl Fn() -> Result<Result<(), rocksdb::Error>, DiskError>,
    ) -> Result<(), DiskError> {
        let mut logged = false;
        loop {
            match write()? {
                Err(error) if is_full(&error) && self.disk_monitor.wait_for_space() => {
                    if !logged {
                        tracing::error!(%error, path = %self.directory.path.display(), "the disk is full; a write is waiting for free space");
                    }
                    logged = true;
                }
                result => return result.map_err(failed),
            }
        }
    }

    fn encode(&self, batch: &[Op]) -> Result<WriteBatch, DiskError> {
        // Reserve twice the size of the data, to leave room for RocksDB's record headers.
        let mut encoded = WriteBatch::with_capacity_bytes(size(batch).saturating_mul(2));
        for op in batch {
            match op {
                Op::Put(keyspace, key, value) => encoded.put_cf(self.family(*keyspace)?, key, value),
                Op::Delete(keyspace, key) => encoded.delete_cf(self.family(*keyspace)?, key),
                Op::DeleteRange(keyspace, from, until) => {
                    encoded.delete_range_cf(self.family(*keyspace)?, from, until);
                }
            }
        }
        Ok(encoded)
    }

    /// Returns the column families of all keyspaces that this database has.
    fn families(&self) -> impl Iterator<Item = &ColumnFamily> {
        let keyspaces = Keyspace::LOG.iter().chain(Keyspace::STATE);
        keyspaces.filter_map(|keyspace| self.db.cf_handle(name(*keyspace)))
    }

    /// Returns the sum of a numeric RocksDB property over all keyspaces.
    fn sum_property(&self, property: &str) -> u64 {
        let value = |family| self.db.property_int_value_cf(family, property).ok()?;
        self.families().filter_map(value).fold(0, u64::saturating_add)
    }

    fn family(&self, keyspace: Keyspace) -> Result<&ColumnFamily, DiskError> {
        self.db
            .cf_handle(name(keyspace))
            .ok_or_else(|| DiskError(format!("this database has no keyspace {keyspace:?}")))
    }
}

impl Read for RocksStore {
    fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Vec<u8>>, DiskError> {
        self.db.get_cf(self.family(keyspace)?, key).map_err(failed)
    }

    fn visit(
        &self,
        keyspace: Keyspace,
        from: &[u8],
        until: Option<&[u8]>,
        visit: Visitor<'_>,
    ) -> Result<(), DiskError> {
        let family = self.family(keyspace)?;
        scan(self.db.raw_iterator_cf_opt(family, bounded(until)), from, visit)
    }
}

impl KvStore for RocksStore {
    fn write(&self, batch: &[Op], durability: Durability) -> Result<(), DiskError> {
        self.write_batch(|| self.encode(batch), durability)
    }

    fn write_records(&self, records: &[RecordRef<'_>]) -> Result<(), DiskError> {
        let sizes = records
            .iter()
            .map(|(_, key, value)| RECORD_HEADER_BYTES + key.len() + value.map_or(0, <[u8]>::len));
        let bytes = sizes.sum();
        let encode = || {
            let mut encoded = WriteBatch::with_capacity_bytes(bytes);
            // The records are usually sorted, so each column family is looked up only once.
            for run in records.chunk_by(|(first, ..), (second, ..)| first == second) {
                let Some((keyspace, ..)) = run.first() else {
                    continue;
                };
                let family = self.family(*keyspace)?;
                for (_, key, value) in run {
                    match value {
                        Some(value) => encoded.put_cf(family, key, value),
                        None => encoded.delete_cf(family, key),
                    }
                }
            }
            Ok(encoded)
        };
        self.write_batch(encode, Durability::Unsynced)
    }

    fn last(&self, keyspace: Keyspace) -> Result<Option<Record>, DiskError> {
        let mut iterator = self.db.raw_iterator_cf(self.family(keyspace)?);
        iterator.seek_to_last();
        let last = iterator.item().map(|(key, value)| (key.to_vec(), value.to_vec()));
        iterator.status().map_err(failed)?;
        Ok(last)
    }

    fn flush(&self) -> Result<(), DiskError> {
        if self.has_wal {
            self.retry_while_full(|| Ok(self.db.flush_wal(true)))
        } else if self.disk_monitor.is_memory() {
            Ok(())
        } else {
            self.flush_memtables()
        }
    }

    fn size(&self) -> u64 {
        // Compression makes tables about half as large as their contents.
        self.sum_property("rocksdb.estimate-live-data-size")
            .saturating_mul(2)
            .saturating_add(self.sum_property("rocksdb.cur-size-active-mem-table"))
    }

    fn backlog(&self) -> Backlog {
        let is_set = |property: &str| matches!(self.db.property_int_value(property), Ok(Some(1..)));
        Backlog {
            compaction_bytes: self.sum_property("rocksdb.estimate-pending-compaction-bytes"),
            stalled: is_set("rocksdb.is-write-stopped") || is_set("rocksdb.actual-delayed-write-rate"),
        }
    }

    /// Automatic compaction never rewrites tables whose keys are below all new writes, so only a
    /// manual compaction reclaims their deleted records. All column families are flushed first,
    /// because RocksDB deletes a WAL file only when all of its writes are in tables.
    fn compact(&self, keyspace: Keyspace, until: &[u8]) -> Result<(), DiskError> {
        let family = self.family(keyspace)?;
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        self.flush_memtables()?;
        self.db
            .compact_range_cf_opt(family, None::<&[u8]>, Some(until), &options);
        Ok(())
    }

    fn view(&self) -> Box<dyn Read + '_> {
        Box::new(RocksView {
            store: self,
            snapshot: self.db.snapshot(),
            fills_cache: true,
        })
    }

    fn scan_view(&self) -> Box<dyn Read + '_> {
        Box::new(RocksView {
            store: self,
            snapshot: self.db.snapshot(),
            fills_cache: false,
        })
    }

    fn retire(&self) {
        self.directory.retired.store(true, Ordering::Release);
    }
}

/// A point-in-time view, backed by a RocksDB snapshot.
struct RocksView<'a> {
    store: &'a RocksStore,
    snapshot: SnapshotWithThreadMode<'a, DB>,
    /// Whether the blocks that a scan reads are added to the block cache.
    fills_cache: bool,
}

impl Read for RocksView<'_> {
    fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Vec<u8>>, DiskError> {
        let family = self.store.family(keyspace)?;
        self.snapshot.get_cf(family, key).map_err(failed)
    }

    fn visit(
        &self,
        keyspace: Keyspace,
        from: &[u8],
        until: Option<&[u8]>,
        visit: Visitor<'_>,
    ) -> Result<(), DiskError> {
        let mut options = bounded(until);
        options.fill_cache(self.fills_cache);
        let family = self.store.family(keyspace)?;
        scan(self.snapshot.raw_iterator_cf_opt(family, options), from, visit)
    }
}

/// Checks that every table file in the manifest exists and has the recorded size.
///
/// If the number of open files is limited, RocksDB checks only the first 16 tables at startup. It
/// would detect the loss of any other table only when it is read, after the node has rejoined the
/// cluster.
fn check_table_files(db: &DB, dir: &Path) -> Result<(), StoreError> {
    // A background compaction must not delete a table between listing and checking it.
    db.disable_file_deletions().map_err(failed)?;
    for table in db.live_files().map_err(failed)? {
        let path = dir.join(table.name.trim_start_matches('/'));
        let problem = match fs::metadata(&path) {
            Ok(file) if usize::try_from(file.len()) == Ok(table.size) => continue,
            Ok(file) => format!("expected {} bytes, found {}", table.size, file.len()),
            Err(error) => error.to_string(),
        };
        return Err(StoreError::Corrupt(format!(
            "table file {}: {problem}",
            path.display()
        )));
    }
    Ok(db.enable_file_deletions().map_err(failed)?)
}

/// Returns the options for a scan that stops before `until`.
fn bounded(until: Option<&[u8]>) -> ReadOptions {
    let mut options = ReadOptions::default();
    if let Some(until) = until {
        options.set_iterate_upper_bound(until);
    }
    options
}

fn scan(mut iterator: DBRawIterator<'_>, from: &[u8], visit: Visitor<'_>) -> Result<(), DiskError> {
    iterator.seek(from);
    while let Some((key, value)) = iterator.item() {
        if !visit(key, value) {
            return Ok(());
        }
        iterator.next();
    }
    iterator.status().map_err(failed)
}

/// Returns the name of a keyspace's column family. Names are part of the storage format and must
/// never be reused.
fn name(keyspace: Keyspace) -> &'static str {
    match keyspace {
        Keyspace::LogMeta => "log_meta",
        Keyspace::LogEntries => "log_entries",
        Keyspace::StateMeta => "state_meta",
        Keyspace::Rows => "rows",
        Keyspace::Audit => "audit",
    }
}

fn family_options(keyspace: Keyspace, cache: &Cache, buffer_bytes: usize) -> Options {
    let mut blocks = BlockBasedOptions::default();
    // Partition the index and the filter, so that a cache miss reads one partition and not several
    // megabytes.
    blocks.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    blocks.set_partition_filters(true);
    blocks.set_pin_top_level_index_and_filter(true);
    blocks.set_block_cache(cache);
    blocks.set_cache_index_and_filter_blocks(true);
    blocks.set_pin_l0_filter_and_index_blocks_in_cache(true);
    let mut options = Options::default();
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_write_buffer_size(buffer_bytes);
    if keyspace == Keyspace::Rows {
        // Most row lookups are for keys that do not exist, such as new nonces and request IDs.
        // Use 10 bits per key for tables, and 2% of the memtable for its own Bloom filter.
        blocks.set_bloom_filter(10.0, false);
        options.set_memtable_whole_key_filtering(true);
        options.set_memtable_prefix_bloom_ratio(0.02);
    }
    options.set_block_based_table_factory(&blocks);
    options
}

/// A database's directory, which is removed on drop if the database has been retired.
#[derive(Debug)]
struct Directory {
    path: PathBuf,
    retired: AtomicBool,
}

impl Drop for Directory {
    fn drop(&mut self) {
        if self.retired.load(Ordering::Acquire)
            && let Err(error) = fs::remove_dir_all(&self.path)
        {
            // The next start removes it.
            tracing::warn!(path = %self.path.display(), %error, "could not remove a replaced state database");
        }
    }
}

/// Returns whether an error is `ENOSPC` or `EDQUOT`. The bindings expose only the error's text.
fn is_full(error: &rocksdb::Error) -> bool {
    ["No space left on device", "Disk quota exceeded"]
        .iter()
        .any(|full| error.as_ref().contains(full))
}

fn failed(error: rocksdb::Error) -> DiskError {
    DiskError(error.into_string())
}
