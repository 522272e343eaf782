//! Terminal input, output and error reporting for the programs in the `haltgate` binary.
//!
//! [`output`] prints text and escapes untrusted input, and [`input_file`] reads what the user
//! provides. [`Diagnostic`] gives an error its exit status and hint. A crate that depends on this
//! one prints only through [`output`].
//!
//! Command-line arguments, tables and the `--output` formats belong in `cli`. The logs of a server
//! belong in `logging`.

#![deny(missing_docs)]

mod cli_error;
mod diagnostic;
mod duration;
pub mod input_file;
pub mod keys;
pub mod output;
pub mod progress;
pub mod testing;

pub use cli_error::CliError;
pub use diagnostic::{Diagnostic, ExitStatus, FileError, file_error};
pub use duration::parse_duration;
