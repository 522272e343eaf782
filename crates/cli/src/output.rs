//! Results on standard output: words and tables for people, JSON with the same names for programs. A time is `…_ns` in
//! JSON, and UTC without that ending in a table.
//!
//! Names and reasons come from agents and other people: whatever a terminal would obey or hide is made visible here, and
//! nothing is printed past this file. In JSON the same escapes are the same text.

use std::io::{IsTerminal as _, Write as _};

use serde_json::Value;
use wire::validate::{escape, is_visible};

use crate::args::Output;
use crate::error::CliError;

/// Prints a line on standard output; ends quietly where nobody reads on.
macro_rules! outln {
    ($($words:tt)*) => { $crate::output::out(format_args!($($words)*)) };
}
pub(crate) use outln;

/// Writes what `outln!` says.
pub fn out(line: std::fmt::Arguments<'_>) {
    write(&harmless(&line.to_string()));
}

/// A reader that has seen enough (`head`) is no failure.
fn write(line: &str) {
    let mut out = std::io::stdout().lock();
    if writeln!(out, "{line}").and_then(|()| out.flush()).is_err() {
        std::process::exit(0);
    }
}

/// Writes a line for a program that waits for it. Where it has gone, this process goes on.
pub fn tell(line: &str) {
    let mut out = std::io::stdout().lock();
    let _gone = writeln!(out, "{line}").and_then(|()| out.flush());
}

/// Prints a failure and its hint to standard error.
pub fn error(error: &CliError) {
    diagnostic("error", &error.to_string());
    if let Some(advice) = error.hint() {
        hint(advice);
    }
}

/// Prints advice about the preceding message to standard error.
pub fn hint(message: &str) {
    diagnostic("hint", message);
}

/// Prints progress or supplementary information to standard error.
pub fn note(message: &str) {
    diagnostic("note", message);
}

fn diagnostic(label: &str, message: &str) {
    // A failed write is ignored, because the exit status still reports the outcome.
    let _ = writeln!(std::io::stderr(), "{label}: {}", harmless(message));
}

/// How a line of its own looks on a terminal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Style {
    Heading,
    Good,
    Bad,
}

/// Prints a line that people shall see first; in colour on a terminal only.
pub fn headline(look: Style, line: &str) {
    let coloured = std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    write(&styled(look, &harmless(line), coloured));
}

fn styled(look: Style, line: &str, coloured: bool) -> String {
    let code = match look {
        Style::Heading => "1",
        Style::Good => "32",
        Style::Bad => "1;31",
    };
    if coloured {
        format!("\u{1b}[{code}m{line}\u{1b}[0m")
    } else {
        line.to_owned()
    }
}

/// Writes control, format, separator and bidi characters as `\uXXXX`; the line breaks and tabs of a text stay.
fn harmless(text: &str) -> String {
    escaped(text, |c| matches!(c, '\n' | '\t'))
}

/// The same for a text that is one cell, or one part, of a line: it makes no lines of its own.
pub fn one_line(text: &str) -> String {
    escaped(text, |_| false)
}

fn escaped(text: &str, stays: impl Fn(char) -> bool) -> String {
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        if stays(c) || is_visible(c) {
            shown.push(c);
            continue;
        }
        shown.push_str(&escape(c));
    }
    shown
}

/// Prints one object: the fields that are named, spaces between them, one a line and in this order, or all where none is
/// named; or one JSON line.
pub fn object(output: Output, value: &Value, fields: &str) {
    match output {
        Output::Json => outln!("{value}"),
        Output::Table => details(value, fields),
    }
}

fn details(value: &Value, fields: &str) {
    let Some(all) = value.as_object() else {
        return outln!("{}", cell(value));
    };
    let all = all.keys().map(|name| name.strip_suffix(NANOS).unwrap_or(name));
    let names: Vec<&str> = if fields.is_empty() {
        all.collect()
    } else {
        fields.split(' ').collect()
    };
    let width = names.iter().map(|name| name.len()).max().unwrap_or(0);
    for name in names {
        outln!("{:width$}  {}", label(name), field(value, name));
    }
}

/// Says in a sentence what was done, or prints one JSON line.
pub fn done(output: Output, value: &Value, words: &str) {
    match output {
        Output::Json => outln!("{value}"),
        Output::Table => outln!("{words}"),
    }
}

/// Prints a list of objects: a table of the fields that are named, or one JSON array.
pub fn list(output: Output, rows: &[Value], columns: &str) {
    match output {
        Output::Json => outln!("{}", Value::from(rows.to_vec())),
        Output::Table => table(rows, columns),
    }
}

