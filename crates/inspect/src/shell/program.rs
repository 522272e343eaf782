//! Checks one command line by the entry of its program.

use haltgate_decision::inspector_signal::{Signal, Signals};

use super::arguments::{Group, Invocation, assign_roles};
use super::data::{Behavior, Entry, Output, Role, Trust};
use super::files::Use;
use super::output::PROGRAM_DIRECTORY;
use super::state::State;
use super::value::{Certainty, Origin, UNKNOWN, Value, known_parts};
use super::{Analyzer, specific_risks};

/// The directories of installed programs, which a project cannot change.
const SYSTEM_DIRECTORIES: [&str; 6] = [
    "/bin",
    "/usr/bin",
    "/sbin",
    "/usr/sbin",
    "/usr/local/bin",
    "/opt/homebrew/bin",
];

/// The risks to search for in the arguments of an unknown program, which might be a wrapper.
const WRAPPED_RISKS: Signals = Signals::from_slice(&[
    Signal::ShellDeleteRoot,
    Signal::ShellDeleteSystem,
    Signal::ShellDeleteOutside,
    Signal::ShellGitDiscard,
    Signal::PathUnsaved,
    Signal::ShellForcePush,
    Signal::ShellForceWithLease,
    Signal::ShellDatabaseDestroy,
    Signal::ShellInfrastructureDestroy,
    Signal::ShellCloudDelete,
    Signal::ShellClusterDelete,
    Signal::ShellContainerDestroy,
    Signal::HaltgateCommand,
]);

/// A command whose arguments are being checked.
pub(super) struct Call<'c> {
    pub invocation: &'c Invocation<'c>,
    pub behavior: &'c Behavior,
    pub groups: &'c [Group<'c, 'c>],
    /// Whether the data describes the program.
    pub has_entry: bool,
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

    /// Returns whether the command has no trust, whatever its options are.
    pub fn is_untrusted(&self) -> bool {
        self.behavior.trust.unwrap_or_default() == Trust::None
    }

    /// Returns whether the command is a filter for a file or for text that the script spells out.
    fn transforms_text(&self) -> bool {
        let is_text = |input: &Value| {
            let is_listing = input.origin.has(Origin::SEARCH) || input.text.starts_with(PROGRAM_DIRECTORY);
            input.origin.has(Origin::FILE) || !input.text.contains(UNKNOWN) && !is_listing
        };
        match self.behavior.output {
            None => self.input.is_some_and(is_text) || self.values_with(&Role::Read).next().is_some(),
            Some(output) => output == Output::Base64,
        }
    }

    pub fn has_role(&self, role: &Role) -> bool {
        self.groups.iter().any(|group| group.role == Some(role))
    }
}

