//! The SQL inspector, which analyzes statements as token sequences without a full parser.
//!
//! A statement is proven read-only if it starts like a query, contains no keyword that writes, and
//! calls only functions that are known to have no side effects. Quotes and comments that databases
//! parse differently could hide a second statement. They are reported as `sql.unresolved`, which
//! means that the analysis was inconclusive.
//!
//! Findings are added to `found` as *signals*, on which policy rules can act. The work is limited
//! by *fuel*, a step counter. The amounts passed to `fuel.take` are rough estimates of the cost.
//!
//! This module adds `sql.read_only` for every statement that starts like a query. The parent module
//! removes that signal if `sql.write` or `sql.unresolved` is also present.

use super::Context;
use super::list_lookup::{in_word_list, is_allowlisted};
use crate::inspector_signal::{Signal, Signals};
use crate::tool_catalog::{Dialect, Inspect};
use crate::value::wildcard_pattern::Pattern;
use crate::work_limit::Fuel;

/// The words that may precede a parenthesis in a read-only query: keywords, types, and functions
/// without side effects.
const HARMLESS_CALLS: &str = "IN AS AND OR NOT ON FROM JOIN WHERE SELECT VALUES EXISTS OVER USING BY ANY ALL SOME UNION EXCEPT \
    INTERSECT HAVING WHEN THEN ELSE CASE BETWEEN LIKE DISTINCT FILTER GROUP LATERAL LIMIT OFFSET TOP ROW ARRAY ROLLUP CUBE SETS \
    MATERIALIZED EXPLAIN COUNT SUM AVG MIN MAX STDDEV VARIANCE COALESCE NULLIF IFNULL ISNULL IF IIF GREATEST LEAST CAST CONVERT \
    CHAR VARCHAR DECIMAL NUMERIC ABS ROUND FLOOR CEIL CEILING MOD POWER SQRT LN LOG EXP LOWER UPPER LENGTH LEN CHAR_LENGTH TRIM \
    LTRIM RTRIM SUBSTR SUBSTRING LEFT RIGHT REPLACE CONCAT CONCAT_WS POSITION INSTR SPLIT_PART NOW GETDATE DATE DATETIME YEAR \
    MONTH DAY EXTRACT DATE_TRUNC DATE_PART DATE_ADD DATE_SUB DATEADD DATEDIFF DATE_FORMAT STRFTIME TO_CHAR TO_DATE ROW_NUMBER \
    RANK DENSE_RANK NTILE LAG LEAD FIRST_VALUE LAST_VALUE PERCENTILE_CONT STRING_AGG ARRAY_AGG GROUP_CONCAT JSON_AGG \
    JSON_EXTRACT UNNEST CONFLICT VERSION GENERATE_SERIES GEN_RANDOM_UUID PG_SIZE_PRETTY PG_RELATION_SIZE PG_TOTAL_RELATION_SIZE \
    KEY UNIQUE CHECK DEFAULT INT TINYINT BIGINT TIMESTAMP NVARCHAR VARYING IDENTITY";

/// The words in a condition that are not column names.
const CONDITION_KEYWORDS: &str = "TRUE FALSE NULL NOT IS IN LIKE BETWEEN SELECT EXISTS";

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
    fuel.take(text.len() / 2)?;
    let text = text.to_ascii_uppercase();
    let mut tokens = Vec::new();
    let is_unambiguous = lex(&text, inspect.dialect, &mut tokens);
    let statements = || {
        tokens
            .split(|token| *token == ";")
            .filter(|statement| !statement.is_empty())
    };
    found.insert_if(Signal::SqlSeveral, statements().nth(1).is_some());
    let is_empty = statements().next().is_none();
    found.insert_if(Signal::SqlUnresolved, is_unambiguous != Some(true) || is_empty);
    // SQLite parses `$a(')` as a single variable name, so the quote does not start a string.
    let is_variable = |window: &[&str]| match window {
        [":", ":", _, "("] => inspect.dialect != Dialect::Postgres,
        [_, "$" | "@" | "#" | ":", _, "("] => true,
        _ => false,
    };
    found.insert_if(Signal::SqlUnresolved, tokens.windows(4).any(is_variable));
    statements().try_for_each(|tokens| inspect_statement(tokens, &inspect.allowlist, fuel, found))
}

