//! Decides whether a deletion, a replacement or a Git discard can lose unsaved work
//! (`docs/reference/signals.md`).

mod cleanup;
mod replacements;

use haltgate_decision::inspector_signal::{Signal, Signals};
use haltgate_decision::machine_facts::{FileAction, FileState};
use haltgate_decision::tool_catalog::Access;
use haltgate_decision::value::normalized_path::NormalizedPath;

use super::Analyzer;
use super::data::{Behavior, Effect, Output, Role, Trust};
use super::program::Call;
use super::value::{Certainty, Origin, Value, known_parts};
use crate::file_path::Location;
use crate::machine::{WriteKind, fact_path, looks_disposable, may_be_output_directory};

/// The fuel for looking up one fact.
const LOOKUP_STEPS: usize = 64;

impl Analyzer<'_> {
    /// Checks whether deleting a path loses unsaved work.
    pub(super) fn check_loss(&mut self, file: &Value, is_recursive: bool) -> Option<()> {
        let has_facts = self.context.machine.is_some();
        // Without facts, a wildcard has a separate risk.
        if self.is_remote || !has_facts && (file.has_wildcard || !is_recursive) {
            return Some(());
        }
        for directory in self.state.directories.clone().iter().map(Option::as_deref) {
            let checked = self.check(file, directory, Access::Read)?;
            match checked.location {
                Location::Scratch => self.check_temporary_deletion(file, directory)?,
                // A search has a separate risk.
                _ if file.origin.has(Origin::SEARCH) => {}
                Location::Workspace if has_facts || !checked.is_top => {
                    let risks = self.loss_risks(file, directory, is_recursive)?;
                    self.risks |= risks;
                }
                // This only makes the hook collect the fact, in case the guard's workspace is wider.
                Location::Outside if has_facts => {
                    self.loss_risks(file, directory, is_recursive)?;
                }
                Location::Unknown if has_facts => {
                    let known = file.with_text(known_parts(&file.text));
                    let is_scratch = !file.text.starts_with('$')
                        && self.check(&known, directory, Access::Read)?.location == Location::Scratch;
                    self.risks.insert_if(Signal::PathUnchecked, !is_scratch);
                }
                _ => {}
            }
        }
        Some(())
    }

    /// Checks a path in a temporary directory, which can contain the project or a link to it.
    fn check_temporary_deletion(&mut self, file: &Value, directory: Option<&str>) -> Option<()> {
        let Some((machine, mut path)) = self.context.machine.zip(fact_path(directory, &file.text)) else {
            return Some(());
        };
        self.fuel.take(LOOKUP_STEPS + self.changes.size())?;
        // `rm -r link/` follows the link, and `rm -r link` does not.
        if matches!(file.file_name(), "" | ".") {
            path.push('/');
        }
        let follows_new_link = self.changes.links.contains(path.rsplit_once('/')?.0);
        let state = machine.file_state(FileAction::DeleteTemporary, &path);
        self.add_loss_risk(state.filter(|_| !follows_new_link));
        Some(())
    }

    /// Adds the risk of losing files that have this state.
    fn add_loss_risk(&mut self, state: Option<FileState>) {
        self.risks
            .insert_if(Signal::PathUnsaved, state == Some(FileState::Unsaved));
        self.risks.insert_if(Signal::PathUnchecked, state.is_none());
    }

    /// Returns whether the facts show that deleting the matches of a wildcard loses nothing.
    pub(super) fn is_harmless_wildcard(&mut self, file: &Value, directory: Option<&str>) -> Option<bool> {
        let Some((machine, path)) = self.context.machine.zip(fact_path(directory, &file.text)) else {
            return Some(false);
        };
        // If there is a file named `[id]`, the facts are about it and not about the pattern.
        Some(
            !file.text.contains('[')
                && (!machine.is_directory_uncertain() || self.has_component(&path, looks_disposable))
                && self.loss_risks(file, directory, true)? == Signals::NONE,
        )
    }

    fn loss_risks(&mut self, file: &Value, directory: Option<&str>, is_recursive: bool) -> Option<Signals> {
        let Some(path) = fact_path(directory, &file.text) else {
            return Some(Signal::PathUnchecked.into());
        };
        self.fuel.take(LOOKUP_STEPS + self.changes.size())?;
        let changes = &self.changes;
        let looks_like_file = !file.has_wildcard && (!is_recursive || looks_like_file_name(&path));
        let has_disposable_name = self.has_component(&path, looks_disposable);
        let is_harmless = if let Some(machine) = self.context.machine {
            let has_output_name = self.has_component(&path, may_be_output_directory);
            let is_written = changes.written.overlaps(&path);
            let may_be_elsewhere = machine.is_directory_uncertain()
                && self.package_scripts.is_empty()
                && !file.text.starts_with(['/', '~']);
            match machine.file_state(FileAction::Delete, &path) {
                Some(FileState::Unsaved) => return Some(Signal::PathUnsaved.into()),
                None => false,
                Some(_) if file.is_unknown() => false,
                Some(FileState::Missing | FileState::Disposable) if has_disposable_name => true,
                Some(_) if changes.has_replaced_files || changes.has_partial_range => false,
                Some(FileState::Committed) => !is_written && !changes.has_run_code && !may_be_elsewhere,
                Some(FileState::Missing) if may_be_elsewhere && !is_written => false,
                Some(FileState::Disposable) if has_output_name => true,
                Some(FileState::Missing) if has_output_name && !self.package_scripts.is_empty() => true,
                // Unknown code makes the fact obsolete, so the rule for calls without facts applies.
                Some(FileState::Missing | FileState::Disposable) => !changes.has_run_code || looks_like_file,
            }
        } else {
            has_disposable_name || looks_like_file
        };
        if !is_harmless || changes.transfer_targets.overlaps(&path) {
            return Some(Signal::PathUnchecked.into());
        }
        self.changes.allowed_deletions.insert(&path);
        Some(Signals::NONE)
    }

    /// Tests the components of a path below its workspace root.
    fn has_component(&self, path: &str, test: fn(&str) -> bool) -> bool {
        let path = NormalizedPath::resolve("", path);
        let below = self.context.workspace.iter().filter_map(|root| {
            let root = NormalizedPath::resolve("", root);
            let (parts, start) = path
                .in_home()
                .zip(root.in_home())
                .unwrap_or((&path.parts, &root.parts));
            parts.starts_with(start).then(|| parts.len() - start.len())
        });
        path.parts
            .iter()
            .rev()
            .take(below.min().unwrap_or(0))
            .any(|name| test(name))
    }

    /// Returns the risks of a command that do not depend on facts.
    pub(super) fn risks_without_discard(&self, behavior: &Behavior) -> Signals {
        match discard_action(behavior) {
            Some(_) if self.context.machine.is_some() && !self.is_remote => {
                behavior.risks - Signal::ShellGitDiscard
            }
            _ => behavior.risks,
        }
    }

    /// Adds the risk that [`Self::risks_without_discard`] left out, unless there is nothing to discard.
    pub(super) fn check_discard(&mut self, call: &Call<'_>) -> Option<()> {
        let (Some(machine), Some(action), false) = (
            self.context.machine,
            discard_action(call.behavior),
            self.is_remote,
        ) else {
            return Some(());
        };
        // The operand of `git checkout` is usually a branch, and that of `git worktree remove` can be
        // the last part of a path.
        let may_be_name = !call.behavior.risks.has(Signal::ShellGitDiscard);
        let may_be_branch = may_be_name && action != FileAction::CleanIgnored;
        // An option or a variable can select another repository.
        let are_facts_valid = self.changes.is_empty()
            && !self.changes.has_partial_range
            && !machine.is_directory_uncertain()
            && call.trust != Trust::None
            && !self.risks.has(Signal::ShellUnresolved);
        let here = Value::new(".", Certainty::Exact);
        let mut targets = call.invocation.operands().to_vec();
        if action == FileAction::Reset || targets.is_empty() {
            targets = vec![&here];
        }
        for target in targets {
            let is_valid = are_facts_valid && self.is_in_workspace(target)?;
            let is_pattern = target.text.starts_with(':') || target.text.contains(['*', '?', '[', '\\']);
            for directory in self.state.directories.clone().iter() {
                self.fuel.take(LOOKUP_STEPS + target.text.len())?;
                let state = match fact_path(directory.as_deref(), &target.text) {
                    _ if is_pattern => None,
                    Some(path) => machine.file_state(action, &path),
                    None if may_be_branch && !target.is_unknown() => Some(FileState::Missing),
                    // An unknown operand can be any file of the repository.
                    None => fact_path(directory.as_deref(), ".")
                        .filter(|_| may_be_branch)
                        .and_then(|path| machine.file_state(FileAction::Reset, &path)),
                };
                let may_be_elsewhere = machine.is_directory_uncertain() || directory.is_none();
                let is_harmless = match state {
                    Some(FileState::Unsaved) | None => false,
                    Some(FileState::Missing) if may_be_branch => {
                        !(may_be_elsewhere && looks_like_file_name(&target.text))
                    }
                    Some(FileState::Missing) if may_be_name => false,
                    Some(_) => is_valid || are_facts_valid && target.is_unknown() && may_be_branch,
                };
                self.risks.insert_if(Signal::ShellGitDiscard, !is_harmless);
            }
        }
        Some(())
    }

    /// Records that a command writes or removes a file.
    pub(super) fn note_change(&mut self, file: &Value, directory: Option<&str>, removes: bool) {
        let Some(machine) = self.context.machine.filter(|_| !self.is_remote) else {
            return;
        };
        let name = file.file_name();
        self.changes.has_edited_package |= name.eq_ignore_ascii_case("package.json")
            || !removes && file.has_wildcard && name.ends_with("json");
        match fact_path(directory, &file.text) {
            _ if removes => self.changes.has_removed_files = true,
            Some(path) => {
                machine.note_destination(&path, WriteKind::Written);
                self.changes.written.insert(&path);
            }
            None => self.changes.has_run_code = true,
        }
    }

    /// Records that a command moves, copies or links existing files to `target`.
    pub(super) fn note_transfer(&mut self, call: &Call<'_>, target: &Value) {
        let moves = call.values_with(&Role::Move).next().is_some();
        // Builds routinely copy files into their output, and the originals remain.
        if self.is_remote || !moves && (self.context.machine.is_none() || !self.package_scripts.is_empty()) {
            return;
        }
        // The commands of a pipeline run at the same time.
        self.changes.is_unordered |= call.input.is_some();
        for directory in self.state.directories.iter() {
            let path = fact_path(directory.as_deref(), &target.text);
            if let Some(machine) = self.context.machine.filter(|_| self.package_scripts.is_empty()) {
                let contents = if moves {
                    WriteKind::Moved
                } else {
                    WriteKind::Copied
                };
                machine.note_destination(path.as_deref().unwrap_or_default(), contents);
            }
            match path {
                Some(path) => {
                    self.changes.transfer_targets.insert(&path);
                    if call.behavior.effect == Some(Effect::Link) {
                        self.changes.links.insert(&path);
                    }
                }
                None => {
                    self.changes.transfer_targets.insert("/");
                    self.changes.transfer_targets.insert("~");
                }
            }
        }
    }

    /// Records the effects of a command on files other than its operands.
    pub(super) fn note_side_effects(&mut self, call: &Call<'_>, only_uses_operands: bool) {
        // A reset without that risk has nothing to change.
        if call.behavior.effect == Some(Effect::Reset) && !self.risks.has(Signal::ShellGitDiscard) {
            return;
        }
        let (changes, behavior) = (&mut self.changes, call.behavior);
        changes.has_run_code |= call.trust != Trust::ReadOnly && !only_uses_operands;
        changes.has_edited_package |= behavior.effect == Some(Effect::EditPackage);
        changes.has_replaced_files |= behavior.output == Some(Output::Files)
            || behavior.effect == Some(Effect::ReplaceFiles)
            || discard_action(behavior).is_some();
        if let Some(machine) = self.context.machine.filter(|_| changes.has_replaced_files) {
            machine.note_destination("", WriteKind::Moved);
        }
    }

    /// Checks the changes that come later in the text of the script, but can happen earlier.
    pub(super) fn check_unordered_changes(&mut self) -> Option<()> {
        let changes = &self.changes;
        if changes.is_unordered || !self.traps.is_empty() {
            self.fuel.take(changes.size().saturating_pow(2) / 256)?;
            self.risks.insert_if(
                Signal::PathUnchecked,
                changes.transfer_targets.overlaps_any(&changes.allowed_deletions),
            );
            self.risks.insert_if(
                Signal::ShellUnreadableScript,
                changes.has_edited_package && changes.has_run_package_script,
            );
        }
        Some(())
    }
}

