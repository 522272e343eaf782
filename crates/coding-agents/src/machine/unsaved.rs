//! Finds out whether an action on a path would lose unsaved work.
//!
//! For a deletion, this module lists the files itself, and treats each as unsaved unless it is
//! committed or disposable. That includes files that Git does not report, as in a nested repository.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ffi::OsStr;
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

use haltgate_decision::machine_facts::{FileAction, FileFact, FileState};
use haltgate_inspect::machine::{
    has_output_extension, is_output_directory, is_tool_directory, is_valuable, may_be_output_directory,
};

use super::git::{Repository, Tracked, TrackedFiles};
use super::new_files::NewFiles;
use super::{archives, paths, worktrees};

/// The maximum number of files below one target, which limits the memory of the hook.
const FILES_MAX: usize = 200_000;
/// The number of unsaved files that a question names. A search ends when it has found more.
const NAMES_MAX: usize = 3;
/// A file name with which to test whether Git ignores everything in a directory.
const ANY_NAME: &str = "any-name";
/// The entries that mark the top directory of a package. .NET creates `obj` there.
const PACKAGE_MARKERS: &str =
    "package.json go.mod Cargo.toml pyproject.toml composer.json Gemfile mix.exs Makefile obj";

/// Returns the state of each path that can be checked, and some of the unsaved files.
pub fn check(
    requests: BTreeSet<(FileAction, String)>,
    project: &Path,
    new_files: &NewFiles,
    deadline: Instant,
) -> (Vec<FileFact>, BTreeSet<PathBuf>) {
    let resolved = requests
        .into_iter()
        .filter_map(|(action, path)| Some((action, targets(action, &path, project, deadline)?, path)));
    let resolved = Vec::from_iter(resolved);
    let mut by_root = BTreeMap::<_, Vec<_>>::new();
    let (mut states, mut unsaved) = (BTreeMap::new(), BTreeSet::new());
    for (action, targets, _) in &resolved {
        let skips_new_files = matches!(
            action,
            FileAction::Delete | FileAction::Replace | FileAction::Overwrite | FileAction::CopyFrom
        );
        for target in targets {
            let key = (*action, target.as_path());
            if *action == FileAction::CopyFrom && new_files.is_old_version(target) {
                states.insert(key, FileState::Committed);
            } else if skips_new_files && new_files.contains(target) {
                states.insert(key, FileState::Disposable);
            } else if *action != FileAction::CopyFrom
                && let Some(root) = paths::repository_root(target)
            {
                by_root.entry(root).or_default().push(key);
            }
        }
    }
    for (root, targets) in by_root {
        if let Some(tree) = WorkingTree::read(root, &targets, project, new_files, deadline) {
            for (action, target) in targets {
                if let Some((state, files)) = tree.state(action, target) {
                    states.insert((action, target), state);
                    unsaved.extend(files);
                }
            }
        }
    }
    let facts = resolved.iter().filter_map(|(action, targets, path)| {
        let state = targets.iter().try_fold(FileState::Missing, |worst, target| {
            Some(worst.max(*states.get(&(*action, target.as_path()))?))
        })?;
        Some(FileFact {
            action: *action,
            path: path.clone(),
            state,
        })
    });
    (facts.collect(), unsaved)
}

/// Returns a sentence that names the first few unsaved files, if there are any.
pub fn describe(files: &BTreeSet<PathBuf>, project: &Path) -> Option<String> {
    files.first()?;
    let project = project.canonicalize().unwrap_or_default();
    let names = files.iter().take(NAMES_MAX).map(|file| {
        // Quoting escapes control characters, and separates the name from Haltgate's own text.
        let name = file.strip_prefix(&project).unwrap_or(file).to_string_lossy();
        let note = if file.ends_with(".git") {
            " (a Git repository)"
        } else {
            ""
        };
        format!("{name:?}{note}")
    });
    let rest = if files.len() > NAMES_MAX { " and more" } else { "" };
    Some(format!(
        "The unsaved files include {}{rest}.",
        Vec::from_iter(names).join(", ")
    ))
}

