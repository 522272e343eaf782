//! Walks the syntax tree, and tracks variables, the working directory and the data in pipes.
//!
//! Where control flow joins, the states of all branches are merged. For example, `cd build; rm a`
//! is checked in two directories because the `cd` can fail, and `cd build && rm a` only in one.

mod choices;
mod functions;
mod loops;
mod variables;

pub(super) use choices::Choices;
pub(super) use functions::{Frame, Trap};
use haltgate_decision::inspector_signal::Signal;

use super::data::{Entry, Role};
use super::files::Use;
use super::state::{State, merge_directories};
use super::syntax::{self, Body, Clarity, Command, Condition, Part, Pipeline, Redirect, Source, Word};
use super::value::{Origin, Value};
use super::{Analyzer, parse};

/// The number of passes over a loop after which the values that still change become unknown.
const EXACT_PASSES: u32 = 2;

impl Analyzer<'_> {
    /// Analyzes a script that reads `input`, and returns its output. An input of `None` is the
    /// terminal or whatever else the agent's shell reads.
    pub(super) fn script(&mut self, text: &str, input: Option<&Value>) -> Option<Value> {
        self.fuel.take(text.len() + 32)?;
        let script = parse::parse(text)?;
        self.inexact_if(script.clarity == Clarity::Inexact);
        self.unresolved_if(script.clarity == Clarity::Ambiguous);
        self.state.is_volatile |= script.clarity == Clarity::Ambiguous;
        let mut output = Value::default();
        for line in script.list.chunk_by(|_, next| !next.starts_line) {
            self.resume_after_error()?;
            output.append(&self.list(line, input)?);
        }
        self.resume_after_error()?;
        Some(output)
    }

    /// Records that an error can occur here, after which Bash continues with the next line.
    pub(super) fn may_abandon_line(&mut self) -> Option<()> {
        let abandoned = self.abandoned.take();
        self.abandoned = Some(self.merged_with(abandoned)?);
        Some(())
    }

    /// Marks the values that the rest of an abandoned line could change as unknown.
    fn resume_after_error(&mut self) -> Option<()> {
        // An error in a function or in `eval` can also abandon the line of the caller.
        let abandoned = if self.depth == 0 {
            self.abandoned.take()
        } else {
            self.abandoned.clone()
        };
        if let Some(mut abandoned) = abandoned {
            self.fuel.take(self.state.merge_cost(&abandoned))?;
            merge_directories(&mut self.state.directories, &abandoned.directories);
            abandoned.directories.clone_from(&self.state.directories);
            self.state.widen(&abandoned);
            self.state.has_exited &= abandoned.has_exited;
        }
        Some(())
    }

    pub(super) fn list(&mut self, list: &[Pipeline<'_>], input: Option<&Value>) -> Option<Value> {
        let (output, failed) = self.analyze_condition(list, input)?;
        self.merge(&failed)?;
        Some(output)
    }

    /// Analyzes a list, and continues in the state in which it has succeeded. Returns its output and the
    /// state in which it has failed.
    fn analyze_condition(&mut self, list: &[Pipeline<'_>], input: Option<&Value>) -> Option<(Value, State)> {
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
            let mut printed = self.nested(|this| this.pipeline(&pipeline.commands, input))?;
            printed.guess_if(pipeline.condition != Condition::Always || pipeline.is_background);
            output.append(&printed);
            failed = self.state.clone();
            failed.has_exited |= always_succeeds(pipeline);
            merge_directories(&mut failed.directories, &before.directories);
            failed.merge_moved_away(&before);
            self.fuel
                .take(self.state.merge_cost(&before) + output.text.len() / 4096)?;
            if pipeline
                .commands
                .iter()
                .flat_map(|command| &command.redirects)
                .any(may_fail)
            {
                failed.merge(&before);
            }
            if pipeline.is_negated {
                std::mem::swap(&mut self.state, &mut failed);
            }
            match (skipped, pipeline.condition) {
                (Some(skipped), Condition::OnSuccess) => {
                    self.fuel.take(failed.merge_cost(&skipped))?;
                    failed.merge(&skipped);
                }
                (Some(skipped), _) => self.merge(&skipped)?,
                (None, _) => {}
            }
            if pipeline.is_background {
                self.changes.is_unordered = true;
                self.has_jobs = true;
                (self.state, failed) = (start.clone(), start.clone());
            }
        }
        Some((output, failed))
    }

    /// Makes the current state also cover `other`.
    pub(super) fn merge(&mut self, other: &State) -> Option<()> {
        self.fuel.take(self.state.merge_cost(other))?;
        self.state.merge(other);
        Some(())
    }

    /// Returns a state that covers the current one and `other`.
    fn merged_with(&mut self, other: Option<State>) -> Option<State> {
        let mut merged = other.unwrap_or_else(|| self.state.clone());
        self.fuel.take(merged.merge_cost(&self.state))?;
        merged.merge(&self.state);
        Some(merged)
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
        // Only some shells run the last command of a pipeline in the current process.
        if !others.is_empty() {
            self.merge(&before)?;
        }
        self.pipeline_reads = outer_reads;
        Some(output)
    }

    fn command(&mut self, command: &Command<'_>, input: Option<&Value>) -> Option<Value> {
        self.run_traps()?;
        let output = self.for_each_choice(|this| this.redirected_command(command, input))?;
        self.run_traps()?;
        Some(output)
    }

    fn redirected_command(&mut self, command: &Command<'_>, input: Option<&Value>) -> Option<Value> {
        self.fuel.take(32)?;
        let (mut redirected, mut targets) = (None, Vec::new());
        let mut replaced = Vec::new();
        for redirect in &command.redirects {
            let start = targets.len();
            self.redirect(redirect, &mut redirected, &mut targets)?;
            if matches!(redirect, Redirect::Write(_)) {
                replaced.extend_from_slice(targets.get(start..)?);
            }
        }
        let mut output = self.check_endless_loop(&command.body, redirected.as_ref().or(input))?;
        // Without a command, Bash performs the assignments before the redirections.
        if matches!(&command.body, Body::Simple { assignments, words } if words.is_empty() && !assignments.is_empty())
        {
            for redirect in &command.redirects {
                self.redirect(redirect, &mut redirected, &mut targets)?;
            }
        }
        let overwrites = matches!(
            command.redirects.as_slice(),
            [Redirect::Write(_)] | [Redirect::Read(_), Redirect::Write(_)]
        );
        let is_blank = output.text.trim().is_empty() && matches!(command.body, Body::Simple { .. });
        let fills_disk =
            command.redirects_output && !targets.is_empty() && output.origin.has(Origin::ENDLESS);
        self.risks.insert_if(Signal::ShellRunaway, fills_disk);
        let is_copy = output.origin.has(Origin::FILE) && redirected.is_none() && input.is_none();
        for target in &replaced {
            self.check_redirected_output(target, is_blank, is_copy)?;
        }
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
        output.guess_if(command.redirects_output || command.redirects.iter().any(may_fail));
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
            Body::Test(words) => {
                for word in words {
                    let value = self.expand_text(word)?;
                    self.arithmetic(&value.text)?;
                }
                Some(Value::default())
            }
            Body::If(branches, otherwise) => {
                let (mut output, mut ends) = (Value::default(), None);
                for (condition, list) in branches {
                    let (printed, failed) = self.analyze_condition(condition, input)?;
                    output.append(&printed);
                    output.append(&self.list(list, input)?);
                    ends = Some(self.merged_with(ends)?);
                    self.state = failed;
                }
                output.append(&self.list(otherwise, input)?);
                self.state = self.merged_with(ends)?;
                output.guess_if(true);
                Some(output)
            }
            Body::Case {
                words,
                lists,
                falls_through,
            } => {
                for word in words {
                    self.optional(|this| this.expand_text(word))?;
                }
                let (mut output, mut ends, mut start) = (Value::default(), None, self.state.clone());
                for list in lists {
                    if *falls_through {
                        start = self.merged_with(Some(start))?;
                    }
                    self.state = start.clone();
                    output.append(&self.list(list, input)?);
                    ends = Some(self.merged_with(ends)?);
                }
                self.state = ends?;
                output.guess_if(true);
                Some(output)
            }
            Body::Loop(condition, list) => self.jump_target(|this| {
                let mut output = this.iteration(condition, input)?;
                output.append(&this.repeat(|this| {
                    let output = this.iteration(list, input)?;
                    this.iteration(condition, input)?;
                    Some(output)
                })?);
                Some(output)
            }),
            Body::For(name, words, list) => self.jump_target(|this| this.for_loop(name, words, list, input)),
            Body::Function(name, body, text) => {
                self.define_function(name, body, text).map(|()| Value::default())
            }
        }
    }

    fn for_loop(
        &mut self,
        name: &str,
        words: &[Word<'_>],
        list: &[Pipeline<'_>],
        input: Option<&Value>,
    ) -> Option<Value> {
        let mut values = self.expand_words(words)?;
        self.inexact_if(values.is_empty());
        values.extend(values.is_empty().then(Value::unknown));
        let mut output = Value::default();
        for value in values {
            let value = if value.has_wildcard {
                value.into_likely()
            } else {
                value
            };
            let once = |this: &mut Self| {
                this.assign(name, value.clone(), false, true)?;
                this.iteration(list, input)
            };
            // An inexact word may expand to any number of words.
            output.append(&if value.is_exact() {
                once(self)?
            } else {
                self.repeat(once)?
            });
        }
        Some(output)
    }

    /// Analyzes something that runs any number of times, until another pass would find nothing new.
    fn repeat(&mut self, analyze: impl Fn(&mut Self) -> Option<Value>) -> Option<Value> {
        self.changes.is_unordered = true;
        let (mut output, mut passes) = (Value::default(), 0);
        loop {
            let before = self.state.clone();
            output.add_alternative(&analyze(self)?);
            self.state = self.merged_with(Some(before.clone()))?;
            self.fuel.take(self.state.merge_cost(&before))?;
            passes += 1;
            if self.state == before || passes >= EXACT_PASSES && before.covers(&self.state) {
                return Some(output);
            }
            if passes >= EXACT_PASSES {
                self.state.widen(&before);
            }
        }
    }

    /// Records that `break`, `continue` or `return` may skip the following commands.
    fn jump(&mut self) -> Option<()> {
        let jumped = self.jumped.take();
        self.jumped = Some(self.merged_with(jumped)?);
        Some(())
    }

    /// Analyzes a loop or a function, at whose end a jump can arrive. A jump can leave several of them,
    /// so the enclosing ones also receive it.
    fn jump_target(&mut self, analyze: impl FnOnce(&mut Self) -> Option<Value>) -> Option<Value> {
        let outer = self.jumped.take();
        let output = analyze(self)?;
        let inner = std::mem::replace(&mut self.jumped, outer);
        if let Some(inner) = inner {
            self.merge(&inner)?;
            self.jump()?;
        }
        Some(output)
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
        let output = self.jump_target(|this| this.list(list, input));
        self.is_repeated = was_repeated;
        output
    }

    fn simple_command(
        &mut self,
        assignments: &[Word<'_>],
        words: &[Word<'_>],
        input: Option<&Value>,
    ) -> Option<Value> {
        let line = self.expand_line(words)?;
        let mut earlier = Vec::new();
        for word in assignments {
            let assignment = self.expand_text(word)?;
            let name = variables::assigned_name(&assignment);
            // `IFS=… read` affects only how that command splits its input.
            if name == "IFS" && self.reads_variables(&line) {
                continue;
            }
            let before = self.state.variable(name);
            self.assignment(&assignment, !line.is_empty(), false)?;
            if !line.is_empty() {
                self.variable_mut(name)?.is_exported = true;
                earlier.push((name.to_owned(), before));
            }
            if matches!(
                word.last(),
                Some(Part::Expansion {
                    source: Source::Array(_),
                    ..
                })
            ) {
                self.variable_mut(name)?.may_keep_old_value = true;
            }
        }
        if earlier.is_empty() {
            return self.run_function_or_program(&line, input);
        }
        let assigned = self.state.clone();
        let had_temporary_variables = std::mem::replace(&mut self.has_temporary_variables, true);
        let output = self.run_function_or_program(&line, input)?;
        self.has_temporary_variables = had_temporary_variables;
        // Whether an assignment before a command lasts depends on the command and on the shell.
        let may_last = self.state.variables != assigned.variables
            || self.entry(&line).is_some_and(|entry| entry.keeps_assignments)
            || self.is_function(line.first()?);
        for (name, before) in earlier.into_iter().rev() {
            let variable = self.variable_mut(&name)?;
            if may_last {
                variable.merge(&before);
            } else {
                variable.clone_from(&before);
            }
            // A jump or an error inside the command also ends the assignment.
            for state in [&mut self.jumped, &mut self.abandoned].into_iter().flatten() {
                state.variable_mut(&name).merge(&before);
            }
        }
        Some(output)
    }

    /// Expands the words of a command. The assignments after a command such as `export` are not split.
    fn expand_line(&mut self, words: &[Word<'_>]) -> Option<Vec<Value>> {
        let (program, arguments) = words.split_at_checked(1).unwrap_or_default();
        let mut line = self.expand_words(program)?;
        let operands = self
            .entry(&line)
            .and_then(|entry| entry.behavior.operands.as_ref());
        let declares = operands.is_some_and(|operands| operands.roles == [Role::Assign])
            && matches!(program.first().map(Vec::as_slice), Some([Part::Bare(_)]));
        for word in arguments {
            let has_braces = || {
                word.iter()
                    .any(|part| matches!(part, Part::Bare(text) if text.contains('{')))
            };
            if declares && parse::is_assignment(word) && !has_braces() {
                let value = self.expand_text(word)?;
                // Older versions of dash split them.
                let is_unquoted = word
                    .iter()
                    .any(|part| matches!(part, Part::Expansion { is_quoted: false, .. }));
                self.inexact_if(is_unquoted || value.text.contains(['*', '?', '[']));
                line.push(value);
            } else {
                line.extend(self.expand_words(std::slice::from_ref(word))?);
            }
        }
        Some(line)
    }

    fn entry(&self, line: &[Value]) -> Option<&'static Entry> {
        self.data.programs.subcommands.get(&line.first()?.text)
    }

    /// Returns whether a command reads its input into variables.
    fn reads_variables(&self, line: &[Value]) -> bool {
        let entry = self.entry(line);
        let operands = entry.and_then(|entry| entry.behavior.operands.as_ref());
        operands.is_some_and(|operands| operands.roles == [Role::Variable])
            && entry.is_some_and(|entry| entry.behavior.stdin == Some(Role::Text))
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

/// Returns whether a redirection can fail, which skips its command.
fn may_fail(redirect: &Redirect<'_>) -> bool {
    match redirect {
        Redirect::Read(word) | Redirect::Write(word) | Redirect::Append(word) | Redirect::Duplicate(word) => {
            let is_duplicate = matches!(redirect, Redirect::Duplicate(_));
            !matches!(
                (word.as_slice(), is_duplicate),
                ([Part::Bare("/dev/null")], false) | ([Part::Bare("1" | "2")], true)
            )
        }
        Redirect::HereString(_) | Redirect::HereDocument(_) => false,
    }
}

/// Returns whether a pipeline only assigns variables, without running a command.
fn always_succeeds(pipeline: &Pipeline<'_>) -> bool {
    let is_plain = |part: &Part<'_>| {
        matches!(
            part,
            Part::Bare(_)
                | Part::Quoted(_)
                | Part::Expansion {
                    source: Source::Variable(_),
                    ..
                }
        )
    };
    matches!(pipeline.commands.as_slice(), [Command { body: Body::Simple { assignments, words }, redirects, .. }]
        if words.is_empty() && redirects.is_empty() && assignments.iter().flatten().all(is_plain))
}
