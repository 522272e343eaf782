//! The path inspector, which reports where a file is and whether it is dangerous to use.
//!
//! The analysis is purely lexical. It does not access the file system or follow symbolic links. For
//! example, if `/srv/app` is allowlisted, `logs/today.txt` is inside the allowlist, and
//! `../../etc/passwd` is a traversal to a system path outside it.
//!
//! [`inspect`] handles the path arguments of tools, and [`check`] handles the files that a shell
//! command uses. Both take their risks from the list in `file_path/locations.txt`.
//!
//! The node may run on another machine than the tool, so the inspector relies on the working
//! directory that the client reports, and treats every user's home directory as the agent's.

mod locations;

use haltgate_decision::inspector_signal::{Signal, Signals};
use haltgate_decision::machine_facts::{FileAction, FileState};
use haltgate_decision::tool_catalog::{Access, Dialect, Inspect};
use haltgate_decision::value::normalized_path::{NormalizedPath, split_variable};
use haltgate_decision::work_limit::Fuel;

use self::locations::{KNOWN, Pattern, Target, has_wildcard, matches_glob};
use super::{Context, STRINGS_MAX};
use crate::machine::{WriteKind, fact_path};

/// The maximum length of an inspected path, in bytes. This is Linux's `PATH_MAX`.
pub(super) const PATH_BYTES_MAX: usize = 4096;

/// The lines of an `apply_patch` text that name a file, and what happens to that file.
const PATCH_HEADERS: [(&str, Access); 4] = [
    ("*** Add File:", Access::Write),
    ("*** Update File:", Access::Write),
    ("*** Move to:", Access::Write),
    ("*** Delete File:", Access::Delete),
];

/// Inspects one path, or all paths in a patch, and adds the signals to `found`.
///
/// Returns `None` if a path is too long, the work limit (`fuel`) is exhausted, or tools could
/// disagree about which file a path names. The caller then adds `path.unresolved` and keeps the
/// signals found so far.
pub(super) fn inspect(
    text: &str,
    config: &Inspect,
    context: &Context<'_>,
    fuel: &mut Fuel,
    found: &mut Signals,
) -> Option<()> {
    if config.dialect != Dialect::Patch {
        if let (Some(machine), Access::Write) = (context.machine, config.access)
            && let Some(path) = fact_path(context.cwd, text)
        {
            machine.note_destination(&path, WriteKind::Written);
        }
        return inspect_path(text, config.access, config, context, fuel, found);
    }
    fuel.take(text.len() / 4)?;
    *found |= patch_losses(text, context);
    let mut files = text.lines().filter_map(|line| {
        // Clients differ in how much white space they accept around a header.
        let named =
            |(header, access): &(&str, Access)| Some((line.trim().strip_prefix(header)?.trim(), *access));
        PATCH_HEADERS.iter().find_map(named)
    });
    let (mut count, mut is_resolved, mut is_inside) = (0, true, true);
    for (file, access) in files.by_ref().take(STRINGS_MAX) {
        // Some clients end the name at a colon.
        for file in std::iter::once(file).chain(file.split_once(':').map(|(start, _)| start)) {
            let mut signals = Signals::NONE;
            // One ambiguous path must not hide the risks of the following ones.
            is_resolved &= inspect_path(file, access, config, context, fuel, &mut signals).is_some();
            is_inside &= signals.has(Signal::PathInside);
            *found |= signals - Signal::PathInside;
        }
        count += 1;
    }
    (is_resolved && count > 0 && files.next().is_none()).then_some(())?;
    found.insert_if(Signal::PathInside, is_inside);
    Some(())
}

/// Returns the risks of losing unsaved work in the files that a patch deletes.
fn patch_losses(text: &str, context: &Context<'_>) -> Signals {
    let Some(machine) = context.machine else {
        return Signals::NONE;
    };
    let [added, updated, moved, deleted] = PATCH_HEADERS.map(|(header, _)| {
        let pairs = text.lines().zip(text.lines().skip(1).chain([""]));
        let names = pairs.filter_map(|(line, next)| {
            // Deleting a file and at once adding it again is how a patch rewrites it.
            line.trim()
                .strip_prefix(header)
                .filter(|name| next.strip_prefix("*** Add File:") != Some(*name))
        });
        let paths = names.map(|name| fact_path(Some(context.directory()), name.trim()).unwrap_or_default());
        Vec::from_iter(paths.take(STRINGS_MAX + 1))
    });
    for path in added.iter().chain(&updated) {
        machine.note_destination(path, WriteKind::Written);
    }
    for path in &moved {
        machine.note_destination(path, WriteKind::Moved);
    }
    let mut risks = Signals::NONE;
    risks.insert_if(
        Signal::PathUnchecked,
        deleted.len().max(moved.len()) > STRINGS_MAX,
    );
    for path in &deleted {
        let normalized = NormalizedPath::resolve("", path);
        let is_inside = |root: &String| normalized.is_below(&NormalizedPath::resolve("", root));
        let action = if context.workspace.iter().any(is_inside) || !is_scratch(&normalized, context) {
            FileAction::Delete
        } else {
            FileAction::DeleteTemporary
        };
        let state = machine.file_state(action, path);
        // A move can spell the same path differently.
        let may_be_moved = moved.contains(path) || !moved.is_empty() && state == Some(FileState::Missing);
        risks.insert_if(Signal::PathUnsaved, state == Some(FileState::Unsaved));
        risks.insert_if(Signal::PathUnchecked, state.is_none() || may_be_moved);
    }
    risks
}

