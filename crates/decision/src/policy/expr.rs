//! Policy expressions, which use a subset of the Common Expression Language (CEL).
//!
//! An expression is a condition of a policy rule, such as `args.amount > 100`. It is parsed and
//! type-checked once, when the rule is stored. The cluster replicates and evaluates the syntax
//! tree, not the text. `docs/reference/expressions.md` describes the language.

mod eval;
mod parse;
mod syntax_tree;

pub use parse::ExprError;
use syntax_tree::{Node, Variable};

use crate::policy::input::{CallContext, CallInput};
use crate::work_limit::Fuel;

crate::stored! {
    /// A parsed Boolean expression.
    pub struct Expr {
        /// The source text, which is retained only for display.
        0 text: String,
        /// The syntax tree in post-order, with the root last. The flat layout can be decoded
        /// without recursion.
        1 nodes: Vec<Node>,
    }
}

impl Expr {
    /// Parses and type-checks an expression.
    ///
    /// # Errors
    /// Fails if the expression uses unsupported syntax, exceeds a size limit, or has an operand of
    /// the wrong type.
    pub fn parse(text: &str) -> Result<Self, ExprError> {
        Ok(Self {
            nodes: parse::parse(text)?,
            text: text.to_owned(),
        })
    }

    /// Evaluates the expression for a call. Returns `None` if it cannot be evaluated, for example
    /// because a field is missing or the work limit (`fuel`) is exhausted.
    pub fn evaluate(&self, call: &CallInput<'_>, context: &CallContext<'_>, fuel: &mut Fuel) -> Option<bool> {
        eval::evaluate(&self.nodes, Some((call, context)), fuel)
    }

    /// Returns whether the expression reads `model` and nothing that only a tool call has.
    pub(crate) fn is_about_model(&self) -> bool {
        let reads = |variable| self.nodes.contains(&Node::Variable(variable));
        let tool_variables = [
            Variable::Tool,
            Variable::Args,
            Variable::Signals,
            Variable::Target,
        ];
        reads(Variable::Model) && !tool_variables.into_iter().any(reads)
    }

    /// Iterates over the names of the variables that the expression reads.
    pub fn variables(&self) -> impl Iterator<Item = &'static str> {
        self.nodes.iter().filter_map(|node| match node {
            Node::Variable(variable) => Some(variable.as_str()),
            _ => None,
        })
    }

    /// Returns `false` if the expression can be shown never to be true, without evaluating it for a
    /// specific call.
    pub fn can_be_true(&self) -> bool {
        // Without a call, reading a variable is an error. An expression that fails here might
        // therefore succeed for a real call, unless it has no variables and so always fails.
        let has_variables = || self.nodes.iter().any(|node| matches!(node, Node::Variable(_)));
        eval::evaluate(&self.nodes, None, &mut Fuel::default()).unwrap_or_else(has_variables)
    }
}
