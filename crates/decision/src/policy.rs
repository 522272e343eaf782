//! Policy as data: rules that deny, ask, or price a call by its tool, tags and arguments (P3).
//!
//! Rules only tighten. Each is looked at, in order; none switches another off, and one that cannot be
//! judged denies. A rule has two halves: *when* is judged by the proposing node, where the arguments are, and the entry
//! carries the result; *given* is judged at the entry's place in the log.

mod decimal;
mod expr;
mod input;
mod predicate;
mod state_condition;
mod value;

use std::collections::BTreeMap;

pub use decimal::Decimal;
pub use expr::{Expr, InvalidExpr};
pub use input::{CallContext, CallInput};
pub use predicate::{CHOICES_MAX, PATH_MAX, Predicate, TEXT_MAX, Test};
pub use state_condition::{LabelTest, StateCondition};
pub use value::Scalar;

use crate::catalogue::{LEVEL_MAX, Tool};
use crate::fuel::Fuel;
use crate::labels::Labels;
use crate::signal::{Signal, Signals};
use crate::value::id::{RuleId, Word};
use crate::value::money::NanoUsd;
use crate::value::pattern::{Called, Pattern, ToolPattern};

/// A guard has at most this many rules.
pub const RULES_MAX: usize = 64;
/// A rule has at most this many predicates.
pub const PREDICATES_MAX: usize = 16;
/// A rule names at most this many patterns of tools.
pub const TOOLS_MAX: usize = 64;
/// A rule looks at at most this many tags.
pub const TAGS_MAX: usize = 16;
/// A rule gives at most this many points.
pub const POINTS_MAX: u32 = 100;

/// Evaluates rules that ask nothing but tool, tags and predicates; total.
pub fn evaluate(rules: &[Rule], call: &CallInput<'_>) -> Matched {
    Hits::when(rules, call, &CallContext::default(), &mut Fuel::default())
        .matched(rules, call.params.is_some())
}

crate::stored! {
    /// How the rules of one guard stand to a call: a bit for each, by its place.
    #[derive(Copy, Default)]
    pub struct Hits {
        0 hold: u64,
        1 unjudged: u64,
    }
}

impl Hits {
    /// Judges the first halves.
    pub fn when(rules: &[Rule], call: &CallInput<'_>, around: &CallContext<'_>, steps: &mut Fuel) -> Hits {
        let mut hits = Hits::default();
        for (bit, rule) in among(rules, u64::MAX) {
            match rule.when_holds(call, around, steps) {
                Some(true) => hits.hold |= bit,
                Some(false) => {}
                None => hits.unjudged |= bit,
            }
        }
        hits
    }

    /// Keeps the rules whose second half holds.
    #[must_use]
    pub fn given(self, rules: &[Rule], tool: &Tool<'_>, labels: &Labels) -> Hits {
        let holds = |rule: &Rule| rule.given.as_ref().is_none_or(|given| given.holds(tool, labels));
        let kept: u64 = among(rules, self.hold | self.unjudged)
            .filter(|(_, rule)| holds(rule))
            .map(|(bit, _)| bit)
            .sum();
        Hits {
            hold: self.hold & kept,
            unjudged: self.unjudged & kept,
        }
    }

    /// The rules that hold.
    pub fn holding(self, rules: &[Rule]) -> impl Iterator<Item = &Rule> {
        among(rules, self.hold).map(|(_, rule)| rule)
    }

    /// Those that could not be judged.
    pub fn in_doubt(self, rules: &[Rule]) -> impl Iterator<Item = &Rule> {
        among(rules, self.unjudged).map(|(_, rule)| rule)
    }

    /// What follows. Of a call that came without arguments, they are what an unjudged rule lacks.
    pub fn matched(self, rules: &[Rule], has_params: bool) -> Matched {
        let mut matched = Matched::default();
        for (bit, rule) in among(rules, self.hold | self.unjudged) {
            if self.hold & bit != 0 {
                matched.take(rule);
            }
            match (self.unjudged & bit != 0, has_params) {
                (true, true) => matched.deny(RuleId::error(), false),
                (true, false) => matched.params_needed = true,
                (false, _) => {}
            }
        }
        matched
    }
}

/// The rules whose bits are set, each with its bit.
fn among(rules: &[Rule], bits: u64) -> impl Iterator<Item = (u64, &Rule)> {
    (0..RULES_MAX)
        .map(|place| 1 << place)
        .zip(rules)
        .filter(move |(bit, _)| bits & bit != 0)
}

