//! The analysis of WHERE clauses, which finds a DELETE or UPDATE that affects every row.

use haltgate_decision::inspector_signal::{Signal, Signals};
use haltgate_decision::work_limit::Fuel;

use super::lex::{depth_change, is_name};
use crate::list_lookup::in_word_list;

/// The words in a condition that are not column names.
const CONDITION_KEYWORDS: &str = "TRUE FALSE NULL NOT IS IN LIKE BETWEEN SELECT EXISTS";

/// Splits at separators outside parentheses, and at unmatched closing parentheses.
fn split<'s, 't>(
    tokens: &'s [&'t str],
    is_separator: impl Fn(&str) -> bool,
) -> impl Iterator<Item = &'s [&'t str]> {
    let mut depth = 0;
    tokens.split(move |token| {
        depth += depth_change(token);
        depth < 0 || depth == 0 && is_separator(token)
    })
}

/// Returns the signals of a DELETE or UPDATE, given the tokens after that keyword. They include
/// `all` if there is no WHERE clause, and `tautology` if the clause matches every row. Returns
/// `None` if a limit stops the analysis.
pub(super) fn row_scope_signals(
    tokens: &[&str],
    all: Signal,
    tautology: Signal,
    fuel: &mut Fuel,
) -> Option<Signals> {
    // Take the tokens up to the next clause or statement that cannot be part of the condition.
    let ends = |token: &str| in_word_list(token, "RETURNING ORDER LIMIT SELECT DELETE UPDATE INSERT");
    let clauses = split(tokens, ends).next()?;
    fuel.take(clauses.len() * 2)?;
    let mut found = Signals::from(Signal::SqlWrite);
    let mut names = clauses
        .iter()
        .skip_while(|token| matches!(**token, "FROM" | "ONLY"));
    let table = match (names.next(), names.next(), names.next()) {
        (_, Some(&"."), Some(table)) | (Some(table), ..) => table.trim_matches(['"', '`', '[', ']']),
        _ => "",
    };
    match split(clauses, |token| token == "WHERE").nth(1) {
        None => found |= all,
        // The condition may have up to 16 levels of parentheses.
        Some(condition) => found.insert_if(tautology, is_tautology(condition, table, 16, fuel)?),
    }
    Some(found)
}

/// Returns whether a condition appears to be true for every row, because it refers to no column or
/// compares a value with itself, as in `1 = 1` or `id = id`. `table` is the table that is changed.
///
/// Returns `None` if the fuel runs out or parentheses are nested more than `depth_left` levels
/// deep.
fn is_tautology(condition: &[&str], table: &str, depth_left: u32, fuel: &mut Fuel) -> Option<bool> {
    fuel.take(condition.len() * 4)?;
    let is_complement = |tokens: &[&str]| match tokens {
        [a, "IS", "NULL", "OR", b, "IS", "NOT", "NULL"] | [a, "IS", "NOT", "NULL", "OR", b, "IS", "NULL"] => {
            a == b
        }
        _ => false,
    };
    if is_complement(condition) {
        return Some(true);
    }
    // The condition is always true if, in one of its OR alternatives, every AND term is.
    for alternative in split(condition, |token| token == "OR") {
        let mut is_always_true = true;
        for term in split(alternative, |token| token == "AND") {
            let is_keyword = |token: &str| in_word_list(token, CONDITION_KEYWORDS);
            let mut sides = term.split(|token| *token == "=");
            is_always_true &= match term {
                // The `if` excludes `(a) = (b)`, in which the outer parentheses are not a pair.
                ["(", inner @ .., ")"] if split(inner, |_| false).count() == 1 => {
                    is_tautology(inner, table, depth_left.checked_sub(1)?, fuel)?
                }
                // These terms refer to no column, but are common ways to write "false".
                ["FALSE" | "0" | "NULL"] | ["1", "=", "0" | "2"] | ["0", "=", "1"] => false,
                [_, "LIKE" | "ILIKE", "'%'" | "'%%'"] => true,
                [a, "<" | ">", "=", b] if a == b => true,
                _ if accepts_every_key(term, table) => true,
                _ => {
                    sides.next() == sides.next()
                        || term.iter().all(|token| !is_name(token) || is_keyword(token))
                }
            };
        }
        if is_always_true {
            return Some(true);
        }
    }
    Some(false)
}

/// Returns whether a term is true for practically every value of the primary key of `table`, as
/// `id > 0` and `id IS NOT NULL` are.
fn accepts_every_key(term: &[&str], table: &str) -> bool {
    let ([_, ".", column, test @ ..] | [column, test @ ..]) = term else {
        return false;
    };
    let column = column.trim_matches(['"', '`', '[', ']']);
    // The key of the table `orders` is often named `order_id`.
    let is_key = in_word_list(column, "ID PK UUID ROWID OID CTID")
        || column
            .strip_suffix("_ID")
            .is_some_and(|stem| table == stem || table.strip_suffix('S') == Some(stem));
    is_key
        && match test {
            ["IS", "NOT", "NULL"] | ["NOTNULL"] | [">", "0"] | [">", "=", "0" | "1"] => true,
            [">", "-", _] | [">", "=", "-", _] => true,
            ["<", ">", value @ ..] | ["!", "=", value @ ..] => matches!(value, ["0" | "''"] | ["-", _]),
            ["IN", "(", "SELECT", selected, "FROM", source, ")"] => *selected == column && *source == table,
            _ => false,
        }
}
