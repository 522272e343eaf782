//! A planned change to one file.

use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::{Path, PathBuf};

use haltgate_connection::files::AtomicFile;
use haltgate_terminal::file_error;
use serde_json::Value;

use super::{SettingsError, parse};

/// The number of symbolic links that Linux follows in one path.
const LINKS_MAX: usize = 40;

/// The text of a file before and after a change. `None` means that the file does not exist.
pub struct FileChange {
    /// The path of the file.
    pub path: PathBuf,
    pub(crate) before: Option<String>,
    pub(crate) after: Option<String>,
}

// The text is left out, because settings can contain secrets.
impl fmt::Debug for FileChange {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("FileChange")
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

impl FileChange {
    /// Reads a file, and returns a change that leaves it as it is.
    pub(crate) fn read(path: &Path) -> Result<Self, SettingsError> {
        let text = match fs::read_to_string(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            result => Some(result.map_err(file_error(path))?),
        };
        Ok(Self {
            path: path.to_owned(),
            after: text.clone(),
            before: text,
        })
    }

    /// Returns whether the text changes.
    pub fn has_effect(&self) -> bool {
        self.before != self.after
    }

    /// Lists the settings that are removed and added. Any value or line of the file can contain a
    /// secret, so the list shows only keys, and the values of the new hooks.
    pub fn diff(&self) -> String {
        let name = |text: &Option<String>| match text {
            Some(_) => self.path.display().to_string(),
            None => "/dev/null".to_owned(),
        };
        let settings = |text: &Option<String>| {
            let value = text.as_deref().and_then(|text| parse(&self.path, text));
            value.map(|value| flatten("", &value)).unwrap_or_default()
        };
        let (before, after) = (settings(&self.before), settings(&self.after));
        let mut lines = vec![format!("--- {}\n+++ {}\n", name(&self.before), name(&self.after))];
        lines.extend(before.difference(&after).map(|(key, _)| format!("- {key}\n")));
        lines.extend(
            after
                .difference(&before)
                .map(|(key, value)| match key.starts_with("hooks.") {
                    true => format!("+ {key} = {}\n", hide_variables(value)),
                    false => format!("+ {key}\n"),
                }),
        );
        if self.path.extension().is_some_and(|extension| extension == "js") {
            lines.push(
                "This file is Haltgate's plugin, which runs `haltgate hook` for each tool call.\n".to_owned(),
            );
        }
        lines.dedup();
        lines.concat()
    }

    /// Replaces the file in one step, and keeps its owner, its permissions and any link to it.
    pub(crate) fn apply(&self) -> Result<(), SettingsError> {
        if !self.has_effect() {
            return Ok(());
        }
        if Self::read(&self.path)?.before != self.before {
            return Err(SettingsError::ConcurrentChange(self.path.clone()));
        }
        self.write()
            .map_err(|error| SettingsError::Write(self.path.clone(), error))
    }

    fn write(&self) -> io::Result<()> {
        // `canonicalize` fails for a link whose target does not exist yet.
        let follow = |link: &PathBuf| Some(link.parent()?.join(fs::read_link(link).ok()?));
        let target = std::iter::successors(Some(self.path.clone()), follow)
            .take(LINKS_MAX)
            .last();
        let target = target.as_deref().unwrap_or(&self.path);
        let Some(text) = &self.after else {
            return fs::remove_file(target);
        };
        let Ok(existing) = fs::metadata(target) else {
            fs::create_dir_all(target.parent().unwrap_or(target))?;
            return AtomicFile::write(target, text.as_bytes());
        };
        AtomicFile::write_with_mode(target, text.as_bytes(), existing.mode() & 0o7777)?;
        // Only root can change the owner, and only root needs to.
        let _ = chown(target, Some(existing.uid()), Some(existing.gid()));
        Ok(())
    }
}

/// Returns the dotted key and the text of each value. Keys contain no array indexes, so an item that
/// moves within its array does not count as changed.
fn flatten(key: &str, value: &Value) -> BTreeSet<(String, String)> {
    let separator = if key.is_empty() { "" } else { "." };
    match value {
        Value::Object(members) => members
            .iter()
            .flat_map(|(name, member)| flatten(&format!("{key}{separator}{name}"), member))
            .collect(),
        Value::Array(items) => items.iter().flat_map(|item| flatten(key, item)).collect(),
        Value::String(text) => BTreeSet::from([(key.to_owned(), text.clone())]),
        other => BTreeSet::from([(key.to_owned(), other.to_string())]),
    }
}

/// Hides the values of the variables in a command, because a new hook inherits them from the old one.
fn hide_variables(command: &str) -> String {
    let hide = |word: &String| match word.split_once('=') {
        Some((name, _)) => format!("{name}=..."),
        None => word.clone(),
    };
    let words = shlex::split(command).unwrap_or_default();
    Vec::from_iter(words.iter().map(hide)).join(" ")
}
