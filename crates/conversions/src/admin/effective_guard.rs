//! Explains the settings that apply to a scope, and compares them before and after a change.
//!
//! Some settings are *merged* into one value for the whole guard path. The others, such as the
//! policy rules, apply separately for each [guard](haltgate_state_machine::Guard), and are reported
//! item by item.
//!
//! Keys and values are rendered through the guard file format, so a new setting needs no code here.

use haltgate_decision::breaker::session_limits::Rate;
use haltgate_decision::facts::Mode;
use haltgate_decision::{Signal, Signals, ToolName};
use haltgate_protocol::guard_config::file::key_path;
use haltgate_protocol::money;
use haltgate_protocol::proto::haltgate::admin::v1 as proto;
use haltgate_state_machine::guard::shadow::SUSPENDED_SETTINGS;
use haltgate_state_machine::query::GuardPreview;
use haltgate_state_machine::row::{SharedGuard, Window};
use haltgate_state_machine::{BudgetScope, Guard, GuardPath, GuardScope, Owner, Setting, SettingSet};
use serde_json::Value;

use crate::guard_config::guard_config;

/// The maximum number of differences that a preview reports for the guards below the changed one.
const LOWER_CHANGES_MAX: usize = 500;

/// The kinds of scope for which a guard can set a budget, with their names in guard files.
const BUDGET_SCOPES: [(BudgetScope, &str); 3] = [
    (BudgetScope::Session, "per_session"),
    (BudgetScope::Agent, "per_agent"),
    (BudgetScope::Organization, "per_organization"),
];

/// The limits on calls per time, with the key of their number of calls. The limit of every guard is
/// enforced, although the effective guard has only the slowest one.
const CALL_RATES: [(&Setting, &str); 2] = [
    (&Setting::rate, "rate_max_calls"),
    (&Setting::window, "window_max_calls"),
];

/// The settings that are not reported, because they describe a guard and are not inherited.
const NOT_REPORTED: SettingSet = SettingSet::of(&[Setting::version, Setting::mode, Setting::deleted]);

/// One key of a merged setting, or one item of a guard's list.
#[derive(Clone)]
struct Entry {
    setting: &'static Setting,
    key: String,
    value: Value,
    sources: Vec<GuardScope>,
    is_observed: bool,
}

/// Returns every setting that applies on a guard path, with the guards that it comes from.
pub fn settings(path: &GuardPath) -> Vec<proto::EffectiveSetting> {
    entries(path).iter().map(Entry::message).collect()
}

/// Builds the response to a `Guards.Preview` request. A difference that a lower guard shares with
/// a changed scope is reported only once.
pub fn preview_response(preview: &GuardPreview, log_index: u64) -> proto::GuardsPreviewResponse {
    let mut response = proto::GuardsPreviewResponse {
        truncated: preview.is_truncated,
        log_index,
        ..proto::GuardsPreviewResponse::default()
    };
    let mut own = Vec::new();
    for ((scope, before, after), lint_warnings) in &preview.changed {
        own.extend(changes(scope, before, after));
        let warnings = ineffective_settings(scope, after)
            .into_iter()
            .chain(lint_warnings.iter().cloned());
        response
            .lint_warnings
            .extend(warnings.map(|warning| match preview.changed.len() {
                1 => warning,
                _ => format!("{scope}: {warning}"),
            }));
    }
    let values = |change: &proto::SettingChange| {
        [&change.before, &change.after]
            .map(|side| side.as_ref().map(|side| (side.key.clone(), side.value.clone())))
    };
    let own_values = Vec::from_iter(own.iter().map(values));
    let lower = preview
        .lower
        .iter()
        .flat_map(|(scope, before, after)| changes(scope, before, after));
    let mut lower = lower.filter(|change| !own_values.contains(&values(change)));
    response.changes = own
        .into_iter()
        .chain(lower.by_ref().take(LOWER_CHANGES_MAX))
        .collect();
    response.truncated |= lower.next().is_some();
    response
}

