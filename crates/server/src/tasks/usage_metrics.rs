//! Updates the metrics for spend, tokens and budget use.
//!
//! The counters follow the usage totals in the replicated state instead of the state machine's
//! events. They therefore miss nothing under load or when the node installs a snapshot, and they do
//! not count the log entries that it replays after a restart. Every node reports the whole cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use haltgate_decision::{AgentId, GuardId, Limit, NanoUsd, OrganizationId, Period, Timestamp};
use haltgate_state_machine::ScopeId;
use haltgate_state_machine::command::Principal;
use haltgate_state_machine::query::{self, Dimension, UsageFilter, UsageGroup};
use haltgate_state_machine::row::usage::{Interval, OTHER};
use haltgate_state_machine::row::{Account, Fault, Key, Read as _, Row, Rows, UsageTotals};
use haltgate_wire::money::to_dollars;

use crate::state::ServerState;
use crate::telemetry::metrics::Metrics;

const COLLECT_INTERVAL: Duration = Duration::from_secs(10);
const FIRST_READ_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of organizations that have their own label value.
const ORGANIZATIONS_MAX: usize = 100;
/// The maximum number of models of each organization that have their own label value.
const MODELS_MAX: usize = 20;
/// The number of accounts of one kind that one scan reads. Agents can create any number of
/// accounts, so the rest of an organization's accounts are skipped if they fill a scan.
const ACCOUNTS_MAX: usize = 10_000;
/// The label value for usage without a model.
const NO_MODEL: &str = "(none)";
/// The label value for all organizations and models if their names must not be shown.
const ALL: &str = "(all)";

/// Updates the metrics until the node stops.
pub async fn run(state: Arc<ServerState>) {
    // The counters start from the first totals that this task reads. If the node were still behind
    // at that time, earlier spend would be counted as new.
    while state.node.read(COLLECT_INTERVAL, |_| ()).await.is_err() {
        tokio::time::sleep(FIRST_READ_RETRY_INTERVAL).await;
    }
    // The metrics port has no authentication, so other tenants may be able to read it.
    let listen = &state.config.listen;
    let mut collector = Collector::new(listen.tenant_labels.unwrap_or(listen.http.ip().is_loopback()));
    loop {
        let state = Arc::clone(&state);
        let collected = tokio::task::spawn_blocking(move || {
            // If the read fails, the metrics keep their previous values.
            let _read = state
                .cluster
                .read_local(|view| collector.collect(view, &state.metrics));
            collector
        });
        let Ok(collected) = collected.await else {
            return tracing::error!("the usage metrics are no longer updated");
        };
        collector = collected;
        tokio::time::sleep(COLLECT_INTERVAL).await;
    }
}

/// The state that is kept between two collections.
#[derive(Default)]
struct Collector {
    /// Whether labels may contain the names of organizations and models.
    shows_names: bool,
    /// The daily totals that the counters include. It is `None` before the first collection.
    counted: Option<BTreeMap<UsageGroup, UsageTotals>>,
    /// The organizations and models that have their own label values.
    labels: BTreeMap<String, BTreeSet<String>>,
    /// The organization and model of each series of the counters.
    counters: BTreeSet<[String; 2]>,
    /// The labels of each series of the budget gauge.
    budgets: Vec<[String; 3]>,
}

impl Collector {
    fn new(shows_names: bool) -> Self {
        Self {
            shows_names,
            ..Self::default()
        }
    }

    fn collect(&mut self, rows: &impl Rows, metrics: &Metrics) -> Result<(), Fault> {
        let now = rows.cluster()?.unwrap_or_default().now;
        self.update_counters(recent_usage(rows, now)?, metrics);
        self.update_budgets(rows, now, metrics)
    }

