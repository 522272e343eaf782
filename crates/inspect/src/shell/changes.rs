//! The changes that earlier parts of a script may have made to files. The facts about the machine
//! describe the time before the script, so these changes can make them obsolete.

use std::collections::BTreeSet;

use haltgate_decision::value::normalized_path::NormalizedPath;

#[derive(Clone, Default)]
pub(super) struct Changes {
    /// The paths that have been created or written.
    pub written: Paths,
    /// The paths to which existing files have been moved, copied or linked.
    pub transfer_targets: Paths,
    /// The source and the destination of each move.
    pub moves: BTreeSet<(String, String)>,
    /// The paths to which a file from a Git revision has been written.
    pub old_versions: Paths,
    /// The directories that have been created.
    pub directories: Paths,
    /// The links that have been created.
    pub links: Paths,
    /// The paths whose deletion was found to be harmless.
    pub allowed_deletions: Paths,
    pub has_removed_files: bool,
    /// Whether a program has run whose effects on files are not known.
    pub has_run_code: bool,
    /// Whether a command has put files at paths that it does not name, as `git stash pop` does.
    pub has_replaced_files: bool,
    pub has_edited_package: bool,
    pub has_run_package_script: bool,
    /// Whether commands can run in another order than they are analyzed, as in a loop.
    pub is_unordered: bool,
    /// Whether only the ends of a range such as `{1..20}` have been analyzed.
    pub has_partial_range: bool,
}

impl Changes {
    /// Returns whether all files are certain to be as they were before the script.
    pub fn is_empty(&self) -> bool {
        self.written.is_empty()
            && !(self.has_removed_files || self.has_run_code || self.has_replaced_files || self.is_unordered)
    }

    /// Estimates the cost of copying or searching the paths.
    pub fn size(&self) -> usize {
        let paths = [
            &self.written,
            &self.transfer_targets,
            &self.directories,
            &self.links,
            &self.old_versions,
            &self.allowed_deletions,
        ]
        .into_iter()
        .flat_map(|paths| &paths.0);
        paths.map(Vec::len).sum::<usize>() + self.moves.len()
    }
}

/// A set of paths, as lowercase components. All home directories count as the same one.
#[derive(Clone, Default)]
pub(super) struct Paths(BTreeSet<Vec<String>>);

impl Paths {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn insert(&mut self, path: &str) {
        self.0.insert(components(path));
    }

    /// Returns whether one of the paths may be `path`, contain it, or be inside it.
    pub fn overlaps(&self, path: &str) -> bool {
        !self.0.is_empty() && self.overlaps_components(&components(path))
    }

    /// Returns whether `path` is one of the paths or is inside one.
    pub fn contains(&self, path: &str) -> bool {
        let path = components(path);
        self.0.iter().any(|other| path.starts_with(other))
    }

    /// Returns whether one of the paths is `path` or is inside it.
    pub fn has_any_in(&self, path: &str) -> bool {
        let path = components(path);
        self.0.iter().any(|other| other.starts_with(&path))
    }

    pub fn overlaps_any(&self, others: &Self) -> bool {
        others.0.iter().any(|path| self.overlaps_components(path))
    }

    fn overlaps_components(&self, path: &[String]) -> bool {
        self.0
            .iter()
            .any(|other| other.iter().zip(path).all(|(a, b)| a == b))
    }
}

/// Returns the components before the first wildcard.
fn components(path: &str) -> Vec<String> {
    let path = NormalizedPath::resolve("", path);
    let (root, parts) = path
        .in_home()
        .map_or(("/", path.canonical_parts()), |parts| ("~", parts));
    let literal = parts
        .iter()
        .copied()
        .take_while(|part| !part.contains(['*', '?', '[']));
    std::iter::once(root)
        .chain(literal)
        .map(str::to_lowercase)
        .collect()
}
