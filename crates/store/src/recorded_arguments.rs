//! Stores the recorded arguments of calls in an SQLite database.
//!
//! The records are not in RocksDB, which keeps deleted values in its files until some later
//! compaction. SQLite overwrites deleted records with zeros. However, it can leave a stale copy in
//! the unused part of a page when it moves records, so an erasure also rewrites the whole file.
//!
//! A failure of this database never stops the node. The database is opened on first use, and a
//! corrupt one is discarded, because the other nodes have the same records.
//!
//! All methods that access the database block.

use std::collections::VecDeque;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use haltgate_decision::Timestamp;
use haltgate_state_machine::recorded_call::{CALLS_PER_QUERY_MAX, CallQuery, RecordedCall, Stage};
use haltgate_state_machine::row::erasure::{Erasure, ErasureScope};
use parking_lot::Mutex;
use rusqlite::types::Value;
use rusqlite::{Connection, ErrorCode, OptionalExtension as _, Params, params, params_from_iter};
use tokio::sync::watch;

use crate::error::StoreError;
use crate::kv::disk_space::{DiskMonitor, DiskPressure};

/// The name of the directory within the data directory.
pub(crate) const DIRECTORY: &str = "arguments";
const DATABASE: &str = "calls.sqlite";
/// The new file that an erasure writes, until it replaces the database.
const REWRITTEN: &str = "calls.rewritten";
/// The database uses at most the size of the disk divided by this number.
const DISK_DIVISOR: u64 = 10;
/// The maximum number of records in one transaction or replication message, which is about 2 MiB.
pub const RECORDS_PER_BATCH: usize = 256;
/// The number of records that are evicted before the size is checked again.
const RECORDS_PER_EVICTION: usize = 32;
/// The number of peers whose replication positions are remembered.
const CURSORS_MAX: usize = 64;

/// The settings and tables of the database. The column `position` orders the records for
/// replication. The table `usage` contains the size of each organization's records. The table
/// `erasures` contains the number of the cluster's erasures that this node has completed. The table
/// `needs_rewrite` has a row if a record has been deleted since the file was last rewritten.
const SCHEMA: &str = "
    PRAGMA auto_vacuum = FULL;
    PRAGMA locking_mode = EXCLUSIVE;
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = NORMAL;
    PRAGMA secure_delete = ON;
    PRAGMA temp_store = MEMORY;
    BEGIN;
    CREATE TABLE IF NOT EXISTS calls (
        position INTEGER PRIMARY KEY AUTOINCREMENT,
        organization TEXT NOT NULL, agent TEXT NOT NULL, session TEXT NOT NULL,
        call_number INTEGER NOT NULL, stage INTEGER NOT NULL, digest BLOB NOT NULL, approval TEXT,
        called_at INTEGER NOT NULL, expires_at INTEGER NOT NULL, record BLOB NOT NULL,
        UNIQUE (session, call_number, stage, digest)
    );
    CREATE INDEX IF NOT EXISTS by_approval ON calls (approval) WHERE approval IS NOT NULL;
    CREATE INDEX IF NOT EXISTS by_agent ON calls (organization, agent, called_at);
    CREATE INDEX IF NOT EXISTS by_expiry ON calls (expires_at);
    CREATE INDEX IF NOT EXISTS by_eviction ON calls (organization, approval IS NOT NULL, called_at);
    CREATE TABLE IF NOT EXISTS usage (organization TEXT PRIMARY KEY, bytes INTEGER NOT NULL);
    CREATE TRIGGER IF NOT EXISTS count_insert AFTER INSERT ON calls BEGIN
        INSERT INTO usage VALUES (new.organization, length(new.record))
            ON CONFLICT DO UPDATE SET bytes = bytes + excluded.bytes;
    END;
    CREATE TRIGGER IF NOT EXISTS count_delete AFTER DELETE ON calls BEGIN
        UPDATE usage SET bytes = bytes - length(old.record) WHERE organization = old.organization;
        DELETE FROM usage WHERE organization = old.organization AND bytes <= 0;
    END;
    CREATE TABLE IF NOT EXISTS cursors (peer TEXT NOT NULL UNIQUE, position INTEGER NOT NULL);
    CREATE TABLE IF NOT EXISTS erasures (count INTEGER NOT NULL);
    CREATE TABLE IF NOT EXISTS needs_rewrite (id INTEGER PRIMARY KEY);
    CREATE TRIGGER IF NOT EXISTS note_delete AFTER DELETE ON calls BEGIN
        INSERT OR IGNORE INTO needs_rewrite VALUES (1);
    END;
    COMMIT;
