//! All terminal output: human-readable text and tables, and JSON with the same field names.
//!
//! Names and reasons come from agents and other users, so they may contain terminal escape
//! sequences or invisible characters. This module escapes them as `\uXXXX`, which has the same
//! meaning inside a JSON string. No other module prints, and a test in
//! tests/tests/workspace/tidy.rs enforces this.
//!
//! A timestamp field is called `NAME_ns` in JSON. Tables show it in UTC under `NAME`.

use std::fmt::Display;
use std::io::{IsTerminal as _, Write as _};
use std::process::Stdio;

use haltgate_wire::validate::{escape, is_visible};
use serde_json::Value;

use crate::args::Output;
use crate::error::CliError;

/// The suffix of JSON fields that contain nanoseconds since the Unix epoch.
const TIMESTAMP_SUFFIX: &str = "_ns";

/// Prints a sanitized line to standard output, like `println!`.
macro_rules! outln {
    ($($arguments:tt)*) => { $crate::output::print_line(format_args!($($arguments)*)) };
}
pub(crate) use outln;

/// The implementation of [`outln`].
pub fn print_line(line: std::fmt::Arguments<'_>) {
    write(&sanitize(&line.to_string()));
}

/// Writes a line, and ends the process if that fails. The exit status is then never 0, because
/// scripts take 0 to mean that a call was allowed or that a verification passed.
fn write(line: &str) {
    /// The status that a shell reports for a process that `SIGPIPE` has ended.
    const CLOSED_PIPE_STATUS: i32 = 141;

    let mut out = std::io::stdout().lock();
    match writeln!(out, "{line}").and_then(|()| out.flush()) {
        Ok(()) => {}
        // A reader such as `head` closes the pipe on purpose, so this needs no message.
        Err(cause) if cause.kind() == std::io::ErrorKind::BrokenPipe => {
            std::process::exit(CLOSED_PIPE_STATUS)
        }
        Err(cause) => {
            error(&CliError::failure(cause).context("cannot write to standard output"));
            std::process::exit(1);
        }
    }
}

/// Writes a readiness message for the parent process. Unlike [`outln`], this keeps the process
/// running if the pipe is closed.
pub fn announce(line: &str) {
    let mut out = std::io::stdout().lock();
    let _ = writeln!(out, "{line}").and_then(|()| out.flush());
}

/// Calls [`announce`] in another thread, so that a server starts even if standard output is blocked.
pub fn announce_in_background(line: String) {
    std::thread::spawn(move || announce(&line));
}

/// Writes one line of JSON for the program that started this one, and returns whether that worked.
pub fn respond(response: &Value) -> bool {
    let mut out = std::io::stdout().lock();
    writeln!(out, "{response}").and_then(|()| out.flush()).is_ok()
}

/// Prints a failure and its hint to standard error.
pub fn error(error: &CliError) {
    diagnostic("error", &error.to_string());
    if let Some(advice) = error.hint() {
        hint(advice);
    }
    // The process usually exits next.
    haltgate_logging::flush();
}

/// Prints a problem that does not make the command fail to standard error.
pub fn warning(message: &str) {
    diagnostic("warning", message);
}

/// Prints advice about the preceding message to standard error.
pub fn hint(message: &str) {
    diagnostic("hint", message);
}

/// Prints progress or supplementary information to standard error.
pub fn note(message: &str) {
    diagnostic("note", message);
}

/// Prints text without a label to standard error, for commands that must not use standard output.
pub fn report(text: &str) {
    let _ = writeln!(std::io::stderr(), "{}", sanitize(text));
}

/// Keeps a helper process from writing to this process's output. Its errors go to `errors`.
pub fn silence(command: &mut tokio::process::Command, errors: impl Into<Stdio>) {
    command.stdout(Stdio::null()).stderr(errors);
}

/// Returns whether standard input and standard output are both terminals.
pub fn is_interactive() -> bool {
    std::io::stdin().is_terminal() && std::io::stdout().is_terminal()
}

fn diagnostic(label: &str, message: &str) {
    let message = sanitize(message);
    if !haltgate_logging::diagnostic(label, &message) {
        // A failed write is ignored, because the exit status still reports the outcome.
        let _ = writeln!(std::io::stderr(), "{label}: {message}");
    }
}

