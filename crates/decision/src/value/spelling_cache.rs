//! Remembers the spellings of a tool name, so that a call computes them once for all patterns.

use std::cmp::Ordering;
use std::hash::{Hash, Hasher};
use std::sync::OnceLock;

/// A part of a tool name that never affects a comparison. A clone starts empty, so the names that
/// rows store use no memory for it.
#[derive(Default)]
pub(super) struct SpellingCache(OnceLock<Box<Spellings>>);

#[derive(Default)]
pub(super) struct Spellings {
    pub lowercase: OnceLock<Vec<String>>,
    pub unambiguous: OnceLock<Option<String>>,
}

impl SpellingCache {
    pub fn get(&self) -> &Spellings {
        self.0.get_or_init(Box::default)
    }
}

impl Clone for SpellingCache {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl PartialEq for SpellingCache {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for SpellingCache {}

impl PartialOrd for SpellingCache {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for SpellingCache {
    fn cmp(&self, _: &Self) -> Ordering {
        Ordering::Equal
    }
}

impl Hash for SpellingCache {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}
