//! Evaluates the syntax tree of a policy expression for one call.
//!
//! Evaluation terminates without panicking for any tree, including one that the parser would not
//! produce. `None` represents an evaluation error, such as a missing field, a type mismatch or
//! exhausted [`Fuel`].
//!
//! Fuel is a step counter that limits the work spent on one call. The amounts passed to `fuel.take`
//! are rough estimates of the cost.

use std::cmp::Ordering;

use super::syntax_tree::{Node, Op, Variable};
use crate::params::json::is_key;
use crate::policy::decimal::Exact;
use crate::policy::input::{CallContext, CallInput};
use crate::policy::value::Operand;
use crate::value::wildcard_pattern::Pattern;
use crate::work_limit::Fuel;

/// Evaluates the tree. If `call` is `None`, reading a variable is an error, so a successful result
/// is the same for every call.
///
/// The tree is stored as a list in which each node refers to its operands by index. Operands come
/// before the node that uses them, so the last node is the root.
pub(super) fn evaluate(
    nodes: &[Node],
    call: Option<(&CallInput<'_>, &CallContext<'_>)>,
    fuel: &mut Fuel,
) -> Option<bool> {
    let root = u8::try_from(nodes.len().checked_sub(1)?).ok()?;
    Evaluator {
        call,
        fuel,
        item: None,
        name: NameState {
            ambiguous_result: Some(true),
            ..NameState::default()
        },
    }
    .boolean(nodes, root)
}

struct Evaluator<'a> {
    /// The call, or `None` if the expression is evaluated without one.
    call: Option<(&'a CallInput<'a>, &'a CallContext<'a>)>,
    fuel: &'a mut Fuel,
    /// The current value of the loop variable of `all` or `exists`.
    item: Option<Operand<'a>>,
    name: NameState,
}

/// The state for comparing the name of an MCP tool or a model, which has several spellings.
#[derive(Default)]
struct NameState {
    /// The variable that has another spelling than the client sent, and that spelling.
    spelling: Option<(Variable, String)>,
    /// Whether the current comparison has read the variable `tool`.
    read_tool: bool,
    /// Whether the current comparison has read the variable `model`.
    read_model: bool,
    /// The result of a comparison that holds only for an ambiguous spelling. It is the result that
    /// makes the rule match, because such a spelling must never exempt a call. It is `None`, which
    /// is an error, inside another comparison, where either result could do so.
    ambiguous_result: Option<bool>,
}

impl<'a> Evaluator<'a> {
    fn boolean(&mut self, nodes: &'a [Node], index: u8) -> Option<bool> {
        match self.value(nodes, index)? {
            Operand::Bool(boolean) => Some(boolean),
            _ => None,
        }
    }

    /// Evaluates one node. A node can only refer to earlier nodes, which guarantees termination.
    fn value(&mut self, nodes: &'a [Node], index: u8) -> Option<Operand<'a>> {
        self.fuel.take(1)?;
        let (node, earlier_nodes) = nodes.get(..=usize::from(index))?.split_last()?;
        let value = match node {
            Node::Literal(scalar) => scalar.into(),
            Node::Variable(variable) => self.variable(*variable)?,
            Node::Item => self.item.clone()?,
            Node::Apply(op, operands) => self.apply(earlier_nodes, *op, operands)?,
        };
        // One step was already consumed above.
        self.fuel.take(value.fuel_cost() - 1).map(|()| value)
    }

    fn variable(&mut self, variable: Variable) -> Option<Operand<'a>> {
        let (call, context) = self.call?;
        let text = |text: &'a str| Operand::Text(text.into());
        Some(match variable {
            _ if let Some((respelled, name)) = &self.name.spelling
                && *respelled == variable =>
            {
                Operand::Text(name.clone().into())
            }
            Variable::Tool => {
                self.name.read_tool = true;
                text(call.tool.as_str())
            }
            Variable::Args => Operand::from_json(call.params?),
            Variable::Tags => Operand::Tags(call.tags),
            // The list of signals could be incomplete, so a test for an absent signal would be
            // unsafe.
            Variable::Signals if context.is_partial || call.params.is_none() => return None,
            Variable::Signals => {
                let names = context.signals.iter().map(|signal| text(signal.as_str()));
                Operand::List(names.collect())
            }
            // The target is the argument that names what the tool acts on. Follow its key path.
            Variable::Target => match context.target {
                Some(keys) => keys
                    .iter()
                    .try_fold(Operand::from_json(call.params?), |object, key| {
                        self.field(&object, key)?
                    })?,
                None => text(""),
            },
            Variable::Model => {
                self.name.read_model = true;
                text(context.model)
            }
            // The estimate is stored in billionths of a dollar, but expressions use dollars.
            Variable::Estimate => Operand::Number(format!("{}e-9", context.estimate.nanos()).into()),
            Variable::Agent => text(context.agent),
            Variable::Team => text(context.team),
            Variable::User => text(context.user),
            Variable::Org => text(context.organization),
            Variable::Guard => text(context.guard),
        })
    }

