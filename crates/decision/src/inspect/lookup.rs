//! Looking words up: in the inspectors' own lists, and in what a guard knows.

use crate::fuel::Fuel;
use crate::value::pattern::Pattern;

/// Says whether a word is in a list of words with a space between them.
pub(super) fn among(word: &str, list: &str) -> bool {
    !word.is_empty()
        && list.contains(word)
        && list
            .as_bytes()
            .split(|byte| *byte == b' ')
            .any(|it| it == word.as_bytes())
}

/// Says whether a text fits a known pattern, by this way of matching; none where the steps run out.
pub(super) fn is_known(
    known: &[Pattern],
    text: &str,
    fits: fn(&Pattern, &str) -> bool,
    steps: &mut Fuel,
) -> Option<bool> {
    for pattern in known {
        steps.take(pattern.steps(text))?;
        if fits(pattern, text) {
            return Some(true);
        }
    }
    Some(false)
}
