//! Resolves and reads paths that an agent or a repository controls.

use std::fs::{self, File};
use std::io::{ErrorKind, Read as _};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};

/// The size of the largest file that is read. An agent cannot write more in a few calls.
const FILE_BYTES_MAX: u64 = 4 << 20;
/// The maximum number of matches of a pattern, all of which must fit on Git's command line.
const MATCHES_MAX: usize = 1024;

/// Converts a path that starts with `/` or `~/`.
pub fn absolute(text: &str) -> Option<PathBuf> {
    let path = match text.strip_prefix("~/") {
        Some(rest) => PathBuf::from(std::env::var_os("HOME")?).join(rest.trim_start_matches('/')),
        None => PathBuf::from(text),
    };
    path.is_absolute().then_some(path)
}

/// Returns whether it is certain that nothing exists at a path.
pub fn is_missing(path: &Path) -> bool {
    path.symlink_metadata()
        .is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

/// Resolves the symbolic links in an existing path. A final link is followed only to a directory,
/// whose contents `rm -r link/` deletes.
pub fn physical(path: &Path) -> Option<PathBuf> {
    if path.is_symlink() && !path.is_dir() {
        return Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
    }
    path.canonicalize().ok()
}

/// Returns whether a [physical] path is in a temporary directory of Linux or macOS.
pub fn is_temporary(path: &Path) -> bool {
    [
        "/tmp",
        "/var/tmp",
        "/dev/shm",
        "/private/tmp",
        "/private/var/tmp",
        "/private/var/folders",
    ]
    .iter()
    .any(|directory| path.starts_with(directory))
}

/// Returns the root of the working tree that contains a path.
pub fn repository_root(path: &Path) -> Option<&Path> {
    path.ancestors()
        .find(|directory| directory.join(".git").symlink_metadata().is_ok())
}

/// Opens a regular file. A named pipe is rejected without blocking.
pub fn open(path: &Path) -> Option<File> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty()).ok()?);
    file.metadata().ok()?.is_file().then_some(file)
}

/// Reads a regular file of at most [`FILE_BYTES_MAX`] bytes.
pub fn read(path: &Path) -> Option<Vec<u8>> {
    let (mut reader, mut bytes) = (open(path)?.take(FILE_BYTES_MAX + 1), Vec::new());
    reader.read_to_end(&mut bytes).ok()?;
    (reader.limit() > 0).then_some(bytes)
}

pub fn read_text(path: &Path) -> Option<String> {
    String::from_utf8(read(path)?).ok()
}

/// Returns existing paths that contain everything that a pattern can match. Shells and tools differ
/// in their patterns, so only the text before the first wildcard of a name and after the last one is
/// compared.
pub fn expand(pattern: &Path) -> Option<Vec<PathBuf>> {
    const SPECIAL: [char; 10] = ['*', '?', '[', ']', '{', '}', '(', ')', '!', '+'];
    let mut found = vec![PathBuf::new()];
    let mut components = pattern.iter();
    while let Some(component) = components.next() {
        let name = component.to_str()?;
        let has_parent_later = components.clone().any(|later| later == "..");
        // These patterns can span several components.
        if name.contains("**") || name.matches('{').count() > name.matches('}').count() {
            return (!has_parent_later).then_some(found);
        }
        let lowercase = name.to_lowercase();
        let start = lowercase.split(SPECIAL).next()?.trim_end_matches('@');
        let end = lowercase.rsplit(SPECIAL).next()?;
        for directory in std::mem::take(&mut found) {
            let literal = directory.join(name);
            if directory.is_file() {
                continue;
            }
            if !name.contains(['*', '?']) && !is_missing(&literal) {
                found.push(literal);
            } else if name.contains(['*', '?', '[', '{', '(']) {
                for entry in fs::read_dir(&directory).ok()? {
                    let entry = entry.ok()?;
                    let candidate = entry.file_name().to_string_lossy().to_lowercase();
                    found.extend(
                        (candidate.starts_with(start) && candidate.ends_with(end)).then(|| entry.path()),
                    );
                    (found.len() <= MATCHES_MAX).then_some(())?;
                }
            }
        }
        // The command could create the directory through which `..` leads back.
        if found.is_empty() && has_parent_later {
            return None;
        }
    }
    Some(found)
}
