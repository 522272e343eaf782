//! The SQL inspector, which analyzes statements as token sequences without a full parser.
//!
//! A statement is proven read-only if it starts like a query, contains no keyword that writes, and
//! calls only the functions in `sql/functions.txt`, which have no side effects. Quotes and comments
//! that databases parse differently could hide a second statement. They are reported as
//! `sql.unresolved`, which means that the analysis was inconclusive.
//!
//! Findings are added to `found` as *signals*, on which policy rules can act. The work is limited
//! by *fuel*, a step counter. The amounts passed to `fuel.take` are rough estimates of the cost.
//!
//! This module adds `sql.read_only` for every statement that starts like a query. The parent module
//! removes that signal if `sql.write` or `sql.unresolved` is also present.

mod calls;
mod condition;
mod lex;

use haltgate_decision::inspector_signal::{Signal, Signals};
use haltgate_decision::tool_catalog::{Dialect, Inspect};
use haltgate_decision::value::wildcard_pattern::Pattern;
use haltgate_decision::work_limit::Fuel;

use self::condition::row_scope_signals;
use self::lex::{depth_change, is_name, lex};
use super::Context;
use super::list_lookup::{in_word_list, is_allowlisted};

/// The words that start a query.
const QUERY_KEYWORDS: &str = "SELECT WITH VALUES TABLE SHOW";
/// The words that run a string as SQL.
const DYNAMIC_KEYWORDS: &str = "EXEC EXECUTE PREPARE DO SP_EXECUTESQL DBLINK DBLINK_EXEC OPENQUERY";

/// Inspects a string that contains one or more SQL statements.
///
/// Returns `None` if the fuel runs out or a statement is too deeply nested or malformed to analyze.
/// The caller then adds `sql.unresolved` and keeps the signals found so far.
pub(super) fn inspect(
    text: &str,
    inspect: &Inspect,
    _: &Context<'_>,
    fuel: &mut Fuel,
    found: &mut Signals,
) -> Option<()> {
    let text = text.to_ascii_uppercase();
    // In MySQL, `--` starts a comment only before white space. If that makes a difference, the text
    // must be harmless in both readings.
    let may_be_mysql = matches!(inspect.dialect, Dialect::Mysql | Dialect::Generic);
    let is_tight_comment = |window: &[u8]| matches!(window, [b'-', b'-', next] if *next > b' ');
    let as_comment = inspect_script(&text, inspect, false, fuel, found);
    if may_be_mysql && text.as_bytes().windows(3).any(is_tight_comment) {
        inspect_script(&text, inspect, true, fuel, found)?;
    }
    as_comment
}

/// Inspects uppercase SQL. `needs_space` selects how [`lex`] recognizes comments.
fn inspect_script(
    text: &str,
    inspect: &Inspect,
    needs_space: bool,
    fuel: &mut Fuel,
    found: &mut Signals,
) -> Option<()> {
    fuel.take(text.len() / 2)?;
    let mut tokens = Vec::new();
    let is_unambiguous = lex(text, inspect.dialect, needs_space, &mut tokens);
    let statements = || {
        tokens
            .split(|token| *token == ";")
            .filter(|statement| !statement.is_empty())
    };
    found.insert_if(Signal::SqlSeveral, statements().nth(1).is_some());
    let is_empty = statements().next().is_none();
    found.insert_if(Signal::SqlUnresolved, is_unambiguous != Some(true) || is_empty);
    let may_be_sqlite = !matches!(inspect.dialect, Dialect::Postgres | Dialect::Snowflake);
    let mut tails = (0..tokens.len()).filter_map(|start| tokens.get(start..));
    found.insert_if(
        Signal::SqlUnresolved,
        may_be_sqlite && tails.any(starts_with_variable),
    );
    statements().try_for_each(|tokens| inspect_statement(tokens, inspect, fuel, found))?;
    // Dynamic SQL is always unresolved, but its strings can still reveal a risk.
    if found.has(Signal::SqlUnresolved) && tokens.iter().any(|token| in_word_list(token, DYNAMIC_KEYWORDS)) {
        let strings = tokens
            .iter()
            .filter_map(|token| token.strip_circumfix('\'', '\''));
        // These strings contain no quotes, so the recursion ends after one level.
        for string in strings.filter(|string| string.contains(' ')) {
            let mut inner = Signals::NONE;
            inspect_script(string, inspect, false, fuel, &mut inner)?;
            *found |= inner - Signal::SqlReadOnly - Signal::SqlSeveral;
        }
    }
    Some(())
}

