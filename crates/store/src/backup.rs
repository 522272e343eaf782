//! Validates and restores backups.
//!
//! A backup is a snapshot file. Restoring it creates the data directory for the only node of a new
//! cluster.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::Path;

use haltgate_audit::{ChainHead, KeyRing};
use haltgate_decision::{Digest, Timestamp};
use haltgate_state_machine::restore::Restore;
use haltgate_state_machine::row::{Key, Row};
use haltgate_state_machine::{Overlay, Position};
use sha2::{Digest as _, Sha256};

use crate::data_dir::{DataDir as _, FsDataDir};
use crate::db_keys;
use crate::error::{BackupError, SnapshotError, StoreError};
use crate::fail_point;
use crate::format::codec;
use crate::format::snapshot_file::{MAGIC, SnapshotData};
use crate::format::type_config::{Member, Membership, StoredMembership, Vote};
use crate::kv::write_buffer::Batch;
use crate::kv::{Durability, Keyspace, KvStore, Op};
use crate::snapshot;
use crate::state::active_database::{CurrentState, Progress};
use crate::state::row_cache::StateDb;
use crate::store::Options;

/// The Raft log position of a restored state. The new cluster starts as if a single log entry had
/// produced that state and had then been purged.
const RESTORE_POSITION: Position = Position { term: 1, index: 1 };

/// A backup file that has been verified and that this binary can restore.
#[derive(Debug)]
pub struct Backup {
    data: SnapshotData,
    /// The head of the audit log when the backup was taken.
    pub head: ChainHead,
    /// The first audit entry that the cluster had not discarded.
    pub first_sequence: u64,
    /// The last audit entry that had been sealed.
    pub sealed_to: u64,
    /// The public keys of the audit log.
    pub keys: KeyRing,
    /// Whether the cluster was itself created by a restore.
    pub is_restored_cluster: bool,
    /// The cluster's clock (log time) at the last command that the backup includes.
    pub time: Timestamp,
    /// The state machine version that was active.
    pub version: u32,
}

impl Backup {
    /// Opens a backup and verifies all of its chunks. Passes the number of verified chunks and their
    /// total number to `on_progress`.
    ///
    /// # Errors
    /// Fails if the file is unreadable, truncated or corrupt, or if it needs a newer binary.
    pub fn open_with_progress(file: &Path, on_progress: impl Fn(u64, u64)) -> Result<Self, StoreError> {
        let reject = |reason| StoreError::Backup {
            file: file.to_owned(),
            reason,
        };
        let data = match SnapshotData::open(file) {
            Err(StoreError::Corrupt(_)) => return Err(reject(diagnose_footer(file))),
            opened => opened?,
        };
        let mut hasher = Sha256::new();
        for number in 0..data.info().chunks {
            hasher.update(match data.chunk(number) {
                Err(StoreError::Snapshot(error)) => return Err(reject(BackupError::Contents(error))),
                chunk => chunk?.sha256,
            });
            on_progress(number.saturating_add(1), data.info().chunks);
        }
        if <[u8; 32]>::from(hasher.finalize()) != data.info().sha256 {
            return Err(reject(BackupError::Contents(SnapshotError::Checksum)));
        }
        // The first two records are the cluster row, which has the version and the time, and the
        // chain row, which has the head of the audit log. They come first because they have the
        // lowest keys.
        let first = data.chunk(0).and_then(|chunk| snapshot::records(&chunk.bytes));
        let first = first.map(|(records, _)| records).unwrap_or_default();
        let mut rows = first.iter().map(|op| match op {
            Op::Put(Keyspace::Rows, _, row) => codec::decode_exact::<Row>(row).ok(),
            _ => None,
        });
        let (Some(Row::Cluster(cluster)), Some(Row::Chain(chain))) =
            (rows.next().flatten(), rows.next().flatten())
        else {
            return Err(reject(BackupError::UnreadableState));
        };
        haltgate_state_machine::version::check(cluster.version)
            .map_err(|fault| reject(BackupError::Version(fault.into())))?;
        Ok(Self {
            keys: read_keys(&data)?,
            first_sequence: chain
                .retention
                .as_ref()
                .map_or(1, |retention| retention.discarded_to.saturating_add(1)),
            sealed_to: chain.sealed_to,
            is_restored_cluster: cluster.entries_before.is_some(),
            data,
            head: chain.head,
            time: cluster.now,
            version: cluster.version,
        })
    }

    /// Returns the hash of the backup's rows and audit entries.
    pub fn digest(&self) -> Digest {
        Digest::new(self.data.info().sha256)
    }
}

/// Finds the public keys of the audit log among the records of a snapshot.
fn read_keys(data: &SnapshotData) -> Result<KeyRing, StoreError> {
    let (wanted, mut unread) = (db_keys::encode(&Key::Keys), Vec::new());
    for number in 0..data.info().chunks {
        unread.extend_from_slice(&data.chunk(number)?.bytes);
        let (records, consumed) = snapshot::records(&unread)?;
        unread.drain(..consumed.min(unread.len()));
        for record in records {
            if let Op::Put(Keyspace::Rows, key, row) = record
                && key == wanted
                && let Row::KeyRing(keys) = codec::decode_exact(&row).map_err(StoreError::corrupt)?
            {
                return Ok(keys);
            }
        }
    }
    Ok(KeyRing::default())
}

