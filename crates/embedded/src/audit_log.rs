//! Signs and stores the audit log, in memory or in a file.
//!
//! Every entry is stored before its verdict is returned. Signing takes longer than a verdict, so
//! entries are signed later, in ranges. The signature of one range is called a seal.
//!
//! An export ends with its public key. The file therefore gets the key line after every write, and
//! the next write overwrites that line. If the process is killed, the file is still a valid export,
//! whose last entries have no seal.
//!
//! A full log in memory denies calls instead of discarding entries, because an export can be
//! verified only from its first entry.

use std::fs::{File, OpenOptions};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use haltgate_audit::{Entry, PublicKey, Seal, Signer};
use haltgate_protocol::RpcError;
use haltgate_protocol::audit_export::{EntryLine, KeyLine, Line, SealLine};

/// The number of unsigned entries at which they are signed at once. Other calls wait meanwhile, so
/// this bounds their delay to a few milliseconds.
const UNSEALED_MAX: usize = 128;

#[derive(Debug)]
pub(crate) struct AuditLog {
    signer: Signer,
    /// The last line of an export.
    key_line: Vec<u8>,
    unsealed: Vec<Entry>,
    storage: Storage,
    /// The first failure. It is permanent, because the log would otherwise have a gap.
    failure: Option<RpcError>,
}

#[derive(Debug, Clone)]
pub(crate) enum Storage {
    Memory {
        /// Each sealed range with its seal, in CBOR, which is smaller than the export.
        ranges: Vec<Arc<[u8]>>,
        bytes_left: usize,
    },
    File {
        file: Arc<File>,
        path: PathBuf,
        /// The offset of the key line.
        end: u64,
    },
}

impl Storage {
    pub fn memory(bytes_max: usize) -> Self {
        Self::Memory {
            ranges: Vec::new(),
            bytes_left: bytes_max,
        }
    }

    /// Creates a file that only its owner can read. An existing file is never overwritten.
    pub fn create_file(path: &Path) -> io::Result<Self> {
        let mut options = OpenOptions::new();
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let file = Arc::new(options.write(true).create_new(true).open(path)?);
        let path = std::path::absolute(path)?;
        // Syncing a file does not make its name durable. Not every system can sync a directory.
        if let Some(parent) = path.parent() {
            let _ = File::open(parent).and_then(|directory| directory.sync_all());
        }
        Ok(Self::File { file, path, end: 0 })
    }
}

impl AuditLog {
    /// Creates an empty log. `key` is the signer's public key as the state machine registered it.
    pub fn new(signer: Signer, key: &PublicKey, storage: Storage) -> Result<Self, RpcError> {
        let mut key_line = Vec::new();
        write_line(&mut key_line, &Line::Key(KeyLine::from(key))).map_err(RpcError::internal)?;
        Ok(Self {
            signer,
            key_line,
            unsealed: Vec::new(),
            storage,
            failure: None,
        })
    }

    /// Fails if no new session or call may start. A full log still accepts other entries, so that
    /// the outcomes of running calls are not lost.
    pub fn check_capacity(&self) -> Result<(), RpcError> {
        self.check_intact()?;
        match self.storage {
            Storage::Memory { bytes_left: 0, .. } => Err(RpcError::unavailable(
                "the audit log in memory is full; write it to a file with `audit_file`, or raise \
                 `audit_memory_limit`",
            )),
            Storage::Memory { .. } | Storage::File { .. } => Ok(()),
        }
    }

    fn check_intact(&self) -> Result<(), RpcError> {
        self.failure.clone().map_or(Ok(()), Err)
    }

    /// Records a failure, after which nothing more is written, and returns the error for callers.
    pub fn fail(&mut self, cause: &io::Error) -> RpcError {
        let message =
            format!("cannot write the audit log: {cause}; all calls are denied until the program restarts");
        self.failure.get_or_insert(RpcError::unavailable(message)).clone()
    }

    /// Stores entries. If this fails, the verdict that they record must not be returned.
    pub fn append(&mut self, entries: Vec<Entry>) -> Result<(), RpcError> {
        for entry in entries {
            self.check_intact()?;
            if let Storage::File { file, end, .. } = &mut self.storage {
                let written = write_to_file(file, end, &entry_line(&entry), &self.key_line);
                written.map_err(|cause| self.fail(&cause))?;
            }
            self.unsealed.push(entry);
            if self.unsealed.len() >= UNSEALED_MAX {
                self.seal()?;
            }
        }
        Ok(())
    }

