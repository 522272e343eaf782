//! Logic that several command handlers share. `tests/tests/workspace/module_layers.rs` defines the
//! order in which these modules may use each other.

pub(crate) mod accounts;
pub(crate) mod approval;
pub(crate) mod audit_usage;
pub(crate) mod command_signature;
pub(crate) mod conversations;
pub(crate) mod counters_and_breaker;
pub(crate) mod credential;
pub(crate) mod dedup;
pub(crate) mod detectors;
pub(crate) mod engage;
pub(crate) mod facts;
pub(crate) mod guard_audit;
pub(crate) mod halts;
pub(crate) mod hold_expiry;
pub(crate) mod labels;
pub(crate) mod meters;
pub(crate) mod model_call;
pub(crate) mod outcomes;
pub(crate) mod pending_actions;
pub(crate) mod reservations;
pub(crate) mod retry;
pub(crate) mod revocation;
pub(crate) mod run_limits;
pub(crate) mod runs;
pub(crate) mod session;
pub(crate) mod tree_counters;
pub(crate) mod usage;
pub(crate) mod verdict_audit;
