//! The syntax tree of a policy expression, in the form that is stored and replicated.
//!
//! The number before each variant is its index in the CBOR encoding. The string after it is its
//! spelling in an expression.

use crate::policy::value::Scalar;

/// The maximum length of an expression's text, in bytes.
pub const EXPR_BYTES_MAX: usize = 1_024;
/// The maximum number of nodes in an expression.
pub const EXPR_NODES_MAX: usize = 128;
/// The maximum nesting depth of an expression.
pub const EXPR_DEPTH_MAX: usize = 16;

crate::stored! {
    /// A node of the syntax tree.
    pub enum Node {
        0 Literal(Scalar),
        1 Variable(Variable),
        /// The loop variable of the enclosing `all` or `exists`.
        2 Item,
        /// An operator and the indexes of its operands.
        3 Apply(Op, Vec<u8>),
    }
}

crate::string_enum! {
    /// A variable that expressions can read.
    pub enum Variable {
        0 Tool "tool",
        1 Args "args",
        /// The key-value pairs that the agent attached to the call.
        2 Tags "tags",
        /// The names of the inspectors' findings, such as `sql.drop_table`.
        3 Signals "signals",
        /// The argument that names what the tool acts on.
        4 Target "target",
        5 Model "model",
        /// The estimated cost of the call, in dollars.
        6 Estimate "estimate",
        7 Agent "agent",
        8 Org "org",
        /// The ID of the guard (a set of limits and rules) under which the session registered.
        9 Guard "guard",
        10 Team "team",
        11 User "user",
    }

    /// An operator or a built-in function.
    pub enum Op {
        0 Or "||",
        1 And "&&",
        2 Not "!",
        3 Equal "==",
        4 NotEqual "!=",
        5 AtMost "<=",
        6 AtLeast ">=",
        7 Less "<",
        8 Greater ">",
        9 In "in",
        10 Plus "+",
        11 Minus "-",
        12 Times "*",
        /// Selects a field of an object or an item of a list.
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