/// Returns whether `path` permits nothing that `other` does not, according to the comparison that a
/// preview uses. The answer is no if a setting cannot be compared, such as an edited rule.
pub fn is_at_least_as_strict(scope: &GuardScope, path: &GuardPath, other: &GuardPath) -> bool {
    changes(scope, other, path)
        .iter()
        .all(|change| !change.less_strict)
}

/// Returns a warning for each setting of the guard of `scope` that does not apply as written,
/// because of another guard on `path`.
pub fn ineffective_settings(scope: &GuardScope, path: &GuardPath) -> Vec<String> {
    // The ceiling is an upper bound, so its values need not be the effective ones.
    let own = path
        .guards()
        .iter()
        .find(|(other, _)| other == scope && *scope != GuardScope::Ceiling);
    let Some((_, guard)) = own else {
        return Vec::new();
    };
    let is_enforced = guard.mode == Mode::Enforce;
    let effective = effective_guard(path);
    let combined = path.observed().filter(|_| !is_enforced).unwrap_or(&effective);
    let mut warnings = Vec::new();
    for setting in guard
        .explicit_settings()
        .iter()
        .filter(|setting| setting.is_merged)
    {
        let is_lowest_budget =
            |(kind, _): &(BudgetScope, &str)| path.budget(*kind).map(|(budget, _)| budget) == guard.budget;
        let is_budget = [Setting::budget, Setting::budget_scope].contains(setting) && guard.budget.is_some();
        let has_own_effect = call_rate(guard, setting).is_some_and(|own| !is_implied(own, combined, setting));
        if setting.is_equal(guard, combined)
            || has_own_effect
            || is_budget && (scope.named().is_some() || BUDGET_SCOPES.iter().any(is_lowest_budget))
        {
            continue;
        }
        let others = sources(path, setting, combined)
            .into_iter()
            .filter(|other| other != scope);
        let cause = match Vec::from_iter(others.map(|other| other.to_string())).join(" and ") {
            others if others.is_empty() => {
                "because a lower guard cannot weaken the limits of a higher one".to_owned()
            }
            others => format!("because of {others}"),
        };
        let (written, applied) = (describe(guard, setting), describe(combined, setting));
        warnings.push(format!(
            "{written} does not apply {cause}; the effective value is {applied}"
        ));
    }
    let higher = Vec::from_iter(path.enforced().take_while(|(other, _)| other != scope));
    if is_enforced {
        warnings.extend(ineffective_lists(guard, &higher, path));
    }
    warnings
}

/// Returns the warnings about the tool list, the prices and the catalog of a guard.
fn ineffective_lists(guard: &Guard, higher: &[&(GuardScope, SharedGuard)], path: &GuardPath) -> Vec<String> {
    // Only a pattern without wildcards names a tool that can be looked up.
    let tool_name = |pattern: &str| ToolName::parse(pattern).ok().filter(|_| !pattern.contains('*'));
    let mut warnings = Vec::new();
    for tool in guard
        .allowed_tools
        .iter()
        .flatten()
        .filter_map(|pattern| tool_name(pattern.as_str()))
    {
        if let Some((scope, _)) = higher.iter().find(|(_, other)| !other.allows(&tool)) {
            warnings.push(format!(
                "allowed_tools lists {tool}, but {scope} does not allow that tool"
            ));
        }
    }
    for listed in &guard.prices.tools {
        let Some(tool) = tool_name(listed.tool.as_str()) else {
            continue;
        };
        let price = path.price(&tool, None);
        if Some(price) > guard.prices.tool_cost(&tool) {
            warnings.push(format!(
                "prices.tool_prices lists {tool}, but another guard prices it higher, at {price} USD"
            ));
        }
    }
    let depends_on_catalog = |other: &Guard| {
        let signals: Signals = [Signal::ToolUnlisted, Signal::ShellUnlisted]
            .into_iter()
            .collect();
        other
            .rules
            .iter()
            .any(|rule| rule.matching_signals(signals) != Signals::NONE)
    };
    if let Some((scope, _)) = higher.iter().find(|(_, other)| depends_on_catalog(other))
        && guard
            .catalog()
            .iter()
            .any(|entry| higher.iter().all(|(_, other)| !other.catalog().contains(entry)))
    {
        warnings.push(format!(
            "the tool catalog cannot exempt a tool or a command from the rules of {scope}; to do that, add the entry to that guard"
        ));
    }
    warnings
}

