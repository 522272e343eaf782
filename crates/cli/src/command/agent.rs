//! Commands that submit tool calls, and that manage sessions and approvals.

pub mod approvals;
pub mod call;
pub mod hook;
pub mod session;
