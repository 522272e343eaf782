//! Labels and signals as messages have them.

use std::collections::{BTreeSet, HashMap};

use decision::labels::{Findings, LABELS_MAX};
use decision::{Labels, Signal, Word};

use crate::validate::{ValidationError, id};

/// Reads the labels that a request names.
pub(crate) fn named(labels: &[String]) -> Result<BTreeSet<Word>, ValidationError> {
    if labels.len() > LABELS_MAX {
        return Err(ValidationError::new(
            "labels",
            format!("must be at most {LABELS_MAX}"),
        ));
    }
    labels
        .iter()
        .map(|label| id("labels", Word::parse(label)))
        .collect()
}

pub(crate) fn counts(labels: &Labels) -> HashMap<String, u32> {
    labels
        .0
        .iter()
        .map(|(label, count)| (label.to_string(), *count))
        .collect()
}

/// Reads back what an answer shows.
///
/// # Errors
/// A word that this version does not know.
pub fn noticed(signals: &[String], labels: &HashMap<String, u32>) -> Result<Findings, ValidationError> {
    let signals: Option<_> = signals.iter().map(|word| Signal::from_word(word)).collect();
    let counted = |(label, count): (&String, &u32)| Ok((id("labels", Word::parse(label))?, *count));
    Ok(Findings {
        signals: signals
            .ok_or_else(|| ValidationError::new("signals", "has one that this version does not know"))?,
        labels: Labels(
            labels
                .iter()
                .map(counted)
                .collect::<Result<_, ValidationError>>()?,
        ),
    })
}

/// The same in sentences; words of a newer version stand as they are.
pub fn in_words(signals: &[String], labels: &HashMap<String, u32>) -> String {
    noticed(signals, labels).map_or_else(|_| signals.join(" "), |noticed| noticed.to_string())
}
