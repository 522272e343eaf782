//! Evaluates policy rules for a recorded call whose inputs may be incomplete.
//!
//! A rule that lacks an input keeps its recorded result if its conditions are unchanged. Otherwise
//! it has no effect in the lenient evaluation, and fails in the strict one.
//!
//! All expressions of a call share one work limit. An expression that reads missing arguments can
//! therefore also make the other expressions fail.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use haltgate_decision::facts::Mode;
use haltgate_decision::policy::{CallContext, CallInput, Effect, Hits, Rule};
use haltgate_decision::work_limit::Fuel;
use haltgate_decision::{Keyword, Labels, Signals};
use haltgate_inspect::{INSPECTORS_VERSION, Inspectors};
use haltgate_pipeline::argument_rules::{Surroundings, evaluate_arguments, rule_tags};
use haltgate_state_machine::command::Inspected;
use haltgate_state_machine::guard::evaluate::RuleEvaluation;
use haltgate_state_machine::row::SharedGuard;
use haltgate_state_machine::{GuardPath, GuardScope};

use crate::call::PastCall;

/// Whether one rule is matching, unevaluable and unresolved, as in [`Hits`].
type RuleResult = [bool; 3];
const NO_MATCH: RuleResult = [false; 3];
const MATCH: RuleResult = [true, false, false];
const MATCH_AND_ERROR: RuleResult = [true, true, false];

/// Returns the most lenient and the strictest evaluation that the call could have had.
pub(crate) fn evaluate(
    call: &PastCall<'_>,
    node: Surroundings<'_>,
    used_labels: &BTreeSet<Keyword>,
) -> [RuleEvaluation; 2] {
    let path = &call.paths.new;
    let (mut lenient, mut strict) = (Vec::new(), Vec::new());
    let work = Work::compare(call);
    for (guard, hits) in path.guards().iter().zip(evaluate_known_inputs(call, node)) {
        let mut bounds = [Hits::default(); 2];
        let has_same_catalog = OnceCell::new();
        for (index, rule) in guard.1.rules.iter().enumerate() {
            let work = work.filter(|_| has_expression(call, rule));
            let needs_record = matches!(work, Some(Work::Same | Work::Less))
                || lacks_input(call, rule, hits.unevaluable.contains(index));
            let results = match needs_record {
                true => recorded_result(call, guard, rule, &has_same_catalog)
                    .unwrap_or([NO_MATCH, MATCH_AND_ERROR]),
                false => [result(hits, index); 2],
            };
            let results = work.map_or(results, |work| work.widen(results));
            for (bound, result) in bounds.iter_mut().zip(results) {
                let masks = [&mut bound.matching, &mut bound.unevaluable, &mut bound.unresolved];
                masks
                    .into_iter()
                    .zip(result)
                    .filter(|(_, is_set)| *is_set)
                    .for_each(|(mask, _)| mask.insert(index));
            }
        }
        let [low, high] = bounds;
        lenient.push(low);
        strict.push(high);
    }
    let [fewest, most] = labels(call, used_labels);
    [(lenient, fewest), (strict, most)].map(|(hits, labels)| apply_state(path, call, hits, labels))
}

/// How the work of the enforced expressions compares with that of the recorded evaluation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    /// The same expressions run in the same order.
    Same,
    /// Some of the expressions have been removed.
    Less,
    /// No expression reads missing arguments any longer.
    Known,
    /// The expressions may exceed the work limit.
    Unknown,
}

impl Work {
    /// Returns `None` if neither evaluation has an expression that reads missing arguments.
    fn compare(call: &PastCall<'_>) -> Option<Self> {
        let has_target = || {
            let guards = call.paths.old.guards().iter().chain(call.paths.new.guards());
            let mut entries = guards.flat_map(|(_, guard)| guard.catalog());
            entries
                .any(|entry| !entry.target.is_empty() && entry.tool.matches_ignore_case(&call.command.tool))
        };
        let is_unbounded = |rule: &Rule| {
            (reads(rule, "args") || reads(rule, "target") && has_target()) && lacks_input(call, rule, true)
        };
        let new = expressions(call, &call.paths.new, Mode::Enforce);
        if !new.iter().any(|(_, rule)| is_unbounded(rule)) {
            let mut old = call.paths.old.guards().iter().flat_map(|(_, guard)| &guard.rules);
            return (!new.is_empty() && old.any(is_unbounded)).then_some(Self::Known);
        }
        let are_unchanged = new
            .iter()
            .all(|(guard, rule)| recorded_result(call, guard, rule, &OnceCell::new()).is_some());
        // Each mode has its own work limit, and another catalog can make expressions run again.
        let by_mode = [Mode::Enforce, Mode::Observe].map(|mode| {
            let old = expressions(call, &call.paths.old, mode);
            let mut rest = old.iter();
            let is_subsequence = new.iter().all(|(guard, rule)| {
                rest.any(|(other, earlier)| other.0 == guard.0 && earlier.id == rule.id)
            });
            match are_unchanged && is_subsequence && call.has_same_catalog(mode, Mode::Enforce) {
                true if old.len() == new.len() => Self::Same,
                true => Self::Less,
                false => Self::Unknown,
            }
        });
        by_mode.into_iter().min()
    }

