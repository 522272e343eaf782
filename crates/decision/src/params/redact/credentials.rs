//! Finds credentials by their context: a name such as `password`, or an HTTP authentication scheme.
//!
//! These rules also match some harmless text. They are therefore used only for redaction, and never
//! for a verdict.

use std::ops::Range;

use base64ct::{Base64Unpadded, Encoding as _};

/// The endings of names whose values are credentials, in lowercase and without separators.
const CREDENTIAL_NAMES: [&str; 14] = [
    "password",
    "passwd",
    "passphrase",
    "secret",
    "secretkey",
    "secretaccesskey",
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
    let name = name.replace(['-', '_'], "").to_ascii_lowercase();
    let singular = name.strip_suffix('s').unwrap_or(&name);
    let is_token = name.ends_with("token") && !PAGINATION_NAMES.iter().any(|ending| name.ends_with(ending));
    name == "token"
        || (is_token && !is_number)
        || CREDENTIAL_NAMES.iter().any(|ending| singular.ends_with(ending))
}

/// Returns the positions of the credentials in texts such as `API_KEY=value`, `--password value`,
/// `"password": "value"` and `Basic value`.
pub(super) fn positions(text: &str) -> Vec<Range<usize>> {
    let is_separator = |byte: &u8| !byte.is_ascii_alphanumeric() && !matches!(byte, b'_' | b'-');
    let (mut ranges, mut next, mut scanned) = (Vec::new(), 0, 0);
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
            // INVARIANT: no value is scanned if it starts within another, so the time is linear.
            if offset >= scanned {
                let range = value_range(name, value);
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
    let operator = rest.trim_start_matches(['\\', '"', '\'', ' ', '\t']);
    let value = if operator.starts_with(['=', ':']) && !operator.starts_with("::") {
        operator.trim_start_matches(['=', ':', '>'])
    } else if name.starts_with("--") && rest.starts_with(' ') && !operator.starts_with('-') {
        rest
    } else {
        return None;
    };
    let value = value.trim_start_matches([' ', '\t']);
    // A shell substitution is not a secret, and it can contain a command that an auditor must see.
    let unquoted = value.strip_prefix('"').unwrap_or(value);
    let is_substitution = unquoted.starts_with("$(") || unquoted.starts_with("${");
    (!is_substitution && is_credential_name(name, false)).then_some(value)
}

/// Returns the position of the value at the start of `text`, without its quotes or scheme.
fn value_range(name: &str, text: &str) -> Range<usize> {
    // The quotes are escaped if the value is inside another string.
    let backslashes = text.bytes().take_while(|byte| *byte == b'\\').count();
    if let Some((quote, body)) = text.split_at_checked(backslashes + 1)
        && quote.ends_with(QUOTES)
    {
        return quote.len()..quote.len() + quoted_length(body, quote);
    }
    if text.starts_with(['[', '{']) {
        return 0..bracketed_length(text);
    }
    if name.to_ascii_lowercase().ends_with("cookie") {
        return 0..text.find(['"', '\'', '\n']).unwrap_or(text.len());
    }
    let ends_word = |c: char| c.is_whitespace() || matches!(c, '"' | '\'' | '&');
    let word_length = |text: &str| text.find(ends_word).unwrap_or(text.len());
    let (first, rest) = text.split_at(word_length(text));
    if SCHEMES.iter().any(|scheme| first.eq_ignore_ascii_case(scheme)) {
        let credential = rest.trim_start_matches(' ');
        let start = text.len() - credential.len();
        return start..start + word_length(credential);
    }
    0..first.len()
}

/// Returns the length of `body` up to the closing `quote`, or up to the end of the line.
fn quoted_length(body: &str, quote: &str) -> usize {
    let mut backslashes = 0;
    for (index, byte) in body.bytes().enumerate() {
        if byte == b'\n' {
            return index;
        }
        // A quote with additional backslashes is part of the value.
        if quote.as_bytes().last() == Some(&byte) && backslashes + 1 == quote.len() {
            return index - backslashes;
        }
        backslashes = if byte == b'\\' { backslashes + 1 } else { 0 };
    }
    body.len()
}

/// Returns the length of the list or object at the start of `text`.
fn bracketed_length(text: &str) -> usize {
    let mut depth = 0_usize;
    let last = text.bytes().position(|byte| {
        match byte {
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth = depth.saturating_sub(1),
            _ => {}
        }
        depth == 0
    });
    last.map_or(text.len(), |last| last + 1)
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
