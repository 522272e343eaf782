//! The shell inspector, which analyzes commands for Bash, dash and zsh without running them.
//!
//! The inspector answers two separate questions. The first is which *risks* a script has, such as
//! `shell.git_discard`. It answers this as well as it can, even for a script that it understands
//! only in part. The second is whether the script deserves one of three *assurances*:
//!
//! - `shell.read_only` is a proof that every command changes nothing.
//! - `shell.listed` is a proof that every command is on the operator's allowlist.
//! - `shell.workspace` means that every command is read-only, allowlisted, or trusted because it
//!   works inside the workspace. Such a command can run project code, so this is not a proof.
//!
//! A script starts with all three, and each part of it can only take them away.
//!
//! | Module | Task |
//! |---|---|
//! | `parse` | Turns the text into the tree that `syntax` defines. |
//! | `flow` | Walks the tree, and tracks every value of variables and of the working directory. |
//! | `expand` | Turns words into the values that a program receives. |
//! | `data` | Loads what is known about programs. No other module knows any program by name. |
//! | `arguments` | Matches a command line with its entry, which gives each argument a role. |
//! | `program` | Judges a command line, with the help of `checks` and `allowlist`. |
//! | `roles` | Judges each argument by its role, and follows wrappers to inner commands. |
//! | `files`, `code` | Judge the arguments that are paths and code. |
//! | `interpreters` | Withdraws trust from inline code that is not given in a plain form. |
//! | `losses`, `scripts` | Apply the facts about the machine, unless `changes` makes them obsolete. |
//! | `network` | Judges requests to this machine and copies between hosts. |
//! | `verbs` | Looks for destructive verbs in commands that the data does not describe. |
//!
//! Every step consumes [`Fuel`]. A script that exceeds a limit has the risk `shell.too_complex`, so
//! padding a script cannot hide a dangerous command.
//!
//! Proof and trust are separate because about a third of a coding agent's commands run project
//! code. A single signal for "safe" would be either false or too rare to use.

mod allowlist;
mod arguments;
mod changes;
mod checks;
mod code;
mod command_list;
mod data;
mod expand;
mod files;
mod flow;
mod interpreters;
mod losses;
mod network;
mod output;
mod parse;
mod program;
mod roles;
mod scripts;
mod sed;
mod state;
mod syntax;
mod unknown;
mod value;
mod verbs;

use std::collections::{BTreeMap, BTreeSet};

use changes::Changes;
pub use command_list::{SimpleCommand, simple_commands};
use data::{Data, Trust};
use flow::{Choices, Frame, Trap};
use haltgate_decision::inspector_signal::{Signal, Signals};
use haltgate_decision::machine_facts::PackageScript;
use haltgate_decision::tool_catalog::{Dialect, Inspect};
use haltgate_decision::value::normalized_path::can_be_workspace;
use haltgate_decision::value::wildcard_pattern::Pattern;
use haltgate_decision::work_limit::Fuel;
use state::{Directories, State};
pub use unknown::argument_names_host;
use value::Value;
pub use verbs::is_destructive_name;

use super::Context;

const SHELL_ASSURANCES: Signals = Signals(Signals::SHELL.0 & Signals::ASSURANCES.0);
/// The maximum nesting depth of lists and of commands that run other commands. It limits the use of
/// the stack.
const SHELL_DEPTH_MAX: u32 = 32;
/// Stands for the directory in which a script starts if the caller does not know it.
const UNNAMED_DIRECTORY: &str = "/unnamed/directory";

