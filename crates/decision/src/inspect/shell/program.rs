//! Judges one command line by the entry of its program, and follows wrappers such as `sudo` and
//! `xargs` to the commands that they run.

use super::arguments::{Group, Invocation, assign_roles};
use super::data::{self, Behavior, Entry, Output, Role, Syntax, Trust};
use super::files::Use;
use super::flow::{State, hides_command};
use super::value::{Certainty, Origin, Value};
use super::{Analyzer, specific_risks};
use crate::inspect::secrets;
use crate::inspector_signal::{Signal, Signals};

/// The directories of installed programs, which a project cannot change.
const SYSTEM_DIRECTORIES: [&str; 6] = [
    "/bin",
    "/usr/bin",
    "/sbin",
    "/usr/sbin",
    "/usr/local/bin",
    "/opt/homebrew/bin",
];

/// The risks that are searched for in the arguments of an unknown program, which might be a wrapper.
const WRAPPED_RISKS: Signals = Signals::from_slice(&[
    Signal::ShellDeleteRoot,
    Signal::ShellDeleteSystem,
    Signal::ShellDeleteOutside,
    Signal::ShellGitDiscard,
    Signal::ShellForcePush,
    Signal::ShellDatabaseDestroy,
    Signal::HaltgateCommand,
]);

/// A command whose arguments are being judged.
pub(super) struct Call<'c> {
    pub invocation: &'c Invocation<'c>,
    pub behavior: &'c Behavior,
    pub groups: &'c [Group<'c, 'c>],
    pub input: Option<&'c Value>,
    pub trust: Trust,
    /// The arguments that an allowlist pattern must spell out.
    pub spelled: Vec<&'c str>,
    /// The output of the command or code that this command runs, if it has run any.
    pub output: Option<Value>,
    /// The sources from which the output is derived.
    pub origin: Origin,
}

impl Call<'_> {
    /// Iterates over the option values and operands that have a role.
    pub fn values_with<'r>(&'r self, role: &'r Role) -> impl Iterator<Item = &'r Value> {
        let options = self
            .invocation
            .options
            .iter()
            .filter_map(|option| Some(option.spec?.values.iter().zip(&option.values)));
        let values = options
            .flatten()
            .filter(move |(given, _)| *given == role)
            .map(|(_, value)| value);
        let groups = self.groups.iter().filter(move |group| group.role == Some(role));
        values.chain(groups.flat_map(|group| group.values.iter().copied()))
    }

    pub fn has_role(&self, role: &Role) -> bool {
        self.groups.iter().any(|group| group.role == Some(role))
    }
}

