//! Runs a tree. Total for any tree, also one that no parser made: what has no value is `None`.

use std::cmp::Ordering;

use super::tree::{Node, Op, Variable};
use crate::fuel::Fuel;
use crate::params::json::is_key;
use crate::policy::decimal::Exact;
use crate::policy::input::{CallContext, CallInput};
use crate::policy::value::Operand;
use crate::value::pattern::Pattern;

/// Without a call no variable has a value: what is answered then is so of every call.
pub(super) fn holds(
    nodes: &[Node],
    call: Option<(&CallInput<'_>, &CallContext<'_>)>,
    steps: &mut Fuel,
) -> Option<bool> {
    let root = u8::try_from(nodes.len().checked_sub(1)?).ok()?;
    Run {
        call,
        steps,
        item: None,
    }
    .truth(nodes, root)
}

struct Run<'a> {
    call: Option<(&'a CallInput<'a>, &'a CallContext<'a>)>,
    steps: &'a mut Fuel,
    item: Option<Operand<'a>>,
}

impl<'a> Run<'a> {
    fn truth(&mut self, nodes: &'a [Node], place: u8) -> Option<bool> {
        match self.value(nodes, place)? {
            Operand::Bool(truth) => Some(truth),
            _ => None,
        }
    }

    /// A node sees only those before it, so every run ends.
    fn value(&mut self, nodes: &'a [Node], place: u8) -> Option<Operand<'a>> {
        self.steps.take(1)?;
        let (node, before) = nodes.get(..=usize::from(place))?.split_last()?;
        let value = match node {
            Node::Literal(scalar) => scalar.into(),
            Node::Variable(variable) => self.variable(*variable)?,
            Node::Item => self.item.clone()?,
            Node::Apply(op, operands) => self.apply(before, *op, operands)?,
        };
        self.steps.take(value.steps() - 1).map(|()| value)
    }

    fn variable(&mut self, variable: Variable) -> Option<Operand<'a>> {
        let (asked, around) = self.call?;
        let text = |text: &'a str| Operand::Text(text.into());
        Some(match variable {
            Variable::Tool => text(asked.tool.as_str()),
            Variable::Args => Operand::of(asked.params?),
            Variable::Tags => Operand::Tags(asked.tags),
            Variable::Signals if around.is_partial => return None,
            Variable::Signals => asked
                .params
                .map(|_| Operand::List(around.signals.iter().map(|it| text(it.as_str())).collect()))?,
            Variable::Target => match around.target {
                Some(keys) => keys
                    .iter()
                    .try_fold(Operand::of(asked.params?), |at, key| self.field(&at, key)?)?,
                None => text(""),
            },
            Variable::Model => text(around.model),
            Variable::Estimate => Operand::Number(format!("{}e-9", around.estimate.nanos()).into()),
            Variable::Agent => text(around.agent),
            Variable::Org => text(around.organization),
            Variable::Guard => text(around.guard),
        })
    }

