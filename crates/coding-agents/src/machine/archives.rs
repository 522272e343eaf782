//! Finds the files that extracting an archive would replace.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

use super::git::{new_command, run};
use super::paths;

/// The maximum number of files that are checked separately. Each of them needs a Git process.
const FILES_MAX: usize = 64;

/// Returns the existing files in `directory` that a tar or ZIP archive also contains.
pub fn replaced_files(archive: &str, directory: &Path, deadline: Instant) -> Option<Vec<PathBuf>> {
    let (archive, mut magic) = (paths::absolute(archive)?, [0; 4]);
    paths::open(&archive)?.read_exact(&mut magic).ok()?;
    let (program, option) = match &magic {
        b"PK\x03\x04" => ("unzip", "-Z1"),
        _ => ("tar", "-tf"),
    };
    let mut command = new_command(Path::new(program), Path::new("/"));
    // The user's search path can include directories of the project.
    command.env("PATH", "/usr/bin:/bin").arg(option).arg(&archive);
    // Keep half of the time for checking the whole directory if the listing fails.
    let now = Instant::now();
    let [names] = run([command], 0, now + deadline.saturating_duration_since(now) / 2)?;
    let mut files = Vec::new();
    for name in std::str::from_utf8(&names).ok()?.lines() {
        // The programs escape unusual characters, and remove `../` when they extract.
        if name.contains(['\\', '?', '^', '#']) || name.contains("../") || files.len() > FILES_MAX {
            return None;
        }
        let path = directory.join(name.trim_matches('/'));
        if path.is_file() {
            files.push(path.canonicalize().ok()?);
        }
    }
    Some(files)
}
