//! Tests the two settings that soften a denial. With `hitl_mode = "on_deny"`, some denials become
//! approval requests. In observe mode, some denials are only recorded and the call is allowed.
//!
//! The rule IDs are grouped by letter: K is the kill switch and session status, R the core rules of
//! the SP/1.0 protocol, P permissions and policy, Q quotas, and X random denial. The variants of
//! `haltgate_decision::Rule` describe each rule.

use haltgate_decision::facts::{Facts, HitlRule, Mode, Status};
use haltgate_decision::verdict::HaltScope;
use haltgate_decision::verdict::Verdict::{self, Allow, Deny, Hitl};
use haltgate_decision::{Rule, RuleSet, decide};

use super::fact_helpers::{Row, budget, paused, with_limits_exceeded, with_random_draw};

#[test]
fn on_deny_requires_approval_only_if_no_other_rule_denies() {
    let on_deny = |facts| Facts {
        hitl: HitlRule::OnDeny,
        ..facts
    };
    // Budget overrun (R5b) always becomes an approval request (`Hitl`). Other rules do only if they
    // are listed, and of the rules in this list, only Q5 is eligible.
    let listed = RuleSet::EMPTY
        .with(Rule::Q5)
        .with(Rule::K1)
        .with(Rule::R2)
        .with(Rule::P1)
        .with(Rule::Q2);
    // Columns: description, facts, and the expected verdict, reason code and rule. The arguments of
    // `budget` are the limit, the available amount and the estimated cost.
    let rows: Vec<Row<'_>> = vec![
        (
            "budget overrun (R5b)",
            on_deny(budget(100, 10, 11)),
            Hitl,
            "budget_overrun",
            Rule::R5b,
        ),
        (
            "exhausted budget (R5) is still denied",
            on_deny(budget(100, 0, 11)),
            Deny,
            "budget_exhausted",
            Rule::R5,
        ),
        (
            "overrun with an exceeded organization quota (Q2)",
            Facts {
                organization_exceeded: true,
                ..on_deny(budget(100, 10, 11))
            },
            Deny,
            "organization_quota_exceeded",
            Rule::Q2,
        ),
        (
            "overrun with a later denial",
            Facts {
                retry_storm: true,
                ..on_deny(budget(100, 10, 11))
            },
            Deny,
            "retry_storm",
            Rule::Q6,
        ),
        (
            "listed rule",
            Facts {
                on_deny_rules: listed,
                total_calls_reached: true,
                ..on_deny(Facts::default())
            },
            Hitl,
            "global_limit",
            Rule::Q5,
        ),
        (
            "listed rule in another mode",
            Facts {
                on_deny_rules: listed,
                total_calls_reached: true,
                ..Facts::default()
            },
            Deny,
            "global_limit",
            Rule::Q5,
        ),
        (
            "kill switch (K1) denies even if listed",
            Facts {
                on_deny_rules: listed,
                halt: Some(HaltScope::Global),
                ..on_deny(Facts::default())
            },
            Deny,
            "run_halted:global",
            Rule::K1,
        ),
        (
            "open circuit breaker (R2) denies even if listed",
            Facts {
                on_deny_rules: listed,
                circuit_tripped: true,
                ..on_deny(Facts::default())
            },
            Deny,
            "circuit_open",
            Rule::R2,
        ),
        (
            "failed delegation (P1) denies even if listed",
            Facts {
                on_deny_rules: listed,
                delegation_failed: Some("x"),
                ..on_deny(Facts::default())
            },
            Deny,
            "delegation:x",
            Rule::P1,
        ),
        (
            "organization quota (Q2) denies even if listed",
            Facts {
                on_deny_rules: listed,
                organization_exceeded: true,
                ..on_deny(Facts::default())
            },
            Deny,
            "organization_quota_exceeded",
            Rule::Q2,
        ),
    ];
    for (name, facts, verdict, reason, rule) in rows {
        let decision = decide(&facts);
        assert_eq!(
            (decision.verdict, &*decision.reason.code(), decision.rule),
            (verdict, reason, rule),
            "{name}"
        );
    }
}

#[test]
fn observe_mode_allows_and_records_observable_rules() {
    let observe = |facts| Facts {
        mode: Mode::Observe,
        ..facts
    };
    let decision = decide(&observe(with_limits_exceeded(Facts::default())));
    assert_eq!(
        (decision.verdict, &*decision.reason.code()),
        (Allow, "observe:budget_exhausted")
    );
    assert_eq!(decision.rule, Rule::R5);
    // `also` contains the reasons of the other rules that matched.
    assert!(
        decision
            .also
            .iter()
            .all(|reason| reason.code().starts_with("observe:"))
    );
    assert_eq!(decision.also.len(), 10);
    // Observe mode softens the first four rules. It has no effect on the others.
    let rows: Vec<(&str, Facts<'_>, Verdict, &str)> = vec![
        (
            "tool not allowed (P2)",
            Facts {
                tool_not_allowed: true,
                ..Facts::default()
            },
            Allow,
            "observe:escalation:tool_not_allowed",
        ),
        (
            "policy rule (P3)",
            Facts {
                policy_denied: Some("p"),
                ..Facts::default()
            },
            Allow,
            "observe:policy:p",
        ),
        (
            "approval for every call (R7)",
            Facts {
                hitl: HitlRule::Always,
                ..Facts::default()
            },
            Allow,
            "observe:hitl_all_calls",
        ),
        (
            "random denial (X)",
            with_random_draw(100, 19, 0),
            Allow,
            "observe:probabilistic",
        ),
        (
            "kill switch (K1)",
            Facts {
                halt: Some(HaltScope::Global),
                ..Facts::default()
            },
            Deny,
            "run_halted:global",
        ),
        (
            "kill switch in pause mode (K1)",
            Facts {
                pause: Some(HaltScope::Global),
                ..Facts::default()
            },
            Hitl,
            "run_halted:global",
        ),
        (
            "inactive session (K2)",
            Facts {
                status: Status::Terminated,
                ..Facts::default()
            },
            Deny,
            "session_terminated",
        ),
        (
            "malformed arguments (R1)",
            Facts {
                malformed: true,
                ..Facts::default()
            },
            Deny,
            "policy_violation:malformed_input",
        ),
        (
            "open circuit breaker (R2)",
            Facts {
                circuit_tripped: true,
                ..Facts::default()
            },
            Deny,
            "circuit_open",
        ),
        (
            "reused nonce (R3)",
            Facts {
                nonce_seen: true,
                ..Facts::default()
            },
            Deny,
            "policy_violation:duplicate_nonce",
        ),
        (
            "waiting for approval (R4)",
            paused(true, false),
            Hitl,
            "hitl_pending",
        ),
        (
            "failed delegation (P1)",
            Facts {
                delegation_failed: Some("x"),
                ..Facts::default()
            },
            Deny,
            "delegation:x",
        ),
        (
            "parent balance (Q1)",
            Facts {
                ancestor_denied: Some("g"),
                ..Facts::default()
            },
            Deny,
            "parent_guard_denied:g",
        ),
        (
            "organization quota (Q2)",
            Facts {
                organization_exceeded: true,
                ..Facts::default()
            },
            Deny,
            "organization_quota_exceeded",
        ),
    ];
    for (name, facts, verdict, reason) in rows {
        let decision = decide(&observe(facts));
        assert_eq!(
            (decision.verdict, &*decision.reason.code()),
            (verdict, reason),
            "{name}"
        );
    }
}
