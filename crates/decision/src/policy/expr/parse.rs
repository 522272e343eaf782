//! A recursive descent parser and type checker for expressions.
//!
//! An expression is a condition of a policy rule, such as `args.amount > 100 && tool == "pay"`. The
//! language is a subset of the Common Expression Language (CEL).
//!
//! The parser enforces limits on length, depth and node count as it runs, so untrusted input cannot
//! overflow the stack.

use super::syntax_tree::{EXPR_BYTES_MAX, EXPR_DEPTH_MAX, EXPR_NODES_MAX, Node, Op, Variable};
use crate::inspector_signal::Signal;
use crate::policy::decimal::Decimal;
use crate::policy::value::Scalar;

/// An expression is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("at byte {at}: {message}")]
pub struct ExprError {
    /// The byte offset at which the error was detected.
    pub at: usize,
    /// A description of the error.
    pub message: String,
}

/// The index of a parsed node, or an error.
type NodeResult = Result<u8, ExprError>;

/// The binary operators, from lowest to highest precedence.
const PRECEDENCE: [&[Op]; 5] = [
    &[Op::Or],
    &[Op::And],
    &[
        Op::Equal,
        Op::NotEqual,
        Op::AtMost,
        Op::AtLeast,
        Op::Less,
        Op::Greater,
        Op::In,
    ],
    &[Op::Plus, Op::Minus],
    &[Op::Times],
];

/// Parses an expression into a list of nodes. A node refers to its operands by their indexes in the
/// list. Operands come before the node that uses them, so the last node is the root.
pub(super) fn parse(text: &str) -> Result<Vec<Node>, ExprError> {
    if text.len() > EXPR_BYTES_MAX {
        return Err(ExprError {
            at: EXPR_BYTES_MAX,
            message: format!("the expression is longer than {EXPR_BYTES_MAX} bytes"),
        });
    }
    let mut parser = Parser {
        length: text.len(),
        rest: text.trim_start(),
        nodes: Vec::new(),
        depth: 0,
        item: None,
    };
    let root = parser.binary(&PRECEDENCE)?;
    if !parser.rest.is_empty() {
        return Err(parser.error("expected an operator or the end of the expression"));
    }
    if !parser.may_be(root, Type::Bool) {
        return Err(parser.error("the expression must evaluate to true or false"));
    }
    Ok(parser.nodes.into_iter().map(|(node, _)| node).collect())
}

/// The static type of a node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Type {
    Bool,
    Number,
    Text,
    List,
    Object,
}

struct Parser<'t> {
    /// The length of the whole expression, from which error positions are computed.
    length: usize,
    /// The remaining input, without leading whitespace.
    rest: &'t str,
    /// The parsed nodes, each with the depth of its subtree.
    nodes: Vec<(Node, usize)>,
    /// The current recursion depth, which is the number of unfinished operands.
    depth: usize,
    /// The name of the loop variable, while the parser is inside `all` or `exists`.
    item: Option<&'t str>,
}

impl<'t> Parser<'t> {
    /// Parses binary operators. `levels` lists the permitted operators by increasing precedence.
    fn binary(&mut self, levels: &[&[Op]]) -> NodeResult {
        let Some((ops, higher_levels)) = levels.split_first() else {
            return self.unary();
        };
        let mut left = self.binary(higher_levels)?;
        while let Some(op) = ops.iter().copied().find(|op| self.take(op.as_str())) {
            let mut operands = vec![left, self.binary(higher_levels)?];
            // A chain of `||` or `&&` becomes one node, so that it does not exceed the depth limit.
            while matches!(op, Op::Or | Op::And) && self.take(op.as_str()) {
                operands.push(self.binary(higher_levels)?);
            }
            left = self.apply(op, operands)?;
        }
        Ok(left)
    }