/// Returns whether the tokens start like `$a(')`. SQLite parses that as the name of one variable,
/// so the quote does not start a string.
fn starts_with_variable(tokens: &[&str]) -> bool {
    let is_size = |token: &str| token.parse::<u16>().is_ok();
    match tokens {
        // A cast such as `::DECIMAL(9, 2)` has only numbers in its parentheses.
        [":", _, "(", size, ")", ..] => !is_size(size),
        [":", _, "(", precision, ",", scale, ")", ..] => !is_size(precision) || !is_size(scale),
        ["$" | "@" | "#" | ":", _, "(", ..] => true,
        _ => false,
    }
}

/// Returns the first word of a statement, or of the statement that it explains.
fn first_keyword<'t>(tokens: &[&'t str]) -> Option<&'t str> {
    const EXPLAIN_OPTIONS: &str = "( ) , = ANALYZE ANALYSE VERBOSE QUERY PLAN EXTENDED FORMAT USING JSON TEXT XML \
        YAML TREE TRADITIONAL TABULAR COSTS BUFFERS TIMING SUMMARY SETTINGS WAL ON OFF TRUE FALSE";
    match tokens {
        // These statements describe a table.
        ["EXPLAIN" | "DESCRIBE" | "DESC", _] | ["DESCRIBE" | "DESC", _, ".", _] => Some("SHOW"),
        ["EXPLAIN" | "DESCRIBE" | "DESC", rest @ ..] => rest
            .iter()
            .copied()
            .find(|token| !in_word_list(token, EXPLAIN_OPTIONS)),
        _ => tokens.iter().copied().find(|token| *token != "("),
    }
}

/// Returns the risk of the destructive clause that `tokens` start with, if they do. `first` is the
/// first word of the statement.
fn destruction(first: &str, tokens: &[&str]) -> Option<Signal> {
    Some(match tokens {
        ["DROP", "TABLE" | "TABLES", ..]
        | ["DROP", _, "TABLE", ..]
        | ["DROP", "MATERIALIZED", "VIEW", ..]
        | ["CREATE", "OR", "REPLACE", "TABLE", ..]
        | ["CREATE", "OR", "REPLACE", "TRANSIENT" | "EXTERNAL", "TABLE", ..]
        | ["REPLACE", "TABLE", ..] => Signal::SqlDropTable,
        [
            "DROP",
            "DATABASE" | "SCHEMA" | "OWNED" | "KEYSPACE" | "TABLESPACE" | "CATALOG",
            ..,
        ]
        | ["CREATE", "OR", "REPLACE", "DATABASE" | "SCHEMA", ..] => Signal::SqlDropDatabase,
        ["DROP", "PARTITION" | "PARTITIONS" | "SUBPARTITION", ..]
        | ["DROP", "IF", "EXISTS", "PARTITION", ..]
        | ["INSERT", "OVERWRITE", ..]
        | ["DISCARD", "TABLESPACE", ..] => Signal::SqlTruncate,
        // Dropping an index, or a property of a column, loses no data.
        ["DROP", "INDEX" | "KEY" | "DEFAULT" | "NOT" | "PREPARE", ..] => return None,
        ["DROP", _, ..] if matches!(first, "DROP" | "ALTER") => Signal::SqlDropObject,
        _ => return None,
    })
}

