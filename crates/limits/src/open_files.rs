//! The operating system's limit on open files.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The value of `OPEN_MAX` on macOS.
const MACOS_OPEN_MAX: u64 = 10_240;

/// Raises the soft limit on open files to the hard limit, because each connection needs a file
/// descriptor. Returns the resulting limit, or `None` if it is unlimited.
pub fn raise_file_limit() -> Option<u64> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current == maximum {
        return maximum;
    }
    let raise_to = |current| setrlimit(Resource::Nofile, Rlimit { current, maximum }).map(|()| current);
    // macOS can report an unlimited hard limit, and yet reject a soft limit above `OPEN_MAX`.
    let fallback = current.max(Some(MACOS_OPEN_MAX));
    match raise_to(maximum).or_else(|_| raise_to(fallback)) {
        Ok(limit) => limit,
        Err(error) => {
            tracing::warn!(%error, ?current, "cannot raise the limit on open files");
            current
        }
    }
}
