//! The parts of reading and changing settings that are the same for every coding agent.

pub mod file_change;
pub mod handlers;
pub mod json;
pub mod mcp;
pub mod options;
pub mod shell;
pub mod value_edits;

use std::fmt::Display;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use haltgate_connection::NodeError;
use haltgate_connection::agent_connection::variable;
use haltgate_terminal::{Diagnostic, ExitStatus, FileError};
use serde_json::Value;

/// Node.js adds the CAs in this variable to its own.
pub const NODE_CA_VARIABLE: &str = "NODE_EXTRA_CA_CERTS";

/// The owner of a settings file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Level {
    User,
    Project,
    Managed,
}

/// The files that can configure an agent's hooks, in increasing order of precedence.
#[derive(Default)]
pub struct SettingsFiles {
    pub user: Vec<PathBuf>,
    pub project: Vec<PathBuf>,
    pub managed: Vec<PathBuf>,
}

impl SettingsFiles {
    /// Returns the files that exist, without duplicates.
    pub fn existing(self) -> Vec<(Level, PathBuf)> {
        let Self {
            user,
            project,
            managed,
        } = self;
        // In the home directory, the project's files are the user's.
        let mut files = Vec::<(Level, PathBuf)>::new();
        for (level, paths) in [
            (Level::User, user),
            (Level::Project, project),
            (Level::Managed, managed),
        ] {
            for path in paths {
                if path.exists() && !files.iter().any(|(_, other)| is_same_file(other, &path)) {
                    files.push((level, path));
                }
            }
        }
        files
    }
}

/// Reads a JSON or TOML settings file. Returns `None` if it is missing or invalid.
pub fn read(path: &Path) -> Option<Value> {
    parse(path, &fs::read_to_string(path).ok()?)
}

/// Parses the text of the settings file at `path`.
pub fn parse(path: &Path, text: &str) -> Option<Value> {
    match is_toml(path) {
        true => serde_json::to_value(text.parse::<toml::Table>().ok()?).ok(),
        false => json::parse(text),
    }
}

pub fn is_toml(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "toml")
}

/// Restores the line endings of `original`, because the TOML library writes only line feeds.
pub fn with_line_endings_of(original: &str, edited: String) -> String {
    match original.contains("\r\n") {
        true => edited.replace("\r\n", "\n").replace('\n', "\r\n"),
        false => edited,
    }
}

/// Returns the directory in the variable `name`, or else `default` in the home directory.
pub fn directory(name: &str, default: &str) -> PathBuf {
    let in_home = || std::env::home_dir().unwrap_or_default().join(default);
    let dir = variable(name).map_or_else(in_home, PathBuf::from);
    std::path::absolute(&dir).unwrap_or(dir)
}

/// Returns the root of the Git repository that contains `dir`, or else `dir`.
pub fn repository_root(dir: &Path) -> &Path {
    dir.ancestors()
        .find(|dir| dir.join(".git").exists())
        .unwrap_or(dir)
}

pub fn is_same_file(first: &Path, second: &Path) -> bool {
    first == second || matches!((first.canonicalize(), second.canonicalize()), (Ok(a), Ok(b)) if a == b)
}

/// Returns the directories from the root of the repository down to `dir`. Outside a repository,
/// they start at `/`.
pub fn project_dirs(dir: &Path) -> Vec<&Path> {
    let mut dirs = Vec::new();
    for dir in dir.ancestors() {
        dirs.insert(0, dir);
        if dir.join(".git").exists() {
            break;
        }
    }
    dirs
}

pub fn json_files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut files = Vec::from_iter(entries.map(|entry| entry.path()));
    files.retain(|path| path.extension().is_some_and(|extension| extension == "json"));
    files.sort();
    files
}

/// Returns a path as text for a settings file, which must be UTF-8.
pub fn path_text(path: &Path) -> Result<String, SettingsError> {
    path.to_str()
        .map(str::to_owned)
        .ok_or_else(|| SettingsError::PathNotUtf8(path.to_owned()))
}

pub fn invalid_file(path: &Path, reason: &dyn Display) -> SettingsError {
    SettingsError::InvalidFile(path.to_owned(), reason.to_string())
}

/// The reason why a hook cannot be added to an agent's settings or removed from them.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    /// A file or directory cannot be used.
    #[error(transparent)]
    File(#[from] FileError),
    /// The path of this program is unknown.
    #[error(transparent)]
    NoExecutable(NodeError),
    /// This path cannot be written to a settings file.
    #[error("the path {0} is not valid UTF-8")]
    PathNotUtf8(PathBuf),
    /// The user must first correct this file, for this reason.
    #[error("{0}: {1}")]
    InvalidFile(PathBuf, String),
    /// Another file has the name of Haltgate's plugin.
    #[error("{0}: the file is not Haltgate's plugin")]
    ForeignPlugin(PathBuf),
    /// This file has changed since it was read.
    #[error("{0} was changed by another program in the meantime")]
    ConcurrentChange(PathBuf),
    /// This file cannot be written.
    #[error("cannot write {0}: {1}")]
    Write(PathBuf, io::Error),
}

impl Diagnostic for SettingsError {
    fn exit_status(&self) -> ExitStatus {
        match self {
            Self::File(error) => error.exit_status(),
            Self::NoExecutable(error) => error.exit_status(),
            Self::PathNotUtf8(_) | Self::InvalidFile(..) | Self::ForeignPlugin(_) => ExitStatus::Usage,
            Self::ConcurrentChange(_) | Self::Write(..) => ExitStatus::Failure,
        }
    }

    fn hint(&self) -> Option<String> {
        match self {
            Self::File(error) => error.hint(),
            Self::NoExecutable(error) => error.hint(),
            Self::InvalidFile(path, _) => Some(format!(
                "nothing was changed; correct the file with `{}`, and try again",
                shell::edit_command(path)
            )),
            Self::ForeignPlugin(_) => Some("nothing was changed; rename the file, and try again".to_owned()),
            Self::ConcurrentChange(_) => Some("run this command again".to_owned()),
            _ => None,
        }
    }
}
