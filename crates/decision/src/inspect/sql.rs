//! SQL by its tokens. A statement only reads where it begins as queries do, has no word that writes, and calls only
//! functions that are known to change nothing. Quotes and comments that databases read differently are unresolved.

use super::lookup::{among, is_known};
use crate::catalogue::{Dialect, Inspect};
use crate::fuel::Fuel;
use crate::signal::{Signal, Signals};
use crate::value::pattern::Pattern;

/// What may stand before a bracket in a query: keywords, types, and functions without effects.
const HARMLESS: &str = "IN AS AND OR NOT ON FROM JOIN WHERE SELECT VALUES EXISTS OVER USING BY ANY ALL SOME UNION EXCEPT \
    INTERSECT HAVING WHEN THEN ELSE CASE BETWEEN LIKE DISTINCT FILTER GROUP LATERAL LIMIT OFFSET TOP ROW ARRAY ROLLUP CUBE SETS \
    MATERIALIZED EXPLAIN COUNT SUM AVG MIN MAX STDDEV VARIANCE COALESCE NULLIF IFNULL ISNULL IF IIF GREATEST LEAST CAST CONVERT \
    CHAR VARCHAR DECIMAL NUMERIC ABS ROUND FLOOR CEIL CEILING MOD POWER SQRT LN LOG EXP LOWER UPPER LENGTH LEN CHAR_LENGTH TRIM \
    LTRIM RTRIM SUBSTR SUBSTRING LEFT RIGHT REPLACE CONCAT CONCAT_WS POSITION INSTR SPLIT_PART NOW GETDATE DATE DATETIME YEAR \
    MONTH DAY EXTRACT DATE_TRUNC DATE_PART DATE_ADD DATE_SUB DATEADD DATEDIFF DATE_FORMAT STRFTIME TO_CHAR TO_DATE ROW_NUMBER \
    RANK DENSE_RANK NTILE LAG LEAD FIRST_VALUE LAST_VALUE PERCENTILE_CONT STRING_AGG ARRAY_AGG GROUP_CONCAT JSON_AGG \
    JSON_EXTRACT UNNEST CONFLICT VERSION GENERATE_SERIES GEN_RANDOM_UUID PG_SIZE_PRETTY PG_RELATION_SIZE PG_TOTAL_RELATION_SIZE \
    KEY UNIQUE CHECK DEFAULT INT TINYINT BIGINT TIMESTAMP NVARCHAR VARYING IDENTITY";

pub(super) fn inspect(text: &str, inspect: &Inspect, steps: &mut Fuel, found: &mut Signals) -> Option<()> {
    steps.take(text.len() / 2)?;
    let text = text.to_ascii_uppercase();
    let mut tokens = Vec::new();
    let is_plain = lex(&text, inspect.dialect, &mut tokens);
    let statements = || {
        tokens
            .split(|token| *token == ";")
            .filter(|statement| !statement.is_empty())
    };
    found.note(Signal::SqlSeveral, statements().nth(1).is_some());
    found.note(
        Signal::SqlUnresolved,
        is_plain != Some(true) || statements().next().is_none(),
    );
    // SQLite reads `$a(')` as one variable.
    let is_variable = |four: &[&str]| match four {
        [":", ":", _, "("] => inspect.dialect != Dialect::Postgres,
        [_, "$" | "@" | "#" | ":", _, "("] => true,
        _ => false,
    };
    found.note(Signal::SqlUnresolved, tokens.windows(4).any(is_variable));
    statements().try_for_each(|tokens| statement(tokens, &inspect.allowlist, steps, found))
}