/// Inspects one shell script and adds its signals to `found`. Returns `None` if the script exceeds
/// a limit.
pub(super) fn inspect(
    text: &str,
    inspect: &Inspect,
    context: &Context<'_>,
    fuel: &mut Fuel,
    found: &mut Signals,
) -> Option<()> {
    // This is removed only after a complete analysis, so that it also remains after a panic.
    *found |= Signal::ShellTooComplex;
    // Without a workspace, the starting directory takes its place for the purpose of finding risks.
    // Otherwise, every file that a command writes would count as being outside.
    let start = Some(context.directory()).filter(|directory| !directory.is_empty());
    let start = start.unwrap_or(UNNAMED_DIRECTORY);
    let substitute = [String::from(if can_be_workspace(start) {
        start
    } else {
        UNNAMED_DIRECTORY
    })];
    let has_workspace = !context.workspace.is_empty();
    let mut analyzer = Analyzer {
        data: data::get().ok()?,
        context: Context {
            workspace: if has_workspace {
                context.workspace
            } else {
                &substitute
            },
            cwd: Some(start),
            ..*context
        },
        allowlist: &inspect.allowlist,
        fuel,
        risks: Signals::NONE,
        assurances: SHELL_ASSURANCES,
        is_inexact: false,
        state: State::new(Some(start)),
        depth: 0,
        is_repeated: false,
        is_remote: false,
        choices: Choices::default(),
        jumped: None,
        abandoned: None,
        earlier_directories: [None].into(),
        frames: Vec::new(),
        traps: Vec::new(),
        has_temporary_variables: false,
        aliases: BTreeMap::new(),
        written: BTreeMap::new(),
        pipeline_reads: BTreeSet::new(),
        has_unpacked_download: false,
        changes: Changes::default(),
        package_scripts: Vec::new(),
        has_jobs: false,
        has_sourced_settings: false,
    };
    analyzer.revoke_if(Signal::ShellWorkspace, !has_workspace);
    analyzer.revoke_if(Signal::ShellListed, inspect.allowlist.is_empty());
    if has_workspace && context.directory().is_empty() {
        // No number of `..` components leads from an unknown directory into the workspace.
        state::merge_directories(&mut analyzer.state.directories, &[None]);
    }
    let result = if inspect.dialect == Dialect::Windows {
        analyzer.unresolved_if(true);
        analyzer.fuel.take(text.len())?;
        analyzer.script(&parse::from_windows(text), None)
    } else {
        // Some database tools take SQL in an argument named `command`.
        analyzer
            .script(text, None)
            .and_then(|output| analyzer.possible_sql(text).map(|()| output))
    };
    let result = result.and_then(|_| analyzer.check_unordered_changes());
    let Analyzer {
        risks,
        assurances,
        is_inexact,
        ..
    } = analyzer;
    *found |= risks;
    let leaks = risks.has(Signal::ShellSecretPath) && risks.has(Signal::ShellEgress);
    found.insert_if(Signal::ShellSecretToNetwork, leaks);
    // The data does not describe every argument that is an address.
    if risks.has(Signal::ShellEgress) {
        *found |= crate::url::embedded_private_network(text, fuel)?;
    }
    found.insert_if(
        Signal::ShellUnresolved,
        is_inexact && !assurances.has(Signal::ShellWorkspace),
    );
    result?;
    *found = (*found - Signal::ShellTooComplex) | risks | assurances;
    Some(())
}

