//! Finds credentials by their context: a name such as `password`, or an HTTP authentication scheme.
//!
//! These rules also match some harmless text. They are therefore used only for redaction, and never
//! for a verdict.

use std::ops::Range;

use base64ct::{Base64Unpadded, Encoding as _};

use crate::secrets::value_length;

/// The endings of names whose values are credentials, in lowercase and without separators.
const CREDENTIAL_NAMES: [&str; 17] = [
    "password",
    "passwd",
    "passphrase",
    "secret",
    "secretkey",
    "secretaccesskey",
    "secretkeybase",
    "encryptionkey",
    "accountkey",
    "privatekey",
    "apikey",
    "accesstoken",
    "refreshtoken",
    "authtoken",
    "authorization",
    "credential",
    "cookie",
];
/// The endings of the names of pagination tokens, which are not credentials.
const PAGINATION_NAMES: [&str; 4] = ["pagetoken", "nexttoken", "continuationtoken", "paginationtoken"];
/// The words that can precede the credential in an HTTP header.
const SCHEMES: [&str; 5] = ["basic", "bearer", "token", "apikey", "bot"];
const QUOTES: [char; 2] = ['"', '\''];

/// Returns whether the value of a field or variable with this name is a credential. Most names that
/// end in `token` do not count for a number, which is usually a price or a count.
pub(super) fn is_credential_name(name: &str, is_number: bool) -> bool {
    let name = name.to_ascii_lowercase();
    // The separator distinguishes `db_pass` from `bypass`.
    let is_pass = name.ends_with("_pass");
    let name = name.replace(['-', '_', '.', ' '], "");
    let singular = name.trim_suffix('s');
    let is_token = name.ends_with("token") && !PAGINATION_NAMES.iter().any(|ending| name.ends_with(ending));
    name == "token"
        || is_pass
        || (is_token && !is_number)
        || CREDENTIAL_NAMES.iter().any(|ending| singular.ends_with(ending))
}

/// Returns the positions of the credentials in texts such as `API_KEY=value`, `--password value`,
/// `"password": "value"` and `Basic value`.
pub(super) fn positions(text: &str) -> Vec<Range<usize>> {
    let is_separator = |byte: &u8| !byte.is_ascii_alphanumeric() && !matches!(byte, b'_' | b'-');
    let (mut ranges, mut next, mut scanned) = (Vec::new(), 0, 0);
    // The position at which the last search for a closing quote or bracket failed.
    let mut unclosed = 0;
    for word in text.as_bytes().split(is_separator) {
        let (start, end) = (next, next + word.len());
        next = end + 1;
        let (Some(name), Some(rest), false) = (text.get(start..end), text.get(end..), word.is_empty()) else {
            continue;
        };
        // The user name in a URL is not the name of a credential.
        let is_in_url = text.get(..start).is_some_and(|before| before.ends_with("://"));
        if !is_in_url && let Some(value) = assigned_value(name, rest) {
            let offset = text.len() - value.len();
            // INVARIANT: no value is scanned if it starts within another, and no text is searched
            // twice for a closing quote or bracket, so the time is linear.
            if offset >= scanned {
                let range = match (offset >= unclosed).then(|| enclosed_range(value)).flatten() {
                    Some(Ok(range)) => range,
                    Some(Err(searched)) => {
                        unclosed = offset + searched;
                        word_range(name, rest, value)
                    }
                    None => word_range(name, rest, value),
                };
                scanned = offset + range.end;
                ranges.push(offset + range.start..scanned);
            }
        } else if let Some(range) = scheme_credential(name, rest) {
            ranges.push(end + range.start..end + range.end);
        }
    }
    ranges.retain(|range| !range.is_empty());
    ranges
}

/// Returns the text from the start of the value, if `name` is the name of a credential and `rest`
/// assigns a value to it.
fn assigned_value<'a>(name: &str, rest: &'a str) -> Option<&'a str> {
    let operator = rest.trim_start_matches(['\\', '"', '\'', ']', ' ', '\t']);
    // Skip a Python type annotation.
    let operator = operator
        .strip_prefix(": str ")
        .filter(|after| after.starts_with('='))
        .unwrap_or(operator);
    let value = if operator.starts_with(['=', ':']) && !operator.starts_with("::") {
        operator.trim_start_matches(['=', ':', '>'])
    } else if name.starts_with("--") && rest.starts_with(' ') && !operator.starts_with('-') {
        rest
    } else {
        return None;
    };
    // In a shell, the word after an empty assignment is a command.
    let is_empty = rest.starts_with("= ") || rest.starts_with("=\t");
    let value = value.trim_start_matches([' ', '\t']);
    (!is_empty && is_credential_name(name, false)).then_some(value)
}