fn entries(path: &GuardPath) -> Vec<Entry> {
    let mut entries = Vec::new();
    let mut add =
        |setting: &'static Setting, pairs: Vec<(String, Value)>, sources: Vec<GuardScope>, is_observed| {
            entries.extend(pairs.into_iter().map(|(key, value)| Entry {
                setting,
                key,
                value,
                sources: sources.clone(),
                is_observed,
            }));
        };
    for owner in Owner::HIGHEST_FIRST {
        if let Some(scope) = path.shadow_guard(owner) {
            let pair = (format!("mode ({owner})"), Value::from("shadow"));
            add(&Setting::mode, vec![pair], vec![scope.clone()], false);
        }
    }
    let effective = &effective_guard(path);
    for setting in Setting::ALL.iter().filter(|setting| setting.is_merged) {
        add(
            setting,
            render(effective, setting),
            sources(path, setting, effective),
            false,
        );
    }
    // Guards can also set budgets for scopes other than the one that `budget_scope` selects.
    for (kind, name) in BUDGET_SCOPES
        .into_iter()
        .filter(|(kind, _)| *kind != effective.budget_scope)
    {
        if let Some((budget, Mode::Enforce)) = path.budget(kind) {
            let guard = Guard {
                budget: Some(budget),
                ..Guard::default()
            };
            let pair = (
                format!("budget_usd ({name})"),
                Value::from(money::to_dollars(budget)),
            );
            add(
                &Setting::budget,
                vec![pair],
                sources(path, &Setting::budget, &guard),
                false,
            );
        }
    }
    for (setting, key) in CALL_RATES {
        for (scope, guard) in path.enforced() {
            if let Some(rate) =
                call_rate(guard, setting).filter(|rate| !is_implied(*rate, effective, setting))
            {
                let pair = (
                    format!("{key} (per {} s)", rate.span.secs()),
                    Value::from(rate.calls),
                );
                add(setting, vec![pair], vec![scope.clone()], false);
            }
        }
    }
    for (scope, guard) in path.guards() {
        for setting in guard.explicit_settings().without(NOT_REPORTED).iter() {
            let is_observed = !applies(guard, setting);
            let mut pairs = render(guard, setting);
            if *setting == Setting::budget && scope.named().is_some() {
                pairs
                    .iter_mut()
                    .for_each(|(key, _)| *key = format!("{key} ({scope})"));
            } else if setting.is_merged && !is_observed {
                continue;
            }
            add(setting, pairs, vec![scope.clone()], is_observed);
        }
    }
    entries
}

/// Returns whether a setting of a guard on a path takes effect, as opposed to being only observed.
fn applies(guard: &SharedGuard, setting: &Setting) -> bool {
    guard.mode == Mode::Enforce || guard.is_suspended() && !SUSPENDED_SETTINGS.contains(setting)
}

/// Returns the guard's limit if the setting is one of [`CALL_RATES`].
fn call_rate(guard: &Guard, setting: &Setting) -> Option<Rate> {
    let window = guard.window.filter(|_| *setting == Setting::window);
    guard
        .rate
        .filter(|_| *setting == Setting::rate)
        .or(window.map(Window::rate))
}

/// Returns whether the limit of `guard` is at least as strict as `rate` in calls and in time.
fn is_implied(rate: Rate, guard: &Guard, setting: &Setting) -> bool {
    call_rate(guard, setting).is_some_and(|other| other.calls <= rate.calls && other.span >= rate.span)
}