/// The state of the analysis of one script. Methods return `None` if a limit ends the analysis.
struct Analyzer<'a> {
    data: &'static Data,
    context: Context<'a>,
    allowlist: &'a [Pattern],
    fuel: &'a mut Fuel,
    risks: Signals,
    /// The assurances that hold for everything analyzed so far.
    assurances: Signals,
    /// Whether the effect of the script depends on values that are not known exactly.
    is_inexact: bool,
    state: State,
    depth: u32,
    /// Whether the current command is in the body of a loop.
    is_repeated: bool,
    /// Whether the current command runs on another host or in a container.
    is_remote: bool,
    choices: Choices,
    /// The states at the `break`, `continue` and `return` commands of the current loop or function.
    jumped: Option<State>,
    /// The states in which an error can abandon the current line.
    abandoned: Option<State>,
    /// The directories to which `cd -` and `popd` can return.
    earlier_directories: Directories,
    frames: Vec<Frame>,
    traps: Vec<Trap>,
    /// Whether the current command runs under a prefix assignment, as in `A=1 command`.
    has_temporary_variables: bool,
    /// The text of each alias that the script has defined.
    aliases: BTreeMap<String, String>,
    /// The contents of the files that the script has written, by file name without the directory.
    written: BTreeMap<String, Value>,
    /// The files that the current pipeline reads, with the paths given in its arguments.
    pipeline_reads: BTreeSet<String>,
    /// Whether the script has extracted an archive that it downloaded.
    has_unpacked_download: bool,
    changes: Changes,
    /// The package scripts that are being analyzed, the outermost first.
    package_scripts: Vec<PackageScript>,
    /// Whether the script has started a background job for which it has not waited.
    has_jobs: bool,
    /// Whether the script has sourced a file that could select a host, for example with `PGHOST`.
    has_sourced_settings: bool,
}

impl Analyzer<'_> {
    /// Records the judgment of one command, file or assignment.
    fn record(&mut self, trust: Trust, is_listed: bool) {
        self.revoke_if(Signal::ShellReadOnly, trust < Trust::ReadOnly);
        self.revoke_if(Signal::ShellWorkspace, trust < Trust::Workspace && !is_listed);
        self.revoke_if(Signal::ShellListed, !is_listed);
    }

    /// Records that something is not known exactly. This rules out proofs, but not workspace trust.
    fn inexact_if(&mut self, condition: bool) {
        self.is_inexact |= condition;
        self.revoke_if(Signal::ShellReadOnly | Signal::ShellListed, condition);
    }

    /// Records that the script can do something that the analysis cannot see.
    fn unresolved_if(&mut self, condition: bool) {
        self.risks.insert_if(Signal::ShellUnresolved, condition);
        self.revoke_if(SHELL_ASSURANCES, condition);
    }

    fn revoke_if(&mut self, assurances: impl Into<Signals>, condition: bool) {
        if condition {
            self.assurances = self.assurances - assurances;
        }
    }

    /// Runs an analysis one level deeper.
    fn nested<T>(&mut self, analyze: impl FnOnce(&mut Self) -> Option<T>) -> Option<T> {
        (self.depth < SHELL_DEPTH_MAX).then_some(())?;
        self.depth += 1;
        let result = analyze(self);
        self.depth -= 1;
        result
    }

    /// Runs an analysis whose changes to variables and the working directory do not last.
    fn in_subshell<T>(&mut self, analyze: impl FnOnce(&mut Self) -> Option<T>) -> Option<T> {
        let (state, was_repeated) = (self.state.clone(), std::mem::take(&mut self.is_repeated));
        self.fuel.take(self.traps.len())?;
        let outer = (self.jumped.take(), self.abandoned.take(), self.traps.clone());
        self.traps.retain(|trap| !trap.runs_only_on_exit);
        let result = analyze(self);
        (self.state, self.is_repeated) = (state, was_repeated);
        (self.jumped, self.abandoned, self.traps) = outer;
        result
    }

    /// Analyzes something that may or may not be a command, and keeps only the given risks.
    fn search_for<T>(&mut self, risks: Signals, analyze: impl FnOnce(&mut Self) -> Option<T>) -> Option<()> {
        let before = (self.risks, self.assurances, self.is_inexact);
        let subjects = self.context.subjects.take();
        let result = self.in_subshell(analyze);
        self.context.subjects = subjects;
        (self.risks, self.assurances, self.is_inexact) = (before.0 | self.risks & risks, before.1, before.2);
        result.map(drop)
    }
}

/// Returns the risks that describe what a command does, as opposed to how well it is understood.
fn specific_risks() -> Signals {
    Signals(u128::MAX) - Signal::ShellUnresolved - Signal::ShellRunFile - Signal::ShellTooComplex
}
