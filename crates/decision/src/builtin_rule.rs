//! The rules by their names, and what holds of a denial by each.

use minicbor::{Decode, Encode};

crate::numbers! {
    /// Names the rule that answered (docs/internals/specification.md 7).
    pub enum Rule {
        0 K1,
        1 K2,
        2 R1,
        3 R2,
        4 R3,
        5 R4,
        6 P1,
        7 P2,
        8 P3,
        9 R5,
        10 R5b,
        11 Q1,
        12 Q2,
        13 Q3,
        /// The sliding rate.
        14 Q4Rate,
        /// The tool's window.
        15 Q4Window,
        16 Q5,
        17 R6,
        18 Q6,
        19 R7,
        20 R8,
        21 R9,
        22 X,
        23 R10,
    }
}

impl Rule {
    /// Tells whether a denial by this rule trips the session's circuit where the guard says
    /// `behaviour`; for P3 the matched policy rule says it instead.
    pub const fn trips_by_default(self) -> bool {
        match self {
            Rule::P1 | Rule::P2 | Rule::R5 | Rule::Q3 | Rule::Q5 | Rule::R6 | Rule::Q6 => true,
            Rule::K1 | Rule::K2 | Rule::R1 | Rule::R2 | Rule::R3 | Rule::R4 => false,
            Rule::P3 | Rule::R5b | Rule::Q1 | Rule::Q2 | Rule::Q4Rate | Rule::Q4Window => false,
            Rule::R7 | Rule::R8 | Rule::R9 | Rule::X | Rule::R10 => false,
        }
    }

    /// Tells whether a guard that only observes lets this rule pass.
    pub const fn is_observable(self) -> bool {
        match self {
            Rule::P2 | Rule::P3 | Rule::R5 | Rule::R5b | Rule::R6 | Rule::R7 | Rule::R8 | Rule::R9 => true,
            Rule::Q3 | Rule::Q4Rate | Rule::Q4Window | Rule::Q5 | Rule::Q6 | Rule::X => true,
            Rule::K1 | Rule::K2 | Rule::R1 | Rule::R2 | Rule::R3 | Rule::R4 => false,
            Rule::P1 | Rule::Q1 | Rule::Q2 | Rule::R10 => false,
        }
    }

    /// Tells whether `on_deny_rules` may name this rule; never K, R1–R4, P1, Q2 or X.
    pub const fn may_ask_instead(self) -> bool {
        match self {
            Rule::X => false,
            Rule::Q1 => true,
            other => other.is_observable(),
        }
    }
}

/// Holds a set of rules in one word.
#[derive(Encode, Decode, Debug, Clone, Copy, PartialEq, Eq, Default)]
#[cbor(transparent)]
pub struct RuleSet(#[n(0)] u32);

impl RuleSet {
    pub const EMPTY: RuleSet = RuleSet(0);

    pub const fn with(self, rule: Rule) -> RuleSet {
        RuleSet(self.0 | bit(rule))
    }

    /// The rules that are in both.
    #[must_use]
    pub const fn and(self, other: RuleSet) -> RuleSet {
        RuleSet(self.0 & other.0)
    }

    pub const fn contains(self, rule: Rule) -> bool {
        self.0 & bit(rule) != 0
    }
}

const fn bit(rule: Rule) -> u32 {
    1 << rule.number()
}
