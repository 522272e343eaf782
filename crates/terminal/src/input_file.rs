//! Reads the files that are named on the command line. Every error includes the file's path.

use std::io::Read as _;
use std::path::Path;

use flate2::read::GzDecoder;

use crate::{Diagnostic, ExitStatus, FileError, file_error};

/// The first two bytes of a gzip file.
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// The maximum number of bytes to decompress from one file.
const DECOMPRESSED_BYTES_MAX: u64 = 1 << 30;

/// Reads a UTF-8 text file.
pub fn read_text(path: &Path) -> Result<String, FileError> {
    std::fs::read_to_string(path).map_err(file_error(path))
}

/// Reads UTF-8 text of at most `bytes_max` bytes from standard input.
pub fn read_stdin(bytes_max: u64) -> Result<String, StdinError> {
    let (mut input, mut bytes) = (std::io::stdin().take(bytes_max.saturating_add(1)), Vec::new());
    input.read_to_end(&mut bytes)?;
    if input.limit() == 0 {
        return Err(StdinError::TooLarge(bytes_max >> 20));
    }
    Ok(String::from_utf8(bytes)?)
}

/// The reason why standard input cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum StdinError {
    /// The operating system reported an error.
    #[error("cannot read standard input: {0}")]
    Io(#[from] std::io::Error),
    /// The input exceeds this number of MiB.
    #[error("cannot read standard input: it is larger than {0} MiB")]
    TooLarge(u64),
    /// The input is not valid UTF-8.
    #[error("cannot read standard input: {0}")]
    NotText(#[from] std::string::FromUtf8Error),
}

impl Diagnostic for StdinError {
    fn exit_status(&self) -> ExitStatus {
        ExitStatus::Usage
    }
}

/// Reads a file, and decompresses it if it is compressed with gzip.
pub fn read_decompressed(path: &Path) -> Result<Vec<u8>, FileError> {
    let bytes = std::fs::read(path).map_err(file_error(path))?;
    if !bytes.starts_with(&GZIP_MAGIC) {
        return Ok(bytes);
    }
    let mut decompressed = Vec::new();
    let mut decoder = GzDecoder::new(bytes.as_slice()).take(DECOMPRESSED_BYTES_MAX);
    decoder.read_to_end(&mut decompressed).map_err(file_error(path))?;
    Ok(decompressed)
}
