//! What any string may have: secrets, and characters that make a word look like another.

use std::collections::BTreeMap;

use unicode_normalization::UnicodeNormalization as _;
use unicode_security::skeleton;

use crate::fuel::Fuel;
use crate::signal::{Signal, Signals};

/// Secrets that their issuers mark: how they begin, and how long they are at least.
const MARKED: [(&[&str], usize, Signal); 5] = [
    (&["AKIA", "ASIA", "sk_live_", "rk_live_"], 20, Signal::SecretKey),
    (&["sk-", "AIza", "hg_"], 32, Signal::SecretKey),
    (
        &["ghp_", "gho_", "ghu_", "ghs_", "ghr_", "github_pat_", "glpat-"],
        16,
        Signal::SecretToken,
    ),
    (
        &[
            "xoxb-", "xoxp-", "xoxa-", "xapp-", "eyJhbGci", "eyJ0eXAi", "eyJraWQi",
        ],
        20,
        Signal::SecretToken,
    ),
    (&["npm_", "hf_", "pypi-"], 36, Signal::SecretToken),
];

pub(super) fn secrets(text: &str) -> Signals {
    let mut found = Signals::NONE;
    if text.len() < 16 {
        return found;
    }
    let has_key = text.contains("PRIVATE KEY-----") || text.contains("PRIVATE KEY BLOCK-----");
    found.note(Signal::SecretPrivateKey, has_key);
    let mut before: &[u8] = b"";
    for word in text
        .as_bytes()
        .split(|byte| !byte.is_ascii_alphanumeric() && !matches!(byte, b'_' | b'-'))
    {
        // Names in programs have many parts, and no digits.
        let looks_drawn = || {
            word.iter().any(u8::is_ascii_digit)
                || word
                    .split(|byte| matches!(byte, b'_' | b'-'))
                    .any(|part| part.len() >= 20)
        };
        if word.len() >= 16 && looks_drawn() {
            for (marks, least, signal) in MARKED {
                found.note(
                    signal,
                    word.len() >= least && marks.iter().any(|mark| word.starts_with(mark.as_bytes())),
                );
            }
            found.note(Signal::SecretToken, before == b"Bearer");
        }
        before = word;
    }
    found
}

/// What a character that is not ASCII can pass for.
#[derive(Debug, Clone)]
enum Confusable {
    /// The same in another form (NFKC), or nothing at all.
    Form(String),
    /// A letter of another script.
    Letter(char),
    None,
}

/// Takes disguises off; remembers what it has looked up in Unicode's tables.
#[derive(Debug, Default)]
pub(super) struct Folding(BTreeMap<char, Confusable>);

impl Folding {
    /// The text as a reader takes it, where that is another; none where the steps run out.
    ///
    /// A word is disguised where it passes for an ASCII word. Words of other languages do not: they have a letter that
    /// looks like none of ours, or no ASCII letter at all.
    pub fn undisguised(&mut self, text: &str, steps: &mut Fuel) -> Option<Option<String>> {
        if text.is_ascii() {
            return Some(None);
        }
        steps.take(text.len() + 8)?;
        let mut plain = String::with_capacity(text.len());
        for word in text.split_inclusive(|c: char| c.is_ascii() && !c.is_ascii_alphanumeric()) {
            let start = plain.len();
            if !self.fold(word, &mut plain, steps)? {
                plain.truncate(start);
                plain.extend(word.chars().filter(|c| !is_never_honest(*c)));
            }
        }
        Some((plain != text).then_some(plain))
    }

    /// Writes the word in ASCII; says whether it passes for that.
    fn fold(&mut self, word: &str, plain: &mut String, steps: &mut Fuel) -> Option<bool> {
        let has_ascii = word.bytes().any(|byte| byte.is_ascii_alphanumeric());
        for c in word.chars() {
            match c {
                '\0'..='\x7f' => plain.push(c),
                '\u{ad}' | '\u{3164}' => {}
                // Latin letters with marks, and the large scripts of East Asia.
                '\u{80}'..='\u{24f}' | '\u{3000}'..='\u{9fff}' | '\u{ac00}'..='\u{d7ff}' => {
                    return Some(false);
                }
                _ => {
                    let known = self.0.len();
                    let passes = match self.0.entry(c).or_insert_with(|| likeness(c)) {
                        Confusable::Form(form) => {
                            plain.push_str(form);
                            true
                        }
                        Confusable::Letter(letter) => {
                            plain.push(*letter);
                            has_ascii
                        }
                        Confusable::None => false,
                    };
                    steps.take(if self.0.len() > known { 128 } else { 2 })?;
                    if !passes {
                        return Some(false);
                    }
                }
            }
        }
        Some(true)
    }
}

/// Overrides of the writing direction, and tags: invisible copies of ASCII, which models read.
fn is_never_honest(c: char) -> bool {
    matches!(c, '\u{202d}' | '\u{202e}' | '\u{e0000}'..='\u{e007f}')
}

fn likeness(c: char) -> Confusable {
    let shape = |c: char| skeleton(c.encode_utf8(&mut [0; 4])).collect::<String>();
    if shape(c).is_empty() {
        return Confusable::Form(String::new());
    }
    // Not `…` or `™`, which honest texts are full of.
    if !c.is_alphanumeric() && !('\u{ff01}'..='\u{ff5e}').contains(&c) {
        return Confusable::None;
    }
    let form: String = std::iter::once(c).nfkc().collect();
    if form.is_ascii() {
        return Confusable::Form(form);
    }
    let letter = |c: char| shape(c).parse::<char>().ok().filter(char::is_ascii_alphabetic);
    // Small Cyrillic letters are their capitals, written small.
    let capital = c.to_uppercase().next().filter(|_| ('а'..='я').contains(&c));
    match letter(c).or_else(|| Some(letter(capital?)?.to_ascii_lowercase())) {
        Some('l') if c.is_uppercase() => Confusable::Letter('I'),
        Some(letter) => Confusable::Letter(letter),
        None => Confusable::None,
    }
}
