//! Conversion of a guard's policy rules, including their expressions.
//!
//! A rule has conditions that select tool calls, and an effect: it denies the call, asks for
//! approval, only records a note, or sets a cost. The conditions test the tool name (`tools`), the
//! call's arguments and tags (`expr`), risks that were detected in the arguments (`signals`), and
//! the session and the tool catalog (`given`).

use haltgate_decision::RuleId;
use haltgate_decision::policy::{
    Effect, Expr, RULE_MESSAGE_MAX, RULES_MAX, Rule, RuleListError, check_rules,
};
use haltgate_protocol::guard_config::catalog::{given, given_message, parse_names};
use haltgate_protocol::guard_config::{above_zero, non_empty, parse_list, patterns, texts, tools};
use haltgate_protocol::money;
use haltgate_protocol::proto::shackle::v1 as proto;
use haltgate_protocol::validate::{ValidationError, id, max_items, parse_enum, reject, visible_name};

use super::setting::Setting;

impl Setting<Vec<proto::Rule>> for Vec<Rule> {
    fn read(field: &'static str, wire: Vec<proto::Rule>, _: Self) -> Result<Self, ValidationError> {
        max_items(field, wire.len(), RULES_MAX)?;
        let rules = parse_list(field, &wire, rule)?;
        match check_rules(&rules) {
            Err(RuleListError::DuplicateId(id)) => {
                reject(field, format!("contains more than one rule with the ID {id}"))
            }
            Err(other) => reject(field, other.to_string()),
            Ok(()) => Ok(rules),
        }
    }

    fn write(&self) -> Vec<proto::Rule> {
        self.iter().map(rule_message).collect()
    }
}

fn rule(rule: &proto::Rule) -> Result<Rule, ValidationError> {
    visible_name("message", &rule.message, 0, RULE_MESSAGE_MAX)?;
    let parsed = Rule {
        id: id("id", RuleId::parse(&rule.id))?,
        tools: tools("tools", &rule.tools)?,
        effect: effect(rule)?,
        signals: non_empty(patterns("signals", &rule.signals)?),
        expr: match rule.expr.as_str() {
            "" => None,
            text => Some(expr(text)?),
        },
        given: rule
            .given
            .as_ref()
            .map(given)
            .transpose()
            .map_err(|invalid| invalid.nested_in("given"))?,
        labels: non_empty(parse_names("labels", &rule.labels)?),
        points: above_zero(rule.points),
        level: above_zero(rule.level),
        message: Some(rule.message.clone()).filter(|message| !message.is_empty()),
        ignore_unresolved: rule.ignore_unresolved.then_some(true),
    };
    match parsed.check() {
        Ok(()) => Ok(parsed),
        Err(error) => Err(ValidationError {
            // `check` names fields of the domain type, so translate them to the message's fields.
            field: match error.field.as_str() {
                "effect" => "cost_usd".into(),
                field => field.to_owned().into(),
            },
            reason: error.requirement.to_owned(),
        }),
    }
}

fn effect(rule: &proto::Rule) -> Result<Effect, ValidationError> {
    let effect = match parse_enum("effect", rule.effect)? {
        // With `trips`, the denial also opens the session's circuit breaker.
        proto::RuleEffect::Deny => Effect::Deny { trips: rule.trips },
        proto::RuleEffect::Ask => Effect::Ask,
        proto::RuleEffect::Note => Effect::Note,
        proto::RuleEffect::Cost => Effect::Cost(money::dollars("cost_usd", rule.cost_usd)?),
    };
    if rule.trips && !matches!(effect, Effect::Deny { .. }) {
        return reject("trips", "is valid only when `effect` is `deny`");
    }
    if rule.cost_usd != 0.0 && !matches!(effect, Effect::Cost(_)) {
        return reject("cost_usd", "is valid only when `effect` is `cost`");
    }
    Ok(effect)
}

fn rule_message(rule: &Rule) -> proto::Rule {
    let (effect, trips, cost_usd) = match rule.effect {
        Effect::Deny { trips } => (proto::RuleEffect::Deny, trips, 0.0),
        Effect::Ask => (proto::RuleEffect::Ask, false, 0.0),
        Effect::Note => (proto::RuleEffect::Note, false, 0.0),
        Effect::Cost(cost) => (proto::RuleEffect::Cost, false, money::to_dollars(cost)),
    };
    proto::Rule {
        id: rule.id.as_str().to_owned(),
        tools: rule.tools.iter().map(|tool| tool.as_str().to_owned()).collect(),
        effect: effect.into(),
        trips,
        cost_usd,
        signals: texts(rule.signals.iter().flatten()),
        expr: rule.expr.as_ref().map_or(String::new(), |expr| expr.text.clone()),
        given: rule.given.as_ref().map(given_message),
        labels: texts(rule.labels.iter().flatten()),
        points: rule.points.unwrap_or(0),
        level: rule.level.unwrap_or(0),
        message: rule.message.clone().unwrap_or_default(),
        ignore_unresolved: rule.ignore_unresolved == Some(true),
    }
}

fn expr(text: &str) -> Result<Expr, ValidationError> {
    let expr = Expr::parse(text).map_err(|invalid| ValidationError::new("expr", invalid.to_string()))?;
    expr.can_be_true()
        .then_some(expr)
        .ok_or_else(|| ValidationError::new("expr", "is false for every call, so the rule would never match"))
}
