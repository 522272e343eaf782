//! The shell lexer, which splits a script into simple commands and each word into its parts.
//!
//! It does not implement the full shell grammar. A script is marked as ambiguous if it uses a
//! construct that needs the grammar, or one that different shells interpret differently. The shell
//! inspector reports an ambiguous script as unresolved, so it never counts as allowlisted. Marking
//! too much is therefore safe, but a missed difference could hide a command from the inspector.
//!
//! For example, `echo "$HOME"/x | wc` becomes two commands. The first ends with a pipe, and its
//! second word consists of a quoted variable and the bare text `/x`.

use std::borrow::Cow;
use std::mem::take;

use crate::inspect::list_lookup::in_word_list;

/// The maximum number of word parts and operators in one script.
const TOKENS_MAX: usize = 4096;

/// A part of a word, before expansion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Part<'t> {
    /// Unquoted text. Each of `{`, `,` and `}` is a part of its own.
    Bare(&'t str),
    /// Text in quotes or after a backslash.
    Quoted(Cow<'t, str>),
    /// `$name` or `${name}`. `is_quoted` is true inside double quotes.
    Variable { name: &'t str, is_quoted: bool },
    /// A command or process substitution, with the script inside it.
    Substitution(&'t str),
    /// An expansion whose value cannot be determined statically.
    Unknown,
}

/// A word, which consists of adjacent parts.
pub(super) type Word<'t> = Vec<Part<'t>>;

/// The kind of a redirection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Redirect {
    Read,
    Write,
    /// `>&`, whose target is a file descriptor or a file.
    Duplicate,
    /// A here-document or here-string, whose word is the command's input.
    HereDocument,
}

/// The operator that ends a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Terminator {
    /// `;` or a newline.
    #[default]
    Sequence,
    /// `&&` or `||`.
    Condition,
    Pipe,
    Background,
    /// `(`
    OpenParen,
    /// `)`
    CloseParen,
}

/// A simple command, and the operator that follows it.
#[derive(Debug, Default)]
pub(super) struct Command<'t> {
    pub words: Vec<Word<'t>>,
    pub redirects: Vec<(Redirect, Word<'t>)>,
    pub end: Terminator,
}

/// The result of lexing a script.
#[derive(Debug, Default)]
pub(super) struct Script<'t> {
    pub commands: Vec<Command<'t>>,
    /// Whether a real shell might parse the script differently.
    pub is_ambiguous: bool,
    /// The number of tokens that were read, for which the caller consumes fuel.
    pub token_count: usize,
}

/// Splits a script into commands. If it has a syntax error, the result contains the commands before
/// the error and is marked as ambiguous.
pub(super) fn lex(text: &str) -> Script<'_> {
    let mut lexer = Lexer {
        rest: text,
        ..Lexer::default()
    };
    let is_complete = lexer.commands().is_some() && lexer.documents.is_empty();
    lexer.end(Terminator::Sequence);
    let is_control = |byte: u8| byte.is_ascii_control() && !matches!(byte, b'\n' | b'\t');
    lexer.mark_ambiguous_if(!is_complete || text.bytes().any(is_control));
    lexer.script
}

/// A here-document whose body has not been read yet.
struct HereDocument<'t> {
    /// The indexes of the command and of the redirection that the body belongs to.
    command: usize,
    redirect: usize,
    /// The line that ends the body, such as `EOF`.
    delimiter: &'t str,
    /// Whether the delimiter was quoted, which disables expansions in the body.
    is_quoted: bool,
    /// Whether the operator was `<<-`, which ignores leading tabs.
    strips_tabs: bool,
}

/// The state of the lexer. Its methods return `None` on a syntax error or if there are too many
/// tokens.
#[derive(Default)]
struct Lexer<'t> {
    /// The input that has not been read yet.
    rest: &'t str,
    /// The commands that have been completed.
    script: Script<'t>,
    /// The command that is being read.
    command: Command<'t>,
    /// The here-documents that were started on the current line. Their bodies follow that line.
    documents: Vec<HereDocument<'t>>,
}