";

/// A handle to the recorded arguments on this node. Clones share the same database.
#[derive(Debug, Clone)]
pub struct RecordedArguments(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    /// The directory of the database, or `None` if it is in memory.
    dir: Option<PathBuf>,
    bytes_max: u64,
    disk: DiskMonitor,
    connection: Mutex<Option<Connection>>,
    inserted: watch::Sender<()>,
}

/// How far this node has copied the records of a peer.
#[derive(Debug, Clone, Copy)]
pub struct Cursor {
    /// The peer's Raft ID.
    pub peer: u64,
    /// The peer's position of the last record that was copied.
    pub position: u64,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Sqlite(#[from] rusqlite::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl RecordedArguments {
    pub(crate) fn new(dir: Option<PathBuf>, bytes_max: u64, disk: DiskMonitor) -> Self {
        Self(Arc::new(Inner {
            dir,
            bytes_max: disk.cap_to_disk_fraction(bytes_max, DISK_DIVISOR),
            disk,
            connection: Mutex::default(),
            inserted: watch::Sender::default(),
        }))
    }

    /// Returns whether the records are on a disk and not in memory.
    pub fn is_on_disk(&self) -> bool {
        self.0.dir.is_some()
    }

    /// Returns whether the size limit permits any records.
    pub fn is_enabled(&self) -> bool {
        self.0.bytes_max > 0
    }

    /// Returns a receiver that is notified when records are inserted.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.0.inserted.subscribe()
    }

    /// Stores new records, and saves `cursor` in the same transaction. Returns the number of older
    /// records that were evicted to stay within the size limit.
    ///
    /// INVARIANT: `retain` runs while the database is locked, and must remove the records that have
    /// been erased. Either `retain` sees a concurrent erasure, or that erasure runs after the
    /// insertion.
    ///
    /// # Errors
    /// Fails if the disk is almost full, if the database fails or if `retain` fails.
    pub fn insert(
        &self,
        mut records: Vec<RecordedCall>,
        cursor: Option<Cursor>,
        retain: impl FnOnce(&mut Vec<RecordedCall>) -> Result<(), StoreError>,
    ) -> Result<usize, StoreError> {
        if !self.is_enabled() {
            return Ok(0);
        }
        if self.0.disk.space().disk_pressure != DiskPressure::Normal {
            let error = io::Error::from(io::ErrorKind::StorageFull);
            return Err(StoreError::io("recording arguments")(error));
        }
        let (inserted, evicted) = self.run(true, |connection| {
            retain(&mut records)?;
            let transaction = connection.unchecked_transaction()?;
            let inserted = insert(&transaction, records)?;
            if let Some(cursor) = cursor {
                save_cursor(&transaction, cursor)?;
            }
            let evicted = evict(&transaction, self.0.bytes_max)?;
            transaction.commit()?;
            Ok((inserted, evicted))
        })?;
        if inserted > 0 {
            self.0.inserted.send_replace(());
        }
        Ok(evicted)
    }