/// Inspects one path. The risks are reported even for an ambiguous path, but only an unambiguous
/// path is reported as inside or outside.
fn inspect_path(
    text: &str,
    access: Access,
    config: &Inspect,
    context: &Context<'_>,
    fuel: &mut Fuel,
    found: &mut Signals,
) -> Option<()> {
    let uses_workspace = config.allowlist.is_empty();
    let roots: Vec<&str> = if uses_workspace {
        context.workspace.iter().map(String::as_str).collect()
    } else {
        config.allowlist.iter().map(|root| root.as_str()).collect()
    };
    let directory = context.cwd.or(roots.first().copied()).unwrap_or_default();
    let path = resolve(directory, text, context, fuel)?;
    let root = deepest_root(&path, roots.iter().copied(), fuel)?;
    let has_parent_component = text.split(['/', '\\']).any(|part| part == "..");
    found.insert_if(Signal::PathTraversal, has_parent_component);
    let is_glob = config.dialect == Dialect::Generic && has_wildcard(text);
    *found |= risks(&path, is_glob, access, root, context);
    found.insert_if(
        Signal::PathSystem,
        access == Access::Delete && path.is_root_or_home(),
    );
    (is_unambiguous(text, &path, config.dialect) && split_variable(text).is_none()).then_some(())?;
    // A temporary file is neither inside the workspace nor a reason for concern.
    let is_scratch = uses_workspace && is_scratch(&path, context);
    found.insert_if(Signal::PathInside, root.is_some());
    // An allowlist restricts any access, but a workspace is mainly about what may be changed.
    let outside = if uses_workspace && matches!(access, Access::Read | Access::Search) {
        Signal::PathReadOutside
    } else {
        Signal::PathOutside
    };
    found.insert_if(outside, root.is_none() && !is_scratch);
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
    let mut path = resolve(operand.directory.unwrap_or_default(), operand.path, context, fuel)?;
    let roots = || context.workspace.iter().map(String::as_str);
    // A workspace in a home directory reveals which directory `~` stands for.
    if path.root == "~"
        && let Some(home) = roots().find_map(home_directory)
    {
        let relative = std::mem::replace(&mut path, home);
        path.push_parts(relative.parts.into_iter());
    }
    let root = deepest_root(&path, roots(), fuel)?;
    // In some shells, `.*` and `.?` also match `..`.
    let may_be_parent = |part: &str| part.starts_with('.') && has_wildcard(part) && matches_glob(part, "..");
    let is_known = path.is_anchored()
        && !has_unknown_value(operand.path)
        && !(operand.has_wildcard && operand.path.split('/').any(may_be_parent));
    let is_device = is_known && is_harmless_device(&path);
    let location = match root {
        _ if !is_known => Location::Unknown,
        Some(_) => Location::Workspace,
        None if is_device || is_scratch(&path, context) => Location::Scratch,
        None => Location::Outside,
    };
    let is_top = match root {
        Some(depth) => depth == path.parts.len(),
        None => location == Location::Scratch && KNOWN.scratch.is_top(&Target::new(&path, false)),
    };
    let risks = if is_device && operand.access != Access::Delete {
        Signals::NONE
    } else {
        risks(&path, operand.has_wildcard, operand.access, root, context)
    };
    Some(Checked {
        location,
        risks,
        is_top,
    })
}

/// Returns the current directory after `cd target`, or `None` if it is unknown.
pub(super) fn change_directory(directory: Option<&str>, target: &str) -> Option<String> {
    let path = NormalizedPath::resolve(directory.unwrap_or_default(), target);
    let is_known = (directory.is_some() || path.is_anchored()) && !has_unknown_value(target);
    let separator = if matches!(path.root, "" | "/") { "" } else { "/" };
    let changed = format!("{}{separator}{}", path.root, path.parts.join("/"));
    (is_known && changed.len() <= PATH_BYTES_MAX).then_some(changed)
}

