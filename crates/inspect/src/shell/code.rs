//! Checks arguments and input that are code: shell scripts, SQL, sed and awk scripts, and inline
//! programs in other languages.

use haltgate_decision::inspector_signal::{Signal, Signals};
use haltgate_decision::tool_catalog::{Dialect, Inspect, Kind};

use super::data::{Language, Role, Trust};
use super::files::Use;
use super::output::decode_base64;
use super::parse::{from_windows, unescape};
use super::sed::{self, Effect};
use super::syntax::is_name_character;
use super::value::{Certainty, Origin, Value};
use super::{Analyzer, specific_risks};
use crate::list_lookup::{in_word_list, is_alphanumeric_or};
use crate::{Context, file_path, sql};

const DESTRUCTIVE_SQL: Signals = Signals::from_slice(&[
    Signal::SqlDropTable,
    Signal::SqlDropDatabase,
    Signal::SqlDropObject,
    Signal::SqlTruncate,
    Signal::SqlDeleteAll,
    Signal::SqlUpdateAll,
    Signal::SqlDeleteTautology,
    Signal::SqlUpdateTautology,
]);

const DESTRUCTIVE_SQL_STARTS: [&str; 7] = [
    "alter table ",
    "delete from ",
    "drop database ",
    "drop keyspace ",
    "drop schema ",
    "drop table ",
    "truncate table ",
];