    /// Returns the newest unexpired record for each stage of each call that matches a query. The
    /// caller must remove the records that have been erased.
    ///
    /// # Errors
    /// Fails if the database fails.
    pub fn find(&self, query: &CallQuery, now: Timestamp) -> Result<Vec<RecordedCall>, StoreError> {
        // With `max`, SQLite takes the other columns from the row that has the maximum.
        let newest = |condition: &str| {
            format!(
                "SELECT record, max(called_at) FROM calls WHERE expires_at > ? AND {condition} GROUP BY stage"
            )
        };
        let now = integer(now.nanos());
        self.run(false, |connection| {
            let mut found = Vec::new();
            let (session, numbers) = match query {
                CallQuery::Approvals(ids) => {
                    let sql = newest("approval = ?");
                    for id in ids.iter().take(CALLS_PER_QUERY_MAX) {
                        found.extend(select(connection, &sql, params![now, id.as_str()])?);
                    }
                    return Ok(found);
                }
                CallQuery::Numbers(session, numbers) => {
                    (session, numbers.iter().copied().map(integer).collect())
                }
                CallQuery::After(session, after) => {
                    let mut statement = connection.prepare(&format!(
                        "SELECT DISTINCT call_number FROM calls WHERE session = ? AND call_number > ? \
                         AND expires_at > ? ORDER BY call_number LIMIT {CALLS_PER_QUERY_MAX}"
                    ))?;
                    let values = params![session.as_str(), integer(*after), now];
                    let numbers = statement.query_map(values, |row| row.get(0))?;
                    (session, numbers.collect::<Result<Vec<i64>, _>>()?)
                }
            };
            let sql = newest("session = ? AND call_number = ?");
            for number in numbers.into_iter().take(CALLS_PER_QUERY_MAX) {
                found.extend(select(connection, &sql, params![now, session.as_str(), number])?);
            }
            Ok(found)
        })
    }

    /// Returns the record of each verdict's call, if there is one. The caller must remove the
    /// records that have expired or been erased.
    ///
    /// # Errors
    /// Fails if the database fails.
    pub fn for_verdicts(&self, verdicts: &[&haltgate_audit::Entry]) -> Result<Vec<RecordedCall>, StoreError> {
        self.run(false, |connection| {
            // A call that was sent several times can have several records.
            let mut statement = connection.prepare(
                "SELECT record FROM calls WHERE session = ? AND call_number = ? AND digest = ? \
                 ORDER BY called_at = ? DESC LIMIT 1",
            )?;
            let mut found = Vec::new();
            for entry in verdicts {
                let (number, time) = (integer(entry.call_number), integer(entry.timestamp.nanos()));
                let key = params![entry.session_id, number, entry.tool_params_hash, time];
                let bytes: Option<Vec<u8>> = statement.query_row(key, |row| row.get(0)).optional()?;
                found.extend(bytes.and_then(|bytes| minicbor::decode::<RecordedCall>(&bytes).ok()));
            }
            Ok(found)
        })
    }

    /// Returns the next encoded records after `position` in the order of their insertion, each with
    /// its position.
    ///
    /// # Errors
    /// Fails if the database fails.
    pub fn after(&self, position: u64) -> Result<Vec<(u64, Vec<u8>)>, StoreError> {
        self.run(false, |connection| {
            let mut statement = connection.prepare(&format!(
                "SELECT position, record FROM calls WHERE position > ? ORDER BY position LIMIT {RECORDS_PER_BATCH}"
            ))?;
            let rows = statement.query_map([integer(position)], |row| {
                Ok((row.get::<_, i64>(0)?.unsigned_abs(), row.get(1)?))
            })?;
            Ok(rows.collect::<Result<_, _>>()?)
        })
    }

    /// Returns the position up to which the records of a peer have been copied, or 0.
    ///
    /// # Errors
    /// Fails if the database fails.
    pub fn cursor(&self, peer: u64) -> Result<u64, StoreError> {
        let sql = "SELECT coalesce(max(position), 0) FROM cursors WHERE peer = ?";
        self.run(false, |connection| {
            Ok(number(connection, sql, [peer.to_string()])?)
        })
    }