crate::stored! {
    /// Holds what the rules say of one call; the default says nothing.
    #[derive(Default)]
    pub struct Matched {
        /// The first rule that denies and trips the circuit, else the first that denies.
        0 denied: Option<Denied>,
        /// The first rule that asks a person.
        1 asks: Option<RuleId>,
        /// The highest price; the caller takes it where it is above the estimate.
        2 cost: Option<NanoUsd>,
        /// A rule asks about arguments, and there are none (`policy_violation:params_required`).
        3 params_needed: bool,
    }

    /// Names the rule that denies; `error` where one could not be judged.
    pub struct Denied {
        0 rule: RuleId,
        /// The session's circuit opens as well.
        1 trips: bool,
    }
}

impl Matched {
    fn take(&mut self, rule: &Rule) {
        match rule.effect {
            Effect::Deny { trips } => self.deny(rule.id.clone(), trips),
            Effect::Ask => {
                self.asks.get_or_insert_with(|| rule.id.clone());
            }
            Effect::Cost(cost) => self.cost = self.cost.max(Some(cost)),
            Effect::Note => {}
        }
    }

    fn deny(&mut self, rule: RuleId, trips: bool) {
        match &self.denied {
            Some(denied) if denied.trips || !trips => {}
            _ => self.denied = Some(Denied { rule, trips }),
        }
    }
}

crate::stored! {
    /// Holds one rule: where it looks, what must hold, and what follows.
    pub struct Rule {
        0 id: RuleId,
        /// Any of these; empty for every tool.
        1 tools: Vec<ToolPattern>,
        /// All of these.
        2 tags: Vec<TagTest>,
        /// All of these, asked in order up to the first that does not hold, so that `exists amount` can stand
        /// before `amount > 100`. One that cannot be judged makes the call denied by `error`.
        3 when: Vec<Predicate>,
        4 effect: Effect,
        /// The call has a signal that fits any of these. From here on what says nothing is unset, and leaves no byte.
        5 signals: Option<Vec<Pattern>>,
        /// Asked last, where all else of the first half holds.
        6 expr: Option<Expr>,
        7 given: Option<StateCondition>,
        /// What the session gains where it matches.
        8 labels: Option<Vec<Word>>,
        9 points: Option<u32>,
        10 level: Option<u32>,
    }

    /// Looks at one tag. Tags are what the caller says of itself.
    pub struct TagTest {
        0 key: String,
        1 pattern: Pattern,
        /// A call without the tag matches too, so that nobody escapes the rule by leaving the tag out.
        2 match_if_missing: bool,
    }

    /// Says what follows where a rule matches.
    #[derive(Copy)]
    pub enum Effect {
        /// DENY `policy:<rule id>`.
        0 Deny {
            /// The session's circuit opens as well.
            0 trips: bool,
        },
        /// A person is asked.
        1 Ask,
        /// The call is expected to cost at least this.
        2 Cost(NanoUsd),
        /// Nothing but its labels, points and level, and its bit in the record.
        3 Note,
    }
}

impl Rule {
    /// A rule that matches every call.
    pub fn new(id: RuleId, effect: Effect) -> Rule {
        Rule {
            id,
            tools: Vec::new(),
            tags: Vec::new(),
            when: Vec::new(),
            effect,
            signals: None,
            expr: None,
            given: None,
            labels: None,
            points: None,
            level: None,
        }
    }

    /// Says whether [`evaluate`] tells all that follows from it.
    pub fn is_plain(&self) -> bool {
        self.effect != Effect::Note
            && matches!(
                self,
                Rule {
                    signals: None,
                    expr: None,
                    given: None,
                    labels: None,
                    points: None,
                    level: None,
                    ..
                }
            )
    }

    /// Those of a call's signals that it asks for.
    pub fn wanted(&self, signals: Signals) -> Signals {
        let patterns = || self.signals.iter().flatten();
        signals
            .iter()
            .filter(|signal| patterns().any(|pattern| pattern.matches(signal.as_str())))
            .collect()
    }

    /// The labels that it asks for.
    pub fn asks_for(&self) -> impl Iterator<Item = &Word> {
        self.given
            .iter()
            .flat_map(|given| &given.labels)
            .map(|test| &test.label)
    }

