//! Installs a snapshot atomically.
//!
//! The snapshot is loaded into a new state database, and the `CURRENT` file is then switched to it.
//! After a crash at any point, the node starts with either the old state or the new one.

use std::sync::Arc;

use sha2::{Digest as _, Sha256};

use crate::audit::history::History;
use crate::data_dir::DataDir;
use crate::error::{SnapshotError, StoreError};
use crate::fail_point;
use crate::format::codec;
use crate::format::snapshot_file::{Chunk, SnapshotData};
use crate::kv::write_buffer::Batch;
use crate::kv::{Durability, KvStore, Op};
use crate::snapshot::build::keyspace_for_tag;

/// A stage of a snapshot installation, at which a test can abort it to simulate a crash.
#[cfg(feature = "testing")]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InstallStage {
    /// The new state contains some of the rows. The next start removes it.
    Loading,
    /// The new state is complete and durable, but not active. The next start removes it.
    Loaded,
    /// The snapshot is the current one, but the old state is active. The next start installs the
    /// snapshot again.
    Committed,
    /// The next start opens the new state.
    Switched,
}

#[cfg(feature = "testing")]
impl InstallStage {
    fn reached(self, stop_at: Option<Self>) -> Result<(), SnapshotError> {
        match stop_at == Some(self) {
            true => Err(SnapshotError::Aborted),
            false => Ok(()),
        }
    }
}

/// Loads a snapshot into a new state database, activates that database on disk and returns it.
///
/// # Errors
/// Fails if the snapshot is corrupt or belongs to another cluster. The old state then stays active.
pub(crate) fn install(
    data_dir: &dyn DataDir,
    history: &History,
    data: &SnapshotData,
    #[cfg(feature = "testing")] stop_at: Option<InstallStage>,
) -> Result<Arc<dyn KvStore>, StoreError> {
    let identity = data_dir.identity().with_cluster_id(&data.info().cluster_id)?;
    let db = data_dir.new_state()?;
    load(db.as_ref(), data, || {
        #[cfg(feature = "testing")]
        InstallStage::Loading.reached(stop_at)?;
        Ok(())
    })?;
    db.flush()?;
    fail_point!(StateLoaded);
    #[cfg(feature = "testing")]
    InstallStage::Loaded.reached(stop_at)?;
    // The old state may have the last copy of some audit entries.
    if let Err(error) = history.copy_before(db.view().as_ref()) {
        tracing::warn!(%error, "could not move this node's audit entries while installing a snapshot; they will be fetched from peers");
    }
    if !identity.cluster_id.is_empty() {
        data_dir.set_cluster_id(&identity.cluster_id)?;
    }
    data_dir.commit_snapshot(data)?;
    fail_point!(SnapshotCommitted);
    #[cfg(feature = "testing")]
    InstallStage::Committed.reached(stop_at)?;
    data_dir.activate_new_state()?;
    fail_point!(StateSwitched);
    #[cfg(feature = "testing")]
    InstallStage::Switched.reached(stop_at)?;
    Ok(db)
}

/// Writes a snapshot's records and Raft metadata to `db` without syncing, and verifies all hashes.
/// Tests use `after_chunk` to abort partway.
pub(crate) fn load(
    db: &dyn KvStore,
    data: &SnapshotData,
    after_chunk: impl Fn() -> Result<(), SnapshotError>,
) -> Result<(), StoreError> {
    let info = data.info();
    let mut hasher = Sha256::new();
    // A record can span chunks, so the incomplete end of one chunk is kept for the next.
    let mut unread = Vec::new();
    for number in 0..info.chunks {
        let Chunk { sha256, bytes, .. } = data.chunk(number)?;
        hasher.update(sha256);
        unread.extend_from_slice(&bytes);
        let (ops, consumed) = records(&unread)?;
        unread.drain(..consumed.min(unread.len()));
        db.write(&ops, Durability::Unsynced)?;
        fail_point!(StateHalfLoaded);
        after_chunk()?;
    }
    if !unread.is_empty() {
        return Err(SnapshotError::TruncatedRecord.into());
    }
    if <[u8; 32]>::from(hasher.finalize()) != info.sha256 {
        return Err(SnapshotError::Checksum.into());
    }
    let mut meta = Batch::default();
    codec::add_meta(&mut meta, info.applied.as_ref(), Some(&info.membership));
    Ok(db.write_records(&Vec::from_iter(meta.records()))?)
}

/// Parses the complete records at the start of `bytes`. Returns them and the number of bytes
/// consumed.
pub(crate) fn records(bytes: &[u8]) -> Result<(Vec<Op>, usize), StoreError> {
    let mut ops = Vec::new();
    let mut rest = bytes;
    while let Some(record) = parse_record(rest) {
        let keyspace = keyspace_for_tag(record.tag).ok_or(SnapshotError::UnknownTag(record.tag))?;
        ops.push(Op::put(keyspace, record.key, record.value.to_vec()));
        rest = record.after;
    }
    Ok((ops, bytes.len().saturating_sub(rest.len())))
}

struct Record<'b> {
    tag: u8,
    key: &'b [u8],
    value: &'b [u8],
    /// The bytes that follow this record.
    after: &'b [u8],
}

/// Parses one record. Returns `None` if `bytes` ends before the record does.
fn parse_record(bytes: &[u8]) -> Option<Record<'_>> {
    let (tag, after) = bytes.split_first()?;
    let (key_length, after) = after.split_first_chunk::<4>()?;
    let (value_length, after) = after.split_first_chunk::<4>()?;
    let (key, after) = after.split_at_checked(usize::try_from(u32::from_be_bytes(*key_length)).ok()?)?;
    let (value, after) = after.split_at_checked(usize::try_from(u32::from_be_bytes(*value_length)).ok()?)?;
    Some(Record {
        tag: *tag,
        key,
        value,
        after,
    })
}