    /// Signs all entries that have no seal yet.
    pub fn seal(&mut self) -> Result<(), RpcError> {
        self.check_intact()?;
        if self.unsealed.is_empty() {
            return Ok(());
        }
        self.store_seal().map_err(|cause| self.fail(&cause))
    }

    fn store_seal(&mut self) -> io::Result<()> {
        let seal = haltgate_audit::seal(&self.signer, &self.unsealed).map_err(io::Error::other)?;
        match &mut self.storage {
            Storage::Memory { ranges, bytes_left } => {
                let range = minicbor::to_vec((&self.unsealed, &seal)).map_err(io::Error::other)?;
                *bytes_left = bytes_left.saturating_sub(range.len());
                ranges.push(range.into());
            }
            Storage::File { file, end, .. } => {
                write_to_file(file, end, &Line::Seal(SealLine::from(&seal)), &self.key_line)?;
            }
        }
        self.unsealed.clear();
        Ok(())
    }

    /// Returns the file and the length of its entries and seals, unless the log is in memory.
    pub fn file(&self) -> Option<(Arc<File>, u64)> {
        match &self.storage {
            Storage::Memory { .. } => None,
            Storage::File { file, end, .. } => Some((Arc::clone(file), *end)),
        }
    }

    /// Signs all entries and returns a snapshot, which can be exported without blocking calls.
    pub fn snapshot(&mut self) -> Result<Snapshot, RpcError> {
        self.seal()?;
        Ok(Snapshot {
            storage: self.storage.clone(),
            key_line: self.key_line.clone(),
        })
    }
}

/// The sealed part of the log at one time.
pub(crate) struct Snapshot {
    storage: Storage,
    key_line: Vec<u8>,
}

impl Snapshot {
    pub fn export(&self, writer: &mut impl Write) -> io::Result<()> {
        match &self.storage {
            Storage::Memory { ranges, .. } => export_ranges(ranges, writer)?,
            Storage::File { path, end, .. } => {
                // A log that was cut after a seal would still pass verification.
                if io::copy(&mut File::open(path)?.take(*end), writer)? < *end {
                    let message = format!("the audit file {} has been truncated", path.display());
                    return Err(io::Error::other(message));
                }
            }
        }
        writer.write_all(&self.key_line)
    }
}

fn export_ranges(ranges: &[Arc<[u8]>], writer: &mut impl Write) -> io::Result<()> {
    for range in ranges {
        let (entries, seal): (Vec<Entry>, Seal) = minicbor::decode(range).map_err(io::Error::other)?;
        for entry in &entries {
            write_line(writer, &entry_line(entry))?;
        }
        write_line(writer, &Line::Seal(SealLine::from(&seal)))?;
    }
    Ok(())
}

fn entry_line(entry: &Entry) -> Line {
    Line::Entry(Box::new(EntryLine::from(entry)))
}

/// Writes a line at the offset `end`, followed by the key line, and advances `end`.
fn write_to_file(mut file: &File, end: &mut u64, line: &Line, key_line: &[u8]) -> io::Result<()> {
    let mut bytes = Vec::new();
    write_line(&mut bytes, line)?;
    let length = u64::try_from(bytes.len()).map_err(io::Error::other)?;
    bytes.extend_from_slice(key_line);
    file.seek(SeekFrom::Start(*end))?;
    if let Err(error) = file.write_all(&bytes) {
        // Try to remove the partial line, so that the earlier entries can still be verified.
        let _ = file
            .seek(SeekFrom::Start(*end))
            .and_then(|_| file.set_len(*end))
            .and_then(|()| file.write_all(key_line));
        return Err(error);
    }
    *end = end.saturating_add(length);
    Ok(())
}

fn write_line(writer: &mut impl Write, line: &Line) -> io::Result<()> {
    serde_json::to_writer(&mut *writer, line)?;
    writer.write_all(b"\n")
}

#[cfg(test)]
impl AuditLog {
    /// Replaces the open file, with which a test can make writes fail.
    pub fn replace_file(&mut self, replacement: File) {
        if let Storage::File { file, .. } = &mut self.storage {
            *file = Arc::new(replacement);
        }
    }
}
