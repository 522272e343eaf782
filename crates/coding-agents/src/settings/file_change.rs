//! A planned change to one file.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::{Path, PathBuf};

use haltgate_local_node::files::AtomicFile;
use similar::TextDiff;

use crate::error::{CliError, file_error};

/// The number of symbolic links that Linux follows in one path.
const LINKS_MAX: usize = 40;

/// The text of a file before and after a change. `None` means that the file does not exist.
pub struct FileChange {
    pub path: PathBuf,
    pub before: Option<String>,
    pub after: Option<String>,
}

impl FileChange {
    /// Reads a file, and returns a change that leaves it as it is.
    pub fn read(path: &Path) -> Result<Self, CliError> {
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
        let (before, after) = (lines(&self.before), lines(&self.after));
        let diff = TextDiff::from_lines(&before, &after);
        let mut unified = diff.unified_diff();
        unified.context_radius(0).missing_newline_hint(false);
        unified
            .header(&name(&self.before), &name(&self.after))
            .to_string()
    }

    /// Replaces the file in one step, and keeps its owner, its permissions and any link to it.
    pub fn apply(&self) -> Result<(), CliError> {
        if !self.has_effect() {
            return Ok(());
        }
        if Self::read(&self.path)?.before != self.before {
            let message = format!(
                "{} was changed by another program in the meantime",
                self.path.display()
            );
            return Err(CliError::failure(message).with_hint("run this command again"));
        }
        self.write().map_err(|error| {
            CliError::failure(error).context(format!("cannot write {}", self.path.display()))
        })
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
