//! A planned change to one file.

use std::fmt;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::{Path, PathBuf};

use haltgate_local_node::files::AtomicFile;
use haltgate_terminal::file_error;
use similar::TextDiff;

use super::SettingsError;

/// The number of symbolic links that Linux follows in one path.
const LINKS_MAX: usize = 40;

/// The text of a file before and after a change. `None` means that the file does not exist.
pub struct FileChange {
    /// The path of the file.
    pub path: PathBuf,
    pub(crate) before: Option<String>,
    pub(crate) after: Option<String>,
    /// The edits that the diff only describes, because their lines can contain secrets.
    hidden: Option<HiddenEdits>,
}

struct HiddenEdits {
    /// The text with only the other edits.
    shown: Option<String>,
    descriptions: String,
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
            hidden: None,
        })
    }

    /// Replaces the new text, and makes the diff show `description` in place of the changed lines.
    pub(crate) fn edit_hidden(&mut self, text: String, description: &str) {
        let shown = self.after.replace(text);
        let hidden = self.hidden.get_or_insert(HiddenEdits {
            shown,
            descriptions: String::new(),
        });
        hidden.descriptions += &format!("{}: {description}\n", self.path.display());
    }

    /// Returns whether the text changes.
    pub fn has_effect(&self) -> bool {
        self.before != self.after
    }

    /// Returns a unified diff. It has no unchanged lines, because settings can contain secrets.
    pub fn diff(&self) -> String {
        let name = |text: &Option<String>| match text {
            Some(_) => self.path.display().to_string(),
            None => "/dev/null".to_owned(),
        };
        let lines = |text: &Option<String>| text.as_deref().unwrap_or_default().replace("\r\n", "\n");
        let (shown, descriptions) = match &self.hidden {
            Some(hidden) => (&hidden.shown, hidden.descriptions.as_str()),
            None => (&self.after, ""),
        };
        let (before, after) = (lines(&self.before), lines(shown));
        let diff = TextDiff::from_lines(&before, &after);
        let mut unified = diff.unified_diff();
        unified.context_radius(0).missing_newline_hint(false);
        unified.header(&name(&self.before), &name(&self.after));
        format!("{unified}{descriptions}")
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
