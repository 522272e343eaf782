//! Unicode folding, which reveals text that is disguised with invisible or look-alike characters.
//!
//! An attacker can hide a keyword or a secret from the inspectors by inserting a zero-width
//! character, or by replacing a Latin letter with a Cyrillic homoglyph. This module maps such words
//! back to ASCII, using NFKC normalization and the confusable skeletons of Unicode Technical
//! Standard #39. The inspectors then analyze both the original and the folded text.
//!
//! The work is limited by *fuel*, a step counter from which each operation takes its estimated
//! cost.

use std::collections::BTreeMap;

use haltgate_decision::work_limit::Fuel;
use unicode_normalization::UnicodeNormalization as _;
use unicode_security::skeleton;

/// How a non-ASCII character can be mistaken for ASCII.
#[derive(Debug, Clone)]
enum Confusable {
    /// The character is invisible, or has this ASCII compatibility form (NFKC).
    Ascii(String),
    /// The character belongs to another script but looks like this ASCII letter.
    Letter(char),
    /// The character cannot be mistaken for ASCII.
    None,
}

/// Folds disguised text to ASCII, and caches its lookups in the Unicode tables.
#[derive(Debug, Default)]
pub(super) struct Folder(BTreeMap<char, Confusable>);

impl Folder {
    /// Returns the text with each disguised word replaced by the ASCII word that it looks like.
    /// Returns `Some(None)` if nothing is disguised, and `None` if the fuel runs out.
    ///
    /// Ordinary words in other languages are left unchanged, because they have a letter that
    /// resembles no ASCII letter or have no ASCII letters at all.
    pub fn fold_text(&mut self, text: &str, fuel: &mut Fuel) -> Option<Option<String>> {
        if text.is_ascii() {
            return Some(None);
        }
        fuel.take(text.len() + 8)?;
        let mut folded = String::with_capacity(text.len());
        for word in text.split_inclusive(|c: char| c.is_ascii() && !c.is_ascii_alphanumeric()) {
            let start = folded.len();
            if !self.fold_word(word, &mut folded, fuel)? {
                folded.truncate(start);
                folded.extend(word.chars().filter(|c| !is_always_removed(*c)));
            }
        }
        Some((folded != text).then_some(folded))
    }

    /// Appends the ASCII form of `word` to `folded`, and returns whether the whole word looks like
    /// ASCII. If it does not, the caller must discard what was appended. Returns `None` if the fuel
    /// runs out.
    fn fold_word(&mut self, word: &str, folded: &mut String, fuel: &mut Fuel) -> Option<bool> {
        let has_ascii = word.bytes().any(|byte| byte.is_ascii_alphanumeric());
        for c in word.chars() {
            match c {
                '\0'..='\x7f' => folded.push(c),
                // The soft hyphen and the Hangul filler are invisible.
                '\u{ad}' | '\u{3164}' => {}
                // Accented Latin letters and the large East Asian scripts are not treated as
                // disguises.
                '\u{80}'..='\u{24f}' | '\u{3000}'..='\u{9fff}' | '\u{ac00}'..='\u{d7ff}' => {
                    return Some(false);
                }
                _ => {
                    let cache_size = self.0.len();
                    let looks_ascii = match self.0.entry(c).or_insert_with(|| classify(c)) {
                        Confusable::Ascii(form) => {
                            folded.push_str(form);
                            true
                        }
                        Confusable::Letter(letter) => {
                            folded.push(*letter);
                            // A look-alike letter counts only in a word that also has ASCII letters
                            // or digits.
                            has_ascii
                        }
                        Confusable::None => false,
                    };
                    // A lookup in the Unicode tables costs much more fuel than a cache hit.
                    fuel.take(if self.0.len() > cache_size { 128 } else { 2 })?;
                    if !looks_ascii {
                        return Some(false);
                    }
                }
            }
        }
        Some(true)
    }
}

/// Returns whether `c` is removed from every word. These are the bidirectional overrides and the
/// tag characters, which are invisible copies of ASCII that models can read.
fn is_always_removed(c: char) -> bool {
    matches!(c, '\u{202d}' | '\u{202e}' | '\u{e0000}'..='\u{e007f}')
}

/// Looks up how a non-ASCII character can be mistaken for ASCII.
fn classify(c: char) -> Confusable {
    // Characters that look alike have the same skeleton. An invisible character has an empty one.
    let shape = |c: char| skeleton(c.encode_utf8(&mut [0; 4])).collect::<String>();
    if shape(c).is_empty() {
        return Confusable::Ascii(String::new());
    }
    // Symbols such as `…` and `™` are common in ordinary text and are not folded. The fullwidth
    // forms of ASCII punctuation are the exception.
    if !c.is_alphanumeric() && !('\u{ff01}'..='\u{ff5e}').contains(&c) {
        return Confusable::None;
    }
    let form: String = std::iter::once(c).nfkc().collect();
    if form.is_ascii() {
        return Confusable::Ascii(form);
    }
    let letter = |c: char| shape(c).parse::<char>().ok().filter(char::is_ascii_alphabetic);
    // Many lowercase Cyrillic letters look like small versions of their capitals.
    let capital = c.to_uppercase().next().filter(|_| ('а'..='я').contains(&c));
    // Use the character's own ASCII look-alike, or else that of its capital in lowercase.
    match letter(c).or_else(|| Some(letter(capital?)?.to_ascii_lowercase())) {
        // `I` and `l` share the skeleton `l`, so the case of the character decides between them.
        Some('l') if c.is_uppercase() => Confusable::Letter('I'),
        Some(letter) => Confusable::Letter(letter),
        None => Confusable::None,
    }
}
