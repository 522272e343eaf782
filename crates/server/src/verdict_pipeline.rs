//! The request path that produces a verdict for a tool call.
//!
//! `pre_exec` handles a PreExec request from admission to the response. It adds rate limits, Raft
//! and a final check of the kill switch to the steps in the `pipeline` crate, which the embedded
//! library also uses.
//!
//! A verdict is ALLOW, DENY or HITL (human approval is required), and PreExec is the RPC with which
//! an agent requests one.

pub(crate) mod halt_check;
pub(crate) mod pre_exec;
