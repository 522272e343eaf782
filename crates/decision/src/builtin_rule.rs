//! Identifiers and properties of the built-in rules.
//!
//! The built-in rules are the fixed checks that [`decide`](crate::decide()) applies to every call.
//! They are distinct from the [policy rules](crate::policy) that users write in a guard. The letter
//! of an identifier gives its group: K for the kill switch and session status, R for the core rules
//! of SP/1.0, P for permissions and policy, Q for quotas, and X for probabilistic denial.

use minicbor::{Decode, Encode};

crate::numbers! {
    /// A built-in rule. Section 7 of `docs/internals/specification.md` defines each of them.
    pub enum Rule {
        /// The kill switch is engaged.
        0 K1,
        /// The session is terminated or stale.
        1 K2,
        /// The arguments are malformed.
        2 R1,
        /// The session's circuit breaker is open.
        3 R2,
        /// The nonce has already been used.
        4 R3,
        /// The session is paused, or an approver's decision applies to the call.
        5 R4,
        /// A delegation or ticket check failed.
        6 P1,
        /// The guard does not allow the model, the tool, its type or its operation.
        7 P2,
        /// A policy rule matched, required arguments are missing, or the call costs too much.
        8 P3,
        /// The outcome of another call is not known, or this call was aborted.
        30 U1,
        /// The budget is exhausted.
        9 R5,
        /// The estimated cost exceeds the remaining budget.
        10 R5b,
        /// A guard or a balance between the session and its organization blocks the call.
        11 Q1,
        /// The organization has no funds, or a budget does not cover the call.
        12 Q2,
        /// The session has timed out.
        13 Q3,
        /// The session has reached its sliding-window rate limit.
        14 Q4Rate,
        /// The tool has reached its call limit for the current window.
        15 Q4Window,
        /// The session has reached its total call limit.
        16 Q5,
        /// The session has made too many consecutive identical calls.
        17 R6,
        /// A loop detector matched.
        18 Q6,
        /// The guard requires approval for every call.
        19 R7,
        /// The remaining budget is at or below the approval threshold.
        20 R8,
        /// The arguments refer to a context that cannot be inspected.
        21 R9,
        /// The call was denied at random because the budget is nearly exhausted.
        22 X,
        /// No other rule matched, so the call is allowed.
        23 R10,
    }
}

impl Rule {
    /// Returns whether a denial by this rule trips the session's circuit breaker under the default
    /// trip policy. For P3, the policy rule that matched decides this instead.
    pub const fn trips_by_default(self) -> bool {
        match self {
            Rule::P1 | Rule::R5 | Rule::Q3 | Rule::Q5 | Rule::R6 | Rule::Q6 => true,
            // A model often tries a tool that it may not use, and then continues with another one.
            Rule::P2 => false,
            Rule::K1 | Rule::K2 | Rule::R1 | Rule::R2 | Rule::R3 | Rule::R4 | Rule::U1 => false,
            Rule::P3 | Rule::R5b | Rule::Q1 | Rule::Q2 | Rule::Q4Rate | Rule::Q4Window => false,
            Rule::R7 | Rule::R8 | Rule::R9 | Rule::X | Rule::R10 => false,
        }
    }

    /// Returns whether a guard in observe mode only records a match of this rule.
    pub const fn is_observable(self) -> bool {
        match self {
            Rule::P2 | Rule::P3 | Rule::R5 | Rule::R5b | Rule::R6 | Rule::R7 | Rule::R8 | Rule::R9 => true,
            Rule::Q3 | Rule::Q4Rate | Rule::Q4Window | Rule::Q5 | Rule::Q6 | Rule::X => true,
            Rule::K1 | Rule::K2 | Rule::R1 | Rule::R2 | Rule::R3 | Rule::R4 | Rule::U1 => false,
            Rule::P1 | Rule::Q1 | Rule::Q2 | Rule::R10 => false,
        }
    }

    /// Returns whether a guard can list this rule in `on_deny_rules`, which turns its denials into
    /// approval requests.
    pub const fn can_require_approval(self) -> bool {
        match self {
            Rule::X => false,
            Rule::Q1 => true,
            other => other.is_observable(),
        }
    }
}

/// A set of built-in rules, stored as a bit mask.
#[derive(Encode, Decode, Debug, Clone, Copy, PartialEq, Eq, Default)]
#[cbor(transparent)]
pub struct RuleSet(#[n(0)] u32);

impl RuleSet {
    /// The empty set.
    pub const EMPTY: RuleSet = RuleSet(0);

    /// Returns this set with `rule` added.
    pub const fn with(self, rule: Rule) -> RuleSet {
        RuleSet(self.0 | bit(rule))
    }

    /// Returns the rules that are in both sets.
    #[must_use]
    pub const fn intersection(self, other: RuleSet) -> RuleSet {
        RuleSet(self.0 & other.0)
    }

    /// Returns the rules that are not in `other`.
    #[must_use]
    pub const fn without(self, other: RuleSet) -> RuleSet {
        RuleSet(self.0 & !other.0)
    }

    /// Returns the rules that are in either set.
    #[must_use]
    pub const fn union(self, other: RuleSet) -> RuleSet {
        RuleSet(self.0 | other.0)
    }

    /// Returns whether `rule` is in the set.
    pub const fn contains(self, rule: Rule) -> bool {
        self.0 & bit(rule) != 0
    }
}

const fn bit(rule: Rule) -> u32 {
    1 << rule.number()
}