    /// The first half; none where it cannot be judged.
    fn when_holds(&self, call: &CallInput<'_>, around: &CallContext<'_>, steps: &mut Fuel) -> Option<bool> {
        // Every effect of a rule tightens.
        let called = Called {
            tool: call.tool,
            any_case: true,
        };
        let named = self.tools.is_empty() || self.tools.iter().any(|pattern| pattern.limits(called));
        if !named || !self.tags.iter().all(|tag| tag.holds(call.tags)) {
            return Some(false);
        }
        if let Some(patterns) = &self.signals
            && self.wanted(around.signals) == Signals::NONE
        {
            // Only what is said of the tool is known where the arguments were not all seen.
            let is_of_tool = |pattern: &Pattern| pattern.as_str().starts_with("tool.");
            return (call.params.is_some() && !around.is_partial || patterns.iter().all(is_of_tool))
                .then_some(false);
        }
        for predicate in &self.when {
            if !predicate.holds(call.params?)? {
                return Some(false);
            }
        }
        self.expr
            .as_ref()
            .map_or(Some(true), |expr| expr.holds(call, around, steps))
    }

    /// Refuses a rule that is out of its bounds, and names the field.
    pub fn check(&self) -> Result<(), InvalidRule> {
        let bounds = [
            (
                "id",
                self.id != RuleId::error(),
                "is not `error`, which names rules that cannot be judged",
            ),
            ("tools", self.tools.len() <= TOOLS_MAX, "has at most 64 patterns"),
            ("tags", self.tags.len() <= TAGS_MAX, "has at most 16 tests"),
            (
                "tags",
                self.tags
                    .iter()
                    .all(|tag| (1..=TEXT_MAX).contains(&tag.key.len())),
                "has keys of 1 to 256 bytes",
            ),
            (
                "when",
                self.when.len() <= PREDICATES_MAX,
                "has at most 16 predicates",
            ),
            (
                "effect",
                !matches!(self.effect, Effect::Cost(cost) if cost <= NanoUsd::ZERO),
                "is a cost above zero",
            ),
            ("points", self.points <= Some(POINTS_MAX), "is at most 100"),
            ("level", self.level <= Some(LEVEL_MAX), "is at most 16"),
        ];
        if let Some((field, _, must)) = bounds.into_iter().find(|(_, holds, _)| !holds) {
            return Err(self.invalid(field.to_owned(), must));
        }
        let is_dead = |pattern: &Pattern| !Signal::ALL.iter().any(|signal| pattern.matches(signal.as_str()));
        if let Some(position) = self.signals.iter().flatten().position(is_dead) {
            return Err(self.invalid(
                format!("signals[{position}]"),
                "fits no signal: docs/cookbook.md lists them",
            ));
        }
        for (position, predicate) in self.when.iter().enumerate() {
            predicate
                .check()
                .map_err(|(part, must)| self.invalid(format!("when[{position}].{part}"), must))?;
        }
        Ok(())
    }

    fn invalid(&self, field: String, must: &'static str) -> InvalidRule {
        InvalidRule {
            rule: self.id.clone(),
            field,
            must,
        }
    }
}

impl TagTest {
    fn holds(&self, tags: &BTreeMap<String, String>) -> bool {
        match tags.get(&self.key) {
            Some(value) => self.pattern.matches(value),
            None => self.match_if_missing,
        }
    }
}

/// Checks a guard's rules, one by one and that each has an id of its own.
pub fn check_rules(rules: &[Rule]) -> Result<(), InvalidRules> {
    if rules.len() > RULES_MAX {
        return Err(InvalidRules::TooMany);
    }
    let mut ids = std::collections::BTreeSet::new();
    for rule in rules {
        rule.check()?;
        if !ids.insert(&rule.id) {
            return Err(InvalidRules::SameId(rule.id.clone()));
        }
    }
    Ok(())
}

/// Names the field of a rule that is wrong; the caller fixes the request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("rule {rule}: {field} {must}")]
pub struct InvalidRule {
    pub rule: RuleId,
    /// As in `when[2].path`, counted from 0.
    pub field: String,
    pub must: &'static str,
}

/// Says why a guard's rules are refused; the caller fixes the request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRules {
    #[error("a guard has at most 64 rules")]
    TooMany,
    #[error("two rules have the id {0}")]
    SameId(RuleId),
    #[error(transparent)]
    Rule(#[from] InvalidRule),
}
