//! Finds the risks of the scripts in `package.json` that a command runs.
//!
//! The text of a script only adds risks, and never gives trust. If an earlier program rewrites the
//! script, the command therefore has no more trust than it would have without facts.

use haltgate_decision::inspector_signal::{Signal, Signals};
use haltgate_decision::machine_facts::PackageScript;

use super::data::{Effect, Role};
use super::program::Call;
use super::value::Value;
use super::{Analyzer, specific_risks};
use crate::machine::fact_path;
use crate::quote_words;

impl Analyzer<'_> {
    /// Checks the scripts that a package manager runs, if the call has facts about its machine.
    pub(super) fn check_package_scripts(&mut self, call: &Call<'_>, line: &[Value]) -> Option<()> {
        let invocation = call.invocation;
        let word = match call.behavior.effect {
            Some(Effect::RunScript) => {
                // Yarn also accepts `yarn workspace PACKAGE run NAME`.
                let has_package = call.has_role(&Role::Package);
                let mut operands = invocation.operands().iter().skip(usize::from(has_package));
                operands.find(|word| !has_package || word.text != "run")
            }
            Some(Effect::RunScripts) => {
                return invocation.operands().iter().try_for_each(|word| {
                    // An operand can be a pattern, or a name with arguments.
                    let parts = word.text.split(' ').map(|part| Value::new(part, word.certainty));
                    let line = Vec::from_iter(parts);
                    self.named_scripts(call, line.first()?, &line)
                });
            }
            Some(Effect::RunNamedScript) => invocation.subcommands().last(),
            _ => None,
        };
        word.map_or(Some(()), |word| self.named_scripts(call, word, line))
    }

    /// Checks the scripts for `word`, which is one of the arguments in `line`.
    fn named_scripts(&mut self, call: &Call<'_>, word: &Value, line: &[Value]) -> Option<()> {
        let invocation = call.invocation;
        let Some(machine) = self.context.machine.filter(|_| !self.is_remote) else {
            return Some(());
        };
        let name = match word.text.as_str() {
            "t" if call.behavior.effect == Some(Effect::RunNamedScript) => "test",
            name => name,
        };
        let rest = line.rsplit(|other| std::ptr::eq(other, word)).next()?;
        // In `npm run --cache DIR NAME`, the first operand is not the name.
        let may_be_value = call.behavior.effect == Some(Effect::RunScript)
            && invocation.doubtful_word == Some(invocation.subcommand_count())
            && invocation.operands().len() > 1;
        self.changes.has_run_package_script = true;
        self.risks.insert_if(
            Signal::ShellUnreadableScript,
            self.changes.has_edited_package || word.is_unknown() || word.has_wildcard || may_be_value,
        );
        self.risks.insert_if(
            Signal::ShellUnreadableScript,
            self.state.directories.iter().all(Option::is_none),
        );
        let mut scripts = Vec::new();
        for directory in self.state.directories.clone().iter() {
            let Some(directory) = fact_path(directory.as_deref(), ".") else {
                self.unresolved_if(true);
                continue;
            };
            self.fuel.take(self.changes.size())?;
            self.unresolved_if(
                self.changes.has_replaced_files
                    || self
                        .changes
                        .transfer_targets
                        .overlaps(&format!("{directory}/package.json")),
            );
            for selector in selectors(call, rest) {
                let found = machine.package_scripts(&directory, selector, name);
                self.risks
                    .insert_if(Signal::ShellUnreadableScript, found.is_none());
                self.fuel.take(64)?;
                for script in found.into_iter().flatten() {
                    self.fuel
                        .take(scripts.len() + (script.directory.len() + script.text.len()) / 8)?;
                    if !scripts.contains(&script) && !self.package_scripts.contains(&script) {
                        scripts.push(script);
                    }
                }
            }
        }
        scripts
            .iter()
            .try_for_each(|script| self.package_script(script, if script.name == name { rest } else { &[] }))
    }

    fn package_script(&mut self, script: &PackageScript, rest: &[Value]) -> Option<()> {
        // npm keeps the options before `--` for itself, and the other package managers pass them on.
        let words = Vec::from_iter(rest.iter().map(|word| word.text.as_str()));
        let mut parts = words.splitn(2, |word| *word == "--");
        let (first, last) = (parts.next()?, parts.next().unwrap_or_default());
        let operands = first.iter().filter(|word| !word.starts_with('-'));
        let mut argument_lists = vec![[first, last].concat(), operands.chain(last).copied().collect()];
        argument_lists.dedup();
        // Scripts routinely load `.env`, and wait for a local server.
        let mut reported = (specific_risks() | Signal::ShellTooComplex)
            - Signal::ShellSecretPath
            - Signal::UrlPrivate
            - Signal::ShellEgress;
        let leaves_project = ["~", "HOME", " /"].iter().any(|text| script.text.contains(text));
        reported.insert_if(Signal::ShellSecretPath, leaves_project);
        self.fuel.take(self.changes.size() * 3)?;
        let before = self.changes.clone();
        self.package_scripts.push(script.clone());
        for arguments in argument_lists {
            self.changes.clone_from(&before);
            self.search_for(reported, |this| {
                this.risks = Signals::NONE;
                this.state.directories = [Some(script.directory.clone())].into();
                let text = format!("{} {}", script.text, quote_words(&arguments));
                this.nested(|this| this.in_new_shell(&[], &text, None))?;
                let leaks = this.risks.has(Signal::ShellSecretPath) && this.risks.has(Signal::ShellEgress);
                this.risks.insert_if(Signal::ShellSecretToNetwork, leaks);
                Some(())
            })?;
        }
        self.package_scripts.pop();
        // A build often copies `package.json` into its output.
        self.changes.has_edited_package = before.has_edited_package;
        Some(())
    }
}

/// Returns the packages that a command selects. `*` means all, and an empty string the nearest one.
/// `rest` has the arguments after the name of the script.
fn selectors<'c>(call: &'c Call<'_>, rest: &[Value]) -> Vec<&'c str> {
    let mut selectors = Vec::from_iter(call.values_with(&Role::Package).map(|value| value.text.as_str()));
    for option in &call.invocation.options {
        if let Some(spec) = option.spec.filter(|spec| spec.values == [Role::Package]) {
            selectors.extend(spec.is_value_optional.then_some("*"));
            // Some package managers pass such an option to the script instead.
            selectors.extend(
                rest.iter()
                    .any(|word| std::ptr::eq(word, option.word))
                    .then_some(""),
            );
        }
    }
    if selectors.is_empty() {
        selectors.push("");
    }
    selectors
}
