//! From an expression's text to its tree, by recursive descent within the bounds.

use super::tree::{EXPR_BYTES_MAX, EXPR_DEPTH_MAX, EXPR_NODES_MAX, Node, Op, Variable};
use crate::policy::decimal::Decimal;
use crate::policy::value::Scalar;
use crate::signal::Signal;

/// Says where an expression is wrong; the caller fixes the request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("at byte {at}: {why}")]
pub struct InvalidExpr {
    pub at: usize,
    pub why: String,
}

/// The place of a node.
type Parsed = Result<u8, InvalidExpr>;

/// Operators between two operands, those that bind least first.
const LEVELS: [&[Op]; 5] = [
    &[Op::Or],
    &[Op::And],
    &[
        Op::Equal,
        Op::Unequal,
        Op::AtMost,
        Op::AtLeast,
        Op::Less,
        Op::More,
        Op::In,
    ],
    &[Op::Plus, Op::Minus],
    &[Op::Times],
];

pub(super) fn parse(text: &str) -> Result<Vec<Node>, InvalidExpr> {
    if text.len() > EXPR_BYTES_MAX {
        return Err(InvalidExpr {
            at: EXPR_BYTES_MAX,
            why: format!("an expression has at most {EXPR_BYTES_MAX} bytes"),
        });
    }
    let mut parser = Parser {
        length: text.len(),
        rest: text.trim_start(),
        nodes: Vec::new(),
        open: 0,
        item: None,
    };
    let root = parser.binary(&LEVELS)?;
    if !parser.rest.is_empty() {
        return Err(parser.wrong("an operator or the end is expected"));
    }
    if !parser.may_be(root, Type::Bool) {
        return Err(parser.wrong("what stands before this is neither true nor false"));
    }
    Ok(parser.nodes.into_iter().map(|(node, _)| node).collect())
}

/// What a node's value is, where the text says so.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Type {
    Bool,
    Number,
    Text,
    List,
    Object,
}

struct Parser<'t> {
    length: usize,
    /// Without blanks before it.
    rest: &'t str,
    /// With their depths.
    nodes: Vec<(Node, usize)>,
    /// Operands that have begun and not ended.
    open: usize,
    /// What the item of the `all` or `exists` around here is called.
    item: Option<&'t str>,
}

impl<'t> Parser<'t> {
    fn binary(&mut self, levels: &[&[Op]]) -> Parsed {
        let Some((ops, tighter)) = levels.split_first() else {
            return self.unary();
        };
        let mut left = self.binary(tighter)?;
        while let Some(op) = ops.iter().copied().find(|op| self.take(op.as_str())) {
            let mut operands = vec![left, self.binary(tighter)?];
            // A long row of alternatives is not deep.
            while matches!(op, Op::Or | Op::And) && self.take(op.as_str()) {
                operands.push(self.binary(tighter)?);
            }
            left = self.apply(op, operands)?;
        }
        Ok(left)
    }

    fn unary(&mut self) -> Parsed {
        self.open += 1;
        self.within_depth(self.open)?;
        let node = match [Op::Not, Op::Minus].into_iter().find(|op| self.take(op.as_str())) {
            Some(op) => self.unary().and_then(|operand| self.apply(op, vec![operand])),
            None => self.member(),
        };
        self.open -= 1;
        node
    }

    fn member(&mut self) -> Parsed {
        let mut node = self.primary()?;
        loop {
            let key = if self.take("[") {
                self.closed("]")?
            } else if self.take(".") {
                let name = self.name()?;
                if self.take("(") {
                    node = self.call(name, vec![node])?;
                    continue;
                }
                self.push(Node::Literal(Scalar::Text(name.to_owned())), 0)?
            } else {
                return Ok(node);
            };
            node = self.apply(Op::Select, vec![node, key])?;
        }
    }

    fn primary(&mut self) -> Parsed {
        if self.take("(") {
            return self.closed(")");
        }
        if self.take("[") {
            let items = self.list("]")?;
            return self.apply(Op::List, items);
        }
        let from = self.rest;
        let node = match self.rest.chars().next() {
            Some(quote @ ('"' | '\'')) => Node::Literal(Scalar::Text(self.text(quote)?)),
            Some('0'..='9') => Node::Literal(Scalar::Number(self.number()?)),
            _ => match self.name()? {
                name if self.take("(") => return self.call(name, Vec::new()),
                "true" => Node::Literal(Scalar::Bool(true)),
                "false" => Node::Literal(Scalar::Bool(false)),
                "null" => Node::Literal(Scalar::Null),
                name if self.item == Some(name) => Node::Item,
                name => Node::Variable(Variable::from_word(name).ok_or_else(|| {
                    self.rest = from;
                    let known: Vec<_> = Variable::ALL.iter().map(|known| known.as_str()).collect();
                    self.wrong(format!(
                        "unknown variable `{name}`; there are {}",
                        known.join(", ")
                    ))
                })?),
            },
        };
        self.push(node, 1)
    }