    /// Returns the number of calls that an erasure applies to.
    ///
    /// # Errors
    /// Fails if the database fails.
    pub fn count(&self, erasure: &Erasure) -> Result<u64, StoreError> {
        let (condition, values) = condition(erasure);
        let sql = format!(
            "SELECT count(*) FROM (SELECT DISTINCT session, call_number FROM calls WHERE {condition})"
        );
        self.run(false, |connection| {
            Ok(number(connection, &sql, params_from_iter(values))?)
        })
    }

    /// Deletes the records that the erasures apply to. When this returns, no file contains them.
    ///
    /// `count` is the number of erasures that the cluster has made. This does nothing if it has
    /// already succeeded with that number. Otherwise it rewrites the file if any record has been
    /// deleted since the last rewrite. That includes expired and evicted records, because they may
    /// have left stale copies that an erasure applies to.
    ///
    /// # Errors
    /// Fails if the database fails or if there is no space for the new file. The next call then
    /// completes the work.
    pub fn erase(&self, erasures: &[Erasure], count: u64) -> Result<(), StoreError> {
        let mut locked = self.0.connection.lock();
        let is_new = self.run_locked(&mut locked, false, |connection| {
            if number(connection, "SELECT coalesce(max(count), 0) FROM erasures", [])? >= count {
                return Ok(false);
            }
            let transaction = connection.unchecked_transaction()?;
            for (condition, values) in erasures.iter().map(condition) {
                let mut statement = transaction.prepare(&format!("DELETE FROM calls WHERE {condition}"))?;
                statement.execute(params_from_iter(values))?;
            }
            transaction.commit()?;
            truncate_log(connection)?;
            Ok(true)
        })?;
        let Some(dir) = self.0.dir.as_ref().filter(|_| is_new) else {
            return Ok(());
        };
        let deleted = self.run_locked(&mut locked, false, |connection| {
            Ok(number(connection, "SELECT count(*) FROM needs_rewrite", [])?)
        })?;
        if deleted > 0 {
            self.rewrite(&mut locked, dir)?;
        }
        self.run_locked(&mut locked, false, |connection| {
            connection.execute("DELETE FROM needs_rewrite", [])?;
            connection.execute(
                "REPLACE INTO erasures (rowid, count) VALUES (1, ?)",
                [integer(count)],
            )?;
            Ok(())
        })
    }

    /// Deletes the records that have expired, and evicts records if the size limit was lowered.
    /// Returns the number of evicted records.
    ///
    /// # Errors
    /// Fails if the database fails.
    pub fn expire(&self, now: Timestamp) -> Result<usize, StoreError> {
        self.run(false, |connection| {
            let transaction = connection.unchecked_transaction()?;
            transaction.execute("DELETE FROM calls WHERE expires_at <= ?", [integer(now.nanos())])?;
            let evicted = evict(&transaction, self.0.bytes_max)?;
            transaction.commit()?;
            truncate_log(connection)?;
            Ok(evicted)
        })
    }

    /// Replaces the database file with a new one that has only the current records.
    fn rewrite(&self, locked: &mut Option<Connection>, dir: &Path) -> Result<(), StoreError> {
        let (path, rewritten) = (dir.join(DATABASE), dir.join(REWRITTEN));
        let written = self.run_locked(locked, false, |connection| {
            self.0.disk.check_space_for(fs::metadata(&path)?.len())?;
            connection.execute("VACUUM INTO ?", [rewritten.to_string_lossy()])?;
            Ok(File::open(&rewritten)?.sync_all()?)
        });
        *locked = None;
        if written.is_err() {
            let _best_effort = fs::remove_file(&rewritten);
        }
        written?;
        let replaced = fs::rename(&rewritten, &path).and_then(|()| File::open(dir)?.sync_all());
        replaced.map_err(StoreError::io("replacing the database of recorded arguments"))
    }

    fn run<T: Default>(
        &self,
        create: bool,
        job: impl FnOnce(&Connection) -> Result<T, Error>,
    ) -> Result<T, StoreError> {
        self.run_locked(&mut self.0.connection.lock(), create, job)
    }

