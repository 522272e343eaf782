//! The syntax tree of a shell script.
//!
//! The tree keeps only what the analysis needs. For example, `while` and `until` share a node.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::rc::Rc;

/// A parsed script.
pub(super) struct Script<'t> {
    pub list: List<'t>,
    pub clarity: Clarity,
}

/// How far the tree can be relied on. The variants are ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Clarity {
    /// Bash, dash and zsh run no commands other than those in the tree.
    Portable,
    /// The script uses ordinary syntax whose details depend on the shell or on run-time values.
    Inexact,
    /// The script has a syntax error, or syntax that can hide a command. The tree is a best guess.
    Ambiguous,
}

pub(super) type List<'t> = Vec<Pipeline<'t>>;

/// Commands that are connected by pipes.
pub(super) struct Pipeline<'t> {
    pub condition: Condition,
    /// Whether the pipeline is on a new line and does not continue `&&` or `||`.
    pub starts_line: bool,
    pub is_negated: bool,
    pub is_background: bool,
    pub commands: Vec<Command<'t>>,
}

/// When a pipeline runs, given the result of the previous one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Condition {
    Always,
    /// After `&&`.
    OnSuccess,
    /// After `||`.
    OnFailure,
}

pub(super) struct Command<'t> {
    pub body: Body<'t>,
    pub redirects: Vec<Redirect<'t>>,
    /// Whether one of the redirections applies to the standard output.
    pub redirects_output: bool,
}

pub(super) enum Body<'t> {
    /// A program with its arguments, and the assignments before it.
    Simple {
        assignments: Vec<Word<'t>>,
        words: Vec<Word<'t>>,
    },
    Subshell(List<'t>),
    Group(List<'t>),
    /// The words of `[[ … ]]` or `(( … ))`.
    Test(Vec<Word<'t>>),
    /// The conditions with their lists, and the list after `else`.
    If(Vec<(List<'t>, List<'t>)>, List<'t>),
    /// One of the lists runs, or several if the command falls through. The last list is empty if it is
    /// possible that no pattern matches.
    Case {
        words: Vec<Word<'t>>,
        lists: Vec<List<'t>>,
        falls_through: bool,
    },
    /// The condition and the body of `while` or `until`.
    Loop(List<'t>, List<'t>),
    /// The variable, the words and the body of `for`.
    For(&'t str, Vec<Word<'t>>, List<'t>),
    /// The name, the body and the text of the body.
    Function(String, Box<Command<'t>>, &'t str),
}

pub(super) enum Redirect<'t> {
    Read(Word<'t>),
    Write(Word<'t>),
    Append(Word<'t>),
    /// `>&` or `<&`, whose target is normally a file descriptor.
    Duplicate(Word<'t>),
    HereString(Word<'t>),
    /// The parser fills in the text when it reaches the end of the line.
    HereDocument(Rc<OnceCell<Word<'t>>>),
}

pub(super) type Word<'t> = Vec<Part<'t>>;

pub(super) enum Part<'t> {
    /// Unquoted text, in which braces and wildcards are special.
    Bare(&'t str),
    Quoted(Cow<'t, str>),
    Expansion {
        source: Source<'t>,
        is_quoted: bool,
    },
}

/// Where the text of an expansion comes from.
pub(super) enum Source<'t> {
    Variable(&'t str),
    /// `$(…)`.
    Command(List<'t>),
    /// A command in backquotes, which is parsed when it is analyzed.
    Backquoted(String),
    /// `<(…)` or `>(…)`.
    Process(List<'t>),
    /// `${name:-word}` and similar forms, whose value is the variable's if it is set.
    Default {
        name: &'t str,
        operator: &'t str,
        word: Word<'t>,
    },
    /// `${name%word}`, `${name:1:2}` and similar forms, which transform the variable's value.
    Transformed {
        name: &'t str,
        word: Word<'t>,
    },
    /// The elements of `name=(…)`.
    Array(Word<'t>),
    /// A value that is not computed, such as `$((…))`, with the text inside it.
    Computed(Word<'t>),
}

/// Returns the text of a word after quote removal, or `None` if it has an expansion.
pub(super) fn literal(word: &[Part<'_>]) -> Option<String> {
    let texts = word.iter().map(|part| match part {
        Part::Bare(text) => Some(*text),
        Part::Quoted(text) => Some(text.as_ref()),
        Part::Expansion { .. } => None,
    });
    texts.collect()
}

/// Returns whether `text` is a valid variable name.
pub(super) fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| !c.is_ascii_digit()) && text.chars().all(is_name_character)
}

pub(super) fn is_name_character(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}