/// Returns the position of the quoted or bracketed value at the start of `text`, or `None` if there
/// is no such value. If the value is not closed, the error is the number of bytes that were read.
fn enclosed_range(text: &str) -> Option<Result<Range<usize>, usize>> {
    if let Some((quote, body)) = split_quote(text) {
        // A quote that is followed by a space usually closes a string, as in `"password:" file`.
        return (!body.starts_with([' ', '\t'])).then(|| quoted_range(quote, body));
    }
    text.starts_with(['[', '{']).then(|| bracketed_range(text))
}

/// Splits `text` after its opening quote, which is escaped if the value is inside another string.
fn split_quote(text: &str) -> Option<(&str, &str)> {
    let backslashes = text.bytes().take_while(|byte| *byte == b'\\').count();
    text.split_at_checked(backslashes + 1)
        .filter(|(quote, _)| quote.ends_with(QUOTES))
}

/// Returns the position of the text between `quote` and the closing quote in `body`.
fn quoted_range(quote: &str, body: &str) -> Result<Range<usize>, usize> {
    let (mut backslashes, mut is_closed) = (0, false);
    let length = value_length(body, |byte| {
        // A quote with additional backslashes is part of the value.
        is_closed = quote.as_bytes().last() == Some(&byte) && backslashes + 1 == quote.len();
        backslashes = if byte == b'\\' { backslashes + 1 } else { 0 };
        is_closed
    });
    if is_closed {
        Ok(quote.len()..length + 1)
    } else {
        Err(quote.len() + length)
    }
}

/// Returns the position of the list or object at the start of `text`.
fn bracketed_range(text: &str) -> Result<Range<usize>, usize> {
    let (mut depth, mut previous) = (0_usize, 0);
    let length = value_length(text, |byte| {
        match byte {
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth = depth.saturating_sub(1),
            _ => {}
        }
        // Words that are separated only by spaces can be a command, as in `token=[ rm file ]`.
        let separates_words = byte.is_ascii_whitespace() && !matches!(previous, b',' | b':');
        previous = byte;
        depth == 0 || separates_words
    });
    if depth == 0 {
        Ok(0..length + 1)
    } else {
        Err(length)
    }
}

/// Returns the position of the first word of `value`, without an opening quote or a scheme. For a
/// `Cookie` header, it includes the pairs that follow. `rest` is the text after `name`.
fn word_range(name: &str, rest: &str, value: &str) -> Range<usize> {
    if let Some((quote, body)) = split_quote(value) {
        return quote.len()..quote.len() + word_length(body);
    }
    let (first, after) = value.split_at(word_length(value));
    if rest.starts_with(':') && name.to_ascii_lowercase().ends_with("cookie") {
        return 0..value.len() - skip_cookies(after).len();
    }
    if !rest.starts_with('=') && SCHEMES.iter().any(|scheme| first.eq_ignore_ascii_case(scheme)) {
        let credential = after.trim_start_matches(' ');
        let start = value.len() - credential.len();
        return start..start + word_length(credential);
    }
    0..first.len()
}

fn word_length(text: &str) -> usize {
    value_length(text, |byte| {
        byte.is_ascii_whitespace() || matches!(byte, b'"' | b'\'')
    })
}

/// Returns `text` without the `; name=value` pairs at its start. A shell runs no command for them.
fn skip_cookies(mut text: &str) -> &str {
    while let Some(pair) = text.strip_prefix(';').map(|pair| pair.trim_start_matches(' '))
        && let Some(value) = pair
            .trim_start_matches(|c: char| c.is_ascii_alphanumeric() || "_-.".contains(c))
            .strip_prefix('=')
    {
        text = value.split_at(word_length(value)).1;
    }
    text
}

/// Returns the position of the credential in `rest`, if `word` is `Basic` or `Bearer`. Both words
/// also occur in prose, so the next word must look like a credential.
fn scheme_credential(word: &str, rest: &str) -> Option<Range<usize>> {
    let is_basic = word.eq_ignore_ascii_case("basic");
    if !is_basic && !word.eq_ignore_ascii_case("bearer") {
        return None;
    }
    let value = rest.strip_prefix("%20").or_else(|| rest.strip_prefix(' '))?;
    let value = value.trim_start_matches(' ');
    let is_part = |c: char| c.is_ascii_alphanumeric() || "_-.+/=~".contains(c);
    let token = value.split(|c: char| !is_part(c)).next()?;
    let is_credential = if is_basic {
        let mut buffer = vec![0_u8; token.len()];
        let decoded = Base64Unpadded::decode(token.trim_end_matches('='), &mut buffer).ok()?;
        std::str::from_utf8(decoded).is_ok_and(|pair| pair.contains(':'))
    } else {
        token.len() >= 20 || (token.len() >= 8 && token.bytes().any(|byte| byte.is_ascii_digit()))
    };
    let start = rest.len() - value.len();
    is_credential.then_some(start..start + token.len())
}
