//! The list of a node's quota pools, from which the metrics of their limits are computed.

use std::collections::BTreeMap;
use std::sync::Arc;

use haltgate_limits::QuotaPool;
use parking_lot::Mutex;

use crate::telemetry::metrics::Metrics;

/// The pools that were created when the node started.
#[derive(Debug, Default)]
pub struct Pools(Mutex<Vec<Arc<QuotaPool>>>);

impl Pools {
    /// Creates a pool. `limit` must have a row in docs/reference/limits.md.
    pub fn create(&self, limit: &'static str, capacity: usize) -> Arc<QuotaPool> {
        let pool = QuotaPool::new(limit, capacity);
        self.add([Arc::clone(&pool)]);
        pool
    }

    /// Adds pools that another crate has created.
    pub fn add(&self, pools: impl IntoIterator<Item = Arc<QuotaPool>>) {
        self.0.lock().extend(pools);
    }

    /// Updates the metrics. If several pools have the same name, the gauge shows the fullest one.
    pub fn collect_metrics(&self, metrics: &Metrics) {
        let mut ratios = BTreeMap::<_, f64>::new();
        for pool in self.0.lock().iter() {
            let highest = ratios.entry(pool.name()).or_default();
            *highest = highest.max(ratio(pool.used(), pool.capacity()));
            let refusals = metrics.rate_limited_total.with_label_values(&[pool.name()]);
            refusals.inc_by(pool.take_refusals());
        }
        for (limit, ratio) in ratios {
            metrics.limit_used_ratio.with_label_values(&[limit]).set(ratio);
        }
    }
}

/// Returns the used fraction of a capacity, between 0 and 1. A capacity of zero is always full.
pub fn ratio<N: TryInto<u128>>(used: N, capacity: N) -> f64 {
    const SCALE: u32 = 1_000_000;
    let [used, capacity] = [used, capacity].map(|amount| amount.try_into().unwrap_or(0));
    let scaled = used
        .min(capacity)
        .saturating_mul(SCALE.into())
        .checked_div(capacity);
    f64::from(
        scaled
            .and_then(|scaled| u32::try_from(scaled).ok())
            .unwrap_or(SCALE),
    ) / f64::from(SCALE)
}