impl<'t> Lexer<'t> {
    /// Reads commands until the end of the input.
    fn commands(&mut self) -> Option<()> {
        let mut open_parens = 0_usize;
        // Bash treats `&>` as a redirection, but dash treats it as `&` followed by `>`, which ends
        // the command. The difference matters only if more words follow, because dash would run
        // them as a new command. This is the index of the last command that contains `&>`.
        let mut ambiguous_command = None;
        loop {
            self.count_token()?;
            let whitespace = self.take_while(|byte| matches!(byte, b' ' | b'\t'));
            let digits = self.rest.bytes().take_while(u8::is_ascii_digit).count();
            // Each arm yields the number of bytes to skip, and the operator if it ends the command.
            let (length, end) = match self.rest.as_bytes() {
                [] => return (open_parens == 0).then_some(()),
                [b'\\', b'\n', after @ ..] => {
                    // The line continuation might split an operator.
                    self.mark_ambiguous_if(
                        whitespace.is_empty() && after.first().is_some_and(|next| b"&|;<>\\".contains(next)),
                    );
                    (2, None)
                }
                [b'#', ..] => (self.rest.find('\n').unwrap_or(self.rest.len()), None),
                [b'\n', ..] => {
                    self.advance(1)?;
                    self.end(Terminator::Sequence);
                    self.read_documents()?;
                    continue;
                }
                [b'&', b'>', ..] => {
                    ambiguous_command = Some(self.script.commands.len());
                    (1, None)
                }
                [b'&', b'&', ..] | [b'|', b'|', ..] => (2, Some(Terminator::Condition)),
                [b'|', b'&', ..] => (2, Some(Terminator::Pipe)),
                [b'|', ..] => (1, Some(Terminator::Pipe)),
                [b'&', ..] => (1, Some(Terminator::Background)),
                [b';', ..] => (1, Some(Terminator::Sequence)),
                [b'(', after @ ..] => {
                    // This could be arithmetic, a function definition, an array or a pattern.
                    let is_double = matches!(after, [b'(' | b'\\', ..]);
                    self.mark_ambiguous_if(is_double || !self.command.words.is_empty());
                    open_parens += 1;
                    (1, Some(Terminator::OpenParen))
                }
                [b')', ..] => {
                    self.mark_ambiguous_if(open_parens == 0);
                    open_parens = open_parens.saturating_sub(1);
                    (1, Some(Terminator::CloseParen))
                }
                // This is a redirection such as `2>file`. In contrast, `<(…)` is part of a word.
                bytes
                    if matches!(bytes.get(digits), Some(b'<' | b'>'))
                        && bytes.get(digits + 1) != Some(&b'(') =>
                {
                    self.redirect(digits)?;
                    continue;
                }
                _ => {
                    self.mark_ambiguous_if(ambiguous_command == Some(self.script.commands.len()));
                    let word = self.word()?;
                    // After a redirection, a keyword is treated as the name of a program.
                    self.mark_ambiguous_if(!self.command.redirects.is_empty() && is_keyword(&word));
                    // `{name}>file` sets a variable.
                    self.mark_ambiguous_if(
                        word.last() == Some(&Part::Bare("}")) && self.rest.starts_with(['<', '>']),
                    );
                    self.command.words.push(word);
                    continue;
                }
            };
            self.advance(length)?;
            if let Some(end) = end {
                self.end(end);
            }
        }
    }

    /// Finishes the current command. A newline after `|` or `&&` does not produce an empty command.
    fn end(&mut self, end: Terminator) {
        if end != Terminator::Sequence || !self.command.words.is_empty() || !self.command.redirects.is_empty()
        {
            let command = take(&mut self.command);
            self.script.commands.push(Command { end, ..command });
        }
    }

    /// Reads a redirection whose file descriptor number has `digits` digits.
    fn redirect(&mut self, digits: usize) -> Option<()> {
        self.advance(digits)?;
        let operators = ["<<<", "<<-", "<<", "<>", "<&", "<", ">>", ">|", ">&", ">"];
        let operator = operators
            .into_iter()
            .find(|operator| self.rest.starts_with(operator))?;
        self.advance(operator.len())?;
        self.take_while(|byte| matches!(byte, b' ' | b'\t'));
        let start = self.rest;
        let word = self.word()?;
        let has_unusual_descriptor = digits > 1 || digits > 0 && operator.starts_with('<');
        self.mark_ambiguous_if(has_unusual_descriptor || operator == "<>" || start.starts_with('#'));
        // This is the target as it appears in the script, including any quotes.
        let written = start.strip_suffix(self.rest)?;
        // After `>&` and `<&`, Bash ends the word at `-` and expands other words twice.
        self.mark_ambiguous_if(
            operator.ends_with('&') && !matches!(written.as_bytes(), [b'-' | b'0'..=b'9'] | b"/dev/null"),
        );
        if matches!(operator, "<<" | "<<-") {
            let unquoted = |quote| written.strip_prefix(quote)?.strip_suffix(quote);
            let delimiter = unquoted('\'').or_else(|| unquoted('"')).unwrap_or(written);
            delimiter.bytes().all(is_name_byte).then_some(())?;
            self.documents.push(HereDocument {
                command: self.script.commands.len(),
                redirect: self.command.redirects.len(),
                delimiter,
                is_quoted: delimiter != written,
                strips_tabs: operator == "<<-",
            });
        }
        let kind = match operator {
            "<<<" | "<<-" | "<<" => Redirect::HereDocument,
            "<" | "<&" => Redirect::Read,
            ">&" => Redirect::Duplicate,
            _ => Redirect::Write,
        };
        self.command.redirects.push((kind, word));
        Some(())
    }

