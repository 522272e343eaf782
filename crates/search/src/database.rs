//! The SQLite database of the index, and the rows that summarize sessions and calls.
//!
//! SQLite has only signed integers, so unsigned values are stored with the same bits.
//!
//! The indexer and the searches share one connection with a small cache, because the same server
//! runs in local mode. Transactions are large, because each rewrites the pages of all active
//! sessions.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use haltgate_audit::ChainHead;
use haltgate_protocol::proto::haltgate::audit::v1::AuditSession;
use rusqlite::{Connection, OptionalExtension as _, Row};

use crate::IndexError;
use crate::postings::BLOCK_ENTRIES;

/// The version of the schema and of its contents. An index with another version is rebuilt.
const VERSION: i64 = 3;
const FILE_NAME: &str = "index.db";

/// In exclusive mode, SQLite needs no memory-mapped file, whose I/O errors would be fatal signals.
/// With `synchronous = NORMAL`, a commit is not synced, so it does not compete with the Raft log,
/// and a power failure loses only the latest commits. The page cache is limited to 8 MiB, and the
/// write-ahead log is truncated to 4 MiB.
const SETTINGS: &str = "
    PRAGMA locking_mode = EXCLUSIVE;
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = NORMAL;
    PRAGMA cache_size = -8192;
    PRAGMA journal_size_limit = 4194304;
";

/// Every table is ordered by the age of its entries, so old rows can be deleted by range. A session
/// is identified by the sequence number of its first entry, which is the same on all nodes.
const SCHEMA: &str = "
    CREATE TABLE head (chain_id TEXT NOT NULL, sequence INTEGER NOT NULL, hash BLOB NOT NULL);
    INSERT INTO head VALUES ('', 0, zeroblob(32));
    CREATE TABLE postings (
        block INTEGER NOT NULL, field INTEGER NOT NULL, value TEXT NOT NULL, offsets BLOB NOT NULL,
        UNIQUE (block, field, value)
    );
    CREATE TABLE sessions (
        first_sequence INTEGER PRIMARY KEY, last_sequence INTEGER, id TEXT, name TEXT,
        organization TEXT, agent TEXT, first_time INTEGER, last_time INTEGER, ended INTEGER,
        allowed INTEGER, denied INTEGER, cost INTEGER, attribution TEXT
    );
    CREATE INDEX sessions_by_id ON sessions (id, organization, agent);
    CREATE INDEX sessions_by_name ON sessions (name, organization, agent);
    CREATE TABLE calls (
        session INTEGER, number INTEGER, cost INTEGER, input_tokens INTEGER, output_tokens INTEGER,
        duration_ms INTEGER, success INTEGER, model TEXT, finished_at INTEGER, last_sequence INTEGER,
        PRIMARY KEY (session, number)
    ) WITHOUT ROWID;
    CREATE TABLE approvals (
        session INTEGER, id TEXT, approver TEXT, decision TEXT, PRIMARY KEY (session, id)
    ) WITHOUT ROWID;
";

/// Deletes the rows that describe only entries before the parameter.
const TRIM: [&str; 3] = [
    "DELETE FROM calls WHERE session < ?1 AND last_sequence < ?1",
    "DELETE FROM sessions WHERE first_sequence < ?1 AND last_sequence < ?1",
    "DELETE FROM approvals WHERE session < ?1 AND session NOT IN (SELECT first_sequence FROM sessions)",
];
/// Trimming scans the calls of all long sessions, so it runs only after 1/32 of the entries have
/// been pruned.
const TRIM_DIVISOR: u64 = 32;

pub const SELECT_SESSION: &str = "SELECT * FROM sessions WHERE id = ?1 AND organization = ?2";
pub const SELECT_CALL: &str = "SELECT * FROM calls WHERE session = ?1 AND number = ?2";

/// An open database.
#[derive(Debug)]
pub struct Database {
    pub connection: Connection,
    /// The newest entry that the database contains.
    pub head: ChainHead,
    file: Option<PathBuf>,
    /// The oldest entry that the last trimming kept.
    first: u64,
}