    /// Increases the counters by the difference between `usage` and the previous totals.
    fn update_counters(&mut self, mut usage: BTreeMap<UsageGroup, UsageTotals>, metrics: &Metrics) {
        let counted = self.counted.take().unwrap_or_else(|| usage.clone());
        let exported = self.counters.clone();
        for (group, totals) in &mut usage {
            let before = counted.get(group).copied().unwrap_or_default();
            let is_zero = |totals: &UsageTotals| {
                (totals.cost, totals.input_tokens, totals.output_tokens) == (NanoUsd::ZERO, 0, 0)
            };
            // A model that is only named in denied calls must not take up a label value.
            if is_zero(totals) && is_zero(&before) {
                continue;
            }
            let series = self.counter_labels(group);
            // Prometheus cannot see the increase with which a series begins, so a new series is
            // exported as zero until the next collection.
            if !exported.contains(&series) {
                *totals = before;
            }
            add_difference(metrics, &series, &before, totals);
            self.counters.insert(series);
        }
        self.counted = Some(usage);
    }

    fn counter_labels(&mut self, group: &UsageGroup) -> [String; 2] {
        let organization = group.organization.as_ref().map_or(OTHER, OrganizationId::as_str);
        let organization = self.organization_label(organization);
        let model = match (self.labels.get_mut(organization), group.name.model.as_str()) {
            _ if !self.shows_names => ALL,
            (_, "") => NO_MODEL,
            (Some(models), model) if models.len() < MODELS_MAX || models.contains(model) => {
                models.insert(model.to_owned());
                model
            }
            _ => OTHER,
        };
        [organization, model].map(str::to_owned)
    }

    fn organization_label<'a>(&mut self, organization: &'a str) -> &'a str {
        if !self.shows_names {
            return ALL;
        }
        if self.labels.len() >= ORGANIZATIONS_MAX && !self.labels.contains_key(organization) {
            return OTHER;
        }
        self.labels.entry(organization.to_owned()).or_default();
        organization
    }

    /// Sets the budget gauge to the highest ratio of each organization, kind and period.
    fn update_budgets(&mut self, rows: &impl Rows, now: Timestamp, metrics: &Metrics) -> Result<(), Fault> {
        let mut highest = BTreeMap::<[String; 3], f64>::new();
        visit_accounts(rows, |organization, kind, account| {
            for (period, ratio) in used_ratios(account, now) {
                let organization = self.organization_label(organization.as_str());
                let labels = [organization, kind, period.as_str()].map(str::to_owned);
                let entry = highest.entry(labels).or_default();
                *entry = entry.max(ratio);
            }
        })?;
        let gauge = &metrics.budget_used_ratio;
        for labels in self
            .budgets
            .iter()
            .filter(|labels| !highest.contains_key(*labels))
        {
            let _removed = gauge.remove_label_values(labels);
        }
        for (labels, ratio) in &highest {
            gauge.with_label_values(labels).set(*ratio);
        }
        self.budgets = highest.into_keys().collect();
        Ok(())
    }
}

/// Returns the usage of yesterday and today by day, organization and model.
fn recent_usage(rows: &impl Rows, now: Timestamp) -> Result<BTreeMap<UsageGroup, UsageTotals>, Fault> {
    let yesterday = Timestamp::from_nanos(Interval::Day.start(now).nanos().saturating_sub(1));
    let (principal, mut usage) = (Principal::cluster_wide("metrics"), BTreeMap::new());
    // Two days of one organization always fit the limits of a query, whatever names its agents use.
    for organization in query::organizations_with_usage(rows, yesterday)? {
        let filter = UsageFilter {
            organization: Some(organization),
            agent: None,
            range: yesterday..Timestamp::MAX,
            interval: Some(Interval::Day),
            group_by: vec![Dimension::Organization, Dimension::Model],
        };
        if let Ok(report) = query::usage(rows, &principal, &filter)? {
            usage.extend(report.groups);
        }
    }
    Ok(usage)
}

