//! What RocksDB 10.4 believes unchecked when it opens a database. It acts on a record's type and length before it has looked at
//! the checksum that covers them: damage there makes it spin without end, skip records, or take the middle of a file for its end.
//! And it goes on with the next write-ahead log though the one before has lost its end, which leaves a hole.
//!
//! Its manifest and its write-ahead logs are blocks of 32 KiB. No record crosses a block's end:
//!
//! ```text
//!   checksum of type and payload (4) │ length (2) │ type (1) │ payload (length)
//! ```

use std::fs::{self, File};
use std::io::{self, BufReader, Read as _};
use std::path::Path;

use crate::error::StoreError;
use crate::kv::Durability;

const BLOCK_BYTES: usize = 32 << 10;
const HEADER_BYTES: usize = 7;
/// With our options a record is a whole write (1), or its first, a middle or its last part (2 to 4). 0 was not written yet.
const TYPE_MAX: u8 = 4;

/// Comes before a database is opened; `writes` says how its write-ahead logs were written. What was synced has to be whole, but
/// for a last record as a crash leaves it. Of what was not, RocksDB will recover a prefix.
pub(super) fn check(database: &Path, writes: Durability) -> Result<(), StoreError> {
    let failed = |path: &Path| StoreError::file(format!("checking {}", path.display()));
    // Another manifest than this one may be half made.
    let manifest = match fs::read(database.join("CURRENT")) {
        // There is no database yet.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        read => read.map_err(failed(database))?,
    };
    let (mut synced, mut unsynced) = (Vec::new(), Vec::new());
    for file in fs::read_dir(database).map_err(failed(database))? {
        let file = file.map_err(failed(database))?;
        match (file.file_name().as_encoded_bytes(), writes) {
            (name, _) if name == manifest.trim_ascii_end() => synced.push(file.path()),
            ([.., b'.', b'l', b'o', b'g'], Durability::Synced) => synced.push(file.path()),
            ([.., b'.', b'l', b'o', b'g'], Durability::Unsynced) => unsynced.push(file.path()),
            _ => {}
        }
    }
    for path in &synced {
        let end = End::of(path).map_err(failed(path))?;
        if end.is_damaged {
            let place = format!("the record at byte {} of {}", end.byte, path.display());
            return Err(StoreError::Damaged(place));
        }
    }
    for path in &unsynced {
        let end = End::of(path).map_err(failed(path))?;
        if end.is_damaged {
            tracing::warn!(file = %path.display(), byte = end.byte, "writes from a damaged one on are dropped");
        }
        if end.is_damaged || unsynced.len() > 1 {
            end.mark(path).map_err(failed(path))?;
        }
    }
    Ok(())
}

/// Where the whole records of a file end.
struct End {
    byte: usize,
    /// Something follows that is no write which was cut off.
    is_damaged: bool,
}

impl End {
    fn of(path: &Path) -> io::Result<Self> {
        let (mut file, mut block, mut before) = (File::open(path)?, Vec::new(), 0);
        loop {
            block.clear();
            file.by_ref().take(wide(BLOCK_BYTES)).read_to_end(&mut block)?;
            let mut rest = block.as_slice();
            while let Some(behind) = Record::at(rest).and_then(|record| record.behind()) {
                rest = behind;
            }
            let start = block.len() - rest.len();
            if start + HEADER_BYTES <= BLOCK_BYTES {
                let is_damaged = match Record::at(rest) {
                    Some(record) if record.is_blank() => !is_blank(file)?,
                    Some(record) => !record.is_cut_off(start),
                    None => false,
                };
                let byte = before + start;
                return Ok(Self { byte, is_damaged });
            }
            before += BLOCK_BYTES;
        }
    }

    /// Leaves one byte of a header there. At that RocksDB stops, and takes a later file only if it begins with the very next write.
    /// Behind an empty file it takes none; but RocksDB writes to no later file while an empty one still counts.
    fn mark(&self, path: &Path) -> io::Result<()> {
        File::options()
            .write(true)
            .open(path)?
            .set_len(wide(self.byte + 1))
    }
}

fn wide(bytes: usize) -> u64 {
    u64::try_from(bytes).unwrap_or(u64::MAX)
}

/// Whether the rest of a file is zeros: it may have grown before it was written to.
fn is_blank(file: File) -> io::Result<bool> {
    let other = BufReader::new(file).bytes().find(|byte| !matches!(byte, Ok(0)));
    Ok(other.transpose()?.is_none())
}

/// What a header says, true or not.
struct Record<'a> {
    checksum: u32,
    length: usize,
    r#type: u8,
    /// From the header's end to the block's.
    rest: &'a [u8],
}

impl<'a> Record<'a> {
    fn at(bytes: &'a [u8]) -> Option<Self> {
        let (&[a, b, c, d, low, high, r#type], rest) = bytes.split_first_chunk()?;
        Some(Self {
            // RocksDB stores it rotated, with a constant added.
            checksum: u32::from_le_bytes([a, b, c, d])
                .wrapping_sub(0xa282_ead8)
                .rotate_left(15),
            length: u16::from_le_bytes([low, high]).into(),
            r#type,
            rest,
        })
    }

    /// The rest of the block, behind a record that is whole.
    fn behind(&self) -> Option<&'a [u8]> {
        let (payload, behind) = self.rest.split_at_checked(self.length)?;
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&[self.r#type]), payload);
        (checksum == self.checksum).then_some(behind)
    }

    fn is_blank(&self) -> bool {
        self.length == 0 && self.r#type == 0 && self.rest.iter().all(|byte| *byte == 0)
    }

    /// Whether the file ends within this record, which begins at `start` of its block, and its header can be true.
    fn is_cut_off(&self, start: usize) -> bool {
        self.length > self.rest.len()
            && start + HEADER_BYTES + self.length <= BLOCK_BYTES
            && self.r#type <= TYPE_MAX
            && !self.is_whole_if_shorter()
    }

    /// Among thousands of lengths one may fit by chance, so the next record has to be whole as well, if there is one.
    fn is_whole_if_shorter(&self) -> bool {
        let (mut checksum, mut behind) = (crc32c::crc32c(&[self.r#type]), self.rest);
        while checksum != self.checksum || Self::at(behind).is_some_and(|next| next.behind().is_none()) {
            let Some(byte) = behind.split_off(..1) else {
                return false;
            };
            checksum = crc32c::crc32c_append(checksum, byte);
        }
        true
    }
}
