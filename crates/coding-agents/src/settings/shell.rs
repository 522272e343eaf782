//! Finds programs and writes commands as a POSIX shell expects them.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use super::is_same_file;

/// Returns the executable file that a shell would run for `program`.
pub fn find_program(program: &str) -> Option<PathBuf> {
    let is_executable = |path: &PathBuf| {
        path.metadata()
            .is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
    };
    if program.contains('/') {
        return Some(PathBuf::from(program)).filter(is_executable);
    }
    let dirs = std::env::var_os("PATH")?;
    std::env::split_paths(&dirs)
        .map(|dir| dir.join(program))
        .find(is_executable)
}

pub fn is_this_executable(program: &str) -> bool {
    matches!((find_program(program), std::env::current_exe()), (Some(path), Ok(own)) if is_same_file(&path, &own))
}

/// Quotes a word for a POSIX shell, unless that is unnecessary.
pub fn quote(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-:,=".contains(c);
    match !word.is_empty() && word.chars().all(is_plain) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}

pub fn edit_command(file: &Path) -> String {
    format!("$EDITOR {}", quote(&file.to_string_lossy()))
}
