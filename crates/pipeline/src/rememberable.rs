//! Finds the questions about a call that [remembered answers](haltgate_state_machine::row::answer)
//! would remove.
//!
//! The rules are evaluated a second time, as if the call's unknown programs had workspace trust and
//! its MCP tool were listed. A question can be removed only if that evaluation does not raise it.
//! The result does not depend on which answers exist, so a revocation takes effect in log order.

use std::cell::RefCell;
use std::collections::BTreeSet;

use haltgate_decision::facts::Mode;
use haltgate_decision::mcp_names::is_code_argument;
use haltgate_decision::params::json::Value;
use haltgate_decision::policy::{CallInput, Effect, Hits, Rule, RuleMask};
use haltgate_decision::tool_catalog::MCP_DEFINITION_TAG;
use haltgate_decision::value::normalized_path::can_be_workspace;
use haltgate_decision::{Digest, Signal, Signals};
use haltgate_inspect::{argument_names_host, is_destructive_name};
use haltgate_protocol::validate::is_visible;
use haltgate_state_machine::GuardPath;
use haltgate_state_machine::command::Inspected;
use haltgate_state_machine::row::answer::{Offer, Rememberable};

/// The most subjects of one call. An approver must be able to read them at a glance.
const SUBJECTS_MAX: usize = 8;
/// The longest subject or project directory. Both enter the Raft log.
const TEXT_BYTES_MAX: usize = 256;

/// Collects the subjects that an evaluation assumes to be known.
pub(crate) type Subjects = RefCell<BTreeSet<String>>;

/// Compares the `actual` results with those that `evaluate` adds to its second argument.
pub(crate) fn find(
    path: &GuardPath,
    project: Option<&str>,
    actual: &Inspected,
    evaluate: impl FnOnce(&Subjects, &mut Inspected) -> Signals,
) -> Option<Box<Rememberable>> {
    let project = project.filter(|directory| can_be_workspace(directory))?;
    let no_hits = vec![Hits::default(); actual.hits.len()];
    if !path.permits_answers() || rules_only_in(path, &actual.hits, &no_hits, is_plain_ask_rule).is_none() {
        return None;
    }
    let subjects = Subjects::default();
    let mut assumed = Inspected {
        version: actual.version,
        signals: Signals::NONE,
        hits: no_hits,
        rememberable: None,
    };
    let signals = evaluate(&subjects, &mut assumed);
    let subjects = subjects.into_inner();
    let is_readable = |text: &str| text.len() <= TEXT_BYTES_MAX && text.chars().all(is_visible);
    let is_understood = !signals.has(Signals::UNRESOLVED | Signal::UrlOutside | Signal::SqlWrite)
        && (!signals.has(Signals::SHELL) || signals.has(Signal::ShellWorkspace))
        // The second evaluation also finds the risks in the arguments of a possible wrapper.
        && rules_only_in(path, &assumed.hits, &actual.hits, |rule| rule.stops_calls() || rule.affects_level()).is_none();
    let can_be_shown = (1..=SUBJECTS_MAX).contains(&subjects.len())
        && subjects
            .iter()
            .map(String::as_str)
            .chain([project])
            .all(is_readable);
    let rules = rules_only_in(path, &actual.hits, &assumed.hits, is_plain_ask_rule)?;
    let offer = Offer {
        project: project.to_owned(),
        subjects,
    };
    (is_understood && can_be_shown).then(|| Box::new(Rememberable { offer, rules }))
}

/// Returns the subject of a call to an MCP tool whose definition is pinned.
pub(crate) fn mcp_subject(input: &CallInput<'_>) -> Option<String> {
    let definition = Digest::from_hex(input.tags.get(MCP_DEFINITION_TAG)?)?;
    (input.tool.is_mcp() && !is_destructive_name(input.tool.as_str()) && !has_code_or_host("", input.params?))
        .then(|| format!("{} with definition {definition}", input.tool))
}

fn has_code_or_host(name: &str, value: &Value<'_>) -> bool {
    match value {
        Value::Null | Value::Bool(_) | Value::Number(_) => false,
        Value::String(text) => text.contains("(\"") || text.contains("('") || argument_names_host(name, text),
        Value::Array(items) => items.iter().any(|item| has_code_or_host(name, item)),
        // A long name would be examined again for each item of a list.
        Value::Object(fields) => fields.iter().any(|(name, field)| {
            name.len() > TEXT_BYTES_MAX
                || is_code_argument(name)
                || argument_names_host("", name)
                || has_code_or_host(name, field)
        }),
    }
}

fn is_plain_ask_rule(rule: &Rule) -> bool {
    rule.effect == Effect::Ask && !rule.affects_level() && rule.labels.is_none()
}

/// Returns the selected rules of each enforced guard that apply in `hits` but not in `others`, or
/// `None` if there are no such rules.
fn rules_only_in(
    path: &GuardPath,
    hits: &[Hits],
    others: &[Hits],
    select: fn(&Rule) -> bool,
) -> Option<Vec<RuleMask>> {
    let applies = |hits: &Hits, index: usize| {
        [hits.matching, hits.unresolved, hits.unevaluable]
            .iter()
            .any(|mask| mask.contains(index))
    };
    let mut masks = Vec::new();
    for ((_, guard), (hits, others)) in path.guards().iter().zip(hits.iter().zip(others)) {
        let mut mask = RuleMask::default();
        for (index, rule) in guard.rules.iter().enumerate() {
            if guard.mode == Mode::Enforce && applies(hits, index) && !applies(others, index) && select(rule)
            {
                mask.insert(index);
            }
        }
        masks.push(mask);
    }
    masks.iter().any(|mask| !mask.is_empty()).then_some(masks)
}
