//! A recursive-descent parser for the syntax that Bash, dash and zsh have in common, and for the
//! usual Bash extensions (POSIX.1-2024, Shell Command Language).
//!
//! The parser never rejects a script. After a syntax error it lowers the script's [`Clarity`] and
//! continues, because a shell runs the lines before an error and another shell might accept all of
//! them. It does not backtrack, so it takes linear time at each level of nesting.

mod here_document;
mod windows;
mod word;

use here_document::PendingDocument;
pub(super) use windows::from_windows;
pub(super) use word::unescape;

use super::syntax::{
    Body, Clarity, Command, Condition, List, Part, Pipeline, Redirect, Script, Source, Word, is_name,
    is_name_character, literal,
};

/// The maximum nesting depth of commands and expansions, which limits the use of the stack.
const SYNTAX_DEPTH_MAX: u32 = 24;
/// The reserved words that start a pipeline or a compound command.
const OPENING_WORDS: [&str; 7] = ["!", "{", "if", "while", "until", "for", "case"];
/// The reserved words that end a list.
const CLOSING_WORDS: [&str; 8] = ["then", "elif", "else", "fi", "do", "done", "esac", "}"];

/// Parses a script. Returns `None` if it is nested too deeply.
pub(super) fn parse(text: &str) -> Option<Script<'_>> {
    let mut parser = Parser::new(text, 0);
    parser.doubt_if(text.contains('\0'));
    let mut list = parser.list()?;
    while !parser.rest.is_empty() {
        // Skip a token that closes nothing.
        parser.doubt_if(true);
        parser.advance(parser.peek_word().len().max(1));
        list.extend(parser.list()?);
    }
    parser.doubt_if(!parser.pending.is_empty());
    Some(Script {
        list,
        clarity: parser.clarity,
    })
}

/// The state of the parser. Its methods return `None` if the script is nested too deeply.
struct Parser<'t> {
    text: &'t str,
    /// The part of `text` that has not been parsed yet.
    rest: &'t str,
    clarity: Clarity,
    depth: u32,
    /// The here-documents whose text starts after the current line.
    pending: Vec<PendingDocument<'t>>,
    is_in_substitution: bool,
}

impl<'t> Parser<'t> {
    fn new(text: &'t str, depth: u32) -> Self {
        Self {
            text,
            rest: text,
            clarity: Clarity::Portable,
            depth,
            pending: Vec::new(),
            is_in_substitution: false,
        }
    }

