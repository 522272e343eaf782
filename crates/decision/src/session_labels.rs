//! Session labels, which implement taint tracking.
//!
//! When a session calls a tool, its policy can add a label to the session, for example `untrusted`
//! after it fetches a web page. Policy rules can then restrict what a labeled session does. Each
//! label has a count, and the session's own calls never lower it.
//!
//! This module also defines `Findings`, which describes a session's labels and the inspectors'
//! signals in the explanation of a verdict.

use std::collections::BTreeMap;
use std::fmt;

use minicbor::{Decode, Encode};

use crate::denial_text::{ALTERNATIVE_LABEL, safer_alternative};
use crate::inspector_signal::{Signal, Signals};
use crate::value::id::{Keyword, RuleId};

/// The maximum number of distinct labels that are tracked individually.
pub const LABELS_MAX: usize = 32;

/// A set of labels with their counts. A label is a mark on a session that policy rules can test.
///
/// Once the set has [`LABELS_MAX`] labels, new labels are counted under `overflow`. That count
/// applies to every label that is not in the set, so an agent cannot avoid a label by filling the
/// set first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct Labels(#[n(0)] pub BTreeMap<Keyword, u32>);

impl Labels {
    /// Returns the count of `label`, or the overflow count if the label is not in the set.
    pub fn count(&self, label: &Keyword) -> u32 {
        let count = self.0.get(label).or_else(|| self.0.get(Keyword::OVERFLOW));
        count.copied().unwrap_or(0)
    }

    /// Increments the count of `label`, and returns the label under which it is counted.
    pub fn add(&mut self, label: &Keyword) -> Keyword {
        self.raise(label, self.count(label).saturating_add(1))
    }

    /// Raises the count of `label` to at least `count`, and returns the label under which it is
    /// counted.
    pub fn raise(&mut self, label: &Keyword, count: u32) -> Keyword {
        let has_capacity = self.0.len() < LABELS_MAX || self.0.contains_key(label);
        let counted_as = if has_capacity {
            label.clone()
        } else {
            Keyword::overflow()
        };
        // For a label that is not in the set, `self.count` returns the overflow count.
        self.0.insert(counted_as.clone(), count.max(self.count(label)));
        counted_as
    }

    /// Merges `other` into this set, keeping the higher count of each label.
    pub fn merge(&mut self, other: &Labels) {
        // The first loop also applies the overflow count of `other` to labels that only `self` has.
        // The second loop adds the labels that only `other` has.
        for (label, count) in &mut self.0 {
            *count = other.count(label).max(*count);
        }
        for (label, count) in &other.0 {
            self.raise(label, *count);
        }
    }

    /// Returns whether the set has no labels.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Formats the labels as `blocked=3 untrusted=1`.
impl fmt::Display for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = self.0.iter().map(|(label, count)| format!("{label}={count}"));
        f.write_str(&counts.collect::<Vec<_>>().join(" "))
    }
}

crate::stored! {
    /// The facts that explain a verdict to users and models.
    #[derive(Default)]
    pub struct Findings {
        /// The signals that inspectors found in the call.
        0 signals: Signals,
        /// The labels of the session.
        1 labels: Labels,
        /// The message of the policy rule that decided the verdict.
        2 message: Option<String>,
        /// Set if a policy rule decided the verdict although it is not known to match.
        3 inconclusive: Option<Inconclusive>,
    }

    /// A policy rule that stopped a call because its conditions could not be decided.
    pub enum Inconclusive {
        /// The rule could not be evaluated, so the call is denied.
        0 Unevaluable(RuleId),
        /// The rule tests a risk whose inspection is unresolved, so the call requires approval.
        1 Unresolved(RuleId),
    }
}

impl Findings {
    /// Returns `None` if there are no findings.
    pub fn if_any(self) -> Option<Self> {
        (self != Self::default()).then_some(self)
    }

    /// Explains a verdict. `generic` is the explanation of its reason, which is used unless the
    /// findings say more about the rule. A rule's own message replaces the safer alternative.
    pub fn explain(&self, generic: &str) -> String {
        match (&self.message, &self.inconclusive) {
            (None, None) if self.signals == Signals::NONE => format!("{generic} {self}"),
            (None, None) => match self.signals.iter().find_map(safer_alternative) {
                Some(alternative) => format!("{self} {ALTERNATIVE_LABEL} {alternative}."),
                None => self.to_string(),
            },
            _ => self.to_string(),
        }
    }
}

/// Formats the details of the rule, and then one sentence for each signal and each label.
impl fmt::Display for Findings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |signal: Signal| format!("The call {} ({signal}).", signal.text());
        let signals = self.signals.iter().map(describe);
        let labels = self.labels.0.iter().map(|(label, count)| match count {
            1 => format!("The session is labeled {label}."),
            _ => format!("The session is labeled {label} ({count} times)."),
        });
        let inconclusive = self.inconclusive.iter().map(|inconclusive| match inconclusive {
            Inconclusive::Unevaluable(rule) => format!(
                "The policy rule {rule} could not be evaluated, because an argument is missing, has the wrong \
                 type or is too large to analyze."
            ),
            Inconclusive::Unresolved(rule) => {
                format!("The policy rule {rule} may apply, but the arguments cannot be analyzed completely.")
            }
        });
        let sentences = inconclusive
            .chain(self.message.clone())
            .chain(signals)
            .chain(labels);
        f.write_str(&sentences.collect::<Vec<_>>().join(" "))
    }
}