/// The emphasis of a [`headline`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Style {
    Heading,
    Good,
    Bad,
}

/// Prints an emphasized line. Color is used only on a terminal, and only if `NO_COLOR` is unset.
pub fn headline(style: Style, line: &str) {
    let use_color = std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    write(&styled(style, &sanitize(line), use_color));
}

fn styled(style: Style, line: &str, use_color: bool) -> String {
    // These are the ANSI codes for bold, green and bold red.
    let code = match style {
        Style::Heading => "1",
        Style::Good => "32",
        Style::Bad => "1;31",
    };
    if use_color {
        format!("\u{1b}[{code}m{line}\u{1b}[0m")
    } else {
        line.to_owned()
    }
}

/// Escapes control, format, separator and bidirectional characters, except for newlines and tabs.
fn sanitize(text: &str) -> String {
    escape_except(text, |c| matches!(c, '\n' | '\t'))
}

/// Sanitizes text and also escapes its newlines and tabs, so that it cannot forge lines of output.
pub fn one_line(text: &str) -> String {
    escape_except(text, |_| false)
}

fn escape_except(text: &str, is_exempt: impl Fn(char) -> bool) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if is_exempt(c) || is_visible(c) {
            escaped.push(c);
        } else {
            escaped.push_str(&escape(c));
        }
    }
    escaped
}

impl Output {
    /// Prints the result of a command: `value` as JSON, or `message` as text.
    pub fn summary(self, value: Value, message: impl Display) {
        match self {
            Self::Json => outln!("{value}"),
            Self::Table => outln!("{message}"),
        }
    }

    /// Prints an object as JSON, or as one line per field. `fields` is a space-separated list of
    /// the fields to show, in order. If it is empty, all fields are shown.
    pub fn object(self, value: &Value, fields: &str) {
        match self {
            Self::Json => outln!("{value}"),
            Self::Table => print_fields(value, fields),
        }
    }

    /// Prints objects as a JSON array or as a [`table`].
    pub fn list(self, rows: &[Value], columns: &str) {
        match self {
            Self::Json => outln!("{}", Value::from(rows.to_vec())),
            Self::Table => table(rows, columns),
        }
    }
}

/// Adds the fields of the JSON object `extra` to the JSON object `value`.
pub fn add_fields(value: &mut Value, extra: Value) {
    if let (Value::Object(fields), Value::Object(extra)) = (value, extra) {
        fields.extend(extra);
    }
}

fn print_fields(value: &Value, fields: &str) {
    let Some(object) = value.as_object() else {
        return outln!("{}", cell(value));
    };
    let mut names: Vec<&str> = fields.split(' ').collect();
    if fields.is_empty() {
        let all = object.keys();
        names = Vec::from_iter(all.map(|name| name.strip_suffix(TIMESTAMP_SUFFIX).unwrap_or(name)));
    }
    let width = names.iter().map(|name| name.len()).max().unwrap_or(0);
    for name in names {
        outln!("{:width$}  {}", label(name), field(value, name));
    }
}

/// Prints objects as a table. `columns` is a space-separated list of the fields to show.
pub fn table(rows: &[Value], columns: &str) {
    if rows.is_empty() {
        return outln!("no results");
    }
    let columns: Vec<&str> = columns.split(' ').collect();
    let mut widths: Vec<usize> = columns.iter().map(|column| column.len()).collect();
    let mut texts = Vec::new();
    for row in rows {
        let cells: Vec<String> = columns.iter().map(|column| field(row, column)).collect();
        for (width, cell) in widths.iter_mut().zip(&cells) {
            *width = cell.chars().count().max(*width);
        }
        texts.push(cells);
    }
    let headings = columns.iter().map(|column| label(column).to_uppercase());
    headline(Style::Heading, &align(headings, &widths));
    for row in texts {
        outln!("{}", align(row.into_iter(), &widths));
    }
}

fn align(cells: impl Iterator<Item = String>, widths: &[usize]) -> String {
    let padded = cells.zip(widths).map(|(cell, width)| format!("{cell:width$}"));
    Vec::from_iter(padded).join("  ").trim_end().to_owned()
}

fn label(name: &str) -> String {
    name.replace('_', " ")
}

