//! The path inspector, which checks file system paths against allowlisted directories.
//!
//! The analysis is purely lexical. It does not access the file system or follow symbolic links. For
//! example, if `/srv/app` is allowlisted, `logs/today.txt` is inside the allowlist, and
//! `../../etc/passwd` is a traversal to a system path outside it. The shell inspector also uses
//! `NormalizedPath` to classify the files that a command names.

use super::Context;
use crate::inspector_signal::{Signal, Signals};
use crate::tool_catalog::{Access, Dialect, Inspect};
use crate::work_limit::Fuel;

/// The maximum length of an inspected path, in bytes. This is Linux's `PATH_MAX`.
pub(super) const PATH_BYTES_MAX: usize = 4096;

/// Inspects one path and adds its signals to `found`. A relative path is resolved against the first
/// allowlisted directory.
///
/// Returns `None` if the path is too long, the work limit (`fuel`) is exhausted, or tools could
/// disagree about which file the path names. The caller then adds `path.unresolved` and keeps the
/// signals found so far. The risks are therefore checked first, so that they are reported even for
/// an ambiguous path. Only an unambiguous path is reported as inside or outside the allowlist.
pub(super) fn inspect(
    text: &str,
    config: &Inspect,
    _: &Context<'_>,
    fuel: &mut Fuel,
    found: &mut Signals,
) -> Option<()> {
    (text.len() <= PATH_BYTES_MAX).then_some(())?;
    // The fuel amounts estimate the work as a cost per byte plus a fixed overhead.
    fuel.take(text.len() * 2 + 32)?;
    let working_directory = config.allowlist.first().map_or("", |first| first.as_str());
    let normalized = NormalizedPath::resolve(working_directory, text);
    let has_parent_component = text.split(['/', '\\']).any(|part| part == "..");
    found.insert_if(Signal::PathTraversal, has_parent_component);
    found.insert_if(Signal::PathSecret, normalized.is_secret());
    // The depth of the deepest allowlisted directory that contains the path.
    let mut deepest = None;
    for directory in &config.allowlist {
        fuel.take(directory.as_str().len() + 8)?;
        let directory = NormalizedPath::resolve("", directory.as_str());
        if normalized.is_below(&directory) {
            deepest = deepest.max(Some(directory.parts.len()));
        }
    }
    // An allowlisted directory at least two levels deep, such as `/var/lib/app`, belongs to the
    // application and not to the system.
    let is_in_app_directory = deepest.is_some_and(|depth| depth >= 2);
    found.insert_if(Signal::PathSystem, normalized.is_system() && !is_in_app_directory);
    // Files in `.git` can make any Git command run arbitrary programs.
    found.insert_if(Signal::PathSystem, normalized.is_git_metadata());
    is_unambiguous(text, &normalized, config.dialect).then_some(())?;
    *found |= deepest.map_or(Signal::PathOutside, |_| Signal::PathInside);
    Some(())
}

/// Where a file is, relative to the workspace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Location {
    /// The file is a workspace root or is below one.
    Workspace,
    /// The file is in a temporary directory, or is a harmless device such as `/dev/null`.
    Scratch,
    /// The file is anywhere else.
    Outside,
    /// The path depends on a value or a directory that is not known.
    Unknown,
}

/// A file that a shell command uses.
#[derive(Debug, Clone, Copy)]
pub(super) struct Operand<'t> {
    /// The path after the shell's expansions. A `$` stands for an unknown value.
    pub path: &'t str,
    /// Whether the shell expands wildcards in the path.
    pub has_wildcard: bool,
    /// The current directory, or `None` if it is unknown.
    pub directory: Option<&'t str>,
    pub access: Access,
}

/// The result of checking an [`Operand`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Checked {
    pub location: Location,
    /// Any of `path.secret`, `path.system`, `path.settings` and `haltgate.access`.
    pub risks: Signals,
    /// Whether the path is a workspace root or a temporary directory itself.
    pub is_top: bool,
}

/// Checks a file that a shell command uses. Returns `None` if the path is too long or the fuel runs
/// out.
pub(super) fn check(operand: Operand<'_>, context: &Context<'_>, fuel: &mut Fuel) -> Option<Checked> {
    (operand.path.len() <= PATH_BYTES_MAX).then_some(())?;
    let directory = operand.directory.unwrap_or_default();
    fuel.take(operand.path.len() + directory.len() + 32)?;
    let path = NormalizedPath::resolve(directory, operand.path);
    let mut roots = context
        .workspace
        .iter()
        .map(|root| NormalizedPath::resolve("", root));
    let root = roots.find(|root| path.is_below(root));
    let is_device = matches!(operand.path, "/dev/null" | "/dev/stdout" | "/dev/stderr");
    let is_temporary = path.is_below(&NormalizedPath::resolve("", "/tmp"));
    let location = match root {
        _ if !path.is_anchored() || operand.path.contains('$') => Location::Unknown,
        Some(_) => Location::Workspace,
        None if is_device || is_temporary && !context.workspace.is_empty() => Location::Scratch,
        None => Location::Outside,
    };
    let mut risks = Signals::NONE;
    let writes = operand.access != Access::Read;
    risks.insert_if(Signal::PathSecret, path.is_secret());
    risks.insert_if(
        Signal::PathSystem,
        writes && path.is_system() && location == Location::Outside,
    );
    risks.insert_if(Signal::PathSettings, writes && path.is_git_metadata());
    let is_top = root.is_some_and(|root| root.parts == path.parts);
    Some(Checked {
        location,
        risks,
        is_top,
    })
}