    /// Applies an operator to the nodes whose indexes are in `operands`.
    fn apply(&mut self, nodes: &'a [Node], op: Op, operands: &[u8]) -> Option<Operand<'a>> {
        match (op, operands) {
            (Op::Or | Op::And, _) => self
                .short_circuit(op == Op::Or, operands.len(), |evaluator, index| {
                    evaluator.boolean(nodes, *operands.get(index)?)
                })
                .map(Operand::Bool),
            (Op::Exists | Op::All, [list, test]) => {
                let list = self.value(nodes, *list)?;
                let test = |evaluator: &mut Self, index| {
                    evaluator.item = Some(evaluator.list_item(&list, index)?);
                    evaluator.boolean(nodes, *test)
                };
                self.short_circuit(op == Op::Exists, list.length()?, test)
                    .map(Operand::Bool)
            }
            (Op::List, _) => operands
                .iter()
                .map(|item| self.value(nodes, *item))
                .collect::<Option<_>>()
                .map(Operand::List),
            (Op::Not, [only]) => self.negate(|evaluator| evaluator.boolean(nodes, *only)),
            (Op::NotEqual, [left, right]) => {
                self.negate(|evaluator| evaluator.compare(nodes, Op::Equal, *left, *right))
            }
            (Op::Equal | Op::In | Op::StartsWith | Op::EndsWith | Op::Contains | Op::Glob, [left, right]) => {
                self.compare(nodes, op, *left, *right).map(Operand::Bool)
            }
            (_, [only]) => unary(op, &self.value(nodes, *only)?),
            (_, [left, right]) => {
                let (left, right) = (self.value(nodes, *left)?, self.value(nodes, *right)?);
                self.binary(op, &left, &right)
            }
            _ => None,
        }
    }

    /// Evaluates `operand` and returns its negation.
    fn negate(&mut self, operand: impl FnOnce(&mut Self) -> Option<bool>) -> Option<Operand<'a>> {
        let outer = self.name.ambiguous_result;
        self.name.ambiguous_result = outer.map(|result| !result);
        let result = operand(self);
        self.name.ambiguous_result = outer;
        Some(Operand::Bool(!result?))
    }

    /// Evaluates a comparison. If it reads `tool` or `model`, it holds if it does so for any
    /// spelling. Each comparison is tried separately, so an expression can mix the spellings.
    fn compare(&mut self, nodes: &'a [Node], op: Op, left: u8, right: u8) -> Option<bool> {
        let outer = std::mem::take(&mut self.name);
        let result = self.try_spellings(outer.ambiguous_result, |evaluator| {
            let (left, right) = (evaluator.value(nodes, left)?, evaluator.value(nodes, right)?);
            Some(matches!(
                evaluator.binary(op, &left, &right)?,
                Operand::Bool(true)
            ))
        });
        self.name = outer;
        result
    }

    fn try_spellings(
        &mut self,
        ambiguous_result: Option<bool>,
        test: impl Fn(&mut Self) -> Option<bool>,
    ) -> Option<bool> {
        let holds = test(self)?;
        if holds || !(self.name.read_tool || self.name.read_model) {
            return Some(holds);
        }
        let (call, context) = self.call?;
        let tools = self
            .name
            .read_tool
            .then(|| call.tool.other_spellings())
            .into_iter()
            .flatten();
        let tools = tools.map(|(_, name)| (Variable::Tool, name, call.tool.unambiguous_spelling()));
        let aliases = context.model_aliases.filter(|_| self.name.read_model);
        let models = aliases.into_iter().flat_map(|aliases| {
            aliases
                .names()
                .map(|name| (Variable::Model, name.to_owned(), aliases.unprefixed.as_deref()))
        });
        for (variable, spelling, unambiguous) in tools.chain(models) {
            let is_unambiguous = unambiguous == Some(&spelling);
            self.name.spelling = Some((variable, spelling));
            if test(self)? {
                return if is_unambiguous {
                    Some(true)
                } else {
                    ambiguous_result
                };
            }
        }
        Some(false)
    }

    /// Evaluates a logical AND or OR over `count` operands, with the semantics of the Common
    /// Expression Language (CEL).
    ///
    /// `deciding` is true for OR and false for AND. If any operand equals it, that is the result,
    /// even if other operands are errors. For example, `error || true` is true, but
    /// `error || false` is an error.
    fn short_circuit(
        &mut self,
        deciding: bool,
        count: usize,
        operand: impl Fn(&mut Self, usize) -> Option<bool>,
    ) -> Option<bool> {
        let mut otherwise = Some(!deciding);
        for index in 0..count {
            self.fuel.take(1)?;
            match operand(self, index) {
                Some(operand) if operand == deciding => return Some(deciding),
                Some(_) => {}
                None => otherwise = None,
            }
        }
        otherwise
    }

