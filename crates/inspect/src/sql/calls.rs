//! The recognition of function calls, and of the functions that have no side effects.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use haltgate_decision::tool_catalog::Dialect;

use super::lex::is_name;
use crate::list_lookup::in_word_list;

/// The reserved words after which brackets enclose a name and not a subscript.
const WORDS_BEFORE_NAMES: &str =
    "SELECT DISTINCT FROM JOIN ON WHERE AND OR NOT BY HAVING CASE WHEN THEN ELSE";

/// The words in `functions.txt`.
static HARMLESS_CALLS: LazyLock<BTreeSet<&str>> = LazyLock::new(|| {
    let lines = include_str!("functions.txt").lines();
    lines
        .filter(|line| !line.starts_with('#'))
        .flat_map(str::split_whitespace)
        .collect()
});

/// Returns whether `name` is a keyword, a type or a built-in function without side effects.
pub(super) fn is_harmless(name: &str) -> bool {
    HARMLESS_CALLS.contains(name)
}

/// Returns whether the tokens before a function's name could select a user-defined function, as in
/// `app.count(…)`.
pub(super) fn is_user_defined(before: &[&str], dialect: Dialect) -> bool {
    match before {
        [.., ".", _, "."] => true,
        [.., "PG_CATALOG", "."] => !matches!(dialect, Dialect::Postgres | Dialect::Generic),
        // In BigQuery, this prefix makes a built-in function return NULL instead of an error.
        [.., "SAFE", "."] => dialect != Dialect::Bigquery,
        _ => before.last() == Some(&"."),
    }
}

/// Returns whether a name is followed by the rest of a common table expression with a column list,
/// as in `totals (day, amount) AS (SELECT …)`.
pub(super) fn is_table_definition(after: &[&str]) -> bool {
    let columns = after
        .iter()
        .skip(1)
        .take_while(|token| is_name(token) || **token == ",");
    matches!(
        after.get(columns.count() + 1..),
        Some([")", "AS", "(", "SELECT" | "WITH", ..] | [")", "AS", "(", "VALUES", "(", ..])
    )
}

/// Returns whether field syntax could hide a function call. PostgreSQL treats `(1).f` as `f(1)`,
/// and does the same for `p.f` if `p` is the alias of a function in the FROM clause.
///
/// The check is conservative. It is true if a dot follows a value, or if the statement has both a
/// dot and a function call in a FROM clause.
pub(super) fn may_call_by_field(tokens: &[&str], dialect: Dialect) -> bool {
    // PostgreSQL rejects BigQuery's quoted names and Snowflake's table functions.
    let is_foreign = |window: &[&str]| {
        window.iter().any(|token| token.starts_with('`'))
            || matches!(window, ["LATERAL" | "(", "FLATTEN" | "GENERATOR", "("])
    };
    let may_be_postgres =
        dialect == Dialect::Postgres || dialect == Dialect::Generic && !tokens.windows(3).any(is_foreign);
    // The lexer may have taken a subscript for a quoted name.
    let has_dot = |token: &&str| *token == "." || token.starts_with('[') && token.contains('.');
    if !may_be_postgres || !tokens.iter().any(has_dot) {
        return false;
    }
    // These two variables describe the innermost parentheses, and `enclosing` saves them for the
    // outer ones. The arguments of a function such as EXTRACT can contain the word FROM.
    let (mut is_in_from, mut is_in_arguments, mut enclosing) = (false, false, Vec::new());
    let mut before = "";
    tokens.windows(3).any(|window| {
        let starts_table = |token: &str| matches!(token, "FROM" | "JOIN" | "LATERAL" | "," | "(");
        match window {
            ["(", next, _] => {
                enclosing.push((is_in_from, is_in_arguments));
                is_in_from &= *next != "SELECT" && starts_table(before);
                is_in_arguments = matches!(before, "EXTRACT" | "SUBSTRING" | "TRIM" | "OVERLAY");
            }
            [")", ..] => (is_in_from, is_in_arguments) = enclosing.pop().unwrap_or_default(),
            ["SELECT", ..] => is_in_arguments = false,
            ["FROM", ..] => is_in_from |= !is_in_arguments,
            _ => {}
        }
        if let [previous, "SELECT" | "WHERE", _] | [previous, "GROUP" | "ORDER", "BY"] = window {
            is_in_from &= *previous == ".";
        }
        before = window.first().copied().unwrap_or_default();
        match window {
            [array, subscript, "."] if subscript.starts_with('[') => {
                (is_name(array) || *array == ")") && !in_word_list(array, WORDS_BEFORE_NAMES)
            }
            [value, ".", _] => value.ends_with([')', '\'']) || *value == "]",
            [start, name, "("] if starts_table(start) => {
                is_in_from && is_name(name) && !matches!(*name, "LATERAL" | "VALUES")
            }
            _ => false,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::HARMLESS_CALLS;

    #[test]
    fn every_word_is_uppercase_and_listed_once() {
        let lines = include_str!("functions.txt").lines();
        let words = lines
            .filter(|line| !line.starts_with('#'))
            .flat_map(str::split_whitespace);
        let mut seen = std::collections::BTreeSet::new();
        for word in words {
            let is_valid = |c: char| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_';
            assert!(word.chars().all(is_valid) && seen.insert(word), "{word}");
        }
        assert_eq!(seen, *HARMLESS_CALLS);
    }
}