    /// Parses pipelines up to the end of the text or a token that closes a compound command.
    fn list(&mut self) -> Option<List<'t>> {
        let (mut list, mut condition) = (Vec::new(), Condition::Always);
        loop {
            self.skip_blanks();
            let starts_line = self.rest.starts_with('\n') && condition == Condition::Always;
            self.skip_lines()?;
            let is_closed = [")", ";;", ";&"].iter().any(|token| self.rest.starts_with(token));
            if self.rest.is_empty() || is_closed || CLOSING_WORDS.contains(&self.peek_word()) {
                self.doubt_if(condition != Condition::Always);
                return Some(list);
            }
            let mut pipeline = self.pipeline(condition, starts_line)?;
            condition = Condition::Always;
            if self.eat("&&") {
                condition = Condition::OnSuccess;
            } else if self.eat("||") {
                condition = Condition::OnFailure;
            } else if self.eat("&") {
                pipeline.is_background = true;
            } else if !self.rest.starts_with(";;") && !self.rest.starts_with(";&") && !self.eat(";") {
                let is_ended = self.rest.is_empty() || self.rest.starts_with(['\n', ')', ';']);
                self.doubt_if(!is_ended && !CLOSING_WORDS.contains(&self.peek_word()));
            }
            list.push(pipeline);
        }
    }

    fn pipeline(&mut self, condition: Condition, starts_line: bool) -> Option<Pipeline<'t>> {
        let mut is_negated = false;
        while self.eat_word("!") {
            self.doubt_if(is_negated);
            is_negated = true;
        }
        let mut commands = vec![self.nested(Self::command)?];
        while !self.rest.starts_with("||") && (self.eat("|&") || self.eat("|")) {
            self.skip_lines()?;
            commands.push(self.nested(Self::command)?);
        }
        Some(Pipeline {
            condition,
            starts_line,
            is_negated,
            is_background: false,
            commands,
        })
    }

    fn command(&mut self) -> Option<Command<'t>> {
        self.skip_blanks();
        let body = if self.rest.starts_with("((") {
            self.arithmetic_command()?
        } else if self.eat("(") {
            Body::Subshell(self.list_until(")")?)
        } else if self.eat_word("{") {
            Body::Group(self.list_until("}")?)
        } else if self.eat_word("if") {
            self.if_command()?
        } else if self.eat_word("while") || self.eat_word("until") {
            Body::Loop(self.list_until("do")?, self.list_until("done")?)
        } else if self.eat_word("for") {
            self.for_command()?
        } else if self.eat_word("case") {
            self.case_command()?
        } else if self.eat_word("[[") {
            self.test_command()?
        } else if self.eat_word("function") {
            let name = self.word()?;
            self.function(&name)?
        } else {
            return self.simple_command();
        };
        let (mut redirects, mut redirects_output) = (Vec::new(), false);
        while self.redirect(&mut redirects, &mut redirects_output)? {}
        Some(Command {
            body,
            redirects,
            redirects_output,
        })
    }

    /// Parses a list and the token that must follow it.
    fn list_until(&mut self, end: &str) -> Option<List<'t>> {
        let list = self.list()?;
        let is_closed = if end == ")" {
            self.eat(end)
        } else {
            self.eat_word(end)
        };
        self.doubt_if(!is_closed);
        Some(list)
    }

    fn if_command(&mut self) -> Option<Body<'t>> {
        let mut branches = vec![(self.list_until("then")?, self.list()?)];
        while self.eat_word("elif") {
            branches.push((self.list_until("then")?, self.list()?));
        }
        let otherwise = if self.eat_word("else") {
            self.list()?
        } else {
            Vec::new()
        };
        let is_closed = self.eat_word("fi");
        self.doubt_if(!is_closed);
        Some(Body::If(branches, otherwise))
    }

    fn for_command(&mut self) -> Option<Body<'t>> {
        let name = self.peek_word();
        self.advance(name.len());
        self.doubt_if(!is_name(name) && !self.rest.starts_with("(("));
        self.skip_lines()?;
        let mut words = Vec::new();
        if self.eat_word("in") {
            while self.is_at_word() {
                words.push(self.word()?);
            }
        } else {
            let source = if self.eat("((") {
                self.arithmetic()?
            } else {
                Source::Variable("@")
            };
            let is_quoted = true;
            words.push(vec![Part::Expansion { source, is_quoted }]);
        }
        self.skip_blanks();
        self.eat(";");
        self.skip_lines()?;
        let has_body = self.eat_word("do");
        self.doubt_if(!has_body);
        Some(Body::For(name, words, self.list_until("done")?))
    }

    fn case_command(&mut self) -> Option<Body<'t>> {
        let has_subject = self.is_at_word();
        self.doubt_if(!has_subject);
        let (mut words, mut lists) = (vec![self.word()?], Vec::new());
        self.skip_lines()?;
        let (mut has_item, mut falls_through) = (self.eat_word("in"), false);
        while has_item {
            self.skip_lines()?;
            if self.peek_word() == "esac" {
                break;
            }
            self.eat("(");
            let mut expects_word = true;
            while expects_word && self.is_at_word() {
                words.push(self.word()?);
                self.skip_blanks();
                expects_word = self.eat("|");
            }
            let has_pattern = self.eat(")") && !expects_word;
            self.doubt_if(!has_pattern);
            lists.push(self.list()?);
            let continues = self.eat(";;&") || self.eat(";&");
            falls_through |= continues;
            has_item = continues || self.eat(";;");
        }
        let is_closed = self.eat_word("esac");
        self.doubt_if(!is_closed);
        if !words.iter().skip(1).any(|pattern| is_bare(pattern, "*")) {
            lists.push(Vec::new());
        }
        Some(Body::Case {
            words,
            lists,
            falls_through,
        })
    }

    /// Parses `[[ … ]]`. It can evaluate arithmetic, and dash reads its operators as redirections
    /// and lists.
    fn test_command(&mut self) -> Option<Body<'t>> {
        self.lower_if(Clarity::Inexact, true);
        let mut words = Vec::new();
        while !self.eat_word("]]") {
            if self.is_at_word() {
                words.push(self.word()?);
            } else if self.rest.is_empty() || self.rest.starts_with([';', '\n']) {
                self.doubt_if(true);
                break;
            } else {
                self.advance(1);
            }
        }
        Some(Body::Test(words))
    }

    /// Parses `(( … ))`, which dash runs as two subshells. The tree has that reading unless the
    /// text is clearly arithmetic.
    fn arithmetic_command(&mut self) -> Option<Body<'t>> {
        let is_plain = |c: char| is_name_character(c) || " +-*%=<>!$".contains(c);
        let after = self.rest.trim_start_matches('(').trim_start_matches(is_plain);
        let inside = self.rest.strip_suffix(after).unwrap_or_default();
        if after.starts_with("))") && (inside.contains(['=', '<', '>']) || inside.contains("++")) {
            self.advance(2);
            let (source, is_quoted) = (self.arithmetic()?, true);
            return Some(Body::Test(vec![vec![Part::Expansion { source, is_quoted }]]));
        }
        self.doubt_if(true);
        self.advance(1);
        Some(Body::Subshell(self.list_until(")")?))
    }

    /// Parses the part of a function definition that follows its name.
    fn function(&mut self, name: &Word<'t>) -> Option<Body<'t>> {
        self.eat_empty_parentheses();
        self.skip_lines()?;
        let start = self.rest;
        let body = self.nested(Self::command)?;
        let text = start.get(..start.len() - self.rest.len())?;
        Some(Body::Function(
            literal(name).unwrap_or_default(),
            Box::new(body),
            text,
        ))
    }

    fn eat_empty_parentheses(&mut self) -> bool {
        self.skip_blanks();
        let inside = self
            .rest
            .strip_prefix('(')
            .map(|rest| rest.trim_start_matches(' '));
        let after = inside.and_then(|rest| rest.strip_prefix(')'));
        self.rest = after.unwrap_or(self.rest);
        after.is_some()
    }

    fn simple_command(&mut self) -> Option<Command<'t>> {
        let (mut assignments, mut words, mut redirects) = (Vec::new(), Vec::<Word<'t>>::new(), Vec::new());
        // In dash, `&>` ends the command, so any words after it are another command.
        let mut has_ended_in_dash = false;
        let mut redirects_output = false;
        loop {
            self.skip_blanks();
            has_ended_in_dash |= self.rest.starts_with("&>");
            if self.redirect(&mut redirects, &mut redirects_output)? {
                continue;
            }
            if !self.is_at_word() {
                break;
            }
            self.doubt_if(has_ended_in_dash);
            // The reserved word `time` can precede a compound command.
            let is_timed = matches!(words.as_slice(), [word] if is_bare(word, "time"));
            if is_timed
                && (matches!(self.peek_word(), "{" | "for" | "while" | "until" | "if" | "case")
                    || is_assignment(&[Part::Bare(self.peek_word())]))
            {
                return self.nested(Self::command);
            }
            let mut word = self.word()?;
            let is_first = words.is_empty() && assignments.is_empty() && redirects.is_empty();
            let mut reserved = CLOSING_WORDS.iter().chain(&OPENING_WORDS);
            if is_first && reserved.any(|reserved| is_bare(&word, reserved)) {
                // The word is misplaced or ends in a line continuation. A command may follow it.
                self.doubt_if(true);
            } else if words.is_empty() && is_assignment(&word) {
                self.array(&mut word)?;
                assignments.push(word);
            } else {
                words.push(word);
            }
        }
        let is_alone = assignments.is_empty() && redirects.is_empty();
        self.doubt_if(is_alone && words.is_empty());
        let body = match words.as_slice() {
            [name] if is_alone && self.eat_empty_parentheses() => self.function(name)?,
            [word] if is_alone && is_bare(word, "time") && self.rest.starts_with('(') => {
                return self.nested(Self::command);
            }
            _ => Body::Simple { assignments, words },
        };
        Some(Command {
            body,
            redirects,
            redirects_output,
        })
    }

    /// Parses the elements of `name=(…)`, if there are any, as a value that is not computed.
    fn array(&mut self, assignment: &mut Word<'t>) -> Option<()> {
        if self.eat("(") {
            let mut elements = Vec::new();
            while self.skip_lines().map(|()| self.is_at_word())? {
                elements.extend(self.word()?);
            }
            let is_closed = self.eat(")");
            self.doubt_if(!is_closed);
            self.lower_if(Clarity::Inexact, true);
            let (source, is_quoted) = (Source::Array(elements), true);
            assignment.push(Part::Expansion { source, is_quoted });
        }
        Some(())
    }

    /// Parses a redirection if one follows, and returns whether it did.
    fn redirect(&mut self, redirects: &mut Vec<Redirect<'t>>, redirects_output: &mut bool) -> Option<bool> {
        const OPERATORS: [&str; 12] = [
            "<<<", "<<-", "<<", "<&", "<>", "<", "&>>", "&>", ">>", ">&", ">|", ">",
        ];
        self.skip_blanks();
        let after_number = self.rest.trim_start_matches(|c: char| c.is_ascii_digit());
        let digits = self.rest.len() - after_number.len();
        let Some(operator) = OPERATORS
            .into_iter()
            .find(|operator| after_number.starts_with(operator))
        else {
            return Some(false);
        };
        if starts_process(after_number) || digits > 0 && operator.starts_with('&') {
            return Some(false);
        }
        // Only Bash accepts a descriptor with several digits. The analysis assumes that input
        // redirections apply to the standard input.
        self.doubt_if(digits > 1 || digits == 1 && operator.starts_with('<') && !self.rest.starts_with('0'));
        *redirects_output |= self.rest.starts_with(['1', '>', '&']);
        self.advance(digits + operator.len());
        // In zsh, `>!` overwrites the file in the next word.
        let is_forced = self.eat("!");
        let has_target = self.is_at_word();
        self.doubt_if(is_forced || !has_target);
        // Bash ends the token after `<&-`.
        if operator.ends_with('&') && self.eat("-") {
            self.doubt_if(!self.peek_word().is_empty());
            return Some(true);
        }
        let start = self.rest;
        let target = self.word()?;
        redirects.push(match operator {
            "<<" | "<<-" => self.start_document(&target, start.strip_suffix(self.rest)?, operator == "<<-"),
            "<<<" => Redirect::HereString(target),
            "<" => Redirect::Read(target),
            "<&" | ">&" => Redirect::Duplicate(target),
            ">>" | "&>>" => Redirect::Append(target),
            _ => Redirect::Write(target),
        });
        Some(true)
    }

    /// Skips blanks, line continuations and a comment.
    fn skip_blanks(&mut self) {
        loop {
            self.rest = self.rest.trim_start_matches([' ', '\t']);
            if !self.eat_continuation() {
                break;
            }
        }
        if self.rest.starts_with('#') {
            self.advance(self.rest.find('\n').unwrap_or(self.rest.len()));
        }
    }

    /// Skips a backslash and a newline. Shells remove them even in the middle of a token, which this
    /// parser does not.
    fn eat_continuation(&mut self) -> bool {
        let Some(after) = self.rest.strip_prefix("\\\n") else {
            return false;
        };
        let before = self
            .text
            .get(..self.text.len() - self.rest.len())
            .unwrap_or_default();
        let follows_token = [" ", "\t", "\n", "&&", "||"]
            .iter()
            .any(|end| before.ends_with(end));
        let is_between_tokens = before.is_empty() || after.starts_with([' ', '\t']) || follows_token;
        self.doubt_if(!is_between_tokens || before.ends_with("\\\n") && !after.starts_with([' ', '\t']));
        self.rest = after;
        true
    }

    /// Skips blanks and empty lines, and reads the here-documents that start there.
    fn skip_lines(&mut self) -> Option<()> {
        self.skip_blanks();
        while self.eat("\n") {
            self.read_documents()?;
            self.skip_blanks();
        }
        Some(())
    }

    /// Skips blanks and returns whether a word follows.
    fn is_at_word(&mut self) -> bool {
        self.skip_blanks();
        self.rest.starts_with(|c| !is_delimiter(c)) || starts_process(self.rest)
    }

    /// Returns the text up to the next delimiter, for comparing it with reserved words.
    fn peek_word(&self) -> &'t str {
        self.rest.split(is_delimiter).next().unwrap_or_default()
    }

    /// Skips the reserved word `word` and the blanks around it, if it is next.
    fn eat_word(&mut self, word: &str) -> bool {
        self.skip_blanks();
        let after = self.rest.strip_prefix(word);
        let is_next = after.is_some_and(|after| after.chars().next().is_none_or(is_delimiter));
        if is_next {
            self.advance(word.len());
            self.skip_blanks();
        }
        is_next
    }

    fn eat(&mut self, token: &str) -> bool {
        let after = self.rest.strip_prefix(token);
        self.rest = after.unwrap_or(self.rest);
        after.is_some()
    }

    /// Consumes and returns `length` bytes, or everything if that is not a character boundary.
    fn advance(&mut self, length: usize) -> &'t str {
        let (taken, rest) = self.rest.split_at_checked(length).unwrap_or((self.rest, ""));
        self.rest = rest;
        taken
    }

    fn nested<T>(&mut self, parse: impl FnOnce(&mut Self) -> Option<T>) -> Option<T> {
        (self.depth < SYNTAX_DEPTH_MAX).then_some(())?;
        self.depth += 1;
        let parsed = parse(self);
        self.depth -= 1;
        parsed
    }

    fn doubt_if(&mut self, condition: bool) {
        self.lower_if(Clarity::Ambiguous, condition);
    }

    fn lower_if(&mut self, clarity: Clarity, condition: bool) {
        if condition {
            self.clarity = self.clarity.max(clarity);
        }
    }
}

fn is_delimiter(c: char) -> bool {
    matches!(c, ' ' | '\t' | '\n' | ';' | '&' | '|' | '(' | ')' | '<' | '>')
}

fn starts_process(text: &str) -> bool {
    text.starts_with("<(") || text.starts_with(">(")
}

fn is_bare(word: &[Part<'_>], text: &str) -> bool {
    matches!(word, [Part::Bare(bare)] if *bare == text)
}

/// Returns whether a word has the form `name=…` or `name+=…`.
pub(super) fn is_assignment(word: &[Part<'_>]) -> bool {
    let has_name = |(name, _): (&str, &str)| is_name(name.trim_suffix('+'));
    matches!(word.first(), Some(Part::Bare(text)) if text.split_once('=').is_some_and(has_name))
}
