//! What a session has touched: words that guards name, each with a count that only grows.

use std::collections::BTreeMap;
use std::fmt;

use minicbor::{Decode, Encode};

use crate::signal::Signals;
use crate::value::id::Word;

/// Labels that are told apart.
pub const LABELS_MAX: usize = 32;

/// Counted labels. Those that find no room are counted as `overflow`, which stands for every label that is not there:
/// nobody stays clean by filling the set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct Labels(#[n(0)] pub BTreeMap<Word, u32>);

impl Labels {
    pub fn count(&self, label: &Word) -> u32 {
        let count = self.0.get(label).or_else(|| self.0.get(Word::OVERFLOW));
        count.copied().unwrap_or(0)
    }

    /// Counts a label once more; gives the word that it is counted under.
    pub fn add(&mut self, label: &Word) -> Word {
        self.raise(label, self.count(label).saturating_add(1))
    }

    /// Brings a label to a count, unless it has more; gives the word that it is counted under.
    pub fn raise(&mut self, label: &Word, count: u32) -> Word {
        let has_room = self.0.len() < LABELS_MAX || self.0.contains_key(label);
        let word = if has_room { label.clone() } else { Word::overflow() };
        self.0.insert(word.clone(), count.max(self.count(label)));
        word
    }

    /// Takes the higher count of each label.
    pub fn unite(&mut self, other: &Labels) {
        for (label, count) in &mut self.0 {
            *count = other.count(label).max(*count);
        }
        for (label, count) in &other.0 {
            self.raise(label, *count);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// `blocked=3 untrusted=1`
impl fmt::Display for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts: Vec<_> = self
            .0
            .iter()
            .map(|(label, count)| format!("{label}={count}"))
            .collect();
        f.write_str(&counts.join(" "))
    }
}

crate::stored! {
    /// Signals and labels as people and models are told of them.
    #[derive(Default)]
    pub struct Findings {
        0 signals: Signals,
        1 labels: Labels,
    }
}

impl Findings {
    pub fn if_any(self) -> Option<Self> {
        (self != Self::default()).then_some(self)
    }
}

/// A sentence for each.
impl fmt::Display for Findings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let signals = self
            .signals
            .iter()
            .map(|signal| format!("The call {} ({signal}).", signal.text()));
        let labels = self.labels.0.iter().map(|(label, count)| match count {
            1 => format!("The session is labelled {label}."),
            _ => format!("The session is labelled {label}, {count} times."),
        });
        f.write_str(&signals.chain(labels).collect::<Vec<_>>().join(" "))
    }
}