/// Returns the existing files and directories that an action affects, without symbolic links.
/// The target of a search is its directory, followed by the pattern.
fn targets(action: FileAction, text: &str, project: &Path, deadline: Instant) -> Option<Vec<PathBuf>> {
    let path = paths::absolute(text)?;
    match action {
        FileAction::DeleteTemporary => protected_matches(&path, text.ends_with('/'), project),
        FileAction::DeleteMatches if paths::is_missing(path.parent()?) => Some(Vec::new()),
        FileAction::DeleteMatches => Some(vec![path.parent()?.canonicalize().ok()?.join(path.file_name()?)]),
        FileAction::Replace | FileAction::Overwrite => paths::expand(&path)?
            .iter()
            .filter(|path| !path.is_dir())
            .filter(|path| !path.is_symlink() || action == FileAction::Overwrite && path.exists())
            .map(|path| path.canonicalize().ok())
            .collect(),
        FileAction::Extract => {
            let (destination, archive) = text.split_once('\n')?;
            let directories = targets(FileAction::Merge, destination, project, deadline)?;
            let files = directories.into_iter().flat_map(|directory| {
                archives::replaced_files(archive, &directory, deadline).unwrap_or_else(|| vec![directory])
            });
            Some(files.collect())
        }
        FileAction::Delete | FileAction::Merge => paths::expand(&path)?
            .iter()
            .map(|path| paths::physical(path))
            .collect(),
        FileAction::Reset => Some(vec![
            paths::repository_root(&path.canonicalize().ok()?)?.to_owned(),
        ]),
        // Git removes `name/..` from a path without looking at the file system.
        _ if paths::is_missing(&path) => path.iter().all(|name| name != "..").then(Vec::new),
        _ => Some(vec![paths::physical(&path)?]),
    }
}

/// Returns the matches of a temporary path that belong to the project, or that a link leads to.
fn protected_matches(pattern: &Path, follows_link: bool, project: &Path) -> Option<Vec<PathBuf>> {
    let project = project.canonicalize().unwrap_or_else(|_| project.to_owned());
    let project = paths::repository_root(&project).unwrap_or(&project);
    let others = worktrees::find(project, |_| true).unwrap_or_default();
    let mut roots = Vec::from_iter(others.iter().map(Path::new).chain([project]));
    roots.retain(|root| paths::is_temporary(root));
    let mut targets = Vec::new();
    let matches = match paths::expand(pattern) {
        Some(matches) if follows_link || pattern.to_str()?.contains("**") => matches,
        Some(matches) => matches.into_iter().filter(|path| !path.is_symlink()).collect(),
        None if follows_link => return None,
        // If there are too many matches, their directory is checked instead.
        None => vec![pattern.parent()?.to_owned()],
    };
    for path in matches {
        let target = paths::physical(&path)?;
        let is_protected = if paths::is_temporary(&target) {
            roots
                .iter()
                .any(|root| target.starts_with(root) || root.starts_with(&target))
        } else {
            target != path
        };
        targets.extend(is_protected.then_some(target));
    }
    Some(targets)
}

/// The state of a target, and some of its unsaved files.
type TargetState = (FileState, Vec<PathBuf>);

/// Returns `Unsaved` with the first of these files, or `otherwise` if there are none.
fn unsaved_or(unsaved: impl Iterator<Item = PathBuf>, otherwise: FileState) -> TargetState {
    let files = Vec::from_iter(unsaved.take(NAMES_MAX + 1));
    let state = if files.is_empty() {
        otherwise
    } else {
        FileState::Unsaved
    };
    (state, files)
}

struct WorkingTree<'a> {
    root: &'a Path,
    repository: Repository,
    tracked: TrackedFiles,
    new_files: &'a NewFiles,
    /// The destinations of moves, which are not build output wherever they are.
    moved: Vec<PathBuf>,
    deadline: Instant,
}

impl<'a> WorkingTree<'a> {
    fn read(
        root: &'a Path,
        targets: &[(FileAction, &Path)],
        project: &Path,
        new_files: &'a NewFiles,
        deadline: Instant,
    ) -> Option<Self> {
        let repository = Repository::open(root, project, deadline)?;
        let lists_files = targets.iter().any(|(action, _)| {
            !matches!(
                action,
                FileAction::Restore | FileAction::Resolve | FileAction::Reset | FileAction::Clean
            )
        });
        let compared = targets.iter().filter_map(|&(action, target)| match action {
            FileAction::Clean => None,
            FileAction::DeleteMatches => target.parent(),
            _ => Some(target),
        });
        let tracked = match Vec::from_iter(compared).as_slice() {
            [] => TrackedFiles::new(),
            compared => repository.tracked_files(compared, lists_files)?,
        };
        Some(Self {
            root,
            repository,
            tracked,
            new_files,
            moved: new_files.move_destinations(),
            deadline,
        })
    }

