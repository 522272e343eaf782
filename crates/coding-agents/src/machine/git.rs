//! Queries a repository without running anything that it controls.
//!
//! A repository's configuration can make even `git status` run programs: hooks, a file system
//! monitor, content filters, and the transport of a partial clone. A list of settings to override
//! would become incomplete. Git therefore gets a temporary Git directory, which has no hooks and
//! none of that configuration, and which only borrows the index and the objects. It never enters a
//! submodule. The only command that sees the real configuration is `git rev-parse`, which reads
//! neither the index nor an object.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Instant;

use haltgate_connection::files::{create_private_dir, private_temp_dir};
use haltgate_connection::local_node::state_dir;
use tempfile::TempDir;
use tokio::process::Command;
use tokio::runtime::Handle;

use super::paths;

/// With these variables, the agent's commands use another repository than their directory suggests.
const REDIRECTING_VARIABLES: [&str; 3] = ["GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE"];
/// The variables with which Git finds the user's own `safe.directory` and `core.excludesFile`.
const USER_VARIABLES: [&str; 3] = ["HOME", "XDG_CONFIG_HOME", "GIT_CONFIG_GLOBAL"];

pub struct Repository {
    program: PathBuf,
    root: PathBuf,
    index: PathBuf,
    objects: PathBuf,
    git_dir: TempDir,
    deadline: Instant,
}

/// How a tracked file compares with the current commit.
pub enum Tracked {
    /// The file has the contents of the object with this ID.
    Unchanged(String),
    /// The file was deleted from the index or the working tree, and has no other change.
    Deleted,
    Changed,
    Conflicted,
    /// The path is a submodule, or has the flag `assume-unchanged` or `skip-worktree`.
    NotCompared,
}

/// Tracked files by their absolute paths. Bytes are compared much faster than paths are.
pub type TrackedFiles = BTreeMap<Vec<u8>, Tracked>;

impl Repository {
    pub fn open(root: &Path, project: &Path, deadline: Instant) -> Option<Self> {
        REDIRECTING_VARIABLES
            .iter()
            .all(|name| std::env::var_os(name).is_none())
            .then_some(())?;
        let program = find_git(root, project)?;
        let mut command = new_command(&program, root);
        command
            .envs(user_variables())
            .args(["rev-parse", "--show-toplevel"]);
        for name in ["index", "objects", "info/exclude"] {
            command.args(["--git-path", name]);
        }
        command.args(["--verify", "--quiet", "HEAD"]);
        // The status is 1 if there is no commit yet. No file counts as committed then.
        let [text] = run([command], 1, deadline)?;
        let mut lines = std::str::from_utf8(&text).ok()?.lines();
        let mut next_path = || Some(root.join(lines.next()?));
        let (top, index, objects, exclude) = (next_path()?, next_path()?, next_path()?, next_path()?);
        (top == root).then_some(())?;
        let head = lines.next().unwrap_or("ref: refs/heads/unborn");

        // The agent can write to the usual temporary directory.
        let parent = state_dir().ok()?;
        create_private_dir(&parent).ok()?;
        let git_dir = private_temp_dir(&parent, "git-").ok()?;
        let path = |name: &str| git_dir.path().join(name);
        let format = match head.len() {
            64 => "repositoryformatversion = 1\n[extensions]\nobjectformat = sha256\n",
            _ => "",
        };
        fs::create_dir(path("refs")).ok()?;
        fs::create_dir(path("info")).ok()?;
        fs::write(path("HEAD"), head).ok()?;
        fs::write(
            path("config"),
            format!("[core]\nfilemode = false\nfsmonitor =\n{format}"),
        )
        .ok()?;
        fs::write(path("info/exclude"), paths::read(&exclude).unwrap_or_default()).ok()?;
        Some(Self {
            program,
            root: root.to_owned(),
            index,
            objects,
            git_dir,
            deadline,
        })
    }

    /// Lists the tracked files at and below `targets`, the unchanged ones only if `with_unchanged`.
    pub fn tracked_files(&self, targets: &[&Path], with_unchanged: bool) -> Option<TrackedFiles> {
        // Starting threads to compare files pays off only for the whole working tree.
        let status = format!(
            "-c core.preloadIndex={} status --porcelain -z --untracked-files=no --no-renames \
             --ignore-submodules=all",
            targets.contains(&self.root.as_path())
        );
        let commands =
            ["ls-files -z -v --stage", status.as_str()].map(|arguments| self.command_on(arguments, targets));
        let [index, changes] = run(commands, 0, self.deadline)?;
        let absolute = |name: &[u8]| {
            self.root
                .join(OsStr::from_bytes(name))
                .into_os_string()
                .into_encoded_bytes()
        };
        let mut files = TrackedFiles::new();
        // A record has the form `H 100644 OBJECT 0\tNAME`.
        for record in records(&index) {
            let is_hidden = !record.starts_with(b"H ") || record.starts_with(b"H 160000");
            if is_hidden || with_unchanged {
                let mut parts = record.splitn(2, |byte| *byte == b'\t');
                let object = std::str::from_utf8(parts.next()?).ok()?.split(' ').nth(2)?;
                let state = if is_hidden {
                    Tracked::NotCompared
                } else {
                    Tracked::Unchanged(object.to_owned())
                };
                files.insert(absolute(parts.next()?), state);
            }
        }
        for record in records(&changes) {
            let (code, name) = record.split_at_checked(3)?;
            let state = match code {
                b" D " | b"D  " => Tracked::Deleted,
                [b'U', ..] | [_, b'U', _] | b"AA " => Tracked::Conflicted,
                _ => Tracked::Changed,
            };
            files.insert(absolute(name), state);
        }
        Some(files)
    }

