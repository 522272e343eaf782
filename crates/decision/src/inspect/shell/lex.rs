//! Cuts a script into simple commands, and words into their parts. No grammar: what only a grammar could tell, and what
//! shells read differently, is noted as doubt.

use std::borrow::Cow;
use std::mem::take;

use crate::inspect::lookup::among;

/// Parts and operators of one script that are read.
const PIECES_MAX: usize = 4096;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Part<'t> {
    Bare(&'t str),
    Quoted(Cow<'t, str>),
    Variable {
        name: &'t str,
        is_quoted: bool,
    },
    /// What a script prints.
    Output(&'t str),
    /// What only the running shell knows.
    Unknown,
}

pub(super) type Word<'t> = Vec<Part<'t>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Redirect {
    Read,
    Write,
    /// `>&`: to a descriptor, or to a file.
    Copy,
    /// The word is the input.
    Here,
}

/// What a command ends with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum End {
    /// `;`, or the line.
    #[default]
    Sequence,
    /// `&&`, `||`
    Condition,
    Pipe,
    Background,
    /// `(`
    Open,
    /// `)`
    Close,
}

#[derive(Debug, Default)]
pub(super) struct Command<'t> {
    pub words: Vec<Word<'t>>,
    pub redirects: Vec<(Redirect, Word<'t>)>,
    pub end: End,
}

#[derive(Debug, Default)]
pub(super) struct Script<'t> {
    pub commands: Vec<Command<'t>>,
    /// The shell may read it otherwise.
    pub is_doubtful: bool,
    pub pieces: usize,
}

pub(super) fn lex(text: &str) -> Script<'_> {
    let mut lexer = Lexer {
        rest: text,
        ..Lexer::default()
    };
    let is_whole = lexer.commands().is_some() && lexer.documents.is_empty();
    lexer.end(End::Sequence);
    lexer.doubt(
        !is_whole
            || text
                .bytes()
                .any(|byte| byte.is_ascii_control() && !matches!(byte, b'\n' | b'\t')),
    );
    lexer.script
}

/// A here-document whose lines are still to come.
struct Document<'t> {
    command: usize,
    redirect: usize,
    delimiter: &'t str,
    is_quoted: bool,
    drops_tabs: bool,
}

#[derive(Default)]
struct Lexer<'t> {
    rest: &'t str,
    script: Script<'t>,
    command: Command<'t>,
    documents: Vec<Document<'t>>,
}

impl<'t> Lexer<'t> {
    fn commands(&mut self) -> Option<()> {
        let mut brackets = 0_usize;
        // For dash `&>` ends the command.
        let mut may_have_ended = None;
        loop {
            self.piece()?;
            let blanks = self.span(|byte| matches!(byte, b' ' | b'\t'));
            let digits = self.rest.bytes().take_while(u8::is_ascii_digit).count();
            let (length, end) = match self.rest.as_bytes() {
                [] => return (brackets == 0).then_some(()),
                [b'\\', b'\n', after @ ..] => {
                    // It may stand inside an operator.
                    self.doubt(
                        blanks.is_empty() && after.first().is_some_and(|next| b"&|;<>\\".contains(next)),
                    );
                    (2, None)
                }
                [b'#', ..] => (self.rest.find('\n').unwrap_or(self.rest.len()), None),
                [b'\n', ..] => {
                    self.cut(1)?;
                    self.end(End::Sequence);
                    self.read_documents()?;
                    continue;
                }
                [b'&', b'>', ..] => {
                    may_have_ended = Some(self.script.commands.len());
                    (1, None)
                }
                [b'&', b'&', ..] | [b'|', b'|', ..] => (2, Some(End::Condition)),
                [b'|', b'&', ..] => (2, Some(End::Pipe)),
                [b'|', ..] => (1, Some(End::Pipe)),
                [b'&', ..] => (1, Some(End::Background)),
                [b';', ..] => (1, Some(End::Sequence)),
                [b'(', after @ ..] => {
                    // Arithmetic, a function, an array, or a pattern.
                    self.doubt(matches!(after, [b'(' | b'\\', ..]) || !self.command.words.is_empty());
                    brackets += 1;
                    (1, Some(End::Open))
                }
                [b')', ..] => {
                    self.doubt(brackets == 0);
                    brackets = brackets.saturating_sub(1);
                    (1, Some(End::Close))
                }
                bytes
                    if matches!(bytes.get(digits), Some(b'<' | b'>'))
                        && bytes.get(digits + 1) != Some(&b'(') =>
                {
                    self.redirect(digits)?;
                    continue;
                }
                _ => {
                    self.doubt(may_have_ended == Some(self.script.commands.len()));
                    let word = self.word()?;
                    // Behind a redirection it is a program's name.
                    self.doubt(!self.command.redirects.is_empty() && is_keyword(&word));
                    // `{name}>file` sets a variable.
                    self.doubt(word.last() == Some(&Part::Bare("}")) && self.rest.starts_with(['<', '>']));
                    self.command.words.push(word);
                    continue;
                }
            };
            self.cut(length)?;
            if let Some(end) = end {
                self.end(end);
            }
        }
    }

