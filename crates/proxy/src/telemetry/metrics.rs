//! The Prometheus metrics of the proxy. Every label has a bounded number of values.

use std::collections::HashSet;
use std::time::Duration;

use haltgate_decision::NanoUsd;
use haltgate_logging::PROXY_LATENCY_BUCKETS;
use haltgate_model_api::{ToolVerdict, Usage};
use hyper::StatusCode;
use parking_lot::Mutex;
use prometheus::core::Collector;
use prometheus::{
    CounterVec, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec,
    Opts, Registry, TextEncoder,
};

use super::totals::truncate;
use crate::capacity::Pool;
use crate::failure::{DISCONNECTED, Failure, OVERLOADED};

/// The number of models that have their own label value. Further ones are counted as `other`.
const MODELS_MAX: usize = 100;

pub struct Metrics {
    registry: Registry,
    requests: IntCounterVec,
    request_duration: HistogramVec,
    tokens: CounterVec,
    cost: CounterVec,
    estimated_calls: IntCounterVec,
    tool_calls: IntCounterVec,
    pub open_requests: IntGauge,
    pub hold_duration: Histogram,
    pub verdict_duration: Histogram,
    pub lost_reports: IntCounter,
    limit_used: IntGaugeVec,
    limit_capacity: IntGaugeVec,
    models: Mutex<HashSet<String>>,
}

/// The labels of a request. They are empty if its path is unknown.
#[derive(Default)]
pub struct Labels {
    pub upstream: String,
    pub api: &'static str,
}