    /// Reads the bodies of the here-documents that were started on the previous line.
    fn read_documents(&mut self) -> Option<()> {
        for document in take(&mut self.documents) {
            let start = self.rest;
            // Read lines until the delimiter. If it is missing, the rest of the input is the body.
            let body = loop {
                let body = start.get(..start.len() - self.rest.len())?;
                let line = self.take_while(|byte| byte != b'\n');
                let is_last = self.advance(1).is_none();
                if document.delimiter == line.trim_start_matches(|c| c == '\t' && document.strips_tabs) {
                    break body;
                }
                if is_last {
                    self.mark_ambiguous_if(true);
                    break start;
                }
            };
            // Joined lines could form the delimiter, and removing tabs could end a nested
            // here-document.
            self.mark_ambiguous_if(
                (!document.is_quoted || document.strips_tabs) && body.contains("\\\n")
                    || document.strips_tabs && body.contains("<<"),
            );
            let mut word = Vec::new();
            if document.is_quoted {
                word.push(Part::Quoted(body.into()));
            } else {
                // An unquoted body is expanded like text in double quotes, so lex it in that way
                // and then return to the input after the body.
                let after = std::mem::replace(&mut self.rest, body);
                self.double_quoted(None, &mut word)?;
                self.rest = after;
            }
            // Replace the redirection's target, which so far is the delimiter, with the body.
            let command = self.script.commands.get_mut(document.command)?;
            command.redirects.get_mut(document.redirect)?.1 = word;
        }
        Some(())
    }

