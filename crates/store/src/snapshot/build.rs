//! Builds a snapshot from a point-in-time view of the state.

use std::io;

use openraft::storage::RaftSnapshotBuilder;
use sha2::{Digest as _, Sha256};

use crate::data_dir::{DataDir, SnapshotWriter};
use crate::error::StoreError;
use crate::fail_point;
use crate::format::snapshot_file::{CHUNK_BYTES, Chunk, Snapshot, SnapshotData, SnapshotInfo};
use crate::format::type_config::Raft;
use crate::kv::{Keyspace, KvStore as _, Read};
use crate::state::active_database::{CurrentState, read_meta};

/// Hands an already built snapshot to openraft.
///
/// openraft stops the node if its snapshot builder fails, for example on a full disk. Snapshots are
/// therefore built by [`Snapshots::build`](crate::Snapshots::build), whose caller can retry.
///
/// The builder can be used once, after which it contains `None`.
#[derive(Debug)]
pub struct SnapshotBuilder(Option<Result<SnapshotData, StoreError>>);

impl SnapshotBuilder {
    pub(crate) fn new(built: Result<SnapshotData, StoreError>) -> Self {
        Self(Some(built))
    }
}

impl RaftSnapshotBuilder<Raft> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let already_used = || io::Error::other("the snapshot builder has already been used");
        Ok(self.0.take().ok_or_else(already_used)??.into_snapshot())
    }
}

/// Builds a snapshot of the current state and makes it the current snapshot.
pub(crate) fn build(current: &CurrentState, data_dir: &dyn DataDir) -> Result<SnapshotData, StoreError> {
    let state = current.state();
    let view = state.db.scan_view();
    // INVARIANT: The metadata and the rows come from the same view.
    let (applied, membership) = read_meta(view.as_ref())?;
    // The previous snapshot stays on disk until the new one is complete, so the new one needs its
    // own space. Estimate its size as that of the state or of the previous snapshot, whichever is
    // larger.
    let previous_bytes = data_dir.snapshot().map_or(0, |previous| previous.info().bytes);
    let space_check = data_dir
        .disk_monitor()
        .check_space_for(state.db.size().max(previous_bytes));
    space_check.map_err(StoreError::io("building a snapshot"))?;
    let mut chunks = ChunkWriter {
        writer: data_dir.new_snapshot()?,
        chunk: Vec::with_capacity(CHUNK_BYTES),
        number: 0,
        bytes: 0,
        hasher: Sha256::new(),
    };
    for keyspace_and_tag in TAGS {
        chunks.write_keyspace(view.as_ref(), *keyspace_and_tag)?;
    }
    fail_point!(SnapshotHalfBuilt);
    let cluster_id = data_dir.identity().cluster_id;
    let data = chunks.finish(SnapshotInfo::empty(cluster_id, applied, membership))?;
    fail_point!(SnapshotBuilt);
    // Sync the state first. Otherwise, a power loss could leave the state older than the snapshot,
    // and startup would have to install the snapshot.
    current.flush()?;
    data_dir.commit_snapshot(&data)
}

/// The keyspaces that a snapshot contains, and the tags of their records. Never reuse a tag.
const TAGS: &[(Keyspace, u8)] = &[(Keyspace::Rows, 1), (Keyspace::Audit, 2)];

/// Returns the keyspace for a record's tag.
pub(crate) fn keyspace_for_tag(byte: u8) -> Option<Keyspace> {
    let (keyspace, _) = TAGS.iter().find(|(_, tag)| *tag == byte)?;
    Some(*keyspace)
}

/// The name of the operation in I/O errors.
const WRITING: &str = "writing a snapshot";

/// Splits a stream of records into chunks and writes them.
struct ChunkWriter {
    writer: Box<dyn SnapshotWriter>,
    /// The chunk that is being filled.
    chunk: Vec<u8>,
    /// The number of that chunk.
    number: u64,
    /// The total size of the chunks that have been written.
    bytes: u64,
    /// Hashes the hashes of the chunks that have been written.
    hasher: Sha256,
}

impl ChunkWriter {
    /// Writes every record of a keyspace as its tag, key length, value length, key and value.
    fn write_keyspace(&mut self, view: &dyn Read, (keyspace, tag): (Keyspace, u8)) -> Result<(), StoreError> {
        let mut result = Ok(());
        view.visit(keyspace, &[], None, &mut |key, value| {
            let parts: [&[u8]; 5] = [&[tag], &length(key), &length(value), key, value];
            result = parts.into_iter().try_for_each(|part| self.write(part));
            result.is_ok()
        })?;
        result.map_err(StoreError::io(WRITING))
    }

    fn write(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let available = CHUNK_BYTES.saturating_sub(self.chunk.len());
            let (head, rest) = bytes.split_at_checked(available).unwrap_or((bytes, &[]));
            self.chunk.extend_from_slice(head);
            if self.chunk.len() == CHUNK_BYTES {
                self.end_chunk()?;
            }
            bytes = rest;
        }
        Ok(())
    }

    fn end_chunk(&mut self) -> io::Result<()> {
        let bytes = std::mem::replace(&mut self.chunk, Vec::with_capacity(CHUNK_BYTES));
        let size = u64::try_from(bytes.len()).unwrap_or(u64::MAX);
        self.bytes = self.bytes.saturating_add(size);
        let chunk = Chunk::new(self.number, bytes);
        self.number = self.number.saturating_add(1);
        self.hasher.update(chunk.sha256);
        self.writer.append(chunk)
    }

    /// Writes the last chunk, and fills in the chunk count, size and hash of `info`.
    fn finish(mut self, info: SnapshotInfo) -> Result<SnapshotData, StoreError> {
        if !self.chunk.is_empty() {
            self.end_chunk().map_err(StoreError::io(WRITING))?;
        }
        let info = SnapshotInfo {
            chunks: self.number,
            bytes: self.bytes,
            sha256: self.hasher.finalize().into(),
            ..info
        };
        self.writer.finish(info).map_err(StoreError::io(WRITING))
    }
}

/// Encodes the length of a key or a value.
fn length(bytes: &[u8]) -> [u8; 4] {
    // INVARIANT: Keys are short, and a row is no larger than a log entry, so both are far below 4
    // GiB.
    u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_be_bytes()
}
