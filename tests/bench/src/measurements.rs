//! Counters and latency percentiles for a benchmark run.

use std::fmt::Display;
use std::time::{Duration, Instant};

use crate::call_generator::Pool;

/// The decision of the system under test for one call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    /// Whether the call may run.
    pub allows: bool,
    /// The reason string, such as `budget_exhausted`.
    pub reason: String,
}

/// The measurements of one connection, or of a whole run after merging.
#[derive(Debug, Default)]
pub struct Measurements {
    /// The number of calls that were allowed after the warm-up.
    pub allowed: u64,
    /// The number of calls that were denied after the warm-up.
    pub denied: u64,
    /// The number of verdicts that differ from the expected verdict.
    pub mismatches: u64,
    /// The number of calls that failed.
    pub errors: u64,
    /// A description of the first error or mismatch.
    pub first_error: Option<String>,
    latencies_us: Vec<u64>,
    /// The latencies of open-loop calls that were rejected because of overload.
    rejections_us: Vec<u64>,
}

impl Measurements {
    /// Records the verdict and latency of a call that has just completed. Calls from the healthy
    /// pool must be allowed and all others must be denied. Any other verdict is a mismatch. `None`
    /// means that the target makes no decisions, and counts as allowed.
    ///
    /// The latency is measured from `due_at`, the time at which the call was due to be sent. The
    /// call is counted only if that time is after the warm-up, which ends at `start`.
    pub fn record(&mut self, pool: Pool, verdict: Option<Verdict>, due_at: Instant, start: Instant) {
        let allows = verdict.as_ref().is_none_or(|verdict| verdict.allows);
        // A wrong verdict invalidates the run even during the warm-up.
        if let Some(verdict) = verdict.filter(|verdict| verdict.allows != (pool == Pool::Healthy)) {
            self.mismatches = self.mismatches.saturating_add(1);
            self.first_error
                .get_or_insert_with(|| format!("{pool:?}: {}", verdict.reason));
        }
        if due_at < start {
            return;
        }
        let count = if allows {
            &mut self.allowed
        } else {
            &mut self.denied
        };
        *count = count.saturating_add(1);
        self.latencies_us.push(microseconds_since(due_at));
    }

    /// Records a call that was rejected because of overload, unless it was due during the warm-up.
    pub fn record_rejection(&mut self, due_at: Instant, start: Instant) {
        self.rejections_us
            .extend((due_at >= start).then(|| microseconds_since(due_at)));
    }

    /// Records a failed call.
    pub fn record_error(&mut self, error: impl Display) {
        self.errors = self.errors.saturating_add(1);
        self.first_error.get_or_insert_with(|| error.to_string());
    }

    /// Adds the measurements of another connection.
    pub fn merge(&mut self, other: Self) {
        self.allowed = self.allowed.saturating_add(other.allowed);
        self.denied = self.denied.saturating_add(other.denied);
        self.mismatches = self.mismatches.saturating_add(other.mismatches);
        self.errors = self.errors.saturating_add(other.errors);
        self.first_error = self.first_error.take().or(other.first_error);
        self.latencies_us.extend(other.latencies_us);
        self.rejections_us.extend(other.rejections_us);
    }

    /// Returns the number of verdicts after the warm-up.
    pub const fn count(&self) -> u64 {
        self.allowed.saturating_add(self.denied)
    }

    /// Returns whether the run produced at least one verdict, and no errors or wrong verdicts.
    pub const fn is_valid(&self) -> bool {
        self.mismatches == 0 && self.errors == 0 && self.count() > 0
    }

    /// Summarizes a run that lasted for `window` as JSON, with the throughput in verdicts per
    /// second and latencies in milliseconds.
    pub fn summary(mut self, window: Duration) -> serde_json::Map<String, serde_json::Value> {
        self.latencies_us.sort_unstable();
        self.rejections_us.sort_unstable();
        let summary = serde_json::json!({
            "ops_s": self.count() / window.as_secs().max(1),
            "p50_ms": percentile(&self.latencies_us, 50),
            "p90_ms": percentile(&self.latencies_us, 90),
            "p99_ms": percentile(&self.latencies_us, 99),
            "max_ms": percentile(&self.latencies_us, 100),
            "allowed": self.allowed,
            "denied": self.denied,
            "refused": self.rejections_us.len(),
            "refused_p50_ms": percentile(&self.rejections_us, 50),
            "refused_p99_ms": percentile(&self.rejections_us, 99),
            "mismatches": self.mismatches,
            "errors": self.errors,
            "first_error": self.first_error,
        });
        match summary {
            serde_json::Value::Object(summary) => summary,
            _ => serde_json::Map::new(),
        }
    }
}

fn microseconds_since(due_at: Instant) -> u64 {
    u64::try_from(due_at.elapsed().as_micros()).unwrap_or(u64::MAX)
}

/// Returns a percentile in milliseconds, given sorted latencies in microseconds.
fn percentile(sorted: &[u64], percent: usize) -> Option<serde_json::Number> {
    let last = sorted.len().saturating_sub(1);
    let us = sorted.get(last.saturating_mul(percent) / 100)?;
    format!("{}.{:03}", us / 1_000, us % 1_000).parse().ok()
}
