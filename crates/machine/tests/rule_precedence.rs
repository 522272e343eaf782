//! Tests the precedence of the built-in rules with real commands (docs/internals/specification.md,
//! section 7). If two rules match, the higher one determines the verdict and the lower one is
//! listed as a secondary reason.

#![expect(
    clippy::unwrap_used,
    clippy::panic,
    reason = "a panic fails the test and reports its location"
)]

#[path = "properties/log.rs"]
mod log;
#[path = "rule_precedence/world.rs"]
mod world;

use decision::RuleSet;
use decision::breaker::limits::Rate;
use decision::breaker::patterns::{Cycle, Storm};
use decision::policy::{Denied, Effect, Matched, Rule as PolicyRule};
use decision::{ApprovalId, DurationNs, HitlRule, NanoUsd, PerBillion, Rule, RuleId, Verdict};
use machine::command::{Limit, Params, PreExec};
use machine::reply::VerdictReply;
use machine::row::HaltMode;
use machine::{Guard, PauseScope, Window};
use world::{CALL_NUMBER, World, lenient_guard};

/// Describes how to make one rule match: the commands to apply first, and the changes to the guard,
/// the call and the policy rule results.
struct Cause {
    name: &'static str,
    word: &'static str,
    verdict: Verdict,
    /// Whether an approval of the call overrides this rule.
    own: bool,
    /// Whether `on_deny` can turn this denial into an approval request.
    liftable: bool,
    before: fn(&mut World),
    guard: fn(&mut Guard),
    call: fn(&mut PreExec),
    matched: fn(&mut Matched),
}

const DENY: Cause = Cause {
    name: "",
    word: "",
    verdict: Verdict::Deny,
    own: false,
    liftable: false,
    before: |_| {},
    guard: |_| {},
    call: |_| {},
    matched: |_| {},
};
/// The defaults for one of the session's own limits.
const OWN: Cause = Cause {
    own: true,
    liftable: true,
    ..DENY
};
const ASK: Cause = Cause {
    verdict: Verdict::Hitl,
    own: true,
    ..DENY
};