    /// Lists the untracked files at and below `target` that the repository does not ignore.
    pub fn untracked_files(&self, target: &Path) -> Option<Vec<PathBuf>> {
        let arguments = "ls-files -z --others --exclude-standard";
        let [names] = run([self.command_on(arguments, &[target])], 0, self.deadline)?;
        Some(
            records(&names)
                .map(|name| self.root.join(OsStr::from_bytes(name)))
                .collect(),
        )
    }

    /// Returns those of the paths that Git does not ignore. The paths need not exist.
    pub fn not_ignored(&self, mut files: Vec<PathBuf>) -> Option<Vec<PathBuf>> {
        let names = Vec::from_iter(files.iter().map(|file| file.as_os_str().as_bytes()));
        let mut command = self.command_with_input("check-ignore -z --no-index --stdin", &names.join(&0))?;
        command.envs(user_variables());
        let [ignored] = run([command], 1, self.deadline)?;
        let ignored = BTreeSet::from_iter(records(&ignored));
        files.retain(|file| !ignored.contains(file.as_os_str().as_bytes()));
        Some(files)
    }

    /// Returns whether the repository still has all of these objects.
    pub fn has_objects(&self, objects: &[&str]) -> Option<bool> {
        let arguments = "cat-file --buffer --batch-check=%(objecttype)";
        let [types] = run(
            [self.command_with_input(arguments, objects.join("\n").as_bytes())?],
            0,
            self.deadline,
        )?;
        Some(types == b"blob\n".repeat(objects.len()))
    }

    fn command_on(&self, arguments: &str, targets: &[&Path]) -> Command {
        let mut command = self.command(arguments);
        command.env("GIT_LITERAL_PATHSPECS", "1").arg("--").args(targets);
        command
    }

    fn command_with_input(&self, arguments: &str, input: &[u8]) -> Option<Command> {
        let file = self.git_dir.path().join("input");
        fs::write(&file, input).ok()?;
        let mut command = self.command(arguments);
        command.stdin(File::open(file).ok()?);
        Some(command)
    }

    /// Returns a command without the user's and the system's configuration, whose filters the
    /// repository could select in `.gitattributes`.
    fn command(&self, arguments: &str) -> Command {
        let mut command = new_command(&self.program, &self.root);
        command
            .args(arguments.split(' '))
            .env("GIT_CONFIG_NOSYSTEM", "1")
            .env("GIT_OPTIONAL_LOCKS", "0")
            .env("GIT_DIR", self.git_dir.path())
            .env("GIT_WORK_TREE", &self.root)
            .env("GIT_INDEX_FILE", &self.index)
            .env("GIT_OBJECT_DIRECTORY", &self.objects);
        command
    }
}

/// Searches `PATH`, except where the agent may write, such as `node_modules/.bin`.
fn find_git(root: &Path, project: &Path) -> Option<PathBuf> {
    let project = project.canonicalize().unwrap_or_else(|_| root.to_owned());
    let project = paths::repository_root(&project).unwrap_or(&project);
    let is_outside = |path: &Path| {
        path.canonicalize().is_ok_and(|path| {
            let is_in_worktree = path.ancestors().any(|directory| directory.join(".git").is_file());
            !(path.starts_with(root)
                || path.starts_with(project)
                || is_in_worktree
                || paths::is_temporary(&path))
        })
    };
    std::env::split_paths(&std::env::var_os("PATH")?).find_map(|directory| {
        let program = directory.join("git");
        (program.is_absolute() && program.is_file() && is_outside(&directory) && is_outside(&program))
            .then_some(program)
    })
}

pub fn new_command(program: &Path, directory: &Path) -> Command {
    let mut command = Command::new(program);
    command
        .current_dir(directory)
        .env_clear()
        // An empty list forbids every transport.
        .env("GIT_ALLOW_PROTOCOL", "")
        .stdin(Stdio::null())
        .kill_on_drop(true);
    command
}

fn user_variables() -> impl Iterator<Item = (&'static str, std::ffi::OsString)> {
    USER_VARIABLES
        .into_iter()
        .filter_map(|name| Some((name, std::env::var_os(name)?)))
}

/// Runs commands concurrently and returns their output, unless one exits with a status above
/// `status_max`. It kills them at the deadline.
pub fn run<const N: usize>(
    commands: [Command; N],
    status_max: i32,
    deadline: Instant,
) -> Option<[Vec<u8>; N]> {
    (Instant::now() < deadline).then_some(())?;
    let outputs = futures::future::join_all(commands.map(|mut command| async move {
        let output = tokio::time::timeout_at(deadline.into(), command.output())
            .await
            .ok()?
            .ok()?;
        (output.status.code()? <= status_max).then_some(output.stdout)
    }));
    let outputs: Option<Vec<_>> = Handle::current().block_on(outputs).into_iter().collect();
    outputs?.try_into().ok()
}

fn records(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split(|byte| *byte == 0).filter(|record| !record.is_empty())
}