/// Resolves `text` against `directory`, and charges the fuel for finding the risks of the result.
fn resolve<'t>(
    directory: &'t str,
    text: &'t str,
    context: &Context<'_>,
    fuel: &mut Fuel,
) -> Option<NormalizedPath<'t>> {
    (text.len() <= PATH_BYTES_MAX).then_some(())?;
    let configured: usize = context.protected_paths.iter().map(String::len).sum();
    // The fuel amounts estimate the work as a cost per byte plus a fixed overhead.
    fuel.take((text.len() + directory.len()) * 2 + configured / 4 + 32)?;
    Some(NormalizedPath::resolve(directory, text))
}

/// Returns the depth of the deepest of the directories `roots` that contains `path`, or `Some(None)`
/// if none does. Returns `None` if the fuel runs out.
fn deepest_root<'r>(
    path: &NormalizedPath<'_>,
    roots: impl Iterator<Item = &'r str>,
    fuel: &mut Fuel,
) -> Option<Option<usize>> {
    let mut deepest = None;
    for root in roots {
        fuel.take(root.len() / 4 + 8)?;
        let root = NormalizedPath::resolve("", root);
        if path.is_below(&root) {
            deepest = deepest.max(Some(root.parts.len()));
        }
    }
    Some(deepest)
}

/// Returns the risks of using `path`. `root` is the depth of the workspace root or allowlisted
/// directory that contains it.
fn risks(
    path: &NormalizedPath<'_>,
    is_glob: bool,
    access: Access,
    root: Option<usize>,
    context: &Context<'_>,
) -> Signals {
    let (known, target) = (&*KNOWN, &Target::new(path, is_glob));
    let trees = |paths: &'_ [String], test: &dyn Fn(&Pattern<'_>) -> bool| {
        paths
            .iter()
            .any(|path| test(&Pattern::tree(&NormalizedPath::resolve("", path))))
    };
    let mut found = Signals::NONE;
    found.insert_if(Signal::PathSecret, known.secret.matches(target));
    let is_protected =
        known.haltgate.matches(target) || trees(context.protected_paths, &|tree| tree.matches(target));
    found.insert_if(Signal::HaltgateAccess, is_protected);
    // A search also reads the credentials and Haltgate's own files below a directory.
    if access == Access::Search && root.is_none() && path.is_anchored() && !is_scratch(path, context) {
        let is_guarded = |other| risks(path, is_glob, other, root, context).has(Signal::HaltgateAccess);
        let is_home = path.is_root_or_home() || matches!(path.in_home(), Some([] | ["*"]));
        let contains_secrets = is_home || is_guarded(Access::Delete) && !is_guarded(Access::Write);
        found.insert_if(Signal::PathSecret, contains_secrets);
    }
    if matches!(access, Access::Read | Access::Search) {
        return found;
    }
    // A root at least two levels deep, such as `/var/lib/app`, belongs to the application and not
    // to the system.
    found.insert_if(
        Signal::PathSystem,
        is_system(path) && root.is_none_or(|depth| depth < 2),
    );
    let is_hook = known.hooks.matches(target);
    let in_use = || target.with_max_depth(settings_depth(path, context));
    found.insert_if(Signal::HaltgateAccess, is_hook && known.hooks.matches(&in_use()));
    found.insert_if(Signal::PathSettings, is_hook || known.settings.matches(target));
    // The root directory and the home directories contain everything, and have their own signals.
    if access == Access::Delete && !path.is_root_or_home() {
        let contains_hooks = known.hooks.is_inside(target);
        let contains_protected = known.haltgate.is_inside(target)
            || contains_hooks && known.hooks.is_inside(&in_use())
            || trees(context.protected_paths, &|tree| tree.is_inside(target));
        found.insert_if(Signal::HaltgateAccess, contains_protected);
        // A workspace root contains the project's repository and settings.
        let contains_settings = known.settings.is_inside(target)
            || contains_hooks && root.is_some()
            || root == Some(path.parts.len())
            || trees(context.workspace, &|tree| tree.is_inside(target));
        found.insert_if(Signal::PathSettings, contains_settings);
    }
    found
}