impl Analyzer<'_> {
    /// Checks a command line and returns its output. `is_tool` is true if a program without an entry
    /// is one of the project's tools.
    pub(super) fn run(&mut self, line: &[Value], input: Option<&Value>, is_tool: bool) -> Option<Value> {
        let Some((program, arguments)) = line.split_first() else {
            return Some(Value::default());
        };
        self.fuel
            .take(line.iter().map(|word| word.text.len() / 2 + 24).sum::<usize>() + 64)?;
        self.run_alias(program, arguments, input)?;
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
            // The program might be a shell that runs its input, as in `… | $SHELL`.
            let has_only_options = arguments.iter().all(|word| word.text.starts_with('-'));
            self.risks
                .insert_if(Signal::ShellTooComplex, input.is_some() && has_only_options);
            // The name might be empty, or come from a command such as `which haltgate`.
            self.search_for(specific_risks(), |this| {
                this.nested(|this| this.run_guess(program, arguments))
            })?;
        }
        // A name that is not known can be that of a built-in command, and `a[0]=b` is an assignment.
        let may_change_shell =
            program.is_unknown() && !program.text.contains('/') || program.text.contains('=');
        let directory = program.text.rsplit_once('/').map(|(directory, _)| directory);
        let is_file = directory.is_some_and(|directory| !SYSTEM_DIRECTORIES.contains(&directory));
        // A name from the environment or from a tool such as `which` is routine. One that the
        // script makes up, or selects among the system's programs, can hide any risk.
        let is_computed = program.file_name().contains(UNKNOWN)
            && (program.origin.has(Origin::COMPUTED) || program.origin.has(Origin::FILE));
        self.risks.insert_if(
            Signal::ShellTooComplex,
            is_computed || program.has_wildcard && directory.is_some() && !is_file,
        );
        // The highest trust, and the trust of a program without an entry.
        let (limit, default) = if is_file {
            let is_project_file = self.run_file(program, None)?;
            let copy = self.contents(program)?;
            if copy.origin.has(Origin::HALTGATE) {
                self.search_for(Signal::HaltgateCommand.into(), |this| {
                    this.nested(|this| this.run_guess(&copy, arguments))
                })?;
            }
            // A file of the project can be anything, so the entry of its name adds only risks.
            if is_project_file && entry.take().is_some() {
                fallback = &self.data.empty;
                let line = [&[program.with_text(&name)], arguments].concat();
                self.search_for(specific_risks() | Signal::ShellUnresolved, |this| {
                    this.nested(|this| this.run(&line, input, false))
                })?;
            }
            let is_installed =
                entry.is_some() && directory.is_some_and(|directory| directory.ends_with("/bin"));
            let trust = if is_project_file || is_installed {
                Trust::Workspace
            } else {
                Trust::None
            };
            (trust, trust)
        } else if is_tool {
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
        let options = arguments
            .iter()
            .filter(|word| word.text.starts_with(['-', '+']) || word.text.contains('='))
            .count();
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
        if entry.is_some() && name == "find" && self.check_cleanup(&invocation, arguments)? {
            self.record(limit.min(Trust::Workspace), false);
            return Some(Value::unknown());
        }
        let mut behavior = invocation.apply_rules();
        if entry.is_none() {
            behavior.trust = Some(default);
        }
        behavior.trust = behavior.trust.min(Some(limit));
        let risks = self.risks_without_discard(&behavior);
        self.risks |= risks;
        if entry.is_none() && default == Trust::None {
            self.search_arguments(arguments)?;
        }
        let before = self.state.clone();
        let mut output =
            self.nested(|this| this.call(line, &invocation, &behavior, input, entry.is_some()))?;
        if may_change_shell {
            self.run_unknown_code()?;
        }
        // Another spelling, such as `/usr/bin/cd`, is not the built-in command.
        if !self.data.programs.subcommands.contains_key(&program.text) {
            self.merge(&before)?;
            output.guess_if(is_file || directory.is_none());
        }
        Some(output)
    }

    /// Finds the risks that a command has if the shell expands its name as an alias.
    fn run_alias(&mut self, program: &Value, arguments: &[Value], input: Option<&Value>) -> Option<()> {
        // Without its entry, an alias is not expanded again in its own text.
        let exact = self.aliases.remove_entry(&program.text);
        // PowerShell ignores case.
        let alias = exact.or_else(|| self.aliases.remove_entry(&program.text.to_ascii_lowercase()));
        let Some((name, text)) = alias else {
            return Some(());
        };
        let quoted = arguments
            .iter()
            .map(|word| format!(" '{}'", word.text.replace('\'', r"'\''")));
        let script: String = std::iter::once(text.clone()).chain(quoted).collect();
        self.search_for(specific_risks(), |this| this.script(&script, input))?;
        self.aliases.insert(name, text);
        self.state.is_volatile = true;
        self.run_unknown_code()
    }

    fn run_guess(&mut self, program: &Value, arguments: &[Value]) -> Option<Value> {
        let is_haltgate = program.origin.has(Origin::HALTGATE);
        let name: String = if is_haltgate {
            "haltgate".into()
        } else {
            known_parts(&program.text)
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
        self.risks
            .insert_if(Signal::ShellRemoteScript, file.text.contains("://"));
        self.file(file, Use::Read, false)?;
        let contents = self.contents(file)?;
        self.risks
            .insert_if(Signal::ShellRemoteScript, contents.origin.has(Origin::NETWORK));
        let first_line = contents.text.lines().next().unwrap_or_default();
        let is_shell = language.map_or(
            !first_line.starts_with("#!") || first_line.ends_with("sh"),
            |role| *role == Role::Shell,
        );
        // The names of the files in an archive are not known.
        self.risks
            .insert_if(Signal::ShellRemoteScript, is_shell && self.has_unpacked_download);
        // Passing unresolved code through a file must not make it trusted. Downloaded code already
        // has a more specific risk.
        let written = self.written.get(file.file_name());
        let generated = written.filter(|code| !code.origin.has(Origin::NETWORK));
        let mut risks = specific_risks();
        risks.insert_if(Signal::ShellUnresolved, generated.is_some());
        let is_hidden = generated.is_some_and(Value::has_unknown_line);
        let is_decoded =
            is_shell && generated.is_some_and(|code| code.has_unknown_code_from(Origin::COMPUTED));
        self.risks.insert_if(Signal::ShellTooComplex, is_decoded);
        self.unresolved_if(is_hidden);
        if is_shell && self.written.contains_key(file.file_name()) {
            // Without its entry, a script that runs itself is not analyzed again.
            let entry = self.written.remove_entry(file.file_name());
            self.search_for(risks, |this| this.in_new_shell(&[], &contents.text, None))?;
            self.written.extend(entry);
        }
        let is_stream = file.text.starts_with("/dev/") || file.text.starts_with("/proc/");
        self.unresolved_if(is_stream || file.is_unknown());
        let script = self.written.get(file.file_name());
        self.risks.insert_if(
            Signal::ShellTooComplex,
            is_shell && is_stream && script.is_none_or(Value::is_unreadable_script),
        );
        Some(!is_stream && self.is_in_workspace(file)?)
    }

    fn call<'c>(
        &mut self,
        line: &[Value],
        invocation: &'c Invocation<'c>,
        behavior: &'c Behavior,
        input: Option<&'c Value>,
        has_entry: bool,
    ) -> Option<Value> {
        let groups = assign_roles(behavior, invocation.operands());
        let mut call = Call {
            invocation,
            behavior,
            groups: &groups,
            has_entry,
            input,
            trust: behavior.trust.unwrap_or_default(),
            spelled: Vec::new(),
            output: None,
            origin: input.map(|input| input.origin).unwrap_or_default(),
        };
        let (outer_risks, before) = (std::mem::take(&mut self.risks), self.state.clone());
        let result = self
            .check_arguments(&mut call, line.get(1..)?)
            .and_then(|()| self.apply_roles(&mut call));
        let own_risks = self.risks | behavior.risks;
        self.risks |= outer_risks;
        result?;
        self.check_inline_code(&call, line)?;
        self.check_discard(&call)?;
        self.check_replaced_targets(&call)?;
        self.check_package_scripts(&call, line)?;
        self.check_verbs(&call, line)?;
        if self.is_local_read(&call, line.first()?) {
            call.trust = Trust::Workspace;
        }
        if own_risks.has(Signal::ShellEgress) {
            let sends_variable = input.is_some_and(|input| input.origin.has(Origin::SECRET_VARIABLE));
            self.risks.insert_if(
                Signal::ShellSecretToNetwork,
                call.origin.has(Origin::SECRET_OUTPUT) || sends_variable,
            );
            self.risks.insert_if(
                Signal::ShellReverseShell,
                call.origin.has(Origin::INTERACTIVE_SHELL),
            );
            call.origin = Origin::NETWORK;
            self.remember_downloads(&call, own_risks.has(Signal::ShellDownload));
        } else if line
            .iter()
            .chain(input)
            .any(|value| value.origin.has(Origin::SECRET_VARIABLE))
        {
            self.record(Trust::None, false);
        }
        self.has_unpacked_download |=
            behavior.output == Some(Output::Files) && call.origin.has(Origin::NETWORK);
        // A trusted tool runs the code of the project in its working directory.
        let only_uses_operands = call.groups.iter().any(|group| {
            matches!(
                group.role,
                Some(Role::Write | Role::Create | Role::Delete | Role::Move | Role::Target)
            )
        });
        self.note_side_effects(&call, only_uses_operands);
        if behavior.trust == Some(Trust::Workspace)
            && !only_uses_operands
            && !self.is_in_workspace(&Value::new(".", Certainty::Exact))?
        {
            call.trust = Trust::None;
        }
        let is_listed = self.is_command_listed(line, &call.spelled)?;
        if !is_listed || invocation.entry.is_remote {
            self.assume_known(&mut call, line)?;
        }
        if call.values_with(&Role::Cwd).next().is_some() {
            self.state.directories = before.directories.clone();
        }
        // A wrapper sets variables only for the command that it runs.
        if call.has_role(&Role::Assign) && call.groups.len() > 1 {
            self.state.variables = before.variables;
        }
        self.apply_effect(&call)?;
        self.record(call.trust, is_listed);
        let mut output = match call.output.take() {
            Some(output) => output,
            None if call.has_role(&Role::Search) && behavior.output.is_none() => search_results(&call),
            None => self.output(behavior.output, invocation.operands(), input)?,
        };
        if behavior.output == Some(Output::Temporary) && !is_plain_mktemp(line) {
            output = self.choose(None, vec![output, Value::default()])?;
        }
        // Options can change the text, or send it elsewhere.
        output.guess_if(
            matches!(behavior.output, Some(Output::Input | Output::Format)) && !invocation.options.is_empty(),
        );
        output.origin.add_if(Origin::COMPUTED, call.transforms_text());
        call.origin.remove(Origin::GUESS);
        call.origin.remove(Origin::ENDLESS);
        output.origin.add(call.origin);
        Some(output)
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

/// Returns a value that represents any file below the directories that a command searches.
pub(super) fn search_results(call: &Call<'_>) -> Value {
    let roots: Vec<_> = call
        .values_with(&Role::Search)
        .map(|root| root.with_text(format!("{}/*", root.text)))
        .collect();
    let mut results = if roots.is_empty() {
        Value::new("./*", Certainty::Likely)
    } else {
        Value::join(&roots).with_text(Vec::from_iter(roots.iter().map(|root| root.text.as_str())).join("\n"))
    };
    results.has_wildcard = true;
    results.origin = call.origin;
    results.origin.add(Origin::SEARCH);
    results.into_likely()
}

/// Returns whether the arguments of `mktemp` are known to be valid. If it fails, it prints nothing.
fn is_plain_mktemp(line: &[Value]) -> bool {
    let is_name = |name: &str| {
        name.len() <= 64
            && name
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
    };
    let words = Vec::from_iter(line.iter().skip(1).map(|word| word.text.as_str()));
    let (mut rest, mut has_directory) = (words.as_slice(), false);
    loop {
        rest = match rest {
            [] => return true,
            ["-d" | "--directory" | "-q", rest @ ..] => rest,
            ["-t" | "-dt", rest @ ..] | ["-p", "/tmp", rest @ ..] => {
                has_directory = true;
                rest
            }
            [option, rest @ ..] if option.strip_prefix("--suffix=").is_some_and(is_name) => rest,
            [template] => {
                let mut directories = ["/tmp/", "${TMPDIR}//"].into_iter().filter(|_| !has_directory);
                let name = directories.find_map(|directory| template.strip_prefix(directory));
                let name = name.unwrap_or(template);
                return is_name(name) && name.ends_with("XXX") && !name.starts_with('-');
            }
            _ => return false,
        };
    }
}