    /// Parses an operand with any number of leading `!` and `-` operators.
    fn unary(&mut self) -> NodeResult {
        self.depth += 1;
        self.check_depth(self.depth)?;
        let node = match [Op::Not, Op::Minus].into_iter().find(|op| self.take(op.as_str())) {
            Some(op) => self.unary().and_then(|operand| self.apply(op, vec![operand])),
            None => self.member(),
        };
        self.depth -= 1;
        node
    }

    /// Parses a primary expression followed by any number of indexes, fields and method calls.
    fn member(&mut self) -> NodeResult {
        let mut node = self.primary()?;
        loop {
            let key = if self.take("[") {
                self.delimited("]")?
            } else if self.take(".") {
                let name = self.name()?;
                if self.take("(") {
                    node = self.call(name, vec![node])?;
                    continue;
                }
                // `a.b` is parsed as `a["b"]`.
                self.push(Node::Literal(Scalar::Text(name.to_owned())), 0)?
            } else {
                return Ok(node);
            };
            node = self.apply(Op::Select, vec![node, key])?;
        }
    }

    /// Parses a literal, a list, a variable, a function call or an expression in parentheses.
    fn primary(&mut self) -> NodeResult {
        if self.take("(") {
            return self.delimited(")");
        }
        if self.take("[") {
            let items = self.list("]")?;
            return self.apply(Op::List, items);
        }
        let start = self.rest;
        let node = match self.rest.chars().next() {
            Some(quote @ ('"' | '\'')) => Node::Literal(Scalar::Text(self.text(quote)?)),
            Some('0'..='9') => Node::Literal(Scalar::Number(self.number()?)),
            _ => match self.name()? {
                name if self.take("(") => return self.call(name, Vec::new()),
                "true" => Node::Literal(Scalar::Bool(true)),
                "false" => Node::Literal(Scalar::Bool(false)),
                "null" => Node::Literal(Scalar::Null),
                name if self.item == Some(name) => Node::Item,
                name => Node::Variable(Variable::from_name(name).ok_or_else(|| {
                    self.rest = start;
                    let variables: Vec<_> = Variable::ALL.iter().map(|variable| variable.as_str()).collect();
                    self.error(format!(
                        "unknown variable `{name}`; the available variables are {}",
                        variables.join(", ")
                    ))
                })?),
            },
        };
        self.push(node, 1)
    }

    /// Parses a function call after its opening parenthesis. For a method call, `operands` already
    /// contains the receiver.
    fn call(&mut self, name: &str, mut operands: Vec<u8>) -> NodeResult {
        let (op, expected) = match Op::from_name(name) {
            Some(op @ (Op::All | Op::Exists)) if !operands.is_empty() => {
                if self.item.is_some() {
                    return Err(self.error("`all` and `exists` cannot be nested"));
                }
                self.item = Some(self.name()?);
                self.expect(",")?;
                operands.push(self.delimited(")")?);
                self.item = None;
                return self.apply(op, operands);
            }
            Some(Op::Has) if operands.is_empty() => {
                // The operand of `has(a.b)` is parsed as an ordinary field access, and that node is
                // then changed into a test for the field's presence.
                let field = self.delimited(")")?;
                let Some((Node::Apply(op @ Op::Select, _), _)) = self.nodes.last_mut() else {
                    return Err(self.error("`has` requires a field, as in has(args.amount)"));
                };
                *op = Op::Has;
                return Ok(field);
            }
            Some(op @ (Op::Size | Op::Lower)) => (op, 1),
            Some(op @ (Op::StartsWith | Op::EndsWith | Op::Contains | Op::Glob)) => (op, 2),
            _ => return Err(self.error(format!("unknown function `{name}`"))),
        };
        operands.extend(self.list(")")?);
        if operands.len() != expected {
            return Err(self.error(format!(
                "`{name}` takes {expected} operand(s), including the value before the dot"
            )));
        }
        self.apply(op, operands)
    }