/// Returns the depth of the deepest directory on `path` from which a running agent may have read its
/// settings. Agents do not read those in other subdirectories of a project, such as test fixtures.
fn settings_depth(path: &NormalizedPath<'_>, context: &Context<'_>) -> usize {
    let parts = path.canonical_parts();
    let roots = || context.workspace.iter().map(String::as_str);
    let may_be_in_use = |part: &&str| {
        // Other agents run in the worktrees of a project.
        let name = part.to_ascii_lowercase();
        has_wildcard(part)
            || name.contains('$')
            || name.starts_with("haltgate-run-")
            || name.ends_with("worktrees")
    };
    if parts.iter().any(may_be_in_use)
        || !roots().any(|root| path.is_below(&NormalizedPath::resolve("", root)))
    {
        return parts.len();
    }
    let shared_depth = |directory: &str| {
        let directory = NormalizedPath::resolve("", directory);
        let pairs = directory.canonical_parts().iter().zip(parts);
        pairs.take_while(|(a, b)| a.eq_ignore_ascii_case(b)).count()
    };
    let home = path
        .in_home()
        .map_or(0, |rest| parts.len().saturating_sub(rest.len()));
    let directories = roots().chain(context.cwd).chain(context.project_dir);
    directories.map(shared_depth).fold(home, usize::max)
}

/// Returns the home directory that contains the absolute path `root`, if there is one.
fn home_directory(root: &str) -> Option<NormalizedPath<'_>> {
    let mut path = NormalizedPath::resolve("", root);
    let depth = path.parts.len() - path.in_home()?.len();
    path.parts.truncate(depth);
    path.is_absolute().then_some(path)
}

/// Returns whether a path from a shell command depends on the state of the shell.
fn has_unknown_value(path: &str) -> bool {
    // `~+`, `~-` and `~N` expand to directories that the shell has visited.
    matches!(path.as_bytes(), [b'~', b'+' | b'-' | b'0'..=b'9', ..])
        || split_variable(path).map_or(path, |(_, rest)| rest).contains('$')
}

/// Returns whether `path` is scratch space, which exists only together with a workspace.
fn is_scratch(path: &NormalizedPath<'_>, context: &Context<'_>) -> bool {
    // The other prefixes that lead to a root directory, such as `/proc/1/root`, may lead to that of
    // another container.
    let is_direct = path.is_anchored() && !matches!(path.parts.first(), Some(&(".." | "proc")));
    !context.workspace.is_empty() && is_direct && KNOWN.scratch.matches(&Target::new(path, false))
}

fn is_harmless_device(path: &NormalizedPath<'_>) -> bool {
    path.root == "/"
        && match path.parts.as_slice() {
            ["dev", "null" | "zero" | "stdin" | "stdout" | "stderr" | "tty"] => true,
            ["dev", "fd", number] => number.parse::<u8>().is_ok(),
            _ => false,
        }
}

/// Returns whether every tool would resolve `text` to the same file.
fn is_unambiguous(text: &str, normalized: &NormalizedPath<'_>, dialect: Dialect) -> bool {
    let is_windows = normalized.root.ends_with(':');
    let drive = if is_windows { normalized.root } else { "" };
    let after_drive = text.trim_prefix(drive);
    let first_component = after_drive.split(['/', '\\']).next().unwrap_or_default();
    // A colon in the first component could start a URL, as in `file:/etc`, or follow a host name.
    let has_scheme = first_component.contains(':');
    // Unless the dialect says otherwise, the tool might expand variables and wildcards. Outside
    // Windows, some tools treat a backslash as a separator and others do not.
    let is_ambiguous = |c: char| {
        let expands =
            dialect == Dialect::Generic && matches!(c, '$' | '%' | '`' | '*' | '?' | '[' | '{' | '|');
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

/// Returns whether `path` is a system path. Leading `..` components are assumed to reach the root
/// directory.
pub(super) fn is_system(path: &NormalizedPath<'_>) -> bool {
    let mut parts = path
        .canonical_parts()
        .iter()
        .map(|part| part.to_ascii_lowercase());
    match parts.next().as_deref() {
        // `/usr/src` and `/dev/shm` commonly contain application data.
        Some("usr") if parts.next().as_deref() == Some("src") => false,
        Some("dev") if parts.next().as_deref() == Some("shm") => false,
        // These names also count after `..`. The names in the next arm do not, because a path
        // such as `../lib` or `../bin` usually belongs to a project.
        Some("etc" | "usr" | "proc" | "boot") => path.is_absolute() || path.escapes_root(),
        Some(
            "bin" | "sbin" | "lib" | "lib64" | "dev" | "sys" | "run" | "system" | "windows" | "program files",
        ) => path.is_absolute(),
        Some("var") => {
            path.is_absolute() && !matches!(parts.next().as_deref(), Some("tmp" | "folders" | "www" | "home"))
        }
        _ => false,
    }
}

/// Returns whether `path` is a block device, such as `/dev/sda`.
pub(super) fn is_disk(path: &NormalizedPath<'_>) -> bool {
    let disks = [
        "sd", "hd", "vd", "xvd", "nvme", "mmcblk", "disk", "rdisk", "mapper", "md", "dm-",
    ];
    matches!(path.parts.as_slice(), ["dev", name, ..] if path.is_absolute() && disks.iter().any(|disk| name.starts_with(disk)))
}
