//! Errors about the files that a command reads or writes.

use std::fmt::Display;
use std::path::Path;

use haltgate_terminal::CliError;

/// Like [`haltgate_terminal::file_error`], but the result can take a hint or more context.
pub fn file_error<E: Display>(path: &Path) -> impl Fn(E) -> CliError {
    move |error| haltgate_terminal::file_error(path)(error).into()
}