impl Analyzer<'_> {
    /// Checks code with the given role, and returns its output. A shell receives `arguments` as
    /// `$0`, `$1` and so on.
    pub(super) fn code(
        &mut self,
        role: &Role,
        code: &Value,
        arguments: &[Value],
        input: Option<&Value>,
    ) -> Option<Value> {
        let is_shell = matches!(role, Role::Shell | Role::Eval | Role::Encoded | Role::Program);
        // Unknown text inside a script in another language is usually a name or a number.
        let is_hidden = code.is_unknown()
            && (is_shell
                || code.text.starts_with("${") && code.text.trim_end().ends_with('}')
                || code.has_unknown_code_from(Origin::ENCODED));
        self.risks.insert_if(
            Signal::ShellRemoteScript,
            is_hidden && code.origin.has(Origin::NETWORK),
        );
        // Passing a file to an interpreter or to another host is like running that file.
        let is_computed = code.has_unknown_code_from(Origin::COMPUTED)
            && (is_shell || matches!(role, Role::Language(_)))
            || code.has_unknown_code_from(Origin::FILE) && is_shell && !self.is_remote
            || code.has_unknown_code_from(Origin::SEARCH) && is_shell
            || code.has_unknown_code_from(Origin::ENCODED);
        self.risks
            .insert_if(Signal::ShellTooComplex, is_hidden && is_computed);
        self.unresolved_if(is_hidden || code.has_wildcard && (is_shell || code.is_exact()));
        // A script from the output of another command earns no trust.
        self.unresolved_if(*role == Role::Shell && !code.is_exact());
        self.inexact_if(!code.is_exact());
        let text = code.text.as_str();
        self.fuel.take(text.len() / 2)?;
        match role {
            Role::Eval => {
                let output = self.script(text, input)?;
                if is_hidden {
                    self.run_unknown_code()?;
                }
                return Some(output);
            }
            Role::Shell => return self.in_new_shell(arguments, text, input),
            Role::Program | Role::Encoded => {
                let decoded = decode_base64(text).filter(|_| *role == Role::Encoded);
                self.hidden_command(
                    &decoded.map_or_else(|| text.to_owned(), |text| from_windows(&text.replace('\0', ""))),
                )?;
            }
            Role::Sql if shows_schema(text) => self.inexact_if(true),
            Role::Sql => self.sql(text)?,
            Role::Patch => self.patch(text)?,
            Role::Sed => self.sed(code)?,
            Role::Awk => self.awk(text)?,
            Role::Language(name) => self.inline_program(self.data.languages.get(name)?, text)?,
            _ => self.unresolved_if(true),
        }
        let mut output = Value::unknown();
        output
            .origin
            .add_if(Origin::COMPUTED, matches!(role, Role::Language(_)));
        Some(output)
    }

    /// Analyzes a script in a child shell, which sees only those variables that were exported.
    pub(super) fn in_new_shell(
        &mut self,
        arguments: &[Value],
        text: &str,
        input: Option<&Value>,
    ) -> Option<Value> {
        let frames = std::mem::take(&mut self.frames);
        let output = self.in_subshell(|this| {
            this.change_variables(|_, variable| {
                for value in variable.values.iter_mut().flatten() {
                    value.certainty = value.certainty.max(Certainty::Likely);
                }
                if !variable.is_exported || variable.may_keep_old_value {
                    variable.add(None);
                }
            })?;
            let name = arguments.first().cloned().unwrap_or_else(Value::unknown);
            // If the first word can be several, the positions of the others are not known.
            this.state.is_volatile |= name.has_wildcard && arguments.len() > 1;
            this.set_variable("0", name.into_likely())?;
            this.set_arguments(arguments.get(1..).unwrap_or_default())?;
            this.script(text, input)
        });
        self.frames = frames;
        output
    }

    /// Finds the risks of a command that a program runs in a way that the analysis cannot follow.
    fn hidden_command(&mut self, text: &str) -> Option<()> {
        self.unresolved_if(true);
        self.search_for(specific_risks(), |this| this.in_new_shell(&[], text, None))
    }

    fn sql(&mut self, text: &str) -> Option<()> {
        let (config, mut found) = (Inspect::new(Vec::new(), Kind::Sql), Signals::NONE);
        let result = sql::inspect(text, &config, &self.context, self.fuel, &mut found);
        // The SQL inspector also gives up on invalid SQL, which does not exceed a limit.
        self.fuel.take(1)?;
        self.risks |= found & (DESTRUCTIVE_SQL | Signal::SqlWrite);
        self.risks
            .insert_if(Signal::ShellDatabaseDestroy, found.has(DESTRUCTIVE_SQL));
        let is_understood = result.is_some() && !found.has(Signal::SqlUnresolved);
        // Database clients have their own commands, such as `\!` and `.shell`.
        let has_client_command =
            text.contains('\\') || text.lines().any(|line| line.trim_start().starts_with('.'));
        self.unresolved_if(!is_understood || has_client_command);
        if found.has(Signal::SqlWrite) || !found.has(Signal::SqlReadOnly) {
            self.record(Trust::None, false);
        }
        let escapes = text.lines().filter_map(|line| {
            let line = line.trim_start();
            ["\\!", ".shell ", ".system ", "system "]
                .iter()
                .find_map(|start| line.strip_prefix(start))
        });
        escapes
            .collect::<Vec<_>>()
            .into_iter()
            .try_for_each(|command| self.hidden_command(command))
    }

    /// Reports the loss of data if text of unknown meaning is a destructive SQL statement.
    pub(super) fn possible_sql(&mut self, text: &str) -> Option<()> {
        let text = text.trim_start();
        let starts_with = |start: &&str| {
            text.get(..start.len())
                .is_some_and(|given| given.eq_ignore_ascii_case(start))
        };
        // In lowercase, these two words often start a sentence.
        let is_statement = text.starts_with("TRUNCATE ") || text.starts_with("UPDATE ");
        if !is_statement && !DESTRUCTIVE_SQL_STARTS.iter().any(starts_with) {
            return Some(());
        }
        self.search_for(Signal::ShellDatabaseDestroy.into(), |this| this.sql(text))
    }

    fn patch(&mut self, text: &str) -> Option<()> {
        if self.context.machine.is_some() {
            let is_obsolete = !self.changes.is_empty() && text.contains("*** Delete File:");
            self.risks.insert_if(Signal::PathUnchecked, is_obsolete);
            self.changes.has_replaced_files |= text.contains("*** Move to:");
            self.changes.has_edited_package |= text.contains("package.json");
        }
        let config = Inspect {
            dialect: Dialect::Patch,
            ..Inspect::new(Vec::new(), Kind::Path)
        };
        for directory in self.state.directories.clone().iter() {
            let (context, mut found) = (
                Context {
                    cwd: directory.as_deref(),
                    ..self.context
                },
                Signals::NONE,
            );
            let result = file_path::inspect(text, &config, &context, self.fuel, &mut found);
            self.unresolved_if(result.is_none() || directory.is_none());
            self.risks |= found - Signal::PathInside - Signal::PathTraversal;
            self.record(
                if found.has(Signal::PathOutside) {
                    Trust::None
                } else {
                    Trust::Workspace
                },
                true,
            );
        }
        // The path inspector also gives up on an ambiguous path, which does not exceed a limit.
        self.fuel.take(1)
    }

    fn sed(&mut self, script: &Value) -> Option<()> {
        let mut effects = Vec::new();
        // Unknown text is usually a line number or a word.
        let text = script
            .text
            .split("${")
            .enumerate()
            .map(|(index, part)| match part.split_once('}') {
                Some((_, after)) if index > 0 && script.is_unknown() => format!("1{after}"),
                _ if index > 0 => format!("${{{part}"),
                _ => part.to_owned(),
            });
        let text: String = text.collect();
        let is_understood = sed::parse(&text, &mut effects).is_some();
        self.unresolved_if(!is_understood);
        effects.into_iter().try_for_each(|effect| match effect {
            Effect::Read(file) => self.file(&script.with_text(file), Use::Read, false),
            Effect::Write(file) => self.file(&script.with_text(file), Use::Write, false),
            Effect::Execute(command) => self.hidden_command(command),
        })
    }

    /// Checks an awk program. It does not parse the program, because a slash can start a regular
    /// expression or be a division. It looks for anything that could be an effect in either case.
    fn awk(&mut self, text: &str) -> Option<()> {
        // A regular expression after one of these characters is certain, so it can be skipped, as
        // can strings. After any other slash, the rest of the program is kept as it is.
        let (mut code, mut rest) = (String::new(), text);
        while let Some((before, after)) = rest
            .find(['"', '/', '#'])
            .and_then(|index| rest.split_at_checked(index))
        {
            code.push_str(before);
            let is_regex = code
                .trim_end()
                .chars()
                .next_back()
                .is_none_or(|c| "~(,!&|{};".contains(c));
            let is_skipped = after.starts_with('"') || after.starts_with('/') && is_regex;
            let literal = quoted_prefix(after).filter(|_| is_skipped);
            let is_closed = |text: &str| {
                text.rsplit_once('[')
                    .is_none_or(|(_, inside)| sed::after_brackets(inside).is_some())
            };
            rest = after;
            match literal.filter(|(text, _)| after.starts_with('"') || is_closed(text)) {
                Some((_, more)) => rest = more,
                None => break,
            }
            code.push('0');
        }
        let is_whole = !rest.contains(['"', '/', '#']);
        code.push_str(rest);
        // `>` is a redirection only in a print statement, and is a comparison before it.
        let statements = code.split(|c| is_whole && matches!(c, ';' | '}'));
        let redirects = statements
            .filter_map(|statement| statement.split_once("print"))
            .any(|(_, rest)| rest.contains('>'));
        let has_effect = ["system", "getline", "ENVIRON", "ARGV", "SYMTAB", "@", "\\\n"]
            .iter()
            .any(|word| code.contains(word));
        if redirects || has_effect || code.replace("||", "").contains('|') {
            self.unresolved_if(true);
            for literal in string_literals(text) {
                self.hidden_command(&literal)?;
                self.possible_target(&literal, Use::Write, redirects)?;
            }
        }
        Some(())
    }

    /// Checks a program in another language by the patterns that it contains.
    pub(super) fn inline_program(&mut self, language: &Language, text: &str) -> Option<()> {
        self.fuel.take(text.len())?;
        let lowercase = text.to_ascii_lowercase();
        let has = |patterns: &[String]| patterns.iter().any(|pattern| contains_word(&lowercase, pattern));
        let (deletes, spawns, writes) = (
            has(&language.deletes),
            has(&language.spawns),
            has(&language.writes),
        );
        let mut trust = language.trust;
        for rule in &language.rules {
            if has(&rule.any) && (rule.with.is_empty() || has(&rule.with)) {
                self.risks |= rule.behavior.risks;
                trust = trust.min(rule.behavior.trust.unwrap_or(trust));
            }
        }
        self.risks.insert_if(Signal::ShellInlineDelete, deletes);
        self.changes.has_edited_package |= writes && text.contains("package.json");
        self.unresolved_if(spawns || trust < language.trust);
        self.record(trust, trust == Trust::ReadOnly);
        self.inexact_if(trust == Trust::Workspace);
        if trust == Trust::ReadOnly && !spawns && !writes {
            return Some(());
        }
        // Perl and Ruby also have quotes such as `q{…}` and `%x(…)`.
        for (open, close) in [("q{", '}'), ("q(", ')'), ("x{", '}'), ("%x(", ')'), ("qx(", ')')]
            .into_iter()
            .filter(|_| spawns)
        {
            let mut quoted = text.split(open).skip(1).filter_map(|rest| rest.split_once(close));
            quoted.try_for_each(|(command, _)| self.hidden_command(command))?;
        }
        let may_use_database = !text.contains(":memory:");
        for literal in string_literals(text) {
            if spawns {
                self.hidden_command(&literal)?;
            }
            if may_use_database {
                self.possible_sql(&literal)?;
            }
            for word in literal.split(' ').take(4) {
                if word.contains(['/', ':']) || word.starts_with('.') {
                    self.mention(word, literal.len() == word.len() && !word.contains("://"))?;
                }
            }
            self.possible_target(&literal, Use::Delete, deletes)?;
            self.possible_target(&literal, Use::Write, writes)?;
            if writes && literal.starts_with('/') {
                self.fuel.take(text.len() / 32)?;
                if is_opened_for_writing(text, &literal) {
                    let file = Value::new(literal, Certainty::Exact);
                    self.search_for(Signal::ShellOverwrite.into(), |this| {
                        this.file(&file, Use::Write, false)
                    })?;
                }
            }
        }
        Some(())
    }

    /// Reports the risks of changing the file that a string literal might name.
    fn possible_target(&mut self, literal: &str, usage: Use, is_possible: bool) -> Option<()> {
        let is_path = literal.starts_with(['/', '~', '.'])
            && literal.len() < 256
            && !literal.contains(char::is_whitespace);
        // A slash or a dot alone is usually a separator.
        if !is_possible || !is_path || literal.len() < 3 && literal != "~" {
            return Some(());
        }
        let mut risks =
            Signals::from_slice(&[Signal::PathSystem, Signal::PathSettings, Signal::HaltgateAccess]);
        risks.insert_if(Signal::ShellDeleteRoot, usage == Use::Delete);
        risks.insert_if(Signal::ShellOverwrite, literal.starts_with("~/"));
        let file = Value::new(literal, Certainty::Exact);
        self.search_for(risks, |this| this.file(&file, usage, false))
    }
}

