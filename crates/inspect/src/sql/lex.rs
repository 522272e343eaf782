//! The SQL lexer, which also decides whether databases agree on where each token ends.

use haltgate_decision::tool_catalog::Dialect;

/// Splits SQL into words, quoted strings and punctuation, and appends them to `tokens`. Comments
/// are dropped. If `needs_space` is true, `--` starts a comment only before white space, as it does
/// in MySQL.
///
/// Returns whether every database of the dialect would produce the same tokens, or `None` if a
/// quote or comment is unterminated or there are too many tokens.
pub(super) fn lex<'t>(
    mut rest: &'t str,
    dialect: Dialect,
    needs_space: bool,
    tokens: &mut Vec<&'t str>,
) -> Option<bool> {
    const TOKENS_MAX: usize = 8192;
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
            [b'-', b'-', next, ..] if needs_space && *next > b' ' => (1, false),
            [b'-', b'-', ..] => (line(), true),
            [b'#', ..] if matches!(dialect, Dialect::Mysql | Dialect::Bigquery) => (line(), true),
            [b'/', b'/', ..] if dialect == Dialect::Snowflake => (line(), true),
            // MySQL and MariaDB execute the contents of these comments.
            [b'/', b'*', b'!', ..] | [b'/', b'*', b'M', b'!', ..] => {
                is_unambiguous = false;
                (2, false)
            }
            [b'/', b'*', ..] => (until(2, "*/")?, true),
            [b'\'' | b'"' | b'`', ..] => (until(1, rest.get(..1)?)?, false),
            // Brackets quote a name in some databases and enclose a subscript in others. If they do
            // not contain a simple name, their contents are analyzed as an expression.
            [b'[', ..] if matches!(dialect, Dialect::Generic | Dialect::Sqlite | Dialect::Mssql) => {
                let (quoted, after) = rest.split_at_checked(until(1, "]")?)?;
                let inner = quoted.get(1..quoted.len() - 1)?;
                is_unambiguous &= !after.starts_with(']') && is_self_contained(inner);
                let is_name = dialect != Dialect::Generic || is_simple_name(inner.as_bytes());
                (if is_name { quoted.len() } else { 1 }, false)
            }
            [b'0'..=b'9', ..] => (number_length(rest.as_bytes()), false),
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

/// Returns the length of the number at the start of `text`, including an exponent as in `1E6`.
fn number_length(text: &[u8]) -> usize {
    let length = text
        .iter()
        .take_while(|byte| byte.is_ascii_digit() || **byte == b'.')
        .count();
    match text.get(length..) {
        Some([b'E', exponent @ ..]) if exponent.first().is_some_and(u8::is_ascii_digit) => {
            length + 1 + exponent.iter().take_while(|byte| byte.is_ascii_digit()).count()
        }
        _ => length,
    }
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

/// Returns whether a quoted name would contain no quote, comment or call if it were not quoted.
fn is_simple_name(name: &[u8]) -> bool {
    name.iter()
        .all(|byte| is_word_byte(*byte) || b" .,-*".contains(byte))
        && !name.windows(2).any(|pair| pair == b"--")
}

/// Returns whether every string and comment that starts in `text` also ends in it, and whether it
/// stays within one line and statement.
fn is_self_contained(text: &str) -> bool {
    !text.contains(['"', '`', '[', ';', '#', '$', '\\', '\n', '\r', '\0'])
        && !["--", "/*", "//", "'''"].iter().any(|start| text.contains(start))
        && text.matches('\'').count().is_multiple_of(2)
}

/// Returns whether every database of the dialect agrees that the token ends here.
fn is_unambiguous_token(token: &str, after: &str, dialect: Dialect) -> bool {
    match token.as_bytes() {
        // Some databases nest block comments, and some end a line comment at a carriage return.
        [b'/', b'*', inner @ ..] => !inner.windows(2).any(|pair| pair == b"/*"),
        [b'-', b'-', ..] | [b'#', _, ..] | [b'/', b'/', ..] => !token.trim_ascii_end().contains(['\r', '\0']),
        // Some databases have triple-quoted strings, and some let a backslash escape a quote.
        [quote @ (b'\'' | b'"'), _] => {
            !matches!(dialect, Dialect::Generic | Dialect::Bigquery)
                || after.as_bytes().first() != Some(quote)
        }
        [b'\'' | b'"', .., b'\\', _] => matches!(dialect, Dialect::Sqlite | Dialect::Mssql),
        [b'\'' | b'"', ..] => !token.contains('\0'),
        // Only some databases treat backquotes as quotes, so the name must also be harmless without
        // them.
        [b'`', name @ .., _] => is_simple_name(name),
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

/// Returns 1 for an opening parenthesis, -1 for a closing one, and 0 for any other token.
pub(super) fn depth_change(token: &str) -> i32 {
    i32::from(token == "(") - i32::from(token == ")")
}

/// Returns whether a token is an identifier or a keyword.
pub(super) fn is_name(token: &str) -> bool {
    let is_quoted = token.len() > 1 && token.starts_with(['"', '`', '[']);
    let is_word = token.bytes().next().is_some_and(is_word_byte);
    is_quoted || is_word && !token.starts_with(|c: char| c.is_ascii_digit())
}