    /// Adds the possible effects of the work limit to the lenient and the strict result of a rule.
    fn widen(self, [lenient, strict]: [RuleResult; 2]) -> [RuleResult; 2] {
        match (self, lenient) {
            // The record does not show whether the work limit caused the error.
            (Self::Less | Self::Known | Self::Unknown, [_, true, _]) => [NO_MATCH, MATCH_AND_ERROR],
            (Self::Unknown, _) => [lenient, MATCH_AND_ERROR],
            (Self::Same | Self::Less | Self::Known, _) => [lenient, strict],
        }
    }
}

/// Returns the rules whose expressions share the work limit of `mode`, each with its guard.
fn expressions<'p>(
    call: &PastCall<'_>,
    path: &'p GuardPath,
    mode: Mode,
) -> Vec<(&'p (GuardScope, SharedGuard), &'p Rule)> {
    let guards = path.guards().iter().filter(|(_, guard)| guard.mode == mode);
    guards
        .flat_map(|guard| guard.1.rules.iter().map(move |rule| (guard, rule)))
        .filter(|(_, rule)| has_expression(call, rule))
        .collect()
}

fn has_expression(call: &PastCall<'_>, rule: &Rule) -> bool {
    rule.expr.is_some() && rule.applies_to(&call.command.tool)
}

/// Runs the first phase of the evaluation, and returns the results for each guard.
fn evaluate_known_inputs(call: &PastCall<'_>, node: Surroundings<'_>) -> Vec<Hits> {
    let path = &call.paths.new;
    let supplied = call
        .attributes
        .map_or_else(BTreeMap::new, |attributes| attributes.tags.clone());
    let tags = &rule_tags(supplied, &call.session.row, &call.command);
    let params = call.params.as_ref();
    let surroundings = Surroundings {
        cwd: call.attributes.and_then(|attributes| attributes.cwd.as_deref()),
        project_dir: call
            .attributes
            .and_then(|attributes| attributes.project_dir.as_deref()),
        machine_facts: call
            .attributes
            .and_then(|attributes| attributes.machine_facts.as_deref()),
        ..node
    };
    let facts = evaluate_arguments(
        path,
        &call.session.row,
        &call.command,
        (tags, params),
        surroundings,
        &mut Inspectors::default(),
    );
    if let Some(inspected) = facts.and_then(|facts| facts.inspected) {
        let remembered = &call.inputs.metadata.remembered;
        return match inspected.rememberable {
            Some(found)
                if found
                    .offer
                    .subjects
                    .iter()
                    .all(|subject| remembered.contains(subject)) =>
            {
                found.remove_from(&inspected.hits)
            }
            _ => inspected.hits,
        };
    }
    // Without an inspection, the result has only the combined effect of each guard's rules.
    let input = CallInput {
        tool: &call.command.tool,
        tags,
        params,
    };
    let guards = path.guards().iter();
    guards
        .map(|(_, guard)| {
            Hits::evaluate_call(
                &guard.rules,
                &input,
                &CallContext::default(),
                &mut Fuel::for_params(params),
            )
        })
        .collect()
}

/// Runs the second phase of the evaluation in a session that has `labels`.
fn apply_state(path: &GuardPath, call: &PastCall<'_>, hits: Vec<Hits>, labels: Labels) -> RuleEvaluation {
    let inspected = Inspected {
        version: INSPECTORS_VERSION,
        signals: Signals::NONE,
        hits,
        rememberable: None,
    };
    RuleEvaluation::replay(
        path,
        &call.command,
        &inspected,
        call.sources.clone(),
        labels,
        &call.session.row,
        call.entry.timestamp,
    )
}

/// Returns the fewest and the most labels that the session could have had before the call.
fn labels(call: &PastCall<'_>, used: &BTreeSet<Keyword>) -> [Labels; 2] {
    let mut labels = call.inputs.metadata.labels.clone();
    if labels.0.contains_key(Keyword::OVERFLOW) {
        return [
            Labels::default(),
            Labels(BTreeMap::from([(Keyword::overflow(), u32::MAX)])),
        ];
    }
    // A verdict records the labels only if a guard could have read them.
    if !call.paths.old.requires_inspection() {
        return [
            labels,
            Labels(used.iter().map(|label| (label.clone(), u32::MAX)).collect()),
        ];
    }
    // The recorded labels include those that the old catalog gave to this call.
    for label in apply_state(&call.paths.old, call, Vec::new(), Labels::default()).labels_if_allowed {
        labels
            .0
            .entry(label)
            .and_modify(|count| *count = count.saturating_sub(1));
    }
    labels.0.retain(|_, count| *count > 0);
    [labels.clone(), labels]
}