    /// A line that ends behind `|` or `&&` ends nothing.
    fn end(&mut self, end: End) {
        if end != End::Sequence || !self.command.words.is_empty() || !self.command.redirects.is_empty() {
            let command = take(&mut self.command);
            self.script.commands.push(Command { end, ..command });
        }
    }

    fn redirect(&mut self, digits: usize) -> Option<()> {
        self.cut(digits)?;
        let operators = ["<<<", "<<-", "<<", "<>", "<&", "<", ">>", ">|", ">&", ">"];
        let operator = operators
            .into_iter()
            .find(|operator| self.rest.starts_with(operator))?;
        self.cut(operator.len())?;
        self.span(|byte| matches!(byte, b' ' | b'\t'));
        let from = self.rest;
        let word = self.word()?;
        self.doubt(
            digits > 1
                || digits > 0 && operator.starts_with('<')
                || operator == "<>"
                || from.starts_with('#'),
        );
        let written = from.strip_suffix(self.rest)?;
        // Behind these bash ends a word at `-`, and expands others twice.
        self.doubt(
            operator.ends_with('&') && !matches!(written.as_bytes(), [b'-' | b'0'..=b'9'] | b"/dev/null"),
        );
        if matches!(operator, "<<" | "<<-") {
            let unquoted = |quote| written.strip_prefix(quote)?.strip_suffix(quote);
            let delimiter = unquoted('\'').or_else(|| unquoted('"')).unwrap_or(written);
            delimiter.bytes().all(is_of_name).then_some(())?;
            self.documents.push(Document {
                command: self.script.commands.len(),
                redirect: self.command.redirects.len(),
                delimiter,
                is_quoted: delimiter != written,
                drops_tabs: operator == "<<-",
            });
        }
        let kind = match operator {
            "<<<" | "<<-" | "<<" => Redirect::Here,
            "<" | "<&" => Redirect::Read,
            ">&" => Redirect::Copy,
            _ => Redirect::Write,
        };
        self.command.redirects.push((kind, word));
        Some(())
    }

    fn read_documents(&mut self) -> Option<()> {
        for document in take(&mut self.documents) {
            let from = self.rest;
            let body = loop {
                let body = from.get(..from.len() - self.rest.len())?;
                let line = self.span(|byte| byte != b'\n');
                let is_last = self.cut(1).is_none();
                if document.delimiter == line.trim_start_matches(|c| c == '\t' && document.drops_tabs) {
                    break body;
                }
                if is_last {
                    self.doubt(true);
                    break from;
                }
            };
            // Lines that are joined may spell the delimiter; without their tabs they may end a document inside this one.
            self.doubt(
                (!document.is_quoted || document.drops_tabs) && body.contains("\\\n")
                    || document.drops_tabs && body.contains("<<"),
            );
            let mut word = Vec::new();
            if document.is_quoted {
                word.push(Part::Quoted(body.into()));
            } else {
                let after = std::mem::replace(&mut self.rest, body);
                self.double_quoted(None, &mut word)?;
                self.rest = after;
            }
            self.script
                .commands
                .get_mut(document.command)?
                .redirects
                .get_mut(document.redirect)?
                .1 = word;
        }
        Some(())
    }