/// Splits SQL into words, quoted strings and punctuation, and appends them to `tokens`. Comments
/// are dropped.
///
/// Returns whether every database of the dialect would produce the same tokens, or `None` if a
/// quote or comment is unterminated or there are too many tokens.
fn lex<'t>(mut rest: &'t str, dialect: Dialect, tokens: &mut Vec<&'t str>) -> Option<bool> {
    const TOKENS_MAX: usize = 8192;
    let may_be_mysql = matches!(dialect, Dialect::Mysql | Dialect::Generic);
    let mut is_unambiguous = true;
    for _ in 0..TOKENS_MAX {
        let (whitespace, next) = rest.split_at_checked(rest.len() - rest.trim_ascii_start().len())?;
        rest = next;
        is_unambiguous &= !(whitespace.contains('\n') && is_client_command(rest));
        // These three closures compute the length of the next token.
        let until = |start: usize, end: &str| Some(start + rest.get(start..)?.find(end)? + end.len());
        let line = || rest.find('\n').unwrap_or(rest.len());
        let span = |accept: fn(u8) -> bool| rest.bytes().take_while(|byte| accept(*byte)).count();
        let (length, is_comment) = match rest.as_bytes() {
            [] => return Some(is_unambiguous),
            // In MySQL, `--` starts a comment only if whitespace follows.
            [b'-', b'-', next, ..] if may_be_mysql && *next > b' ' => {
                is_unambiguous = false;
                (2, false)
            }
            [b'-', b'-', ..] => (line(), true),
            [b'#', ..] if dialect == Dialect::Mysql => (line(), true),
            // MySQL and MariaDB execute the contents of these comments.
            [b'/', b'*', b'!', ..] | [b'/', b'*', b'M', b'!', ..] => {
                is_unambiguous = false;
                (2, false)
            }
            [b'/', b'*', ..] => (until(2, "*/")?, true),
            [b'\'' | b'"' | b'`', ..] => (until(1, rest.get(..1)?)?, false),
            [b'[', ..] if dialect != Dialect::Postgres => (until(1, "]")?, false),
            [b'0'..=b'9', ..] => (span(|byte| byte.is_ascii_digit() || byte == b'.'), false),
            [first, ..] if is_word_byte(*first) => (span(is_word_byte), false),
            _ => (1, false),
        };
        let (token, after) = rest.split_at_checked(length)?;
        is_unambiguous &= is_unambiguous_token(token, after, dialect);
        if !is_comment {
            tokens.push(token);
        }
        rest = after;
    }
    None
}

/// Returns whether a line starts like a command that a client such as sqlite3 or sqlcmd interprets
/// itself.
fn is_client_command(line: &str) -> bool {
    match line.as_bytes() {
        // `/*` starts a comment, and `/ x` continues a division from the previous line.
        [b'/', b'*', ..] | [b'/', b' ', b'(' | b'0'..=b'9' | b'A'..=b'Z', ..] => false,
        [b'/' | b'.', ..] | [b'!' | b':', b'!', ..] | [b':', b'R', b' ', ..] => true,
        _ => false,
    }
}

fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii()
}