/// Returns the effective guard of a path, with the value of `ignore_subagents` that its limits imply.
fn effective_guard(path: &GuardPath) -> Guard {
    let mut guard = path.effective().clone();
    guard.breakers.ignore_subagents = path.ignores_subagents();
    guard
}

/// Returns the guards that gave `combined` its value for a setting: the highest one that sets
/// exactly that value, or else all that contributed to it. It is empty for a built-in default.
fn sources(path: &GuardPath, setting: &Setting, combined: &Guard) -> Vec<GuardScope> {
    let is_own_balance = [Setting::budget, Setting::budget_scope].contains(setting);
    let setters = path.guards().iter().filter(|(scope, guard)| {
        applies(guard, setting)
            && guard.explicit_settings().contains(setting)
            && !(is_own_balance && scope.named().is_some())
    });
    match setters
        .clone()
        .find(|(_, guard)| setting.is_equal(guard, combined))
    {
        Some((scope, _)) => vec![scope.clone()],
        None if setting.is_equal(combined, &Guard::default()) => Vec::new(),
        None if *setting == Setting::ignore_subagents => {
            Vec::from_iter(path.guard_limiting_subagents().cloned())
        }
        // Only shadow mode changes a default without a guard that sets it.
        None if setters.clone().next().is_none() => Vec::from_iter(
            path.shadow_owner()
                .and_then(|owner| path.shadow_guard(owner))
                .cloned(),
        ),
        None => setters.map(|(scope, _)| scope.clone()).collect(),
    }
}

/// Returns the keys and values with which a guard file expresses one setting of a guard. A list of
/// tables yields one pair for each table.
fn render(guard: &Guard, setting: &Setting) -> Vec<(String, Value)> {
    let config = guard_config(&guard.only(SettingSet::of(&[*setting])));
    let Ok(Value::Object(keys)) = serde_json::to_value(config) else {
        return Vec::new();
    };
    let mut pairs = Vec::new();
    for (key, value) in keys {
        match value {
            Value::Object(breakers) if key == "breakers" => {
                pairs.extend(
                    breakers
                        .into_iter()
                        .map(|(name, value)| (format!("{key}.{name}"), value)),
                );
            }
            Value::Array(items) if items.iter().any(Value::is_object) => {
                pairs.extend(items.into_iter().map(|item| (key.clone(), item)));
            }
            value => pairs.push((key, value)),
        }
    }
    pairs
}

fn describe(guard: &Guard, setting: &Setting) -> String {
    let pairs = render(guard, setting).into_iter();
    Vec::from_iter(pairs.map(|(key, value)| format!("{} = {value}", key_path(&key)))).join(", ")
}

/// Returns the differences between two guard paths. An entry that only moves to another guard is
/// not a difference.
fn changes(scope: &GuardScope, before: &GuardPath, after: &GuardPath) -> Vec<proto::SettingChange> {
    let (mut removed, mut added) = (entries(before), entries(after));
    let old_entries = removed.clone();
    removed.retain(|old| added.iter().all(|new| !new.has_same_effect(old)));
    added.retain(|new| old_entries.iter().all(|old| !new.has_same_effect(old)));
    let mut pairs = Vec::new();
    for old in removed {
        let replacement = added.iter().position(|new| new.replaces(&old));
        pairs.push((Some(old), replacement.map(|index| added.remove(index))));
    }
    pairs.extend(added.into_iter().map(|new| (None, Some(new))));
    let change = |(old, new): (Option<Entry>, Option<Entry>)| proto::SettingChange {
        scope: scope.to_string(),
        less_strict: is_less_strict((old.as_ref(), before), (new.as_ref(), after)),
        before: old.as_ref().map(Entry::message),
        after: new.as_ref().map(Entry::message),
    };
    pairs.into_iter().map(change).collect()
}