/// Cuts a text into words, quoted texts and signs; says whether every database of the dialect would cut it so. None
/// where it gives up.
fn lex<'t>(mut rest: &'t str, dialect: Dialect, tokens: &mut Vec<&'t str>) -> Option<bool> {
    const TOKENS_MAX: usize = 8192;
    let may_be_mysql = matches!(dialect, Dialect::Mysql | Dialect::Generic);
    let mut is_plain = true;
    for _ in 0..TOKENS_MAX {
        let (blanks, next) = rest.split_at_checked(rest.len() - rest.trim_ascii_start().len())?;
        rest = next;
        is_plain &= !(blanks.contains('\n') && is_for_the_client(rest));
        let until = |from: usize, end: &str| Some(from + rest.get(from..)?.find(end)? + end.len());
        let line = || rest.find('\n').unwrap_or(rest.len());
        let run = |is: fn(u8) -> bool| rest.bytes().take_while(|byte| is(*byte)).count();
        let (length, is_comment) = match rest.as_bytes() {
            [] => return Some(is_plain),
            [b'-', b'-', next, ..] if may_be_mysql && *next > b' ' => {
                is_plain = false;
                (2, false)
            }
            [b'-', b'-', ..] => (line(), true),
            [b'#', ..] if dialect == Dialect::Mysql => (line(), true),
            // MySQL runs what these have in them.
            [b'/', b'*', b'!', ..] | [b'/', b'*', b'M', b'!', ..] => {
                is_plain = false;
                (2, false)
            }
            [b'/', b'*', ..] => (until(2, "*/")?, true),
            [b'\'' | b'"' | b'`', ..] => (until(1, rest.get(..1)?)?, false),
            [b'[', ..] if dialect != Dialect::Postgres => (until(1, "]")?, false),
            [b'0'..=b'9', ..] => (run(|byte| byte.is_ascii_digit() || byte == b'.'), false),
            [first, ..] if is_of_word(*first) => (run(is_of_word), false),
            _ => (1, false),
        };
        let (token, after) = rest.split_at_checked(length)?;
        is_plain &= reads_alike(token, after, dialect);
        if !is_comment {
            tokens.push(token);
        }
        rest = after;
    }
    None
}

/// Says whether a line begins as those do that sqlite3, sqlcmd and the like take for themselves.
fn is_for_the_client(line: &str) -> bool {
    match line.as_bytes() {
        [b'/', b'*', ..] | [b'/', b' ', b'(' | b'0'..=b'9' | b'A'..=b'Z', ..] => false,
        [b'/' | b'.', ..] | [b'!' | b':', b'!', ..] | [b':', b'R', b' ', ..] => true,
        _ => false,
    }
}

fn is_of_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii()
}

/// Says whether a token ends here for every database of the dialect.
fn reads_alike(token: &str, after: &str, dialect: Dialect) -> bool {
    let is_simple = |name: &[u8]| name.iter().all(|byte| is_of_word(*byte) || b" .,".contains(byte));
    match token.as_bytes() {
        // Some nest comments; some end a line at a carriage return.
        [b'/', b'*', inner @ ..] => !inner.windows(2).any(|two| two == b"/*"),
        [b'-', b'-', ..] | [b'#', _, ..] => !token.trim_ascii_end().contains(['\r', '\0']),
        // Three quotes begin a long text for some; a backslash escapes the quote for some.
        [quote @ (b'\'' | b'"'), _] => dialect != Dialect::Generic || after.as_bytes().first() != Some(quote),
        [b'\'' | b'"', .., b'\\', _] => matches!(dialect, Dialect::Sqlite | Dialect::Mssql),
        [b'\'' | b'"', ..] => !token.contains('\0'),
        [b'`' | b'[', name @ .., _] => is_simple(name) && !after.starts_with(']'),
        [b'#'] => dialect != Dialect::Generic,
        [b'$'] => after.starts_with(|c: char| c.is_ascii_digit()),
        [b'/'] => !after.starts_with('/'),
        [b'\\' | b'{' | 0..=0x1f] => false,
        b"Q" | b"NQ" => !after.starts_with('\''),
        // `1E0INTO` is two tokens, and in `p$1. f` the dot is not a number's.
        [b'0'..=b'9', ..] => !token.ends_with('.') && !after.bytes().next().is_some_and(is_of_word),
        [first, ..] if is_of_word(*first) && after.starts_with('$') => false,
        _ => token.is_ascii() || !token.contains(char::is_whitespace),
    }
}