    /// Reads a word; none where there is none, or a quote is left open.
    fn word(&mut self) -> Option<Word<'t>> {
        let mut word = Vec::new();
        loop {
            let part = match self.rest.as_bytes() {
                [b'<' | b'>', b'(', ..] => Part::Output(self.bracketed(b'(', b')')?),
                [] => break,
                [first, ..] if ends_word(*first) => break,
                [b'\\', b'\n', ..] => {
                    self.cut(2)?;
                    // The halves may make a keyword, or an assignment.
                    self.doubt(
                        self.rest
                            .bytes()
                            .next()
                            .is_some_and(|next| !matches!(next, b' ' | b'\t')),
                    );
                    continue;
                }
                [b'\\', ..] => {
                    self.cut(1)?;
                    Part::Quoted(self.cut(self.rest.chars().next()?.len_utf8())?.into())
                }
                [b'\'', ..] => Part::Quoted(self.enclosed(b'\'')?.into()),
                [b'"', ..] => {
                    self.cut(1)?;
                    self.double_quoted(Some(b'"'), &mut word)?;
                    continue;
                }
                [b'$', b'\'', ..] => {
                    self.cut(1)?;
                    unescaped(self.enclosed(b'\'')?).map_or(Part::Unknown, |text| Part::Quoted(text.into()))
                }
                [b'$' | b'`', ..] => self.expansion(false)?,
                [b'{' | b',' | b'}', ..] => Part::Bare(self.cut(1)?),
                _ => Part::Bare(self.span(|byte| {
                    !ends_word(byte)
                        && !matches!(byte, b'\\' | b'\'' | b'"' | b'$' | b'`' | b'{' | b',' | b'}')
                })),
            };
            self.piece()?;
            word.push(part);
        }
        (!word.is_empty()).then_some(word)
    }

    /// Reads up to the closing quote; a here-document has none.
    fn double_quoted(&mut self, quote: Option<u8>, word: &mut Word<'t>) -> Option<()> {
        let is_special = |byte| matches!(byte, b'\\' | b'$' | b'`') || Some(byte) == quote;
        loop {
            self.piece()?;
            word.push(Part::Quoted(self.span(|byte| !is_special(byte)).into()));
            match self.rest.as_bytes() {
                [] => return quote.is_none().then_some(()),
                [b'\\', b'\n', ..] => self.cut(2).map(drop)?,
                [b'\\', next, ..] if is_special(*next) => {
                    word.push(Part::Quoted(self.cut(2)?.get(1..)?.into()))
                }
                [b'\\', ..] => word.push(Part::Quoted(self.cut(1)?.into())),
                [b'$', b'(', ..]
                    if quote.is_some()
                        && let Some(text) = self.quoted_document() =>
                {
                    word.push(Part::Quoted(text.into()))
                }
                [b'$' | b'`', ..] => word.push(self.expansion(true)?),
                _ => return self.cut(1).map(drop),
            }
        }
    }

    /// Reads `$(cat <<'E' … E)`, which is how agents quote a long text.
    fn quoted_document(&mut self) -> Option<&'t str> {
        (self.documents.is_empty() && !self.script.is_doubtful).then_some(())?;
        let read = quoted_document(self.rest);
        self.doubt(read.is_none());
        let (text, rest) = read?;
        self.rest = rest;
        Some(text)
    }

    /// Reads what begins with `$` or a backquote.
    fn expansion(&mut self, is_quoted: bool) -> Option<Part<'t>> {
        let name = match self.rest.as_bytes() {
            [b'`', ..] => return self.enclosed(b'`').map(Part::Output),
            [_, b'(', ..] => return self.bracketed(b'(', b')').map(Part::Output),
            [_] | [_, b' ' | b'\n', ..] => return Some(Part::Quoted(self.cut(1)?.into())),
            [_, b'"', ..] if is_quoted => return Some(Part::Quoted(self.cut(1)?.into())),
            // A number, and only printed.
            [_, b'?', ..]
                if self
                    .command
                    .words
                    .first()
                    .is_some_and(|name| *name == [Part::Bare("echo")]) =>
            {
                return Some(Part::Quoted(self.cut(2)?.into()));
            }
            [_, b'{', ..] => self.bracketed(b'{', b'}')?,
            [_, b'0'..=b'9' | b'@' | b'*' | b'#' | b'?' | b'$' | b'!', ..] => self.cut(2)?,
            _ => {
                self.cut(1)?;
                let name = self.span(is_of_name);
                // The name goes on in the next line; or zsh takes a part of the value.
                self.doubt(self.rest.starts_with(['\\', '[', ':']));
                name
            }
        };
        Some(if is_name(name) {
            Part::Variable { name, is_quoted }
        } else {
            Part::Unknown
        })
    }

    fn enclosed(&mut self, quote: u8) -> Option<&'t str> {
        self.cut(1)?;
        let inner = self.span(|byte| byte != quote);
        self.cut(1).map(|_| inner)
    }

    /// What stands in the brackets behind one more character. Quotes in them are not looked at: the result is unknown anyway.
    fn bracketed(&mut self, open: u8, close: u8) -> Option<&'t str> {
        self.cut(2)?;
        let mut depth = 1;
        let inner = self.span(|byte| {
            depth += i32::from(byte == open) - i32::from(byte == close);
            depth > 0
        });
        self.cut(1).map(|_| inner)
    }

    fn span(&mut self, mut goes_on: impl FnMut(u8) -> bool) -> &'t str {
        let length = self.rest.bytes().take_while(|byte| goes_on(*byte)).count();
        self.cut(length).unwrap_or_default()
    }

    fn cut(&mut self, length: usize) -> Option<&'t str> {
        let (cut, rest) = self.rest.split_at_checked(length)?;
        self.rest = rest;
        Some(cut)
    }

    fn piece(&mut self) -> Option<()> {
        self.script.pieces += 1;
        (self.script.pieces <= PIECES_MAX).then_some(())
    }

    fn doubt(&mut self, is_due: bool) {
        self.script.is_doubtful |= is_due;
    }
}