    fn state(&self, action: FileAction, target: &Path) -> Option<TargetState> {
        match action {
            FileAction::Delete
            | FileAction::DeleteTemporary
            | FileAction::Replace
            | FileAction::Overwrite
            | FileAction::Merge
            | FileAction::Extract
            | FileAction::CleanIgnored => {
                let entry = (target.to_owned(), target.symlink_metadata().ok()?.is_dir());
                let is_clean = action == FileAction::CleanIgnored;
                let keeps_git_dir = is_clean || matches!(action, FileAction::Merge | FileAction::Extract);
                let kept = keeps_git_dir.then(|| self.root.join(".git"));
                self.deletion([entry].into(), !is_clean, kept.as_deref())
            }
            FileAction::DeleteMatches => {
                self.deletion(self.search(target.parent()?, name(target))?, true, None)
            }
            FileAction::CopyFrom => None,
            FileAction::Restore | FileAction::Resolve | FileAction::Reset => {
                let unsaved = self.tracked_in(target).filter(|&(file, state)| match state {
                    Tracked::Unchanged(_) => false,
                    Tracked::Deleted | Tracked::NotCompared => !paths::is_missing(file),
                    Tracked::Changed => true,
                    Tracked::Conflicted => action != FileAction::Resolve,
                });
                Some(unsaved_or(
                    unsaved.map(|(file, _)| file.to_owned()),
                    FileState::Committed,
                ))
            }
            FileAction::Clean => {
                let files = self.repository.untracked_files(target)?.into_iter();
                Some(unsaved_or(
                    files.filter(|file| !self.is_disposable(file)),
                    FileState::Disposable,
                ))
            }
        }
    }

    /// Lists the paths at and below `root` whose names match a pattern, and whether each is a directory.
    fn search(&self, root: &Path, pattern: &str) -> Option<VecDeque<(PathBuf, bool)>> {
        let (mut matches, mut unvisited, mut count) = (VecDeque::new(), vec![(root.to_owned(), true)], 0);
        let suffix = pattern.strip_prefix('*');
        while let Some((path, is_directory)) = unvisited.pop() {
            let bytes = path.as_os_str().as_bytes();
            if name(&path) == pattern || suffix.is_some_and(|suffix| bytes.ends_with(suffix.as_bytes())) {
                // The index describes neither Git's own files nor those of a nested repository.
                let is_in = |directory: &str| path.iter().any(|part| part == directory);
                if is_in(".git") || !is_in("__pycache__") && paths::repository_root(&path) != Some(self.root)
                {
                    return None;
                }
                matches.push_back((path, is_directory));
            } else if is_directory && !self.is_managed_by_tool(&path) {
                (Instant::now() < self.deadline).then_some(())?;
                unvisited.extend(entries(&path, &mut count)?);
            }
        }
        Some(matches)
    }

    /// Checks the deletion of paths, each of which is paired with whether it is a directory.
    fn deletion(
        &self,
        mut unvisited: VecDeque<(PathBuf, bool)>,
        includes_tracked: bool,
        kept: Option<&Path>,
    ) -> Option<TargetState> {
        let (mut objects, mut must_be_ignored, mut output_directories) =
            (Vec::new(), Vec::new(), BTreeSet::new());
        let (mut unsaved, mut count) = (Vec::<PathBuf>::new(), 0);
        while let Some((path, is_directory)) = unvisited.pop_front().filter(|_| unsaved.len() <= NAMES_MAX) {
            (Instant::now() < self.deadline).then_some(())?;
            if kept == Some(path.as_path()) {
                continue;
            }
            if path.ends_with(".git") {
                unsaved.push(path);
            } else if is_directory {
                // Dependencies have too many files to list, and their test data looks valuable.
                let is_managed = self.is_managed_by_tool(&path);
                for (entry, is_directory) in entries(&path, &mut count)? {
                    if is_managed && is_directory && !entry.ends_with(".git") {
                        must_be_ignored.push(entry);
                    } else {
                        unvisited.push_back((entry, is_directory));
                    }
                }
            } else {
                match self.tracked.get(path.as_os_str().as_bytes()) {
                    Some(Tracked::Unchanged(_) | Tracked::Changed | Tracked::NotCompared)
                        if !includes_tracked => {}
                    Some(Tracked::Unchanged(object)) => objects.push(object.as_str()),
                    _ if self.is_disposable(&path) => {}
                    None if !is_valuable(name(&path)) && !self.was_moved(&path) => {
                        match self.output_directory(&path) {
                            _ if has_output_extension(name(&path)) => {}
                            Some(directory) => {
                                output_directories.insert(directory.to_owned());
                            }
                            None if is_compiled_program(&path) => {}
                            None => unsaved.push(path.clone()),
                        }
                        must_be_ignored.push(path);
                    }
                    _ => unsaved.push(path),
                }
            }
        }
        // Git must ignore the whole directory, because a source directory can also be named `build`.
        must_be_ignored.extend(
            output_directories
                .iter()
                .map(|directory| directory.join(ANY_NAME)),
        );
        if unsaved.is_empty() && !must_be_ignored.is_empty() {
            unsaved = self.repository.not_ignored(must_be_ignored)?;
            for path in unsaved.iter_mut().filter(|path| path.ends_with(ANY_NAME)) {
                path.pop();
            }
        }
        if !unsaved.is_empty() || objects.is_empty() {
            return Some(unsaved_or(unsaved.into_iter(), FileState::Disposable));
        }
        self.repository
            .has_objects(&objects)?
            .then_some((FileState::Committed, Vec::new()))
    }