/// Determines why a file has no valid snapshot footer.
///
/// A snapshot file ends with `MAGIC`, which consists of a name, a format digit and a newline. A
/// file without that name and newline is assumed to be truncated.
fn diagnose_footer(file: &Path) -> BackupError {
    let mut end = [0; MAGIC.len()];
    let read = File::open(file).and_then(|mut file| {
        // Read the last 8 bytes, which is the length of `MAGIC`.
        file.seek(SeekFrom::End(-8))?;
        file.read_exact(&mut end)
    });
    let ([name @ .., format, b'\n'], [expected_name @ .., supported_format, _]) = (&end, MAGIC) else {
        return BackupError::Truncated;
    };
    if read.is_err() || name != expected_name {
        return BackupError::Truncated;
    }
    match format > supported_format {
        true => BackupError::NewerFormat,
        false => BackupError::Footer,
    }
}

/// A data directory that a backup is being restored into. A node cannot start on it until the
/// restore has finished.
#[derive(Debug)]
pub struct RestoreTarget(FsDataDir);

impl RestoreTarget {
    /// Checks the directory without changing it.
    ///
    /// # Errors
    /// Fails if the directory contains anything but an unfinished restore.
    pub fn check(dir: &Path) -> Result<(), StoreError> {
        FsDataDir::check_restorable(dir)
    }

    /// Locks the directory and marks it as being restored.
    ///
    /// # Errors
    /// Fails if the directory is in use, or if it contains anything but an unfinished restore.
    pub fn begin(dir: &Path) -> Result<Self, StoreError> {
        FsDataDir::begin_restore(dir, Options::default().cache_bytes).map(Self)
    }

    /// Restores the backup, with `member` as the only member of the new cluster. `on_progress`
    /// receives the number of chunks that have been loaded, and their total number.
    ///
    /// # Errors
    /// Fails if the disk is full or fails, or if the state machine rejects `restore`. Another
    /// attempt starts from the beginning.
    pub fn finish(
        self,
        backup: &Backup,
        restore: &Restore,
        member: Member,
        on_progress: impl Fn(u64, u64),
    ) -> Result<(), StoreError> {
        let Self(data_dir) = self;
        // Space is needed for both the state and a snapshot of it.
        let needed = backup.data.info().bytes.saturating_mul(2);
        let fits = data_dir.disk_monitor().check_space_for(needed);
        fits.map_err(StoreError::io("restoring a backup"))?;
        let state = data_dir.open_state()?;
        let loaded = Cell::new(0_u64);
        snapshot::load(state.as_ref(), &backup.data, || {
            loaded.set(loaded.get().saturating_add(1));
            on_progress(loaded.get(), backup.data.info().chunks);
            Ok(())
        })?;
        fail_point!(BackupLoaded);
        // The row cache has a capacity of 0, because each row is read only once.
        let state = StateDb::new(state, 0);
        convert_rows(&state, restore)?;

        // Write the Raft metadata of a single-node cluster whose only log entry has been applied
        // and purged.
        let raft_id = data_dir.identity().raft_id;
        let log_id = codec::log_id(RESTORE_POSITION.term, raft_id, RESTORE_POSITION.index);
        let membership = Membership::new(
            vec![BTreeSet::from([raft_id])],
            BTreeMap::from([(raft_id, member)]),
        );
        let membership = membership.map_err(|error| StoreError::Restore(error.to_string()))?;
        let membership = StoredMembership::new(Some(log_id), membership);
        let mut meta = Batch::default();
        codec::add_meta(&mut meta, Some(&log_id), Some(&membership));
        state.db.push(meta);
        state.db.flush()?;
        let vote = Vote::new(RESTORE_POSITION.term, raft_id);
        let log = [codec::put_vote(&vote), codec::put_purged(&log_id)];
        data_dir.open_log()?.write(&log, Durability::Synced)?;
        data_dir.set_cluster_id(&restore.chain_id)?;
        // The log cannot reproduce this state, so joining nodes need a snapshot.
        let current = CurrentState::new(state, Some(log_id), Progress::default());
        snapshot::build(&current, &data_dir)?;
        fail_point!(RestoreDone);
        data_dir.finish_restore()
    }
}

/// Converts the old cluster's rows for the new cluster, and starts a new audit log. The conversion
/// runs in steps, each of which returns the position at which the next one continues.
fn convert_rows(state: &StateDb, restore: &Restore) -> Result<(), StoreError> {
    let (first, last) = (db_keys::number(0), db_keys::number(u64::MAX));
    let delete_old_audit_log = Op::DeleteRange(Keyspace::Audit, first.to_vec(), last.to_vec());
    state.db.write(&[delete_old_audit_log], Durability::Unsynced)?;
    let mut next = Some(Restore::FIRST);
    while let Some(from) = next {
        let mut overlay = Overlay::over(state);
        let step = restore.step(&mut overlay, RESTORE_POSITION, &from);
        // The outer error is a failure to read the state, and the inner one is a rejection by the
        // state machine.
        let step = step.map_err(|fault| StoreError::Restore(fault.to_string()))?;
        let step = step.map_err(|refusal| StoreError::Restore(refusal.to_string()))?;
        let mut batch = Batch::default();
        codec::add_audit_entries(&mut batch, &step.entries);
        state.write(overlay, batch);
        state.db.write_buffered()?;
        fail_point!(RestoreHalfDone);
        next = step.next;
    }
    Ok(())
}
