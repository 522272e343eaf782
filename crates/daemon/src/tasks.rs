pub(crate) mod drill;
pub(crate) mod metrics_collector;
pub(crate) mod readiness;
pub(crate) mod signing_key;
