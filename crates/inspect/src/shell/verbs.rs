//! Looks for destructive verbs in commands that the program data does not describe.
//!
//! Administration tools and the tasks of projects use the same few verbs, in many spellings:
//! `delete-job`, `users:purge`, `dropDatabase`, `--wipe` or `delete_users.py`. This module splits
//! such a name into its words, and looks them up in `data/verbs.toml`.

use std::collections::BTreeSet;

use haltgate_decision::inspector_signal::{Signal, Signals};

use super::Analyzer;
use super::data::{self, Role, Trust, Verbs};
use super::program::Call;
use super::value::Value;
use crate::list_lookup::is_alphanumeric_or;

/// The number of arguments that are examined. Subcommands and options precede long lists of files.
const ARGUMENTS_EXAMINED: usize = 48;
/// The number of operands that can be subcommands, not counting the values of options.
const SUBCOMMAND_DEPTH: usize = 4;
/// The length in bytes above which an argument is data and not a name.
const LONGEST_NAME: usize = 64;

/// The options with which a command only reports what it would do.
const DRY_RUN_OPTIONS: [&str; 8] = [
    "--dry-run",
    "--dry-run=client",
    "--dry-run=server",
    "--dry-run=true",
    "--dry_run",
    "--dryrun",
    "--help",
    "-dry-run",
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    Program,
    Operand,
    Option,
    /// An operand that may be the value of the option before it.
    AfterOption,
}

/// A program name or an argument that can say what a command does.
struct Name {
    position: Position,
    words: Vec<String>,
}

impl Analyzer<'_> {
    /// Reports a command whose words say that it destroys something.
    pub(super) fn check_verbs(&mut self, call: &Call<'_>, line: &[Value]) -> Option<()> {
        let (data, invocation, entry) = (self.data, call.invocation, call.invocation.entry);
        let is_unknown = std::ptr::eq(entry, &raw const data.fallback);
        let is_described = invocation.subcommand_count() > 0 && !entry.has_subcommands()
            || !call.is_untrusted() && call.groups.iter().all(|group| group.role.is_some());
        let has_risk = call.behavior.risks - Signal::ShellEgress != Signals::NONE;
        if has_risk || !(is_unknown || entry.runs_tasks || call.has_entry && !is_described) {
            return Some(());
        }
        let (program, arguments) = line.split_first()?;
        let examined = arguments.get(..ARGUMENTS_EXAMINED).unwrap_or(arguments);
        self.fuel.take(examined.len() * 48 + 32)?;
        let mut names = Vec::new();
        // The command of a container is often a subcommand of its entry point.
        let has_name = is_unknown && (!call.is_untrusted() || program.text.contains('/') || self.is_remote);
        if has_name {
            names.push(Name {
                position: Position::Program,
                words: split_words(program.file_name()),
            });
        }
        names.extend(argument_names(&data.verbs, call, examined));
        let is_production = examined
            .iter()
            .chain([program])
            .any(|word| has_any(&data.verbs.production, &split_words(&word.text)));
        // A project's own scripts routinely reset and clear things without asking.
        let is_forced = call.behavior.trust != Some(Trust::Workspace)
            && examined
                .iter()
                .any(|word| matches!(word.text.as_str(), "--all" | "--force" | "--yes"));
        let has_risk = |names: &[Name]| is_destructive(&data.verbs, names, is_production, is_forced);
        let destroys = has_risk(&names) || entry.runs_several_tasks && names.chunks(1).any(has_risk);
        // A shell script with a single purpose often ignores its arguments.
        let ignores_dry_run = program.text.ends_with(".sh")
            && has_risk(names.get(..1).filter(|_| has_name).unwrap_or_default());
        self.risks.insert_if(
            Signal::ShellDestructiveVerb,
            ignores_dry_run || destroys && !is_dry_run(call, arguments),
        );
        Some(())
    }

    /// Returns whether the path or the query of a URL has a verb that changes something.
    pub(super) fn has_destructive_verb(&self, url: &str) -> bool {
        let verbs = &self.data.verbs;
        let lists = [&verbs.destroys, &verbs.removes, &verbs.interrupts];
        url.split(|c: char| !c.is_ascii_alphabetic())
            .flat_map(split_words)
            .any(|word| lists.iter().any(|list| list.contains(&word)))
    }
}

/// Returns whether the name of a tool has a verb such as `delete`.
pub fn is_destructive_name(name: &str) -> bool {
    let mut words = name
        .split(|c: char| !c.is_ascii_alphabetic())
        .flat_map(split_words);
    data::get()
        .ok()
        .is_none_or(|data| words.any(|word| data.verbs.destroys.contains(&word)))
}

