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
use haltgate_inspect::machine::{is_output_directory, is_tool_directory, may_be_output_directory};

use super::git::{Repository, Tracked, TrackedFiles};
use super::new_files::NewFiles;
use super::paths;

/// The maximum number of files below one target, which limits the memory of the hook.
const FILES_MAX: usize = 200_000;
/// The extensions of ignored files that are build output in any directory.
const OUTPUT_EXTENSIONS: &str = "o a so dylib dll exe class jar pyc pyo pyd whl wasm map tsbuildinfo log tmp aux coverage eslintcache ds_store";
/// The extensions of secrets, notebooks and databases, which are never build output.
const VALUABLE_EXTENSIONS: &str =
    "env ipynb db db-wal sqlite sqlite3 duckdb rdb aof mdb ibd dump pem key keystore jks p12 tfstate";
/// The entries that mark the top directory of a package. .NET creates `obj` there.
const PACKAGE_MARKERS: &str =
    "package.json go.mod Cargo.toml pyproject.toml composer.json Gemfile mix.exs Makefile obj";

/// Returns the state of each path, omitting those that cannot be checked.
pub fn check(
    requests: BTreeSet<(FileAction, String)>,
    project: &Path,
    new_files: &NewFiles,
    deadline: Instant,
) -> Vec<FileFact> {
    let resolved = requests
        .into_iter()
        .filter_map(|(action, path)| Some((action, targets(action, &path)?, path)));
    let resolved = Vec::from_iter(resolved);
    let mut by_root = BTreeMap::<_, Vec<_>>::new();
    for (action, targets, _) in &resolved {
        for target in targets {
            if let Some(root) = paths::repository_root(target) {
                by_root.entry(root).or_default().push((*action, target.as_path()));
            }
        }
    }
    let mut states = BTreeMap::new();
    for (root, targets) in by_root {
        if let Some(tree) = WorkingTree::read(root, &targets, project, new_files, deadline) {
            for (action, target) in targets {
                states.extend(tree.state(action, target).map(|state| ((action, target), state)));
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
    facts.collect()
}

/// Returns the existing files and directories that an action affects, without symbolic links.
fn targets(action: FileAction, path: &str) -> Option<Vec<PathBuf>> {
    let path = paths::absolute(path)?;
    match action {
        FileAction::Delete => paths::expand(&path)?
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
        let lists_files = targets
            .iter()
            .any(|(action, _)| matches!(action, FileAction::Delete | FileAction::CleanIgnored));
        let compared = targets.iter().filter(|(action, _)| *action != FileAction::Clean);
        let tracked = match Vec::from_iter(compared.map(|(_, target)| *target)).as_slice() {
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

    fn state(&self, action: FileAction, target: &Path) -> Option<FileState> {
        match action {
            FileAction::Delete => self.deletion(target, true),
            FileAction::CleanIgnored => self.deletion(target, false),
            FileAction::Restore | FileAction::Resolve | FileAction::Reset => {
                let is_unsaved = self.tracked_in(target).any(|(file, state)| match state {
                    Tracked::Unchanged(_) => false,
                    Tracked::Deleted | Tracked::NotCompared => !paths::is_missing(file),
                    Tracked::Changed => true,
                    Tracked::Conflicted => action != FileAction::Resolve,
                });
                Some(if is_unsaved {
                    FileState::Unsaved
                } else {
                    FileState::Committed
                })
            }
            FileAction::Clean => {
                let files = self.repository.untracked_files(target)?;
                let is_disposable = files.iter().all(|file| self.is_disposable(file));
                Some(if is_disposable {
                    FileState::Disposable
                } else {
                    FileState::Unsaved
                })
            }
        }
    }

    fn deletion(&self, target: &Path, includes_tracked: bool) -> Option<FileState> {
        let (mut objects, mut must_be_ignored, mut output_directories) =
            (Vec::new(), Vec::new(), BTreeSet::new());
        let mut unvisited = VecDeque::from([(target.to_owned(), target.symlink_metadata().ok()?.is_dir())]);
        let mut count = 0;
        while let Some((path, is_directory)) = unvisited.pop_front() {
            (Instant::now() < self.deadline).then_some(())?;
            if path.ends_with(".git") {
                if includes_tracked || path.parent() != Some(self.root) {
                    return Some(FileState::Unsaved);
                }
            } else if is_directory {
                // Dependencies have too many files to list, and their test data looks valuable.
                let is_managed = self.is_managed_by_tool(&path);
                for entry in path.read_dir().ok()? {
                    count += 1;
                    let entry = entry.ok().filter(|_| count <= FILES_MAX)?;
                    let is_directory = entry.file_type().ok()?.is_dir();
                    if is_managed && is_directory && entry.file_name() != ".git" {
                        must_be_ignored.push(entry.path());
                    } else {
                        unvisited.push_back((entry.path(), is_directory));
                    }
                }
            } else {
                match self.tracked.get(path.as_os_str().as_bytes()) {
                    Some(Tracked::Unchanged(_) | Tracked::Changed | Tracked::NotCompared)
                        if !includes_tracked => {}
                    Some(Tracked::Unchanged(object)) => objects.push(object.as_str()),
                    _ if self.is_disposable(&path) => {}
                    None if !is_valuable(&path) && !self.was_moved(&path) => {
                        match self.output_directory(&path) {
                            _ if has_extension(&path, OUTPUT_EXTENSIONS) => {}
                            Some(directory) => {
                                output_directories.insert(directory.to_owned());
                            }
                            None if is_compiled_program(&path) => {}
                            None => return Some(FileState::Unsaved),
                        }
                        must_be_ignored.push(path);
                    }
                    _ => return Some(FileState::Unsaved),
                }
            }
        }
        // Git must ignore the whole directory, because a source directory can also be named `build`.
        must_be_ignored.extend(
            output_directories
                .iter()
                .map(|directory| directory.join("any-name")),
        );
        if !must_be_ignored.is_empty() && !self.repository.ignores_all(&must_be_ignored)? {
            return Some(FileState::Unsaved);
        }
        if objects.is_empty() {
            return Some(FileState::Disposable);
        }
        self.repository
            .has_objects(&objects)?
            .then_some(FileState::Committed)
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

fn is_valuable(file: &Path) -> bool {
    has_extension(file, VALUABLE_EXTENSIONS) || name(file).starts_with(".env") || name(file) == "PG_VERSION"
}

/// Returns whether a file is a compiled program for Linux or macOS.
fn is_compiled_program(file: &Path) -> bool {
    let mut magic = [0; 4];
    paths::open(file).is_some_and(|mut file| file.read_exact(&mut magic).is_ok())
        && matches!(&magic, b"\x7fELF" | b"\xcf\xfa\xed\xfe")
}
