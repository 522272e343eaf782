//! Recognizes a `find` command that deletes only build output, such as `find . -name '*.pyc' -delete`.

use haltgate_decision::inspector_signal::{Signal, Signals};
use haltgate_decision::machine_facts::{FileAction, FileState};
use haltgate_decision::tool_catalog::Access;

use super::LOOKUP_STEPS;
use crate::file_path::Location;
use crate::list_lookup::{in_word_list, is_alphanumeric_or};
use crate::machine::{fact_path, has_output_extension, is_output_directory, is_tool_directory};
use crate::shell::Analyzer;
use crate::shell::arguments::{GivenOption, Invocation};
use crate::shell::value::Value;

/// The options of `find` that change no file and follow no symbolic link.
const HARMLESS_OPTIONS: &str =
    "! -not -a -and -name -path -type -empty -mtime -mmin -maxdepth -mindepth -depth -prune -print";
/// The patterns for files that count as build output even without facts.
const GENERATED_FILES: &str = "*.pyc *.pyo *.o *.class *.tsbuildinfo .DS_Store";

impl Analyzer<'_> {
    /// Returns whether `find` only deletes build output in the workspace, and if so, records that.
    pub(in crate::shell) fn check_cleanup(
        &mut self,
        invocation: &Invocation<'_>,
        arguments: &[Value],
    ) -> Option<bool> {
        let is_plain = !self.is_remote
            && !invocation.is_inexact
            && invocation.options_end.is_none()
            && !invocation.operands().is_empty()
            && arguments.iter().all(Value::is_literal);
        let Some(names) = deleted_names(&invocation.options).filter(|_| is_plain) else {
            return Some(false);
        };
        let mut is_harmless = true;
        for root in invocation.operands() {
            for directory in self.state.directories.clone().iter().map(Option::as_deref) {
                self.fuel.take(LOOKUP_STEPS * names.len() + self.changes.size())?;
                let Some(path) = fact_path(directory, &root.text) else {
                    return Some(false);
                };
                let checked = self.check(root, directory, Access::Write)?;
                let risks_below = self.check(root, directory, Access::Delete)?.risks;
                if checked.location != Location::Workspace
                    || checked.risks != Signals::NONE
                    || risks_below.has(Signal::HaltgateAccess)
                    || self.changes.transfer_targets.overlaps(&path)
                {
                    return Some(false);
                }
                // The loops continue after an unknown fact, so that the hook receives every request.
                for name in &names {
                    is_harmless &= self.are_matches_disposable(&path, name);
                }
                self.changes.allowed_deletions.insert(&path);
            }
        }
        self.changes.has_removed_files = true;
        Some(is_harmless)
    }

    fn are_matches_disposable(&self, root: &str, name: &str) -> bool {
        let is_generated = is_tool_directory(name) || in_word_list(name, GENERATED_FILES);
        let Some(machine) = self.context.machine else {
            return is_generated;
        };
        let state = machine.file_state(FileAction::DeleteMatches, &format!("{root}/{name}"));
        let is_current = !(machine.is_directory_uncertain()
            || self.changes.has_run_code
            || self.changes.has_replaced_files);
        matches!(state, Some(FileState::Missing | FileState::Disposable)) && (is_generated || is_current)
    }
}

/// Returns the `-name` patterns that limit the deletion to build output. Returns `None` if
/// the expression deletes nothing, or can have any other effect.
fn deleted_names<'o>(options: &'o [GivenOption<'_>]) -> Option<Vec<&'o str>> {
    let (mut names, mut deletes, mut is_negated) = (Vec::new(), false, false);
    // Whether an entry that reaches the current option must have matched one of `names`.
    let mut has_matched = false;
    // Inside parentheses, whether that is also true at the end of every earlier alternative.
    let mut group: Option<bool> = None;
    for option in options {
        let values = Vec::from_iter(option.values.iter().map(|value| value.text.as_str()));
        match (option.name.as_str(), values.as_slice()) {
            ("-name", [name]) if !is_negated && is_output_pattern(name) => {
                names.push(*name);
                has_matched = true;
            }
            ("(", []) if !is_negated && group.is_none() => group = Some(true),
            (")", []) => has_matched &= group.take()?,
            ("-o" | "-or", []) => {
                group = group.map(|earlier| earlier && has_matched);
                has_matched = false;
            }
            ("-delete", []) | ("-exec", ["rm", "{}"] | ["rm", "-f" | "-r" | "-rf" | "-fr", "{}"])
                if has_matched =>
            {
                deletes = true;
            }
            (name, _) if in_word_list(name, HARMLESS_OPTIONS) => {}
            _ => return None,
        }
        is_negated = matches!(option.name.as_str(), "!" | "-not");
    }
    deletes.then_some(names)
}

fn is_output_pattern(pattern: &str) -> bool {
    is_alphanumeric_or(pattern.trim_prefix('*'), b"._-")
        && (is_output_directory(pattern) || has_output_extension(pattern))
}
