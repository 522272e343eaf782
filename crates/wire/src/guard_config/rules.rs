//! Conversion of a guard's policy rules, including their predicates and expressions.
//!
//! A rule has conditions that select tool calls, and an effect: it denies the call, asks for
//! approval, only records a note, or sets a cost. The conditions test the tool name (`tools`), the
//! call's tags (`tags`), its arguments (`when` and `expr`), risks that were detected in the
//! arguments (`signals`), and the session and the tool catalog (`given`).

use haltgate_decision::RuleId;
use haltgate_decision::params::json::Value;
use haltgate_decision::policy::{
    Decimal, Effect, Expr, Predicate, RULE_MESSAGE_MAX, RULES_MAX, Rule, RuleListError, Scalar, TagTest,
    Test, check_rules,
};

use super::catalog::{given, given_message, parse_names};
use super::setting::Setting;
use super::{above_zero, non_empty, parse_list, pattern, patterns, texts, tools};
use crate::money;
use crate::proto::shackle::v1 as proto;
use crate::validate::{ValidationError, id, max_items, parse_enum, reject, visible_name};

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
        tags: parse_list("tags", &rule.tags, |tag| {
            Ok(TagTest {
                key: tag.key.clone(),
                pattern: pattern("matches", &tag.matches)?,
                match_if_missing: tag.match_if_missing,
            })
        })?,
        when: parse_list("when", &rule.when, predicate)?,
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
                field => field.replace(".test", ".values").into(),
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

/// Parses a test of one argument. The operator determines the number and the type of its values.
fn predicate(predicate: &proto::Predicate) -> Result<Predicate, ValidationError> {
    use proto::PredicateOp as Op;
    let op: Op = parse_enum("op", predicate.op)?;
    let values = predicate.values.as_slice();
    let test = match (op, values) {
        (Op::Unspecified, _) => return reject("op", "is required"),
        (Op::Exists, []) => Test::Exists,
        (Op::Absent, []) => Test::Absent,
        (Op::Exists | Op::Absent, _) => return reject("values", "must be empty for this operator"),
        (Op::OneOf, values) => Test::OneOf(scalars(values)?),
        (Op::NoneOf, values) => Test::NoneOf(scalars(values)?),
        (Op::Equals, [value]) => Test::Equals(scalar(value)?),
        (Op::NotEquals, [value]) => Test::NotEquals(scalar(value)?),
        (Op::LessThan, [value]) => Test::LessThan(decimal(value)?),
        (Op::AtMost, [value]) => Test::AtMost(decimal(value)?),
        (Op::GreaterThan, [value]) => Test::GreaterThan(decimal(value)?),
        (Op::AtLeast, [value]) => Test::AtLeast(decimal(value)?),
        (Op::Matches, [value]) => Test::Matches(pattern("values", value)?),
        (Op::NotMatches, [value]) => Test::NotMatches(pattern("values", value)?),
        (Op::LongerThan, [value]) => Test::LongerThan(
            value
                .parse()
                .map_err(|_| ValidationError::new("values", "must be a length, such as `100`"))?,
        ),
        (
            Op::Equals
            | Op::NotEquals
            | Op::LessThan
            | Op::AtMost
            | Op::GreaterThan
            | Op::AtLeast
            | Op::Matches
            | Op::NotMatches
            | Op::LongerThan,
            _,
        ) => return reject("values", "must have exactly one item for this operator"),
    };
    Ok(Predicate {
        path: predicate.path.clone(),
        test,
    })
}

fn scalars(values: &[String]) -> Result<Vec<Scalar>, ValidationError> {
    values.iter().map(|value| scalar(value)).collect()
}