    /// Looks up a key. Returns `Some(None)` if it is absent, and `None` on an error.
    ///
    /// It is an error if the object has the key in a different case, because some tools match keys
    /// case-insensitively and would read a different value.
    fn field(&mut self, object: &Operand<'a>, key: &str) -> Option<Option<Operand<'a>>> {
        if let Operand::Object(fields) = object {
            self.fuel.take(fields.len() * (1 + key.len() / 8))?;
            if fields.iter().any(|(name, _)| name != key && is_key(name, key)) {
                return None;
            }
        }
        object.field(key)
    }

    fn list_item(&mut self, list: &Operand<'a>, index: usize) -> Option<Operand<'a>> {
        let item = list.item(index)?;
        self.fuel.take(item.fuel_cost()).map(|()| item)
    }

    /// Applies a binary operator. `Select` reads a field or a list item, and `Plus` adds numbers or
    /// concatenates strings or lists. The arms that do not return early produce a Boolean.
    fn binary(&mut self, op: Op, left: &Operand<'a>, right: &Operand<'a>) -> Option<Operand<'a>> {
        let result = match (op, left, right) {
            (Op::Select, _, Operand::Text(key)) => return self.field(left, key)?,
            (Op::Select, ..) => return left.item(right.number()?.parse().ok()?),
            (Op::Plus | Op::Minus | Op::Times, ..) if let Some(left) = left.number() => {
                return arithmetic(op, &left, &right.number()?);
            }
            (Op::Plus, Operand::Text(left), Operand::Text(right)) => {
                return Some(Operand::Text(format!("{left}{right}").into()));
            }
            (Op::Plus, ..) => {
                let items = (0..left.length()?)
                    .map(|index| (left, index))
                    .chain((0..right.length()?).map(|index| (right, index)));
                return items
                    .map(|(list, index)| self.list_item(list, index))
                    .collect::<Option<_>>()
                    .map(Operand::List);
            }
            (Op::Has, object, key) | (Op::In, key, object @ (Operand::Object(_) | Operand::Tags(_))) => {
                self.field(object, key.text()?)?.is_some()
            }
            (Op::In, ..) => self.short_circuit(true, right.length()?, |evaluator, index| {
                let item = evaluator.list_item(right, index)?;
                evaluator.equal(left, &item)
            })?,
            (Op::Equal, ..) => self.equal(left, right)?,
            (Op::Less, ..) => left.order(right).map(Ordering::is_lt)?,
            (Op::AtMost, ..) => left.order(right).map(Ordering::is_le)?,
            (Op::Greater, ..) => left.order(right).map(Ordering::is_gt)?,
            (Op::AtLeast, ..) => left.order(right).map(Ordering::is_ge)?,
            (Op::StartsWith, ..) => left.text()?.starts_with(right.text()?),
            (Op::EndsWith, ..) => left.text()?.ends_with(right.text()?),
            (Op::Contains, ..) => left.text()?.contains(right.text()?),
            (Op::Glob, ..) => {
                let pattern = Pattern::parse(right.text()?).ok()?;
                self.fuel
                    .take(pattern.fuel_cost(left.text()?) + pattern.as_str().len())?;
                pattern.matches(left.text()?)
            }
            _ => return None,
        };
        Some(Operand::Bool(result))
    }

    /// Compares two values, and compares lists item by item. Returns `None` if the types differ.
    fn equal(&mut self, left: &Operand<'a>, right: &Operand<'a>) -> Option<bool> {
        match (left.length(), right.length()) {
            (Some(left_length), Some(right_length)) if left_length != right_length => Some(false),
            (Some(length), Some(_)) => self.short_circuit(false, length, |evaluator, index| {
                let left_item = evaluator.list_item(left, index)?;
                let right_item = evaluator.list_item(right, index)?;
                evaluator.equal(&left_item, &right_item)
            }),
            _ => {
                self.fuel.take(left.fuel_cost())?;
                // `equals` accepts null only as its argument, so try both orders.
                left.equals(right).or_else(|| right.equals(left))
            }
        }
    }
}

fn unary<'a>(op: Op, operand: &Operand<'a>) -> Option<Operand<'a>> {
    let count = |count: usize| Some(Operand::Number(count.to_string().into()));
    match (op, operand) {
        (Op::Minus, _) => arithmetic(op, "0", &operand.number()?),
        (Op::Lower, Operand::Text(text)) => Some(Operand::Text(text.to_ascii_lowercase().into())),
        (Op::Size, Operand::Object(fields)) => count(fields.len()),
        (Op::Size, Operand::Tags(tags)) => count(tags.len()),
        (Op::Size, _) => count(operand.size()?),
        _ => None,
    }
}

fn arithmetic<'a>(op: Op, left: &str, right: &str) -> Option<Operand<'a>> {
    let (left, right) = (Exact::parse(left)?, Exact::parse(right)?);
    let result = match op {
        Op::Plus => left.combine(right, i128::checked_add),
        Op::Minus => left.combine(right, i128::checked_sub),
        _ => left.times(right),
    };
    Some(Operand::Number(result?.to_string().into()))
}
