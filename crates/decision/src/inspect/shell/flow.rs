//! Walks the syntax tree, and tracks variables, the working directory and the data in pipes.
//!
//! Where control flow joins, the states of all branches are merged. For example, `cd build; rm a`
//! is checked in two directories because the `cd` can fail, and `cd build && rm a` only in one.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::data::{Role, Trust, matches_any};
use super::files::Use;
use super::syntax::{self, Body, Clarity, Command, Condition, Part, Pipeline, Redirect, Word};
use super::value::{Certainty, Value};
use super::{Analyzer, parse};
use crate::inspector_signal::Signal;

/// The maximum number of possible working directories. Any further ones become one unknown one.
const DIRECTORIES_MAX: usize = 8;

/// What is known about the shell at one point of a script.
#[derive(Clone, PartialEq)]
pub(super) struct State {
    /// The possible working directories, the most likely first. `None` is an unknown directory.
    pub directories: Rc<[Option<String>]>,
    pub variables: Rc<BTreeMap<String, Value>>,
}

impl State {
    pub fn new(directory: Option<&str>) -> Self {
        Self {
            directories: Rc::new([directory.map(String::from)]),
            variables: Rc::default(),
        }
    }

    pub fn directory_value(&self) -> Value {
        match self.directories.first() {
            Some(Some(directory)) => Value::new(directory, Certainty::Likely),
            _ => Value::unknown(),
        }
    }

    /// Makes this state also cover `other`.
    fn merge(&mut self, other: &Self) {
        self.merge_directories(&other.directories);
        if Rc::ptr_eq(&self.variables, &other.variables) {
            return;
        }
        let variables = Rc::make_mut(&mut self.variables);
        for (name, value) in variables.iter_mut() {
            if other.variables.get(name) != Some(value) {
                value.certainty = value.certainty.max(Certainty::Likely);
            }
        }
        for (name, theirs) in other.variables.iter() {
            let ours = variables
                .entry(name.clone())
                .or_insert_with(|| theirs.clone().into_likely());
            ours.origin.add(theirs.origin);
            // The text is still used to find risks.
            if ours.text != theirs.text || theirs.is_unknown() {
                ours.certainty = Certainty::Unknown;
            }
        }
    }

    fn merge_directories(&mut self, others: &Rc<[Option<String>]>) {
        if !Rc::ptr_eq(&self.directories, others) {
            let new = others.iter().filter(|other| !self.directories.contains(other));
            let mut all: Vec<_> = self.directories.iter().chain(new).cloned().collect();
            if all.len() > DIRECTORIES_MAX {
                all.truncate(DIRECTORIES_MAX - 1);
                all.push(None);
            }
            self.directories = all.into();
        }
    }

    /// Estimates the cost of copying or merging the variables.
    fn size(&self) -> usize {
        self.variables
            .values()
            .map(|value| 4 + value.text.len() / 32)
            .sum()
    }
}

