//! Builds guards and budgets whose lists are as long as possible.

use haltgate_decision::breaker::session_limits::Rate;
use haltgate_decision::policy::{Effect, LabelTest, Prerequisite, Rule, StateCondition};
use haltgate_decision::tool_catalog::{Catalog, DecisionType, Inspect, Kind, ToolFact};
use haltgate_decision::value::time_zone::TransitionSeries;
use haltgate_decision::{
    Attribute, DurationNs, Keyword, NanoUsd, Pattern, Period, RuleId, TimeZone, ToolPattern,
};
use haltgate_state_machine::command::BudgetSettings;
use haltgate_state_machine::row::budget::{Filter, Unit};
use haltgate_state_machine::row::level::Level;
use haltgate_state_machine::row::price::{ModelPrice, ToolPrice};
use haltgate_state_machine::{Guard, Window};

/// The lists that [`fill`] knows. The first eight consist of patterns and are named after their field.
pub const LISTS: [&str; 16] = [
    "allowed_tools",
    "tool_prices",
    "tools",
    "rules",
    "polling_tools",
    "evidence_tools",
    "allowed_models",
    "model_prices",
    "prerequisites",
    "signals",
    "labels",
    "types",
    "levels",
    "allowlists",
    "messages",
    "windows",
];

/// Returns a guard with five rules, each of which lists `pattern` as a tool `size` times.
pub fn guard_with_rules(pattern: &str, size: usize, variant: usize) -> Guard {
    let rule = |number| Rule {
        tools: vec![ToolPattern::parse(pattern).unwrap(); size],
        ..Rule::new(
            RuleId::parse(&format!("{variant}-{number}")).unwrap(),
            Effect::Note,
        )
    };
    Guard {
        rules: (0..5).map(rule).collect(),
        ..guard_with("windows", pattern, size, variant)
    }
}

/// Fills one list of a guard with `pattern`. `size` is 64 for the maximum length. Different values
/// of `variant` give different lists.
pub fn fill(guard: &mut Guard, list: &str, pattern: &str, size: usize, variant: usize) {
    let (tool, model) = (ToolPattern::parse(pattern).unwrap(), text_pattern(pattern));
    let every_tool = ToolPattern::parse("*").unwrap();
    // An allowlist ends with `*`, so that all of it is read and the call is still allowed.
    let allowed = [vec![tool.clone(); size - 1], vec![every_tool.clone()]].concat();
    let catalog = |entries: Vec<ToolFact>| Some(Catalog(entries.into()));
    let rules = |count: usize, change: &dyn Fn(&mut Rule)| {
        Vec::from_iter((0..count).map(|number| {
            let mut rule = Rule::new(
                RuleId::parse(&format!("{variant}-{number}")).unwrap(),
                Effect::Note,
            );
            change(&mut rule);
            rule
        }))
    };
    match list {
        "windows" => {
            let span = DurationNs::from_secs(1_000 + u64::try_from(variant).unwrap());
            guard.window = Some(Window {
                duration: span,
                max_calls: u32::MAX,
            });
            guard.rate = Some(Rate {
                calls: u32::MAX,
                span,
            });
        }
        "allowed_tools" => guard.allowed_tools = Some(allowed),
        "evidence_tools" => {
            guard.evidence_tools = Some(allowed);
            guard
                .tools
                .get_or_insert_with(|| Catalog([ToolFact::new(every_tool)].into()));
        }
        "polling_tools" => guard.breakers.polling_tools = vec![tool; size],
        "tool_prices" => {
            guard.prices.tools = vec![
                ToolPrice {
                    tool,
                    cost: NanoUsd::new(1)
                };
                size
            ]
        }
        "tools" => guard.tools = catalog(vec![ToolFact::new(tool); size * 4]),
        "allowed_models" => {
            guard.allowed_models = Some([vec![model; size - 1], vec![text_pattern("*")]].concat())
        }
        "model_prices" => {
            guard.prices.models = vec![
                ModelPrice {
                    model,
                    price: guard.prices.other_models
                };
                size
            ]
        }
        "rules" => {
            guard.rules = rules(size * 4, &|rule| {
                rule.tools = vec![tool.clone(); size.div_ceil(pattern.len())]
            })
        }
        "prerequisites" => {
            let not_succeeded = Some(Prerequisite { tool, within: None });
            let given = Some(StateCondition {
                not_succeeded,
                ..StateCondition::default()
            });
            guard.rules = rules(size * 4, &|rule| {
                (rule.given, rule.points) = (given.clone(), Some(1))
            });
        }
        "signals" => guard.rules = rules(size, &|rule| rule.signals = Some(vec![text_pattern("*unl*"); 64])),
        "labels" => {
            let labels = Vec::from_iter(
                keywords(0..16)
                    .into_iter()
                    .map(|label| LabelTest { label, at_least: 1 }),
            );
            let given = variant.is_multiple_of(2).then(|| StateCondition {
                labels,
                ..StateCondition::default()
            });
            guard.rules = rules(size * 4, &|rule| {
                (rule.given, rule.labels) = (given.clone(), Some(keywords(16..32)))
            });
        }
        "types" => {
            let entry = |name: Keyword| ToolFact {
                tool_type: Some(name),
                ..ToolFact::new(every_tool.clone())
            };
            let allow = |name| DecisionType {
                name,
                operations: keywords(0..size),
            };
            guard.tools = catalog(keywords(0..variant % 64 + 1).into_iter().map(entry).collect());
            guard.types = Some(keywords(0..size).into_iter().map(allow).collect());
            guard.allowed_types = Some(keywords(0..size));
        }
        "levels" => {
            let eligible = [vec![model; (size - 1) / 4], vec![text_pattern("*")]].concat();
            let row = |level| Level {
                level,
                approvers: 1,
                eligible: eligible.clone(),
                ..Level::default()
            };
            guard.levels = (1..=16).take(size.div_ceil(4)).map(row).collect();
        }
        "allowlists" => {
            let inspect = Inspect {
                allowlist: vec![model; size * 4],
                ..Inspect::new(vec!["a".into(); 8], Kind::Shell)
            };
            guard.tools = catalog(vec![
                ToolFact {
                    inspect: vec![inspect],
                    ..ToolFact::new(tool)
                };
                size
            ]);
        }
        "messages" => {
            guard.rules = rules(size, &|rule| {
                (rule.effect, rule.message) = (Effect::Ask, Some("m".repeat(480)));
                rule.tools = vec![ToolPattern::parse("ask").unwrap()];
            });
        }
        _ => panic!("unknown list {list}"),
    }
}

