//! The result of a check that has found something to fix.

use serde::Serialize;

/// A condition that needs an operator's attention, and how to fix it.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Problem {
    pub problem: String,
    pub fix: String,
    /// Whether the problem is that a node cannot answer calls.
    #[serde(skip)]
    pub(crate) is_not_ready: bool,
}

impl Problem {
    pub fn new(problem: impl Into<String>, fix: impl Into<String>) -> Self {
        Self {
            problem: problem.into(),
            fix: fix.into(),
            is_not_ready: false,
        }
    }

    /// Makes the commands in the fix apply to the local node.
    pub fn for_local_node(mut self) -> Self {
        self.fix = self
            .fix
            .replace("`haltgate ", "`haltgate --context local ")
            .replace("| haltgate ", "| haltgate --context local ")
            // These commands only use files, and reject a context.
            .replace("--context local access pki", "access pki");
        self
    }
}
