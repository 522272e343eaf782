//! Expressions: a subset of CEL (docs/cookbook.md). The text is parsed where it is put; what is replicated and run is the tree.

mod eval;
mod parse;
mod tree;

pub use parse::InvalidExpr;

use crate::fuel::Fuel;
use crate::policy::input::{CallContext, CallInput};
use tree::Node;

crate::stored! {
    pub struct Expr {
        /// As it was written: for people alone.
        0 text: String,
        /// Each after those that it is made of, the root last. Being flat, it is read from disk without recursion.
        1 nodes: Vec<Node>,
    }
}

impl Expr {
    /// # Errors
    /// It is not of the subset, is over a bound, or has an operand of the wrong type.
    pub fn parse(text: &str) -> Result<Self, InvalidExpr> {
        Ok(Self {
            nodes: parse::parse(text)?,
            text: text.to_owned(),
        })
    }

    /// Says whether it holds; none where it cannot be judged.
    pub fn holds(&self, asked: &CallInput<'_>, around: &CallContext<'_>, steps: &mut Fuel) -> Option<bool> {
        eval::holds(&self.nodes, Some((asked, around)), steps)
    }

    /// Says whether some call can make it hold, as far as that shows without one.
    pub fn may_hold(&self) -> bool {
        let has_variables = || self.nodes.iter().any(|node| matches!(node, Node::Variable(_)));
        eval::holds(&self.nodes, None, &mut Fuel::default()).unwrap_or_else(has_variables)
    }
}
