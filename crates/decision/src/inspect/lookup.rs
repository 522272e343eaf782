//! Lookups in the inspectors' built-in word lists and in a guard's allowlists.

use crate::fuel::Fuel;
use crate::value::pattern::Pattern;

/// Returns whether `word` is in the space-separated `list`.
pub(super) fn in_word_list(word: &str, list: &str) -> bool {
    !word.is_empty()
        && list.contains(word)
        && list
            .as_bytes()
            .split(|byte| *byte == b' ')
            .any(|entry| entry == word.as_bytes())
}

/// Returns whether `text` matches one of the patterns, or `None` if the fuel runs out.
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
