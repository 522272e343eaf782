//! Lookups that the argument inspectors share: in built-in word lists, in sets of permitted
//! characters, and in the allowlists that users configure.

use haltgate_decision::value::wildcard_pattern::Pattern;
use haltgate_decision::work_limit::Fuel;

/// Returns whether `word` is in the space-separated `list`.
pub(super) fn in_word_list(word: &str, list: &str) -> bool {
    let mut entries = list.as_bytes().split(|byte| *byte == b' ');
    // The substring search is faster than splitting the list, and it rules out most words.
    !word.is_empty() && list.contains(word) && entries.any(|entry| entry == word.as_bytes())
}

/// Returns whether `text` consists only of ASCII letters, digits and the given `punctuation`.
pub(super) fn is_alphanumeric_or(text: &str, punctuation: &[u8]) -> bool {
    text.bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || punctuation.contains(&byte))
}

/// Returns whether `text` matches one of the patterns according to the function `matches`. Each
/// comparison consumes `fuel`, which limits the work for one call. Returns `None` if it runs out.
pub(super) fn is_allowlisted(
    allowlist: &[Pattern],
    text: &str,
    matches: fn(&Pattern, &str) -> bool,
    fuel: &mut Fuel,
) -> Option<bool> {
    for pattern in allowlist {
        fuel.take(pattern.fuel_cost(text))?;
        if matches(pattern, text) {
            return Some(true);
        }
    }
    Some(false)
}
