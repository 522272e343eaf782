//! Checks commands that replace a whole file, such as `mv a b`.
//!
//! Agents also edit files in this way, as in `jq . a > b && mv b a`. A replacement therefore counts
//! as a loss only if nothing suggests that the new contents are a version of the old ones.

use haltgate_decision::machine_facts::{FileAction, FileState};
use haltgate_decision::tool_catalog::Access;

use super::{LOOKUP_STEPS, looks_like_file_name};
use crate::file_path::Location;
use crate::list_lookup::in_word_list;
use crate::machine::{WriteKind, extension, fact_path, is_valuable, looks_disposable};
use crate::shell::Analyzer;
use crate::shell::data::{Effect, Output, Role};
use crate::shell::program::Call;
use crate::shell::value::{Origin, Value};

/// The extensions that mark another version of a file, as in `main.py.bak`.
const VERSION_EXTENSIONS: &str = "bak backup orig tmp new";

impl Analyzer<'_> {
    /// Checks the files that a command such as `cp`, `mv` or `truncate` replaces.
    pub(in crate::shell) fn check_replaced_targets(&mut self, call: &Call<'_>) -> Option<()> {
        let has_option = |name: &str| {
            let mut specs = call.invocation.options.iter().filter_map(|option| option.spec);
            specs.any(|spec| spec.names.iter().any(|other| other == name))
        };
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
        // `git archive HEAD | tar x` can replace any file in the destination.
        let unpacks = output == Some(Output::Files) || call.behavior.effect == Some(Effect::ReplaceFiles);
        if unpacks && call.origin.has(Origin::OLD_FILES) {
            let target = call.values_with(&Role::Write).next().unwrap_or(&here);
            self.check_replacement(FileAction::Delete, target, None)?;
        }
        let moves = call.has_role(&Role::Move);
        let action = match call.behavior.effect.filter(|_| self.context.machine.is_some()) {
            Some(Effect::Link) if has_option("-f") => FileAction::Replace,
            Some(Effect::ReplaceTarget) if moves => FileAction::Replace,
            Some(Effect::ReplaceTarget) => FileAction::Overwrite,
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
                self.check_replacement(action, target, Some(source))?;
                self.check_replacement(
                    if merges { FileAction::Delete } else { action },
                    &entry,
                    Some(source),
                )?;
                let moved = if looks_like_file_name(&target.text) {
                    target
                } else {
                    &entry
                };
                for directory in self.state.directories.iter().filter(|_| moves) {
                    let [from, to] = [source, moved].map(|file| fact_path(directory.as_deref(), &file.text));
                    self.changes.moves.extend(from.zip(to));
                }
            }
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
            let Some(path) = fact_path(directory, &target.text).filter(|_| location != Location::Scratch)
            else {
                continue;
            };
            let source = source.and_then(|source| fact_path(directory, &source.text));
            let source_state = source
                .as_ref()
                .and_then(|source| machine.file_state(FileAction::CopyFrom, source));
            let is_edit = action != FileAction::Delete
                && source
                    .as_ref()
                    .is_some_and(|source| self.is_edit(source, source_state, &path));
            let moves = &self.changes.moves;
            if is_edit || moves.iter().any(|(from, _)| *from == path) {
                continue;
            }
            // The hook also collects this fact outside the project, in case the workspace is wider.
            let state = machine.file_state(action, &path);
            let is_obsolete = self.changes.has_replaced_files && state == Some(FileState::Committed)
                || moves
                    .iter()
                    .any(|(from, to)| *to == path && Some(from) != source.as_ref());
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