    /// Parses an expression and the closing token `end`.
    fn delimited(&mut self, end: &str) -> NodeResult {
        let inner = self.binary(&PRECEDENCE)?;
        self.expect(end).map(|()| inner)
    }

    /// Parses comma-separated expressions and the closing token `end`.
    fn list(&mut self, end: &str) -> Result<Vec<u8>, ExprError> {
        let mut items = Vec::new();
        while !self.take(end) {
            items.push(self.binary(&PRECEDENCE)?);
            if !self.take(",") {
                return self.expect(end).map(|()| items);
            }
        }
        Ok(items)
    }

    /// Parses a string literal that starts with `quote`, and decodes its escape sequences.
    fn text(&mut self, quote: char) -> Result<String, ExprError> {
        let mut text = String::new();
        let mut chars = self.rest.chars();
        chars.next();
        loop {
            text.push(match chars.next() {
                None => return Err(self.error("unterminated string")),
                Some(end) if end == quote => break,
                Some('\\') => match chars.next() {
                    Some('n') => '\n',
                    Some('r') => '\r',
                    Some('t') => '\t',
                    Some(same @ ('\\' | '"' | '\'')) => same,
                    _ => return Err(self.error(r#"invalid escape sequence; use \n \r \t \\ \" or \'"#)),
                },
                Some(character) => character,
            });
        }
        self.rest = chars.as_str().trim_start();
        Ok(text)
    }

    /// Parses a number. A sign belongs to the literal only if it follows `e` or `E`, as in `1e-3`.
    fn number(&mut self) -> Result<Decimal, ExprError> {
        let mut previous = ' ';
        let literal = self.take_while(|c| {
            let is_sign = matches!((std::mem::replace(&mut previous, c), c), ('e' | 'E', '+' | '-'));
            is_name_char(c) || c == '.' || is_sign
        });
        Decimal::parse(literal).ok_or_else(|| self.error("invalid number; use JSON notation"))
    }

    fn name(&mut self) -> Result<&'t str, ExprError> {
        let is_name_start = |c: char| is_name_char(c) && !c.is_ascii_digit();
        if !self.rest.starts_with(is_name_start) {
            return Err(self.error("expected a name or a value"));
        }
        Ok(self.take_while(is_name_char))
    }

    fn take_while(&mut self, accept: impl FnMut(char) -> bool) -> &'t str {
        let after = self.rest.trim_start_matches(accept);
        let taken = self.rest.strip_suffix(after).unwrap_or_default();
        self.rest = after.trim_start();
        taken
    }

    /// Consumes `token` if it comes next. A keyword does not match the start of a longer name.
    fn take(&mut self, token: &str) -> bool {
        let after = self.rest.strip_prefix(token);
        let after = after.filter(|after| !(token.ends_with(is_name_char) && after.starts_with(is_name_char)));
        self.rest = after.map_or(self.rest, str::trim_start);
        after.is_some()
    }

    fn expect(&mut self, token: &str) -> Result<(), ExprError> {
        self.take(token)
            .ok_or_else(|| self.error(format!("expected `{token}`")))
    }

    /// Type-checks an operator with its operands and adds it to the tree.
    fn apply(&mut self, op: Op, operands: Vec<u8>) -> NodeResult {
        if !self.accepts(op, &operands) {
            let hint = if op == Op::Contains {
                "; to test whether a list contains an item, write `item in list`"
            } else {
                ""
            };
            return Err(self.error(format!(
                "`{op}` cannot be applied to operands of these types{hint}"
            )));
        }
        let node_at = |index: &u8| self.nodes.get(usize::from(*index));
        let nodes: Vec<_> = operands.iter().filter_map(node_at).collect();
        // Reject a misspelled name in `"name" in signals`, which would otherwise never match.
        if op == Op::In
            && let [(Node::Literal(Scalar::Text(name)), _), (list, _)] = nodes.as_slice()
            && *list == Node::Variable(Variable::Signals)
            && Signal::from_name(name).is_none()
        {
            return Err(self.error("unknown signal; see `haltgate docs signals` for the signal names"));
        }
        let depth = nodes.iter().map(|(_, depth)| *depth).max().unwrap_or(0);
        self.push(Node::Apply(op, operands), depth + 1)
    }

