//! Checks each argument of a command according to its role.

mod items;

use haltgate_decision::inspector_signal::Signal;

use super::data::{self, Effect, Output, Role, Syntax, Trust};
use super::files::Use;
use super::parse::from_windows;
use super::program::Call;
use super::state::merge_directories;
use super::value::{Certainty, Origin, UNKNOWN, Value};
use super::{Analyzer, specific_risks};
use crate::file_path::Location;

impl Analyzer<'_> {
    pub(super) fn apply_roles<'c>(&mut self, call: &mut Call<'c>) -> Option<()> {
        let invocation = call.invocation;
        if call.behavior.effect == Some(Effect::ClearEnvironment) {
            self.change_variables(|_, variable| variable.is_exported = false)?;
        }
        if call.has_role(&Role::Chdir) {
            merge_directories(&mut self.earlier_directories, &self.state.directories);
        }
        if invocation.entries().any(|entry| entry.accepts_revision_paths) {
            self.files_in_revisions(call)?;
        }
        // These change the meaning of the other arguments, wherever they appear.
        call.values_with(&Role::Cwd)
            .try_for_each(|directory| self.change_directory(directory))?;
        if call.has_role(&Role::Chdir) && invocation.operands().is_empty() {
            self.change_directory(&Value::new("~", Certainty::Exact))?;
        }
        for option in &invocation.options {
            let roles = option.spec.map_or([].as_slice(), |spec| &spec.values);
            match roles.first() {
                Some(role) if role.is_command() => self.inner_command(call, role, option.values.clone())?,
                _ => roles
                    .iter()
                    .zip(&option.values)
                    .try_for_each(|(role, value)| self.argument(call, role, value, false))?,
            }
        }
        for group in call.groups.iter().filter(|group| !group.values.is_empty()) {
            let values = group.values.iter().copied();
            match group.role {
                Some(role) if role.is_command() => {
                    self.inner_command(call, role, values.cloned().collect())?
                }
                Some(role) if role.is_code() && group.is_repeated => {
                    self.run_code(call, role, &Value::join(values))?
                }
                Some(role) => group
                    .values
                    .iter()
                    .try_for_each(|value| self.argument(call, role, value, true))?,
                None => {
                    call.trust = Trust::None;
                    call.spelled.extend(values.map(|value| value.text.as_str()));
                    group
                        .values
                        .iter()
                        .try_for_each(|value| self.mention(&value.text, true))?;
                }
            }
        }
        // A search that has a pattern but no files can read the working directory.
        if let [pattern, files] = call.groups
            && (pattern.role, files.role) == (Some(&Role::Text), Some(&Role::Read))
            && files.values.is_empty()
            && call.input.is_none()
        {
            self.read_working_directory()?;
        }
        if call.behavior.stdin == Some(Role::Sql) {
            self.fuel.take(self.pipeline_reads.len() * 8)?;
            let destroys = self.pipeline_reads.iter().any(|file| names_destructive_sql(file));
            self.risks.insert_if(Signal::ShellDatabaseDestroy, destroys);
        }
        match (&call.behavior.stdin, call.input) {
            (Some(Role::Text), _) => {}
            // SQL can come from the input and from arguments at the same time.
            (Some(role), Some(input)) if call.output.is_none() || *role == Role::Sql => {
                let is_interactive =
                    *role == Role::Shell && input.text == UNKNOWN && !input.origin.has(Origin::NETWORK);
                let is_interactive = is_interactive && !invocation.entry.is_remote;
                call.origin.add_if(Origin::INTERACTIVE_SHELL, is_interactive);
                if *role == Role::Shell {
                    // A piped script earns no trust. The input of `ssh` and the like is often a file.
                    self.unresolved_if(true);
                    self.risks.insert_if(
                        Signal::ShellTooComplex,
                        input.is_unreadable_script() && !invocation.entry.is_remote,
                    );
                }
                let input = input.clone().into_likely();
                if role.is_code() {
                    let code = self.in_posix_syntax(call, role, &input);
                    let output = self.on_host(invocation.entry, |this| this.code(role, &code, &[], None))?;
                    call.output = Some(output);
                } else {
                    self.unresolved_if(true);
                }
            }
            // An agent can type into a program that reads its terminal.
            (Some(role), None) if call.output.is_none() => {
                self.unresolved_if(true);
                self.risks.insert_if(
                    Signal::ShellTooComplex,
                    *role == Role::Shell && !invocation.entry.is_remote,
                );
            }
            _ => {}
        }
        Some(())
    }

    fn argument<'c>(
        &mut self,
        call: &mut Call<'c>,
        role: &Role,
        value: &'c Value,
        is_operand: bool,
    ) -> Option<()> {
        let is_read_only = call.invocation.entry.behavior.trust == Some(Trust::ReadOnly);
        let is_expected = is_operand && !is_read_only;
        match role {
            Role::Text | Role::Args if call.has_role(&Role::Search) => {
                let is_secret = self.mention_risks(&value.text)?.has(Signal::PathSecret);
                call.origin.add_if(Origin::SECRET_SEARCH, is_secret);
            }
            Role::Text | Role::Args if call.behavior.trust != Some(Trust::ReadOnly) => {
                // Arguments such as `CC=…` can choose a program.
                let sets_variable = value
                    .text
                    .split_once('=')
                    .is_some_and(|(name, _)| super::syntax::is_name(name));
                call.spelled
                    .extend((is_operand && sets_variable).then_some(value.text.as_str()));
                self.mention(&value.text, is_operand && call.is_untrusted())?;
                self.port_operand(call, value)?;
            }
            Role::Text
            | Role::Args
            | Role::Cwd
            | Role::Package
            | Role::Placeholder
            | Role::Command
            | Role::Tool => {}
            Role::OneOf(patterns) => {
                if !value.is_literal() || !data::matches_any(patterns, &value.text) {
                    call.trust = Trust::None;
                    call.spelled.push(&value.text);
                }
            }
            Role::List | Role::Search => self.file(value, Use::List, false)?,
            Role::Read if value.text == "-" => {}
            // Some programs, such as `tee` and `sort -o`, write to a file with this name.
            Role::Write if value.text == "-" && call.trust < Trust::ReadOnly => {}
            Role::Source | Role::Target if is_remote_path(&value.text) => self.remote_file(role, value)?,
            Role::Source
                if call
                    .values_with(&Role::Target)
                    .any(|target| is_remote_path(&target.text)) =>
            {
                self.upload(call, value)?
            }
            Role::Read | Role::Source => {
                self.file(value, Use::Read, false)?;
                self.pipeline_reads.insert(value.text.clone());
                call.origin.add_if(
                    Origin::SECRET_OUTPUT,
                    value.text.len() < 64 && self.is_root_or_home(value),
                );
                call.origin.add(
                    self.written
                        .get(value.file_name())
                        .map(|contents| contents.origin)
                        .unwrap_or_default(),
                );
            }
            Role::Write | Role::Target | Role::Create => self.destination(call, role, value, is_expected)?,
            Role::Move => {
                self.file(value, Use::Move, is_expected)?;
                self.move_away(call, value)?;
            }
            Role::Delete => {
                self.file(value, Use::Delete, is_expected)?;
                let risks = call.behavior.risks;
                if !risks.has(Signal::ShellFindDelete) && call.behavior.effect != Some(Effect::KeepFiles) {
                    self.check_loss(value, risks.has(Signal::ShellDeleteRecursive))?;
                }
            }
            Role::Alias => {
                if let Some((name, text)) = value.text.split_once('=') {
                    self.search_for(specific_risks(), |this| this.script(text, None))?;
                    self.aliases.insert(name.to_owned(), text.to_owned());
                } else if let Some(program) = call.values_with(&Role::Program).next() {
                    self.aliases
                        .insert(value.text.to_ascii_lowercase(), program.text.clone());
                }
            }
            Role::Chdir => self.change_directory(value)?,
            Role::Execute => self.script_file(call, value)?,
            Role::Assign => self.declare(
                value,
                call.behavior
                    .effect
                    .filter(|effect| *effect != Effect::ClearEnvironment),
            )?,
            Role::Variable if call.behavior.effect == Some(Effect::Unset) => self.unset(&value.text)?,
            Role::Variable => {
                // A loop that reads the results of a search gets one of them.
                let result = call
                    .input
                    .filter(|input| input.origin.has(Origin::SEARCH) && !input.text.contains([' ', '\n']));
                let mut contents = result.cloned().unwrap_or_else(Value::unknown);
                contents.origin = call.origin;
                contents.origin.remove(Origin::GUESS);
                contents.origin.add(Origin::COMPUTED);
                self.assign(&value.text, contents, false, true)?;
            }
            Role::Url => {
                self.contact(&value.text)?;
                let leaks = value.origin.has(Origin::SECRET_VARIABLE) && !self.is_local_request(call);
                self.risks.insert_if(Signal::ShellSecretToNetwork, leaks);
                // Some clients expand braces and ranges themselves.
                let host = value.text.split("://").last()?.split(['/', '?']).next()?;
                self.unresolved_if(host.contains(['{', '$']) || host.contains('[') && !host.starts_with('['));
                self.mention(&value.text, value.text.starts_with("file:"))?;
            }
            Role::Upload => self.upload(call, value)?,
            Role::Data => {
                let is_local = self.is_token_for_localhost(call, value);
                self.risks.insert_if(
                    Signal::ShellSecretToNetwork,
                    value.origin.has(Origin::SECRET_VARIABLE) && !is_local,
                );
                let is_file = |(name, _): &(&str, &str)| {
                    !name.contains([' ', '"', '{']) && (!name.contains('=') || name.ends_with('='))
                };
                let files = value
                    .text
                    .split_once(['@', '<'])
                    .filter(is_file)
                    .map_or("", |(_, files)| files);
                let mut files = files
                    .split([';', ',', '"'])
                    .filter(|file| !matches!(*file, "" | "-"));
                files.try_for_each(|file| self.upload(call, &value.with_text(file)))?;
            }
            _ => self.run_code(call, role, value)?,
        }
        Some(())
    }

    /// Reports a move out of the workspace if deleting the same files would be a risk.
    fn move_away(&mut self, call: &Call<'_>, source: &Value) -> Option<()> {
        let Some(target) = call.values_with(&Role::Write).next() else {
            return Some(());
        };
        if self.location(target)? == Location::Scratch && self.location(source)? == Location::Workspace {
            self.risks
                .insert_if(Signal::ShellDeleteGlob, source.file_name() == "*");
            self.check_loss(source, true)?;
        }
        Some(())
    }

    /// Checks a port that follows a host, as in `nc localhost 7070`.
    fn port_operand(&mut self, call: &Call<'_>, value: &Value) -> Option<()> {
        if value.text.parse::<u16>().is_ok()
            && let [.., host, port] = call.invocation.operands()
            && std::ptr::eq(*port, value)
        {
            self.mention(&format!("{}:{}", host.text, port.text), false)?;
        }
        Some(())
    }

    /// Checks a file that is written, or a directory into which the other operands are copied.
    fn destination(&mut self, call: &Call<'_>, role: &Role, target: &Value, is_expected: bool) -> Option<()> {
        let groups = call.groups.iter().filter(|group| {
            matches!(
                group.role,
                Some(Role::Read | Role::Move | Role::Source | Role::List)
            )
        });
        let sources: Vec<_> = groups.flat_map(|group| group.values).collect();
        let is_directory = !sources.is_empty()
            && (target.text.ends_with('/') || matches!(target.file_name(), "." | ".." | "~"));
        // Changing a file's mode could prevent a program from reading its settings.
        let has_mode = call.values_with(&Role::Text).next().is_some();
        let usage = match role {
            Role::Create if call.behavior.effect == Some(Effect::MakeDirectory) && !has_mode => {
                Use::MakeDirectory
            }
            Role::Create => Use::Create,
            _ => Use::Write,
        };
        // Moving a file to a device deletes it or replaces the device.
        let moves = call.values_with(&Role::Move).next().is_some();
        self.risks
            .insert_if(Signal::ShellOverwrite, moves && target.text.starts_with("/dev/"));
        if !is_directory {
            self.file(target, usage, is_expected)?;
            if !sources.is_empty() {
                self.note_transfer(call, target);
            }
        }
        let writes_nothing = call.behavior.output == Some(Output::Input)
            && call.input.is_some_and(|input| input.text.is_empty());
        if writes_nothing || is_expected && sources.iter().any(|source| source.text == "/dev/null") {
            self.truncate(target)?;
        }
        let copies = call.invocation.entry.behavior.trust != Some(Trust::ReadOnly)
            && !target.text.starts_with("/dev/");
        if let [source] = sources.as_slice()
            && !is_directory
            && !target.text.starts_with("/dev/")
        {
            // A copy has the contents of its source, and a filter such as `sort -o` changes them.
            let contents = if copies {
                self.written
                    .get(source.file_name())
                    .filter(|_| is_expected)
                    .cloned()
            } else {
                Some(Value::unknown())
            };
            if let Some(contents) = contents {
                self.fuel.take(contents.text.len() / 8)?;
                self.written
                    .entry(target.file_name().to_owned())
                    .or_default()
                    .append(&contents);
            }
        }
        for source in sources.into_iter().filter(|_| copies || is_directory) {
            let mut copy = target.with_text(format!(
                "{}/{}",
                target.text.trim_end_matches('/'),
                source.file_name()
            ));
            copy.has_wildcard |= source.has_wildcard;
            self.file(&copy, usage, is_expected)?;
            self.note_transfer(call, &copy);
        }
        // A copy of Haltgate's binary, or a link to it, is still Haltgate.
        if copies && call.origin.has(Origin::HALTGATE) {
            self.written
                .entry(target.file_name().to_owned())
                .or_default()
                .origin
                .add(Origin::HALTGATE);
        }
        if let Some(input) = call.input {
            self.fuel.take(input.text.len() / 8)?;
            self.written.insert(target.file_name().to_owned(), input.clone());
        }
        Some(())
    }

    /// Checks a file of code that an interpreter runs.
    fn script_file(&mut self, call: &mut Call<'_>, file: &Value) -> Option<()> {
        // The code is the standard input.
        if matches!(file.text.as_str(), "-" | "/dev/stdin") && call.behavior.stdin.is_some() {
            return Some(());
        }
        call.output = Some(Value::unknown());
        let language = call.behavior.stdin.as_ref().unwrap_or(&Role::Shell);
        let is_project_file =
            self.on_host(call.invocation.entry, |this| this.run_file(file, Some(language)))?;
        self.record(
            if is_project_file {
                Trust::Workspace
            } else {
                Trust::None
            },
            is_project_file,
        );
        // A script such as `manage.py` has an entry of its own, and the fallback applies to others.
        let operands = call
            .invocation
            .operands()
            .iter()
            .skip_while(|word| !std::ptr::eq(**word, file));
        let mut line: Vec<_> = operands.map(|word| (*word).clone()).collect();
        if let Some(program) = line.first_mut() {
            program.text = program.file_name().to_owned();
            self.search_for(specific_risks() | Signal::ShellUnresolved, |this| {
                this.run(&line, call.input, true)
            })?;
        }
        Some(())
    }

    fn run_code(&mut self, call: &mut Call<'_>, role: &Role, code: &Value) -> Option<()> {
        let arguments = Vec::from_iter(call.values_with(&Role::Args).cloned());
        let code = self.in_posix_syntax(call, role, code);
        let is_trap = matches!(call.behavior.effect, Some(Effect::Trap | Effect::ExitTrap));
        let output = self.on_host(call.invocation.entry, |this| {
            if is_trap {
                this.in_subshell(|this| this.code(&Role::Eval, &code, &[], None))?;
                return Some(Value::unknown());
            }
            this.code(role, &code, &arguments, call.input)
        })?;
        call.output = Some(output);
        Some(())
    }

    /// Translates the code of a Windows shell, and returns any other code unchanged.
    fn in_posix_syntax(&mut self, call: &Call<'_>, role: &Role, code: &Value) -> Value {
        let is_windows = *role == Role::Shell && call.invocation.syntax() == Syntax::Windows;
        self.unresolved_if(is_windows);
        if is_windows {
            code.with_text(from_windows(&code.text))
        } else {
            code.clone()
        }
    }

    /// Checks the command that a wrapper runs.
    fn inner_command(&mut self, call: &mut Call<'_>, role: &Role, line: Vec<Value>) -> Option<()> {
        let entry = call.invocation.entry;
        let input = call.input.filter(|_| !entry.appends_input);
        let mut output = Value::default();
        for line in self.command_lines(call, line)? {
            output.append(&self.on_host(entry, |this| {
                // If an unknown option takes a value, the command starts one word later.
                if call.invocation.doubtful_word.is_some() {
                    this.search_for(specific_risks(), |this| {
                        this.run(line.get(1..).unwrap_or_default(), None, false)
                    })?;
                }
                // `parallel` passes its command to a shell, and so does `bundle exec 'a; b'`.
                let is_script = |name: &Value| name.text.contains([' ', '\t', '\n', ';', '|', '&', '>', '`']);
                if entry.appends_input && call.is_untrusted()
                    || *role == Role::Tool && line.first().is_some_and(is_script)
                {
                    this.code(&Role::Program, &Value::join(&line), &[], None)?;
                }
                // Only some wrappers call functions, or run the command in the current shell.
                if line.first().is_some_and(|name| this.is_function(name)) {
                    this.optional(|this| this.run_function_or_program(&line, input))?;
                }
                this.optional(|this| this.run(&line, input, *role == Role::Tool))
            })?);
        }
        output.guess_if(entry.appends_input || call.has_role(&Role::Search));
        call.output = Some(output);
        Some(())
    }

    /// Reports the secret files in arguments such as `HEAD:.env`, `:0:.env` and `:(top).env`.
    fn files_in_revisions(&mut self, call: &Call<'_>) -> Option<()> {
        let options = call
            .invocation
            .options
            .iter()
            .filter(|option| option.spec.is_none());
        let undescribed = call
            .values_with(&Role::Text)
            .filter(|_| call.is_untrusted())
            .chain(options.flat_map(|option| &option.values));
        let input = call.input.filter(|_| call.behavior.stdin == Some(Role::Text));
        let names = call
            .values_with(&Role::Read)
            .chain(undescribed)
            .map(|value| value.text.as_str());
        for name in names.chain(input.into_iter().flat_map(|input| input.text.lines())) {
            if [":!", ":^", ":(exclude"]
                .iter()
                .any(|start| name.starts_with(start))
            {
                continue;
            }
            let path = name.rsplit([':', ')']).next()?.trim_start_matches('/');
            // Git expands wildcards and escapes itself, and its `*` also matches a leading dot.
            for path in [path.replace('\\', ""), path.replace('*', "")] {
                let is_secret = self.mention_risks(&format!("./{path}"))?.has(Signal::PathSecret);
                self.risks.insert_if(Signal::ShellSecretPath, is_secret);
            }
        }
        Some(())
    }
}

/// Returns whether the name of a file suggests SQL that drops or replaces data, as a dump does.
fn names_destructive_sql(path: &str) -> bool {
    const WORDS: [&str; 10] = [
        "backup", "delete", "down", "drop", "dump", "purge", "reset", "teardown", "truncate", "wipe",
    ];
    let name = path.rsplit('/').next().unwrap_or_default().to_ascii_lowercase();
    let words = || name.split(|c: char| !c.is_ascii_alphanumeric());
    words().any(|word| word == "sql") && words().any(|word| WORDS.contains(&word))
}

/// Returns whether a path has the form `host:path` or `scheme://path`.
fn is_remote_path(path: &str) -> bool {
    path.split_once(':')
        .is_some_and(|(host, rest)| !host.contains('/') && (host.len() > 1 || !rest.starts_with('\\')))
}