/// Returns the current directory after `cd target`, or `None` if it is unknown.
pub(super) fn change_directory(directory: Option<&str>, target: &str) -> Option<String> {
    let path = NormalizedPath::resolve(directory.unwrap_or_default(), target);
    let is_known = (directory.is_some() || path.is_anchored()) && !target.contains('$');
    let separator = if matches!(path.root, "" | "/") { "" } else { "/" };
    is_known.then(|| format!("{}{separator}{}", path.root, path.parts.join("/")))
}

/// Returns whether every tool would resolve `text` to the same file.
fn is_unambiguous(text: &str, normalized: &NormalizedPath<'_>, dialect: Dialect) -> bool {
    let is_windows = normalized.root.ends_with(':');
    let drive = if is_windows { normalized.root } else { "" };
    let after_drive = text.strip_prefix(drive).unwrap_or(text);
    let first_component = after_drive.split(['/', '\\']).next().unwrap_or_default();
    // A colon in the first component could start a URL, as in `file:/etc`, or follow a host name.
    let has_scheme = first_component.contains(':');
    // Unless the dialect says otherwise, the tool might expand variables and wildcards. Outside
    // Windows, some tools treat a backslash as a separator and others do not.
    let is_ambiguous = |c: char| {
        let expands =
            dialect != Dialect::Literal && matches!(c, '$' | '%' | '`' | '*' | '?' | '[' | '{' | '|');
        c.is_control() || expands || c == '\\' && !is_windows
    };
    // The locations of `~user` and `~/..` depend on the machine.
    let is_other_home =
        normalized.root.starts_with('~') && (normalized.root != "~" || normalized.escapes_root());
    // Windows strips trailing spaces and dots from file names.
    let has_stripped_suffix = |part: &&str| *part != ".." && part.ends_with(['.', ' ']);
    // Windows also has alternate data streams (`:`) and 8.3 short names (`~`).
    let has_alias = is_windows && after_drive.contains([':', '~']);
    !(text.is_empty()
        || text.trim() != text
        || text.contains(is_ambiguous)
        || has_scheme
        || has_alias
        || is_other_home
        || normalized.parts.iter().any(has_stripped_suffix))
}

/// A lexically normalized path. It has no `.` components, and has `..` components only at the start
/// of a path that is not absolute.
#[derive(Default)]
pub(super) struct NormalizedPath<'t> {
    /// `/`, `~`, `~user`, a drive such as `C:`, or empty for a relative path.
    root: &'t str,
    /// The components after the root.
    parts: Vec<&'t str>,
}

impl<'t> NormalizedPath<'t> {
    /// Resolves `path` against the working directory `directory`.
    pub fn resolve(directory: &'t str, path: &'t str) -> Self {
        let mut normalized = Self::default();
        normalized.push(directory);
        normalized.push(path);
        normalized
    }

    /// Appends `path`, as `cd` would. A path with its own root replaces the current path.
    fn push(&mut self, path: &'t str) {
        let mut parts = path.split(['/', '\\']);
        let root = match path.as_bytes() {
            [b'/' | b'\\', ..] => Some("/"),
            [b'~', ..] | [_, b':'] | [_, b':', b'/' | b'\\', ..] => parts.next(),
            _ => None,
        };
        if let Some(root) = root {
            self.root = root;
            self.parts.clear();
        }
        for part in parts {
            match part {
                "" | "." => {}
                ".." if self.is_absolute() || self.parts.last().is_some_and(|last| *last != "..") => {
                    self.parts.pop();
                }
                name => self.parts.push(name),
            }
        }
    }

    /// Returns whether the path starts at the root directory, a drive or a home directory.
    pub fn is_anchored(&self) -> bool {
        !self.root.is_empty()
    }

    fn is_absolute(&self) -> bool {
        self.root == "/" || self.root.ends_with(':')
    }

    /// Returns whether the path leaves the home or working directory from which it starts.
    fn escapes_root(&self) -> bool {
        self.parts.first() == Some(&"..")
    }

    /// Returns whether this path is `directory` or is inside it.
    fn is_below(&self, directory: &NormalizedPath<'_>) -> bool {
        let below = self.parts.strip_prefix(directory.parts.as_slice());
        self.root == directory.root && below.is_some_and(|below| below.first() != Some(&".."))
    }

