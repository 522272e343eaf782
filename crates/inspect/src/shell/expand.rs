//! Expands words into values: braces, variables, substitutions and field splitting.

use super::Analyzer;
use super::data::matches_any;
use super::syntax::{Part, Source, Word};
use super::value::{Certainty, Origin, UNKNOWN, Value};

/// The number of lines of a guessed output that are also checked separately.
const GUESSED_LINES_MAX: usize = 8;
/// A range between two of these characters, such as `{a..f}`, is expanded completely.
const RANGE_CHARACTERS: &str = "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

/// A part of a word after its expansions have been evaluated.
#[derive(Clone, Copy)]
enum Piece<'w> {
    Bare(&'w str),
    Quoted(&'w str),
    Value { value: &'w Value, is_quoted: bool },
}

impl Analyzer<'_> {
    /// Expands words into the arguments of a command.
    pub(super) fn expand_words(&mut self, words: &[Word<'_>]) -> Option<Vec<Value>> {
        let mut fields = Vec::with_capacity(words.len());
        for word in words {
            let mut values = Vec::new();
            for part in word {
                if let Part::Expansion { source, is_quoted } = part {
                    let mut value = self.evaluate(source)?;
                    if !is_quoted && self.state.variables.contains_key("IFS") {
                        let separators = self.variable("IFS")?;
                        self.fuel.take(separators.text.len() * value.text.len() / 32)?;
                        if !separators.is_unknown() && !value.is_unknown() {
                            value.text = value.text.replace(|c| separators.text.contains(c), " ");
                        }
                    }
                    values.push(value);
                }
            }
            let mut values = values.iter();
            let pieces = word.iter().filter_map(|part| match part {
                Part::Bare(text) => Some(Piece::Bare(text)),
                Part::Quoted(text) => Some(Piece::Quoted(text)),
                Part::Expansion { source, is_quoted } => {
                    let is_quoted = *is_quoted && !matches!(source, Source::Variable("@"));
                    values.next().map(|value| Piece::Value { value, is_quoted })
                }
            });
            let pieces: Vec<_> = pieces.collect();
            if has_braces(&pieces) {
                self.expand_braces(&pieces, &mut fields)?;
            } else {
                self.split_fields(&pieces, Certainty::Exact, &mut fields)?;
            }
        }
        Some(fields)
    }

    /// Expands a word that the shell does not split, such as an assignment or a here-document.
    pub(super) fn expand_text(&mut self, word: &[Part<'_>]) -> Option<Value> {
        let mut value = Value::default();
        for part in word {
            match part {
                Part::Bare(text) => value.text.push_str(text),
                Part::Quoted(text) => value.text.push_str(text),
                Part::Expansion { source, .. } => value.append(&self.evaluate(source)?),
            }
        }
        self.fuel.take(value.text.len() / 8 + word.len())?;
        Some(value)
    }

    fn evaluate(&mut self, source: &Source<'_>) -> Option<Value> {
        let mut value = match source {
            Source::Variable(name) => self.variable(name)?,
            Source::Command(list) => self.in_subshell(|this| this.list(list, None))?,
            Source::Backquoted(text) => self.in_subshell(|this| this.script(text, None))?,
            Source::Process(list) => {
                let output = self.in_subshell(|this| this.list(list, None))?;
                let name = self.written.len() + 10;
                self.written.insert(name.to_string(), output);
                Value::new(format!("/dev/fd/{name}"), Certainty::Likely)
            }
            Source::Default { name, operator, word } => {
                self.default_value(name, operator, word)?.into_likely()
            }
            Source::Array(word) | Source::Computed(word) | Source::Transformed { word, .. } => {
                let inside = self.optional(|this| this.expand_text(word))?;
                if !matches!(source, Source::Array(_)) {
                    self.arithmetic(&inside.text)?;
                    self.may_abandon_line()?;
                }
                let mut origin = inside.origin;
                origin.add(Origin::COMPUTED);
                if let Source::Transformed { name, .. } = source {
                    origin.add_if(
                        Origin::SECRET_VARIABLE,
                        matches_any(&self.data.variables.secret, name),
                    );
                }
                Value {
                    origin,
                    ..Value::unknown()
                }
            }
        };
        if matches!(source, Source::Command(_) | Source::Backquoted(_)) {
            value.text.truncate(value.text.trim_end_matches('\n').len());
            value = value.into_likely();
        }
        if value.origin.has(Origin::GUESS) {
            value.origin.remove(Origin::GUESS);
            let lines = value.text.lines().take(GUESSED_LINES_MAX);
            let texts = [value.text.as_str(), UNKNOWN].into_iter().chain(lines);
            value.certainty = Certainty::Unknown;
            value = self.choose(None, texts.map(|text| value.with_text(text)).collect())?;
        }
        self.fuel.take(value.text.len() / 2 + 16)?;
        Some(value)
    }

    /// Evaluates `${name:-word}`, `${name:=word}` or `${name:?word}`, with or without the colon.
    fn default_value(&mut self, name: &str, operator: &str, word: &[Part<'_>]) -> Option<Value> {
        let (value, default) = (
            self.variable(name)?,
            self.optional(|this| this.expand_text(word))?,
        );
        let is_excluded = value.text.is_empty() && operator.starts_with(':');
        if operator.ends_with('?') {
            return Some(if is_excluded { Value::unknown() } else { value });
        }
        let may_be_empty =
            value.text.is_empty() || value.text.starts_with("${") || value.origin.has(Origin::SEARCH);
        let values = [may_be_empty.then_some(default), (!is_excluded).then_some(value)];
        let value = self.choose(None, values.into_iter().flatten().collect())?;
        if operator.ends_with('=') {
            // In a redirection, the assignment can take place in a child process.
            self.optional(|this| {
                this.assign(name, value.clone(), false, true)
                    .map(|()| Value::default())
            })?;
        }
        Some(value)
    }

    /// Expands `{a,b}` and `{1..9}`. dash does neither, so the results are not exact.
    fn expand_braces(&mut self, pieces: &[Piece<'_>], fields: &mut Vec<Value>) -> Option<()> {
        let mut tokens = Vec::new();
        for piece in pieces {
            let Piece::Bare(text) = piece else {
                tokens.push(*piece);
                continue;
            };
            for segment in text.split_inclusive(['{', ',', '}']) {
                let (before, mark) =
                    segment.split_at_checked(segment.trim_end_matches(['{', ',', '}']).len())?;
                tokens.extend(
                    [before, mark]
                        .into_iter()
                        .filter(|text| !text.is_empty())
                        .map(Piece::Bare),
                );
            }
        }
        let mut pending = vec![tokens];
        while let Some(tokens) = pending.pop() {
            let Some((start, end)) = innermost_braces(&tokens) else {
                self.split_fields(&tokens, Certainty::Likely, fields)?;
                continue;
            };
            let (before, after) = (tokens.get(..start)?, tokens.get(end + 1..)?);
            let inside = tokens.get(start + 1..end)?;
            let range = match inside {
                [Piece::Bare(range)] if range.contains("..") => range_elements(range)?,
                _ => Vec::new(),
            };
            self.changes.has_partial_range |= range.len() == 2;
            let list = inside
                .split(|token| matches!(token, Piece::Bare(",")))
                .filter(|_| range.is_empty());
            for choice in list.chain(range.chunks(1)).rev() {
                self.fuel.take(tokens.len() * 2)?;
                pending.push([before, choice, after].concat());
            }
        }
        Some(())
    }

    /// Joins the pieces of a word, and splits it where an unquoted expansion has whitespace.
    fn split_fields(
        &mut self,
        pieces: &[Piece<'_>],
        certainty: Certainty,
        fields: &mut Vec<Value>,
    ) -> Option<()> {
        let (first, mut field) = (fields.len(), None::<Value>);
        let start = || Value::new("", certainty);
        for piece in pieces {
            match *piece {
                Piece::Quoted(text) => field.get_or_insert_with(start).text.push_str(text),
                Piece::Bare(text) => {
                    let field = field.get_or_insert_with(start);
                    field.text.push_str(text);
                    field.has_wildcard |= has_wildcard(text, &field.text);
                }
                Piece::Value {
                    value,
                    is_quoted: true,
                } => field.get_or_insert_with(start).append(value),
                Piece::Value { value, .. } => {
                    // zsh neither splits the value nor expands wildcards in it.
                    let is_plain = !value.text.contains([' ', '\t', '\n', '*', '?', '[']);
                    self.inexact_if(value.text.is_empty() && !value.is_exact());
                    self.inexact_if(!is_plain && value.is_exact());
                    for (index, text) in value.text.split([' ', '\t', '\n']).enumerate() {
                        fields.extend(field.take_if(|_| index > 0));
                        self.fuel.take(8)?;
                        if !text.is_empty() {
                            let field = field.get_or_insert_with(start);
                            field.append(&value.with_text(text));
                            field.has_wildcard |= has_wildcard(text, &field.text);
                            field.may_split |= !value.is_exact();
                        }
                    }
                }
            }
        }
        fields.extend(field);
        for field in fields.get_mut(first..)? {
            self.fuel.take(field.text.len() / 2 + 16)?;
            // `~+`, `~-` and `~1` are directories from the shell's own state.
            let is_bare = matches!(pieces.first(), Some(Piece::Bare(_)));
            if is_bare && matches!(field.text.as_bytes(), [b'~', b'+' | b'-' | b'0'..=b'9', ..]) {
                let rest = field.text.get(2..).unwrap_or_default().to_owned();
                let is_current = field.text.starts_with("~+");
                *field = if is_current {
                    self.working_directory()?
                } else {
                    Value::unknown()
                };
                field.text.push_str(&rest);
                self.unresolved_if(true);
            }
        }
        Some(())
    }
}

/// Returns the elements of a range. For a range such as `{1..100}`, returns only the two ends.
fn range_elements(range: &str) -> Option<Vec<Piece<'_>>> {
    let mut ends = range.split("..");
    let (first, last) = (ends.next()?, ends.next()?);
    let position = |end: &str| RANGE_CHARACTERS.find(end).filter(|_| end.len() == 1);
    let Some((from, to)) = position(first).zip(position(last)) else {
        return Some(vec![Piece::Bare(first), Piece::Bare(last)]);
    };
    let indexes = (0..=from.abs_diff(to)).map(|step| if from < to { from + step } else { from - step });
    indexes
        .map(|index| RANGE_CHARACTERS.get(index..=index).map(Piece::Bare))
        .collect()
}

/// Returns whether the unquoted `text` at the end of `field` makes it a pattern.
fn has_wildcard(text: &str, field: &str) -> bool {
    text.contains(['*', '?']) || text.contains(']') && field.len() > 2 && field.contains('[')
}

/// Returns whether a word has an unquoted `{`, then `,` or `..`, and then `}`.
fn has_braces(pieces: &[Piece<'_>]) -> bool {
    let mut expected: &[&[char]] = &[&['{'], &[',', '.'], &['}']];
    for piece in pieces {
        let Piece::Bare(text) = piece else { continue };
        for c in text.chars() {
            match expected {
                [next, rest @ ..] if next.contains(&c) => expected = rest,
                _ => {}
            }
        }
    }
    expected.is_empty()
}

/// Returns the indexes of the first pair of braces that has a list or a range and no other pair.
fn innermost_braces(tokens: &[Piece<'_>]) -> Option<(usize, usize)> {
    let mut open = Vec::new();
    for (index, token) in tokens.iter().enumerate() {
        match (token, open.last_mut()) {
            (Piece::Bare("{"), _) => open.push((index, false)),
            (Piece::Bare(","), Some((_, expands))) => *expands = true,
            (Piece::Bare("}"), Some(&mut (start, expands))) => {
                let inside = tokens.get(start + 1..index);
                if expands || matches!(inside, Some([Piece::Bare(range)]) if range.contains("..")) {
                    return Some((start, index));
                }
                open.pop();
            }
            _ => {}
        }
    }
    None
}
