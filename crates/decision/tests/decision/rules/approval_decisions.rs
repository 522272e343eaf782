//! Tests how an approver's decision applies to a call (rule R4 in docs/internals/specification.md,
//! section 7).
//!
//! A `Transition` describes the decision and is bound to a call by the call's nonce and digest. If
//! the approver modified the call, the replacement call is the successor.
//!
//! An approval is *open* until it reaches a terminal (final) state, such as consumed or expired. A
//! call *resumes* if the agent retries it with the approval. `Hitl` means that the call must keep
//! waiting for an approver.

use haltgate_decision::facts::{Facts, HumanDecision, Status, Terminal, Transition};
use haltgate_decision::value::digest::Digest;
use haltgate_decision::verdict::Verdict::{Allow, Deny, Hitl};
use haltgate_decision::{Rule, decide};

use super::fact_helpers::{digest, identified_call, transition};

#[test]
fn approval_checks_run_in_the_specified_order() {
    use HumanDecision as D;
    let bound = Transition {
        original_nonce: Some(1),
        original_digest: Some(digest()),
        ..transition(D::Approve)
    };
    let successor = Transition {
        decision: D::Modify,
        successor_nonce: Some(2),
        successor_digest: Some(digest()),
        terminal: Some(Terminal::Superseded),
        ..bound
    };
    let finished = |terminal| Transition {
        terminal: Some(terminal),
        ..bound
    };
    let resumed = |decision| Transition {
        resume_attempt: true,
        decision,
        ..finished(Terminal::Consumed)
    };
    // Columns: description, nonce of the call, decision, expected verdict, expected reason. The
    // original call has the nonce 1, and its successor has the nonce 2.
    let rows = [
        (
            "unknown decision is checked first",
            1,
            resumed(D::Unknown),
            Deny,
            "hitl_transition:unknown_decision",
        ),
        (
            "resumed and consumed",
            1,
            resumed(D::Approve),
            Deny,
            "policy_violation:duplicate_resume_no_effect",
        ),
        (
            "resumed and rejected",
            1,
            resumed(D::Reject),
            Deny,
            "policy_violation:duplicate_resume_no_effect",
        ),
        (
            "resumed and open",
            1,
            Transition {
                resume_attempt: true,
                ..bound
            },
            Allow,
            "hitl_transition:approve",
        ),
        (
            "reject",
            1,
            Transition {
                decision: D::Reject,
                ..bound
            },
            Deny,
            "hitl_transition:reject",
        ),
        (
            "defer",
            1,
            Transition {
                decision: D::Defer,
                ..bound
            },
            Hitl,
            "hitl_transition:defer_escalate",
        ),
        (
            "escalate",
            1,
            Transition {
                decision: D::Escalate,
                ..bound
            },
            Hitl,
            "hitl_transition:defer_escalate",
        ),
        (
            "modified original",
            1,
            successor,
            Deny,
            "hitl_transition:superseded_original",
        ),
        (
            "modified successor",
            2,
            successor,
            Allow,
            "hitl_transition:modify_successor",
        ),
        (
            "modified, with an unrelated nonce",
            3,
            successor,
            Deny,
            "hitl_transition:nonce_mismatch",
        ),
        (
            "rejected",
            1,
            finished(Terminal::Rejected),
            Deny,
            "hitl_transition:terminal_no_effect",
        ),
        (
            "superseded",
            1,
            finished(Terminal::Superseded),
            Deny,
            "hitl_transition:terminal_no_effect",
        ),
        (
            "consumed",
            1,
            finished(Terminal::Consumed),
            Deny,
            "hitl_transition:terminal_no_effect",
        ),
        (
            "executed",
            1,
            finished(Terminal::Executed),
            Deny,
            "hitl_transition:terminal_no_effect",
        ),
        (
            "expired",
            1,
            finished(Terminal::Expired),
            Deny,
            "hitl_transition:terminal_no_effect",
        ),
        (
            "revoked",
            1,
            finished(Terminal::Revoked),
            Deny,
            "hitl_transition:terminal_no_effect",
        ),
        (
            "cancelled",
            1,
            finished(Terminal::Cancelled),
            Deny,
            "hitl_transition:terminal_no_effect",
        ),
        (
            "nothing bound",
            1,
            transition(D::Approve),
            Deny,
            "hitl_transition:unbound_authorization",
        ),
        (
            "no successor bound",
            2,
            transition(D::Modify),
            Deny,
            "hitl_transition:unbound_authorization",
        ),
        ("other nonce", 2, bound, Deny, "hitl_transition:nonce_mismatch"),
        (
            "other digest",
            1,
            Transition {
                original_digest: Some(Digest::sha256(b"other")),
                ..bound
            },
            Deny,
            "hitl_transition:digest_mismatch",
        ),
        (
            "only the nonce bound",
            1,
            Transition {
                original_digest: None,
                ..bound
            },
            Allow,
            "hitl_transition:approve",
        ),
        (
            "only the digest bound",
            9,
            Transition {
                original_nonce: None,
                ..bound
            },
            Allow,
            "hitl_transition:approve",
        ),
        ("approve", 1, bound, Allow, "hitl_transition:approve"),
    ];
    let statuses = [
        Status::Active,
        Status::Paused {
            is_pending_call: true,
            decided: true,
        },
    ];
    for (name, nonce, transition, verdict, reason) in rows {
        for status in statuses {
            let facts = Facts {
                status,
                transition: Some(transition),
                nonce: Some(nonce),
                ..identified_call()
            };
            let decision = decide(&facts);
            assert_eq!(
                (decision.verdict, &*decision.reason.code()),
                (verdict, reason),
                "{name}"
            );
            assert_eq!(decision.rule, Rule::R4, "{name}");
            assert_eq!(decision.approved, verdict == Allow, "{name}");
        }
    }
    // While the session's status is undecided, the transition is ignored.
    let undecided = Status::Paused {
        is_pending_call: true,
        decided: false,
    };
    let facts = Facts {
        status: undecided,
        transition: Some(bound),
        ..identified_call()
    };
    assert_eq!(decide(&facts).reason.code(), "hitl_pending");
    // A call without a nonce and a digest cannot use a bound approval.
    let unidentified = Facts {
        nonce: None,
        digest: None,
        transition: Some(bound),
        ..identified_call()
    };
    assert_eq!(
        decide(&unidentified).reason.code(),
        "hitl_transition:nonce_mismatch"
    );
    // A reused nonce counts as a duplicate resume if the approval has reached a terminal state.
    let seen = Facts {
        nonce_seen: true,
        transition: Some(successor),
        ..identified_call()
    };
    assert_eq!(
        decide(&seen).reason.code(),
        "policy_violation:duplicate_resume_no_effect"
    );
    // If the approval is still open, a reused nonce is an ordinary replay.
    let seen_open = Facts {
        nonce_seen: true,
        transition: Some(bound),
        ..identified_call()
    };
    assert_eq!(
        decide(&seen_open).reason.code(),
        "policy_violation:duplicate_nonce"
    );
}
