//! The format of a snapshot, which is a copy of the state at one applied log ID.
//!
//! A snapshot is a stream of key-value records, split into chunks that each have a SHA-256 hash.
//! The hash of the whole snapshot is computed over the chunk hashes. Snapshots are built,
//! transferred and installed one chunk at a time, so they can be larger than memory.
//!
//! ```text
//!   file:    [ SHA-256 | chunk ] ...    every chunk except the last has CHUNK_BYTES bytes
//!            [ metadata | metadata length (4 bytes) | SHA-256 of the metadata | MAGIC ]
//!   stream:  [ keyspace tag (1) | key length (4) | value length (4) | key | value ] ...  in key order
//! ```

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use minicbor::{Decode, Encode};
use sha2::{Digest as _, Sha256};
use tempfile::TempPath;
use tokio::sync::OwnedSemaphorePermit;

use crate::error::{SnapshotError, StoreError};
use crate::format::codec::{self, LogIdRecord, StoredMembershipRecord};
use crate::format::type_config::{LogId, Raft, SnapshotMeta, StoredMembership};

/// A snapshot and its Raft metadata, as openraft handles them.
pub type Snapshot = openraft::alias::SnapshotOf<Raft, SnapshotData>;

/// The size of a chunk, which is the unit of buffering and of transfer to a peer.
pub const CHUNK_BYTES: usize = 512 << 10;

/// The last bytes of a snapshot file. The digit is the file format version.
pub(crate) const MAGIC: &[u8; 8] = b"hgsnap1\n";

/// One part of a snapshot's record stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chunk {
    /// The position of the chunk, starting at 0.
    pub number: u64,
    /// The SHA-256 hash of `bytes`.
    pub sha256: [u8; 32],
    /// The contents of the chunk.
    pub bytes: Vec<u8>,
}

impl Chunk {
    pub(crate) fn new(number: u64, bytes: Vec<u8>) -> Self {
        Self {
            number,
            sha256: Sha256::digest(&bytes).into(),
            bytes,
        }
    }

    /// Verifies the chunk's hash.
    pub(crate) fn check(&self) -> Result<(), StoreError> {
        if <[u8; 32]>::from(Sha256::digest(&self.bytes)) == self.sha256 {
            Ok(())
        } else {
            Err(SnapshotError::ChunkChecksum(self.number).into())
        }
    }
}

/// A snapshot's metadata, which is sent to a peer before the chunks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// The cluster that the state belongs to.
    pub cluster_id: String,
    /// The last log entry that the snapshot includes.
    pub applied: Option<LogId>,
    /// The cluster membership as of that entry.
    pub membership: StoredMembership,
    /// The number of chunks.
    pub chunks: u64,
    /// The total size of the chunks, in bytes.
    pub bytes: u64,
    /// The SHA-256 hash of the concatenated chunk hashes.
    pub sha256: [u8; 32],
}

/// The stored form of `SnapshotInfo`.
#[derive(Encode, Decode)]
struct InfoRecord {
    #[n(0)]
    cluster_id: String,
    #[n(1)]
    applied: Option<LogIdRecord>,
    #[n(2)]
    membership: StoredMembershipRecord,
    #[n(3)]
    chunks: u64,
    #[n(4)]
    bytes: u64,
    #[cbor(n(5), with = "minicbor::bytes")]
    sha256: [u8; 32],
}

impl SnapshotInfo {
    /// Returns the metadata of a snapshot that has no chunks yet.
    pub(crate) fn empty(cluster_id: String, applied: Option<LogId>, membership: StoredMembership) -> Self {
        Self {
            cluster_id,
            applied,
            membership,
            chunks: 0,
            bytes: 0,
            sha256: [0; 32],
        }
    }

    /// Encodes the metadata as CBOR.
    pub fn encode(&self) -> Vec<u8> {
        haltgate_state_machine::row::bytes(&InfoRecord {
            cluster_id: self.cluster_id.clone(),
            applied: self.applied.as_ref().map(LogIdRecord::new),
            membership: StoredMembershipRecord::new(&self.membership),
            chunks: self.chunks,
            bytes: self.bytes,
            sha256: self.sha256,
        })
    }

    /// Decodes the output of [`encode`](Self::encode).
    ///
    /// # Errors
    /// Fails if the bytes are malformed, or if the size does not match the number of chunks.
    pub fn decode(bytes: &[u8]) -> Result<Self, StoreError> {
        let malformed = |error: codec::DecodeError| SnapshotError::Metadata(error.to_string());
        let record: InfoRecord = codec::decode_exact(bytes).map_err(malformed)?;
        let info = Self {
            cluster_id: record.cluster_id,
            applied: record.applied.as_ref().map(LogIdRecord::value),
            membership: record.membership.value().map_err(malformed)?,
            chunks: record.chunks,
            bytes: record.bytes,
            sha256: record.sha256,
        };
        if info.bytes.div_ceil(chunk_bytes()) != info.chunks {
            let problem = format!(
                "a size of {} bytes does not match {} chunks",
                info.bytes, info.chunks
            );
            return Err(SnapshotError::Metadata(problem).into());
        }
        Ok(info)
    }