    /// Runs `job` on the database. If there is no database yet and `create` is false, this returns
    /// the default value instead.
    fn run_locked<T: Default>(
        &self,
        locked: &mut Option<Connection>,
        create: bool,
        job: impl FnOnce(&Connection) -> Result<T, Error>,
    ) -> Result<T, StoreError> {
        let dir = self.0.dir.as_deref();
        let result = match locked {
            Some(connection) => job(connection),
            None if create || dir.is_some_and(|dir| dir.join(DATABASE).exists()) => {
                open(dir).and_then(|connection| job(locked.insert(connection)))
            }
            None => Ok(T::default()),
        };
        if let (Err(Error::Sqlite(error)), Some(dir)) = (&result, dir)
            && let Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) = error.sqlite_error_code()
        {
            tracing::error!(%error, "discarding the corrupt database of recorded arguments");
            *locked = None;
            fs::remove_dir_all(dir).map_err(StoreError::io("removing the recorded arguments"))?;
        }
        result.map_err(|error| {
            StoreError::io("accessing the recorded arguments")(io::Error::other(error.to_string()))
        })
    }
}

fn open(dir: Option<&Path>) -> Result<Connection, Error> {
    let connection = match dir {
        Some(dir) => {
            DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
            if dir.join(REWRITTEN).exists() {
                fs::remove_file(dir.join(REWRITTEN))?;
            }
            Connection::open(dir.join(DATABASE))?
        }
        None => Connection::open_in_memory()?,
    };
    connection.execute_batch(SCHEMA)?;
    Ok(connection)
}

/// Returns a position that is higher than all earlier ones. A position is at least the system time
/// in nanoseconds, so that the cursors of peers stay valid if the database is discarded or a power
/// failure undoes recent writes.
fn next_position(connection: &Connection) -> rusqlite::Result<i64> {
    let last = number(
        connection,
        "SELECT coalesce(max(seq), 0) FROM sqlite_sequence",
        [],
    )?;
    let clock = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let clock = u64::try_from(clock.as_nanos()).unwrap_or(0);
    Ok(integer(clock.max(last.saturating_add(1))))
}

/// Inserts the records that do not exist yet, and returns their number.
fn insert(connection: &Connection, records: Vec<RecordedCall>) -> rusqlite::Result<usize> {
    let sql = "INSERT INTO calls VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?) ON CONFLICT DO NOTHING";
    let (mut statement, mut inserted) = (connection.prepare(sql)?, 0);
    let mut records = VecDeque::from(records);
    for position in next_position(connection)?.. {
        let Some(mut record) = records.pop_front() else {
            break;
        };
        let approval = record.approval.as_ref().map(ToString::to_string);
        let digest = record.digest.as_bytes().to_vec();
        // INVARIANT: the approval request or the approver's edit determines which values are
        // masked. Otherwise the agent could reveal or hide a value when it repeats the call.
        if approval.is_some() {
            let sql = "SELECT record FROM calls WHERE approval = ? AND digest = ? ORDER BY stage = ? LIMIT 1";
            let approved = integer(Stage::Approved.number());
            match select(connection, sql, params![approval, digest, approved])?.pop() {
                // The repeated call arrived first. Insert it again, so that it gets these masks.
                Some(first) if first.stage == Stage::Approved && record.stage != Stage::Approved => {
                    let sql = "DELETE FROM calls WHERE approval = ? AND digest = ? RETURNING record";
                    records.extend(select(connection, sql, params![approval, digest])?);
                }
                Some(first) => {
                    (record.params_json, record.truncated) = (first.params_json, first.truncated);
                    record.purpose = first.purpose;
                }
                None => {}
            }
        }
        inserted += statement.execute(params![
            position,
            record.organization.as_str(),
            record.agent.as_str(),
            record.session.as_str(),
            integer(record.call_number),
            integer(record.stage.number()),
            digest,
            approval,
            integer(record.called_at.nanos()),
            integer(record.expires_at.nanos()),
            haltgate_state_machine::row::bytes(&record),
        ])?;
    }
    Ok(inserted)
}

