//! Lists the settings, rule conditions and facts that the policy simulator understands.
//!
//! INVARIANT: a call is undecidable if its guards or its facts contain anything that this module
//! does not list. A new feature therefore cannot cause a wrong prediction.

use haltgate_audit::facts::CallMetadata;
use haltgate_decision::Facts;
use haltgate_decision::policy::{Rule, StateCondition};
use haltgate_decision::tool_catalog::ToolFact;
use haltgate_state_machine::row::SharedGuard;
use haltgate_state_machine::row::guard::{Setting, SettingSet};

macro_rules! settings {
    ($($name:ident)*) => { SettingSet::of(&[$(Setting::$name),*]) };
}

/// Returns whether `value` differs from `blank` only in the listed fields.
macro_rules! has_only {
    ($value:expr, $blank:expr; $($field:ident)*) => {{
        let mut known = $blank;
        $(known.$field.clone_from(&$value.$field);)*
        known == *$value
    }};
}

/// The settings from which `rules` and `facts` recompute facts.
const EVALUATED: SettingSet = settings! {
    mode parent agents rules tools workspace types allowed_types allowed_tools allowed_models
    require_params hitl on_deny_rules probabilistic tool_limits timeout window rate max_total_calls
    max_repeat_calls error_amplification error_signals_in_params polling_tools ignore_subagents
    result_aware budget_scope default_cost tool_prices default_tokens max_level levels
    evidence_keys evidence_tools owners max_delegation_depth
};

/// The settings of the loop detectors, whose state is not in the audit log.
pub(crate) const LOOP_DETECTORS: SettingSet = settings! {
    name_streak storm cycle repeats max_repeats_same_result max_repeats_any_result
    max_polling_repeats unreported_streak_threshold failure_excess_threshold
};

/// The settings that determine the output limit and the cost of a model call.
pub(crate) const MODEL_COST: SettingSet = settings! {
    max_call max_cost max_tokens model_prices other_models priced_by_operator
};

/// The settings that change the state in which later calls arrive. The user gets a warning.
pub(crate) const INDIRECT: SettingSet = settings! {
    budget max_cost max_tokens hold_ttl unsettled settle_at_least_hold max_overdraft trip_policy
    latch_scope error_rate denials warnings_before_trip approval_ttl pause_scope follow_approvals
    label_hold shared_session required_guard max_agent_sessions max_organization_sessions
    max_stopped_runs max_labeled_runs unresolved call_deadline max_delegation_fanout
    max_delegation_ttl
};

/// The settings that never affect a verdict.
const NO_EFFECT: SettingSet = settings! {
    version deleted ticket_ttl warn_at policy_keys record_arguments argument_retention_days
};

const KNOWN: SettingSet = EVALUATED
    .union(LOOP_DETECTORS)
    .union(MODEL_COST)
    .union(INDIRECT)
    .union(NO_EFFECT);

/// The variables of expressions for which the simulator knows whether it has the value.
const VARIABLES: &[&str] = &[
    "tool", "args", "tags", "signals", "target", "model", "estimate", "agent", "org", "guard",
];

/// Returns whether the simulator understands everything in a guard.
pub(crate) fn supports_guard(guard: &SharedGuard) -> bool {
    guard.explicit_settings().without(KNOWN) == SettingSet::EMPTY
        && guard.rules.iter().all(supports_rule)
        && guard.catalog().iter().all(|entry| {
            has_only!(entry, ToolFact::new(entry.tool.clone());
                tool_type operation target adds_labels sinks blast_radius irreversible level inspect
                read_only)
        })
}

fn supports_rule(rule: &Rule) -> bool {
    let mut variables = rule.expr.iter().flat_map(|expr| expr.variables());
    variables.all(|name| VARIABLES.contains(&name))
        && has_only!(rule, Rule::new(rule.id.clone(), rule.effect);
            tools tags when signals expr given labels points level message ignore_unresolved)
        && rule.given.as_ref().is_none_or(|given| {
            has_only!(given, StateCondition::default(); labels sinks types blast_radius_at_least irreversible
                evidence_below purpose_shorter_than alternatives_below not_succeeded)
        })
}

/// Returns whether the simulator understands all facts of a recorded verdict.
pub(crate) fn supports_facts(facts: &Facts<'_>) -> bool {
    let default = Facts::default();
    macro_rules! is_each_supported {
        ($($(#[$doc:meta])* $number:literal $field:ident: $type:ty, simulated = $simulated:literal;)*) => {
            [$($simulated || facts.$field == default.$field),*]
        };
    }
    !haltgate_decision::fact_table!(is_each_supported).contains(&false)
}

/// Returns whether the simulator understands everything that an entry records about its call.
pub(crate) fn supports_call(metadata: &CallMetadata<'_>) -> bool {
    has_only!(metadata, CallMetadata::default();
        guards model estimated_tokens inspectors signals rules labels points level exceeded_budget
        subagent input_tokens max_output_tokens price_table fallback_price hosted_tools hold hold_kind proposal
        proposal_summary unprefixed_model model_aliases in_conversation appears_read_only)
}

#[cfg(test)]
mod tests {
    use super::{Facts, KNOWN, Setting, supports_facts};

    #[test]
    fn every_setting_is_classified() {
        let missing = Vec::from_iter(Setting::ALL.iter().filter(|setting| !KNOWN.contains(setting)));
        assert!(
            missing.is_empty(),
            "add these settings to policy-sim/src/support.rs: {missing:?}"
        );
    }

    #[test]
    fn unlisted_fact_is_not_known() {
        assert!(supports_facts(&Facts {
            opaque: true,
            ..Facts::default()
        }));
        assert!(!supports_facts(&Facts {
            budget_off: true,
            ..Facts::default()
        }));
    }
}