    /// Returns the part of the metadata that openraft uses.
    pub fn meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: self.applied,
            last_membership: self.membership.clone(),
        }
    }

    /// Returns a file name that sorts by log index.
    pub(crate) fn name(&self) -> String {
        match self.applied {
            Some(LogId { leader_id, index }) => {
                format!("{index:020}-{}-{}", leader_id.term, leader_id.node_id)
            }
            None => "empty".to_owned(),
        }
    }

    /// Returns the bytes that follow the last chunk in a file.
    pub(crate) fn footer(&self) -> Vec<u8> {
        let mut footer = self.encode();
        let length = u32::try_from(footer.len()).unwrap_or(u32::MAX).to_be_bytes();
        let hash: [u8; 32] = Sha256::digest(&footer).into();
        footer.extend_from_slice(&length);
        footer.extend_from_slice(&hash);
        footer.extend_from_slice(MAGIC);
        footer
    }

    /// Returns the expected size of a chunk, or `None` if there is no such chunk.
    pub(crate) fn chunk_size(&self, number: u64) -> Option<usize> {
        let offset = number.checked_mul(chunk_bytes())?;
        let remaining = self.bytes.checked_sub(offset)?;
        let size = usize::try_from(remaining.min(chunk_bytes())).ok()?;
        (size > 0).then_some(size)
    }
}

/// A handle to a snapshot. It remains readable after a newer snapshot has replaced it.
#[derive(Debug, Clone)]
pub struct SnapshotData {
    info: Arc<SnapshotInfo>,
    content: Content,
    /// Set when reading a chunk fails.
    corrupt: Arc<AtomicBool>,
    /// A received snapshot holds this permit until it is installed or dropped. The node cannot
    /// receive another snapshot in the meantime.
    _permit: Option<Arc<OwnedSemaphorePermit>>,
}

/// The location of a snapshot's chunks.
#[derive(Debug, Clone)]
enum Content {
    File {
        file: Arc<File>,
        path: PathBuf,
        /// Deletes the file on drop, unless it has been renamed by then.
        _temp_path: Option<Arc<TempPath>>,
    },
    /// A placeholder has no chunks.
    Placeholder,
    Memory(Arc<Vec<Chunk>>),
}

impl SnapshotData {
    /// Returns the snapshot's metadata.
    pub fn info(&self) -> &SnapshotInfo {
        &self.info
    }

    /// Combines the snapshot with the part of its metadata that openraft uses.
    pub fn into_snapshot(self) -> Snapshot {
        Snapshot {
            meta: self.info.meta(),
            snapshot: self,
        }
    }

    /// Returns whether the snapshot is known to be unreadable, in which case a new one must be
    /// built.
    pub fn is_corrupt(&self) -> bool {
        self.corrupt.load(Ordering::Relaxed)
    }

    /// Returns the modification time of the snapshot's file.
    pub(crate) fn modified(&self) -> Option<SystemTime> {
        self.open_file()?.0.metadata().ok()?.modified().ok()
    }

    /// Reads one chunk and verifies its hash.
    ///
    /// # Errors
    /// Fails if the chunk does not exist, cannot be read or is corrupt.
    pub fn chunk(&self, number: u64) -> Result<Chunk, StoreError> {
        let read = self.read(number);
        if read.is_err() {
            self.corrupt.store(true, Ordering::Relaxed);
        }
        read
    }

    /// Returns the contents of the snapshot file in parts: each chunk with its hash, and then the
    /// footer.
    pub fn file(self) -> impl Iterator<Item = Result<Vec<u8>, StoreError>> + Send {
        let footer = self.info.footer();
        let frames = (0..self.info.chunks).map(move |number| {
            let Chunk { sha256, bytes, .. } = self.chunk(number)?;
            Ok([sha256.as_slice(), &bytes].concat())
        });
        frames.chain([Ok(footer)])
    }

    fn read(&self, number: u64) -> Result<Chunk, StoreError> {
        let no_such_chunk = || SnapshotError::NoSuchChunk(number);
        let chunk = match &self.content {
            Content::Placeholder => return Err(no_such_chunk().into()),
            Content::Memory(chunks) => {
                let number = usize::try_from(number).map_err(|_| no_such_chunk())?;
                chunks.get(number).cloned().ok_or_else(no_such_chunk)?
            }
            Content::File { file, .. } => {
                let size = self.info.chunk_size(number).ok_or_else(no_such_chunk)?;
                let mut sha256 = [0; 32];
                let mut bytes = vec![0; size];
                let offset = number.saturating_mul(chunk_bytes().saturating_add(HASH_BYTES));
                file.read_exact_at(&mut sha256, offset)
                    .and_then(|()| file.read_exact_at(&mut bytes, offset.saturating_add(HASH_BYTES)))
                    .map_err(StoreError::io("reading a snapshot"))?;
                Chunk {
                    number,
                    sha256,
                    bytes,
                }
            }
        };
        chunk.check()?;
        Ok(chunk)
    }

