//! Reads and changes variables, including the changes that are not written as assignments.

use std::collections::BTreeSet;
use std::rc::Rc;

use super::functions::HOOK_LIST_SUFFIX;
use super::hides_command;
use crate::shell::data::{self, Effect, Role, Trust, matches_any};
use crate::shell::program::Call;
use crate::shell::state::{Variable, is_positional, merge_directories};
use crate::shell::value::{Certainty, Origin, Value};
use crate::shell::{Analyzer, syntax};

impl Analyzer<'_> {
    /// [Chooses](Self::choose) one of the values of a variable.
    pub fn variable(&mut self, name: &str) -> Option<Value> {
        let Some(variable) = self.state.variables.get(name).cloned() else {
            return self.inherited(name);
        };
        self.fuel.take(variable.size())?;
        let mut values = Vec::from_iter(variable.values.iter().flatten().cloned());
        if variable.values.contains(&None) {
            let inherited = self.inherited(name)?;
            // A variable that the script sets on another path is probably not set on this one.
            values.extend(inherited.is_unknown().then(Value::default));
            values.push(inherited);
        }
        let can_change = self.state.is_volatile || matches_any(&self.data.variables.automatic, name);
        values.extend(can_change.then(Value::unknown));
        self.choose(Some(name), values)
    }

    /// Returns the value of a variable that the script has not set.
    fn inherited(&mut self, name: &str) -> Option<Value> {
        Some(match name {
            "HOME" => Value::new("~", Certainty::Exact),
            "PWD" => self.working_directory()?,
            "IFS" => Value::new(" ", Certainty::Likely),
            // The path inspector knows the usual value, but the variable is often not set.
            "TMPDIR" => Value::new("${TMPDIR}/", Certainty::Likely),
            // `$!` is empty until a background job has started, and dash has no `$RANDOM`.
            "!" | "RANDOM" => self.choose(
                Some(name),
                vec![Value::new("12345", Certainty::Likely), Value::default()],
            )?,
            "?" | "#" | "$" => Value::new("12345", Certainty::Likely),
            _ => {
                let mut value = Value::new(format!("${{{name}}}"), Certainty::Unknown);
                let is_secret = matches_any(&self.data.variables.secret, name);
                value.origin.add_if(Origin::SECRET_VARIABLE, is_secret);
                value
                    .origin
                    .add_if(Origin::HALTGATE, name.starts_with("HALTGATE_"));
                value
            }
        })
    }

    /// [Chooses](Self::choose) one of the possible working directories.
    pub fn working_directory(&mut self) -> Option<Value> {
        let value = |directory: &Option<String>| match directory {
            Some(directory) => Value::new(directory, Certainty::Likely),
            None => Value::unknown(),
        };
        self.choose(Some("PWD"), self.state.directories.iter().map(value).collect())
    }

    /// Analyzes `name=value`. `is_argument` is true if it is an argument of a command such as
    /// `export`, where a name alone keeps the current value.
    pub fn assignment(&mut self, assignment: &Value, is_exported: bool, is_argument: bool) -> Option<()> {
        let name = assigned_name(assignment);
        let value = match assignment.text.split_once('=') {
            Some((target, text)) if target.ends_with('+') => {
                // dash has no `+=`.
                self.inexact_if(true);
                let mut value = self.variable(name)?;
                value.append(&assignment.with_text(text));
                value
            }
            Some((_, text)) => assignment.with_text(text),
            None => self.variable(name)?,
        };
        self.inexact_if(is_argument && (value.may_split || value.has_wildcard));
        self.assign(name, value, is_exported, is_argument)
    }

    /// Analyzes an argument of a command such as `export`, `local` or `env`.
    pub fn declare(&mut self, assignment: &Value, effect: Option<Effect>) -> Option<()> {
        let name = assigned_name(assignment);
        let before = self.state.variable(name);
        self.assignment(assignment, true, true)?;
        let is_local = matches!(effect, Some(Effect::Declare | Effect::Local | Effect::ReadOnly));
        let frame = self.frames.last_mut().filter(|_| is_local);
        let is_in_function = frame.is_some();
        if let Some(frame) = frame {
            frame.hidden.push((name.to_owned(), Rc::clone(&before)));
        }
        let variable = self.variable_mut(name)?;
        variable.is_exported |= effect.is_none();
        variable.may_keep_old_value |= effect == Some(Effect::ReadOnly);
        if is_in_function && !assignment.text.contains('=') {
            variable.add(Some(Value::default()));
        } else if is_in_function && assignment.text.contains("+=") {
            variable.add_unknown();
        } else if !is_in_function && effect == Some(Effect::Local) {
            // The command fails outside a function.
            variable.merge(&before);
        }
        Some(())
    }

    /// Checks an assignment and stores the value. `is_implicit` is true if the assignment is part of
    /// a loop or a command, so that a harmless one needs no separate entry on the allowlist.
    pub fn assign(&mut self, name: &str, value: Value, is_exported: bool, is_implicit: bool) -> Option<()> {
        self.fuel.take(256 + name.len() * 16 + value.text.len() / 4)?;
        let (variables, text) = (&self.data.variables, format!("{name}={}", value.text));
        let is_harmless = variables.harmless.iter().any(|pattern| {
            let has_value = pattern.contains('=');
            data::matches(pattern, if has_value { &text } else { name }) && (!has_value || value.is_exact())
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
        if !name.is_empty() && !syntax::is_name(name) {
            // The name is unknown or has a subscript.
            self.forget_variables()?;
        }
        self.inexact_if(self.is_repeated);
        if is_exported {
            self.mention(&value.text, false)?;
        }
        if is_dangerous && matches_any(&self.data.variables.command, name) {
            self.code(&Role::Program, &value, &[], None)?;
        }
        self.set_variable(name, value)?;
        if name.ends_with(HOOK_LIST_SUFFIX) {
            self.register_hooks()?;
        }
        Some(())
    }

    pub fn unset(&mut self, name: &str) -> Option<()> {
        self.assign(name, Value::new("", Certainty::Likely), false, true)?;
        // Removing a local or temporary variable reveals the one that it hides.
        let may_reveal = !self.frames.is_empty() || self.has_temporary_variables;
        let variable = self.variable_mut(name)?;
        variable.is_exported = false;
        if may_reveal {
            variable.add_unknown();
        }
        let function = format!("{name}()");
        if self.state.variables.contains_key(&function) {
            self.variable_mut(&function)?.add(None);
        }
        Some(())
    }

    pub fn set_variable(&mut self, name: &str, value: Value) -> Option<()> {
        let variable = self.variable_mut(name)?;
        if !variable.may_keep_old_value {
            variable.values = vec![Some(value)];
            return Some(());
        }
        variable.add(Some(value));
        variable.add_unknown();
        self.may_abandon_line()
    }

    pub(super) fn variable_mut(&mut self, name: &str) -> Option<&mut Variable> {
        self.fuel.take(self.state.size())?;
        Some(self.state.variable_mut(name))
    }

    /// Changes every variable that the script has set.
    pub fn change_variables(&mut self, change: impl Fn(&str, &mut Variable)) -> Option<()> {
        self.fuel.take(self.state.size() * 2)?;
        for (name, variable) in Rc::make_mut(&mut self.state.variables) {
            change(name, Rc::make_mut(variable));
        }
        Some(())
    }

    /// Replaces the positional parameters. Those that are not given are unknown.
    pub fn set_arguments(&mut self, arguments: &[Value]) -> Option<()> {
        self.fuel.take(self.state.size())?;
        Rc::make_mut(&mut self.state.variables).retain(|name, _| !is_positional(name));
        let mut may_have_moved = false;
        for (position, value) in (1..=9).zip(arguments) {
            let variable = self.variable_mut(&position.to_string())?;
            variable.values = vec![Some(value.clone().into_likely())];
            if may_have_moved {
                variable.add_unknown();
            }
            may_have_moved |= value.has_wildcard || value.may_split && value.is_unknown();
        }
        if !arguments.is_empty() {
            // `"$@"` is split at the spaces again.
            let is_lossy = |value: &Value| value.text.is_empty() || value.text.contains(char::is_whitespace);
            let mut all = Value::join(arguments).into_likely();
            all.guess_if(arguments.iter().any(is_lossy));
            self.set_variable("@", all)?;
        }
        Some(())
    }

    /// Applies what a built-in command does to the shell, apart from the roles of its arguments.
    pub fn apply_effect(&mut self, call: &Call<'_>) -> Option<()> {
        let operands = call.invocation.operands();
        let has_unknown_option = call.invocation.options.iter().any(|option| option.spec.is_none());
        if has_unknown_option && call.has_role(&Role::Variable) {
            self.forget_variables()?;
        }
        self.state.is_volatile |=
            has_unknown_option && call.has_role(&Role::Assign) && call.groups.len() == 1;
        match call.behavior.effect {
            Some(Effect::Exit) => self.state.has_exited |= call.trust == Trust::ReadOnly,
            Some(Effect::Jump) => self.jump()?,
            Some(Effect::Arguments) => self.change_variables(|name, variable| {
                if is_positional(name) {
                    variable.add_unknown();
                }
            })?,
            Some(Effect::Arithmetic) => self.arithmetic(&Value::join(operands.iter().copied()).text)?,
            Some(Effect::Source) => {
                self.forget_variables()?;
                // Only the files that were already in the project are trusted not to leave it.
                let file = operands
                    .first()
                    .map_or_else(Value::unknown, |file| (*file).clone());
                self.has_sourced_settings |= !file.text.ends_with("bin/activate");
                if self.written.contains_key(file.file_name()) || !self.is_in_workspace(&file)? {
                    self.run_unknown_code()?;
                    self.state.is_volatile |= self.written.contains_key(file.file_name());
                }
            }
            Some(Effect::Wait) => self.has_jobs = false,
            Some(Effect::Volatile) => self.state.is_volatile = true,
            Some(Effect::EarlierDirectory) => {
                merge_directories(&mut self.state.directories, &self.earlier_directories);
            }
            Some(effect @ (Effect::Trap | Effect::ExitTrap)) => {
                if let Some(code) = operands.first() {
                    self.add_trap(code, effect == Effect::ExitTrap);
                }
            }
            // The other effects are applied together with the arguments.
            _ => {}
        }
        Some(())
    }

    /// Records that the shell may evaluate text as arithmetic. That can assign the variables in the
    /// text, and evaluates their values in the same way.
    pub fn arithmetic(&mut self, text: &str) -> Option<()> {
        let (mut names, mut pending, mut assigns) = (BTreeSet::new(), vec![text], false);
        let variables = Rc::clone(&self.state.variables);
        while let Some(text) = pending.pop() {
            self.fuel.take(text.len() + 4)?;
            assigns |= ["=", "++", "--"].iter().any(|operator| text.contains(operator));
            let words = text
                .split(|c| !syntax::is_name_character(c))
                .filter(|word| syntax::is_name(word));
            for (name, variable) in words.filter_map(|word| variables.get_key_value(word)) {
                if names.insert(name) {
                    pending.extend(variable.values.iter().flatten().map(|value| value.text.as_str()));
                }
            }
        }
        for name in names.into_iter().filter(|_| assigns) {
            self.variable_mut(name)?.add_unknown();
        }
        Some(())
    }

    /// Records that code which the analysis cannot see has run in the current shell.
    pub fn run_unknown_code(&mut self) -> Option<()> {
        merge_directories(&mut self.state.directories, &[None]);
        self.forget_variables()
    }

    fn forget_variables(&mut self) -> Option<()> {
        self.change_variables(|name, variable| {
            if !name.ends_with("()") {
                variable.add_unknown();
            }
        })
    }
}

/// Returns the name in `name`, `name=value` or `name+=value`.
pub(super) fn assigned_name(assignment: &Value) -> &str {
    assignment
        .text
        .split('=')
        .next()
        .unwrap_or_default()
        .trim_end_matches('+')
}
