//! What the inspector knows about programs, languages and variables.
//!
//! The knowledge is kept in the TOML files in `crates/inspect/data`, whose `README.md` describes
//! the format and the meaning of each field. The files are embedded in the binary, so every node of
//! a cluster has the same data.
//!
//! The files list permitted options. An omission then only costs an approval, whereas an omission
//! from a list of forbidden options would be a false proof.

mod load;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};

use haltgate_decision::inspector_signal::Signals;

macro_rules! embed {
    ($($name:literal),* $(,)?) => {
        [$(($name, include_str!(concat!("../../data/programs/", $name, ".toml")))),*]
    };
}

/// The names and contents of the files in `data/programs`.
const PROGRAM_FILES: &[(&str, &str)] = &embed![
    "cloud",
    "containers",
    "databases",
    "files",
    "forges",
    "git",
    "haltgate",
    "javascript",
    "migrations",
    "network",
    "python",
    "shell",
    "system",
    "text",
    "toolchains",
    "unknown",
    "windows",
    "wrappers"
];

static DATA: LazyLock<Result<Data, String>> = LazyLock::new(load::load);

/// Returns the data, which is parsed on first use.
///
/// # Errors
///
/// Returns a message that names the invalid entries. A test ensures that there are none.
pub(super) fn get() -> Result<&'static Data, &'static str> {
    DATA.as_ref().map_err(String::as_str)
}

pub(super) struct Data {
    /// An entry whose subcommands are the programs.
    pub programs: Entry,
    /// The entry `*`, whose risks apply to programs that have no entry.
    pub fallback: Entry,
    /// An entry without any properties.
    pub empty: Entry,
    pub languages: BTreeMap<String, Language>,
    pub variables: Variables,
    pub verbs: Verbs,
}

impl Data {
    /// Returns the entry for the lowercase file name of a program.
    pub fn program(&self, name: &str) -> Option<&Entry> {
        let name = name.trim_suffix(".exe");
        self.programs.subcommand(name).or_else(|| {
            let package = name.split('@').next().unwrap_or(name);
            let unversioned = package.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.');
            let mut names = [package, unversioned].into_iter();
            names.find_map(|name| self.programs.subcommands.get(name))
        })
    }
}

/// How far a command is trusted. The variants are ordered from least to most trusted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Trust {
    #[default]
    None,
    Workspace,
    ReadOnly,
}

/// A program or a subcommand.
#[derive(Default)]
pub(super) struct Entry {
    pub behavior: Behavior,
    pub options: Vec<Arc<Options>>,
    pub other_options: Option<Trust>,
    pub syntax: Option<Syntax>,
    pub rules: Vec<Arc<Rule>>,
    pub is_remote: bool,
    pub appends_input: bool,
    pub stops_processes: bool,
    pub runs_tasks: bool,
    pub runs_several_tasks: bool,
    pub keeps_assignments: bool,
    pub accepts_revision_paths: bool,
    pub subcommands: BTreeMap<String, Entry>,
    /// The subcommands whose names contain a wildcard.
    pub wildcard_subcommands: BTreeMap<String, Entry>,
}

impl Entry {
    pub fn subcommand(&self, name: &str) -> Option<&Self> {
        self.subcommands.get(name).or_else(|| {
            let mut entries = self.wildcard_subcommands.iter();
            entries.find_map(|(pattern, entry)| matches(pattern, name).then_some(entry))
        })
    }

    pub fn has_subcommands(&self) -> bool {
        !self.subcommands.is_empty() || !self.wildcard_subcommands.is_empty()
    }
}

/// The properties that an entry sets and that a rule can override.
#[derive(Clone, Default)]
pub(super) struct Behavior {
    pub risks: Signals,
    pub trust: Option<Trust>,
    pub operands: Option<Arc<Operands>>,
    pub stdin: Option<Role>,
    pub output: Option<Output>,
    pub effect: Option<Effect>,
}

/// The options of a command, by each of their spellings.
pub(super) type Options = BTreeMap<String, Arc<OptionSpec>>;

pub(super) struct OptionSpec {
    pub names: Vec<String>,
    /// The roles of the option's values.
    pub values: Vec<Role>,
    pub is_value_optional: bool,
    pub is_global: bool,
    /// The highest trust that a command with this option can have.
    pub trust: Trust,
}

#[derive(PartialEq)]
pub(super) struct Operands {
    pub roles: Vec<Role>,
    /// The index of the role that takes any number of operands.
    pub repeated: Option<usize>,
}

/// What a program does with an argument.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Role {
    Text,
    OneOf(Vec<String>),
    Read,
    List,
    Search,
    Write,
    Create,
    Move,
    Delete,
    Cwd,
    Chdir,
    Execute,
    Args,
    Command,
    Tool,
    Shell,
    Encoded,
    Eval,
    Program,
    Placeholder,
    Package,
    Assign,
    Alias,
    Variable,
    Url,
    Upload,
    Data,
    Source,
    Target,
    Sql,
    Patch,
    Sed,
    Awk,
    Language(String),
}

impl Role {
    /// Returns whether the argument is code that the program runs.
    pub fn is_code(&self) -> bool {
        use Role as R;
        matches!(
            self,
            R::Shell
                | R::Encoded
                | R::Eval
                | R::Program
                | R::Sql
                | R::Patch
                | R::Sed
                | R::Awk
                | R::Language(_)
        )
    }

