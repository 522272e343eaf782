//! Stores the contents that the settings files had before `haltgate setup` changed them.
//!
//! The hooks alone do not show whether a file, a directory or an empty list existed before. If a
//! file has not been edited since, `--undo` therefore restores its earlier bytes. Otherwise, it
//! removes only Haltgate's entries.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use haltgate_decision::Digest;
use serde::{Deserialize, Serialize};

use super::error::SetupError;
use super::{read_record, write_record};
use crate::settings::file_change::FileChange;

#[derive(Default, Serialize, Deserialize)]
struct Record {
    files: BTreeMap<PathBuf, Original>,
    /// The directories that `setup` created, innermost first.
    created_dirs: Vec<PathBuf>,
}

#[derive(Serialize, Deserialize)]
struct Original {
    /// The text without Haltgate's hooks, or `None` if there was no file.
    text: Option<String>,
    /// The digest of the text that `setup` wrote.
    written: String,
}

/// Records the files before `changes` are applied. `removal` removes any earlier hooks from them.
pub fn save(private_file: &Path, changes: &[FileChange], removal: &[FileChange]) -> Result<(), SetupError> {
    let mut record = read(private_file);
    for change in changes.iter().filter(|change| change.has_effect()) {
        let Some(removal) = removal.iter().find(|removal| removal.path == change.path) else {
            continue;
        };
        let original = Original {
            text: record.without_hooks(removal),
            written: digest(change.after.as_deref()),
        };
        record.files.insert(change.path.clone(), original);
        let missing = change.path.ancestors().skip(1).take_while(|dir| !dir.exists());
        record.created_dirs.extend(missing.map(Path::to_owned));
    }
    record.created_dirs.sort_by(|first, second| second.cmp(first));
    record.created_dirs.dedup();
    write_record(&path(private_file), &record)
}

/// Makes a removal restore the original files where it can. Returns the directories to remove.
pub fn restore(private_file: &Path, removal: &mut [FileChange]) -> Vec<PathBuf> {
    let record = read(private_file);
    for change in removal {
        change.after = record.without_hooks(change);
    }
    record.created_dirs
}

pub fn forget(private_file: &Path) {
    let _ = std::fs::remove_file(path(private_file));
}

impl Record {
    fn without_hooks(&self, removal: &FileChange) -> Option<String> {
        let is_empty = |text: &str| text.chars().all(|c| c.is_whitespace() || "{}".contains(c));
        match self.files.get(&removal.path) {
            Some(original) if original.written == digest(removal.before.as_deref()) => original.text.clone(),
            Some(Original { text: None, .. }) if removal.has_effect() => {
                removal.after.clone().filter(|text| !is_empty(text))
            }
            _ => removal.after.clone(),
        }
    }
}

fn read(private_file: &Path) -> Record {
    read_record(&path(private_file))
}

fn path(private_file: &Path) -> PathBuf {
    private_file.with_extension("json")
}

fn digest(text: Option<&str>) -> String {
    Digest::sha256(text.unwrap_or_default().as_bytes()).to_string()
}