    /// Reads a word. Returns `None` if there is no word or a quote is unterminated.
    fn word(&mut self) -> Option<Word<'t>> {
        let mut word = Vec::new();
        loop {
            let part = match self.rest.as_bytes() {
                [b'<' | b'>', b'(', ..] => Part::Substitution(self.bracketed(b'(', b')')?),
                [] => break,
                [first, ..] if ends_word(*first) => break,
                [b'\\', b'\n', ..] => {
                    self.advance(2)?;
                    // The joined halves could form a keyword or an assignment.
                    self.mark_ambiguous_if(self.rest.starts_with(|c| c != ' ' && c != '\t'));
                    continue;
                }
                [b'\\', ..] => {
                    self.advance(1)?;
                    Part::Quoted(self.advance(self.rest.chars().next()?.len_utf8())?.into())
                }
                [b'\'', ..] => Part::Quoted(self.enclosed(b'\'')?.into()),
                [b'"', ..] => {
                    self.advance(1)?;
                    self.double_quoted(Some(b'"'), &mut word)?;
                    continue;
                }
                [b'$', b'\'', ..] => {
                    self.advance(1)?;
                    unescaped(self.enclosed(b'\'')?).map_or(Part::Unknown, |text| Part::Quoted(text.into()))
                }
                [b'$' | b'`', ..] => self.expansion(false)?,
                [b'{' | b',' | b'}', ..] => Part::Bare(self.advance(1)?),
                _ => Part::Bare(self.take_while(|byte| {
                    !ends_word(byte)
                        && !matches!(byte, b'\\' | b'\'' | b'"' | b'$' | b'`' | b'{' | b',' | b'}')
                })),
            };
            self.count_token()?;
            word.push(part);
        }
        (!word.is_empty()).then_some(word)
    }

    /// Reads up to the closing `quote`, or to the end of a here-document if `quote` is `None`.
    fn double_quoted(&mut self, quote: Option<u8>, word: &mut Word<'t>) -> Option<()> {
        let is_special = |byte| matches!(byte, b'\\' | b'$' | b'`') || Some(byte) == quote;
        loop {
            self.count_token()?;
            word.push(Part::Quoted(self.take_while(|byte| !is_special(byte)).into()));
            match self.rest.as_bytes() {
                [] => return quote.is_none().then_some(()),
                [b'\\', b'\n', ..] => self.advance(2).map(drop)?,
                [b'\\', next, ..] if is_special(*next) => {
                    word.push(Part::Quoted(self.advance(2)?.get(1..)?.into()))
                }
                [b'\\', ..] => word.push(Part::Quoted(self.advance(1)?.into())),
                [b'$', b'(', ..]
                    if quote.is_some()
                        && let Some(text) = self.quoted_document() =>
                {
                    word.push(Part::Quoted(text.into()))
                }
                [b'$' | b'`', ..] => word.push(self.expansion(true)?),
                _ => return self.advance(1).map(drop),
            }
        }
    }

    /// Reads `$(cat <<'EOF' … EOF)` as literal text. Agents commonly use this idiom to quote long
    /// text, such as a commit message.
    ///
    /// Here, `None` is not a syntax error. It means that no input was consumed, and the caller
    /// reads an ordinary command substitution instead.
    fn quoted_document(&mut self) -> Option<&'t str> {
        (self.documents.is_empty() && !self.script.is_ambiguous).then_some(())?;
        let parsed = parse_quoted_document(self.rest);
        self.mark_ambiguous_if(parsed.is_none());
        let (text, rest) = parsed?;
        self.rest = rest;
        Some(text)
    }

    /// Reads an expansion that starts with `$` or a backquote.
    fn expansion(&mut self, is_quoted: bool) -> Option<Part<'t>> {
        let is_echo = matches!(self.command.words.first(), Some(name) if *name == [Part::Bare("echo")]);
        let name = match self.rest.as_bytes() {
            [b'`', ..] => return self.enclosed(b'`').map(Part::Substitution),
            [_, b'(', ..] => return self.bracketed(b'(', b')').map(Part::Substitution),
            // A `$` that no name follows is literal text.
            [_] | [_, b' ' | b'\n', ..] => return Some(Part::Quoted(self.advance(1)?.into())),
            [_, b'"', ..] if is_quoted => return Some(Part::Quoted(self.advance(1)?.into())),
            // `$?` is always a number, which is harmless as an argument of `echo`.
            [_, b'?', ..] if is_echo => return Some(Part::Quoted(self.advance(2)?.into())),
            [_, b'{', ..] => self.bracketed(b'{', b'}')?,
            [_, b'0'..=b'9' | b'@' | b'*' | b'#' | b'?' | b'$' | b'!', ..] => self.advance(2)?,
            _ => {
                self.advance(1)?;
                let name = self.take_while(is_name_byte);
                // The name could continue on the next line, or zsh could apply a subscript or a
                // modifier.
                self.mark_ambiguous_if(self.rest.starts_with(['\\', '[', ':']));
                name
            }
        };
        Some(if is_name(name) {
            Part::Variable { name, is_quoted }
        } else {
            Part::Unknown
        })
    }

    /// Skips an opening quote, and returns the text up to the closing `quote`.
    fn enclosed(&mut self, quote: u8) -> Option<&'t str> {
        self.advance(1)?;
        let inner = self.take_while(|byte| byte != quote);
        self.advance(1).map(|_| inner)
    }

    /// Skips a two-character opener such as `$(`, and returns the text up to the matching bracket.
    /// Quotes are ignored, because the value of the expansion is unknown in any case.
    fn bracketed(&mut self, open: u8, close: u8) -> Option<&'t str> {
        self.advance(2)?;
        let mut depth = 1;
        let inner = self.take_while(|byte| {
            depth += i32::from(byte == open) - i32::from(byte == close);
            depth > 0
        });
        self.advance(1).map(|_| inner)
    }

    /// Consumes and returns the leading bytes that `accept` accepts.
    fn take_while(&mut self, mut accept: impl FnMut(u8) -> bool) -> &'t str {
        let length = self.rest.bytes().take_while(|byte| accept(*byte)).count();
        self.advance(length).unwrap_or_default()
    }

    /// Consumes and returns `length` bytes. Returns `None` if fewer remain.
    fn advance(&mut self, length: usize) -> Option<&'t str> {
        let (consumed, rest) = self.rest.split_at_checked(length)?;
        self.rest = rest;
        Some(consumed)
    }

    fn count_token(&mut self) -> Option<()> {
        self.script.token_count += 1;
        (self.script.token_count <= TOKENS_MAX).then_some(())
    }

    fn mark_ambiguous_if(&mut self, condition: bool) {
        self.script.is_ambiguous |= condition;
    }
}

