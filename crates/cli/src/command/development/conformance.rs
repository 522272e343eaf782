//! `haltgate conformance run`: checks the decision logic against SP/1.0 test vectors.
//!
//! Each vector gives an input and the result that the protocol requires. A file without any vectors
//! counts as a failure.

use std::path::Path;

use haltgate_terminal::output::outln;
use haltgate_terminal::{CliError, input_file};

use crate::error::file_error;

pub fn run(path: &Path) -> Result<(), CliError> {
    let outcomes =
        haltgate_conformance::run_file(&input_file::read_decompressed(path)?).map_err(file_error(path))?;
    for outcome in &outcomes {
        outln!("{outcome}");
    }
    let total = outcomes.len();
    let failed = outcomes.iter().filter(|outcome| !outcome.passed()).count();
    outln!("{} passed, {failed} failed", total - failed);
    if failed > 0 || total == 0 {
        return Err(CliError::failure(if total == 0 {
            "no test vectors found".to_owned()
        } else {
            format!("{failed} of {total} test vectors failed")
        })
        .context(path.display()));
    }
    Ok(())
}
