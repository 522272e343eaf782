//! Reads the files that are named on the command line. Every error includes the file's path.

use std::io::Read as _;
use std::path::Path;

use flate2::read::GzDecoder;

use crate::error::{CliError, file_error};

/// The first two bytes of a gzip file.
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// The maximum number of bytes to decompress from one file.
const DECOMPRESSED_BYTES_MAX: u64 = 1 << 30;

/// Reads a UTF-8 text file.
pub fn read_text(path: &Path) -> Result<String, CliError> {
    std::fs::read_to_string(path).map_err(file_error(path))
}

/// Reads UTF-8 text of at most `bytes_max` bytes from standard input.
pub fn read_stdin(bytes_max: u64) -> Result<String, CliError> {
    let (mut input, mut bytes) = (std::io::stdin().take(bytes_max.saturating_add(1)), Vec::new());
    let failed = |reason: String| CliError::usage(reason).context("cannot read standard input");
    input
        .read_to_end(&mut bytes)
        .map_err(|error| failed(error.to_string()))?;
    if input.limit() == 0 {
        return Err(failed(format!("it is larger than {} MiB", bytes_max >> 20)));
    }
    String::from_utf8(bytes).map_err(|error| failed(error.to_string()))
}

/// Reads a file, and decompresses it if it is compressed with gzip.
pub fn read_decompressed(path: &Path) -> Result<Vec<u8>, CliError> {
    let bytes = std::fs::read(path).map_err(file_error(path))?;
    if !bytes.starts_with(&GZIP_MAGIC) {
        return Ok(bytes);
    }
    let mut decompressed = Vec::new();
    let mut decoder = GzDecoder::new(bytes.as_slice()).take(DECOMPRESSED_BYTES_MAX);
    decoder.read_to_end(&mut decompressed).map_err(file_error(path))?;
    Ok(decompressed)
}
