//! Parses words: quotes, variables and substitutions.

use super::{Parser, is_delimiter, starts_process};
use crate::shell::syntax::{Clarity, List, Part, Source, Word, is_name_character};

impl<'t> Parser<'t> {
    /// Parses the word that starts here, which is empty at a delimiter.
    pub(super) fn word(&mut self) -> Option<Word<'t>> {
        let mut word = Vec::new();
        // A Windows path keeps its backslashes, so that its risks are found.
        let is_windows_path = matches!(self.rest.as_bytes(), [b'A'..=b'Z' | b'a'..=b'z', b':', b'\\', ..]);
        self.doubt_if(is_windows_path);
        loop {
            let ends_literal = |c| is_delimiter(c) || matches!(c, '\'' | '"' | '\\' | '$' | '`');
            let bare = self.advance(self.rest.find(ends_literal).unwrap_or(self.rest.len()));
            word.extend((!bare.is_empty()).then_some(Part::Bare(bare)));
            if starts_process(self.rest) {
                self.advance(2);
                let (source, is_quoted) = (Source::Process(self.substitution()?), true);
                word.push(Part::Expansion { source, is_quoted });
            } else if self.rest.chars().next().is_none_or(is_delimiter) {
                // `{name}>file` assigns to a variable.
                self.doubt_if(
                    bare.starts_with('{') && bare.ends_with('}') && self.rest.starts_with(['<', '>']),
                );
                return Some(word);
            } else if is_windows_path && self.eat("\\") {
                word.push(Part::Bare("\\"));
            } else if !self.eat_continuation() {
                self.quote_or_expansion(&mut word)?;
            }
        }
    }

    /// Parses what starts with a quote, a backslash, `$` or a backquote outside double quotes.
    fn quote_or_expansion(&mut self, word: &mut Word<'t>) -> Option<()> {
        if self.eat("'") {
            let text = self.advance(self.rest.find('\'').unwrap_or(self.rest.len()));
            let is_closed = self.eat("'");
            self.doubt_if(!is_closed);
            word.push(Part::Quoted(text.into()));
        } else if self.eat("\"") {
            word.push(Part::Quoted("".into()));
            self.quoted_text(Some('"'), word)?;
        } else if self.eat("\\") {
            self.doubt_if(self.rest.is_empty());
            word.push(Part::Quoted(self.next_character().into()));
        } else if self.eat("$'") {
            // dash reads a dollar sign and an ordinary quote, which ends at `\'`.
            let text = self.escaped_text('\'');
            self.lower_if(Clarity::Inexact, true);
            self.doubt_if(text.contains('\''));
            // Shells differ in how they decode numbers outside ASCII, and a null byte can end the text.
            let decoded = unescape(text);
            let unusual = |text: &str| text.matches(|c: char| c == '\0' || !c.is_ascii()).count();
            if unusual(&decoded) > unusual(text) || decoded.contains(r"\c") || decoded.contains(r"\x") {
                self.doubt_if(true);
                word.push(Part::Expansion {
                    source: Source::Computed(Vec::new()),
                    is_quoted: true,
                });
            }
            word.push(Part::Quoted(decoded.into()));
        } else if self.rest.starts_with("$\"") {
            self.lower_if(Clarity::Inexact, true);
            self.advance(1);
        } else {
            self.expansion(false, word)?;
        }
        Some(())
    }

    /// Parses the inside of double quotes, or a whole here-document if `end` is `None`.
    pub(super) fn quoted_text(&mut self, end: Option<char>, word: &mut Word<'t>) -> Option<()> {
        loop {
            let ends_literal = |c| matches!(c, '\\' | '$' | '`') || Some(c) == end;
            let text = self.advance(self.rest.find(ends_literal).unwrap_or(self.rest.len()));
            word.extend((!text.is_empty()).then(|| Part::Quoted(text.into())));
            if self.rest.is_empty() {
                self.doubt_if(end.is_some());
                return Some(());
            } else if self.eat("\"") {
                return Some(());
            } else if !self.eat("\\") {
                self.expansion(true, word)?;
            } else if self.rest.starts_with(ends_literal) {
                word.push(Part::Quoted(self.next_character().into()));
            } else if !self.eat("\n") {
                word.push(Part::Quoted("\\".into()));
            }
        }
    }

    /// Parses what starts with `$` or a backquote.
    fn expansion(&mut self, is_quoted: bool, word: &mut Word<'t>) -> Option<()> {
        let source = if self.eat("`") {
            let text = self.escaped_text('`');
            self.lower_if(Clarity::Inexact, text.contains('\\'));
            Source::Backquoted(text.replace("\\`", "`").replace("\\$", "$").replace("\\\\", "\\"))
        } else if self.eat("$((") {
            self.arithmetic()?
        } else if self.eat("$(") {
            Source::Command(self.substitution()?)
        } else if self.eat("${") {
            self.nested(|this| this.braced_variable(is_quoted))?
        } else {
            self.advance(1);
            let name = self.variable_name();
            self.doubt_if(self.rest.starts_with("\\\n"));
            if name.is_empty() {
                // `$[…]` is arithmetic, and the other characters start expansions in zsh.
                self.doubt_if(self.rest.starts_with(['[', '~', '=', '^', '+']));
                word.push(Part::Quoted("$".into()));
                return Some(());
            }
            // zsh reads `$a[…]` as a subscript, `$a:h` as a modifier, and `$#a` as a length.
            let has_suffix = matches!(self.rest.as_bytes(), [b'[', ..] | [b':', b'A'..=b'z' | b'&', ..]);
            self.lower_if(Clarity::Inexact, has_suffix || name == "#");
            Source::Variable(name)
        };
        word.push(Part::Expansion { source, is_quoted });
        Some(())
    }

    fn variable_name(&mut self) -> &'t str {
        let is_one_character = self
            .rest
            .starts_with(|c: char| c.is_ascii_digit() || "@*#?$!-".contains(c));
        let end = self.rest.find(|c| !is_name_character(c));
        self.advance(if is_one_character {
            1
        } else {
            end.unwrap_or(self.rest.len())
        })
    }

    /// Parses the rest of `${…}`.
    fn braced_variable(&mut self, is_quoted: bool) -> Option<Source<'t>> {
        let name = self.variable_name();
        if !name.is_empty() && self.eat("}") {
            return Some(Source::Variable(name));
        }
        // Other forms assign to the variable, evaluate its value as code, or run a command.
        let is_ordinary = name == "#"
            || self
                .rest
                .starts_with([':', '=', '-', '+', '?', '#', '%', '/', '^', ',', '[']);
        let assigns = self.rest.starts_with("::=");
        self.doubt_if(name.is_empty() || name == "!" || !is_ordinary || assigns);
        self.lower_if(Clarity::Inexact, true);
        let operator = [":-", "-", ":=", "=", ":?", "?"]
            .into_iter()
            .find(|operator| self.eat(operator));
        // `${name:+word}` reveals only whether the variable is set.
        let omits_value = self.rest.starts_with('+') || self.rest.starts_with(":+");
        let mut word = Vec::new();
        // `${name[0]:=word}` assigns to the variable, as arithmetic with the same text would.
        if operator.is_none() && self.rest.starts_with('[') {
            word.push(Part::Quoted(name.into()));
        }
        loop {
            let end = self.rest.find(['}', '\'', '"', '\\', '$', '`']);
            word.push(Part::Quoted(self.advance(end.unwrap_or(self.rest.len())).into()));
            self.doubt_if(self.rest.is_empty());
            if self.rest.is_empty() || self.eat("}") {
                break;
            }
            // Inside double quotes, shells disagree about whether a single quote is special.
            if is_quoted && self.eat("'") {
                self.doubt_if(true);
            } else {
                self.quote_or_expansion(&mut word)?;
            }
        }
        Some(match operator {
            Some(operator) => Source::Default { name, operator, word },
            None if omits_value => Source::Computed(word),
            None => Source::Transformed { name, word },
        })
    }

    /// Parses the rest of `$((…))`. Shells evaluate the values of the variables in it as further
    /// expressions, which can run commands, so only arithmetic on numbers is exact.
    pub(super) fn arithmetic(&mut self) -> Option<Source<'t>> {
        let (mut word, mut open) = (Vec::new(), 2_usize);
        let (start, mut is_command) = (self.rest, false);
        while open > 0 && !self.rest.is_empty() {
            let end = self.rest.find(['(', ')', '$', '`']);
            let text = self.advance(end.unwrap_or(self.rest.len()));
            word.extend([Part::Quoted(text.into()), Part::Quoted(" ".into())]);
            let is_numeric = text.chars().all(|c| c.is_ascii_digit() || " +-*/%".contains(c));
            self.lower_if(Clarity::Inexact, !is_numeric);
            self.doubt_if(text.contains(['\'', '"', '\\', '[', '\n', '#']));
            if self.eat("(") {
                open += 1;
            } else if self.eat(")") {
                open -= 1;
                // Bash reads `$((a) b)` as a command substitution.
                is_command |= open == 1 && !self.rest.starts_with(')');
            } else if !self.rest.is_empty() {
                self.lower_if(Clarity::Inexact, true);
                self.nested(|this| this.expansion(true, &mut word))?;
            }
        }
        self.doubt_if(open > 0 || is_command);
        if is_command {
            return Some(Source::Backquoted(format!(
                "( {}",
                start.strip_suffix(self.rest)?
            )));
        }
        Some(Source::Computed(word))
    }

    /// Parses the commands of a substitution and its closing parenthesis.
    fn substitution(&mut self) -> Option<List<'t>> {
        let outer_documents = std::mem::take(&mut self.pending);
        let was_in_substitution = std::mem::replace(&mut self.is_in_substitution, true);
        let list = self.nested(|this| this.list_until(")"))?;
        self.doubt_if(!self.pending.is_empty());
        (self.pending, self.is_in_substitution) = (outer_documents, was_in_substitution);
        Some(list)
    }

    /// Consumes the text up to the first `end` that does not follow a backslash, and that `end`.
    fn escaped_text(&mut self, end: char) -> &'t str {
        let mut is_escaped = false;
        let length = self.rest.find(|c| {
            let is_end = c == end && !is_escaped;
            is_escaped = c == '\\' && !is_escaped;
            is_end
        });
        self.doubt_if(length.is_none());
        let text = self.advance(length.unwrap_or(self.rest.len()));
        self.next_character();
        text
    }

    fn next_character(&mut self) -> &'t str {
        self.advance(self.rest.chars().next().map_or(0, char::len_utf8))
    }
}