/// Prints a table; one line of words where it would be empty.
pub fn table(rows: &[Value], columns: &str) {
    if rows.is_empty() {
        return outln!("none");
    }
    let columns: Vec<&str> = columns.split(' ').collect();
    let texts: Vec<Vec<String>> = rows
        .iter()
        .map(|row| columns.iter().map(|column| field(row, column)).collect())
        .collect();
    let widths: Vec<usize> = columns
        .iter()
        .enumerate()
        .map(|(place, column)| {
            let cells = texts
                .iter()
                .filter_map(|row| row.get(place))
                .map(|text| text.chars().count());
            cells.chain([column.len()]).max().unwrap_or(0)
        })
        .collect();
    let heads = columns.iter().map(|column| label(column).to_uppercase());
    headline(Style::Heading, &line(heads, &widths));
    for row in texts {
        outln!("{}", line(row.into_iter(), &widths));
    }
}

fn line(cells: impl Iterator<Item = String>, widths: &[usize]) -> String {
    let cells: Vec<String> = cells
        .zip(widths)
        .map(|(cell, width)| format!("{cell:width$}"))
        .collect();
    cells.join("  ").trim_end().to_owned()
}

/// `budget_held_usd` is read as words.
fn label(name: &str) -> String {
    name.replace('_', " ")
}

/// How the name of a time ends in JSON.
const NANOS: &str = "_ns";

fn field(row: &Value, name: &str) -> String {
    match row.get(name) {
        Some(value) => cell(value),
        None => time_cell(row.get(format!("{name}{NANOS}")).unwrap_or(&Value::Null)),
    }
}

/// Nanoseconds since 1970 as UTC to the second (RFC 3339); `-` for 0, which is no time.
pub fn utc(nanos: i128) -> String {
    match u64::try_from(nanos) {
        Ok(0) => "-".to_owned(),
        Ok(nanos) => decision::Timestamp::from_nanos(nanos).utc(),
        Err(_) => nanos.to_string(),
    }
}

fn time_cell(value: &Value) -> String {
    match value.as_i64() {
        Some(nanos) => utc(i128::from(nanos)),
        None => cell(value),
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

    use super::{Style, cell, harmless, line, one_line, styled, utc};

    /// A name that writes the clipboard, makes a line, colours the next ones, turns its end around and hides some of it.
    pub const HOSTILE: &str = "a\u{1b}]52;c;QQ==\u{7}\r\nroot\t\u{9b}31m\u{85}\u{202e}gpj\u{2066}\u{200b}\u{ad}\u{2028}\u{2029}\u{61c}\u{feff}\u{a0}\u{e0041}\u{7f}\0z";

    /// Fails where a text is more than one line, or has something in it that a terminal obeys or hides.
    pub fn assert_harmless(text: &str) {
        let bad = |c: char| {
            c.is_control()
                || matches!(
                    c,
                    '\u{a0}' | '\u{ad}' | '\u{61c}' | '\u{feff}' | '\u{2028}'..='\u{202e}'
                )
                || matches!(c, '\u{200b}'..='\u{200f}' | '\u{2060}'..='\u{206f}' | '\u{e0000}'..='\u{e007f}')
        };
        assert!(!text.contains(bad), "{text:?}");
    }

    #[test]
    fn a_time_is_utc_to_the_second() {
        assert_eq!(utc(1_709_210_096_999_999_999), "2024-02-29T12:34:56Z");
        assert_eq!(utc(0), "-");
    }

    #[test]
    fn what_a_terminal_would_obey_or_hide_is_made_visible() {
        assert_harmless(&one_line(HOSTILE));
        assert_harmless(&cell(&json!([{ "name": HOSTILE }, HOSTILE])));
        assert_harmless(&harmless(HOSTILE).replace(['\n', '\t'], ""));
        for plain in ["Zoë \"paid\" 5 € \\ 'ok'", "e\u{301}", "हिन्दी", "支付", "🙂"] {
            assert_eq!(one_line(plain), plain);
        }
    }

    #[test]
    fn json_is_the_same_text_with_its_escapes() {
        let value = json!({ "reason": HOSTILE });
        let printed = harmless(&value.to_string());
        assert_harmless(&printed);
        assert_eq!(
            serde_json::from_str::<serde_json::Value>(&printed).unwrap(),
            value
        );
    }

    #[test]
    fn colour_is_for_terminals() {
        assert_eq!(styled(Style::Bad, "no quorum", false), "no quorum");
        assert_eq!(
            styled(Style::Bad, "no quorum", true),
            "\u{1b}[1;31mno quorum\u{1b}[0m"
        );
        let cells = ["a".to_owned(), "b".to_owned()];
        assert_eq!(line(cells.into_iter(), &[3, 3]), "a    b");
    }
}