    /// Reads what follows the bracket of a function; that of a method has its first operand already.
    fn call(&mut self, name: &str, mut operands: Vec<u8>) -> Parsed {
        let (op, wanted) = match Op::from_word(name) {
            Some(op @ (Op::All | Op::Exists)) if !operands.is_empty() => {
                if self.item.is_some() {
                    return Err(self.wrong("`all` and `exists` do not stand inside one another"));
                }
                self.item = Some(self.name()?);
                self.expect(",")?;
                operands.push(self.closed(")")?);
                self.item = None;
                return self.apply(op, operands);
            }
            Some(Op::Has) if operands.is_empty() => {
                let field = self.closed(")")?;
                let Some((Node::Apply(op @ Op::Select, _), _)) = self.nodes.last_mut() else {
                    return Err(self.wrong("`has` takes a field, as in has(args.amount)"));
                };
                *op = Op::Has;
                return Ok(field);
            }
            Some(op @ (Op::Size | Op::Lower)) => (op, 1),
            Some(op @ (Op::StartsWith | Op::EndsWith | Op::Contains | Op::Glob)) => (op, 2),
            _ => return Err(self.wrong(format!("unknown function `{name}`"))),
        };
        operands.extend(self.list(")")?);
        if operands.len() != wanted {
            return Err(self.wrong(format!(
                "`{name}` has {wanted} operands, the one before its dot included"
            )));
        }
        self.apply(op, operands)
    }

    fn closed(&mut self, end: &str) -> Parsed {
        let inner = self.binary(&LEVELS)?;
        self.expect(end).map(|()| inner)
    }

    fn list(&mut self, end: &str) -> Result<Vec<u8>, InvalidExpr> {
        let mut items = Vec::new();
        while !self.take(end) {
            items.push(self.binary(&LEVELS)?);
            if !self.take(",") {
                return self.expect(end).map(|()| items);
            }
        }
        Ok(items)
    }

    fn text(&mut self, quote: char) -> Result<String, InvalidExpr> {
        let mut text = String::new();
        let mut letters = self.rest.chars();
        letters.next();
        loop {
            text.push(match letters.next() {
                None => return Err(self.wrong("this text has no end")),
                Some(end) if end == quote => break,
                Some('\\') => match letters.next() {
                    Some('n') => '\n',
                    Some('r') => '\r',
                    Some('t') => '\t',
                    Some(same @ ('\\' | '"' | '\'')) => same,
                    _ => return Err(self.wrong(r#"the escapes of a text are \n \r \t \\ \" \'"#)),
                },
                Some(letter) => letter,
            });
        }
        self.rest = letters.as_str().trim_start();
        Ok(text)
    }

    fn number(&mut self) -> Result<Decimal, InvalidExpr> {
        let mut before = ' ';
        let written = self.span(|c| {
            let is_sign = matches!((std::mem::replace(&mut before, c), c), ('e' | 'E', '+' | '-'));
            is_of_name(c) || c == '.' || is_sign
        });
        Decimal::parse(written).ok_or_else(|| self.wrong("numbers are written as in JSON"))
    }

    fn name(&mut self) -> Result<&'t str, InvalidExpr> {
        if !self
            .rest
            .starts_with(|c: char| is_of_name(c) && !c.is_ascii_digit())
        {
            return Err(self.wrong("a name or a value is expected"));
        }
        Ok(self.span(is_of_name))
    }

    fn span(&mut self, goes_on: impl FnMut(char) -> bool) -> &'t str {
        let after = self.rest.trim_start_matches(goes_on);
        let taken = self.rest.strip_suffix(after).unwrap_or_default();
        self.rest = after.trim_start();
        taken
    }

    fn take(&mut self, token: &str) -> bool {
        let after = self.rest.strip_prefix(token);
        let after = after.filter(|after| !(token.ends_with(is_of_name) && after.starts_with(is_of_name)));
        self.rest = after.map_or(self.rest, str::trim_start);
        after.is_some()
    }

