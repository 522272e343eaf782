//! Tracks the files that the agent has created in a conversation, and where it has moved files.
//!
//! Before a call, the hook notes which of the files that the call writes do not exist yet. After the
//! call, it stores the digests of their contents. Each record is a file in the state directory, so
//! concurrent hooks need no lock, and the presets keep the agent from forging one.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use haltgate_connection::files::create_private_dir;
use haltgate_connection::local_node::state_dir;
use haltgate_decision::Digest;
use haltgate_inspect::machine::WriteKind;
use serde::{Deserialize, Serialize};

use super::paths;
use crate::tool_event::Event;

/// The number of conversations whose records are kept, which is more than a user has open at once.
const CONVERSATIONS_MAX: usize = 64;
/// The subdirectory with a symbolic link to each destination of a move.
const MOVES_DIR: &str = "moves";

pub struct NewFiles {
    /// The records of this conversation, or `None` if there is no state directory.
    directory: Option<PathBuf>,
    /// The name of the record of the current call.
    call: String,
}

#[derive(Serialize, Deserialize)]
struct PendingCall {
    /// A shell command often writes a file and then fails, unlike a file tool.
    writes_despite_failure: bool,
    /// The files, each with its inode if the agent had already created it.
    files: Vec<(PathBuf, Option<u64>)>,
}

impl NewFiles {
    pub fn new(event: &Event) -> Self {
        let call = match (&*event.tool_use_id, &event.tool_input) {
            ("", Some(arguments)) => arguments.get(),
            (id, _) => id,
        };
        let conversation = digest(event.session_id.as_bytes());
        Self {
            directory: state_dir()
                .ok()
                .map(|state| state.join("new-files").join(conversation)),
            call: format!("{}.call", digest(call.as_bytes())),
        }
    }

    /// Returns whether the agent created a file, and it still has the contents that the agent wrote.
    /// The path must be [physical](paths::physical).
    pub fn contains(&self, file: &Path) -> bool {
        let recorded = self
            .record(file)
            .and_then(|record| fs::read_to_string(record).ok());
        recorded.is_some() && recorded == paths::read(file).map(|bytes| digest(&bytes))
    }

    /// Returns whether the agent has written a version from Git to this file.
    pub fn is_old_version(&self, file: &Path) -> bool {
        self.old_version_record(file)
            .is_some_and(|record| record.exists())
    }

    /// Returns the existing paths to which the agent has moved files.
    pub fn move_destinations(&self) -> Vec<PathBuf> {
        let links = self
            .directory
            .iter()
            .flat_map(|directory| directory.join(MOVES_DIR).read_dir());
        let matches = links.flatten().flatten().filter_map(|link| {
            let pattern = link.path().read_link().ok()?;
            let is_same_directory = pattern.is_dir() && link.file_name() == *move_record(&pattern);
            pattern
                .ancestors()
                .filter(|_| !is_same_directory)
                .find_map(paths::expand)
        });
        matches
            .flatten()
            .filter_map(|path| paths::physical(&path))
            .collect()
    }

    /// Notes the paths that the current call is about to write.
    pub fn start_call(
        &self,
        destinations: &BTreeMap<String, WriteKind>,
        writes_despite_failure: bool,
    ) -> Option<()> {
        let directory = self.directory.as_ref().filter(|_| !destinations.is_empty())?;
        if !directory.exists() {
            remove_oldest(directory.parent()?);
        }
        create_private_dir(&directory.join(MOVES_DIR)).ok()?;
        // A move could replace any file that the call writes with an existing one.
        let has_move = destinations.values().any(|kind| *kind == WriteKind::Moved);
        let mut files = Vec::new();
        for (text, kind) in destinations {
            let Some(path) = paths::absolute(text) else {
                continue;
            };
            if *kind == WriteKind::OldVersion {
                fs::write(self.old_version_record(&path)?, "").ok()?;
            }
            if *kind == WriteKind::Moved {
                let _ = std::os::unix::fs::symlink(&path, directory.join(MOVES_DIR).join(move_record(&path)));
            } else if *kind != WriteKind::Copied
                && !has_move
                && (paths::is_missing(&path)
                    || paths::physical(&path).is_some_and(|path| self.contains(&path)))
            {
                let inode = path.metadata().ok().map(|metadata| metadata.ino());
                files.push((path, inode));
            }
        }
        let record = directory.join(&self.call);
        if files.is_empty() {
            return fs::remove_file(record).ok();
        }
        let pending = PendingCall {
            writes_despite_failure,
            files,
        };
        fs::write(record, serde_json::to_vec(&pending).ok()?).ok()
    }

    /// Records the contents of the files that the current call has created.
    pub fn finish_call(&self, has_succeeded: bool) -> Option<()> {
        let record = self.directory.as_ref()?.join(&self.call);
        let started = record.metadata().ok()?.modified().ok()?;
        let pending: PendingCall = serde_json::from_slice(&fs::read(&record).ok()?).ok()?;
        fs::remove_file(record).ok()?;
        (has_succeeded || pending.writes_despite_failure).then_some(())?;
        for (file, inode) in pending.files {
            // A file that a program has moved here is older than the call.
            let is_new = file.symlink_metadata().is_ok_and(|metadata| {
                let created = metadata.created().or_else(|_| metadata.modified());
                metadata.is_file()
                    && (inode == Some(metadata.ino()) || created.is_ok_and(|time| time >= started))
            });
            if is_new
                && let Some((record, bytes)) = self.record(&paths::physical(&file)?).zip(paths::read(&file))
            {
                fs::write(record, digest(&bytes)).ok()?;
            }
        }
        Some(())
    }

    /// Returns the record that marks an old version. The file need not exist yet.
    fn old_version_record(&self, file: &Path) -> Option<PathBuf> {
        let parent = file.parent()?;
        let parent = parent.canonicalize().unwrap_or_else(|_| parent.to_owned());
        Some(
            self.record(&parent.join(file.file_name()?))?
                .with_extension("old"),
        )
    }

    fn record(&self, file: &Path) -> Option<PathBuf> {
        Some(self.directory.as_ref()?.join(digest(file.as_os_str().as_bytes())))
    }
}

fn digest(bytes: &[u8]) -> String {
    Digest::sha256(bytes).to_string()
}

/// Returns the name of the record of a move. It identifies a directory that is already at the
/// destination, because the files are moved into that directory unless the call replaces it.
fn move_record(destination: &Path) -> String {
    let directory = destination.metadata().ok().filter(fs::Metadata::is_dir);
    let inode = directory.map_or(0, |metadata| metadata.ino());
    format!("{}.{inode}", digest(destination.as_os_str().as_bytes()))
}

/// Makes room for the records of another conversation.
fn remove_oldest(parent: &Path) {
    let mut entries = Vec::from_iter(parent.read_dir().into_iter().flatten().flatten());
    entries.sort_by_cached_key(|entry| entry.metadata().and_then(|metadata| metadata.modified()).ok());
    for entry in entries.iter().rev().skip(CONVERSATIONS_MAX - 1) {
        let _ = fs::remove_dir_all(entry.path());
    }
}