/// The rules in order of precedence, highest first.
#[rustfmt::skip]
const ORDER: [Cause; 28] = [
    Cause { name: "K1", word: "run_halted:global", before: |world| world.engage("global", HaltMode::Halt), ..DENY },
    Cause { name: "K2", word: "session_terminated", before: World::terminate, ..DENY },
    Cause { name: "R1", word: "policy_violation:malformed_input", call: |call| call.params = Params::Malformed, ..DENY },
    Cause { name: "R2", word: "circuit_open", before: World::trip, ..DENY },
    Cause { name: "R3", word: "policy_violation:duplicate_nonce", call: |call| call.nonce = 1, ..DENY },
    Cause { name: "R4", word: "hitl_transition:unbound_authorization", call: |call| call.approval = ApprovalId::parse("apr_none").ok(), ..DENY },
    Cause { name: "P1", word: "delegation:guard_not_permitted", guard: |guard| guard.agents.clear(), ..DENY },
    Cause { name: "P2", word: "escalation:tool_not_allowed", liftable: true, guard: |guard| guard.allowed_tools = Some(Vec::new()), ..DENY },
    Cause { name: "P3 params", word: "policy_violation:params_required", liftable: true, guard: |guard| guard.require_params = true, call: |call| call.params = Params::HashOnly, ..DENY },
    Cause { name: "P3 policy", word: "policy:no-delete", liftable: true, matched: |matched| matched.denied = Some(Denied { rule: RuleId::parse("no-delete").unwrap(), trips: false }), ..DENY },
    Cause { name: "P3 price", word: "call_limit_exceeded", guard: |guard| guard.max_call = Some(NanoUsd::new(4)), ..DENY },
    Cause { name: "R5", word: "budget_exhausted", before: |world| world.fund(&world.own(), Limit::Amount(NanoUsd::new(3))), ..OWN },
    Cause { name: "R5b", word: "budget_overrun", before: |world| world.fund(&world.own(), Limit::Amount(NanoUsd::new(7))), ..OWN },
    Cause { name: "Q1", word: "parent_guard_denied:org/acme/agent/bot-1", liftable: true, before: |world| world.fund("org/acme/agent/bot-1", Limit::Suspended), ..DENY },
    Cause { name: "Q2", word: "organization_quota_exceeded", before: |world| world.fund("org/acme", Limit::Suspended), ..DENY },
    Cause { name: "Q3", word: "timeout", guard: |guard| guard.timeout = Some(DurationNs::ZERO), ..OWN },
    Cause { name: "Q4 rate", word: "rate_exceeded", guard: |guard| guard.rate = Some(Rate { calls: 1, span: DurationNs::from_secs(60) }), ..OWN },
    Cause { name: "Q4 window", word: "window_exceeded", guard: |guard| guard.window = Some(Window { duration: DurationNs::from_secs(60), max_calls: 1 }), ..OWN },
    Cause { name: "Q5", word: "global_limit", guard: |guard| guard.max_total_calls = Some(1), ..OWN },
    Cause { name: "R6", word: "max_repeat_exceeded", guard: |guard| guard.max_repeat_calls = Some(1), ..OWN },
    Cause { name: "Q6 name_repeat", word: "name_repeat_exceeded", guard: |guard| guard.breakers.name_streak = Some(1), ..OWN },
    Cause { name: "Q6 retry_storm", word: "retry_storm", guard: |guard| guard.breakers.storm = Some(Storm { calls: 2, window: 2, progress_aware: false, ..Storm::default() }), ..OWN },
    Cause { name: "Q6 loop", word: "loop_detected", guard: |guard| guard.breakers.cycle = Some(Cycle { longest: 3, rounds: 1 }), ..OWN },
    Cause { name: "R7", word: "hitl_all_calls", guard: |guard| guard.hitl = HitlRule::Always, ..ASK },
    Cause { name: "R8", word: "budget_threshold", guard: |guard| guard.hitl = HitlRule::OnThreshold(PerBillion::ONE), ..ASK },
    Cause { name: "R9", word: "fail_closed:opaque_context", call: |call| call.params = Params::Opaque, ..ASK },
    Cause { name: "P3 asks", word: "policy:ask-first", matched: |matched| matched.approval_rule = RuleId::parse("ask-first").ok(), ..ASK },
    Cause { name: "K1 pause", word: "run_halted:organization", own: false, before: |world| world.engage("org/acme", HaltMode::Pause), ..ASK },
];

/// Random denial, which has the lowest precedence. This setup makes it certain.
#[rustfmt::skip]
const X: Cause = Cause {
    name: "X",
    word: "probabilistic",
    liftable: false,
    before: |world| {
        world.fund(&world.own(), Limit::Amount(NanoUsd::new(1_000_000_003)));
        world.adjust(999_999_999);
    },
    guard: |guard| guard.probabilistic = Some(PerBillion::ONE),
    call: |call| call.estimate = Some(NanoUsd::ZERO),
    ..OWN
};

/// The pairs of rules that cannot match together, with the reason.
const EXCLUSIVE: [(&str, &str, &str); 6] = [
    (
        "R5",
        "R5b",
        "an account is either exhausted or has too little left",
    ),
    ("R7", "R8", "a guard has one HITL mode"),
    ("R1", "P3 params", "missing parameters cannot be malformed"),
    ("R1", "R9", "malformed parameters are not inspected"),
    (
        "P3 params",
        "P3 policy",
        "a rule that denies without reading parameters does not require them",
    ),
    ("P3 params", "R9", "missing parameters are not inspected"),
];

fn exclude_each_other(upper: &Cause, lower: &Cause) -> bool {
    EXCLUSIVE
        .iter()
        .any(|(one, two, _)| (*one, *two) == (upper.name, lower.name))
}

/// Applies the causes, sends the call under test and returns the reply.
fn answer(world: &mut World, causes: &[&Cause], guard: Guard) -> VerdictReply {
    // Start with the lowest rule, because higher causes may end the session or engage a halt.
    for cause in causes.iter().rev() {
        (cause.before)(world);
    }
    let mut guard = guard;
    for cause in causes {
        (cause.guard)(&mut guard);
    }
    // Add a policy rule, so that the call must carry rule results.
    guard.rules = vec![PolicyRule::new(RuleId::parse("a-rule").unwrap(), Effect::Ask)];
    world.put(guard);
    let (mut call, mut matched) = (world.base_call(), Matched::default());
    for cause in causes {
        (cause.call)(&mut call);
        (cause.matched)(&mut matched);
    }
    call.rules = Some(world.facts(matched));
    world.call(call)
}