/// Parses a JSON scalar. The nesting depth is limited to 0, because containers are not allowed.
fn scalar(text: &str) -> Result<Scalar, ValidationError> {
    match Value::parse(text.as_bytes(), 0) {
        Ok(Value::Null) => Ok(Scalar::Null),
        Ok(Value::Bool(flag)) => Ok(Scalar::Bool(flag)),
        Ok(Value::Number(_)) => decimal(text.trim()).map(Scalar::Number),
        Ok(Value::String(text)) => Ok(Scalar::Text(text.into_owned())),
        Ok(Value::Array(_) | Value::Object(_)) | Err(_) => reject(
            "values",
            "must be JSON scalars such as `100`, `\"eu\"`, `true`, `null`",
        ),
    }
}

fn decimal(text: &str) -> Result<Decimal, ValidationError> {
    Decimal::parse(text).ok_or_else(|| {
        ValidationError::new(
            "values",
            format!("must be a JSON number of at most {} characters", Decimal::LEN_MAX),
        )
    })
}

fn rule_message(rule: &Rule) -> proto::Rule {
    let (effect, trips, cost_usd) = match rule.effect {
        Effect::Deny { trips } => (proto::RuleEffect::Deny, trips, 0.0),
        Effect::Ask => (proto::RuleEffect::Ask, false, 0.0),
        Effect::Note => (proto::RuleEffect::Note, false, 0.0),
        Effect::Cost(cost) => (proto::RuleEffect::Cost, false, money::to_dollars(cost)),
    };
    let tag_message = |tag: &TagTest| proto::TagTest {
        key: tag.key.clone(),
        matches: tag.pattern.as_str().to_owned(),
        match_if_missing: tag.match_if_missing,
    };
    proto::Rule {
        id: rule.id.as_str().to_owned(),
        tools: rule.tools.iter().map(|tool| tool.as_str().to_owned()).collect(),
        tags: rule.tags.iter().map(tag_message).collect(),
        when: rule.when.iter().map(to_predicate).collect(),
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

fn to_predicate(predicate: &Predicate) -> proto::Predicate {
    use proto::PredicateOp as Op;
    let one = |value: String| vec![value];
    let (op, values) = match &predicate.test {
        Test::Exists => (Op::Exists, Vec::new()),
        Test::Absent => (Op::Absent, Vec::new()),
        Test::Equals(value) => (Op::Equals, one(to_text(value))),
        Test::NotEquals(value) => (Op::NotEquals, one(to_text(value))),
        Test::OneOf(values) => (Op::OneOf, values.iter().map(to_text).collect()),
        Test::NoneOf(values) => (Op::NoneOf, values.iter().map(to_text).collect()),
        Test::LessThan(limit) => (Op::LessThan, one(limit.to_string())),
        Test::AtMost(limit) => (Op::AtMost, one(limit.to_string())),
        Test::GreaterThan(limit) => (Op::GreaterThan, one(limit.to_string())),
        Test::AtLeast(limit) => (Op::AtLeast, one(limit.to_string())),
        Test::Matches(pattern) => (Op::Matches, one(pattern.to_string())),
        Test::NotMatches(pattern) => (Op::NotMatches, one(pattern.to_string())),
        Test::LongerThan(length) => (Op::LongerThan, one(length.to_string())),
    };
    proto::Predicate {
        path: predicate.path.clone(),
        op: op.into(),
        values,
    }
}

/// Formats a scalar as JSON.
fn to_text(scalar: &Scalar) -> String {
    match scalar {
        Scalar::Text(text) => serde_json::Value::from(text.as_str()).to_string(),
        Scalar::Number(number) => number.to_string(),
        Scalar::Bool(flag) => flag.to_string(),
        Scalar::Null => "null".to_owned(),
    }
}

fn expr(text: &str) -> Result<Expr, ValidationError> {
    let expr = Expr::parse(text).map_err(|invalid| ValidationError::new("expr", invalid.to_string()))?;
    expr.can_be_true()
        .then_some(expr)
        .ok_or_else(|| ValidationError::new("expr", "is false for every call, so the rule would never match"))
}
