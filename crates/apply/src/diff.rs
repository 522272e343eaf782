//! Describes the differences between two configurations.

use std::collections::BTreeSet;

use haltgate_terminal::output::outln;
use serde::Serialize;
use serde_json::Value;
use similar::TextDiff;

use super::file::MeterTable;
use super::state::{Settings, State};
use crate::error::CliError;

/// The number of unchanged lines around a change, which is usually enough to show a rule's ID.
const CONTEXT_LINES: usize = 3;
/// The number of lines that are printed for a new guard. A preset alone has hundreds.
const NEW_LINES_MAX: usize = 20;

/// A budget, a meter or a guard that differs.
#[derive(Debug, Serialize)]
pub struct Change {
    action: Action,
    kind: &'static str,
    name: String,
    before: Value,
    after: Value,
    /// The old and the new settings as TOML. Both are empty for a budget.
    #[serde(skip)]
    texts: [String; 2],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Action {
    Add,
    Change,
    Remove,
}

/// Returns the differences, grouped by organization. `target` contains every scope of `current`.
pub fn changes(current: &State, target: &State) -> Result<Vec<Change>, CliError> {
    let (mut changes, absent) = (Vec::new(), Settings::default());
    let mut scopes = Vec::from_iter(target);
    scopes.sort_by_key(|&(scope, _)| scope.organization());
    for (scope, new) in scopes {
        let old = current.get(scope).unwrap_or(&absent).without_replaced_meters(new);
        let sides = [&old, new];
        let limits = sides.map(|side| side.limit.map(|limit| limit.to_string()));
        changes.extend(Change::new("budget", scope.to_string(), limits)?);
        for name in BTreeSet::from_iter(sides.iter().flat_map(|side| side.meters.keys())) {
            let meters = sides.map(|side| side.meters.get(name).map(MeterTable::new));
            changes.extend(Change::new("meter", format!("{scope}#{name}"), meters)?);
        }
        changes.extend(Change::new(
            "guard",
            scope.to_string(),
            sides.map(Settings::guard_config),
        )?);
    }
    Ok(changes)
}

/// Returns the number of changes of each kind, for the last line of the output.
pub fn totals(changes: &[Change]) -> String {
    let [added, changed, removed] = [Action::Add, Action::Change, Action::Remove]
        .map(|action| changes.iter().filter(|change| change.action == action).count());
    format!("additions: {added}, changes: {changed}, removals: {removed}")
}

impl Change {
    /// Returns `None` if the old and the new value are equal.
    fn new<T: Serialize + PartialEq>(
        kind: &'static str,
        name: String,
        [old, new]: [Option<T>; 2],
    ) -> Result<Option<Self>, CliError> {
        let action = match (&old, &new) {
            _ if old == new => return Ok(None),
            (None, _) => Action::Add,
            (_, None) => Action::Remove,
            _ => Action::Change,
        };
        let render = |side: Option<T>| -> Result<(Value, String), CliError> {
            let value = serde_json::to_value(&side).map_err(CliError::failure)?;
            let text = side
                .filter(|_| value.is_object())
                .map(|table| toml::to_string(&table));
            Ok((
                value,
                text.transpose().map_err(CliError::failure)?.unwrap_or_default(),
            ))
        };
        let ((before, old), (after, new)) = (render(old)?, render(new)?);
        Ok(Some(Self {
            action,
            kind,
            name,
            before,
            after,
            texts: [old, new],
        }))
    }

    pub fn print(&self) {
        let (mark, lines_max) = match self.action {
            Action::Add => ('+', NEW_LINES_MAX),
            Action::Change => ('~', usize::MAX),
            Action::Remove => ('-', usize::MAX),
        };
        let values = match (self.before.as_str(), self.after.as_str()) {
            (Some(before), Some(after)) => format!(": {before} -> {after}"),
            (None, Some(after)) => format!(": {after}"),
            (_, None) => String::new(),
        };
        outln!("{mark} {} {}{values}", self.kind, self.name);
        let [old, new] = &self.texts;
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
}