/// Inspects one statement. The allowlist contains additional functions that have no side effects.
fn inspect_statement(tokens: &[&str], inspect: &Inspect, fuel: &mut Fuel, found: &mut Signals) -> Option<()> {
    let first = first_keyword(tokens)?;
    let is_query = in_word_list(first, QUERY_KEYWORDS);
    let may_be_mssql = matches!(inspect.dialect, Dialect::Mssql | Dialect::Generic);
    let is_write = in_word_list(
        first,
        "INSERT UPDATE DELETE MERGE REPLACE CREATE ALTER DROP TRUNCATE GRANT REVOKE RENAME",
    );
    let is_transaction_control =
        in_word_list(first, "BEGIN START COMMIT ROLLBACK") && matches!(tokens, [_] | [_, "TRANSACTION"]);
    found.insert_if(Signal::SqlWrite, is_write || is_transaction_control);
    let is_row_statement = is_query || matches!(first, "INSERT" | "REPLACE" | "UPDATE" | "DELETE");
    // Only statements on rows and tables are analyzed. Others, such as those on privileges,
    // settings and procedures, are unresolved.
    let is_schema_statement = matches!(
        tokens,
        ["CREATE" | "DROP", "TABLE" | "INDEX" | "DATABASE" | "SCHEMA", ..] | ["TRUNCATE", ..]
    );
    // At the top level of a statement without expressions, such as `CREATE TABLE t (…)`, a name
    // before a parenthesis is not a function call.
    let has_expressions = is_row_statement || tokens.contains(&"AS") || tokens.contains(&"WHERE");
    let is_analyzed = is_row_statement || is_schema_statement || is_transaction_control;
    found.insert_if(Signal::SqlUnresolved, !is_analyzed);
    // The parentheses after the table name of an INSERT contain columns and are not a function
    // call. Their position is recorded as the number of tokens that remain.
    let column_list_position = match tokens {
        ["INSERT" | "REPLACE", "INTO", _, ".", _, rest @ ..]
        | ["INSERT" | "REPLACE", "INTO", _, rest @ ..] => Some(rest.len()),
        _ => None,
    };
    let (mut before, mut depth, mut rest) = ("", 0, tokens);
    // Examine each token together with the token before it and the tokens after it. `depth` counts
    // the open parentheses. A statement can start at any token, either inside WITH or because SQL
    // Server needs no semicolons.
    while let [token, after @ ..] = rest {
        fuel.take(12)?;
        depth += depth_change(token);
        found.insert_if(Signal::SqlUnresolved, depth < 0);
        let destruction = destruction(first, rest);
        match (before, *token, after) {
            // In `SHOW CREATE TABLE` and in a trigger's `BEFORE DELETE`, the keyword does not start
            // a statement.
            ("SHOW", "CREATE", _) if first == "SHOW" => {}
            ("BEFORE" | "AFTER", "DELETE" | "UPDATE" | "TRUNCATE", _)
                if first == "CREATE" && !is_schema_statement => {}
            _ if destruction.is_some() => {
                *found |= destruction.into_iter().collect::<Signals>() | Signal::SqlWrite
            }
            // This is MySQL's function for rounding.
            (_, "TRUNCATE", ["(", ..]) => {}
            (_, "DELETE" | "UPDATE" | "TRUNCATE", _) if is_clause_keyword(before, after) => {
                *found |= Signal::SqlWrite
            }
            (_, "TRUNCATE", [_, ..]) => *found |= Signal::SqlTruncate | Signal::SqlWrite,
            (_, "DELETE", _) => {
                *found |= row_scope_signals(after, Signal::SqlDeleteAll, Signal::SqlDeleteTautology, fuel)?
            }
            (_, "UPDATE", _) => {
                *found |= row_scope_signals(after, Signal::SqlUpdateAll, Signal::SqlUpdateTautology, fuel)?
            }
            (_, "INSERT" | "INTO" | "SET", _)
            | (_, "CREATE" | "DROP", ["TABLE" | "INDEX" | "DATABASE" | "SCHEMA", ..]) => {
                *found |= Signal::SqlWrite
            }
            (_, "MERGE" | "CREATE" | "ALTER" | "DROP" | "GRANT" | "REVOKE", _) => {
                *found |= Signal::SqlWrite | Signal::SqlUnresolved
            }
            (_, word, _) if has_unknown_effects(word) => *found |= Signal::SqlUnresolved,
            (_, word, _) if may_be_mssql && before != "." && is_control_statement(word) => {
                *found |= Signal::SqlUnresolved
            }
            // These clauses take locks that can block other sessions.
            ("FOR" | "KEY", "SHARE", _) | ("LOCK", "IN", _) => *found |= Signal::SqlUnresolved,
            ("NEXT", "VALUE", _) | ("END" | "MOVE", "CONVERSATION", _) | ("SEND", "ON", _) => {
                *found |= Signal::SqlUnresolved
            }
            // A name in these positions can be followed by a list of columns, which is not a call.
            ("WITH" | "RECURSIVE", _, _) => {}
            ("AS", _, _) if is_query => {}
            ("REFERENCES", _, _) if is_schema_statement => {}
            (",", _, ["(", ..]) if first == "WITH" && calls::is_table_definition(after) => {}
            // This is a call of a function whose name is in brackets.
            (_, "]", ["(", ..]) => *found |= Signal::SqlUnresolved,
            // This is a function call.
            (_, name, ["(", ..])
                if (has_expressions || depth > 0)
                    && is_name(name)
                    && column_list_position != Some(after.len()) =>
            {
                fuel.take(64)?;
                let is_harmless =
                    !calls::is_user_defined(tokens.get(..tokens.len() - rest.len())?, inspect.dialect)
                        && (calls::is_harmless(name)
                            || is_allowlisted(&inspect.allowlist, name, Pattern::matches_ignore_case, fuel)?);
                found.insert_if(Signal::SqlUnresolved, !is_harmless);
            }
            _ => {}
        }
        (before, rest) = (token, after);
    }
    found.insert_if(Signal::SqlUnresolved, depth != 0);
    found.insert_if(
        Signal::SqlUnresolved,
        calls::may_call_by_field(tokens, inspect.dialect),
    );
    found.insert_if(Signal::SqlReadOnly, is_query);
    Some(())
}