    fn new(info: SnapshotInfo, content: Content) -> Self {
        Self {
            info: Arc::new(info),
            content,
            corrupt: Arc::default(),
            _permit: None,
        }
    }

    /// Opens a snapshot file and reads its metadata.
    pub(crate) fn open(path: &Path) -> Result<Self, StoreError> {
        let file = File::open(path).map_err(StoreError::io(format!("opening {}", path.display())))?;
        let info = read_footer(&file)
            .map_err(StoreError::io(format!("reading {}", path.display())))?
            .ok_or_else(|| StoreError::Corrupt(format!("snapshot {} has no valid footer", path.display())))?;
        let content = Content::File {
            file: Arc::new(file),
            path: path.to_owned(),
            _temp_path: None,
        };
        Ok(Self::new(info, content))
    }

    /// Opens a complete snapshot that is still in its temporary file.
    pub(crate) fn from_temp_file(temp_path: TempPath, info: SnapshotInfo) -> io::Result<Self> {
        let content = Content::File {
            file: Arc::new(File::open(&temp_path)?),
            path: temp_path.to_path_buf(),
            _temp_path: Some(Arc::new(temp_path)),
        };
        Ok(Self::new(info, content))
    }

    pub(crate) fn in_memory(chunks: Vec<Chunk>, info: SnapshotInfo) -> Self {
        Self::new(info, Content::Memory(Arc::new(chunks)))
    }

    /// Returns a placeholder for a snapshot that has not been built yet. openraft requires a
    /// snapshot at startup if the log has been purged, and the placeholder lets the node start
    /// without building one. It is marked as corrupt, so it is never sent to a peer.
    pub(crate) fn placeholder(info: SnapshotInfo) -> Self {
        Self {
            corrupt: Arc::new(AtomicBool::new(true)),
            ..Self::new(info, Content::Placeholder)
        }
    }

    /// Returns the path of the snapshot's file, or `None` if it has no file.
    pub(crate) fn path(&self) -> Option<&Path> {
        Some(self.open_file()?.1)
    }

    fn open_file(&self) -> Option<(&File, &Path)> {
        match &self.content {
            Content::File { file, path, .. } => Some((file, path)),
            _ => None,
        }
    }

    /// Returns a handle that does not hold the receive permit.
    pub(crate) fn without_permit(&self) -> Self {
        Self {
            _permit: None,
            ..self.clone()
        }
    }

    pub(crate) fn with_permit(self, permit: OwnedSemaphorePermit) -> Self {
        Self {
            _permit: Some(Arc::new(permit)),
            ..self
        }
    }
}

const HASH_BYTES: u64 = 32;
/// The size of the metadata length, the metadata hash and the magic bytes.
const TRAILER_BYTES: usize = 4 + 32 + 8;
/// The limit on the size of the metadata, most of which is the members and their addresses.
const INFO_BYTES_MAX: u64 = 1 << 20;

fn chunk_bytes() -> u64 {
    u64::try_from(CHUNK_BYTES).unwrap_or(u64::MAX)
}

/// Reads the metadata from the end of a file. Returns `None` if the file is not a complete
/// snapshot.
fn read_footer(file: &File) -> io::Result<Option<SnapshotInfo>> {
    let size = file.metadata()?.len();
    let mut trailer = [0; TRAILER_BYTES];
    let Some(offset) = size.checked_sub(u64::try_from(TRAILER_BYTES).unwrap_or(u64::MAX)) else {
        return Ok(None);
    };
    file.read_exact_at(&mut trailer, offset)?;
    let Some((length, hash)) = parse_trailer(&trailer) else {
        return Ok(None);
    };
    let Some(info_offset) = offset.checked_sub(length) else {
        return Ok(None);
    };
    let mut info = vec![0; usize::try_from(length).unwrap_or(0)];
    file.read_exact_at(&mut info, info_offset)?;
    if <[u8; 32]>::from(Sha256::digest(&info)) != *hash {
        return Ok(None);
    }
    let Ok(info) = SnapshotInfo::decode(&info) else {
        return Ok(None);
    };
    let chunks_end = info.chunks.saturating_mul(HASH_BYTES).saturating_add(info.bytes);
    Ok((chunks_end == info_offset).then_some(info))
}

/// Returns the length and the hash of the metadata, or `None` if the trailer is invalid.
fn parse_trailer(trailer: &[u8]) -> Option<(u64, &[u8; 32])> {
    let (length, rest) = trailer.split_first_chunk::<4>()?;
    let (hash, magic) = rest.split_first_chunk::<32>()?;
    let length = u64::from(u32::from_be_bytes(*length));
    (magic == MAGIC && length <= INFO_BYTES_MAX).then_some((length, hash))
}