impl Analyzer<'_> {
    /// Analyzes a script that reads `input`, and returns its output. An input of `None` is the
    /// terminal or whatever else the agent's shell reads.
    pub(super) fn script(&mut self, text: &str, input: Option<&Value>) -> Option<Value> {
        self.fuel.take(text.len() + 32)?;
        let script = parse::parse(text)?;
        self.inexact_if(script.clarity == Clarity::Inexact);
        self.unresolved_if(script.clarity == Clarity::Ambiguous);
        self.list(&script.list, input)
    }

    pub(super) fn list(&mut self, list: &[Pipeline<'_>], input: Option<&Value>) -> Option<Value> {
        let mut output = Value::default();
        // `self.state` is the state if the previous pipeline succeeded, and this one if it failed.
        let mut failed = self.state.clone();
        // The state before the current sequence of `&&` and `||`.
        let mut start = self.state.clone();
        for pipeline in list {
            let skipped = match pipeline.condition {
                Condition::Always => {
                    self.merge(&failed)?;
                    start = self.state.clone();
                    None
                }
                Condition::OnSuccess => Some(failed),
                Condition::OnFailure => Some(std::mem::replace(&mut self.state, failed)),
            };
            let before = self.state.clone();
            output.append(&self.nested(|this| this.pipeline(&pipeline.commands, input))?);
            failed = self.state.clone();
            failed.merge_directories(&before.directories);
            self.fuel
                .take(self.merge_cost(&before) + output.text.len() / 4096)?;
            // A failed redirection skips the command. Only some shells run the last command of a
            // pipeline in the current process.
            if !matches!(pipeline.commands.as_slice(), [only] if only.redirects.is_empty()) {
                failed.merge(&before);
            }
            if pipeline.is_negated {
                std::mem::swap(&mut self.state, &mut failed);
            }
            match (skipped, pipeline.condition) {
                (Some(skipped), Condition::OnSuccess) => {
                    self.fuel.take(self.merge_cost(&skipped))?;
                    failed.merge(&skipped);
                }
                (Some(skipped), _) => self.merge(&skipped)?,
                (None, _) => {}
            }
            if pipeline.is_background {
                (self.state, failed) = (start.clone(), start.clone());
            }
        }
        self.merge(&failed)?;
        Some(output)
    }

    /// Makes the current state also cover `other`.
    pub(super) fn merge(&mut self, other: &State) -> Option<()> {
        self.fuel.take(self.merge_cost(other))?;
        self.state.merge(other);
        Some(())
    }

    fn merge_cost(&self, other: &State) -> usize {
        let is_shared = Rc::ptr_eq(&self.state.variables, &other.variables);
        if is_shared {
            1
        } else {
            self.state.size() + other.size()
        }
    }

    fn pipeline(&mut self, commands: &[Command<'_>], input: Option<&Value>) -> Option<Value> {
        let (last, others) = commands.split_last()?;
        let outer_reads = std::mem::take(&mut self.pipeline_reads);
        let mut piped = None;
        for command in others {
            piped = Some(self.in_subshell(|this| this.command(command, piped.as_ref().or(input)))?);
        }
        let before = self.state.clone();
        let output = self.command(last, piped.as_ref().or(input))?;
        if !others.is_empty() {
            self.merge(&before)?;
        }
        self.pipeline_reads = outer_reads;
        Some(output)
    }

    fn command(&mut self, command: &Command<'_>, input: Option<&Value>) -> Option<Value> {
        self.fuel.take(32)?;
        let (mut redirected, mut targets) = (None, Vec::new());
        for redirect in &command.redirects {
            self.redirect(redirect, &mut redirected, &mut targets)?;
        }
        let output = self.body(&command.body, redirected.as_ref().or(input))?;
        let overwrites = matches!(
            command.redirects.as_slice(),
            [Redirect::Write(_)] | [Redirect::Read(_), Redirect::Write(_)]
        );
        let is_blank = output.text.trim().is_empty() && matches!(command.body, Body::Simple { .. });
        for target in &targets {
            // The shell empties the target before the command reads it, as in `sort a > a`.
            if overwrites && (is_blank || target.has_wildcard || self.pipeline_reads.contains(&target.text)) {
                self.truncate(target)?;
            }
            self.fuel.take(output.text.len() / 8)?;
            self.written
                .entry(target.file_name().to_owned())
                .or_default()
                .append(&output);
        }
        Some(output)
    }

    /// Checks a redirection. It sets `input` or adds to `targets`, the files that are written.
    fn redirect(
        &mut self,
        redirect: &Redirect<'_>,
        input: &mut Option<Value>,
        targets: &mut Vec<Value>,
    ) -> Option<()> {
        let (word, usage) = match redirect {
            Redirect::HereString(word) => return self.expand_text(word).map(|text| *input = Some(text)),
            Redirect::HereDocument(text) => {
                let word = text.get().map_or([].as_slice(), Vec::as_slice);
                return self.expand_text(word).map(|text| *input = Some(text));
            }
            Redirect::Duplicate(word) => {
                if matches!(word.as_slice(), [Part::Bare(digit)] if digit.len() == 1 && digit.parse::<u8>().is_ok())
                {
                    return Some(());
                }
                // Bash expands the name of the file a second time.
                self.unresolved_if(true);
                (word, Use::Write)
            }
            Redirect::Read(word) => (word, Use::Read),
            Redirect::Write(word) => (word, Use::Write),
            Redirect::Append(word) => (word, Use::Create),
        };
        for file in self.expand_words(std::slice::from_ref(word))? {
            if file.text.starts_with("/dev/tcp/") || file.text.starts_with("/dev/udp/") {
                self.risks |= Signal::ShellReverseShell;
                self.contact(&file.text.get("/dev/tcp/".len()..)?.replace('/', ":"))?;
            }
            self.file(&file, usage, false)?;
            if usage == Use::Read {
                *input = Some(self.contents(&file)?);
                self.pipeline_reads.insert(file.text);
            } else if !file.text.starts_with("/dev/") {
                targets.push(file);
            }
        }
        Some(())
    }

    fn body(&mut self, body: &Body<'_>, input: Option<&Value>) -> Option<Value> {
        match body {
            Body::Simple { assignments, words } => self.simple_command(assignments, words, input),
            Body::Subshell(list) => self.in_subshell(|this| this.list(list, input)),
            Body::Group(list) => self.list(list, input),
            Body::Branches(words, lists) => {
                words
                    .iter()
                    .try_for_each(|word| self.expand_text(word).map(drop))?;
                let mut output = Value::default();
                for list in lists {
                    output.append(&self.optional(|this| this.list(list, input))?);
                }
                Some(output)
            }
            Body::Loop(list) => {
                let before = self.state.clone();
                let output = self.iteration(list, input)?;
                // A second pass finds the risks that depend on the effects of the first.
                if self.state.directories != before.directories {
                    self.iteration(list, input)?;
                }
                Some(output)
            }
            Body::For(name, words, list) => {
                let mut output = Value::default();
                let mut values = self.expand_words(words)?;
                // An inexact word may expand to any number of words.
                self.inexact_if(values.is_empty());
                values.extend(values.is_empty().then(Value::unknown));
                let before = self.state.clone();
                for value in values {
                    self.assign(
                        name,
                        if value.has_wildcard {
                            value.into_likely()
                        } else {
                            value
                        },
                        false,
                        true,
                    )?;
                    output.append(&self.iteration(list, input)?);
                }
                // `break` can end the loop at any of the values.
                self.set_variable(name, Value::unknown())?;
                self.merge(&before)?;
                Some(output)
            }
            Body::Function(name, body) => {
                // The body is analyzed here and not at each call, so the analysis is not exact.
                self.inexact_if(true);
                self.risks
                    .insert_if(Signal::ShellForkBomb, forks_itself(name, body));
                self.functions.insert(name.clone());
                self.optional(|this| this.nested(|this| this.command(body, None)))?;
                Some(Value::default())
            }
        }
    }

    /// Analyzes something that may or may not run.
    pub(super) fn optional(&mut self, analyze: impl FnOnce(&mut Self) -> Option<Value>) -> Option<Value> {
        let before = self.state.clone();
        let output = analyze(self)?;
        self.merge(&before)?;
        Some(output)
    }

    fn iteration(&mut self, list: &[Pipeline<'_>], input: Option<&Value>) -> Option<Value> {
        let was_repeated = std::mem::replace(&mut self.is_repeated, true);
        let output = self.optional(|this| this.list(list, input));
        self.is_repeated = was_repeated;
        output
    }

    fn simple_command(
        &mut self,
        assignments: &[Word<'_>],
        words: &[Word<'_>],
        input: Option<&Value>,
    ) -> Option<Value> {
        let line = self.expand_words(words)?;
        let before = (!assignments.is_empty() && !line.is_empty()).then(|| self.state.clone());
        for word in assignments {
            let assignment = self.expand_text(word)?;
            // `IFS=… read` affects only how that command splits its input.
            if !(assignment.text.starts_with("IFS=") && self.reads_variables(&line)) {
                self.assignment(&assignment, !line.is_empty(), false)?;
            }
        }
        let output = self.run(&line, input, false)?;
        // Whether an assignment before a command lasts depends on the command and on the shell.
        if let Some(before) = before {
            let directories = Rc::clone(&self.state.directories);
            self.merge(&before)?;
            self.state.directories = directories;
        }
        Some(output)
    }

    /// Returns whether a command reads its input into variables.
    fn reads_variables(&self, line: &[Value]) -> bool {
        let entry = line
            .first()
            .and_then(|program| self.data.programs.subcommand(&program.text));
        let operands = entry.and_then(|entry| entry.behavior.operands.as_ref());
        operands.is_some_and(|operands| operands.roles == [Role::Variable])
            && entry.is_some_and(|entry| entry.behavior.stdin == Some(Role::Text))
    }

    /// Analyzes `name=value`. `is_argument` is true if it is an argument of a command such as
    /// `export`, where a name alone exports the current value.
    pub(super) fn assignment(
        &mut self,
        assignment: &Value,
        is_exported: bool,
        is_argument: bool,
    ) -> Option<()> {
        let (name, mut value) = match assignment.text.split_once('=') {
            Some((name, text)) => (name, assignment.with_text(text)),
            None => {
                let current = self.state.variables.get(&assignment.text).cloned();
                (assignment.text.as_str(), current.unwrap_or_else(Value::unknown))
            }
        };
        // dash splits the arguments of `export` into words.
        self.inexact_if(is_argument && (value.may_split || value.has_wildcard));
        if name.ends_with('+') {
            value = Value::unknown();
            self.inexact_if(true);
        }
        self.assign(name.trim_end_matches('+'), value, is_exported, is_argument)
    }

    /// Judges an assignment and stores the value. `is_implicit` is true if the assignment is part of
    /// a loop or a command, so that a harmless one needs no entry of its own on the allowlist.
    pub(super) fn assign(
        &mut self,
        name: &str,
        value: Value,
        is_exported: bool,
        is_implicit: bool,
    ) -> Option<()> {
        self.fuel.take(256 + name.len() * 16 + value.text.len() / 4)?;
        let (variables, text) = (&self.data.variables, format!("{name}={}", value.text));
        let is_harmless = variables.harmless.iter().any(|pattern| {
            let has_value = pattern.contains('=');
            super::data::matches(pattern, if has_value { &text } else { name })
                && (!has_value || value.is_exact())
        });
        let is_dangerous = !is_harmless && matches_any(&variables.dangerous, name);
        self.unresolved_if(
            is_dangerous || !name.is_empty() && !syntax::is_name(name) || hides_command(&value.text),
        );
        // A variable with an uppercase name might already be exported.
        let is_local = !is_exported && !name.contains(|c: char| c.is_ascii_uppercase());
        let trust = if is_harmless || is_local {
            Trust::ReadOnly
        } else {
            Trust::Workspace
        };
        let is_listed =
            is_implicit && trust == Trust::ReadOnly || self.is_assignment_listed(name, &text, trust)?;
        self.record(trust, is_listed);
        // The body of a loop is analyzed with the values from before the loop.
        self.inexact_if(self.is_repeated);
        if is_exported {
            self.mention(&value.text, false)?;
        }
        self.set_variable(name, value)
    }

    pub(super) fn set_variable(&mut self, name: &str, value: Value) -> Option<()> {
        self.fuel.take(self.state.size())?;
        Rc::make_mut(&mut self.state.variables).insert(name.to_owned(), value);
        Some(())
    }
}

/// Returns whether text has the form `name[$(command)]`. Shells run the command if they evaluate
/// the text as a number or as the name of a variable.
pub(super) fn hides_command(text: &str) -> bool {
    let subscript = text
        .split_once('[')
        .filter(|(name, _)| !name.contains(char::is_whitespace));
    subscript.is_some_and(|(name, rest)| {
        name.ends_with(syntax::is_name_character)
            && !rest.contains('\n')
            && (rest.contains("$(") || rest.contains('`'))
    })
}

/// Returns whether the body of a function runs the function in a pipeline or in the background.
fn forks_itself(name: &str, body: &Command<'_>) -> bool {
    let (Body::Group(list) | Body::Subshell(list)) = &body.body else {
        return false;
    };
    let forking = list
        .iter()
        .filter(|pipeline| pipeline.is_background || pipeline.commands.len() > 1);
    forking
        .flat_map(|pipeline| &pipeline.commands)
        .any(|command| match &command.body {
            Body::Simple { words, .. } => {
                words.first().and_then(|word| syntax::literal(word)).as_deref() == Some(name)
            }
            _ => false,
        })
}