pub fn guard_with(list: &str, pattern: &str, size: usize, variant: usize) -> Guard {
    let mut guard = Guard::default();
    fill(&mut guard, list, pattern, size, variant);
    guard
}

/// Returns a budget that counts every call. `size` is 64 for the longest lists.
pub fn budget(number: usize, pattern: &str, size: usize) -> BudgetSettings {
    let count = ((size - 1) / 4).min(14).min(479 / pattern.len());
    let patterns = [vec![text_pattern(pattern); count], vec![text_pattern("*")]].concat();
    let series = TransitionSeries {
        first: 0,
        repeats: 100,
        phase: 0,
        offset_minutes: 60,
    };
    let mut filter = Filter::from([(Attribute::Model, patterns.clone())]);
    if number.is_multiple_of(2) {
        filter.insert(Attribute::Tool, patterns);
    }
    // One row of the index has room for only 32 budgets.
    if number >= 32 {
        filter.insert(
            Attribute::Agent,
            vec![text_pattern(crate::tenant::agent_id().as_str())],
        );
    }
    BudgetSettings {
        amount: Some("10000".into()),
        unit: Some([Unit::Usd, Unit::Tokens, Unit::Calls][number % 3]),
        period: Some(Period::Day),
        filter: Some(filter),
        each: Some(Attribute::Tool),
        max_balances: Some(100_000),
        alerts: Some((1..=32).collect()),
        time_zone: Some(TimeZone {
            name: "Zone".into(),
            initial_offset_minutes: 0,
            transitions: vec![series; size * 4],
        }),
        ..BudgetSettings::default()
    }
}

pub fn keywords(numbers: std::ops::Range<usize>) -> Vec<Keyword> {
    numbers
        .map(|number| Keyword::parse(&number.to_string()).unwrap())
        .collect()
}

fn text_pattern(text: &str) -> Pattern {
    Pattern::parse(text).unwrap()
}
