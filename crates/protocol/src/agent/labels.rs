//! Conversion of labels and signals to and from protobuf messages.

use std::collections::{BTreeSet, HashMap};

use haltgate_decision::session_labels::{Findings, LABELS_MAX};
use haltgate_decision::{Keyword, Labels, Signal};

use crate::validate::{ValidationError, id, max_items};

/// Parses the label names in a request.
pub fn parse_labels(labels: &[String]) -> Result<BTreeSet<Keyword>, ValidationError> {
    max_items("labels", labels.len(), LABELS_MAX)?;
    labels
        .iter()
        .map(|label| id("labels", Keyword::parse(label)))
        .collect()
}

/// Converts labels to a map from each name to its count.
pub fn counts(labels: &Labels) -> HashMap<String, u32> {
    labels
        .0
        .iter()
        .map(|(label, count)| (label.to_string(), *count))
        .collect()
}

/// Parses the signals and labels in a response.
///
/// # Errors
/// Fails if a signal is unknown or a label is malformed.
pub fn parse_findings(
    signals: &[String],
    labels: &HashMap<String, u32>,
) -> Result<Findings, ValidationError> {
    let signals: Option<_> = signals.iter().map(|name| Signal::from_name(name)).collect();
    let signals = signals.ok_or_else(|| ValidationError::new("signals", "contains an unknown signal"))?;
    let parse_label = |(label, count): (&String, &u32)| Ok((id("labels", Keyword::parse(label))?, *count));
    let labels: Result<_, ValidationError> = labels.iter().map(parse_label).collect();
    let labels = Labels(labels?);
    Ok(Findings {
        signals,
        labels,
        ..Findings::default()
    })
}

/// Returns whether a signal helps a person to understand a verdict with this reason.
///
/// Without a tool catalog, every call has the signal `tool.unlisted`. It is therefore described only
/// if the deciding rule is named after it, as in the presets.
pub fn is_relevant(signal: Signal, reason: &str) -> bool {
    signal != Signal::ToolUnlisted || reason.contains("unlisted")
}

/// Describes signals and labels in sentences. If they cannot be parsed, for example because a newer
/// server sent an unknown signal, it returns the signal names instead.
pub fn describe_findings(signals: &[String], labels: &HashMap<String, u32>) -> String {
    parse_findings(signals, labels).map_or_else(|_| signals.join(" "), |findings| findings.to_string())
}
