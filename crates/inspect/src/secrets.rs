//! Detection of API keys, access tokens and private keys in arbitrary strings.
//!
//! Detection relies on the well-known prefixes and markers that issuers put in their secrets, which
//! are listed in `secrets/formats.txt`. It does not find passwords or other secrets without such a
//! marker.

use std::ops::Range;
use std::sync::LazyLock;

use haltgate_decision::inspector_signal::{Signal, Signals};

/// No recognized secret is shorter than this many bytes.
const SECRET_BYTES_MIN: usize = 16;

/// The lowercase fragments that mark a secret as an example.
const PLACEHOLDERS: [&str; 13] = [
    "example",
    "sample",
    "dummy",
    "fake",
    "test",
    "your",
    "placeholder",
    "redacted",
    "changeme",
    "xxxxx",
    "000000",
    "123456",
    "abcdef",
];
/// The start of the payload of the sample token that most JSON Web Token tutorials use.
const SAMPLE_JWT_PAYLOAD: &str = ".eyJzdWIiOiIxMjM0NTY3ODkw";

/// The texts that precede the data of a private key.
const PRIVATE_KEY_MARKERS: [&str; 3] = [
    "PRIVATE KEY-----",
    "PRIVATE KEY BLOCK-----",
    "PuTTY-User-Key-File-",
];

/// How far before a marker the start of an end line, such as `-----END RSA `, is searched for, in
/// bytes. Without a limit, a text with many markers would take quadratic time.
const END_LINE_BYTES_MAX: usize = 64;

/// The minimum length of a line of key data, except for the last line of a key.
const KEY_LINE_BYTES_MIN: usize = 16;

/// A kind of secret that starts with a known prefix.
struct Format {
    prefix: &'static str,
    min_length: usize,
    signal: Signal,
}

/// The formats, sorted by their prefixes.
static FORMATS: LazyLock<Vec<Format>> = LazyLock::new(|| {
    let lines = include_str!("secrets/formats.txt").lines();
    let mut formats: Vec<_> = lines.filter_map(parse_line).flatten().collect();
    formats.sort_by_key(|format| format.prefix);
    formats
});

/// Parses one line of `formats.txt`. Returns `None` if it describes no format.
fn parse_line(line: &'static str) -> Option<impl Iterator<Item = Format>> {
    let mut words = line.split('#').next()?.split_whitespace();
    let signal = Signal::from_name(&format!("secret.{}", words.next()?))?;
    let min_length = words.next()?.parse().ok()?;
    Some(words.map(move |prefix| Format {
        prefix,
        min_length,
        signal,
    }))
}

/// Returns the signals for the secrets in `text`.
pub(super) fn detect(text: &str) -> Signals {
    let mut found = detect_words(text, |_, _| true);
    found.insert_if(
        Signal::SecretPrivateKey,
        private_key_bodies(text).next().is_some(),
    );
    found
}

/// Returns the signals for the secrets in `text`, except for those that are evidently examples,
/// such as `AKIAIOSFODNN7EXAMPLE` or the header of a private key without a key.
pub(super) fn detect_except_examples(text: &str) -> Signals {
    let mut found = detect_words(text, |secret, after| {
        let secret = secret.to_ascii_lowercase();
        !PLACEHOLDERS.iter().any(|word| secret.contains(word)) && !after.starts_with(SAMPLE_JWT_PAYLOAD)
    });
    let has_key_data = |body: &str| {
        let is_base64 = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/');
        // Header fields, such as those of an encrypted key, can precede the data.
        let start = body.as_bytes().get(..512).unwrap_or(body.as_bytes());
        start.split(|byte| !is_base64(byte)).any(|run| run.len() >= 60)
    };
    found.insert_if(
        Signal::SecretPrivateKey,
        private_key_bodies(text).any(has_key_data),
    );
    found
}

/// Returns the positions of the secrets in `text`, which are unordered and can overlap. In addition
/// to the secrets that [`detect`] finds, this finds the passwords in URLs and the secrets that
/// directly follow an escape sequence.
pub(crate) fn positions(text: &str) -> Vec<Range<usize>> {
    let mut ranges = Vec::from_iter(url_passwords(text).filter(|range| !range.is_empty()));
    for marker in PRIVATE_KEY_MARKERS {
        ranges.extend(private_key_ranges(text, marker));
    }
    ranges.extend(token_ranges(text));
    if text.contains(['\\', '%']) {
        ranges.extend(token_ranges(&blank_escapes(text)));
    }
    ranges
}