fn statement(tokens: &[&str], known: &[Pattern], steps: &mut Fuel, found: &mut Signals) -> Option<()> {
    let first = tokens.iter().copied().find(|token| *token != "(")?;
    let is_query = matches!(
        first,
        "SELECT" | "WITH" | "VALUES" | "TABLE" | "SHOW" | "EXPLAIN" | "DESCRIBE" | "DESC"
    );
    let is_write = among(
        first,
        "INSERT UPDATE DELETE MERGE REPLACE CREATE ALTER DROP TRUNCATE GRANT REVOKE RENAME",
    );
    let is_frame = among(first, "BEGIN START COMMIT ROLLBACK") && matches!(tokens, [_] | [_, "TRANSACTION"]);
    found.note(Signal::SqlWrite, is_write || is_frame);
    let is_of_rows = is_query || matches!(first, "INSERT" | "REPLACE" | "UPDATE" | "DELETE");
    // Of rights, settings, procedures and the like only this is known: they write.
    let is_of_tables = matches!(
        tokens,
        ["CREATE" | "DROP", "TABLE" | "INDEX" | "DATABASE" | "SCHEMA", ..] | ["TRUNCATE", ..]
    );
    let has_expressions = is_of_rows || tokens.contains(&"AS") || tokens.contains(&"WHERE");
    found.note(Signal::SqlUnresolved, !is_of_rows && !is_of_tables && !is_frame);
    // The bracket behind the table of an INSERT has its columns.
    let columns = match tokens {
        ["INSERT" | "REPLACE", "INTO", _, ".", _, rest @ ..]
        | ["INSERT" | "REPLACE", "INTO", _, rest @ ..] => Some(rest.len()),
        _ => None,
    };
    let (mut before, mut depth, mut rest) = ("", 0, tokens);
    // Every token may begin a statement: inside WITH, and for SQL Server without a semicolon.
    while let [token, after @ ..] = rest {
        steps.take(12)?;
        depth += nesting(token);
        found.note(Signal::SqlUnresolved, depth < 0);
        match (before, *token, after) {
            ("SHOW", "CREATE", _) if first == "SHOW" => {}
            ("BEFORE" | "AFTER", "DELETE" | "UPDATE" | "TRUNCATE", _)
                if first == "CREATE" && !is_of_tables => {}
            (_, "DROP", ["TABLE" | "TABLES", ..] | [_, "TABLE", ..]) => {
                *found = *found | Signal::SqlDropTable | Signal::SqlWrite
            }
            (_, "DROP", ["DATABASE" | "SCHEMA" | "OWNED", ..]) => {
                *found = *found | Signal::SqlDropDatabase | Signal::SqlWrite
            }
            (_, "DELETE" | "UPDATE" | "TRUNCATE", _) if is_only_named(before, after) => {
                *found |= Signal::SqlWrite
            }
            (_, "TRUNCATE", [next, ..]) if *next != "(" => {
                *found = *found | Signal::SqlTruncate | Signal::SqlWrite
            }
            (_, "DELETE", _) => {
                *found |= reach(after, Signal::SqlDeleteAll, Signal::SqlDeleteTautology, steps)?
            }
            (_, "UPDATE", _) => {
                *found |= reach(after, Signal::SqlUpdateAll, Signal::SqlUpdateTautology, steps)?
            }
            (_, "INSERT" | "INTO" | "SET", _)
            | (_, "CREATE" | "DROP", ["TABLE" | "INDEX" | "DATABASE" | "SCHEMA", ..]) => {
                *found |= Signal::SqlWrite
            }
            (_, "MERGE" | "CREATE" | "ALTER" | "DROP" | "GRANT" | "REVOKE", _) => {
                *found = *found | Signal::SqlWrite | Signal::SqlUnresolved
            }
            (_, word, _)
                if runs_something(word)
                    || matches!(
                        (before, word),
                        ("NEXT", "VALUE") | ("END" | "MOVE", "CONVERSATION") | ("SEND", "ON")
                    ) =>
            {
                *found |= Signal::SqlUnresolved
            }
            ("WITH" | "RECURSIVE", _, _) => {}
            ("AS", _, _) if is_query => {}
            ("REFERENCES", _, _) if is_of_tables => {}
            (_, name, ["(", ..])
                if (has_expressions || depth > 0) && is_name(name) && columns != Some(after.len()) =>
            {
                steps.take(64)?;
                let is_harmless = before != "."
                    && (among(name, HARMLESS) || is_known(known, name, Pattern::matches_any_case, steps)?);
                found.note(Signal::SqlUnresolved, !is_harmless);
            }
            _ => {}
        }
        (before, rest) = (token, after);
    }
    found.note(Signal::SqlUnresolved, depth != 0);
    found.note(Signal::SqlUnresolved, may_call_by_field(tokens));
    found.note(Signal::SqlReadOnly, is_query);
    Some(())
}

