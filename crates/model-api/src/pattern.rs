//! Matches hosts and paths against the patterns in `data/providers.toml`.
//!
//! An upstream might normalize a path into one that is billed differently, so a wildcard accepts
//! only ordinary text. It never matches a dot segment or an empty one. Only the name of a model can
//! have percent escapes, or a colon, which otherwise selects a method in Google's APIs.

use percent_encoding::percent_decode_str;

/// The placeholder for the name of a model.
const MODEL: &str = "{model}";

/// A path that matches a pattern.
pub(crate) struct PathMatch {
    /// The decoded name of the model, if the pattern has one.
    pub model: Option<String>,
}

/// Returns whether a host name in lowercase matches a pattern.
pub(crate) fn matches_host(pattern: &str, host: &str) -> bool {
    pattern.split('.').count() == host.split('.').count()
        && pattern
            .split('.')
            .zip(host.split('.'))
            .all(|(pattern, label)| matches_segment(pattern, label))
}

/// Returns whether a request matches a pattern for paths, such as `GET /files/*` or `/batches/**`.
/// Without a method, the pattern matches every method.
pub fn matches_request(pattern: &str, method: &str, path: &str) -> bool {
    let (own_method, pattern) = pattern.split_once(' ').unwrap_or((method, pattern));
    own_method == method && match_path(pattern, path).is_some()
}

pub(crate) fn match_path(pattern: &str, path: &str) -> Option<PathMatch> {
    let (pattern, is_open) = pattern
        .strip_suffix("/**")
        .map_or((pattern, false), |start| (start, true));
    let (found, rest) = match_start(pattern, path)?;
    let mut further = rest.trim_suffix('/').split('/').skip(1);
    (rest.is_empty() || (is_open && further.all(|segment| matches_segment("*", segment)))).then_some(found)
}

/// Matches the first segments of a path, and also returns the rest, which is empty or starts with `/`.
pub(crate) fn match_start<'p>(pattern: &str, mut path: &'p str) -> Option<(PathMatch, &'p str)> {
    let mut model = None;
    for pattern in pattern.split('/').skip(1) {
        let rest = path.strip_prefix('/')?;
        let segment;
        (segment, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        match pattern.strip_prefix(MODEL) {
            Some(method) => model = Some(decode_model(segment.strip_suffix(method)?, method.is_empty())?),
            None if matches_segment(pattern, segment) => {}
            None => return None,
        }
    }
    Some((PathMatch { model }, path))
}

fn matches_segment(pattern: &str, segment: &str) -> bool {
    let Some((start, end)) = pattern.split_once('*') else {
        return pattern == segment;
    };
    let middle = segment.strip_circumfix(start, end);
    !is_special(segment) && middle.is_some_and(|middle| middle.bytes().all(is_ordinary))
}

fn decode_model(segment: &str, may_have_colon: bool) -> Option<String> {
    let model = percent_decode_str(segment).decode_utf8().ok()?;
    let is_allowed = |byte| match byte {
        b':' => may_have_colon,
        b'/' => model.starts_with("arn:"),
        // Claude Code selects a long context with a suffix such as `[1m]`.
        _ => is_ordinary(byte) || b"[]".contains(&byte),
    };
    (model.bytes().all(is_allowed) && !model.split('/').any(is_special)).then(|| model.into_owned())
}

fn is_ordinary(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-_.@".contains(&byte)
}

fn is_special(segment: &str) -> bool {
    matches!(segment, "" | "." | "..")
}