fn reasons(answer: &VerdictReply) -> Vec<String> {
    std::iter::once(&answer.reason)
        .chain(&answer.also)
        .map(|reason| reason.code().into_owned())
        .collect()
}

#[test]
fn each_rule_matches_on_its_own() {
    for cause in ORDER.iter().chain([&X]) {
        let answer = answer(&mut World::under(Guard::unlimited()), &[cause], lenient_guard());
        assert_eq!(reasons(&answer), [cause.word], "{}", cause.name);
        assert_eq!(answer.verdict, cause.verdict, "{}", cause.name);
    }
    let answer = answer(&mut World::under(Guard::unlimited()), &[], lenient_guard());
    assert_eq!(reasons(&answer), ["within_thresholds"], "R10");
}

#[test]
fn higher_rule_decides_and_lower_rule_is_listed() {
    let mut pairs = 0;
    for (index, upper) in ORDER.iter().enumerate() {
        for lower in ORDER.iter().skip(index + 1) {
            if exclude_each_other(upper, lower) {
                continue;
            }
            let both = [upper, lower];
            let answer = answer(&mut World::under(Guard::unlimited()), &both, lenient_guard());
            let names = (upper.name, lower.name);
            assert_eq!(reasons(&answer), [upper.word, lower.word], "{names:?}");
            assert_eq!(answer.verdict, upper.verdict, "{names:?}");
            pairs += 1;
        }
    }
    assert_eq!(pairs, ORDER.len() * (ORDER.len() - 1) / 2 - EXCLUSIVE.len());
}

/// Rule X is evaluated only if the verdict would otherwise be ALLOW. It is never listed as a
/// secondary reason and overrides only R10.
#[test]
fn random_denial_applies_only_if_no_other_rule_matches() {
    // These rules cannot be combined with X, whose setup needs some remaining budget and a free
    // call.
    let apart = |cause: &&Cause| !matches!(cause.name, "P3 price" | "R5" | "R5b");
    for upper in ORDER.iter().filter(apart) {
        let answer = answer(
            &mut World::under(Guard::unlimited()),
            &[upper, &X],
            lenient_guard(),
        );
        assert_eq!(reasons(&answer), [upper.word], "{}", upper.name);
    }
}

#[test]
fn all_matching_rules_are_listed_in_order() {
    let kept = |cause: &&Cause| !matches!(cause.name, "R5b" | "R8" | "P3 params" | "R9");
    let causes: Vec<_> = ORDER.iter().filter(kept).collect();
    let answer = answer(&mut World::under(Guard::unlimited()), &causes, lenient_guard());
    let order: Vec<_> = causes.iter().map(|cause| cause.word).collect();
    assert_eq!(reasons(&answer), order);
}

/// Returns a world in which the call under test has been approved.
fn approved_world() -> World {
    let mut world = World::under(Guard {
        pause_scope: PauseScope::Call,
        ..Guard::unlimited()
    });
    world.put(Guard {
        hitl: HitlRule::Always,
        ..lenient_guard()
    });
    let pending = world.base_call();
    let answer = world.call(pending);
    world.approve(&answer.approval_id.unwrap());
    world
}

