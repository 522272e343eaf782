//! Helpers for testing that output is escaped.

/// A name that writes to the clipboard, forges a line, changes the color, reverses the text
/// direction and contains invisible characters.
pub const HOSTILE: &str = "a\u{1b}]52;c;QQ==\u{7}\r\nroot\t\u{9b}31m\u{85}\u{202e}gpj\u{2066}\u{200b}\u{ad}\u{2028}\u{2029}\u{61c}\u{feff}\u{a0}\u{e0041}\u{7f}\0z";

/// Asserts that `text` is a single line without control or invisible characters.
pub fn assert_sanitized(text: &str) {
    let is_unsafe = |c: char| {
        c.is_control()
            || matches!(
                c,
                '\u{a0}' | '\u{ad}' | '\u{61c}' | '\u{feff}' | '\u{2028}'..='\u{202e}'
            )
            || matches!(c, '\u{200b}'..='\u{200f}' | '\u{2060}'..='\u{206f}' | '\u{e0000}'..='\u{e007f}')
    };
    assert!(!text.contains(is_unsafe), "{text:?}");
}