/// Returns the length of the start of `text` that contains neither shell syntax nor a byte for
/// which `is_end` is true. `is_end` receives the bytes in order.
///
/// INVARIANT: a redacted value ends at shell syntax, even within quotes. Otherwise, an agent could
/// hide a command from the record by making it look like a part of a secret.
pub(crate) fn value_length(text: &str, mut is_end: impl FnMut(u8) -> bool) -> usize {
    let mut rest = text.as_bytes();
    while let [first, tail @ ..] = rest {
        let is_syntax = matches!(
            rest,
            [b';' | b'|' | b'&' | b'`' | b'<' | b'>' | b'\n', ..] | [b'$', b'(' | b'{', ..]
        );
        if is_syntax || is_end(*first) {
            break;
        }
        rest = tail;
    }
    text.len() - rest.len()
}

/// Replaces escape sequences such as `\n` and `%20` with spaces, without changing any position.
fn blank_escapes(text: &str) -> String {
    let (mut result, mut rest) = (String::with_capacity(text.len()), text);
    while let Some(first) = rest.chars().next() {
        let (part, length) = match rest.as_bytes() {
            [b'\\', b'n' | b'r' | b't', ..] => ("  ", 2),
            [b'%', high, low, ..] if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() => ("   ", 3),
            _ => (rest.get(..first.len_utf8()).unwrap_or_default(), first.len_utf8()),
        };
        result.push_str(part);
        rest = rest.get(length..).unwrap_or_default();
    }
    result
}

/// Returns the positions of the keys and tokens that have a known format.
fn token_ranges(text: &str) -> Vec<Range<usize>> {
    let mut ranges = Vec::new();
    let mut token_end = 0;
    visit_words(text, |_, word| {
        // A token can continue after its first word, as a JSON Web Token does.
        let is_part = |byte: &u8| byte.is_ascii_alphanumeric() || b"_-.+/=~".contains(byte);
        let end = word.end.max(token_end);
        token_end = end
            + text
                .get(end..)
                .unwrap_or_default()
                .bytes()
                .take_while(is_part)
                .count();
        ranges.push(word.start..token_end);
    });
    ranges
}

/// Iterates over the positions of the passwords in URLs such as `https://user:password@host`.
fn url_passwords(text: &str) -> impl Iterator<Item = Range<usize>> {
    text.match_indices("://").filter_map(|(index, separator)| {
        let start = index + separator.len();
        let ends_authority = |c: char| c.is_whitespace() || matches!(c, '/' | '"' | '\'');
        let (credentials, _) = text
            .get(start..)?
            .split(ends_authority)
            .next()?
            .rsplit_once('@')?;
        let (user, password) = credentials.split_once(':')?;
        let start = start + user.len() + 1;
        Some(start..start + value_length(password, |_| false))
    })
}

/// Returns the positions of the data of private keys. If a key has no end line, its data is searched
/// for up to the end of the text.
fn private_key_ranges(text: &str, marker: &str) -> Vec<Range<usize>> {
    let (mut ranges, mut end) = (Vec::new(), 0);
    for (index, _) in text.match_indices(marker) {
        // Skip a marker within the previous key, and the marker in an end line.
        let from = text.floor_char_boundary(index.saturating_sub(END_LINE_BYTES_MAX));
        let is_end_line = text
            .get(from..index)
            .and_then(|before| before.rsplit_once("-----"))
            .is_some_and(|(_, label)| label.starts_with("END "));
        if index >= end && !is_end_line {
            let start = index + marker.len();
            let length = text.get(start..).and_then(|data| data.find("-----END "));
            end = length.map_or(text.len(), |length| start + length);
            ranges.extend(key_lines(text.get(start..end).unwrap_or_default(), start));
        }
    }
    ranges
}

/// Returns the positions of the lines of Base64 data in `body`, which starts at `offset`. Any other
/// text is kept, because it can be a command.
fn key_lines(body: &str, offset: usize) -> Vec<Range<usize>> {
    let is_base64 = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/' | b'=');
    let (mut ranges, mut start, mut follows_line) = (Vec::new(), offset, false);
    for word in blank_escapes(body).as_bytes().split(|byte| !is_base64(byte)) {
        if !word.is_empty() {
            let is_data = word
                .iter()
                .any(|byte| byte.is_ascii_uppercase() || byte.is_ascii_digit());
            let is_line = is_data && word.len() >= KEY_LINE_BYTES_MIN;
            if is_line || (is_data && follows_line) {
                ranges.push(start..start + word.len());
            }
            follows_line = is_line;
        }
        start += word.len() + 1;
    }
    ranges
}