/// Adds the difference between two totals to the counters. A counter must never decrease, so
/// refunds have their own.
fn add_difference(metrics: &Metrics, series: &[String; 2], before: &UsageTotals, after: &UsageTotals) {
    let dollars = to_dollars(after.cost.saturating_sub(before.cost));
    metrics
        .spend_usd_total
        .with_label_values(series)
        .inc_by(dollars.max(0.0));
    metrics
        .refunds_usd_total
        .with_label_values(series)
        .inc_by((-dollars).max(0.0));
    let [organization, model] = series.each_ref().map(String::as_str);
    for (kind, tokens) in [
        ("input", after.input_tokens.saturating_sub(before.input_tokens)),
        ("output", after.output_tokens.saturating_sub(before.output_tokens)),
    ] {
        let counter = metrics
            .tokens_total
            .with_label_values(&[organization, model, kind]);
        counter.inc_by(tokens.min(u64::MAX.saturating_sub(counter.get())));
    }
}

/// Passes the accounts of organizations, agents and named guards to `visit`, with their kind.
fn visit_accounts(
    rows: &impl Rows,
    mut visit: impl FnMut(&OrganizationId, &str, &Account),
) -> Result<(), Fault> {
    // Each function returns the first and the last possible account of an organization.
    type Bounds = fn(OrganizationId) -> [ScopeId; 2];
    let kinds: [(&str, Bounds); 3] = [
        ("organization", |id| [id.clone(), id].map(ScopeId::Organization)),
        ("agent", |id| {
            [AgentId::below_all(), AgentId::above_all()].map(|agent| ScopeId::Agent(id.clone(), agent))
        }),
        ("guard", |id| {
            [GuardId::below_all(), GuardId::above_all()].map(|guard| ScopeId::Guard(id.clone(), guard))
        }),
    ];
    for (kind, bounds) in kinds {
        let [mut from, _] = bounds(OrganizationId::below_all()).map(Key::Account);
        let [_, until] = bounds(OrganizationId::above_all()).map(Key::Account);
        loop {
            let page = rows.scan(&from, &until, ACCOUNTS_MAX)?;
            let accounts = Vec::from_iter(page.iter().filter_map(|row| match row {
                (Key::Account(id), Row::Account(account)) => Some((id.organization()?, account)),
                _ => None,
            }));
            for (organization, account) in &accounts {
                visit(organization, kind, account);
            }
            let (Some((first, _)), Some((last, _))) = (accounts.first(), accounts.get(ACCOUNTS_MAX - 1))
            else {
                break;
            };
            let [start, end] = bounds((*last).clone()).map(Key::Account);
            from = if first == last { end } else { start };
        }
    }
    Ok(())
}