/// Formats the field `name`, or the timestamp `name_ns` if there is no such field.
fn field(row: &Value, name: &str) -> String {
    if let Some(value) = row.get(name) {
        return cell(value);
    }
    let timestamp = row.get(format!("{name}{TIMESTAMP_SUFFIX}"));
    let timestamp = timestamp.unwrap_or(&Value::Null);
    timestamp.as_i64().map_or_else(|| cell(timestamp), utc)
}

/// Formats nanoseconds since the Unix epoch as an RFC 3339 UTC time with a precision of one second.
/// Zero means that the time is unset, and is shown as `-`.
pub fn utc(nanos: impl Into<i128>) -> String {
    let nanos = nanos.into();
    match u64::try_from(nanos) {
        Ok(0) => "-".to_owned(),
        Ok(nanos) => haltgate_decision::Timestamp::from_nanos(nanos).utc(),
        Err(_) => nanos.to_string(),
    }
}

fn cell(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) if text.is_empty() => "-".to_owned(),
        Value::String(text) => one_line(text),
        Value::Bool(true) => "yes".to_owned(),
        Value::Bool(false) => "no".to_owned(),
        Value::Array(values) if values.is_empty() => "-".to_owned(),
        Value::Array(values) => values.iter().map(cell).collect::<Vec<_>>().join(", "),
        Value::Number(_) | Value::Object(_) => one_line(&value.to_string()),
    }
}

#[cfg(test)]
pub mod tests {
    use serde_json::json;

    use super::{Style, align, cell, one_line, sanitize, styled, utc};

    /// A name that writes to the clipboard, forges a line, changes the color, reverses the text
    /// direction and contains invisible characters.
    pub const HOSTILE: &str = "a\u{1b}]52;c;QQ==\u{7}\r\nroot\t\u{9b}31m\u{85}\u{202e}gpj\u{2066}\u{200b}\u{ad}\u{2028}\u{2029}\u{61c}\u{feff}\u{a0}\u{e0041}\u{7f}\0z";

    /// Asserts that `text` is a single line without control or invisible characters.
    pub fn assert_sanitized(text: &str) {
        let is_unsafe = |c: char| {
            c.is_control()
                || matches!(
                    c,
                    '\u{a0}' | '\u{ad}' | '\u{61c}' | '\u{feff}' | '\u{2028}'..='\u{202e}'
                )
                || matches!(c, '\u{200b}'..='\u{200f}' | '\u{2060}'..='\u{206f}' | '\u{e0000}'..='\u{e007f}')
        };
        assert!(!text.contains(is_unsafe), "{text:?}");
    }

    #[test]
    fn timestamps_are_formatted_as_utc_seconds() {
        assert_eq!(utc(1_709_210_096_999_999_999_i64), "2024-02-29T12:34:56Z");
        assert_eq!(utc(0), "-");
    }

    #[test]
    fn control_and_invisible_characters_are_escaped() {
        assert_sanitized(&one_line(HOSTILE));
        assert_sanitized(&cell(&json!([{ "name": HOSTILE }, HOSTILE])));
        assert_sanitized(&sanitize(HOSTILE).replace(['\n', '\t'], ""));
        for text in ["Zoë \"paid\" 5 € \\ 'ok'", "e\u{301}", "हिन्दी", "支付", "🙂"] {
            assert_eq!(one_line(text), text);
        }
    }

    #[test]
    fn sanitized_json_parses_to_the_same_value() {
        let value = json!({ "reason": HOSTILE });
        let printed = sanitize(&value.to_string());
        assert_sanitized(&printed);
        assert_eq!(
            serde_json::from_str::<serde_json::Value>(&printed).unwrap(),
            value
        );
    }

    #[test]
    fn color_is_used_only_when_enabled() {
        assert_eq!(styled(Style::Bad, "no quorum", false), "no quorum");
        assert_eq!(
            styled(Style::Bad, "no quorum", true),
            "\u{1b}[1;31mno quorum\u{1b}[0m"
        );
    }

    #[test]
    fn cells_are_padded_to_the_column_width() {
        let cells = ["a".to_owned(), "b".to_owned()];
        assert_eq!(align(cells.into_iter(), &[3, 3]), "a    b");
    }
}
