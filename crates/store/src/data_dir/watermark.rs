//! The `APPLIED` file, which records how much of the Raft log this node has both synced and applied.
//!
//! The state on disk can be far behind the log, so it does not show which entries the node had
//! applied. The number in this file, called the watermark, has two uses at startup:
//!
//! - The entries below it are committed, so the node applies them again before it serves requests,
//!   even if it cannot reach a leader.
//! - The entries below it were synced, so a log that lacks any of them has lost data. The node must
//!   then refuse to start, because it has acknowledged entries that it no longer has.
//!
//! The file is overwritten in place and is not synced. After power loss, it may therefore have an
//! older value or none, and both uses remain correct with any lower value.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

pub(super) const FILE_NAME: &str = "APPLIED";

/// An open watermark file. It contains a big-endian count of log entries and its CRC-32C.
#[derive(Debug)]
pub(super) struct Watermark(File);

impl Watermark {
    /// Opens the file in the data directory `dir`, creating it if necessary.
    pub fn open(dir: &Path) -> io::Result<Self> {
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(false);
        options.open(dir.join(FILE_NAME)).map(Self)
    }

    /// Returns the stored number of entries, or 0 if the file has no valid contents.
    pub fn read(&self) -> io::Result<u64> {
        let mut stored = [0; 12];
        self.0.read_at(&mut stored, 0)?;
        let [count @ .., _, _, _, _] = stored;
        let count = u64::from_be_bytes(count);
        Ok(if stored == encode(count) { count } else { 0 })
    }

    pub fn write(&self, count: u64) -> io::Result<()> {
        self.0.write_all_at(&encode(count), 0)
    }
}

fn encode(count: u64) -> [u8; 12] {
    let count @ [a, b, c, d, e, f, g, h] = count.to_be_bytes();
    let [w, x, y, z] = crc32c::crc32c(&count).to_be_bytes();
    [a, b, c, d, e, f, g, h, w, x, y, z]
}

#[cfg(test)]
mod tests {
    use super::{FILE_NAME, Watermark};

    #[test]
    fn empty_or_corrupt_file_reads_as_zero() {
        let dir = tempfile::TempDir::new().unwrap();
        let watermark = Watermark::open(dir.path()).unwrap();
        assert_eq!(watermark.read().unwrap(), 0);
        watermark.write(7).unwrap();
        assert_eq!(Watermark::open(dir.path()).unwrap().read().unwrap(), 7);
        let path = dir.path().join(FILE_NAME);
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[0] ^= 1;
        std::fs::write(path, bytes).unwrap();
        assert_eq!(watermark.read().unwrap(), 0);
    }
}