fn save_cursor(connection: &Connection, cursor: Cursor) -> rusqlite::Result<()> {
    let values = params![cursor.peer.to_string(), integer(cursor.position)];
    connection.execute("REPLACE INTO cursors VALUES (?, ?)", values)?;
    let newest = format!("SELECT rowid FROM cursors ORDER BY rowid DESC LIMIT {CURSORS_MAX}");
    let delete = format!("DELETE FROM cursors WHERE rowid NOT IN ({newest})");
    connection.execute(&delete, []).map(drop)
}

/// Deletes records until the database fits into `bytes_max`, and returns their number.
///
/// The records come from the organization that uses the most space, so that one tenant cannot
/// displace a smaller one. The oldest records are deleted first, and records with an approval are
/// deleted only if the organization has no others.
fn evict(connection: &Connection, bytes_max: u64) -> rusqlite::Result<usize> {
    let size = "SELECT (page_count - freelist_count) * page_size \
                FROM pragma_page_count, pragma_freelist_count, pragma_page_size";
    let largest = "SELECT organization FROM usage ORDER BY bytes DESC LIMIT 1";
    let delete = format!(
        "DELETE FROM calls WHERE position IN (SELECT position FROM calls \
         WHERE organization = ? AND (approval IS NOT NULL) = ? ORDER BY called_at LIMIT {RECORDS_PER_EVICTION})"
    );
    let mut evicted = 0_usize;
    while number(connection, size, [])? > bytes_max {
        let organization: Option<String> = connection.query_row(largest, [], |row| row.get(0)).optional()?;
        let mut statement = connection.prepare(&delete)?;
        let deleted = match statement.execute(params![organization, false])? {
            0 => statement.execute(params![organization, true])?,
            deleted => deleted,
        };
        if deleted == 0 {
            break;
        }
        evicted = evicted.saturating_add(deleted);
    }
    Ok(evicted)
}

/// Returns the SQL condition for the records that an erasure applies to, and its values.
fn condition(erasure: &Erasure) -> (&'static str, Vec<Value>) {
    let (condition, names) = match &erasure.scope {
        ErasureScope::Global => ("called_at <= ?", Vec::new()),
        ErasureScope::Organization(id) => ("called_at <= ? AND organization = ?", vec![id.to_string()]),
        ErasureScope::Agent(id, agent) => (
            "called_at <= ? AND organization = ? AND agent = ?",
            vec![id.to_string(), agent.to_string()],
        ),
        // The unary plus keeps SQLite from using an index on `organization`, so that it uses the
        // more selective one on `session`.
        ErasureScope::Session(id, session) => (
            "called_at <= ? AND +organization = ? AND session = ?",
            vec![id.to_string(), session.to_string()],
        ),
    };
    let until = Value::Integer(integer(erasure.until.nanos()));
    (
        condition,
        [until]
            .into_iter()
            .chain(names.into_iter().map(Value::Text))
            .collect(),
    )
}

/// Empties the write-ahead log, which contains earlier versions of the pages.
fn truncate_log(connection: &Connection) -> rusqlite::Result<()> {
    connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(()))
}

/// Runs a query whose first column is an encoded record. Skips records that cannot be decoded.
fn select(connection: &Connection, sql: &str, values: impl Params) -> rusqlite::Result<Vec<RecordedCall>> {
    let mut statement = connection.prepare(sql)?;
    let rows: Vec<Vec<u8>> = statement
        .query_map(values, |row| row.get(0))?
        .collect::<Result<_, _>>()?;
    Ok(rows
        .iter()
        .filter_map(|bytes| minicbor::decode(bytes).ok())
        .collect())
}

/// Runs a query whose result is one number that is not negative.
fn number(connection: &Connection, sql: &str, values: impl Params) -> rusqlite::Result<u64> {
    let number: i64 = connection.prepare(sql)?.query_row(values, |row| row.get(0))?;
    Ok(number.unsigned_abs())
}

/// Converts a number to SQLite's signed integer type.
fn integer(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}