    /// Returns whether the argument is the start of another command.
    pub fn is_command(&self) -> bool {
        matches!(self, Self::Command | Self::Tool)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Syntax {
    #[default]
    Getopt,
    Bundled,
    Words,
    Windows,
    Plain,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Output {
    Nothing,
    Arguments,
    Format,
    Input,
    Base64,
    Directory,
    Location,
    Temporary,
    Number,
    Secret,
    Files,
    OldFiles,
    Endless,
    Unknown,
}

/// What a command does to the shell, to the environment of its inner command, or to files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Effect {
    Declare,
    Local,
    ReadOnly,
    Unset,
    Arguments,
    Arithmetic,
    Source,
    Volatile,
    ClearEnvironment,
    EarlierDirectory,
    Trap,
    ExitTrap,
    Jump,
    Wait,
    Fetch,
    Exit,
    Overwrite,
    Restore,
    Resolve,
    Reset,
    Clean,
    CleanIgnored,
    Extract,
    MakeDirectory,
    ReplaceFiles,
    ReplaceTarget,
    Link,
    KeepFiles,
    RunScript,
    RunScripts,
    RunNamedScript,
    EditPackage,
}

impl Effect {
    /// Returns whether the effect only says which facts a command needs or makes obsolete.
    pub fn concerns_machine_facts(self) -> bool {
        matches!(
            self,
            Self::Overwrite
                | Self::Restore
                | Self::Resolve
                | Self::Reset
                | Self::Clean
                | Self::CleanIgnored
                | Self::Extract
                | Self::MakeDirectory
                | Self::ReplaceFiles
                | Self::ReplaceTarget
                | Self::Link
                | Self::KeepFiles
                | Self::RunScript
                | Self::RunScripts
                | Self::RunNamedScript
                | Self::EditPackage
        )
    }
}

pub(super) struct Rule {
    /// The terms of the condition, all of which must hold.
    pub terms: Vec<Term>,
    /// Options that have other roles if the condition holds.
    pub options: Options,
    pub behavior: Behavior,
}

pub(super) struct Term {
    pub is_negated: bool,
    pub alternatives: Vec<Test>,
}

pub(super) enum Test {
    /// An option, with a pattern for its value.
    Option(String, Option<String>),
    /// A pattern for the operand at an index, or for any operand.
    Operand(Option<usize>, String),
    /// The number of operands.
    Count(std::ops::RangeInclusive<usize>),
}

/// Lowercase patterns for inline code.
pub(super) struct Language {
    pub trust: Trust,
    pub deletes: Vec<String>,
    pub spawns: Vec<String>,
    pub writes: Vec<String>,
    pub rules: Vec<LanguageRule>,
}

/// A rule for code that matches one of `any` and, unless `with` is empty, also one of `with`.
pub(super) struct LanguageRule {
    pub any: Vec<String>,
    pub with: Vec<String>,
    pub behavior: Behavior,
}

/// Patterns for the names of variables.
pub(super) struct Variables {
    pub harmless: Vec<String>,
    pub dangerous: Vec<String>,
    pub secret: Vec<String>,
    pub command: Vec<String>,
    pub automatic: Vec<String>,
}

/// Lowercase words that show what a command does.
pub(super) struct Verbs {
    pub destroys: BTreeSet<String>,
    pub removes: BTreeSet<String>,
    pub interrupts: BTreeSet<String>,
    pub valuable: BTreeSet<String>,
    pub disposable: BTreeSet<String>,
    pub production: BTreeSet<String>,
    pub mentions: BTreeSet<String>,
    pub tests: BTreeSet<String>,
}

pub(super) fn matches_any(patterns: &[String], text: &str) -> bool {
    patterns.iter().any(|pattern| matches(pattern, text))
}

/// Returns whether `text` matches a pattern in which `*` is any text, `?` is any byte, and a
/// backslash escapes the next character.
pub(super) fn matches(pattern: &str, text: &str) -> bool {
    matches_with(pattern, text, |a, b| a == b)
}

pub(super) fn matches_ignore_case(pattern: &str, text: &str) -> bool {
    matches_with(pattern, text, |a, b| a.eq_ignore_ascii_case(&b))
}

fn matches_with(pattern: &str, text: &str, is_equal: impl Fn(u8, u8) -> bool) -> bool {
    let (mut pattern, mut text) = (pattern.as_bytes(), text.as_bytes());
    // Where to continue if the last `*` has to match one more byte.
    let mut retry: Option<(&[u8], &[u8])> = None;
    loop {
        (pattern, text) = match (pattern, text) {
            ([], []) | ([b'*'], _) => return true,
            ([b'*', rest @ ..], _) => *retry.insert((rest, text)),
            ([b'\\', expected, rest @ ..], [byte, more @ ..]) if expected == byte => (rest, more),
            ([b'?', rest @ ..], [_, more @ ..]) => (rest, more),
            ([expected, rest @ ..], [byte, more @ ..])
                if *expected != b'\\' && is_equal(*expected, *byte) =>
            {
                (rest, more)
            }
            _ => match retry {
                Some((rest, [_, more @ ..])) => *retry.insert((rest, more)),
                _ => return false,
            },
        };
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn embedded_data_is_valid() {
        assert_eq!(super::get().err(), None);
    }

    #[test]
    fn every_program_file_is_embedded() {
        let files = std::fs::read_dir("data/programs").unwrap();
        assert_eq!(files.count(), super::PROGRAM_FILES.len());
    }
}