/// Returns the arguments that have no known meaning and are not the names of files.
fn argument_names(verbs: &Verbs, call: &Call<'_>, arguments: &[Value]) -> Vec<Name> {
    let groups = call.groups.iter();
    let texts = groups.filter(|group| matches!(group.role, None | Some(Role::Text | Role::Args)));
    let options = call.invocation.options.iter();
    let unknown_options = options.filter(|option| option.spec.is_none());
    let candidates: Vec<&Value> = texts
        .flat_map(|group| group.values.iter().copied())
        .take(ARGUMENTS_EXAMINED)
        .chain(unknown_options.map(|option| option.word).take(ARGUMENTS_EXAMINED))
        .chain(call.invocation.subcommands().iter().copied())
        .collect();
    let (mut names, mut depth, mut follows_option) = (Vec::new(), 0, false);
    for argument in arguments {
        let text = argument.text.as_str();
        let is_candidate = candidates.iter().any(|word| std::ptr::eq(*word, argument));
        let mut add = |position, text: &str| {
            let is_file = text
                .rsplit_once('.')
                .is_some_and(|(_, extension)| extension.len() <= 5 && !verbs.destroys.contains(extension));
            if is_candidate && !is_file {
                let words = split_words(text);
                names.push(Name { position, words });
            }
        };
        match (text.starts_with('-'), text.split_once('=')) {
            (true, Some((option, value))) => {
                add(Position::Option, option);
                add(Position::AfterOption, value);
            }
            (true, None) => add(Position::Option, text),
            _ if follows_option => add(Position::AfterOption, text),
            _ if depth < SUBCOMMAND_DEPTH => {
                depth += 1;
                add(Position::Operand, text);
            }
            _ => {}
        }
        follows_option = text.starts_with('-') && text != "--" && !text.contains('=');
    }
    names
}

fn is_destructive(verbs: &Verbs, names: &[Name], is_production: bool, is_forced: bool) -> bool {
    for (index, Name { position, words }) in names.iter().enumerate() {
        let is_test = has_any(&verbs.tests, words);
        let is_mention = words
            .iter()
            .take_while(|word| !verbs.destroys.contains(*word) && !verbs.removes.contains(*word))
            .any(|word| verbs.mentions.contains(word));
        match position {
            // The remaining arguments name a test, or something to search for or to create.
            Position::Program if is_test => return false,
            Position::Operand if is_mention => return false,
            // `test` can also be the name of an environment.
            Position::Operand if is_test => {
                let next = names.get(index + 1).map(|name| name.words.as_slice());
                return matches!(next, Some([word]) if verbs.destroys.contains(word));
            }
            _ if is_test || is_mention => continue,
            _ => {}
        }
        // Options such as `--no-delete` and `--disable-site-isolation` only adjust a command.
        let is_option = *position == Position::Option;
        let has_verb = |list: &BTreeSet<String>| {
            let mut possible = words.iter().take(if is_option { 1 } else { words.len() });
            possible.any(|word| list.contains(word))
        };
        let is_near = |list: &BTreeSet<String>, before: usize, after: usize| {
            let mut near = names
                .iter()
                .take(index + after + 1)
                .skip(index.saturating_sub(before));
            near.any(|name| name.position != Position::Option && has_any(list, &name.words))
        };
        if !is_production && (has_any(&verbs.disposable, words) || is_near(&verbs.disposable, 1, 0)) {
            continue;
        }
        let has_valuable_target = if is_option {
            words.len() == 2 && has_any(&verbs.valuable, words)
        } else {
            is_production || is_forced || is_near(&verbs.valuable, 2, 1)
        };
        // Build tools clean before they build for production.
        let interrupts = is_production && !is_option && words.as_slice() != ["clean"];
        if has_verb(&verbs.destroys)
            || has_valuable_target && has_verb(&verbs.removes)
            || interrupts && has_verb(&verbs.interrupts)
        {
            return true;
        }
    }
    false
}

/// Returns whether the arguments ask for a dry run, and nothing in them could cancel that.
fn is_dry_run(call: &Call<'_>, arguments: &[Value]) -> bool {
    let invocation = call.invocation;
    let is_dry_run_option = |word: &Value| DRY_RUN_OPTIONS.contains(&word.text.as_str());
    let runs_tasks = invocation.entry.runs_tasks;
    // A task does not receive the options of the program that runs it.
    let mut options = invocation.options.iter();
    let is_consumed =
        runs_tasks && options.any(|option| option.spec.is_some() && is_dry_run_option(option.word));
    let mut rest = arguments
        .iter()
        .take_while(|word| runs_tasks || word.text != "--")
        .skip_while(|word| !is_dry_run_option(word));
    let cancels = |word: &Value| {
        let text = word.text.to_ascii_lowercase();
        word.is_unknown()
            || text.contains("dry") && !is_dry_run_option(word)
            || matches!(text.as_str(), "false" | "no" | "none" | "off" | "0")
    };
    !is_consumed && rest.next().is_some() && !rest.any(cancels)
}

/// Returns whether one of the words, or its singular, is in the list.
fn has_any(list: &BTreeSet<String>, words: &[String]) -> bool {
    words
        .iter()
        .any(|word| list.contains(word) || word.strip_suffix('s').is_some_and(|word| list.contains(word)))
}

/// Splits a name such as `db:dropAll` into lowercase words. Paths and prose have no words.
fn split_words(name: &str) -> Vec<String> {
    if name.len() > LONGEST_NAME || !is_alphanumeric_or(name, b"-_:.=") {
        return Vec::new();
    }
    let (mut spaced, mut follows_lowercase) = (String::new(), false);
    for c in name.chars() {
        spaced.extend((follows_lowercase && c.is_ascii_uppercase()).then_some(' '));
        spaced.push(c.to_ascii_lowercase());
        follows_lowercase = c.is_ascii_lowercase();
    }
    let words = spaced.split(|c: char| !c.is_ascii_alphanumeric());
    words.filter(|word| !word.is_empty()).map(String::from).collect()
}
