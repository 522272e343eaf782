//! Prints the results of commands as text and tables, or as JSON with the same field names.
//!
//! A timestamp field is called `NAME_ns` in JSON. Tables show it in UTC under `NAME`.

use std::fmt::Display;

use haltgate_terminal::output::{Style, headline, one_line, outln, utc};
use serde_json::Value;

use crate::args::Output;

/// The suffix of JSON fields that contain nanoseconds since the Unix epoch.
const TIMESTAMP_SUFFIX: &str = "_ns";
/// The text of a cell that has no value.
const EMPTY: &str = "-";
/// The width of a table in characters, which fits a wide terminal.
pub const TABLE_WIDTH: usize = 120;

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

fn print_fields(value: &Value, fields: &str) {
    let Some(object) = value.as_object() else {
        return outln!("{}", cell(value));
    };
    let mut names: Vec<&str> = fields.split(' ').collect();
    if fields.is_empty() {
        let all = object.keys();
        names = Vec::from_iter(all.map(|name| name.trim_suffix(TIMESTAMP_SUFFIX)));
    }
    let width = names.iter().map(|name| name.len()).max().unwrap_or(0);
    for name in names {
        outln!("{:width$}  {}", label(name), field(value, name));
    }
}

/// Prints objects as a table. `columns` is a space-separated list of the fields to show, most
/// important first.
pub fn table(rows: &[Value], columns: &str) {
    let mut lines = table_lines(rows, columns).into_iter();
    match lines.next() {
        Some(headings) => headline(Style::Heading, &headings),
        None => outln!("no results"),
    }
    lines.for_each(|line| outln!("{line}"));
}

/// Returns the headings and the rows of a table. It leaves out the columns that are empty in every
/// row. The cells that exceed [`TABLE_WIDTH`] follow their row on indented lines, so that no value is
/// shortened. A column has a heading only if most of its cells fit.
fn table_lines(rows: &[Value], columns: &str) -> Vec<String> {
    let length = |text: &str| text.chars().count();
    let (mut widths, mut used) = (Vec::new(), 0);
    for column in columns.split(' ') {
        let cells = rows.iter().map(|row| field(row, column));
        let cells = Vec::from_iter(cells.filter(|cell| cell != EMPTY));
        if cells.is_empty() {
            continue;
        }
        let width = cells
            .iter()
            .map(|cell| length(cell))
            .fold(column.len(), usize::max);
        let room = if used == 0 {
            width
        } else {
            TABLE_WIDTH.saturating_sub(used)
        };
        let too_wide = cells.iter().filter(|cell| length(cell) > room).count();
        let fits = column.len() <= room && too_wide * 2 < cells.len();
        widths.push((column, if fits { width.min(room) } else { 0 }));
        used += width + 2;
    }
    let align = |text: &dyn Fn(&str) -> String| {
        let padded = widths.iter().map(|&(column, width)| {
            let text = Some(text(column)).filter(|text| length(text) <= width);
            format!("{:width$}", text.unwrap_or_default())
        });
        Vec::from_iter(padded).join("  ").trim_end().to_owned()
    };
    let mut lines = Vec::from_iter((!rows.is_empty()).then(|| align(&|column| label(column).to_uppercase())));
    for row in rows {
        lines.push(align(&|column| field(row, column)));
        for &(column, width) in &widths {
            let cell = field(row, column);
            if cell != EMPTY && length(&cell) > width {
                lines.push(format!("    {}: {cell}", label(column)));
            }
        }
    }
    lines
}

/// Breaks each line of `text` between words, so that it has at most `width` characters unless one
/// word is longer. The added lines start with `indent`.
pub fn wrap(text: &str, width: usize, indent: &str) -> String {
    let mut lines = Vec::new();
    for paragraph in text.lines() {
        let mut line = String::new();
        for word in paragraph.split(' ') {
            let is_too_long = line.chars().count() + word.chars().count() > width;
            if is_too_long && !word.is_empty() && !line.trim().is_empty() {
                lines.push(line.trim_end().to_owned());
                indent.clone_into(&mut line);
            }
            line += &format!("{word} ");
        }
        lines.push(line.trim_end().to_owned());
    }
    lines.join("\n")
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

fn cell(value: &Value) -> String {
    match value {
        Value::Null => EMPTY.to_owned(),
        Value::String(text) if text.is_empty() => EMPTY.to_owned(),
        Value::String(text) => one_line(text),
        Value::Bool(true) => "yes".to_owned(),
        Value::Bool(false) => "no".to_owned(),
        Value::Array(values) if values.is_empty() => EMPTY.to_owned(),
        Value::Array(values) => values.iter().map(cell).collect::<Vec<_>>().join(", "),
        Value::Number(_) | Value::Object(_) => one_line(&value.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use haltgate_terminal::testing::{HOSTILE, assert_sanitized};
    use serde_json::json;

    use super::{cell, table_lines};

    #[test]
    fn cells_are_escaped() {
        assert_sanitized(&cell(&json!([{ "name": HOSTILE }, HOSTILE])));
    }

    #[test]
    fn table_omits_empty_columns_and_moves_wide_ones_below_their_row() {
        let long = "x".repeat(112);
        let rows = [
            json!({ "id": "a", "name": "first", "note": long }),
            json!({ "id": "bcd", "user": "" }),
        ];
        let note = format!("    note: {long}");
        assert_eq!(
            table_lines(&rows, "id user name note"),
            ["ID   NAME", "a    first", note.as_str(), "bcd  -"]
        );
        // One wide cell does not move the others.
        let rows =
            ["short", "also short", long.as_str()].map(|note| json!({ "id": "0123456789", "note": note }));
        assert_eq!(
            table_lines(&rows, "id note"),
            [
                "ID          NOTE",
                "0123456789  short",
                "0123456789  also short",
                "0123456789",
                note.as_str()
            ]
        );
    }
}
