//! Updates the metrics for spend, tokens and budget use.
//!
//! The counters follow the usage totals in the replicated state instead of the state machine's
//! events. They therefore miss nothing under load or when the node installs a snapshot, and they do
//! not count the log entries that it replays after a restart. Every node reports the whole cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use haltgate_decision::{AgentId, Attribute, GuardId, NanoUsd, OrganizationId, Period, Timestamp};
use haltgate_state_machine::ScopeId;
use haltgate_state_machine::budget::BalanceView;
use haltgate_state_machine::command::Principal;
use haltgate_state_machine::query::{self, BalanceFilter, Page, UsageFilter, UsageGroup};
use haltgate_state_machine::row::usage::{Interval, OTHER};
use haltgate_state_machine::row::{BalanceId, Fault, Key, Rows, UsageTotals};
use haltgate_wire::money::to_dollars;

use crate::state::ServerState;
use crate::telemetry::metrics::Metrics;

const COLLECT_INTERVAL: Duration = Duration::from_secs(10);
const FIRST_READ_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of organizations that have their own label value.
const ORGANIZATIONS_MAX: usize = 100;
/// The maximum number of models of each organization that have their own label value.
const MODELS_MAX: usize = 20;
/// The maximum number of budgets of each organization that have their own label value.
const BUDGETS_MAX: usize = 20;
/// The number of balances that one collection reads. The budgets with `each` get equal shares.
const BALANCES_MAX: usize = 10_000;
/// The number of balances of guards that one collection reads for each kind of scope.
const SCOPES_MAX: usize = 1_000;
/// The label value for the balances of a guard's `budget_usd`.
const GUARD: &str = "(guard)";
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
                .read_local(|view| collector.collect(view, state.cluster.now(), &state.metrics));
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
    /// The budgets of each organization that have their own label values.
    budget_names: BTreeMap<String, BTreeSet<String>>,
}

/// The fraction of a balance that is spent, held or reserved.
struct BudgetUse {
    organization: String,
    name: String,
    period: Period,
    ratio: f64,
}

impl Collector {
    fn new(shows_names: bool) -> Self {
        Self {
            shows_names,
            ..Self::default()
        }
    }

    fn collect(&mut self, rows: &impl Rows, now: Timestamp, metrics: &Metrics) -> Result<(), Fault> {
        self.update_counters(recent_usage(rows, now)?, metrics);
        self.update_budgets(budget_uses(rows, now)?, metrics);
        Ok(())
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

    /// Sets the budget gauge to the highest ratio of each organization, budget and period.
    fn update_budgets(&mut self, uses: Vec<BudgetUse>, metrics: &Metrics) {
        let mut highest = BTreeMap::<[String; 3], f64>::new();
        for used in uses {
            let organization = self.organization_label(&used.organization);
            let names = self.budget_names.entry(organization.to_owned()).or_default();
            if names.len() < BUDGETS_MAX {
                names.insert(used.name.clone());
            }
            let name = match names.contains(&used.name) {
                _ if !self.shows_names => ALL,
                true => &used.name,
                false => OTHER,
            };
            let entry = highest
                .entry([organization, name, used.period.as_str()].map(str::to_owned))
                .or_default();
            *entry = entry.max(used.ratio);
        }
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
            group_by: vec![Attribute::Organization, Attribute::Model],
            conditions: Vec::new(),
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

/// Reads a bounded number of balances, including an exhausted one for each budget that has any.
/// Rate limits are left out, because reaching them is normal.
fn budget_uses(rows: &impl Rows, now: Timestamp) -> Result<Vec<BudgetUse>, Fault> {
    let by = Principal::cluster_wide("metrics");
    let mut budgets = query::budgets(
        rows,
        &by,
        None,
        Page {
            limit: usize::MAX,
            after: None,
        },
    )?
    .items;
    budgets.retain(|budget| !budget.is_rate_limit());
    let limit = BALANCES_MAX.div_ceil(
        budgets
            .iter()
            .filter(|budget| budget.each.is_some())
            .count()
            .max(1),
    );
    let filter = BalanceFilter {
        organization: None,
        search: String::new(),
        page: Page { limit, after: None },
    };
    let mut views = query::exhausted_balances(rows, &by, None, 1, now)?;
    for budget in &budgets {
        views.extend(query::balances(rows, &by, budget, &filter, now)?.items);
    }
    let ends = || [OrganizationId::below_all(), OrganizationId::above_all()];
    for bounds in [
        ends().map(ScopeId::Organization),
        ends().map(|id| ScopeId::Agent(id, AgentId::below_all())),
        ends().map(|id| ScopeId::Guard(id, GuardId::below_all())),
    ] {
        let [from, until] = bounds.map(|scope| Key::Balance(BalanceId::Scope(scope)));
        for (key, _) in rows.scan(&from, &until, SCOPES_MAX)? {
            if let Key::Balance(BalanceId::Scope(scope)) = key {
                views.extend(query::scope_balance(rows, &by, &scope)?);
            }
        }
    }
    Ok(views
        .iter()
        .filter(|view| view.is_enforced() && view.row.amount > 0)
        .map(BudgetUse::of)
        .collect())
}

impl BudgetUse {
    #[expect(clippy::as_conversions, reason = "a metric does not need every digit")]
    fn of(view: &BalanceView) -> Self {
        let (budget, amount) = (view.budget(), view.row.amount);
        Self {
            organization: Some(view.organization())
                .filter(|name| !name.is_empty())
                .unwrap_or(ALL)
                .to_owned(),
            name: budget.map_or(GUARD, |budget| budget.id.name.as_str()).to_owned(),
            period: budget.map_or(Period::Total, |budget| budget.period),
            ratio: amount.saturating_sub(view.available()) as f64 / amount as f64,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use haltgate_decision::{NanoUsd, OrganizationId, Period};
    use haltgate_state_machine::query::UsageGroup;
    use haltgate_state_machine::row::UsageTotals;
    use haltgate_state_machine::row::usage::Label;

    use super::{BUDGETS_MAX, BudgetUse, Collector, MODELS_MAX, ORGANIZATIONS_MAX};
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
    fn budget_gauge_has_the_fullest_balance_and_bounded_labels() {
        let used = |name: &str, ratio| BudgetUse {
            organization: "acme".to_owned(),
            name: name.to_owned(),
            period: Period::Day,
            ratio,
        };
        let mut uses = vec![used("a", 0.9), used("a", 0.1)];
        uses.extend((0..BUDGETS_MAX * 2).map(|number| used(&format!("b{number}"), 1.5)));
        let (metrics, mut collector) = (Metrics::new().unwrap(), Collector::new(true));
        collector.update_budgets(uses, &metrics);
        let series = lines(&metrics, "haltgate_budget_used_ratio");
        assert_eq!(series.len(), BUDGETS_MAX + 1);
        assert_eq!(
            series[..2],
            [
                r#"{budget="(other)",organization="acme",period="day"} 1.5"#,
                r#"{budget="a",organization="acme",period="day"} 0.9"#
            ]
        );
        collector.update_budgets(Vec::new(), &metrics);
        assert_eq!(lines(&metrics, "haltgate_budget_used_ratio"), [""; 0]);
    }
}
