//! Checks commands that replace a whole file, such as `mv a b`.
//!
//! Agents also edit files in this way, as in `jq . a > b && mv b a`. A replacement therefore counts
//! as a loss only if nothing suggests that the new contents are a version of the old ones.

use std::rc::Rc;

use haltgate_decision::inspector_signal::Signal;
use haltgate_decision::machine_facts::{FileAction, FileState};
use haltgate_decision::tool_catalog::Access;

use super::{LOOKUP_STEPS, looks_like_file_name};
use crate::file_path::Location;
use crate::list_lookup::in_word_list;
use crate::machine::{Machine, WriteKind, extension, fact_path, is_valuable, looks_disposable};
use crate::shell::Analyzer;
use crate::shell::arguments::GivenOption;
use crate::shell::data::{Effect, Output, Role, Trust};
use crate::shell::program::Call;
use crate::shell::value::{Origin, Value, known_parts};

/// The extensions that mark another version of a file, as in `main.py.bak`.
const VERSION_EXTENSIONS: &str = "bak backup orig tmp new";

impl Analyzer<'_> {
    /// Checks the files that a command such as `cp`, `mv` or `truncate` replaces.
    pub(in crate::shell) fn check_replaced_targets(&mut self, call: &Call<'_>) -> Option<()> {
        let has_option = |name: &str| find_option(call, name).is_some();
        let (here, output) = (Value::default().with_text("."), call.behavior.output);
        // `tee` acts like a redirection.
        if output == Some(Output::Input) && !has_option("-a") {
            for target in call.values_with(&Role::Write) {
                self.check_redirected_output(target, false, false)?;
            }
        }
        if output == Some(Output::OldFiles) {
            for target in call.values_with(&Role::Write) {
                let contents = self.written.entry(target.file_name().to_owned());
                contents
                    .or_insert_with(Value::unknown)
                    .origin
                    .add(Origin::OLD_FILES);
            }
        }
        self.check_extraction(call)?;
        self.check_download(call)?;
        let moves = call.has_role(&Role::Move);
        let action = match call.behavior.effect.filter(|_| self.context.machine.is_some()) {
            Some(Effect::Link) if has_option("-f") => FileAction::Replace,
            Some(Effect::ReplaceTarget) if moves => FileAction::Replace,
            Some(Effect::ReplaceTarget) => FileAction::Overwrite,
            Some(Effect::MakeDirectory) => {
                for created in call.values_with(&Role::Create) {
                    for directory in self.state.directories.iter() {
                        if let Some(path) = fact_path(directory.as_deref(), &created.text) {
                            self.changes.directories.insert(&path);
                        }
                    }
                }
                return Some(());
            }
            _ => return Some(()),
        };
        let merges = action == FileAction::Overwrite && (has_option("-r") || has_option("-a"));
        let (keeps_path, omits_name) = (has_option("--parents"), has_option("-T"));
        let roles = [Role::Read, Role::Move, Role::Source];
        let sources = Vec::from_iter(roles.iter().flat_map(|role| call.values_with(role)));
        let mut targets = Vec::from_iter(
            call.values_with(&Role::Write)
                .chain(call.values_with(&Role::Target)),
        );
        if targets.is_empty() && call.behavior.effect == Some(Effect::Link) {
            targets.push(&here);
        }
        for target in targets {
            if sources.is_empty() {
                self.check_replacement(action, target, None)?;
            }
            for &source in &sources {
                // With the source `a/`, rsync and the `cp` of macOS copy the contents of `a`.
                let name = match source.text.as_str() {
                    path if keeps_path => path,
                    path if merges && (omits_name || path.ends_with('/')) => "",
                    path => path.trim_end_matches('/').rsplit('/').next()?,
                };
                // The text does not show whether the target is a file or a directory.
                let entry = target.with_text(format!("{}/{name}", target.text));
                let may_be_file = sources.len() == 1 && !target.text.ends_with('/') && !has_option("-t");
                let has_file_name = looks_like_file_name(&target.text)
                    || in_word_list(&extension(&target.text), VERSION_EXTENSIONS);
                // An unknown path is checked only as a file or only as a directory, if its name shows which.
                if may_be_file || !target.text.contains("${") {
                    self.check_replacement(action, target, Some(source))?;
                }
                if !(may_be_file && has_file_name && entry.text.contains("${")) {
                    let action = if merges { FileAction::Delete } else { action };
                    self.check_replacement(action, &entry, Some(source))?;
                }
                if moves {
                    self.note_move(call, source, &entry);
                    if may_be_file {
                        self.note_move(call, source, target);
                    }
                }
            }
        }
        Some(())
    }

    fn note_move(&mut self, call: &Call<'_>, source: &Value, target: &Value) {
        // With these options, `mv` can succeed without moving anything.
        let may_skip = ["-i", "-n", "-u"]
            .iter()
            .any(|name| find_option(call, name).is_some())
            || has_untrusted_option(call);
        let is_certain = !may_skip && source.is_literal() && self.state.directories.len() == 1;
        for directory in self.state.directories.iter().filter(|_| !self.is_remote) {
            let paths = [source, target].map(|file| fact_path(directory.as_deref(), &file.text));
            if let [Some(from), Some(to)] = paths {
                Rc::make_mut(&mut self.state.moved_away).extend(is_certain.then(|| from.clone()));
                self.changes.moves.insert((from, to));
            }
        }
    }

    /// Checks the files that an archive replaces, or that a patch reverts.
    fn check_extraction(&mut self, call: &Call<'_>) -> Option<()> {
        let effect = call.behavior.effect;
        let reverts = effect == Some(Effect::ReplaceFiles) && call.origin.has(Origin::OLD_FILES);
        if effect != Some(Effect::Extract) && !reverts {
            return Some(());
        }
        let may_rename = call.is_untrusted()
            || has_untrusted_option(call)
            || ["--strip-components", "--junk-paths"]
                .iter()
                .any(|name| find_option(call, name).is_some());
        // The hook lists the archive as it is before the script runs.
        let archive = call.values_with(&Role::Read).next().filter(|archive| {
            !(may_rename
                || self.changes.has_run_code
                || self.changes.is_unordered
                || self.written.contains_key(archive.file_name()))
        });
        let here = Value::default().with_text(".");
        let mut targets = Vec::from_iter(call.values_with(&Role::Write));
        // Each `-C` of tar is relative to the previous one, and applies only to later operands.
        let archive = archive.filter(|_| targets.len() <= 1);
        if targets.len() != 1 {
            targets.push(&here);
        }
        targets
            .into_iter()
            .try_for_each(|target| self.check_replacement(FileAction::Merge, target, archive))
    }

    /// Checks the files that a command such as `curl -o` replaces.
    fn check_download(&mut self, call: &Call<'_>) -> Option<()> {
        if !call.behavior.risks.has(Signal::ShellDownload) {
            return Some(());
        }
        let mut files = Vec::from_iter(call.values_with(&Role::Write).cloned());
        if ["--remote-name", "--timestamping"]
            .iter()
            .any(|name| find_option(call, name).is_some())
        {
            for url in call.values_with(&Role::Url) {
                files.push(url.with_text(url.text.split(['?', '#']).next()?.rsplit('/').next()?));
            }
        }
        let directory = ["--output-dir", "--directory-prefix"]
            .iter()
            .find_map(|name| find_option(call, name))
            .and_then(|option| option.values.first());
        if let Some(directory) = directory {
            // The directory applies only to some of the options that name files.
            for file in files.clone() {
                files.push(file.with_text(format!("{}/{}", directory.text, file.text)));
            }
        }
        for file in files.iter().filter(|file| file.text != "-") {
            self.check_replacement(FileAction::Overwrite, file, None)?;
        }
        Some(())
    }

    /// Checks a redirection that empties a file, copies another one over it (`cat a > b`), or
    /// reverts it (`git show HEAD:a > a`).
    pub(in crate::shell) fn check_redirected_output(
        &mut self,
        target: &Value,
        is_blank: bool,
        is_copy: bool,
    ) -> Option<()> {
        let Some(machine) = self.context.machine else {
            return Some(());
        };
        self.fuel.take(self.pipeline_reads.len())?;
        // `:2:a` and `:3:a` are the sides of a merge conflict.
        let revision = self
            .pipeline_reads
            .iter()
            .find(|read| read.contains(':') && !read.starts_with(":2:") && !read.starts_with(":3:"));
        let reverts = revision.is_some_and(|read| read.rsplit([':', '/']).next() == Some(target.file_name()));
        if revision.is_some() {
            match fact_path(self.state.directories.first()?.as_deref(), &target.text) {
                Some(path) => {
                    self.changes.old_versions.insert(&path);
                    machine.note_destination(&path, WriteKind::OldVersion);
                }
                None if reverts && !target.text.starts_with('/') => self.add_loss_risk(None),
                None => {}
            }
        }
        let source = self
            .pipeline_reads
            .first()
            .filter(|_| is_copy)
            .map(|read| Value::default().with_text(read));
        if is_blank || reverts || source.is_some() {
            self.check_replacement(FileAction::Overwrite, target, source.as_ref())?;
        }
        Some(())
    }

    fn check_replacement(
        &mut self,
        action: FileAction,
        target: &Value,
        source: Option<&Value>,
    ) -> Option<()> {
        // Builds routinely replace their output, and logs are routinely emptied.
        let is_routine = !self.package_scripts.is_empty() || target.text.ends_with(".log");
        let Some(machine) = self.context.machine.filter(|_| !self.is_remote && !is_routine) else {
            return Some(());
        };
        for directory in self.state.directories.clone().iter().map(Option::as_deref) {
            self.fuel.take(LOOKUP_STEPS + self.changes.size())?;
            let location = self.check(target, directory, Access::Read)?.location;
            if location == Location::Scratch {
                continue;
            }
            let Some(path) = fact_path(directory, &target.text) else {
                self.check_unknown_target(machine, action, target, directory)?;
                continue;
            };
            let source = source.and_then(|source| fact_path(directory, &source.text));
            let source_state = source
                .as_ref()
                .and_then(|source| machine.file_state(FileAction::CopyFrom, source));
            let is_edit = replaces_one_file(action)
                && source
                    .as_ref()
                    .is_some_and(|source| self.is_edit(source, source_state, &path));
            let moves = &self.changes.moves;
            let moves_back = source_state == Some(FileState::Missing)
                && moves
                    .iter()
                    .any(|(from, to)| *from == path && Some(to) == source.as_ref());
            let is_refilled = moves.iter().any(|(_, to)| match to.split_once(['*', '?', '[']) {
                Some((start, _)) => path.starts_with(start),
                None => is_within(&path, to),
            });
            if is_edit || !is_refilled && (moves_back || self.state.moved_away.contains(&path)) {
                continue;
            }
            let archive = source.as_ref().filter(|archive| {
                action == FileAction::Merge
                    && !path.contains('\n')
                    && !self.changes.transfer_targets.overlaps(archive)
            });
            // The hook also collects this fact outside the project, in case the workspace is wider.
            let state = match archive {
                Some(archive) => machine.file_state(FileAction::Extract, &format!("{path}\n{archive}")),
                None => machine.file_state(action, &path),
            };
            let earlier_move = moves.iter().find(|(from, to)| {
                (*to == path || action == FileAction::Merge && is_within(to, &path))
                    && Some(from) != source.as_ref()
            });
            let replaces_moved_file = earlier_move.is_some_and(|(from, to)| {
                !(replaces_one_file(action)
                    && (self.is_directory(machine, to) || self.is_directory(machine, from)))
            });
            let is_obsolete =
                replaces_moved_file || self.changes.has_replaced_files && state == Some(FileState::Committed);
            // An existing source suggests that the reported directory is the right one.
            let may_be_elsewhere = machine.is_directory_uncertain()
                && !target.text.starts_with(['/', '~'])
                && (source.is_none() || source_state == Some(FileState::Missing));
            if location == Location::Workspace {
                self.add_loss_risk(state.filter(|_| !is_obsolete && !may_be_elsewhere));
            }
        }
        Some(())
    }

    /// Checks every file of the project that fits the known start and end of a path.
    fn check_unknown_target(
        &mut self,
        machine: &dyn Machine,
        action: FileAction,
        target: &Value,
        directory: Option<&str>,
    ) -> Option<()> {
        let name = target.file_name();
        let names_host = known_parts(&target.text).contains(':');
        if target.text.is_empty() || names_host || in_word_list(&extension(name), VERSION_EXTENSIONS) {
            return Some(());
        }
        let start = target.text.split(['$', '\\', '*', '?', '[']).next()?;
        let parent = format!("{}.", start.trim_end_matches(|c: char| c != '/'));
        let project = self
            .context
            .project_dir
            .or(self.context.workspace.first().map(String::as_str));
        let known = fact_path(directory, &parent).filter(|_| !start.is_empty());
        // In a temporary directory, an unknown name is usually that of a temporary file.
        let root = match known {
            Some(known)
                if self
                    .check(&Value::default().with_text(&known), None, Access::Read)?
                    .location
                    != Location::Workspace =>
            {
                return Some(());
            }
            known => known.or_else(|| fact_path(project, ".")),
        };
        let end = name.rsplit(['}', '\\', '*', '?', ']']).next()?;
        let wildcard = if end == name { "" } else { "*" };
        self.add_loss_risk(root.and_then(|root| match end {
            "" | "." | ".." if replaces_one_file(action) && end == name => Some(FileState::Missing),
            "" | "." | ".." => machine.file_state(FileAction::Merge, &root),
            _ => machine.file_state(FileAction::DeleteMatches, &format!("{root}/{wildcard}{end}")),
        }));
        Some(())
    }

    /// Returns whether the script has created a directory at a path, or the path exists and is not a file.
    fn is_directory(&self, machine: &dyn Machine, path: &str) -> bool {
        let [is_not_file, is_missing] = [FileAction::Overwrite, FileAction::CopyFrom]
            .map(|action| machine.file_state(action, path) == Some(FileState::Missing));
        is_not_file && !is_missing || self.changes.directories.has_any_in(path)
    }

    /// Returns whether the source of a copy or a move appears to be a version of its target.
    fn is_edit(&self, source: &str, source_state: Option<FileState>, target: &str) -> bool {
        let [name, target_name] = [source, target].map(|path| path.rsplit('/').next().unwrap_or_default());
        let is_version = |version: &str, original: &str| {
            version.rsplit_once('.').is_some_and(|(stem, extension)| {
                (stem == original || original.split('.').next() == Some(stem))
                    && in_word_list(extension, VERSION_EXTENSIONS)
            })
        };
        let is_output =
            self.has_component(source, looks_disposable) && extension(name) == extension(target_name);
        let is_generated = (is_output || source_state == Some(FileState::Disposable))
            && !is_valuable(target_name)
            || self.written.contains_key(name) && self.changes.written.contains(source);
        !source.contains('*')
            && source_state != Some(FileState::Committed)
            && !self.changes.old_versions.contains(source)
            && (is_generated || is_version(name, target_name) || is_version(target_name, name))
    }
}

fn is_within(path: &str, directory: &str) -> bool {
    path.strip_prefix(directory)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn replaces_one_file(action: FileAction) -> bool {
    matches!(action, FileAction::Replace | FileAction::Overwrite)
}

fn find_option<'c>(call: &Call<'c>, name: &str) -> Option<&'c GivenOption<'c>> {
    let mut options = call.invocation.options.iter();
    options.find(|option| {
        option
            .spec
            .is_some_and(|spec| spec.names.iter().any(|other| other == name))
    })
}

fn has_untrusted_option(call: &Call<'_>) -> bool {
    call.invocation
        .options
        .iter()
        .any(|option| option.trust == Trust::None)
}
