//! Tests each built-in rule in isolation, with one table row per boundary case. A second test
//! checks which rules trip the session's circuit breaker when they deny a call.
//!
//! The rule IDs are grouped by letter: K is the kill switch and session status, R the core rules of
//! the SP/1.0 protocol, P permissions and policy, Q quotas, and X random denial. The variants of
//! `haltgate_decision::Rule` describe each rule. `Hitl` (human in the loop) means that a call needs
//! approval.

use haltgate_decision::facts::{Facts, HitlRule, Status};
use haltgate_decision::value::money::{NanoUsd, PerBillion};
use haltgate_decision::verdict::HaltScope;
use haltgate_decision::verdict::Verdict::{Allow, Deny, Hitl};
use haltgate_decision::{Rule, decide};

use super::fact_helpers::{Row, amplified, budget, paused, repeated, with_random_draw};

#[test]
fn each_rule_matches_at_its_boundary() {
    let defaults = Facts::default;
    let half = PerBillion::from_percent(50).unwrap();
    // Columns: description, facts, and the expected verdict, reason code and rule.
    let rows: Vec<Row<'_>> = vec![
        // R10 allows a call that no other rule matches.
        (
            "R10 nothing set",
            defaults(),
            Allow,
            "within_thresholds",
            Rule::R10,
        ),
        // The kill switch (K1) and ended sessions (K2).
        (
            "K1 halt",
            Facts {
                halt: Some(HaltScope::Global),
                ..defaults()
            },
            Deny,
            "run_halted:global",
            Rule::K1,
        ),
        (
            "K1 pause",
            Facts {
                pause: Some(HaltScope::Agent),
                ..defaults()
            },
            Hitl,
            "run_halted:agent",
            Rule::K1,
        ),
        (
            "K2 ended",
            Facts {
                status: Status::Terminated,
                ..defaults()
            },
            Deny,
            "session_terminated",
            Rule::K2,
        ),
        (
            "K2 stale",
            Facts {
                status: Status::Stale,
                ..defaults()
            },
            Deny,
            "session_stale",
            Rule::K2,
        ),
        // Malformed input (R1), an open circuit breaker (R2) and a reused nonce (R3).
        (
            "R1",
            Facts {
                malformed: true,
                ..defaults()
            },
            Deny,
            "policy_violation:malformed_input",
            Rule::R1,
        ),
        (
            "R2",
            Facts {
                circuit_tripped: true,
                ..defaults()
            },
            Deny,
            "circuit_open",
            Rule::R2,
        ),
        (
            "R3",
            Facts {
                nonce_seen: true,
                ..defaults()
            },
            Deny,
            "policy_violation:duplicate_nonce",
            Rule::R3,
        ),
        // A session that is paused for an approval (R4). The arguments are
        // `paused(is_pending_call, decided)`. None of these rows includes the approver's decision
        // itself (the transition).
        (
            "R4 pending call",
            paused(true, false),
            Hitl,
            "hitl_pending",
            Rule::R4,
        ),
        (
            "R4 pending call without a transition",
            paused(true, true),
            Hitl,
            "hitl_pending",
            Rule::R4,
        ),
        (
            "R4 other call",
            paused(false, false),
            Deny,
            "session_paused",
            Rule::R4,
        ),
        (
            "R4 other call after a decision",
            paused(false, true),
            Deny,
            "session_paused",
            Rule::R4,
        ),
        // Delegation (P1), the tool allowlist (P2) and policy rules (P3).
        (
            "P1",
            Facts {
                delegation_failed: Some("scope"),
                ..defaults()
            },
            Deny,
            "delegation:scope",
            Rule::P1,
        ),
        (
            "P2",
            Facts {
                tool_not_allowed: true,
                ..defaults()
            },
            Deny,
            "escalation:tool_not_allowed",
            Rule::P2,
        ),
        (
            "P3",
            Facts {
                policy_denied: Some("p1"),
                ..defaults()
            },
            Deny,
            "policy:p1",
            Rule::P3,
        ),
        (
            "P3 without arguments",
            Facts {
                params_missing: true,
                ..defaults()
            },
            Deny,
            "policy_violation:params_required",
            Rule::P3,
        ),
        (
            "P3 requires approval",
            Facts {
                policy_hitl: Some("p2"),
                ..defaults()
            },
            Hitl,
            "policy:p2",
            Rule::P3,
        ),
        // An exhausted budget (R5) and an estimate above the remaining budget (R5b). The arguments
        // are `budget(limit, available, estimate)`.
        ("R5 at 0", budget(100, 0, 0), Deny, "budget_exhausted", Rule::R5),
        (
            "R5 below 0",
            budget(100, -1, 0),
            Deny,
            "budget_exhausted",
            Rule::R5,
        ),
        (
            "R5 hides R5b",
            budget(100, 0, 5),
            Deny,
            "budget_exhausted",
            Rule::R5,
        ),
        (
            "R5 passes at 1",
            budget(100, 1, 0),
            Allow,
            "within_thresholds",
            Rule::R10,
        ),
        (
            "R5 with a budget of 0",
            budget(0, 0, 0),
            Deny,
            "budget_exhausted",
            Rule::R5,
        ),
        (
            "R5b exact fit passes",
            budget(100, 10, 10),
            Allow,
            "within_thresholds",
            Rule::R10,
        ),
        (
            "R5b one nano over",
            budget(100, 10, 11),
            Deny,
            "budget_overrun",
            Rule::R5b,
        ),
        (
            "R5b maximum estimate",
            budget(1, 1, i64::MAX),
            Deny,
            "budget_overrun",
            Rule::R5b,
        ),
        (
            "R5b no estimate",
            budget(100, 1, 0),
            Allow,
            "within_thresholds",
            Rule::R10,
        ),
        (
            "R5b negative estimate",
            budget(100, 1, i64::MIN),
            Allow,
            "within_thresholds",
            Rule::R10,
        ),
        (
            "R5 disabled budget",
            Facts {
                budget_off: true,
                ..budget(100, 0, 5)
            },
            Allow,
            "within_thresholds",
            Rule::R10,
        ),
        (
            "R5b without a balance",
            Facts {
                estimate: NanoUsd::MAX,
                ..defaults()
            },
            Allow,
            "within_thresholds",
            Rule::R10,
        ),
        // The budgets of parent guards (Q1) and of the organization (Q2).
        (
            "Q1",
            Facts {
                ancestor_denied: Some("g0"),
                ..defaults()
            },
            Deny,
            "parent_guard_denied:g0",
            Rule::Q1,
        ),
        (
            "Q1 in observe mode",
            Facts {
                ancestor_observed: Some("g0"),
                ..defaults()
            },
            Allow,
            "observe:parent_guard_denied:g0",
            Rule::Q1,
        ),
        (
            "Q2",
            Facts {
                organization_exceeded: true,
                ..defaults()
            },
            Deny,
            "organization_quota_exceeded",
            Rule::Q2,
        ),
        // The timeout (Q3), rate limits (Q4) and the limit on total calls (Q5).
        (
            "Q3",
            Facts {
                timed_out: true,
                ..defaults()
            },
            Deny,
            "timeout",
            Rule::Q3,
        ),
        (
            "Q4 rate",
            Facts {
                rate_exceeded: true,
                ..defaults()
            },
            Deny,
            "rate_exceeded",
            Rule::Q4Rate,
        ),
        (
            "Q4 window",
            Facts {
                window_exceeded: true,
                ..defaults()
            },
            Deny,
            "window_exceeded",
            Rule::Q4Window,
        ),
        (
            "Q5",
            Facts {
                total_calls_reached: true,
                ..defaults()
            },
            Deny,
            "global_limit",
            Rule::Q5,
        ),
        // The limit on identical calls (R6). The arguments of `repeated` and `amplified` are the
        // limit and the number of earlier identical calls. `amplified` means that the previous call
        // failed, which lowers the limit by one.
        (
            "R6 third call with limit 3",
            repeated(3, 2),
            Allow,
            "within_thresholds",
            Rule::R10,
        ),
        (
            "R6 fourth call with limit 3",
            repeated(3, 3),
            Deny,
            "max_repeat_exceeded",
            Rule::R6,
        ),
        (
            "R6 limit 0",
            repeated(0, 0),
            Deny,
            "max_repeat_exceeded",
            Rule::R6,
        ),
        (
            "R6 other tool before",
            Facts {
                same_tool: false,
                ..repeated(3, 9)
            },
            Allow,
            "within_thresholds",
            Rule::R10,
        ),
        (
            "R6 off",
            Facts {
                max_repeat: None,
                ..repeated(0, 9)
            },
            Allow,
            "within_thresholds",
            Rule::R10,
        ),
        (
            "R6 amplified",
            amplified(3, 2),
            Deny,
            "max_repeat_exceeded",
            Rule::R6,
        ),
        (
            "R6 amplified, first repeat",
            amplified(3, 1),
            Allow,
            "within_thresholds",
            Rule::R10,
        ),
        (
            "R6 amplified never below one",
            amplified(1, 0),
            Allow,
            "within_thresholds",
            Rule::R10,
        ),
        (
            "R6 amplification does not loosen 0",
            amplified(0, 0),
            Deny,
            "max_repeat_exceeded",
            Rule::R6,
        ),
        (
            "R6 error without amplification",
            Facts {
                error_amplification: false,
                ..amplified(3, 2)
            },
            Allow,
            "within_thresholds",
            Rule::R10,
        ),
        // The loop detectors (Q6).
        (
            "Q6 name",
            Facts {
                name_repeat_exceeded: true,
                ..defaults()
            },
            Deny,
            "name_repeat_exceeded",
            Rule::Q6,
        ),
        (
            "Q6 storm",
            Facts {
                retry_storm: true,
                ..defaults()
            },
            Deny,
            "retry_storm",
            Rule::Q6,
        ),
        (
            "Q6 loop",
            Facts {
                loop_detected: true,
                ..defaults()
            },
            Deny,
            "loop_detected",
            Rule::Q6,
        ),
        // Approval for every call (R7), for a low budget (R8) and for opaque context (R9).
        (
            "R7",
            Facts {
                hitl: HitlRule::Always,
                ..defaults()
            },
            Hitl,
            "hitl_all_calls",
            Rule::R7,
        ),
        (
            "R8 at the threshold",
            Facts {
                hitl: HitlRule::OnThreshold(half),
                ..budget(100, 50, 0)
            },
            Hitl,
            "budget_threshold",
            Rule::R8,
        ),
        (
            "R8 above",
            Facts {
                hitl: HitlRule::OnThreshold(half),
                ..budget(100, 51, 0)
            },
            Allow,
            "within_thresholds",
            Rule::R10,
        ),
        (
            "R8 without a budget",
            Facts {
                hitl: HitlRule::OnThreshold(PerBillion::ONE),
                ..defaults()
            },
            Allow,
            "within_thresholds",
            Rule::R10,
        ),
        (
            "R9",
            Facts {
                opaque: true,
                ..defaults()
            },
            Hitl,
            "fail_closed:opaque_context",
            Rule::R9,
        ),
        // Random denial (X), which starts when less than 20% of the budget remains. The arguments
        // are `with_random_draw(limit, available, random_number)`.
        (
            "X lowest draw",
            with_random_draw(100, 19, 0),
            Deny,
            "probabilistic",
            Rule::X,
        ),
        (
            "X highest draw",
            with_random_draw(100, 19, u32::MAX),
            Allow,
            "within_thresholds",
            Rule::R10,
        ),
        (
            "X not at exactly 20% of the budget",
            with_random_draw(100, 20, 0),
            Allow,
            "within_thresholds",
            Rule::R10,
        ),
        (
            "X only if the verdict would be ALLOW",
            Facts {
                opaque: true,
                ..with_random_draw(100, 19, 0)
            },
            Hitl,
            "fail_closed:opaque_context",
            Rule::R9,
        ),
    ];
    for (name, facts, verdict, reason, rule) in rows {
        let decision = decide(&facts);
        assert_eq!(
            (decision.verdict, &*decision.reason.code(), decision.rule),
            (verdict, reason, rule),
            "{name}"
        );
        assert!(decision.also.is_empty(), "{name}: {:?}", decision.also);
        assert!(!decision.approved, "{name}");
    }
}

#[test]
fn default_trip_policy_matches_the_specification() {
    let tripping = [Rule::P1, Rule::R5, Rule::Q3, Rule::Q5, Rule::R6, Rule::Q6];
    let non_tripping = [
        Rule::K1,
        Rule::K2,
        Rule::R1,
        Rule::R2,
        Rule::R3,
        Rule::R4,
        Rule::P3,
        Rule::P2,
        Rule::R5b,
        Rule::Q1,
        Rule::Q2,
        Rule::Q4Rate,
        Rule::Q4Window,
        Rule::R7,
        Rule::R8,
        Rule::R9,
        Rule::X,
        Rule::R10,
    ];
    tripping
        .iter()
        .for_each(|rule| assert!(rule.trips_by_default(), "{rule:?}"));
    non_tripping
        .iter()
        .for_each(|rule| assert!(!rule.trips_by_default(), "{rule:?}"));
}
