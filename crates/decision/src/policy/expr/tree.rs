//! An expression as it is stored.

use crate::policy::value::Scalar;

/// Bytes of an expression's text.
pub const EXPR_BYTES_MAX: usize = 1_024;
pub const EXPR_NODES_MAX: usize = 128;
pub const EXPR_DEPTH_MAX: usize = 16;

crate::stored! {
    pub enum Node {
        0 Literal(Scalar),
        1 Variable(Variable),
        /// The item that `all` or `exists` is at.
        2 Item,
        /// Of the nodes at these places.
        3 Apply(Op, Vec<u8>),
    }
}

crate::string_enum! {
    pub enum Variable {
        0 Tool "tool",
        1 Args "args",
        2 Tags "tags",
        3 Signals "signals",
        4 Target "target",
        5 Model "model",
        6 Estimate "estimate",
        7 Agent "agent",
        8 Org "org",
        9 Guard "guard",
    }

    pub enum Op {
        0 Or "||",
        1 And "&&",
        2 Not "!",
        3 Equal "==",
        4 Unequal "!=",
        5 AtMost "<=",
        6 AtLeast ">=",
        7 Less "<",
        8 More ">",
        9 In "in",
        10 Plus "+",
        11 Minus "-",
        12 Times "*",
        /// A field of an object, or an item of a list.
        13 Select ".",
        14 List "[",
        15 Has "has",
        16 Size "size",
        17 StartsWith "startsWith",
        18 EndsWith "endsWith",
        19 Contains "contains",
        20 Lower "lower",
        21 Glob "glob",
        22 All "all",
        23 Exists "exists",
    }
}