/// The text, and what follows the bracket; none where a shell may see the end elsewhere.
fn quoted_document(from: &str) -> Option<(&str, &str)> {
    let from = from.strip_prefix("$(cat <<")?.trim_start_matches(' ');
    let (delimiter, lines) = from.strip_prefix('\'')?.split_once('\'')?;
    is_name(delimiter).then_some(())?;
    // For bash `E)` ends it, too.
    let (body, rest) = lines.split_once(&format!("\n{delimiter}"))?;
    let rest = rest
        .strip_prefix('\n')?
        .trim_start_matches([' ', '\t'])
        .strip_prefix(')')?;
    // bash 3, which macOS has, looks for the closing bracket as if the lines were commands.
    let may_quote = |text: &str| text.contains(['\'', '"', '`', '\\', '#', '{', '}', '[', ']']);
    let is_paired = |piece: &&str| {
        let Some(piece) = piece.strip_suffix(')') else {
            return true;
        };
        piece.rsplit_once('(').is_some_and(|(before, inner)| {
            !before.ends_with('\\') && !may_quote(inner) && !inner.contains('\n')
        })
    };
    let mut behind_an_early_end = body.split_inclusive(')').skip_while(is_paired).skip(1);
    let may_escape = behind_an_early_end.any(|piece| piece.contains(['"', '$', '`', '\\']));
    let may_end_late = rest.contains(')') && (may_quote(body) || body.contains('('));
    let joins_lines = body.contains("\\\n") || body.ends_with('\\');
    (!may_escape && !may_end_late && !joins_lines)
        .then_some((body.strip_prefix('\n')?.trim_end_matches('\n'), rest))
}

/// Says whether a word only stands around commands.
pub(super) fn is_keyword(word: &Word<'_>) -> bool {
    matches!(word.as_slice(), [Part::Bare(word)] if among(word, "{ } ! if then elif else fi while until do done"))
}

fn ends_word(byte: u8) -> bool {
    matches!(
        byte,
        b' ' | b'\t' | b'\n' | b';' | b'&' | b'|' | b'(' | b')' | b'<' | b'>'
    )
}

fn is_of_name(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

/// Says whether a variable can be called so.
pub(super) fn is_name(text: &str) -> bool {
    text.bytes().all(is_of_name) && text.starts_with(|c: char| !c.is_ascii_digit())
}

/// The text of `$'…'`; none where it has an escape that is rare, or stands for no ASCII character.
pub(super) fn unescaped(mut rest: &str) -> Option<String> {
    let mut text = String::new();
    while let Some((plain, escape)) = rest.split_once('\\') {
        text.push_str(plain);
        let number = |from: usize, most: usize, radix: u32| {
            let digits = escape
                .chars()
                .skip(from)
                .take(most)
                .take_while(|c| c.is_digit(radix))
                .count();
            let byte = u8::from_str_radix(escape.get(from..from + digits)?, radix).ok()?;
            (1..0x80)
                .contains(&byte)
                .then_some((char::from(byte), from + digits))
        };
        let (meant, length) = match escape.chars().next()? {
            'n' => ('\n', 1),
            't' => ('\t', 1),
            same @ ('\\' | '"') => (same, 1),
            'x' => number(1, 2, 16)?,
            'u' => number(1, 4, 16)?,
            'U' => number(1, 8, 16)?,
            _ => number(0, 3, 8)?,
        };
        text.push(meant);
        rest = escape.get(length..)?;
    }
    Some(text + rest)
}
