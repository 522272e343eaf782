//! Background tasks of a node: readiness checks, metrics collection, renewal of the audit signing
//! key and kill switch drills.

pub(crate) mod audit_signing_key;
mod budget_metrics;
pub(crate) mod kill_switch_drill;
pub(crate) mod metrics_collector;
pub(crate) mod readiness;
pub(crate) mod usage_metrics;