/// Returns whether the result of a rule may depend on an input that the simulator does not have.
fn lacks_input(call: &PastCall<'_>, rule: &Rule, is_unevaluable: bool) -> bool {
    let lacks_params =
        call.params.is_none() && call.sent_params != Some(false) && call.command.model_call.is_none();
    let reads_attributes = || reads(rule, "tags") || reads_inspection(rule);
    (lacks_params && is_unevaluable
        || (lacks_params || call.attributes.is_none()) && may_be_answered(call, rule)
        || call.attributes.is_none() && reads_attributes()
        || call.price.is_none() && reads(rule, "estimate"))
        && rule.applies_to(&call.command.tool)
}

/// Returns whether a remembered answer may have removed the question of this rule.
fn may_be_answered(call: &PastCall<'_>, rule: &Rule) -> bool {
    !call.inputs.metadata.remembered.is_empty()
        && rule.effect == Effect::Ask
        && (rule.signals.is_some() || reads(rule, "signals"))
}

/// Returns the lenient and the strict result of a rule according to the audit entry, or `None` if
/// the call was not evaluated with the same conditions.
fn recorded_result(
    call: &PastCall<'_>,
    (scope, guard): &(GuardScope, SharedGuard),
    rule: &Rule,
    has_same_catalog: &OnceCell<bool>,
) -> Option<[RuleResult; 2]> {
    let (position, (_, old_guard)) = call
        .paths
        .old
        .guards()
        .iter()
        .enumerate()
        .find(|(_, (other, _))| other == scope)?;
    let (index, old) = old_guard
        .rules
        .iter()
        .enumerate()
        .find(|(_, old)| old.id == rule.id)?;
    let [before, after] = [old, rule].map(|rule| {
        let unresolved = reads_inspection(rule)
            .then_some((rule.stops_calls() || rule.affects_level(), rule.ignore_unresolved));
        (&rule.signals, &rule.expr, &rule.given, unresolved)
    });
    let reads_catalog =
        rule.signals.is_some() || rule.given.is_some() || reads(rule, "signals") || reads(rule, "target");
    let metadata = &call.inputs.metadata;
    if before != after
        || may_be_answered(call, old) && (old != rule || !call.paths.new.permits_answers())
        || rule.given.is_some() && call.sources.count_for(old_guard) != call.sources.count_for(guard)
        || !old.applies_to(&call.command.tool)
        || reads_catalog
            && !has_same_catalog.get_or_init(|| call.has_same_catalog(old_guard.mode, guard.mode))
        || reads_inspection(rule) && metadata.inspectors != INSPECTORS_VERSION
        || reads(rule, "estimate") && !call.has_same_price
    {
        return None;
    }
    match metadata.rules.get(position) {
        Some(hits) => Some([result(*hits, index); 2]),
        None => result_from_facts(call, old, old_guard.mode),
    }
}

/// Infers the result of a rule from an entry without an inspection, which names only the first rule
/// that denied the call and the first that required approval.
fn result_from_facts(call: &PastCall<'_>, rule: &Rule, mode: Mode) -> Option<[RuleResult; 2]> {
    let facts = match mode {
        Mode::Enforce => &call.inputs.enforced,
        Mode::Observe | Mode::Shadow => call.inputs.observed.as_ref()?,
    };
    let rules = call.paths.old.guards().iter().flat_map(|(_, guard)| &guard.rules);
    let is_unique = rules.filter(|other| other.id == rule.id).count() == 1;
    if is_unique && [facts.policy_denied, facts.policy_hitl].contains(&Some(rule.id.as_str())) {
        return Some([MATCH; 2]);
    }
    match rule.effect {
        _ if facts.policy_denied.is_some() || facts.params_missing => None,
        Effect::Deny { .. } => Some([NO_MATCH; 2]),
        Effect::Ask if facts.policy_hitl.is_none() => Some([NO_MATCH; 2]),
        Effect::Ask | Effect::Cost(_) | Effect::Note => Some([NO_MATCH, MATCH]),
    }
}

fn result(hits: Hits, index: usize) -> RuleResult {
    [hits.matching, hits.unevaluable, hits.unresolved].map(|mask| mask.contains(index))
}

fn reads(rule: &Rule, variable: &str) -> bool {
    rule.expr
        .as_ref()
        .is_some_and(|expr| expr.variables().any(|name| name == variable))
}

/// Returns whether a rule reads signals that depend on the call's arguments and directories.
fn reads_inspection(rule: &Rule) -> bool {
    let mut patterns = rule.signals.iter().flatten();
    patterns.any(|pattern| !pattern.as_str().starts_with("tool.")) || reads(rule, "signals")
}
