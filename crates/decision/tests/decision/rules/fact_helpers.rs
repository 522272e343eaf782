//! Constructors for the facts (the inputs of a decision) that the test tables use.

use haltgate_decision::Rule;
use haltgate_decision::facts::{
    BudgetFacts, Facts, HitlRule, HumanDecision, ProbabilisticDraw, Status, Transition,
};
use haltgate_decision::value::digest::Digest;
use haltgate_decision::value::money::{NanoUsd, PerBillion};
use haltgate_decision::verdict::Verdict;

/// A description, the facts, and the expected verdict, reason and rule.
pub type Row<'a> = (&'a str, Facts<'a>, Verdict, &'a str, Rule);

/// Returns the facts of a call with this budget limit, remaining budget and estimated cost, all in
/// nano-USD.
pub fn budget(initial: i64, available: i64, estimate: i64) -> Facts<'static> {
    Facts {
        budget: Some(BudgetFacts {
            initial: NanoUsd::new(initial),
            available: NanoUsd::new(available),
        }),
        estimate: NanoUsd::new(estimate),
        ..Facts::default()
    }
}

/// Returns the facts of a call that follows `repeats` identical calls, under a repeat limit of
/// `max`.
pub fn repeated(max: u32, repeats: u32) -> Facts<'static> {
    Facts {
        max_repeat: Some(max),
        repeats,
        same_tool: true,
        ..Facts::default()
    }
}

/// Like `repeated`, but the previous call failed, which lowers the repeat limit.
pub fn amplified(max: u32, repeats: u32) -> Facts<'static> {
    Facts {
        error_amplification: true,
        last_error_signal: true,
        ..repeated(max, repeats)
    }
}

/// Returns the facts of a call that is subject to random denial. The jitter scales the probability
/// of a denial, and is set to its maximum. A lower `random_number` makes a denial more likely.
pub fn with_random_draw(initial: i64, available: i64, random_number: u32) -> Facts<'static> {
    Facts {
        draw: Some(ProbabilisticDraw {
            random_number,
            jitter: PerBillion::ONE,
        }),
        ..budget(initial, available, 0)
    }
}

/// Returns the facts of a call in a paused session. `is_pending_call` means that this call is the
/// one that awaits approval, and `decided` means that an approver has decided.
pub fn paused(is_pending_call: bool, decided: bool) -> Facts<'static> {
    Facts {
        status: Status::Paused {
            is_pending_call,
            decided,
        },
        ..Facts::default()
    }
}

/// Returns `facts` with every session-level limit exceeded. It also enables two rules that require
/// approval: for every call (`hitl`), and for arguments that cannot be inspected (`opaque`).
pub fn with_limits_exceeded(facts: Facts<'_>) -> Facts<'_> {
    Facts {
        budget: Some(BudgetFacts {
            initial: NanoUsd::new(100),
            available: NanoUsd::ZERO,
        }),
        timed_out: true,
        rate_exceeded: true,
        window_exceeded: true,
        total_calls_reached: true,
        max_repeat: Some(0),
        same_tool: true,
        name_repeat_exceeded: true,
        retry_storm: true,
        loop_detected: true,
        hitl: HitlRule::Always,
        opaque: true,
        ..facts
    }
}

pub fn digest() -> Digest {
    Digest::sha256(b"arguments")
}

/// Returns the facts of a call that has a nonce and a digest, to which an approval can be bound.
pub fn identified_call() -> Facts<'static> {
    Facts {
        nonce: Some(1),
        digest: Some(digest()),
        ..Facts::default()
    }
}

/// Returns a `Transition`, which records an approver's decision, that is not bound to any call.
pub fn transition(decision: HumanDecision) -> Transition {
    Transition {
        decision,
        original_nonce: None,
        original_digest: None,
        successor_nonce: None,
        successor_digest: None,
        terminal: None,
        resume_attempt: false,
    }
}

/// Returns an approval that is bound to `identified_call`.
pub fn approval() -> Transition {
    Transition {
        original_nonce: Some(1),
        original_digest: Some(digest()),
        ..transition(HumanDecision::Approve)
    }
}

/// Returns the facts of `identified_call` when it is retried after it has received `approval`.
pub fn approved_call(approval: &Transition) -> Facts<'_> {
    Facts {
        status: Status::Paused {
            is_pending_call: true,
            decided: true,
        },
        transition: Some(*approval),
        ..identified_call()
    }
}
