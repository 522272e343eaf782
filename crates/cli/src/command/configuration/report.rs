//! Prints the changes that `haltgate apply` makes.

use haltgate_planner::diff::{Action, Change};
use haltgate_terminal::output::outln;
use similar::TextDiff;

/// The number of unchanged lines around a change, which is usually enough to show a rule's ID.
const CONTEXT_LINES: usize = 3;
/// The number of lines that are printed for a new guard. A preset alone has hundreds.
const NEW_LINES_MAX: usize = 20;

/// Returns the number of changes of each kind, for the last line of the output.
pub fn totals(changes: &[Change]) -> String {
    let [added, changed, removed] = [Action::Add, Action::Change, Action::Remove]
        .map(|action| changes.iter().filter(|change| change.action == action).count());
    format!("additions: {added}, changes: {changed}, removals: {removed}")
}

pub fn print(change: &Change) {
    let (mark, lines_max) = match change.action {
        // A second admin must see all of the settings that they confirm.
        Action::Add if change.kind == "issuer" => ('+', usize::MAX),
        Action::Add => ('+', NEW_LINES_MAX),
        Action::Change => ('~', usize::MAX),
        Action::Remove => ('-', usize::MAX),
    };
    outln!("{mark} {} {}", change.kind, change.name);
    let [old, new] = &change.texts;
    let (diff, mut lines) = (TextDiff::from_lines(old, new), Vec::new());
    for group in diff.grouped_ops(CONTEXT_LINES) {
        if !lines.is_empty() {
            lines.push("  ...".to_owned());
        }
        let changes = group.iter().flat_map(|operation| diff.iter_changes(operation));
        lines.extend(changes.map(|line| format!("{} {}", line.tag(), line.value())));
    }
    for line in lines.iter().take(lines_max) {
        outln!("    {}", line.trim_end());
    }
    if lines.len() > lines_max {
        outln!(
            "      ... ({} lines in total; --output json shows all settings)",
            lines.len()
        );
    }
}