/// Returns whether DELETE, UPDATE or TRUNCATE is part of a privilege, foreign key, lock or upsert
/// clause, and so does not start a statement.
///
/// Examples are `ON DELETE CASCADE`, `FOR UPDATE`, `GRANT DELETE` and
/// `ON DUPLICATE KEY UPDATE a = 1`. `before` and `after` are the tokens around the keyword.
fn is_clause_keyword(before: &str, after: &[&str]) -> bool {
    match (before, after) {
        ("ON", [action, ..]) => in_word_list(action, "CASCADE RESTRICT SET NO CURRENT_TIMESTAMP NOW TO"),
        ("DO", ["SET", ..]) | ("FOR" | "THEN" | "GRANT" | "REVOKE" | "," | "OR", _) => true,
        ("KEY", [] | ["OF" | "NOWAIT" | "SKIP" | ")", ..] | [_, "=", ..] | [_, ".", _, "=", ..]) => true,
        _ => false,
    }
}

/// Returns whether `word` starts a statement of SQL Server that controls the flow of a batch or a
/// transaction. SQL Server needs no semicolon before it.
fn is_control_statement(word: &str) -> bool {
    matches!(
        word,
        "WHILE"
            | "GOTO"
            | "PRINT"
            | "RAISERROR"
            | "BEGIN"
            | "COMMIT"
            | "ROLLBACK"
            | "SAVE"
            | "CHECKPOINT"
            | "DEALLOCATE"
            | "ADD"
    )
}

/// Returns whether `word` starts a command whose effects cannot be determined from its text.
fn has_unknown_effects(word: &str) -> bool {
    matches!(
        word,
        "EXEC"
            | "EXECUTE"
            | "CALL"
            | "SHUTDOWN"
            | "KILL"
            | "DBCC"
            | "BACKUP"
            | "RESTORE"
            | "RECONFIGURE"
            | "DENY"
            | "DECLARE"
            | "WAITFOR"
            | "WRITETEXT"
            | "UPDATETEXT"
            | "TRIGGER"
            | "NEXTVAL"
            | "UESCAPE"
            | "USE"
            | "GO"
            | "SETUSER"
            | "REVERT"
            | "PRAGMA"
            | "RECEIVE"
            | "UPDLOCK"
            | "XLOCK"
            | "TABLOCK"
            | "TABLOCKX"
            | "HOLDLOCK"
    )
}
