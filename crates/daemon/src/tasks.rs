//! Background tasks of a node: readiness checks, metrics collection, renewal of the audit signing
//! key and kill switch drills.

pub(crate) mod drill;
pub(crate) mod metrics_collector;
pub(crate) mod readiness;
pub(crate) mod signing_key;
