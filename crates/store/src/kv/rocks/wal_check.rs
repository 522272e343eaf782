//! Validates RocksDB's manifest and write-ahead logs (WALs) before a database is opened, and
//! truncates unsynced WALs where that is needed for a safe recovery.
//!
//! RocksDB's own recovery has two weaknesses:
//!
//! - It acts on a record's type and length before it verifies the checksum that covers them. A
//!   corrupt header can make it loop forever, skip records, or mistake the middle of a file for the
//!   end.
//! - It continues with the next WAL even if the previous one has lost its last records, which
//!   leaves a hole in the sequence of writes.
//!
//! Both kinds of file consist of 32 KiB blocks, and a record never crosses a block boundary:
//!
//! ```text
//!   CRC-32C of type and payload (4 bytes) | length (2) | type (1) | payload (length)
//! ```
//!
//! This module matches `db/log_format.h`, `db/log_reader.cc` and `db/db_impl/db_impl_open.cc` in
//! RocksDB 11.8.1, so compare those files when upgrading. It assumes that these options are off, as
//! they are by default: `recycle_log_file_num`, `wal_compression`, `track_and_verify_wals` and
//! `async_wal_precreate`.

use std::fs::{self, File};
use std::io::{self, BufReader, Read as _};
use std::path::Path;

use crate::error::StoreError;
use crate::kv::Durability;

const BLOCK_BYTES: usize = 32 << 10;
const HEADER_BYTES: usize = 7;
/// The highest record type that our options produce. Type 1 is a complete write, and types 2 to 4
/// are its first, middle and last fragments. Type 0 is preallocated space.
const TYPE_MAX: u8 = 4;

/// Checks the files of the database in `database`. `durability` is how its WALs were written.
///
/// A synced file must be intact, except that a crash may have truncated its last record. An
/// unsynced WAL is truncated where necessary, so that RocksDB recovers a prefix of the writes.
pub(super) fn check(database: &Path, durability: Durability) -> Result<(), StoreError> {
    let failed = |path: &Path| StoreError::io(format!("checking {}", path.display()));
    // Only the manifest that CURRENT names is checked, because any other one may be incomplete.
    let manifest_name = match fs::read(database.join("CURRENT")) {
        // There is no database yet.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        read => read.map_err(failed(database))?,
    };
    let (mut synced, mut unsynced) = (Vec::new(), Vec::new());
    for file in fs::read_dir(database).map_err(failed(database))? {
        let file = file.map_err(failed(database))?;
        match (file.file_name().as_encoded_bytes(), durability) {
            (name, _) if name == manifest_name.trim_ascii_end() => synced.push(file.path()),
            ([.., b'.', b'l', b'o', b'g'], Durability::Synced) => synced.push(file.path()),
            ([.., b'.', b'l', b'o', b'g'], Durability::Unsynced) => unsynced.push(file.path()),
            _ => {}
        }
    }
    for path in &synced {
        let end = ValidEnd::find(path).map_err(failed(path))?;
        if end.is_corrupt {
            let problem = format!("invalid record at byte {} of {}", end.offset, path.display());
            return Err(StoreError::Corrupt(problem));
        }
    }
    for path in &unsynced {
        let end = ValidEnd::find(path).map_err(failed(path))?;
        if end.is_corrupt {
            tracing::warn!(file = %path.display(), offset = end.offset, "discarding the rest of a write-ahead log after a corrupt record");
        }
        // With several WALs, even a file that looks intact may have lost its last records.
        // Truncating it makes RocksDB check that no writes are missing before the next WAL, as
        // `ValidEnd::truncate` explains.
        if end.is_corrupt || unsynced.len() > 1 {
            end.truncate(path).map_err(failed(path))?;
        }
    }
    Ok(())
}

/// The offset at which the valid records of a file end.
struct ValidEnd {
    offset: usize,
    /// Whether the data after the offset is corrupt, as opposed to blank or an interrupted write.
    is_corrupt: bool,
}