/// Returns whether replacing the entry `old` with `new` can permit something new. If the two cannot
/// be compared, the answer is yes.
fn is_less_strict(
    (old, before): (Option<&Entry>, &GuardPath),
    (new, after): (Option<&Entry>, &GuardPath),
) -> bool {
    let Some(entry) = old.or(new).filter(|entry| !entry.is_observed) else {
        return false;
    };
    let setting = entry.setting;
    if *setting == Setting::mode {
        return old.is_none();
    }
    if CALL_RATES.iter().any(|(rate, _)| *rate == setting) {
        let mut old_rates = before
            .enforced()
            .filter_map(|(_, guard)| call_rate(guard, setting));
        return old_rates.any(|old| !after.enforced().any(|(_, guard)| is_implied(old, guard, setting)));
    }
    if entry.is_merged() && *setting != Setting::budget {
        let (before, after) = (effective_guard(before), effective_guard(after));
        // The new value is stricter if merging the two values, in either order, produces it.
        let merges_to_new = |first: &Guard, second: &Guard| {
            let mut merged = first.only(SettingSet::of(&[*setting]));
            setting.tighten(&mut merged, second);
            setting.is_equal(&merged, &after)
        };
        return !merges_to_new(&before, &after) || !merges_to_new(&after, &before);
    }
    match (old.map(|old| &old.value), new.map(|new| &new.value)) {
        (Some(Value::Array(old)), Some(Value::Array(new))) => new.iter().any(|item| !old.contains(item)),
        (old, new) if *setting == Setting::budget => {
            let limit = |value: Option<&Value>| value.and_then(Value::as_f64).filter(|usd| *usd > 0.0);
            limit(old).is_some_and(|old| limit(new).is_none_or(|new| new > old))
        }
        // These lists grant access or trust, so their absence is stricter.
        (old, _) if [Setting::agents, Setting::owners, Setting::evidence_keys].contains(setting) => {
            old.is_none()
        }
        (old, Some(new)) if *setting == Setting::tool_prices => {
            let unlisted = money::to_dollars(before.effective().default_cost);
            number(new, "/cost_usd") < old.map_or(Some(unlisted), |old| number(old, "/cost_usd"))
        }
        (None, Some(new)) if *setting == Setting::model_prices => {
            let unlisted = before.effective().prices.other_models;
            number(new, "/price/input_usd") < Some(money::to_dollars(unlisted.input))
                || number(new, "/price/output_usd") < Some(money::to_dollars(unlisted.output))
        }
        // A catalog entry can exempt a tool from the existing rules of its own guard and lower
        // ones.
        (None, Some(_)) if *setting == Setting::tools => {
            let lower = after
                .enforced()
                .skip_while(|(scope, _)| !entry.sources.contains(scope));
            let existed = |rule| before.enforced().any(|(_, guard)| guard.rules.contains(rule));
            lower
                .flat_map(|(_, guard)| &guard.rules)
                .any(|rule| !rule.is_plain() && existed(rule))
        }
        (old, _) => old.is_some(),
    }
}

fn number(value: &Value, pointer: &str) -> Option<f64> {
    value.pointer(pointer)?.as_f64()
}

impl Entry {
    fn is_merged(&self) -> bool {
        self.setting.is_merged
    }

    fn has_same_effect(&self, other: &Entry) -> bool {
        self.key == other.key && self.value == other.value && self.is_observed == other.is_observed
    }

    /// Returns whether this entry is a new value of `old`, as opposed to a separate item.
    fn replaces(&self, old: &Entry) -> bool {
        let has_same_name = ["id", "tool", "model", "type", "level"]
            .iter()
            .find_map(|key| Some(self.value.get(key)? == old.value.get(key)?));
        self.key == old.key
            && self.is_observed == old.is_observed
            && has_same_name != Some(false)
            && (self.is_merged() || self.sources == old.sources)
    }

    fn message(&self) -> proto::EffectiveSetting {
        proto::EffectiveSetting {
            key: key_path(&self.key),
            value: self.value.to_string(),
            sources: self.sources.iter().map(ToString::to_string).collect(),
            observed: self.is_observed,
        }
    }
}