/// Parses `$(cat <<'EOF' … EOF)`, and returns the body and the remaining input. Returns `None` if a
/// shell might end the substitution at a different position.
fn parse_quoted_document(text: &str) -> Option<(&str, &str)> {
    let text = text.strip_prefix("$(cat <<")?.trim_start_matches(' ');
    let (delimiter, lines) = text.strip_prefix('\'')?.split_once('\'')?;
    is_name(delimiter).then_some(())?;
    // Bash also accepts `EOF)` as the end, so split at the first line that starts with the
    // delimiter.
    let (body, rest) = lines.split_once(&format!("\n{delimiter}"))?;
    let rest = rest
        .strip_prefix('\n')?
        .trim_start_matches([' ', '\t'])
        .strip_prefix(')')?;
    // Bash 3, which ships with macOS, parses the body as commands to find the closing parenthesis.
    // An unpaired `)` in the body therefore ends the substitution early, and a quote or `(` makes
    // it end late.
    let may_quote = |text: &str| text.contains(['\'', '"', '`', '\\', '#', '{', '}', '[', ']']);
    // The body is examined in pieces that each end at a `)`. A piece is paired if it has a matching
    // `(` on the same line and no quoting in between.
    let is_paired = |piece: &&str| {
        let Some(piece) = piece.strip_suffix(')') else {
            return true;
        };
        piece.rsplit_once('(').is_some_and(|(before, inner)| {
            !before.ends_with('\\') && !may_quote(inner) && !inner.contains('\n')
        })
    };
    // After an early end, the rest of the body would be inside the enclosing double quotes. That is
    // harmless unless it contains a character that is special there.
    let mut after_early_end = body.split_inclusive(')').skip_while(is_paired).skip(1);
    let may_escape = after_early_end.any(|piece| piece.contains(['"', '$', '`', '\\']));
    let may_end_late = rest.contains(')') && (may_quote(body) || body.contains('('));
    let joins_lines = body.contains("\\\n") || body.ends_with('\\');
    (!may_escape && !may_end_late && !joins_lines)
        .then_some((body.strip_prefix('\n')?.trim_end_matches('\n'), rest))
}

/// Returns whether a word is a reserved word that only groups or controls other commands.
pub(super) fn is_keyword(word: &Word<'_>) -> bool {
    matches!(word.as_slice(), [Part::Bare(word)] if in_word_list(word, "{ } ! if then elif else fi while until do done"))
}

fn ends_word(byte: u8) -> bool {
    matches!(
        byte,
        b' ' | b'\t' | b'\n' | b';' | b'&' | b'|' | b'(' | b')' | b'<' | b'>'
    )
}

fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

/// Returns whether `text` is a valid variable name.
pub(super) fn is_name(text: &str) -> bool {
    text.bytes().all(is_name_byte) && text.starts_with(|c: char| !c.is_ascii_digit())
}

/// Decodes the contents of `$'…'`. Returns `None` if an escape sequence is unsupported or produces
/// a NUL or non-ASCII character.
pub(super) fn unescaped(mut rest: &str) -> Option<String> {
    let mut text = String::new();
    while let Some((literal, escape)) = rest.split_once('\\') {
        text.push_str(literal);
        // Decodes a numeric escape, and returns the character and the length of the escape.
        let number = |start: usize, max_digits: usize, radix: u32| {
            let digits = escape
                .chars()
                .skip(start)
                .take(max_digits)
                .take_while(|c| c.is_digit(radix))
                .count();
            let byte = u8::from_str_radix(escape.get(start..start + digits)?, radix).ok()?;
            (1..0x80)
                .contains(&byte)
                .then_some((char::from(byte), start + digits))
        };
        let (decoded, length) = match escape.chars().next()? {
            'n' => ('\n', 1),
            't' => ('\t', 1),
            same @ ('\\' | '"') => (same, 1),
            'x' => number(1, 2, 16)?,
            'u' => number(1, 4, 16)?,
            'U' => number(1, 8, 16)?,
            _ => number(0, 3, 8)?,
        };
        text.push(decoded);
        rest = escape.get(length..)?;
    }
    Some(text + rest)
}