impl Database {
    /// Opens or creates the database in `directory`, or creates one in memory.
    pub fn open(directory: Option<&Path>) -> Result<Self, IndexError> {
        if let Some(Err(error)) = directory.map(fs::create_dir)
            && error.kind() != ErrorKind::AlreadyExists
        {
            return Err(error.into());
        }
        let file = directory.map(|directory| directory.join(FILE_NAME));
        let connection = match &file {
            Some(file) => Connection::open(file)?,
            None => Connection::open_in_memory()?,
        };
        connection.execute_batch(SETTINGS)?;
        match connection.query_row("PRAGMA user_version", [], |row| row.get::<_, i64>(0))? {
            0 => connection.execute_batch(&format!(
                "BEGIN; {SCHEMA} PRAGMA user_version = {VERSION}; COMMIT;"
            ))?,
            VERSION => {}
            other => return Err(IndexError::Invalid(format!("it has the format {other}"))),
        }
        let head = connection.query_row("SELECT * FROM head", [], |row| {
            Ok(ChainHead {
                chain_id: row.get(0)?,
                sequence: unsigned(row, 1)?,
                hash: row.get(2)?,
            })
        })?;
        Ok(Self {
            connection,
            head,
            file,
            first: 1,
        })
    }

    /// Deletes the rows for the entries before `first`. SQLite reuses their pages for new rows.
    pub fn trim(&mut self, first: u64) -> Result<(), IndexError> {
        if first.saturating_sub(self.first) <= self.head.sequence.saturating_sub(first) / TRIM_DIVISOR {
            return Ok(());
        }
        let block = (first / BLOCK_ENTRIES).cast_signed();
        self.connection
            .execute("DELETE FROM postings WHERE block < ?1", [block])?;
        for statement in TRIM {
            self.connection.execute(statement, [first.cast_signed()])?;
        }
        self.first = first;
        Ok(())
    }

    /// Fails if the file was deleted while it was open.
    pub fn check_file(&self) -> Result<(), IndexError> {
        match &self.file {
            Some(file) if !file.exists() => Err(IndexError::Invalid("its file was deleted".to_owned())),
            Some(_) | None => Ok(()),
        }
    }
}

/// A row of `sessions`.
#[derive(Debug, Clone)]
pub struct Session {
    pub first_sequence: i64,
    pub last_sequence: i64,
    pub summary: AuditSession,
}

impl Session {
    pub fn from_row(row: &Row<'_>) -> rusqlite::Result<Self> {
        Ok(Self {
            first_sequence: row.get(0)?,
            last_sequence: row.get(1)?,
            summary: AuditSession {
                session_id: row.get(2)?,
                name: row.get(3)?,
                organization_id: row.get(4)?,
                agent_id: row.get(5)?,
                first_activity_ns: row.get(6)?,
                last_activity_ns: row.get(7)?,
                ended: row.get(8)?,
                allowed: unsigned(row, 9)?,
                denied: unsigned(row, 10)?,
                cost_nanos: row.get(11)?,
                attribution: row.get(12)?,
            },
        })
    }

    /// Loads the session of an entry with the statement [`SELECT_SESSION`].
    pub fn load(
        select: &mut rusqlite::Statement<'_>,
        entry: &haltgate_audit::Entry,
    ) -> rusqlite::Result<Option<Self>> {
        let key = [&entry.session_id, &entry.organization_id];
        select.query_row(key, Self::from_row).optional()
    }
}

/// A row of `calls`, which has the totals of the reports of one call.
#[derive(Debug, Clone, Default)]
pub struct Call {
    pub cost: i64,
    pub input_tokens: u64,
    pub output_tokens: u64,
    /// The reported duration, or 0 if there is none.
    pub duration_ms: u64,
    pub success: Option<bool>,
    pub model: String,
    /// The time of the report that completed the call.
    pub finished_at: Option<i64>,
}

impl Call {
    /// Loads a call with the statement [`SELECT_CALL`].
    pub fn load(
        select: &mut rusqlite::Statement<'_>,
        session: &Session,
        number: u64,
    ) -> rusqlite::Result<Option<Self>> {
        let call = select.query_row([session.first_sequence, number.cast_signed()], |row| {
            Ok(Self {
                cost: row.get(2)?,
                input_tokens: unsigned(row, 3)?,
                output_tokens: unsigned(row, 4)?,
                duration_ms: unsigned(row, 5)?,
                success: row.get(6)?,
                model: row.get(7)?,
                finished_at: row.get(8)?,
            })
        });
        call.optional()
    }
}

fn unsigned(row: &Row<'_>, column: usize) -> rusqlite::Result<u64> {
    row.get(column).map(i64::cast_unsigned)
}