impl Analyzer<'_> {
    /// Judges a command line and returns its output. `is_tool` is true if a program without an entry
    /// is one of the project's tools.
    pub(super) fn run(&mut self, line: &[Value], input: Option<&Value>, is_tool: bool) -> Option<Value> {
        let Some((program, arguments)) = line.split_first() else {
            return Some(Value::default());
        };
        self.fuel
            .take(line.iter().map(|word| word.text.len() / 2 + 24).sum::<usize>() + 64)?;
        // zsh replaces `=name` with the path of the program.
        let name = program.file_name().trim_start_matches('=').to_ascii_lowercase();
        let mut entry = self.data.program(&name);
let mut fallback = &self.data.fallback;
        self.unresolved_if(program.is_unknown() || program.has_wildcard || program.text.contains('='));
        self.inexact_if(!program.is_exact());
        self.risks.insert_if(
            Signal::ShellRemoteScript,
            program.is_unknown() && program.origin.has(Origin::NETWORK),
        );
        if program.is_unknown() {
            // The name might be empty, or come from a command such as `which haltgate`.
            self.search_for(specific_risks(), |this| {
                this.nested(|this| this.run_guess(program, arguments))
            })?;
        }
        let directory = program.text.rsplit_once('/').map(|(directory, _)| directory);
        let is_file = directory.is_some_and(|directory| !SYSTEM_DIRECTORIES.contains(&directory));
        // The highest trust, and the trust of a program without an entry.
        let (limit, default) = if is_file {
            let is_project_file = self.run_file(program, None)?;
// A file of the project can be anything, so the entry of its name adds only risks.
if is_project_file && entry.take().is_some() {
fallback = &self.data.empty;
let line = [&[program.with_text(&name)], arguments].concat();
self.search_for(specific_risks(), |this| this.nested(|this| this.run(&line, input, false)))?;
}
            let is_installed =
                entry.is_some() && directory.is_some_and(|directory| directory.ends_with("/bin"));
            let trust = if is_project_file || is_installed {
                Trust::Workspace
            } else {
                Trust::None
            };
            (trust, trust)
        } else if is_tool || self.functions.contains(&program.text) {
            (Trust::Workspace, Trust::Workspace)
        } else {
            // On most systems, `LS` is not `ls`, and `ls2` is not a version of it.
            let is_exact = self.data.programs.subcommand(program.file_name()).is_some();
            (
                if is_exact {
                    Trust::ReadOnly
                } else {
                    Trust::Workspace
                },
                Trust::None,
            )
        };
        // Matching an option can take time in proportion to the number of earlier ones.
let options = arguments.iter().filter(|word| word.text.starts_with(['-', '+']) || word.text.contains('=')).count();
self.fuel.take(options.saturating_mul(options) / 2)?;
let mut invocation = Invocation::new(entry.unwrap_or(fallback), arguments);
        let rule_count: usize = invocation.entries().map(|entry| entry.rules.len()).sum();
        self.fuel
            .take(arguments.len() * rule_count * 2 + invocation.options.len() * 16)?;
        if invocation.asks_for_help() {
            let is_listed = self.is_command_listed(line, &[])?;
            self.record(limit.min(Trust::Workspace), is_listed);
            return Some(Value::unknown());
        }
        let mut behavior = invocation.apply_rules();
        if entry.is_none() {
            behavior.trust = Some(default);
        }
        behavior.trust = behavior.trust.min(Some(limit));
        self.risks |= behavior.risks;
        if entry.is_none() && default == Trust::None {
            self.search_arguments(arguments)?;
        }
        self.nested(|this| this.call(line, &invocation, &behavior, input, entry.is_some()))
    }

    fn run_guess(&mut self, program: &Value, arguments: &[Value]) -> Option<Value> {
        let known_parts = program
            .text
            .split("${")
            .map(|part| part.split_once('}').map_or(part, |(_, after)| after));
        let is_haltgate = program.origin.has(Origin::HALTGATE);
        let name: String = if is_haltgate {
            "haltgate".into()
        } else {
            known_parts.collect()
        };
        let name = (!name.is_empty()).then(|| Value::new(name, Certainty::Exact));
        self.run(
            &Vec::from_iter(name.into_iter().chain(arguments.iter().cloned())),
            None,
            false,
        )
    }

    /// Searches the arguments of an unknown program for a dangerous command.
    fn search_arguments(&mut self, arguments: &[Value]) -> Option<()> {
        let start = arguments
            .iter()
            .position(|word| self.data.programs.subcommands.contains_key(word.file_name()));
        self.search_for(WRAPPED_RISKS, |this| {
            this.nested(|this| {
                this.run(
                    start.and_then(|start| arguments.get(start..)).unwrap_or_default(),
                    None,
                    false,
                )
            })?;
            let is_command = |word: &&Value| {
                word.text
                    .split_once(' ')
                    .is_some_and(|(name, _)| this.data.program(name).is_some())
            };
            let scripts: Vec<_> = arguments.iter().filter(is_command).collect();
            scripts
                .into_iter()
                .try_for_each(|script| this.script(&script.text, None).map(drop))
        })
    }

    /// Records that a file is run as code in the given language, or as a program. Returns whether
    /// the file belongs to the project.
    pub(super) fn run_file(&mut self, file: &Value, language: Option<&Role>) -> Option<bool> {
        self.risks |= Signal::ShellRunFile;
        self.file(file, Use::Read, false)?;
        let contents = self.contents(file)?;
        self.risks
            .insert_if(Signal::ShellRemoteScript, contents.origin.has(Origin::NETWORK));
        let first_line = contents.text.lines().next().unwrap_or_default();
        let is_shell = language.map_or(
            !first_line.starts_with("#!") || first_line.ends_with("sh"),
            |role| *role == Role::Shell,
        );
        if is_shell && self.written.contains_key(file.file_name()) {
            // Without its entry, a script that runs itself is not analyzed again.
            let entry = self.written.remove_entry(file.file_name());
            self.search_for(specific_risks(), |this| this.script(&contents.text, None))?;
            self.written.extend(entry);
        }
        let is_stream = file.text.starts_with("/dev/") || file.text.starts_with("/proc/");
        self.unresolved_if(is_stream || file.is_unknown());
        Some(!is_stream && self.is_in_workspace(file)?)
    }

    fn call<'c>(
        &mut self,
        line: &[Value],
        invocation: &'c Invocation<'c>,
        behavior: &'c Behavior,
        input: Option<&'c Value>,
        is_known: bool,
    ) -> Option<Value> {
        let groups = assign_roles(behavior, invocation.operands());
        let mut call = Call {
            invocation,
            behavior,
            groups: &groups,
            input,
            trust: behavior.trust.unwrap_or_default(),
            spelled: Vec::new(),
            output: None,
            origin: input.map(|input| input.origin).unwrap_or_default(),
        };
        let (outer_risks, before) = (std::mem::take(&mut self.risks), self.state.clone());
        let result = self
            .check_arguments(&mut call, line, is_known)
            .and_then(|()| self.apply_roles(&mut call));
        let own_risks = self.risks | behavior.risks;
        self.risks |= outer_risks;
        result?;
        if own_risks.has(Signal::ShellEgress) {
            let sends_variable = input.is_some_and(|input| input.origin.has(Origin::SECRET_VARIABLE));
            self.risks.insert_if(
                Signal::ShellSecretToNetwork,
                call.origin.has(Origin::SECRET_OUTPUT) || sends_variable,
            );
            call.origin = Origin::NETWORK;
            self.remember_downloads(&call, own_risks.has(Signal::ShellDownload));
        } else if line.iter().any(|word| word.origin.has(Origin::SECRET_VARIABLE)) {
            self.record(Trust::None, false);
        }
        // A trusted tool runs the code of the project in its working directory.
        let only_uses_operands = call.groups.iter().any(|group| {
            matches!(
                group.role,
                Some(Role::Write | Role::Create | Role::Delete | Role::Move | Role::Target)
            )
        });
        if behavior.trust == Some(Trust::Workspace)
            && !only_uses_operands
            && !self.is_in_workspace(&Value::new(".", Certainty::Exact))?
        {
            call.trust = Trust::None;
        }
        if call.values_with(&Role::Cwd).next().is_some() {
            self.state.directories = before.directories.clone(); }
// A wrapper sets variables only for the command that it runs.
if call.has_role(&Role::Assign) && call.groups.len() > 1 { self.state.variables = before.variables; }
        let is_listed = self.is_command_listed(line, &call.spelled)?;
        self.record(call.trust, is_listed);
        let mut output = match call.output.take() {
            Some(output) => output,
            None if call.has_role(&Role::Search) => search_results(&call),
            None => self.output(behavior.output, invocation.operands(), input)?,
        };
        output.origin.add(call.origin);
        Some(output)
    }

    /// Applies the checks that do not depend on roles.
    fn check_arguments<'c>(&mut self, call: &mut Call<'c>, line: &[Value], is_known: bool) -> Option<()> {
        let (invocation, entry) = (call.invocation, call.invocation.entry);
        let is_trusted = call.trust > Trust::None && is_known;
        self.inexact_if(invocation.is_inexact);
        for word in line.iter().skip(1) {
            self.risks |= secrets::detect(&word.text);
            self.unresolved_if(
                call.behavior.output != Some(Output::Arguments)
                    && word.is_exact()
                    && hides_command(&word.text),
            );
            call.origin.add(word.origin);
            call.origin
                .add_if(Origin::HALTGATE, self.names_haltgate(&word.text));
        }
        let stops_processes = invocation.entries().any(|entry| entry.stops_processes);
        self.risks.insert_if(
            Signal::HaltgateCommand,
            stops_processes && call.origin.has(Origin::HALTGATE),
        );
        for option in &invocation.options {
            if is_known { call.trust = call.trust.min(option.trust); }
            if option.trust < Trust::ReadOnly && (option.spec.is_none() || option.trust == Trust::None) {
                call.spelled.push(&option.word.text);
            }
            if option.spec.is_none() {
                self.mention(&option.word.text, call.behavior.trust.unwrap_or_default() == Trust::None)?;
            }
            // Only a value that is plain text and stays one argument can be inexact in a proof.
            let is_text = |spec: &data::OptionSpec| {
                !spec.values.is_empty() && spec.values.iter().all(|role| *role == Role::Text)
            };
            let is_tested = || invocation.tests_value_of(option);
            let mut values = option
                .values
                .iter()
                .filter(|_| option.spec.is_some())
                .chain([option.word]);
            self.inexact_if(values.any(|value| {
                !value.is_literal() && (value.may_split || !option.spec.is_some_and(is_text) || is_tested())
            }));
            self.inexact_if(option.values.iter().any(|value| {
                option.spec.is_some()
                    && value.has_wildcard
                    && value.text != option.word.text.split_once('=').unwrap_or_default().1
            }));
            self.unresolved_if(option.name.contains(['*', '?', '$']) && !option.word.is_literal());
            self.unresolved_if(option.values.iter().any(Value::is_unknown) && is_tested());
        }
        self.check_operands(call, is_known);
        // Without trust, a wildcard on the allowlist stands only for plain words after a subcommand.
        if !is_trusted {
            let decides_by_arguments =
                entry.rules.iter().any(|rule| rule.behavior.trust.is_some()) && is_known;
            let is_plain = |word: &str| {
                word.bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b"._-/".contains(&byte))
            };
            let operands = invocation.operands().iter().enumerate().filter(|(index, word)| {
                let is_outside = word.text.starts_with('/') || word.text.contains("..");
                decides_by_arguments
                    || *index == 0 && entry.has_subcommands()
                    || !is_plain(&word.text)
                    || is_outside
            });
            let words = invocation
                .subcommands()
                .iter()
                .chain(operands.map(|(_, word)| word));
            call.spelled.extend(words.map(|word| word.text.as_str()));
        }
        Some(())
    }

    /// Checks operands that are not literal, because they could turn out to be options or
    /// subcommands, or shift other operands to different roles.
    fn check_operands(&mut self, call: &mut Call<'_>, is_known: bool) {
        let (invocation, entry) = (call.invocation, call.invocation.entry);
        let has_risk_rules = is_known
            && entry
                .rules
                .iter()
                .any(|rule| rule.behavior.risks != Signals::NONE);
        let has_unsafe_options = || {
            entry
                .options
                .iter()
                .flat_map(|options| options.values())
                .any(|spec| {
                    spec.trust < Trust::ReadOnly
                        || spec
                            .values
                            .iter()
                            .any(|role| !matches!(role, Role::Text | Role::List))
                })
        };
        let accepts_anything = || {
            let accepts_options = invocation.syntax() == Syntax::Plain
                || entry.other_options == Some(Trust::ReadOnly) && !has_unsafe_options();
            accepts_options
                && !entry.has_subcommands()
                && entry
                    .rules
                    .iter()
                    .all(|rule| rule.behavior.trust.is_none() && !has_risk_rules)
        };
        self.unresolved_if(
            invocation
                .subcommands()
                .iter()
                .any(|word| word.has_wildcard || word.is_unknown()),
        );
        self.inexact_if(invocation.subcommands().iter().any(|word| !word.is_exact()));
        let mut index = invocation.subcommand_count();
        for group in call.groups {
            for word in group.values {
                let is_first = index == invocation.subcommand_count();
                let may_be_option = invocation.options_end.is_none_or(|end| index < end)
                    && (!word.is_exact() || word.text.starts_with(['*', '?', '[']));
                index += 1;
                // An inner command judges its own arguments.
                if word.is_literal() || group.role.is_some_and(Role::is_command) {
                    continue;
                }
                let may_shift = !group.is_repeated && (word.has_wildcard || word.may_split);
                let may_match_rule = !entry.rules.is_empty()
                    && matches!(group.role, Some(Role::Text | Role::OneOf(_)))
                    && !accepts_anything();
                self.inexact_if(may_shift || may_match_rule || may_be_option && !accepts_anything());
                let is_hidden = word.is_unknown() && word.text.starts_with("${");
                self.unresolved_if(
                    is_hidden && may_be_option && has_risk_rules && group.role == Some(&Role::Text),
                );
                self.unresolved_if(is_first && entry.has_subcommands() && (is_hidden || word.has_wildcard));
            }
        }
    }

    /// Remembers which files a command may have fetched, in case the script runs one later.
    fn remember_downloads(&mut self, call: &Call<'_>, uses_remote_name: bool) {
        let urls = call.values_with(&Role::Url).filter(|_| uses_remote_name);
        for file in call.values_with(&Role::Write).chain(urls) {
            let name = file.file_name().split('?').next().unwrap_or_default();
            let contents = Value {
                origin: Origin::NETWORK,
                ..Value::unknown()
            };
            self.written.insert(name.to_owned(), contents);
        }
    }

    /// Runs an analysis on the host on which the inner command of `entry` runs.
    pub(super) fn on_host<T>(
        &mut self,
        entry: &Entry,
        analyze: impl FnOnce(&mut Self) -> Option<T>,
    ) -> Option<T> {
        if !entry.is_remote {
            return analyze(self);
        }
        self.record(Trust::None, true);
        let was_remote = std::mem::replace(&mut self.is_remote, true);
        let result = self.in_subshell(|this| {
            this.state = State::new(None);
            analyze(this)
        });
        self.is_remote = was_remote;
        result
    }
}

/// Returns a value that stands for any file below the directories that a command searches.
pub(super) fn search_results(call: &Call<'_>) -> Value {
    let roots: Vec<_> = call
        .values_with(&Role::Search)
        .map(|root| root.with_text(format!("{}/*", root.text)))
        .collect();
    let mut results = if roots.is_empty() {
        Value::new("./*", Certainty::Likely)
    } else {
        Value::join(&roots)
    };
    results.has_wildcard = true;
    results.origin = call.origin;
    results.origin.add(Origin::SEARCH);
    results.into_likely()
}