/// Decodes the escape sequences of `$'…'` and `printf`.
pub(in crate::shell) fn unescape(text: &str) -> String {
    let (mut decoded, mut rest) = (String::new(), text);
    while let Some((before, after)) = rest.split_once('\\') {
        decoded.push_str(before);
        let mut characters = after.chars();
        let letter = characters.next().unwrap_or('\\');
        rest = characters.as_str();
        let (digits, radix, length_max) = match letter {
            'x' => (rest, 16, 2),
            'u' => (rest, 16, 4),
            'U' => (rest, 16, 8),
            '0'..='7' => (after, 8, 3),
            _ => ("", 8, 0),
        };
        let length = digits
            .chars()
            .take(length_max)
            .take_while(|c| c.is_digit(radix))
            .count();
        let (number, after_number) = digits.split_at_checked(length).unwrap_or_default();
        match (
            u32::from_str_radix(number, radix).ok().and_then(char::from_u32),
            letter,
        ) {
            (Some(c), _) => {
                decoded.push(c);
                rest = after_number;
            }
            (None, 'n') => decoded.push('\n'),
            (None, 't') => decoded.push('\t'),
            (None, '\\' | '\'' | '"') => decoded.push(letter),
            (None, _) => decoded.extend(['\\', letter]),
        }
    }
    decoded + rest
}