/// Returns whether every database of the dialect agrees that the token ends here.
fn is_unambiguous_token(token: &str, after: &str, dialect: Dialect) -> bool {
    let is_simple = |name: &[u8]| {
        name.iter()
            .all(|byte| is_word_byte(*byte) || b" .,".contains(byte))
    };
    match token.as_bytes() {
        // Some databases nest block comments, and some end a line comment at a carriage return.
        [b'/', b'*', inner @ ..] => !inner.windows(2).any(|pair| pair == b"/*"),
        [b'-', b'-', ..] | [b'#', _, ..] => !token.trim_ascii_end().contains(['\r', '\0']),
        // Some databases have triple-quoted strings, and some let a backslash escape a quote.
        [quote @ (b'\'' | b'"'), _] => dialect != Dialect::Generic || after.as_bytes().first() != Some(quote),
        [b'\'' | b'"', .., b'\\', _] => matches!(dialect, Dialect::Sqlite | Dialect::Mssql),
        [b'\'' | b'"', ..] => !token.contains('\0'),
        // Only some databases treat backquotes and brackets as quotes, so the name must also be
        // harmless without them.
        [b'`' | b'[', name @ .., _] => is_simple(name) && !after.starts_with(']'),
        // `#` and `//` start comments in some databases, and `$` can start a dollar-quoted string
        // unless it is a parameter such as `$1`.
        [b'#'] => dialect != Dialect::Generic,
        [b'$'] => after.starts_with(|c: char| c.is_ascii_digit()),
        [b'/'] => !after.starts_with('/'),
        // A backslash starts a client command, and `{` starts an ODBC or JDBC escape sequence.
        [b'\\' | b'{' | 0..=0x1f] => false,
        // Oracle's `Q'[…]'` strings choose their own delimiter.
        b"Q" | b"NQ" => !after.starts_with('\''),
        // `1E0INTO` is two tokens, and the dot in `p$1. f` is not part of a number.
        [b'0'..=b'9', ..] => !token.ends_with('.') && !after.bytes().next().is_some_and(is_word_byte),
        [first, ..] if is_word_byte(*first) && after.starts_with('$') => false,
        _ => token.is_ascii() || !token.contains(char::is_whitespace),
    }
}

/// Inspects one statement. `allowlist` contains additional functions that have no side effects.
fn inspect_statement(
    tokens: &[&str],
    allowlist: &[Pattern],
    fuel: &mut Fuel,
    found: &mut Signals,
) -> Option<()> {
    let first = tokens.iter().copied().find(|token| *token != "(")?;
    let is_query = matches!(
        first,
        "SELECT" | "WITH" | "VALUES" | "TABLE" | "SHOW" | "EXPLAIN" | "DESCRIBE" | "DESC"
    );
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
        match (before, *token, after) {
            // In `SHOW CREATE TABLE` and in a trigger's `BEFORE DELETE`, the keyword does not start
            // a statement.
            ("SHOW", "CREATE", _) if first == "SHOW" => {}
            ("BEFORE" | "AFTER", "DELETE" | "UPDATE" | "TRUNCATE", _)
                if first == "CREATE" && !is_schema_statement => {}
            (_, "DROP", ["TABLE" | "TABLES", ..] | [_, "TABLE", ..]) => {
                *found |= Signal::SqlDropTable | Signal::SqlWrite
            }
            (_, "DROP", ["DATABASE" | "SCHEMA" | "OWNED", ..]) => {
                *found |= Signal::SqlDropDatabase | Signal::SqlWrite
            }
            (_, "DELETE" | "UPDATE" | "TRUNCATE", _) if is_clause_keyword(before, after) => {
                *found |= Signal::SqlWrite
            }
            (_, "TRUNCATE", [next, ..]) if *next != "(" => *found |= Signal::SqlTruncate | Signal::SqlWrite,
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
            ("NEXT", "VALUE", _) | ("END" | "MOVE", "CONVERSATION", _) | ("SEND", "ON", _) => {
                *found |= Signal::SqlUnresolved
            }
            // A name in these positions can be followed by a list of columns, which is not a call.
            ("WITH" | "RECURSIVE", _, _) => {}
            ("AS", _, _) if is_query => {}
            ("REFERENCES", _, _) if is_schema_statement => {}
            // This is a function call. A qualified name, such as `app.count(…)`, could refer to a
            // user-defined function, so it is never harmless.
            (_, name, ["(", ..])
                if (has_expressions || depth > 0)
                    && is_name(name)
                    && column_list_position != Some(after.len()) =>
            {
                fuel.take(64)?;
                let is_harmless = before != "."
                    && (in_word_list(name, HARMLESS_CALLS)
                        || is_allowlisted(allowlist, name, Pattern::matches_ignore_case, fuel)?);
                found.insert_if(Signal::SqlUnresolved, !is_harmless);
            }
            _ => {}
        }
        (before, rest) = (token, after);
    }
    found.insert_if(Signal::SqlUnresolved, depth != 0);
    found.insert_if(Signal::SqlUnresolved, may_call_by_field(tokens));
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