/// Rights, keys, locks and upserts name DELETE, UPDATE and TRUNCATE without running them over a table.
fn is_only_named(before: &str, after: &[&str]) -> bool {
    match (before, after) {
        ("ON", [action, ..]) => among(action, "CASCADE RESTRICT SET NO CURRENT_TIMESTAMP NOW TO"),
        ("DO", ["SET", ..]) | ("FOR" | "THEN" | "GRANT" | "REVOKE" | "," | "OR", _) => true,
        ("KEY", [] | ["OF" | "NOWAIT" | "SKIP" | ")", ..] | [_, "=", ..] | [_, ".", _, "=", ..]) => true,

        _ => false,
    }
}

/// PostgreSQL reads `(1).f` as `f(1)`, and `p.f` likewise where `p` is a function in FROM.
fn may_call_by_field(tokens: &[&str]) -> bool {
    let (mut is_in_from, mut outer) = (false, Vec::new());
    let calls = |three: &[&str]| {
        match three {
            ["(", next, _] => {
                outer.push(is_in_from);
                is_in_from &= *next != "SELECT";
            }
            [")", ..] => is_in_from = outer.pop().unwrap_or(false),
            ["FROM", ..] => is_in_from = true,
            [before, "SELECT" | "WHERE", _] | [before, "GROUP" | "ORDER", "BY"] if *before != "." => {
                is_in_from = false
            }
            _ => {}
        }
        match three {
            [value, ".", _] => value.ends_with([')', '\'']) || *value == "]",
            ["FROM" | "JOIN" | "LATERAL" | "," | "(", name, "("] => is_in_from && is_name(name),
            _ => false,
        }
    };
    tokens.contains(&".") && tokens.windows(3).any(calls)
}

fn runs_something(word: &str) -> bool {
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

fn nesting(token: &str) -> i32 {
    i32::from(token == "(") - i32::from(token == ")")
}

fn is_name(token: &str) -> bool {
    let is_quoted = token.len() > 1 && token.starts_with(['"', '`', '[']);
    is_quoted
        || token
            .bytes()
            .next()
            .is_some_and(|first| is_of_word(first) && !first.is_ascii_digit())
}

/// Splits at the tokens that stand in no bracket, and at a bracket that was not opened.
fn split<'s, 't>(tokens: &'s [&'t str], at: impl Fn(&str) -> bool) -> impl Iterator<Item = &'s [&'t str]> {
    let mut depth = 0;
    tokens.split(move |token| {
        depth += nesting(token);
        depth < 0 || depth == 0 && at(token)
    })
}

/// The signs of a DELETE or an UPDATE, by the tokens behind that word.
fn reach(tokens: &[&str], all: Signal, tautology: Signal, steps: &mut Fuel) -> Option<Signals> {
    let ends = |token: &str| {
        matches!(
            token,
            "RETURNING" | "ORDER" | "LIMIT" | "SELECT" | "DELETE" | "UPDATE" | "INSERT"
        )
    };
    let own = split(tokens, ends).next()?;
    steps.take(own.len() * 2)?;
    let mut found = Signals::from(Signal::SqlWrite);
    match split(own, |token| token == "WHERE").nth(1) {
        None => found |= all,
        Some(condition) => found.note(tautology, is_tautology(condition, 16, steps)?),
    }
    Some(found)
}

/// Says whether a condition plainly holds of every row: it names no column, or compares something with itself.
fn is_tautology(condition: &[&str], depth_left: u32, steps: &mut Fuel) -> Option<bool> {
    steps.take(condition.len() * 4)?;
    for alternative in split(condition, |token| token == "OR") {
        let mut holds = true;
        for term in split(alternative, |token| token == "AND") {
            let is_keyword = |token: &str| {
                matches!(
                    token,
                    "TRUE"
                        | "FALSE"
                        | "NULL"
                        | "NOT"
                        | "IS"
                        | "IN"
                        | "LIKE"
                        | "BETWEEN"
                        | "SELECT"
                        | "EXISTS"
                )
            };
            let mut sides = term.split(|token| *token == "=");
            holds &= match term {
                ["(", inner @ .., ")"] if split(inner, |_| false).count() == 1 => {
                    is_tautology(inner, depth_left.checked_sub(1)?, steps)?
                }
                ["FALSE" | "0" | "NULL"] | ["1", "=", "0" | "2"] | ["0", "=", "1"] => false,
                [_, "LIKE", "'%'"] => true,
                _ => {
                    sides.next() == sides.next()
                        || term.iter().all(|token| !is_name(token) || is_keyword(token))
                }
            };
        }
        if holds {
            return Some(true);
        }
    }
    Some(false)
}