impl ValidEnd {
    /// Reads a file block by block until it finds something other than a valid record.
    fn find(path: &Path) -> io::Result<Self> {
        let (mut file, mut block, mut block_offset) = (File::open(path)?, Vec::new(), 0);
        loop {
            block.clear();
            file.by_ref().take(to_u64(BLOCK_BYTES)).read_to_end(&mut block)?;
            let mut rest = block.as_slice();
            while let Some(after) = Record::parse(rest).and_then(|record| record.after()) {
                rest = after;
            }
            let offset_in_block = block.len() - rest.len();
            // If another header would fit in this block, the valid records end here. Otherwise, the
            // rest of the block is padding, and the records continue in the next block.
            if offset_in_block + HEADER_BYTES <= BLOCK_BYTES {
                let is_corrupt = match Record::parse(rest) {
                    // Zeros are harmless only if they continue to the end of the file.
                    Some(record) if record.is_blank() => !is_blank(file)?,
                    Some(record) => !record.is_truncated(offset_in_block),
                    // The file ends before a complete header.
                    None => false,
                };
                let offset = block_offset + offset_in_block;
                return Ok(Self { offset, is_corrupt });
            }
            block_offset += BLOCK_BYTES;
        }
    }

    /// Sets the file's length to one byte more than its valid records, so that it appears to end in
    /// a truncated header. This extends an intact file by one byte.
    ///
    /// RocksDB stops reading a WAL at a truncated header. It then replays the next WAL only if no
    /// sequence numbers are missing in between, which is the behavior that we need.
    ///
    /// If this file has no records at all, RocksDB ignores all later WALs. That is safe, because it
    /// does not write to a later WAL while an empty one is still in use.
    fn truncate(&self, path: &Path) -> io::Result<()> {
        File::options()
            .write(true)
            .open(path)?
            .set_len(to_u64(self.offset + 1))
    }
}

fn to_u64(bytes: usize) -> u64 {
    u64::try_from(bytes).unwrap_or(u64::MAX)
}

/// Returns whether the rest of the file is zeros. A crash can extend a file without writing its
/// data.
fn is_blank(file: File) -> io::Result<bool> {
    let nonzero = BufReader::new(file).bytes().find(|byte| !matches!(byte, Ok(0)));
    Ok(nonzero.transpose()?.is_none())
}

/// A record header that has not been verified yet.
struct Record<'a> {
    checksum: u32,
    length: usize,
    r#type: u8,
    /// The bytes from the end of the header to the end of the block.
    rest: &'a [u8],
}

impl<'a> Record<'a> {
    /// Parses a header. Returns `None` if `bytes` is too short to contain one.
    fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (&[a, b, c, d, low, high, r#type], rest) = bytes.split_first_chunk()?;
        Some(Self {
            // RocksDB masks the checksum by rotating it and adding a constant.
            checksum: u32::from_le_bytes([a, b, c, d])
                .wrapping_sub(0xa282_ead8)
                .rotate_left(15),
            length: u16::from_le_bytes([low, high]).into(),
            r#type,
            rest,
        })
    }

    /// Verifies this record's length and checksum. Returns the rest of the block after the record,
    /// or `None` if the record is invalid.
    fn after(&self) -> Option<&'a [u8]> {
        let (payload, after) = self.rest.split_at_checked(self.length)?;
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&[self.r#type]), payload);
        (checksum == self.checksum).then_some(after)
    }

    /// Returns whether the length, the type and the rest of the block are all zeros.
    fn is_blank(&self) -> bool {
        self.length == 0 && self.r#type == 0 && self.rest.iter().all(|byte| *byte == 0)
    }

    /// Returns whether this record is an interrupted write: its header is plausible, and the file
    /// ends before its payload does. `start` is the record's offset in its block.
    fn is_truncated(&self, start: usize) -> bool {
        self.length > self.rest.len()
            && start + HEADER_BYTES + self.length <= BLOCK_BYTES
            && self.r#type <= TYPE_MAX
            && !self.is_valid_if_shorter()
    }

    /// Returns whether the checksum matches a shorter payload, which means that the length is
    /// corrupt.
    ///
    /// One of thousands of lengths might match by chance, so the following record must also be
    /// valid, if there is one.
    fn is_valid_if_shorter(&self) -> bool {
        let (mut checksum, mut remaining) = (crc32c::crc32c(&[self.r#type]), self.rest);
        // Extend the candidate payload by one byte at a time. Stop when the checksum matches and
        // the candidate is followed either by a valid record or by too few bytes for a header.
        while checksum != self.checksum || Self::parse(remaining).is_some_and(|next| next.after().is_none()) {
            let Some(byte) = remaining.split_off(..1) else {
                return false;
            };
            checksum = crc32c::crc32c_append(checksum, byte);
        }
        true
    }
}