/// Returns whether field syntax could hide a function call. PostgreSQL treats `(1).f` as `f(1)`,
/// and does the same for `p.f` if `p` is the alias of a function in the FROM clause.
///
/// The check is conservative. It is true if a dot follows a value, or if the statement has both a
/// dot and a function call in a FROM clause.
fn may_call_by_field(tokens: &[&str]) -> bool {
    // `enclosing` saves `is_in_from` for each open parenthesis. The closure first updates this
    // state and then tests the window.
    let (mut is_in_from, mut enclosing) = (false, Vec::new());
    let is_call = |window: &[&str]| {
        match window {
            ["(", next, _] => {
                enclosing.push(is_in_from);
                is_in_from &= *next != "SELECT";
            }
            [")", ..] => is_in_from = enclosing.pop().unwrap_or(false),
            ["FROM", ..] => is_in_from = true,
            [before, "SELECT" | "WHERE", _] | [before, "GROUP" | "ORDER", "BY"] if *before != "." => {
                is_in_from = false
            }
            _ => {}
        }
        match window {
            [value, ".", _] => value.ends_with([')', '\'']) || *value == "]",
            ["FROM" | "JOIN" | "LATERAL" | "," | "(", name, "("] => is_in_from && is_name(name),
            _ => false,
        }
    };
    tokens.contains(&".") && tokens.windows(3).any(is_call)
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
    )
}

/// Returns 1 for an opening parenthesis, -1 for a closing one, and 0 for any other token.
fn depth_change(token: &str) -> i32 {
    i32::from(token == "(") - i32::from(token == ")")
}

/// Returns whether a token is an identifier or a keyword.
fn is_name(token: &str) -> bool {
    let is_quoted = token.len() > 1 && token.starts_with(['"', '`', '[']);
    let is_word = token.bytes().next().is_some_and(is_word_byte);
    is_quoted || is_word && !token.starts_with(|c: char| c.is_ascii_digit())
}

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
fn row_scope_signals(tokens: &[&str], all: Signal, tautology: Signal, fuel: &mut Fuel) -> Option<Signals> {
    // Take the tokens up to the next clause or statement that cannot be part of the condition.
    let ends = |token: &str| in_word_list(token, "RETURNING ORDER LIMIT SELECT DELETE UPDATE INSERT");
    let clauses = split(tokens, ends).next()?;
    fuel.take(clauses.len() * 2)?;
    let mut found = Signals::from(Signal::SqlWrite);
    match split(clauses, |token| token == "WHERE").nth(1) {
        None => found |= all,
        // The condition may have up to 16 levels of parentheses.
        Some(condition) => found.insert_if(tautology, is_tautology(condition, 16, fuel)?),
    }
    Some(found)
}

/// Returns whether a condition appears to be true for every row, because it refers to no column or
/// compares a value with itself, as in `1 = 1` or `id = id`.
///
/// Returns `None` if the fuel runs out or parentheses are nested more than `depth_left` levels
/// deep.
fn is_tautology(condition: &[&str], depth_left: u32, fuel: &mut Fuel) -> Option<bool> {
    fuel.take(condition.len() * 4)?;
    // The condition is always true if, in one of its OR alternatives, every AND term is.
    for alternative in split(condition, |token| token == "OR") {
        let mut is_always_true = true;
        for term in split(alternative, |token| token == "AND") {
            let is_keyword = |token: &str| in_word_list(token, CONDITION_KEYWORDS);
            let mut sides = term.split(|token| *token == "=");
            is_always_true &= match term {
                // The `if` excludes `(a) = (b)`, in which the outer parentheses are not a pair.
                ["(", inner @ .., ")"] if split(inner, |_| false).count() == 1 => {
                    is_tautology(inner, depth_left.checked_sub(1)?, fuel)?
                }
                // These terms refer to no column, but are common ways to write "false".
                ["FALSE" | "0" | "NULL"] | ["1", "=", "0" | "2"] | ["0", "=", "1"] => false,
                [_, "LIKE", "'%'"] => true,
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