/// Returns the fraction that is spent or held of an account's limit and of each of its meters.
#[expect(clippy::as_conversions, reason = "a metric does not need every digit")]
fn used_ratios(account: &Account, now: Timestamp) -> impl Iterator<Item = (Period, f64)> {
    let total = match account.limit {
        // The limit of a guard in observe mode is not enforced.
        Limit::Amount(limit) if account.observed != Some(true) => {
            let used = account.spent.saturating_add(account.held);
            Some((Period::Total, used.nanos(), limit.nanos()))
        }
        Limit::Amount(_) | Limit::Unlimited | Limit::Suspended => None,
    };
    let meters = account.meters().iter().map(move |state| {
        let usage = state.at(now);
        (
            state.meter.period,
            usage.spent.saturating_add(usage.held),
            state.meter.amount,
        )
    });
    let budgets = total.into_iter().chain(meters);
    budgets.map(|(period, used, limit)| (period, used as f64 / limit.max(1) as f64))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use haltgate_decision::{Limit, NanoUsd, OrganizationId};
    use haltgate_state_machine::query::UsageGroup;
    use haltgate_state_machine::row::usage::Label;
    use haltgate_state_machine::row::{Account, Key, Row, UsageTotals};

    use super::{ACCOUNTS_MAX, Collector, MODELS_MAX, ORGANIZATIONS_MAX};
    use crate::telemetry::metrics::Metrics;

    fn usage(organization: &str, model: &str, dollars: i64) -> (UsageGroup, UsageTotals) {
        let mut group = UsageGroup {
            organization: OrganizationId::parse(organization).ok(),
            ..UsageGroup::default()
        };
        group.name.model = Label::new(model);
        let totals = UsageTotals {
            cost: NanoUsd::new(dollars * 1_000_000_000),
            ..UsageTotals::default()
        };
        (group, totals)
    }

    fn lines(metrics: &Metrics, name: &str) -> Vec<String> {
        let text = metrics.text().unwrap();
        Vec::from_iter(
            text.lines()
                .filter_map(|line| Some(line.strip_prefix(name)?.to_owned())),
        )
    }

    #[test]
    fn counters_start_at_zero_and_never_decrease() {
        let (metrics, mut collector) = (Metrics::new().unwrap(), Collector::new(true));
        // Each row has the total in the state, and the expected spend and refunds.
        for (total, spend, refunds) in [(100, 0, 0), (103, 3, 0), (101, 3, 2), (105, 7, 2)] {
            collector.update_counters([usage("acme", "gpt-5", total)].into(), &metrics);
            let line = |value| [format!(r#"{{model="gpt-5",organization="acme"}} {value}"#)];
            assert_eq!(lines(&metrics, "haltgate_spend_usd_total"), line(spend));
            assert_eq!(lines(&metrics, "haltgate_refunds_usd_total"), line(refunds));
        }
    }

    #[test]
    fn label_values_are_bounded_and_no_spend_is_lost() {
        let (metrics, mut collector) = (Metrics::new().unwrap(), Collector::new(true));
        collector.update_counters(BTreeMap::new(), &metrics);
        let models = (0..MODELS_MAX + 5).map(|number| usage("acme", &format!("model-{number}"), 1));
        let others = (0..ORGANIZATIONS_MAX + 5).map(|number| usage(&format!("org-{number}"), "", 1));
        let all = BTreeMap::from_iter(models.chain(others));
        // New series are zero at first, and get their values in the next collection.
        for expected in [0, all.len()] {
            collector.update_counters(all.clone(), &metrics);
            let series = lines(&metrics, "haltgate_spend_usd_total");
            assert_eq!(series.len(), MODELS_MAX + 1 + ORGANIZATIONS_MAX);
            let value = |line: &String| line.rsplit(' ').next().unwrap().parse::<usize>().unwrap();
            assert_eq!(series.iter().map(value).sum::<usize>(), expected);
        }
    }

    #[test]
    fn names_can_be_hidden() {
        let (metrics, mut collector) = (Metrics::new().unwrap(), Collector::new(false));
        for dollars in [1, 2] {
            let both = [usage("acme", "gpt-5", dollars), usage("globex", "", dollars)];
            collector.update_counters(both.into(), &metrics);
        }
        let expected = [r#"{model="(all)",organization="(all)"} 2"#];
        assert_eq!(lines(&metrics, "haltgate_spend_usd_total"), expected);
    }

    #[test]
    fn budget_gauge_has_the_fullest_account_of_each_organization() {
        let account = |scope: &str, spent| {
            let account = Account {
                spent: NanoUsd::new(spent),
                ..Account::new(Limit::Amount(NanoUsd::new(100)))
            };
            (Key::Account(scope.parse().unwrap()), Row::Account(account))
        };
        let mut rows = BTreeMap::from([
            account("org/acme", 132),
            account("org/acme/agent/a", 10),
            account("org/acme/agent/b", 90),
            account("org/zeta/agent/a", 50),
        ]);
        // An organization with very many accounts does not hide the organizations after it.
        rows.extend((0..=ACCOUNTS_MAX).map(|number| account(&format!("org/many/agent/a{number}"), 1)));
        let (metrics, mut collector) = (Metrics::new().unwrap(), Collector::new(true));
        collector.collect(&rows, &metrics).unwrap();
        let expected = [
            r#"{kind="agent",organization="acme",period="total"} 0.9"#,
            r#"{kind="agent",organization="many",period="total"} 0.01"#,
            r#"{kind="agent",organization="zeta",period="total"} 0.5"#,
            r#"{kind="organization",organization="acme",period="total"} 1.32"#,
        ];
        assert_eq!(lines(&metrics, "haltgate_budget_used_ratio"), expected);
        collector.collect(&BTreeMap::new(), &metrics).unwrap();
        assert_eq!(lines(&metrics, "haltgate_budget_used_ratio"), [""; 0]);
    }
}