    /// Returns whether a file can be deleted even if Git does not ignore it.
    fn is_disposable(&self, file: &Path) -> bool {
        let is_bytecode = has_extension(file, "pyc")
            && file
                .parent()
                .is_some_and(|parent| parent.ends_with("__pycache__"));
        is_bytecode && !self.was_moved(file)
            || file.ends_with(".git/index.lock")
            || self.new_files.contains(file)
    }

    fn was_moved(&self, file: &Path) -> bool {
        self.moved.iter().any(|moved| file.starts_with(moved))
    }

    fn is_managed_by_tool(&self, directory: &Path) -> bool {
        self.ancestors(directory)
            .any(|ancestor| is_tool_directory(name(ancestor)) || has_tool_marker(ancestor))
            && self.tracked_in(directory).next().is_none()
            && !self
                .moved
                .iter()
                .any(|moved| moved.starts_with(directory) || directory.starts_with(moved))
    }

    /// Returns the innermost directory above a file that may contain build output.
    fn output_directory<'p>(&self, file: &'p Path) -> Option<&'p Path> {
        let directories = || self.ancestors(file).skip(1);
        let is_source = has_extension(file, "ts tsx vue svelte") && !name(file).ends_with(".d.ts");
        let named = directories().find(|directory| {
            // A pattern such as `lib/` also ignores the sources in `web/src/lib`.
            let is_in_package = || {
                directory.parent() == Some(self.root)
                    || PACKAGE_MARKERS
                        .split(' ')
                        .any(|marker| directory.with_file_name(marker).exists())
            };
            is_output_directory(name(directory))
                || may_be_output_directory(name(directory)) && !is_source && is_in_package()
        });
        named.or_else(|| directories().find(|directory| has_tool_marker(directory)))
    }

    /// Iterates over a path and its ancestors below the root.
    fn ancestors<'p>(&self, path: &'p Path) -> impl Iterator<Item = &'p Path> {
        path.ancestors().take_while(|ancestor| *ancestor != self.root)
    }

    /// Iterates over the tracked files at and below a path.
    fn tracked_in(&self, path: &Path) -> impl Iterator<Item = (&Path, &Tracked)> {
        let prefix = path.as_os_str().as_bytes();
        self.tracked
            .range(prefix.to_vec()..)
            .take_while(move |(file, _)| file.starts_with(prefix))
            .map(|(file, state)| (Path::new(OsStr::from_bytes(file)), state))
            .filter(move |(file, _)| file.starts_with(path))
    }
}

/// Lists the entries of a directory, and whether each is a directory. Adds their number to `count`,
/// which must not exceed [`FILES_MAX`].
fn entries(directory: &Path, count: &mut usize) -> Option<Vec<(PathBuf, bool)>> {
    let entries = directory.read_dir().ok()?.map(|entry| {
        *count += 1;
        let entry = entry.ok().filter(|_| *count <= FILES_MAX)?;
        Some((entry.path(), entry.file_type().ok()?.is_dir()))
    });
    entries.collect()
}

fn name(path: &Path) -> &str {
    path.file_name().and_then(OsStr::to_str).unwrap_or_default()
}

fn has_extension(file: &Path, extensions: &str) -> bool {
    let parts = name(file).rsplit_once('.');
    parts.is_some_and(|(_, extension)| {
        extensions
            .split(' ')
            .any(|known| known.eq_ignore_ascii_case(extension))
    })
}

/// Returns whether a tool has marked a directory as a cache, a virtual environment or a build tree.
fn has_tool_marker(directory: &Path) -> bool {
    name(directory)
        .split(|c: char| !c.is_ascii_alphabetic())
        .any(|word| matches!(word, "env" | "venv" | "cache" | "build" | "target"))
        && ["CACHEDIR.TAG", "pyvenv.cfg", "CMakeCache.txt"]
            .iter()
            .any(|marker| directory.join(marker).exists())
}

/// Returns whether a file is a compiled program for Linux or macOS.
fn is_compiled_program(file: &Path) -> bool {
    let mut magic = [0; 4];
    paths::open(file).is_some_and(|mut file| file.read_exact(&mut magic).is_ok())
        && matches!(&magic, b"\x7fELF" | b"\xcf\xfa\xed\xfe")
}