    fn apply(&mut self, nodes: &'a [Node], op: Op, operands: &[u8]) -> Option<Operand<'a>> {
        match (op, operands) {
            (Op::Or | Op::And, _) => self
                .decided_by(op == Op::Or, operands.len(), |run, place| {
                    run.truth(nodes, *operands.get(place)?)
                })
                .map(Operand::Bool),
            (Op::Exists | Op::All, [list, test]) => {
                let list = self.value(nodes, *list)?;
                let test = |run: &mut Self, place| {
                    run.item = Some(run.item_of(&list, place)?);
                    run.truth(nodes, *test)
                };
                self.decided_by(op == Op::Exists, list.length()?, test)
                    .map(Operand::Bool)
            }
            (Op::List, _) => operands
                .iter()
                .map(|item| self.value(nodes, *item))
                .collect::<Option<_>>()
                .map(Operand::List),
            (_, [only]) => unary(op, &self.value(nodes, *only)?),
            (_, [left, right]) => {
                let (left, right) = (self.value(nodes, *left)?, self.value(nodes, *right)?);
                self.binary(op, &left, &right)
            }
            _ => None,
        }
    }

    /// As CEL has it: one answer that decides does so whatever the others are, errors included.
    fn decided_by(
        &mut self,
        deciding: bool,
        count: usize,
        answer: impl Fn(&mut Self, usize) -> Option<bool>,
    ) -> Option<bool> {
        let mut otherwise = Some(!deciding);
        for place in 0..count {
            self.steps.take(1)?;
            match answer(self, place) {
                Some(answer) if answer == deciding => return Some(deciding),
                Some(_) => {}
                None => otherwise = None,
            }
        }
        otherwise
    }

    /// Where the key is there in another case, nobody knows what the tool reads.
    fn field(&mut self, of: &Operand<'a>, key: &str) -> Option<Option<Operand<'a>>> {
        if let Operand::Object(fields) = of {
            self.steps.take(fields.len() * (1 + key.len() / 8))?;
            fields
                .iter()
                .all(|(name, _)| name == key || !is_key(name, key))
                .then_some(())?;
        }
        of.field(key)
    }

    fn item_of(&mut self, list: &Operand<'a>, place: usize) -> Option<Operand<'a>> {
        let item = list.item(place)?;
        self.steps.take(item.steps()).map(|()| item)
    }

    fn binary(&mut self, op: Op, left: &Operand<'a>, right: &Operand<'a>) -> Option<Operand<'a>> {
        let holds = match (op, left, right) {
            (Op::Select, _, Operand::Text(key)) => return self.field(left, key)?,
            (Op::Select, ..) => return left.item(right.number()?.parse().ok()?),
            (Op::Plus | Op::Minus | Op::Times, ..) if let Some(left) = left.number() => {
                return arithmetic(op, &left, &right.number()?);
            }
            (Op::Plus, Operand::Text(left), Operand::Text(right)) => {
                return Some(Operand::Text(format!("{left}{right}").into()));
            }
            (Op::Plus, ..) => {
                let places = (0..left.length()?)
                    .map(|at| (left, at))
                    .chain((0..right.length()?).map(|at| (right, at)));
                return places
                    .map(|(list, at)| self.item_of(list, at))
                    .collect::<Option<_>>()
                    .map(Operand::List);
            }
            (Op::Has, object, key) | (Op::In, key, object @ (Operand::Object(_) | Operand::Tags(_))) => {
                self.field(object, key.text()?)?.is_some()
            }
            (Op::In, ..) => self.decided_by(true, right.length()?, |run, place| {
                let item = run.item_of(right, place)?;
                run.equal(left, &item)
            })?,
            (Op::Equal, ..) => self.equal(left, right)?,
            (Op::Unequal, ..) => !self.equal(left, right)?,
            (Op::Less, ..) => left.order(right).map(Ordering::is_lt)?,
            (Op::AtMost, ..) => left.order(right).map(Ordering::is_le)?,
            (Op::More, ..) => left.order(right).map(Ordering::is_gt)?,
            (Op::AtLeast, ..) => left.order(right).map(Ordering::is_ge)?,
            (Op::StartsWith, ..) => left.text()?.starts_with(right.text()?),
            (Op::EndsWith, ..) => left.text()?.ends_with(right.text()?),
            (Op::Contains, ..) => left.text()?.contains(right.text()?),
            (Op::Glob, ..) => {
                let pattern = Pattern::parse(right.text()?).ok()?;
                self.steps
                    .take(pattern.steps(left.text()?) + pattern.as_str().len())?;
                pattern.matches(left.text()?)
            }
            _ => return None,
        };
        Some(Operand::Bool(holds))
    }

    fn equal(&mut self, left: &Operand<'a>, right: &Operand<'a>) -> Option<bool> {
        match (left.length(), right.length()) {
            (Some(one), Some(other)) if one != other => Some(false),
            (Some(length), Some(_)) => self.decided_by(false, length, |run, place| {
                let (one, other) = (run.item_of(left, place)?, run.item_of(right, place)?);
                run.equal(&one, &other)
            }),
            _ => {
                self.steps.take(left.steps())?;
                left.equals(right).or_else(|| right.equals(left))
            }
        }
    }
}

fn unary<'a>(op: Op, operand: &Operand<'a>) -> Option<Operand<'a>> {
    let count = |count: usize| Some(Operand::Number(count.to_string().into()));
    match (op, operand) {
        (Op::Not, Operand::Bool(truth)) => Some(Operand::Bool(!truth)),
        (Op::Minus, _) => arithmetic(op, "0", &operand.number()?),
        (Op::Lower, Operand::Text(text)) => Some(Operand::Text(text.to_ascii_lowercase().into())),
        (Op::Size, Operand::Object(fields)) => count(fields.len()),
        (Op::Size, Operand::Tags(tags)) => count(tags.len()),
        (Op::Size, _) => count(operand.size()?),
        _ => None,
    }
}

fn arithmetic<'a>(op: Op, left: &str, right: &str) -> Option<Operand<'a>> {
    let (left, right) = (Exact::read(left)?, Exact::read(right)?);
    let result = match op {
        Op::Plus => left.aligned(right, i128::checked_add),
        Op::Minus => left.aligned(right, i128::checked_sub),
        _ => left.times(right),
    };
    Some(Operand::Number(result?.to_string().into()))
}
