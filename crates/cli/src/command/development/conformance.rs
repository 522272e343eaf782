//! `haltgate conformance run`: checks the decision logic against SP/1.0 test vectors.

use std::io::Read as _;
use std::path::Path;

use flate2::read::GzDecoder;

use crate::error::{CliError, file_error};

/// The maximum number of bytes to decompress from a vector file.
const FILE_BYTES_MAX: u64 = 1 << 30;

pub fn run(path: &Path) -> Result<(), CliError> {
    let bytes = std::fs::read(path).map_err(file_error(path))?;
    let bytes = if bytes.starts_with(&[0x1f, 0x8b]) {
        let mut plain = Vec::new();
        GzDecoder::new(&*bytes)
            .take(FILE_BYTES_MAX)
            .read_to_end(&mut plain)
            .map_err(file_error(path))?;
        plain
    } else {
        bytes
    };
    let outcomes = conformance::run_file(&bytes).map_err(file_error(path))?;
    let passed = outcomes.iter().filter(|outcome| outcome.passed()).count();
    for outcome in &outcomes {
        crate::output::outln!("{outcome}");
    }
    let failed = outcomes.len().saturating_sub(passed);
    crate::output::outln!("{passed} passed, {failed} failed");
    if failed == 0 && passed > 0 {
        Ok(())
    } else {
        Err(CliError::failure(format!(
            "{}: {failed} of {} vectors failed",
            path.display(),
            outcomes.len()
        )))
    }
}