fn discard_action(behavior: &Behavior) -> Option<FileAction> {
    match behavior.effect? {
        Effect::Overwrite => Some(FileAction::Delete),
        Effect::Restore => Some(FileAction::Restore),
        Effect::Resolve => Some(FileAction::Resolve),
        Effect::Reset => Some(FileAction::Reset),
        Effect::Clean => Some(FileAction::Clean),
        Effect::CleanIgnored => Some(FileAction::CleanIgnored),
        _ => None,
    }
}

fn looks_like_file_name(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or_default();
    name.rsplit_once('.').is_some_and(|(stem, extension)| {
        // Directories have names such as `Shop.Api`, `v1.2`, `conf.d` and `data.old`.
        !stem.is_empty()
            && extension.starts_with(|c: char| c.is_ascii_lowercase())
            && !matches!(
                extension,
                "d" | "git" | "old" | "bak" | "backup" | "com" | "org" | "io" | "xcodeproj"
            )
    })
}

#[cfg(test)]
mod tests {
    use crate::machine::may_need_facts;
    use crate::shell::data::{self, Effect, Entry, Role};

    fn assert_recognized(command: &str, entry: &Entry) {
        let mut behaviors = entry
            .rules
            .iter()
            .map(|rule| &rule.behavior)
            .chain([&entry.behavior]);
        let has_effect = behaviors.any(|behavior| {
            super::discard_action(behavior).is_some()
                || matches!(
                    behavior.effect,
                    Some(
                        Effect::RunScript
                            | Effect::RunNamedScript
                            | Effect::ReplaceTarget
                            | Effect::Link
                            | Effect::Extract
                    )
                )
        });
        let deletes = entry.behavior.effect != Some(Effect::KeepFiles)
            && entry
                .behavior
                .operands
                .iter()
                .any(|operands| operands.roles.contains(&Role::Delete));
        assert!(
            may_need_facts(&command.replace("node", "node --run")) || !(has_effect || deletes),
            "add a word of `{command}` to WORDS_THAT_NEED_FACTS"
        );
        for (name, entry) in entry.subcommands.iter().chain(&entry.wildcard_subcommands) {
            assert_recognized(&format!("{command} {name}"), entry);
        }
    }

    #[test]
    fn hook_recognizes_every_program_that_needs_facts() {
        assert_recognized("", &data::get().unwrap().programs);
        assert!(!may_need_facts("cargo test 2>&1 >/dev/null | grep -n format"));
    }
}
