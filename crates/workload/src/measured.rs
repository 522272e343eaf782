use std::time::{Duration, Instant};

use crate::{Pool, Verdict};

/// What came of a run.
#[derive(Debug, Default)]
pub struct Measured {
    pub allowed: u64,
    pub denied: u64,
    /// Verdicts that the workload does not expect.
    pub mismatches: u64,
    pub errors: u64,
    pub first_error: Option<String>,
    latencies_us: Vec<u64>,
    /// Of calls of an open loop that were too many.
    refusals_us: Vec<u64>,
}

impl Measured {
    /// Checks an answer, and counts it where its call was due after the warm-up.
    pub fn take(&mut self, pool: Pool, verdict: Option<Verdict>, since: Instant, start: Instant) {
        let allows = verdict.as_ref().is_none_or(|verdict| verdict.allows);
        // A warm-up that goes wrong spoils the run as well.
        if let Some(verdict) = verdict.filter(|verdict| verdict.allows != (pool == Pool::Healthy)) {
            self.mismatches = self.mismatches.saturating_add(1);
            self.first_error
                .get_or_insert_with(|| format!("{pool:?}: {}", verdict.reason));
        }
        if since < start {
            return;
        }
        let count = if allows {
            &mut self.allowed
        } else {
            &mut self.denied
        };
        *count = count.saturating_add(1);
        self.latencies_us.push(microseconds(since));
    }

    /// Counts a call that found no room, where it was due after the warm-up.
    pub fn refused(&mut self, since: Instant, start: Instant) {
        self.refusals_us
            .extend((since >= start).then(|| microseconds(since)));
    }

    pub fn error(&mut self, why: String) {
        self.errors = self.errors.saturating_add(1);
        self.first_error.get_or_insert(why);
    }

    pub fn add(&mut self, other: Self) {
        self.allowed = self.allowed.saturating_add(other.allowed);
        self.denied = self.denied.saturating_add(other.denied);
        self.mismatches = self.mismatches.saturating_add(other.mismatches);
        self.errors = self.errors.saturating_add(other.errors);
        self.first_error = self.first_error.take().or(other.first_error);
        self.latencies_us.extend(other.latencies_us);
        self.refusals_us.extend(other.refusals_us);
    }

    /// Verdicts of either kind.
    pub const fn count(&self) -> u64 {
        self.allowed.saturating_add(self.denied)
    }

    /// A run counts only where every verdict was right.
    pub const fn counts(&self) -> bool {
        self.mismatches == 0 && self.errors == 0 && self.count() > 0
    }

    /// Figures of a run that took so long, as JSON: verdicts a second, latencies in milliseconds.
    pub fn figures(mut self, window: Duration) -> serde_json::Map<String, serde_json::Value> {
        self.latencies_us.sort_unstable();
        self.refusals_us.sort_unstable();
        let figures = serde_json::json!({
            "ops_s": self.count() / window.as_secs().max(1),
            "p50_ms": percentile(&self.latencies_us, 50),
            "p90_ms": percentile(&self.latencies_us, 90),
            "p99_ms": percentile(&self.latencies_us, 99),
            "max_ms": percentile(&self.latencies_us, 100),
            "allowed": self.allowed,
            "denied": self.denied,
            "refused": self.refusals_us.len(),
            "refused_p50_ms": percentile(&self.refusals_us, 50),
            "refused_p99_ms": percentile(&self.refusals_us, 99),
            "mismatches": self.mismatches,
            "errors": self.errors,
            "first_error": self.first_error,
        });
        match figures {
            serde_json::Value::Object(figures) => figures,
            _ => serde_json::Map::new(),
        }
    }
}

fn microseconds(since: Instant) -> u64 {
    u64::try_from(since.elapsed().as_micros()).unwrap_or(u64::MAX)
}

/// In milliseconds, of sorted microseconds.
fn percentile(sorted: &[u64], percent: usize) -> Option<serde_json::Number> {
    let last = sorted.len().saturating_sub(1);
    let us = sorted.get(last.saturating_mul(percent) / 100)?;
    format!("{}.{:03}", us / 1_000, us % 1_000).parse().ok()
}
