//! Prints the results of commands as text and tables, or as JSON with the same field names.
//!
//! A timestamp field is called `NAME_ns` in JSON. Tables show it in UTC under `NAME`.

use std::fmt::Display;

use haltgate_terminal::output::{Style, headline, one_line, outln, utc};
use serde_json::Value;

use crate::args::Output;

/// The suffix of JSON fields that contain nanoseconds since the Unix epoch.
const TIMESTAMP_SUFFIX: &str = "_ns";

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
mod tests {
    use haltgate_terminal::testing::{HOSTILE, assert_sanitized};
    use serde_json::json;

    use super::{align, cell};

    #[test]
    fn cells_are_escaped() {
        assert_sanitized(&cell(&json!([{ "name": HOSTILE }, HOSTILE])));
    }

    #[test]
    fn cells_are_padded_to_the_column_width() {
        let cells = ["a".to_owned(), "b".to_owned()];
        assert_eq!(align(cells.into_iter(), &[3, 3]), "a    b");
    }
}
