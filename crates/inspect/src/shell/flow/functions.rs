//! Follows code that is defined in one place and runs in another: functions and traps.

use std::rc::Rc;

use haltgate_decision::inspector_signal::Signal;

use crate::shell::state::{State, Variable, is_positional};
use crate::shell::syntax::{self, Body, Command};
use crate::shell::value::{Certainty, Value};
use crate::shell::{Analyzer, specific_risks};

/// Name prefixes of the functions that the shell calls automatically. A final `()` matches exactly.
const HOOKS: [&str; 8] = [
    "command_not_found_handle",
    "chpwd",
    "periodic()",
    "precmd",
    "preexec",
    "zshaddhistory",
    "zshexit",
    "TRAP",
];
/// The suffix of the arrays in which zsh lists further hooks, such as `chpwd_functions`.
pub(super) const HOOK_LIST_SUFFIX: &str = "_functions";

/// A call of a function that is being analyzed.
pub(in crate::shell) struct Frame {
    name: String,
    /// The variables that local ones have hidden.
    pub hidden: Vec<(String, Rc<Variable>)>,
}

#[derive(Clone)]
pub(in crate::shell) struct Trap {
    code: Rc<str>,
    /// Whether the code runs only when the shell exits, so that it affects no other command.
    pub runs_only_on_exit: bool,
    /// The state in which the code was last checked.
    last_checked: Option<State>,
}

impl Analyzer<'_> {
    pub(super) fn define_function(&mut self, name: &str, body: &Command<'_>, text: &str) -> Option<()> {
        self.inexact_if(true);
        self.risks
            .insert_if(Signal::ShellForkBomb, forks_itself(name, body));
        self.fuel.take(text.len() / 8)?;
        self.set_variable(&format!("{name}()"), Value::new(text, Certainty::Exact))?;
        self.register_hooks()?;
        // A later script can call the function, so its body is checked even if this one does not.
        self.in_subshell(|this| {
            this.in_function(name, &[], |this| this.nested(|this| this.command(body, None)))
        })?;
        Some(())
    }

    /// Treats the functions that the shell can call on its own as traps. The elements of arrays are
    /// not tracked, so a list of hooks can contain any function.
    pub(super) fn register_hooks(&mut self) -> Option<()> {
        self.fuel.take(self.state.size() * (1 + self.traps.len()))?;
        let variables = Rc::clone(&self.state.variables);
        let has_list = variables.keys().any(|name| name.ends_with(HOOK_LIST_SUFFIX));
        for (name, function) in variables.iter().filter(|(name, _)| name.ends_with("()")) {
            if has_list || HOOKS.iter().any(|hook| name.starts_with(hook)) {
                for text in function.values.iter().flatten() {
                    self.add_trap(text, false);
                }
            }
        }
        Some(())
    }

    pub fn is_function(&self, name: &Value) -> bool {
        self.state.variables.contains_key(&format!("{}()", name.text))
    }

    /// Checks a command line whose first word can be a function or a program.
    pub fn run_function_or_program(&mut self, line: &[Value], input: Option<&Value>) -> Option<Value> {
        let Some((name, arguments)) = line.split_first() else {
            return Some(Value::default());
        };
        let Some(function) = self.state.variables.get(&format!("{}()", name.text)) else {
            return self.run(line, input, false);
        };
        // An empty text represents the program, which keeps its risks in case the definition failed.
        let texts = function
            .values
            .iter()
            .map(|text| text.clone().unwrap_or_default());
        let program = self.data.program(&name.text).map(|_| Value::default());
        let texts = texts.chain(program).collect();
        let body = self.choose(None, texts)?;
        if body.text.is_empty() {
            return self.run(line, input, false);
        }
        // The body can use an argument in a way that the analysis does not compute.
        self.search_for(specific_risks(), |this| this.run(line, input, true))?;
        if self.frames.iter().any(|frame| frame.name == name.text) {
            self.unresolved_if(true);
            self.run_unknown_code()?;
            return Some(Value::unknown());
        }
        self.in_function(&name.text, arguments, |this| this.script(&body.text, input))
    }

    fn in_function(
        &mut self,
        name: &str,
        arguments: &[Value],
        analyze: impl FnOnce(&mut Self) -> Option<Value>,
    ) -> Option<Value> {
        let before = self.state.clone();
        self.set_arguments(arguments)?;
        self.frames.push(Frame {
            name: name.to_owned(),
            hidden: Vec::new(),
        });
        let output = self.jump_target(analyze)?;
        // Whether a declaration was reached is not tracked, so the local values remain possible.
        for (name, variable) in self.frames.pop()?.hidden {
            self.variable_mut(&name)?.merge(&variable);
        }
        self.set_arguments(&[])?;
        for (name, variable) in before.variables.iter().filter(|(name, _)| is_positional(name)) {
            self.variable_mut(name)?.clone_from(variable);
        }
        Some(output)
    }

    pub fn add_trap(&mut self, code: &Value, runs_only_on_exit: bool) {
        let is_same = |trap: &Trap| *trap.code == code.text && trap.runs_only_on_exit == runs_only_on_exit;
        if !self.traps.iter().any(is_same) {
            self.traps.push(Trap {
                code: code.text.as_str().into(),
                runs_only_on_exit,
                last_checked: None,
            });
        }
    }

    /// Checks the traps in the current state, because they can run between any two commands.
    pub(super) fn run_traps(&mut self) -> Option<()> {
        let mut traps = std::mem::take(&mut self.traps);
        for trap in &mut traps {
            self.fuel.take(self.state.size() + 8)?;
            if trap.last_checked.as_ref() == Some(&self.state) {
                continue;
            }
            if trap.runs_only_on_exit {
                self.in_subshell(|this| this.script(&trap.code, None))?;
            } else {
                self.repeat(|this| this.script(&trap.code, None))?;
            }
            trap.last_checked = Some(self.state.clone());
        }
        // A trap that another trap sets is not followed.
        let nested = std::mem::replace(&mut self.traps, traps);
        self.unresolved_if(!nested.is_empty());
        Some(())
    }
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