    fn expect(&mut self, token: &str) -> Result<(), InvalidExpr> {
        self.take(token)
            .then_some(())
            .ok_or_else(|| self.wrong(format!("`{token}` is expected")))
    }

    fn apply(&mut self, op: Op, operands: Vec<u8>) -> Parsed {
        if !self.takes(op, &operands) {
            let hint = if op == Op::Contains {
                "; of a list write `item in list`"
            } else {
                ""
            };
            return Err(self.wrong(format!("`{op}` does not take values of these types{hint}")));
        }
        let nodes: Vec<_> = operands
            .iter()
            .filter_map(|place| self.nodes.get(usize::from(*place)))
            .collect();
        if let (
            Op::In,
            [
                (Node::Literal(Scalar::Text(word)), _),
                (Node::Variable(Variable::Signals), _),
            ],
        ) = (op, nodes.as_slice())
            && Signal::from_word(word).is_none()
        {
            return Err(self.wrong("there is no such signal"));
        }
        let depth = nodes.iter().map(|(_, depth)| *depth).max().unwrap_or(0);
        self.push(Node::Apply(op, operands), depth + 1)
    }

    /// Says whether an operator can have a value with these operands.
    fn takes(&self, op: Op, operands: &[u8]) -> bool {
        use Type::{Bool, List, Number, Object, Text};
        let all_of = |types: &[Type]| {
            types
                .iter()
                .any(|one| operands.iter().all(|place| self.may_be(*place, *one)))
        };
        let are = |one, other| matches!(operands, [left, right] if self.may_be(*left, one) && self.may_be(*right, other));
        match op {
            Op::Or | Op::And | Op::Not => all_of(&[Bool]),
            Op::Equal | Op::Unequal => all_of(&[Bool, Number, Text, List]),
            Op::Less | Op::AtMost | Op::More | Op::AtLeast => all_of(&[Bool, Number, Text]),
            Op::Plus => all_of(&[Number, Text, List]),
            Op::Minus | Op::Times => all_of(&[Number]),
            Op::Size => all_of(&[Text, List, Object]),
            Op::StartsWith | Op::EndsWith | Op::Contains | Op::Lower | Op::Glob => all_of(&[Text]),
            Op::Select | Op::Has => are(Object, Text) || are(List, Number),
            Op::In => are(Text, Object) || operands.last().is_some_and(|list| self.may_be(*list, List)),
            Op::All | Op::Exists => are(List, Bool),
            Op::List => true,
        }
    }

    fn may_be(&self, place: u8, wanted: Type) -> bool {
        let Some((node, _)) = self.nodes.get(usize::from(place)) else {
            return false;
        };
        match node {
            Node::Item
            | Node::Literal(Scalar::Null)
            | Node::Variable(Variable::Target)
            | Node::Apply(Op::Select, _) => true,
            Node::Apply(Op::Plus, terms) => {
                wanted != Type::Bool && terms.iter().all(|term| self.may_be(*term, wanted))
            }
            Node::Variable(Variable::Args | Variable::Tags) => wanted == Type::Object,
            Node::Variable(Variable::Signals) | Node::Apply(Op::List, _) => wanted == Type::List,
            Node::Literal(Scalar::Number(_))
            | Node::Variable(Variable::Estimate)
            | Node::Apply(Op::Minus | Op::Times | Op::Size, _) => wanted == Type::Number,
            Node::Literal(Scalar::Text(_)) | Node::Variable(_) | Node::Apply(Op::Lower, _) => {
                wanted == Type::Text
            }
            Node::Literal(Scalar::Bool(_)) | Node::Apply(..) => wanted == Type::Bool,
        }
    }

    fn push(&mut self, node: Node, depth: usize) -> Parsed {
        self.within_depth(depth)?;
        let place = u8::try_from(self.nodes.len())
            .ok()
            .filter(|place| usize::from(*place) < EXPR_NODES_MAX);
        self.nodes.push((node, depth));
        place.ok_or_else(|| self.wrong(format!("an expression has at most {EXPR_NODES_MAX} nodes")))
    }

    fn within_depth(&self, depth: usize) -> Result<(), InvalidExpr> {
        (depth <= EXPR_DEPTH_MAX)
            .then_some(())
            .ok_or_else(|| self.wrong(format!("an expression is at most {EXPR_DEPTH_MAX} deep")))
    }

    fn wrong(&self, why: impl Into<String>) -> InvalidExpr {
        InvalidExpr {
            at: self.length - self.rest.len(),
            why: why.into(),
        }
    }
}

fn is_of_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}
