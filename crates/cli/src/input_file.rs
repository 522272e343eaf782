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