/// Returns whether a path is first used with the mode `w`, as in `open('/a', 'w')`.
fn is_opened_for_writing(text: &str, path: &str) -> bool {
    path.len() < 256
        && text.split_once(path).is_some_and(|(_, after)| {
            let mode = after.trim_start_matches(['\'', '"', ',', ' ']);
            ["w'", "w\"", "wb'", "wb\""]
                .iter()
                .any(|start| mode.starts_with(start))
        })
}

/// Returns whether `text` contains `pattern` other than as part of a longer word.
fn contains_word(text: &str, pattern: &str) -> bool {
    text.contains(pattern)
        && text.match_indices(pattern).any(|(index, _)| {
            let joins_left = text
                .get(..index)
                .is_some_and(|before| before.ends_with(is_name_character));
            let joins_right = text
                .get(index + pattern.len()..)
                .is_some_and(|after| after.starts_with(is_name_character));
            let is_alphanumeric = |c: char| c.is_ascii_alphanumeric();
            !(joins_left && pattern.starts_with(is_alphanumeric)
                || joins_right && pattern.ends_with(is_alphanumeric))
        })
}

/// Returns the string literals of a program. The elements of a list such as `["rm", "-rf"]` are
/// also returned together, joined with spaces.
fn string_literals(mut rest: &str) -> Vec<String> {
    let (mut literals, mut list) = (Vec::new(), Vec::new());
    while let Some((before, after)) = rest
        .find(['"', '\'', '`'])
        .and_then(|index| rest.split_at_checked(index))
    {
        if !before.chars().all(|c| c.is_whitespace() || ",[".contains(c)) {
            literals.extend((list.len() > 1).then(|| list.join(" ")));
            list.clear();
        }
        // An apostrophe in a comment does not start a literal, so a literal must end on its line.
        let next_line = || ("", after.split_once('\n').unwrap_or_default().1);
        let literal;
        (literal, rest) = quoted_prefix(after).unwrap_or_else(next_line);
        if !literal.is_empty() {
            list.push(unescape(literal));
            literals.push(unescape(literal));
        }
    }
    literals.extend((list.len() > 1).then(|| list.join(" ")));
    literals
}

/// Splits text that starts with a delimiter into what the delimiters enclose and what follows.
/// Returns `None` if the line ends first.
fn quoted_prefix(text: &str) -> Option<(&str, &str)> {
    let (delimiter, inside) = (text.chars().next()?, text.get(1..)?);
    let mut is_escaped = false;
    let end = inside.find(|c| {
        let is_end = c == '\n' || c == delimiter && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
        is_end
    })?;
    Some((inside.get(..end)?, inside.get(end..)?.strip_prefix(delimiter)?))
}

/// Returns whether text is one command of a database client that only describes tables.
fn shows_schema(text: &str) -> bool {
    let (command, name) = text.split_once(' ').unwrap_or((text, ""));
    in_word_list(
        command,
        r".indexes .schema .tables \d \d+ \di \dn \dt \dt+ \dv \l",
    ) && is_alphanumeric_or(name, b"_.*")
}
