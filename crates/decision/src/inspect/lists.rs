//! Looking words up: in the inspectors' own lists, and in what a guard knows.

use crate::pattern::Pattern;
use crate::steps::Steps;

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
    steps: &mut Steps,
) -> Option<bool> {
    for pattern in known {
        steps.take(pattern.steps(text))?;
        if fits(pattern, text) {
            return Some(true);
        }
    }
    Some(false)
}

/// Says whether a tool may take a name for this key: Go's JSON ignores case, that of `ſ` and the Kelvin sign included.
pub(super) fn is_key(name: &str, key: &str) -> bool {
    let small = |c: char| match c {
        'ſ' => 's',
        '\u{212a}' => 'k',
        other => other.to_ascii_lowercase(),
    };
    name.chars().map(small).eq(key.chars().map(small))
}
