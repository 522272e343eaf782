//! Files on the user's machine that are private, replaced atomically or tied to a process.

mod atomic_file;
mod process_files;
mod runtime_dir;

use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

use haltgate_terminal::{FileError, file_error};
use tempfile::TempDir;

pub use self::atomic_file::AtomicFile;
pub use self::process_files::{ProcessFile, ancestors, open_if_locked, process_tree};
pub use self::runtime_dir::RuntimeDir;

/// Creates a directory that only its owner can access. An existing directory is left unchanged.
pub fn create_private_dir(path: &Path) -> Result<(), FileError> {
    let mut builder = std::fs::DirBuilder::new();
    builder.recursive(true).mode(0o700);
    builder.create(path).map_err(file_error(path))
}

/// Creates a temporary directory in `parent` that only its owner can access.
pub fn private_temp_dir(parent: &Path, prefix: &str) -> Result<TempDir, FileError> {
    let mut builder = tempfile::Builder::new();
    builder
        .prefix(prefix)
        .permissions(std::fs::Permissions::from_mode(0o700));
    builder.tempdir_in(parent).map_err(file_error(parent))
}

/// Creates a file that only its owner can access. Fails if the file exists.
pub fn write_private_file(path: &Path, text: &str) -> Result<(), FileError> {
    let mut options = std::fs::OpenOptions::new();
    options.write(true).create_new(true).mode(0o600);
    let mut file = options.open(path).map_err(file_error(path))?;
    file.write_all(text.as_bytes()).map_err(file_error(path))
}
