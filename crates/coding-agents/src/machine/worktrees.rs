//! Finds the other worktrees of the project's repository, without running Git.

use std::path::{Path, PathBuf};

use haltgate_decision::machine_facts::FACTS_MAX;

use super::paths::{read_text, repository_root};

/// Returns the project's directory in each other worktree if `is_used` accepts the name of that
/// worktree or of a directory that leads to it.
pub fn find(project: &Path, is_used: impl Fn(&str) -> bool) -> Option<Vec<String>> {
    let physical = project.canonicalize().ok()?;
    let root = repository_root(&physical)?;
    let mut common = root.join(".git");
    if !common.is_dir() {
        let entry = follow(&common)?;
        (linked_root(&entry)? == root).then_some(())?;
        common = entry.parent()?.parent()?.to_owned();
    }
    let entries = common
        .join("worktrees")
        .read_dir()
        .ok()?
        .flatten()
        .take(FACTS_MAX - 1);
    let main = common
        .parent()
        .filter(|_| common.ends_with(".git"))
        .map(Path::to_owned);
    let others = entries.filter_map(|entry| linked_root(&entry.path())).chain(main);
    let subdirectory = physical.strip_prefix(root).ok()?;
    let directories = others.filter_map(|mut other| {
        let is_named = other
            .ancestors()
            .take_while(|directory| *directory == other || !root.starts_with(directory))
            .filter_map(|directory| directory.file_name()?.to_str())
            .any(&is_used);
        if other == root || other.starts_with(&physical) || !is_named {
            return None;
        }
        other.extend(subdirectory);
        other.into_string().ok()
    });
    Some(directories.collect())
}

/// Returns the worktree of an entry in `.git/worktrees`. The worktree must point back to the entry,
/// so that a repository cannot claim an arbitrary directory.
fn linked_root(entry: &Path) -> Option<PathBuf> {
    let link = follow(&entry.join("gitdir"))?;
    (link.ends_with(".git") && follow(&link)? == entry).then_some(())?;
    link.parent().map(Path::to_owned)
}

/// Returns the path that a file contains.
fn follow(file: &Path) -> Option<PathBuf> {
    let text = read_text(file)?;
    let path = text.trim_prefix("gitdir: ").trim_end();
    file.parent()?.join(path).canonicalize().ok()
}