    /// Returns whether this is the root directory, a home directory, or a wildcard for the contents
    /// of one.
    pub fn is_root_or_home(&self) -> bool {
        match self.parts.strip_suffix(&["*"]).unwrap_or(&self.parts) {
            // After normalization, a path ends in `..` only if it has no other components. With a
            // root, as in `~/..`, it names a directory that contains a home directory.
            [] | [.., ".."] => !self.root.is_empty(),
            ["root"] | ["home" | "Users"] | ["home" | "Users", _] => self.is_absolute(),
            _ => false,
        }
    }

    /// Returns whether this is a system path. Leading `..` components are assumed to reach the root
    /// directory.
    pub fn is_system(&self) -> bool {
        let below_root = self.parts.iter().skip_while(|part| **part == "..");
        let mut parts = below_root.map(|part| part.to_ascii_lowercase());
        match parts.next().as_deref() {
            // `/usr/src` and `/dev/shm` commonly contain application data.
            Some("usr") if parts.next().as_deref() == Some("src") => false,
            Some("dev") if parts.next().as_deref() == Some("shm") => false,
            // These names also count after `..`. The names in the next arm do not, because a path
            // such as `../lib` or `../bin` usually belongs to a project.
            Some("etc" | "usr" | "proc" | "boot") => self.is_absolute() || self.escapes_root(),
            Some(
                "bin" | "sbin" | "lib" | "lib64" | "dev" | "sys" | "run" | "system" | "windows"
                | "program files",
            ) => self.is_absolute(),
            Some("var" | "private") => {
                self.is_absolute() && !matches!(parts.next().as_deref(), Some("tmp" | "folders" | "www"))
            }
            _ => false,
        }
    }

    /// Returns whether this is a well-known location for credentials or keys.
    pub fn is_secret(&self) -> bool {
        let Some(name) = self.parts.last().map(|name| name.to_ascii_lowercase()) else {
            return false;
        };
        let is_in = |directory: &str| self.parts.iter().any(|part| part.eq_ignore_ascii_case(directory));
        let (stem, extension) = name.rsplit_once('.').unwrap_or((&name, ""));
        match (stem, extension) {
            // Public keys and templates, such as `.env.example`, contain no secrets.
            (_, "pub" | "example" | "sample" | "template") => false,
            ("", "env" | "netrc" | "npmrc" | "pypirc" | "pgpass" | "git-credentials" | "vault-token") => true,
            ("id_rsa" | "id_dsa" | "id_ecdsa" | "id_ed25519", _) | ("credentials", "json" | "toml") => true,
            (_, "pem" | "key" | "p12" | "pfx" | "jks" | "tfstate") if !stem.is_empty() => true,
            ("shadow" | "shadow-" | "gshadow" | "sudoers", "") if is_in("etc") => true,
            ("environ", "") if is_in("proc") => true,
            _ => {
                name.starts_with(".env.")
                    || is_in("run") && is_in("secrets")
                    || is_in(".config") && (is_in("gcloud") || is_in("gh"))
                    || [".ssh", ".aws", ".azure", ".gnupg", ".kube", ".docker"]
                        .into_iter()
                        .any(is_in)
            }
        }
    }

    /// Returns whether wildcards in the path could expand to a secret file or a system directory,
    /// as in `/e*/passwd` or `~/.ss?/id_rsa`.
    pub fn glob_may_be_sensitive(&self) -> bool {
        let has_wildcard = |part: &&str| part.contains(['*', '?', '[']);
        let is_near_root = self.is_absolute() && self.parts.first().is_some_and(has_wildcard);
        let is_hidden = |part: &&str| part.starts_with('.') && *part != "..";
        let mut from_first_hidden = self.parts.iter().skip_while(|part| !is_hidden(part));
        is_near_root || self.is_system() || from_first_hidden.any(has_wildcard)
    }

    /// Treats this path as a working directory, and returns whether a plain file name in it could
    /// refer to a secret or a system file. This is true for `/`, system directories and hidden
    /// directories.
    pub fn is_sensitive(&self) -> bool {
        let is_hidden = |part: &&str| part.starts_with('.') && *part != "..";
        self.is_system() || self.is_absolute() && self.parts.is_empty() || self.parts.iter().any(is_hidden)
    }

    pub fn is_git_metadata(&self) -> bool {
        self.parts.iter().any(|part| part.eq_ignore_ascii_case(".git"))
    }

    /// Returns whether this could be a stream instead of a regular file, such as `/dev/stdin`.
    pub fn may_be_stream(&self) -> bool {
        let top_directory = self.parts.iter().find(|part| **part != "..");
        matches!(top_directory, Some(&"dev" | &"proc"))
    }

    /// Returns whether this is a block device, such as `/dev/sda`.
    pub fn is_disk(&self) -> bool {
        let disks = [
            "sd", "hd", "vd", "xvd", "nvme", "mmcblk", "disk", "rdisk", "mapper", "md", "dm-",
        ];
        matches!(self.parts.as_slice(), ["dev", name, ..] if self.is_absolute() && disks.iter().any(|disk| name.starts_with(disk)))
    }
}