impl Metrics {
    pub fn new() -> prometheus::Result<Self> {
        fn add<M: Collector + Clone + 'static>(registry: &Registry, metric: M) -> prometheus::Result<M> {
            registry.register(Box::new(metric.clone())).map(|()| metric)
        }
        let opts = |name: &str, help: &str| Opts::new(format!("haltgate_proxy_{name}"), help);
        let histogram =
            |name, help| HistogramOpts::from(opts(name, help)).buckets(PROXY_LATENCY_BUCKETS.into());
        let requests = opts("requests_total", "Requests that have ended, by outcome.");
        let request_duration = histogram("request_duration_seconds", "Time until a request ended.");
        let tokens = opts("tokens_total", "Tokens that were charged, by type.");
        let cost = opts("cost_usd_total", "Cost that was charged, in US dollars.");
        let estimated = opts("estimated_calls_total", "Requests that were charged by estimate.");
        let tool_calls = opts("tool_calls_total", "Tool calls in responses, by verdict.");
        let open_requests = opts("open_requests", "Requests that are in progress.");
        let hold_duration = histogram(
            "hold_duration_seconds",
            "Time that a request waited for its verdict.",
        );
        let verdict_duration = histogram(
            "verdict_duration_seconds",
            "Time that the cluster took to answer one request for a model call's verdict.",
        );
        let lost_reports = opts(
            "lost_reports_total",
            "Outcomes that could not be reported to the cluster.",
        );
        let used = opts("limit_used", "The amount of a limit that is in use.");
        let capacity = opts("limit_capacity", "The size of a limit.");
        let registry = Registry::new();
        haltgate_logging::register_metrics(&registry)?;
        Ok(Self {
            requests: add(
                &registry,
                IntCounterVec::new(requests, &["upstream", "api", "outcome"])?,
            )?,
            request_duration: add(
                &registry,
                HistogramVec::new(request_duration, &["upstream", "api"])?,
            )?,
            tokens: add(
                &registry,
                CounterVec::new(tokens, &["upstream", "model", "type"])?,
            )?,
            cost: add(&registry, CounterVec::new(cost, &["upstream", "model"])?)?,
            estimated_calls: add(&registry, IntCounterVec::new(estimated, &["upstream"])?)?,
            tool_calls: add(&registry, IntCounterVec::new(tool_calls, &["verdict"])?)?,
            open_requests: add(&registry, IntGauge::with_opts(open_requests)?)?,
            hold_duration: add(&registry, Histogram::with_opts(hold_duration)?)?,
            verdict_duration: add(&registry, Histogram::with_opts(verdict_duration)?)?,
            lost_reports: add(&registry, IntCounter::with_opts(lost_reports)?)?,
            limit_used: add(&registry, IntGaugeVec::new(used, &["limit"])?)?,
            limit_capacity: add(&registry, IntGaugeVec::new(capacity, &["limit"])?)?,
            models: Mutex::default(),
            registry,
        })
    }

    /// Publishes the size of a limit, and returns the gauge for its use.
    pub fn limit(&self, name: &str, size: usize) -> IntGauge {
        self.limit_capacity
            .with_label_values(&[name])
            .set(i64::try_from(size).unwrap_or(i64::MAX));
        self.limit_used.with_label_values(&[name])
    }

    /// Creates a pool whose size and use are published.
    pub fn pool(&self, name: &'static str, size: usize) -> Pool {
        Pool::new(name, size, self.limit(name, size))
    }

    /// Returns the metrics in the Prometheus text format.
    pub fn render(&self) -> String {
        TextEncoder::new()
            .encode_to_string(&self.registry.gather())
            .unwrap_or_default()
    }

    /// Counts a request. `result` has the upstream's status if its response was delivered.
    pub fn record_request(&self, labels: &Labels, result: Result<StatusCode, &Failure>, duration: Duration) {
        let outcome = match result.map_err(|failure| (failure.status.as_u16(), failure.code.as_str())) {
            Ok(status) if status.is_success() => "completed",
            Ok(_) => "upstream_rejected",
            Err((_, DISCONNECTED)) => "disconnected",
            Err((_, OVERLOADED)) => "overloaded",
            Err((401 | 403, _)) => "unauthorized",
            Err((402, _)) => "denied",
            Err((429, _)) => "throttled",
            Err((502, _)) => "upstream_failed",
            Err((503, _)) => "unavailable",
            Err(_) => "invalid",
        };
        self.requests
            .with_label_values(&[&*labels.upstream, labels.api, outcome])
            .inc();
        let durations = self
            .request_duration
            .with_label_values(&[&*labels.upstream, labels.api]);
        durations.observe(duration.as_secs_f64());
    }

    #[expect(clippy::as_conversions, reason = "a metric does not need every digit")]
    pub fn record_usage(&self, upstream: &str, usage: &Usage, cost: NanoUsd) {
        let model = self.model_label(&usage.model);
        for (kind, count) in [
            ("input", usage.input_tokens),
            ("cache_read", usage.cache_read_tokens),
            ("cache_write", usage.cache_write_tokens),
            ("output", usage.output_tokens),
        ] {
            self.tokens
                .with_label_values(&[upstream, &model, kind])
                .inc_by(count as f64);
        }
        let dollars = cost.nanos().max(0) as f64 / 1e9;
        self.cost.with_label_values(&[upstream, &model]).inc_by(dollars);
        let estimated = self.estimated_calls.with_label_values(&[upstream]);
        estimated.inc_by(usage.is_estimated.into());
    }

    pub fn record_tool_call(&self, verdict: &ToolVerdict) {
        let verdict = match verdict {
            ToolVerdict::Allow => "allow",
            ToolVerdict::Edit(_) => "edit",
            ToolVerdict::Deny(_) => "deny",
        };
        self.tool_calls.with_label_values(&[verdict]).inc();
    }

    fn model_label(&self, model: &str) -> String {
        let (model, mut models) = (truncate(model), self.models.lock());
        if models.len() < MODELS_MAX {
            models.insert(model.clone());
        }
        if models.contains(&model) {
            model
        } else {
            "other".to_owned()
        }
    }
}

#[cfg(test)]
mod tests {
    use haltgate_decision::NanoUsd;
    use haltgate_model_api::Usage;

    use super::{MODELS_MAX, Metrics};

    #[test]
    fn number_of_model_labels_is_bounded() {
        let metrics = Metrics::new().unwrap();
        for number in 0..MODELS_MAX + 3 {
            let usage = Usage {
                model: format!("model-{number}"),
                ..Usage::default()
            };
            metrics.record_usage("openai", &usage, NanoUsd::new(1_000_000_000));
        }
        let expected = "haltgate_proxy_cost_usd_total{model=\"other\",upstream=\"openai\"} 3\n";
        assert!(metrics.render().contains(expected));
    }
}