#[test]
fn approval_overrides_only_the_sessions_own_limits() {
    for cause in ORDER.iter().chain([&X]) {
        let mut world = approved_world();
        match cause.name {
            // R4 checks the approval itself.
            "R4" => continue,
            // To make R3 match, allow another call with the same nonce first.
            "R3" => {
                world.put(lenient_guard());
                let other = PreExec {
                    call_number: CALL_NUMBER + 1,
                    ..world.base_call()
                };
                assert_eq!(world.call(other).verdict, Verdict::Allow);
                let answer = answer(&mut world, &[], lenient_guard());
                assert_eq!(reasons(&answer), [cause.word], "R3");
                continue;
            }
            _ => {}
        }
        let answer = answer(&mut world, &[cause], lenient_guard());
        let (verdict, word) = match cause.own {
            true => (Verdict::Allow, "hitl_transition:approve"),
            false => (cause.verdict, cause.word),
        };
        assert_eq!(
            (answer.verdict, answer.reason.code().as_ref()),
            (verdict, word),
            "{}",
            cause.name
        );
        // Ending the session also cancels the approval.
        let also = Vec::from_iter((cause.name == "K2").then_some("hitl_transition:terminal_no_effect"));
        assert_eq!(reasons(&answer).split_off(1), also, "{}", cause.name);
    }
    // The approval also overrides all of the session's own limits at once.
    let own: Vec<_> = ORDER
        .iter()
        .filter(|cause| cause.own && !matches!(cause.name, "R5b" | "R8"))
        .collect();
    let answer = answer(&mut approved_world(), &own, lenient_guard());
    assert_eq!(reasons(&answer), ["hitl_transition:approve"]);
}

#[test]
fn on_deny_requires_approval_only_for_eligible_rules() {
    let every_rule = [
        Rule::K1,
        Rule::K2,
        Rule::R1,
        Rule::R2,
        Rule::R3,
        Rule::R4,
        Rule::P1,
        Rule::P2,
        Rule::P3,
        Rule::R5,
        Rule::R5b,
        Rule::Q1,
        Rule::Q2,
        Rule::Q3,
        Rule::Q4Rate,
        Rule::Q4Window,
        Rule::Q5,
        Rule::R6,
        Rule::Q6,
        Rule::R7,
        Rule::R8,
        Rule::R9,
        Rule::X,
        Rule::R10,
    ];
    let all = every_rule.into_iter().fold(RuleSet::EMPTY, RuleSet::with);
    let on_deny = |guard: Guard, on_deny_rules| Guard {
        hitl: HitlRule::OnDeny,
        on_deny_rules,
        ..guard
    };
    for (rules, listed) in [(all, true), (RuleSet::EMPTY, false)] {
        let denials = ORDER.iter().filter(|cause| cause.verdict == Verdict::Deny);
        for cause in denials.chain([&X]) {
            let mut world = World::under(on_deny(Guard::unlimited(), rules));
            let answer = answer(&mut world, &[cause], on_deny(lenient_guard(), rules));
            let asks = cause.liftable && listed || cause.name == "R5b";
            let verdict = if asks { Verdict::Hitl } else { Verdict::Deny };
            assert_eq!(
                (answer.verdict, reasons(&answer)),
                (verdict, vec![cause.word.to_owned()]),
                "{}",
                cause.name
            );
        }
    }
}

/// An approval request from `on_deny` must never hide a denial that cannot be approved.
#[test]
fn lower_denial_overrides_an_on_deny_approval_request() {
    let on_deny = |guard: Guard| Guard {
        hitl: HitlRule::OnDeny,
        ..guard
    };
    let by_name = |name: &str| ORDER.iter().find(|cause| cause.name == name).unwrap();
    for below in ["Q1", "Q2", "Q3", "Q5", "R6", "Q6 loop"] {
        let mut world = World::under(on_deny(Guard::unlimited()));
        let causes = [by_name("R5b"), by_name(below)];
        let answer = answer(&mut world, &causes, on_deny(lenient_guard()));
        assert_eq!(answer.verdict, Verdict::Deny, "{below}");
        assert_eq!(
            reasons(&answer),
            [by_name(below).word, "budget_overrun"],
            "{below}"
        );
    }
}

/// While a session is paused for an approval, R4 denies other calls, and the pending call stays
/// pending.
#[test]
fn paused_session_denies_other_calls_and_keeps_the_pending_one() {
    let mut world = World::under(Guard::unlimited());
    world.put(Guard {
        hitl: HitlRule::Always,
        pause_scope: PauseScope::Session,
        ..lenient_guard()
    });
    let pending = world.base_call();
    assert_eq!(reasons(&world.call(pending.clone())), ["hitl_all_calls"]);
    let other = PreExec {
        call_number: CALL_NUMBER + 1,
        nonce: CALL_NUMBER + 1,
        ..pending.clone()
    };
    assert_eq!(reasons(&world.call(other)), ["session_paused", "hitl_all_calls"]);
    assert_eq!(reasons(&world.call(pending)), ["hitl_pending"]);
}
