//! The request path that produces a verdict for a tool call.
//!
//! `pre_exec` handles a PreExec request from parsing to the response. `evaluate` evaluates policy
//! rules against the call's parameters and runs commands speculatively for dry runs. `offline` uses
//! the same evaluation to test a guard without a cluster.
//!
//! A verdict is ALLOW, DENY or HITL (human approval is required), and PreExec is the RPC with which
//! an agent requests one. A guard is a set of limits and policy rules.

pub(crate) mod evaluate;
pub(crate) mod offline;
pub(crate) mod pre_exec;