/// Iterates over the texts that follow the marker of a private key.
fn private_key_bodies(text: &str) -> impl Iterator<Item = &str> {
    PRIVATE_KEY_MARKERS
        .into_iter()
        .filter(|marker| text.contains(marker))
        .flat_map(|marker| text.split(marker).skip(1))
}

/// Returns the signals for the words that have the format of a secret and for which `counts` is
/// true. `counts` receives the secret and the text after it.
fn detect_words(text: &str, counts: impl Fn(&str, &str) -> bool) -> Signals {
    let mut found = Signals::NONE;
    visit_words(text, |signal, secret| {
        let after = text.get(secret.end..).unwrap_or_default();
        if counts(text.get(secret).unwrap_or_default(), after) {
            found |= signal;
        }
    });
    found
}

/// Calls `visit` with the signal and the position of each word that has the format of a secret.
fn visit_words(text: &str, mut visit: impl FnMut(Signal, Range<usize>)) {
    let is_separator = |byte: &u8| !byte.is_ascii_alphanumeric() && !matches!(byte, b'_' | b'-');
    let (mut start, mut previous): (usize, &[u8]) = (0, b"");
    for word in text.as_bytes().split(is_separator) {
        let end = start + word.len();
        if word.len() >= SECRET_BYTES_MIN && looks_random(word) {
            // The secret is this word or, if its prefix has a dot, this word and the previous one.
            for start in [start, start.saturating_sub(previous.len() + 1)] {
                if let Some(signal) = format_of(text.get(start..end).unwrap_or_default(), word.len()) {
                    visit(signal, start..end);
                }
            }
            // A random-looking word after `Bearer` is a token, whatever its prefix.
            if previous == b"Bearer" {
                visit(Signal::SecretToken, start..end);
            }
        }
        (start, previous) = (end + 1, word);
    }
}

/// Returns the signal of the format that `secret` has. `word_length` is the length of its last
/// word, and anything before that word must be part of the prefix.
fn format_of(secret: &str, word_length: usize) -> Option<Signal> {
    // No prefix starts with another one, so only the closest prefix in the sort order can match.
    let index = FORMATS.partition_point(|format| format.prefix <= secret);
    let format = FORMATS.get(index.checked_sub(1)?)?;
    let matches = secret.starts_with(format.prefix)
        && secret.len() >= format.min_length
        && secret.len() - word_length <= format.prefix.len();
    matches.then_some(format.signal)
}

/// Excludes identifiers from source code, which tend to have short parts and no digits.
fn looks_random(word: &[u8]) -> bool {
    let mut parts = word.split(|byte| matches!(byte, b'_' | b'-'));
    word.iter().any(u8::is_ascii_digit) || parts.any(|part| part.len() >= 20)
}

#[cfg(test)]
mod tests {
    use super::{FORMATS, SECRET_BYTES_MIN, detect, detect_except_examples, parse_line};

    #[test]
    fn every_line_of_the_table_is_valid() {
        let lines = include_str!("secrets/formats.txt").lines();
        for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
            assert!(
                parse_line(line).is_some_and(|formats| formats.count() > 0),
                "{line}"
            );
        }
        for pair in FORMATS.windows(2) {
            assert!(!pair[1].prefix.starts_with(pair[0].prefix), "{}", pair[1].prefix);
        }
    }

    #[test]
    fn every_format_is_detected_from_its_minimum_length() {
        for format in FORMATS.iter() {
            assert!(format.min_length >= SECRET_BYTES_MIN);
            let random = "7hQ2".chars().cycle();
            let secret: String = format
                .prefix
                .chars()
                .chain(random)
                .take(format.min_length)
                .collect();
            let text = format!("value = \"{secret}\";");
            assert_eq!(detect(&text), format.signal.into(), "{text}");
            assert_eq!(detect_except_examples(&text), format.signal.into(), "{text}");
            assert!(
                !detect(&secret[..secret.len() - 1]).has(format.signal),
                "{secret}"
            );
        }
    }
}
