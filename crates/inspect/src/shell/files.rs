//! Checks the files, directories and network addresses that a command uses.

use haltgate_decision::inspector_signal::{Signal, Signals};
use haltgate_decision::tool_catalog::Access;
use haltgate_decision::value::normalized_path::NormalizedPath;

use super::Analyzer;
use super::data::Trust;
use super::state::merge_directories;
use super::value::{Certainty, Origin, UNKNOWN, Value, known_parts};
use crate::file_path::{self, Checked, Location, Operand, PATH_BYTES_MAX};
use crate::url;

/// The names of files that are routinely created or left empty.
const EMPTY_FILE_SUFFIXES: [&str; 4] = [".log", "__init__.py", ".gitkeep", "py.typed"];

/// What a command does with a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Use {
    /// It reads only the name or the metadata.
    List,
    Read,
    /// It creates the file or changes it without losing its contents.
    Create,
    MakeDirectory,
    Write,
    Move,
    Delete,
}

impl Analyzer<'_> {
    /// Checks the use of a file in every possible working directory. `is_expected` is true if the
    /// purpose of the command is to change its operands, so that an allowlist entry for the command
    /// also permits the change within the workspace.
    pub(super) fn file(&mut self, file: &Value, usage: Use, is_expected: bool) -> Option<()> {
        let directories = self.state.directories.clone();
        let count = if file.text.starts_with(['/', '~']) {
            1
        } else {
            directories.len()
        };
        for directory in directories.iter().take(count).map(Option::as_deref) {
            match usage {
                Use::List | Use::Read => self.read(file, directory, usage)?,
                _ => self.change(file, directory, usage, is_expected)?,
            }
        }
        Some(())
    }

    fn read(&mut self, file: &Value, directory: Option<&str>, usage: Use) -> Option<()> {
        // An argument of this length is not a path.
        if file.text.len() > PATH_BYTES_MAX {
            self.unresolved_if(true);
            return Some(());
        }
        // Any command that reads a directory may read everything below it.
        let access = match usage {
            Use::Read => Access::Search,
            _ => Access::Read,
        };
        let checked = self.check(file, directory, access)?;
        self.risks |= checked.risks - Signal::PathSecret;
        if usage == Use::Read {
            let is_secret = checked.risks.has(Signal::PathSecret) || file.origin.has(Origin::SECRET_SEARCH);
            self.risks.insert_if(Signal::ShellSecretPath, is_secret);
            if file.origin.has(Origin::SECRET_VARIABLE) {
                self.record(Trust::None, false);
            }
            self.inexact_if(checked.location == Location::Unknown || !file.is_exact());
        }
        Some(())
    }

    /// Records that a command may read the files below its working directory.
    pub(super) fn read_working_directory(&mut self) -> Option<()> {
        let here = Value::new(".", Certainty::Exact);
        for directory in self.state.directories.clone().iter().flatten() {
            let risks = self.check(&here, Some(directory), Access::Search)?.risks;
            self.risks
                .insert_if(Signal::ShellSecretPath, risks.has(Signal::PathSecret));
        }
        Some(())
    }

    fn change(&mut self, file: &Value, directory: Option<&str>, usage: Use, is_expected: bool) -> Option<()> {
        let removes = matches!(usage, Use::Move | Use::Delete);
        // An empty name is not the working directory.
        if removes && file.text.is_empty() {
            self.unresolved_if(true);
            return Some(());
        }
        if !removes && matches!(file.text.as_str(), "/dev/null" | "/dev/stdout" | "/dev/stderr") {
            self.inexact_if(!file.is_exact());
            return Some(());
        }
        let checked = self.check(
            file,
            directory,
            if removes { Access::Delete } else { Access::Write },
        )?;
        let path = NormalizedPath::resolve(directory.unwrap_or_default(), &file.text);
        self.note_change(file, directory, removes);
        let is_outside = checked.location == Location::Outside;
        let is_inside =
            matches!(checked.location, Location::Workspace | Location::Scratch) && !self.is_remote;
        // Creating an empty directory is harmless, unless Git would use it for its own state.
        let is_inert = usage == Use::MakeDirectory && !path.parts.contains(&".git");
        self.risks |= if is_inert {
            checked.risks - Signal::PathSettings
        } else {
            checked.risks
        };
        self.risks
            .insert_if(Signal::ShellDiskWrite, file_path::is_disk(&path));
        self.inexact_if(!file.is_exact());
        self.unresolved_if(checked.location == Location::Unknown || file.is_unknown());
        let is_named = !self.allowlist.is_empty() && {
            let resolved = file_path::change_directory(directory, &file.text).unwrap_or_default();
            let relative = resolved
                .strip_prefix(self.context.directory())
                .and_then(|rest| rest.strip_prefix('/'));
            let is_in_workspace = checked.location == Location::Workspace;
            self.is_target_listed(relative.unwrap_or(&resolved), !is_in_workspace)?
                || relative.is_some() && self.is_target_listed(&resolved, true)?
        };
        let mut trust = if is_inside { Trust::Workspace } else { Trust::None };
        if removes {
            self.risks
                .insert_if(Signal::ShellDeleteRoot, path.is_root_or_home());
            self.risks.insert_if(
                Signal::ShellDeleteOutside,
                checked.is_top && checked.location == Location::Scratch,
            );
        }
        if usage == Use::Delete {
            let is_elsewhere =
                is_outside && !is_named || self.is_remote && checked.location != Location::Scratch;
            if checked.risks.has(Signal::PathSystem) {
                self.risks |= Signal::ShellDeleteSystem;
            } else {
                self.risks.insert_if(
                    Signal::ShellDeleteOutside,
                    is_elsewhere && !path.is_root_or_home(),
                );
            }
            if !file.origin.has(Origin::SEARCH) {
                self.risks.insert_if(
                    Signal::ShellDeleteOutside,
                    may_be_any_directory(&file.text, directory),
                );
            }
            let is_search = file.origin.has(Origin::SEARCH);
            // Wildcards are routine for cleaning up temporary files, unless they select all of them.
            let parent = file.with_text(file.text.strip_suffix('*').unwrap_or("/"));
            // If a search finds nothing, `$found/*` is in the root directory.
            let extends_result = is_search && file.text.contains("*/");
            let is_cleanup = checked.location == Location::Scratch
                && !extends_result
                && !self.check(&parent, directory, Access::Read)?.is_top;
            let is_harmless = file.has_wildcard
                && !is_search
                && !self.is_remote
                && checked.location == Location::Workspace
                && self.is_harmless_wildcard(file, directory)?;
            if (is_search || file.has_wildcard) && !is_cleanup && !is_harmless {
                self.risks |= if is_search {
                    Signal::ShellFindDelete
                } else {
                    Signal::ShellDeleteGlob
                };
                trust = Trust::None;
            }
        }
        let loses_contents = matches!(usage, Use::Write | Use::Move);
        self.risks
            .insert_if(Signal::ShellOverwrite, loses_contents && is_outside && !is_named);
        self.record(trust, is_named || is_expected && is_inside);
        Some(())
    }

    pub(super) fn check(&mut self, file: &Value, directory: Option<&str>, access: Access) -> Option<Checked> {
        let operand = Operand {
            path: &file.text,
            has_wildcard: file.has_wildcard,
            directory,
            access,
        };
        file_path::check(operand, &self.context, self.fuel)
    }

    /// Returns whether a path is in the workspace or a temporary directory, whichever of the
    /// possible working directories applies.
    pub(super) fn is_in_workspace(&mut self, file: &Value) -> Option<bool> {
        // A remembered answer treats the working directory of a container as the workspace.
        if self.is_remote && self.context.subjects.is_some() {
            return Some(!file.text.starts_with(['/', '~']) && !file.text.contains(".."));
        }
        let mut is_inside = !self.is_remote && !file.is_unknown() && file.text.len() <= PATH_BYTES_MAX;
        for directory in self.state.directories.clone().iter() {
            is_inside = is_inside && {
                let location = self.check(file, directory.as_deref(), Access::Read)?.location;
                matches!(location, Location::Workspace | Location::Scratch)
            };
        }
        Some(is_inside)
    }

    pub(super) fn is_root_or_home(&self, file: &Value) -> bool {
        let mut directories = self
            .state
            .directories
            .iter()
            .map(|directory| directory.as_deref().unwrap_or_default());
        directories.any(|directory| NormalizedPath::resolve(directory, &file.text).is_root_or_home())
    }

    pub(super) fn change_directory(&mut self, target: &Value) -> Option<()> {
        self.file(target, Use::List, false)?;
        self.inexact_if(!target.is_exact() || self.is_repeated);
        let redirections = self.redirected_targets(&target.text)?;
        let mut directories = if target.text == "-" {
            self.earlier_directories.clone()
        } else if target.is_unknown() {
            vec![None].into()
        } else {
            self.resolve_directory(&target.text)?.into()
        };
        // These cases cannot be resolved exactly. The likely directories serve only to find risks.
        if target.has_wildcard || !redirections.is_empty() {
            merge_directories(&mut directories, &[None]);
        }
        for path in redirections {
            merge_directories(&mut directories, &self.resolve_directory(&path)?);
        }
        self.state.directories = directories;
        Some(())
    }

    /// Resolves a path in each possible working directory.
    fn resolve_directory(&mut self, path: &str) -> Option<Vec<Option<String>>> {
        let mut directories = Vec::new();
        for directory in self.state.directories.iter() {
            let new = file_path::change_directory(directory.as_deref(), path);
            self.fuel.take(new.as_ref().map_or(0, String::len) + 16)?;
            directories.extend((!directories.contains(&new)).then_some(new));
        }
        Some(directories)
    }

    /// Returns the other paths to which `cd` can lead because the script has set `CDPATH` or `OLDPWD`.
    fn redirected_targets(&mut self, target: &str) -> Option<Vec<String>> {
        let (names, suffix): (&[&str], &str) = match target {
            "-" => (&["OLDPWD"], "."),
            _ if target.starts_with('/') => return Some(Vec::new()),
            _ => (&["CDPATH", "cdpath"], target),
        };
        let mut paths = Vec::new();
        for name in names {
            let variable = self.state.variable(name);
            for value in variable.values.iter().flatten() {
                // The root directory represents an unknown value.
                let parents = if value.is_unknown() {
                    "/"
                } else {
                    value.text.as_str()
                };
                self.fuel.take(parents.len())?;
                for parent in parents.split(':').filter(|parent| !parent.is_empty()) {
                    self.fuel.take(suffix.len() + 16)?;
                    paths.push(format!("{}/{suffix}", parent.trim_end_matches('/')));
                }
            }
        }
        Some(paths)
    }

    /// Records that a command replaces the contents of a file with nothing.
    pub(super) fn truncate(&mut self, file: &Value) -> Option<()> {
        let is_routine = EMPTY_FILE_SUFFIXES
            .iter()
            .any(|suffix| file.text.ends_with(suffix));
        for directory in self.state.directories.clone().iter().filter(|_| !is_routine) {
            let location = self.check(file, directory.as_deref(), Access::Read)?.location;
            self.risks
                .insert_if(Signal::ShellOverwrite, location == Location::Workspace);
        }
        Some(())
    }

    /// Returns where a path is, given the most likely working directory.
    pub(super) fn location(&mut self, file: &Value) -> Option<Location> {
        let directories = self.state.directories.clone();
        Some(
            self.check(file, directories.first()?.as_deref(), Access::Read)?
                .location,
        )
    }

    /// Returns what is known about the contents of a file.
    pub(super) fn contents(&mut self, file: &Value) -> Option<Value> {
        if file.text == "/dev/null" {
            return Some(Value::default());
        }
        let mut contents = self
            .written
            .get(file.file_name())
            .cloned()
            .unwrap_or_else(Value::unknown);
        self.fuel.take(contents.text.len() / 8)?;
        // Another file can have the same name, and another command can have changed this one.
        contents.guess_if(true);
        contents.origin.add(Origin::FILE);
        let is_endless = matches!(file.text.as_str(), "/dev/zero" | "/dev/random" | "/dev/urandom");
        contents.origin.add_if(Origin::ENDLESS, is_endless);
        Some(contents.into_likely())
    }

    /// Records that a command contacts an address.
    pub(super) fn contact(&mut self, address: &str) -> Option<()> {
        self.fuel.take(address.len() + 128)?;
        let signals = url::address_signals(address, &self.context);
        self.risks |= signals | url::private_network(address, signals) | Signal::ShellEgress;
        Some(())
    }

    /// Checks whether text of unknown meaning names a protected path or port. If `may_be_read` is
    /// true, it also checks for secret files and remote addresses.
    pub(super) fn mention(&mut self, text: &str, may_be_read: bool) -> Option<()> {
        let risks = self.mention_risks(text)?;
        self.risks |= risks & (Signal::HaltgateAccess | Signal::UrlMetadata);
        self.risks.insert_if(
            Signal::ShellSecretPath,
            may_be_read && risks.has(Signal::PathSecret),
        );
        let is_remote_url = text.contains("://") && !text.contains(' ') && !risks.has(Signal::UrlPrivate);
        self.risks
            .insert_if(Signal::ShellEgress, may_be_read && is_remote_url);
        Some(())
    }

    pub(super) fn mention_risks(&mut self, text: &str) -> Option<Signals> {
        // Take the value from forms such as `--file=path` and `name=@path`.
        let value = text.split_once('=').filter(|(name, _)| !name.contains('/'));
        let text = value.map_or(text, |(_, value)| value).trim_start_matches('@');
        let is_prose = text.contains(char::is_whitespace) && !text.starts_with(['/', '~']);
        if text.is_empty() || text.len() > PATH_BYTES_MAX || is_prose || text == UNKNOWN {
            return Some(Signals::NONE);
        }
        self.fuel.take(text.len())?;
        let address = text
            .contains(':')
            .then(|| url::address_signals(text, &self.context));
        if text.contains("://") && !text.starts_with("file:") {
            return address;
        }
        let mut file = Value::default().with_text(text.trim_start_matches("file:"));
        file.has_wildcard = text.contains('/') && text.contains(['*', '?', '[']);
        let mut risks = address.unwrap_or_default();
        for directory in self.state.directories.clone().iter() {
            risks |= self.check(&file, directory.as_deref(), Access::Read)?.risks;
        }
        Some(risks)
    }

    /// Returns whether an argument selects Haltgate's process, by its name or by one of its ports.
    pub(super) fn names_haltgate(&self, text: &str) -> bool {
        if text.len() > 64 {
            return false;
        }
        let name = text.rsplit('/').next().unwrap_or_default().to_ascii_lowercase();
        // Builds of a project with the same name are below its own directory.
        let is_installed = !text.contains('/') || text.contains("bin/") || name.ends_with(".pid");
        let is_port = |digits: &str| {
            let address = || url::address_signals(&format!("localhost:{digits}"), &self.context);
            (2..=5).contains(&digits.len()) && address().has(Signal::HaltgateAccess)
        };
        let has_port = text.contains(':') || text.ends_with("/tcp");
        name.contains("haltg") && is_installed
            || has_port && text.split(|c: char| !c.is_ascii_digit()).any(is_port)
    }
}

/// Returns whether a path is entirely unknown, or is a root, home or system directory if its unknown
/// parts are empty, as in `$a/$b` and `~/$a`.
fn may_be_any_directory(path: &str, directory: Option<&str>) -> bool {
    let known = known_parts(path);
    // An unknown directory or prefix can be the root, as in `cd $a && rm -r usr` and `${a}usr`. It
    // is treated like `..`, after which names such as `lib` and `bin` belong to a project.
    let is_system = || {
        !known.starts_with('/') && file_path::is_system(&NormalizedPath::resolve("", &format!("../{known}")))
    };
    if known == path {
        return directory.is_none() && (path.starts_with("..") || matches!(path, "." | "./") || is_system());
    }
    let resolved = NormalizedPath::resolve("", &known);
    // `$root/bin/app` usually belongs to a project, but `TMPDIR` is often not set.
    let is_top_level = !known.trim_matches(['/', '*']).contains('/');
    matches!(known.trim(), "" | "./" | "../")
        || path.starts_with("${") && is_system()
        || resolved.is_root_or_home()
        || file_path::is_system(&resolved) && (is_top_level || path.starts_with("${TMPDIR}"))
}