    /// Returns whether the operands can have types that `op` accepts.
    fn accepts(&self, op: Op, operands: &[u8]) -> bool {
        use Type::{Bool, List, Number, Object, Text};
        let all_may_be = |expected: &Type| operands.iter().all(|index| self.may_be(*index, *expected));
        let all_of = |types: &[Type]| types.iter().any(all_may_be);
        let pair_of = |first, second| match operands {
            [left, right] => self.may_be(*left, first) && self.may_be(*right, second),
            _ => false,
        };
        match op {
            Op::Or | Op::And | Op::Not => all_of(&[Bool]),
            Op::Equal | Op::NotEqual => all_of(&[Bool, Number, Text, List]),
            Op::Less | Op::AtMost | Op::Greater | Op::AtLeast => all_of(&[Bool, Number, Text]),
            Op::Plus => all_of(&[Number, Text, List]),
            Op::Minus | Op::Times => all_of(&[Number]),
            Op::Size => all_of(&[Text, List, Object]),
            Op::StartsWith | Op::EndsWith | Op::Contains | Op::Lower | Op::Glob => all_of(&[Text]),
            Op::Select | Op::Has => pair_of(Object, Text) || pair_of(List, Number),
            Op::In => pair_of(Text, Object) || operands.last().is_some_and(|list| self.may_be(*list, List)),
            Op::All | Op::Exists => pair_of(List, Bool),
            Op::List => true,
        }
    }

    /// Returns whether a node can have the type `expected`. The type of an argument is not known
    /// until the call, so it can be any type.
    fn may_be(&self, index: u8, expected: Type) -> bool {
        let Some((node, _)) = self.nodes.get(usize::from(index)) else {
            return false;
        };
        match node {
            Node::Item
            | Node::Literal(Scalar::Null)
            | Node::Variable(Variable::Target)
            | Node::Apply(Op::Select, _) => true,
            Node::Apply(Op::Plus, terms) => {
                expected != Type::Bool && terms.iter().all(|term| self.may_be(*term, expected))
            }
            Node::Variable(Variable::Args | Variable::Tags) => expected == Type::Object,
            Node::Variable(Variable::Signals) | Node::Apply(Op::List, _) => expected == Type::List,
            Node::Literal(Scalar::Number(_))
            | Node::Variable(Variable::Estimate)
            | Node::Apply(Op::Minus | Op::Times | Op::Size, _) => expected == Type::Number,
            Node::Literal(Scalar::Text(_)) | Node::Variable(_) | Node::Apply(Op::Lower, _) => {
                expected == Type::Text
            }
            Node::Literal(Scalar::Bool(_)) | Node::Apply(..) => expected == Type::Bool,
        }
    }

    /// Appends a node whose subtree has the given depth, and returns its index.
    fn push(&mut self, node: Node, depth: usize) -> NodeResult {
        self.check_depth(depth)?;
        let index = u8::try_from(self.nodes.len())
            .ok()
            .filter(|index| usize::from(*index) < EXPR_NODES_MAX);
        self.nodes.push((node, depth));
        index.ok_or_else(|| self.error(format!("the expression has more than {EXPR_NODES_MAX} nodes")))
    }

    fn check_depth(&self, depth: usize) -> Result<(), ExprError> {
        if depth > EXPR_DEPTH_MAX {
            let message = format!("the expression is nested more than {EXPR_DEPTH_MAX} levels deep");
            return Err(self.error(message));
        }
        Ok(())
    }

    fn error(&self, message: impl Into<String>) -> ExprError {
        ExprError {
            at: self.length - self.rest.len(),
            message: message.into(),
        }
    }
}

fn is_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}
