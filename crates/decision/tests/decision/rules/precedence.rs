//! Tests which rule determines the verdict if several rules match.
//!
//! The rule IDs are grouped by letter: K is the kill switch and session status, R the core rules of
//! the SP/1.0 protocol, P permissions and policy, Q quotas, and X random denial. The variants of
//! `haltgate_decision::Rule` describe each rule.

use haltgate_decision::decide::decide;
use haltgate_decision::facts::{Facts, Status};
use haltgate_decision::verdict::HaltScope;
use haltgate_decision::verdict::Verdict::{self, Allow, Deny, Hitl};

use super::fact_helpers::{approval, approved_call, with_limits_exceeded};

#[test]
fn approval_overrides_only_session_limits() {
    let approval = approval();
    // Each row adds a condition to a call that an approver has approved. Columns: description,
    // facts, expected verdict and reason code. `Hitl` means that the call still needs approval.
    let rows: Vec<(&str, Facts<'_>, Verdict, &str)> = vec![
        (
            "session limits",
            with_limits_exceeded(approved_call(&approval)),
            Allow,
            "hitl_transition:approve",
        ),
        (
            "kill switch (K1)",
            Facts {
                halt: Some(HaltScope::Session),
                ..approved_call(&approval)
            },
            Deny,
            "run_halted:session",
        ),
        (
            "kill switch in pause mode (K1)",
            Facts {
                pause: Some(HaltScope::Global),
                ..approved_call(&approval)
            },
            Hitl,
            "run_halted:global",
        ),
        (
            "inactive session (K2)",
            Facts {
                status: Status::Stale,
                ..approved_call(&approval)
            },
            Deny,
            "session_stale",
        ),
        (
            "malformed arguments (R1)",
            Facts {
                malformed: true,
                ..approved_call(&approval)
            },
            Deny,
            "policy_violation:malformed_input",
        ),
        (
            "open circuit breaker (R2)",
            Facts {
                circuit_tripped: true,
                ..approved_call(&approval)
            },
            Deny,
            "circuit_open",
        ),
        (
            "reused nonce (R3)",
            Facts {
                nonce_seen: true,
                ..approved_call(&approval)
            },
            Deny,
            "policy_violation:duplicate_nonce",
        ),
        (
            "failed delegation (P1)",
            Facts {
                delegation_failed: Some("x"),
                ..approved_call(&approval)
            },
            Deny,
            "delegation:x",
        ),
        (
            "tool not allowed (P2)",
            Facts {
                tool_not_allowed: true,
                ..approved_call(&approval)
            },
            Deny,
            "escalation:tool_not_allowed",
        ),
        (
            "policy rule (P3)",
            Facts {
                policy_denied: Some("p"),
                ..approved_call(&approval)
            },
            Deny,
            "policy:p",
        ),
        (
            "policy rule that requires approval (P3)",
            Facts {
                policy_hitl: Some("p"),
                ..approved_call(&approval)
            },
            Allow,
            "hitl_transition:approve",
        ),
        (
            "parent balance (Q1)",
            Facts {
                ancestor_denied: Some("g"),
                ..approved_call(&approval)
            },
            Deny,
            "parent_guard_denied:g",
        ),
        (
            "organization quota (Q2)",
            Facts {
                organization_exceeded: true,
                ..approved_call(&approval)
            },
            Deny,
            "organization_quota_exceeded",
        ),
    ];
    for (name, facts, verdict, reason) in rows {
        let decision = decide(&facts);
        assert_eq!(
            (decision.verdict, &*decision.reason.code()),
            (verdict, reason),
            "{name}"
        );
        assert_eq!(decision.approved, verdict == Allow, "{name}");
        assert!(decision.also.is_empty(), "{name}: {:?}", decision.also);
    }
}

#[test]
fn first_match_wins_and_later_matches_are_listed_in_order() {
    let everything = with_limits_exceeded(Facts {
        halt: Some(HaltScope::Organization),
        pause: Some(HaltScope::Agent),
        status: Status::Paused {
            is_pending_call: false,
            decided: false,
        },
        malformed: true,
        circuit_tripped: true,
        nonce_seen: true,
        delegation_failed: Some("ttl"),
        tool_not_allowed: true,
        params_missing: true,
        policy_denied: Some("p1"),
        policy_hitl: Some("p2"),
        ancestor_denied: Some("g0"),
        organization_exceeded: true,
        ..Facts::default()
    });
    let decision = decide(&everything);
    // `also` contains the reasons of the rules that matched after the first one.
    let codes: Vec<_> = std::iter::once(&decision.reason)
        .chain(&decision.also)
        .map(|reason| reason.code().into_owned())
        .collect();
    let order = [
        "run_halted:organization",
        "policy_violation:malformed_input",
        "circuit_open",
        "policy_violation:duplicate_nonce",
        "session_paused",
        "delegation:ttl",
        "escalation:tool_not_allowed",
        "policy_violation:params_required",
        "policy:p1",
        "budget_exhausted",
        "parent_guard_denied:g0",
        "organization_quota_exceeded",
        "timeout",
        "rate_exceeded",
        "window_exceeded",
        "global_limit",
        "max_repeat_exceeded",
        "name_repeat_exceeded",
        "retry_storm",
        "loop_detected",
        "hitl_all_calls",
        "fail_closed:opaque_context",
        "policy:p2",
        "run_halted:agent",
    ];
    assert_eq!(codes, order);
}
