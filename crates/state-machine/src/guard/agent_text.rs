//! Marks the text in an approval request that comes from the limits of a run or a delegation.
//!
//! An agent writes those limits itself, including the IDs, messages and labels of their rules. The
//! mark is part of the stored message, so every client shows it and the approver's digest covers it.

use std::collections::BTreeSet;

use haltgate_decision::Labels;

use crate::guard::applicable_guards::GuardPath;
use crate::scope::GuardScope;

/// The start of the message of a rule that the agent has added.
pub const ATTRIBUTION: &str = "The agent's own limits";

/// Returns the message for an approver. `deciding` is the position of the guard whose rule requires
/// the approval, and `message` is that rule's message.
pub(crate) fn attribute(
    path: &GuardPath,
    deciding: Option<usize>,
    message: Option<String>,
    labels: &Labels,
) -> Option<String> {
    let is_own = |scope: &GuardScope| matches!(scope, GuardScope::Run(..) | GuardScope::Delegation(..));
    let deciding = deciding.and_then(|index| path.guards().get(index));
    let message = match (deciding.is_some_and(|(scope, _)| is_own(scope)), message) {
        (true, Some(text)) => Some(format!(
            "{ATTRIBUTION} contain this rule, with the unverified message {text:?}."
        )),
        (true, None) => Some(format!("{ATTRIBUTION} contain this rule.")),
        (false, message) => message,
    };
    // A label can outlast the limits that added it, so this looks for it in the other guards.
    let mut own_labels = BTreeSet::from_iter(labels.0.keys());
    for (_, guard) in path.guards().iter().filter(|(scope, _)| !is_own(scope)) {
        for used in guard.used_labels() {
            own_labels.remove(used);
        }
    }
    let names = Vec::from_iter(own_labels.iter().map(|label| label.as_str())).join(", ");
    let note = (!names.is_empty()).then(|| {
        format!("No operator's guard defines these labels, so the agent may have chosen them: {names}.")
    });
    message
        .into_iter()
        .chain(note)
        .reduce(|message, note| format!("{message} {note}"))
}
