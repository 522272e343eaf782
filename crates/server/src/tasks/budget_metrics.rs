//! Updates the gauges for budget use.
//!
//! A budget can have a balance for each of a million users. A collection therefore reads only the
//! next page of each list of balances, and the gauges show the highest values of the last complete
//! pass and the current one. The cost of a collection does not depend on the length of a list, and
//! no balance is overlooked.

use std::collections::BTreeMap;

use haltgate_decision::{AgentId, Attribute, GuardId, OrganizationId, Period, Timestamp};
use haltgate_state_machine::ScopeId;
use haltgate_state_machine::budget::BalanceView;
use haltgate_state_machine::command::Principal;
use haltgate_state_machine::query::{self, BalanceFilter, Page};
use haltgate_state_machine::row::usage::Label;
use haltgate_state_machine::row::{BalanceId, BudgetId, Fault, Key, Rows};
use prometheus::GaugeVec;

use crate::telemetry::metrics::{ALL_NAMES, Metrics};

/// The number of balances that one collection reads. The budgets with `each` get equal shares.
const BALANCES_MAX: usize = 500;
/// The number of balances of guards that one collection reads for each kind of scope.
const SCOPES_MAX: usize = 100;
/// The number of series of each gauge. Those with the highest values are exported.
const SERIES_MAX: usize = 200;
/// The label value for the balances of a guard's `budget_usd`.
const GUARD: &str = "(guard)";

/// The organization, the budget and the period.
type Labels = [String; 3];

/// The state that is kept between two collections.
#[derive(Default)]
pub struct BudgetCollector {
    budgets: BTreeMap<BudgetId, Sweep<(Label, Label)>>,
    /// The balances that guards set for organizations, agents and named guards.
    scopes: [Sweep<Key>; 3],
    used_series: Vec<Labels>,
    at_risk_series: Vec<Labels>,
}

impl BudgetCollector {
    /// Reads the next pages and sets the gauges. `shows_names` permits names in the labels.
    pub fn collect(
        &mut self,
        rows: &impl Rows,
        now: Timestamp,
        shows_names: bool,
        metrics: &Metrics,
    ) -> Result<(), Fault> {
        self.read_budgets(rows, now)?;
        self.read_scopes(rows, now)?;
        let mut highest = BTreeMap::<Labels, Ratios>::new();
        let of_budgets = self.budgets.values().flat_map(Sweep::found);
        for (labels, ratios) in of_budgets.chain(self.scopes.iter().flat_map(Sweep::found)) {
            let [_, _, period] = labels;
            let labels = match shows_names {
                true => labels.clone(),
                false => [ALL_NAMES, ALL_NAMES, period.as_str()].map(str::to_owned),
            };
            highest.entry(labels).or_default().raise_to(*ratios);
        }
        let used = highest.iter().map(|(labels, ratios)| (labels, ratios.used));
        export(&metrics.budget_used_ratio, &mut self.used_series, used.collect());
        let at_risk = highest.iter().map(|(labels, ratios)| (labels, ratios.at_risk));
        export(
            &metrics.budget_at_risk_ratio,
            &mut self.at_risk_series,
            at_risk.collect(),
        );
        Ok(())
    }

    fn read_budgets(&mut self, rows: &impl Rows, now: Timestamp) -> Result<(), Fault> {
        let by = Principal::cluster_wide("metrics");
        let all = Page {
            limit: usize::MAX,
            after: None,
        };
        let mut budgets = query::budgets(rows, &by, None, all)?.items;
        // Reaching a rate limit is normal.
        budgets.retain(|budget| !budget.is_rate_limit());
        let lists = budgets.iter().filter(|budget| budget.each.is_some()).count();
        let limit = BALANCES_MAX.div_ceil(lists.max(1));
        let mut sweeps = std::mem::take(&mut self.budgets);
        for budget in &budgets {
            let mut sweep = sweeps.remove(&budget.id).unwrap_or_default();
            let filter = BalanceFilter {
                organization: None,
                search: String::new(),
                page: Page {
                    limit,
                    after: sweep.cursor.clone(),
                },
            };
            let page = query::balances(rows, &by, budget, &filter, now)?;
            let is_shared = matches!(budget.each, None | Some(Attribute::Organization));
            sweep.advance(
                page.items.iter().filter_map(|view| measure(view, is_shared, now)),
                page.next,
            );
            self.budgets.insert(budget.id.clone(), sweep);
        }
        Ok(())
    }

    fn read_scopes(&mut self, rows: &impl Rows, now: Timestamp) -> Result<(), Fault> {
        let by = Principal::cluster_wide("metrics");
        let ends = || [OrganizationId::below_all(), OrganizationId::above_all()];
        let ranges = [
            ends().map(ScopeId::Organization),
            ends().map(|id| ScopeId::Agent(id, AgentId::below_all())),
            ends().map(|id| ScopeId::Guard(id, GuardId::below_all())),
        ];
        for (sweep, range) in self.scopes.iter_mut().zip(ranges) {
            let [first, until] = range.map(|scope| Key::Balance(BalanceId::Scope(scope)));
            // The additional row is the first of the next page.
            let page = rows.scan(sweep.cursor.as_ref().unwrap_or(&first), &until, SCOPES_MAX + 1)?;
            let mut keys = page.into_iter().map(|(key, _)| key);
            let mut found = Vec::new();
            for key in keys.by_ref().take(SCOPES_MAX) {
                if let Key::Balance(BalanceId::Scope(scope)) = key
                    && let Some(view) = query::scope_balance(rows, &by, &scope)?
                {
                    found.extend(measure(&view, matches!(scope, ScopeId::Organization(_)), now));
                }
            }
            sweep.advance(found, keys.next());
        }
        Ok(())
    }
}

/// The repeated passes over one list of balances.
struct Sweep<Cursor> {
    cursor: Option<Cursor>,
    current: BTreeMap<Labels, Ratios>,
    previous: BTreeMap<Labels, Ratios>,
}

impl<Cursor> Default for Sweep<Cursor> {
    fn default() -> Self {
        Self {
            cursor: None,
            current: BTreeMap::new(),
            previous: BTreeMap::new(),
        }
    }
}

impl<Cursor> Sweep<Cursor> {
    /// Adds a page. `next` is `None` if it is the last one.
    fn advance(&mut self, page: impl IntoIterator<Item = (Labels, Ratios)>, next: Option<Cursor>) {
        for (labels, ratios) in page {
            self.current.entry(labels).or_default().raise_to(ratios);
        }
        if next.is_none() {
            self.previous = std::mem::take(&mut self.current);
        }
        self.cursor = next;
    }

    fn found(&self) -> impl Iterator<Item = (&Labels, &Ratios)> {
        self.previous.iter().chain(&self.current)
    }
}

/// The values of the two gauges.
#[derive(Clone, Copy, Default)]
struct Ratios {
    used: f64,
    at_risk: f64,
}

impl Ratios {
    fn raise_to(&mut self, other: Self) {
        self.used = self.used.max(other.used);
        self.at_risk = self.at_risk.max(other.at_risk);
    }
}

/// Returns the labels and ratios of a balance that has a limit. Only a shared balance can be at
/// risk, because it is routine for one user or agent to reach its own limit.
#[expect(clippy::as_conversions, reason = "a metric does not need every digit")]
fn measure(view: &BalanceView, is_shared: bool, now: Timestamp) -> Option<(Labels, Ratios)> {
    let (budget, amount) = (view.budget(), view.row.amount);
    if !view.is_enforced() || amount <= 0 {
        return None;
    }
    let labels = [
        Some(view.organization())
            .filter(|name| !name.is_empty())
            .unwrap_or(ALL_NAMES),
        budget.map_or(GUARD, |budget| budget.id.name.as_str()),
        budget.map_or(Period::Total, |budget| budget.period).as_str(),
    ];
    let spent = view.row.spent as f64 / amount as f64;
    let will_last = budget.is_some_and(|budget| lasts_until_reset(spent, budget.bounds(now), now));
    let ratios = Ratios {
        used: amount.saturating_sub(view.available()) as f64 / amount as f64,
        at_risk: if is_shared && !will_last { spent } else { 0.0 },
    };
    Some((labels.map(str::to_owned), ratios))
}

/// Returns whether a balance of which the fraction `spent` is gone lasts at its average rate.
#[expect(clippy::as_conversions, reason = "a metric does not need every digit")]
fn lasts_until_reset(spent: f64, (start, end): (Timestamp, Option<Timestamp>), now: Timestamp) -> bool {
    end.is_some_and(|end| spent * end.since(start).nanos() as f64 <= now.since(start).nanos() as f64)
}

/// Replaces the `exported` series of a gauge with the highest of `values`.
fn export(gauge: &GaugeVec, exported: &mut Vec<Labels>, mut values: Vec<(&Labels, f64)>) {
    values.sort_by(|(_, left), (_, right)| right.total_cmp(left));
    values.truncate(SERIES_MAX);
    let values = BTreeMap::from_iter(values);
    for labels in exported.iter().filter(|labels| !values.contains_key(labels)) {
        let _removed = gauge.remove_label_values(labels);
    }
    for (labels, value) in &values {
        gauge.with_label_values(*labels).set(*value);
    }
    *exported = values.into_keys().cloned().collect();
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::BTreeMap;

    use haltgate_decision::{AgentId, OrganizationId, Timestamp};
    use haltgate_state_machine::row::{Balance, BalanceId, Fault, Key, Row, Rows};
    use haltgate_state_machine::{Guard, GuardScope, ScopeId};

    use super::{BudgetCollector, Ratios, SCOPES_MAX, SERIES_MAX, Sweep, export, lasts_until_reset};
    use crate::telemetry::metrics::Metrics;

    struct CountingRows(BTreeMap<Key, Row>, Cell<usize>);

    impl Rows for CountingRows {
        fn read(&self, key: &Key) -> Result<Option<Row>, Fault> {
            self.1.set(self.1.get() + 1);
            Rows::read(&self.0, key)
        }

        fn scan(&self, from: &Key, until: &Key, limit: usize) -> Result<Vec<(Key, Row)>, Fault> {
            Rows::scan(&self.0, from, until, limit).inspect(|rows| self.1.set(self.1.get() + rows.len()))
        }
    }

    #[test]
    fn cost_of_a_collection_is_independent_of_the_number_of_balances() {
        let [few, many] = [2 * SCOPES_MAX, 50 * SCOPES_MAX].map(|count| {
            let balances = (0..count).map(|number| {
                let agent = AgentId::parse(&format!("bot-{number}")).unwrap();
                let scope = ScopeId::Agent(OrganizationId::parse("acme").unwrap(), agent);
                (
                    Key::Balance(BalanceId::Scope(scope)),
                    Row::Balance(Balance::default()),
                )
            });
            let guard = (
                Key::Guard(GuardScope::Default),
                Row::SharedGuard(Guard::default().into()),
            );
            let rows = CountingRows(balances.chain([guard]).collect(), Cell::new(0));
            let metrics = Metrics::new().unwrap();
            BudgetCollector::default()
                .collect(&rows, Timestamp::ZERO, true, &metrics)
                .unwrap();
            rows.1.get()
        });
        assert_eq!(few, many);
    }

    #[test]
    fn fullest_balance_is_shown_until_a_whole_pass_no_longer_finds_it() {
        let mut sweep = Sweep::default();
        for (used, next, expected) in [
            (0.1, Some(()), 0.1),
            (0.9, None, 0.9),
            (0.1, Some(()), 0.9),
            (0.2, None, 0.2),
        ] {
            sweep.advance([(Default::default(), Ratios { used, at_risk: 0.0 })], next);
            assert_eq!(
                sweep.found().map(|(_, ratios)| ratios.used).fold(0.0, f64::max),
                expected
            );
        }
    }

    #[test]
    fn budget_lasts_if_its_period_passes_faster_than_it_is_spent() {
        let at = Timestamp::from_nanos;
        assert!(lasts_until_reset(0.92, (at(100), Some(at(200))), at(195)));
        assert!(!lasts_until_reset(0.92, (at(100), Some(at(200))), at(190)));
        assert!(!lasts_until_reset(0.92, (at(0), None), at(195)));
    }

    #[test]
    fn gauge_has_only_the_highest_values() {
        let (metrics, mut exported) = (Metrics::new().unwrap(), Vec::new());
        let labels = Vec::from_iter((0..=SERIES_MAX).map(|number| [0; 3].map(|_| number.to_string())));
        let values = labels.iter().zip((0_u32..).map(f64::from));
        export(&metrics.budget_used_ratio, &mut exported, values.collect());
        let count = |text: &str| metrics.text().unwrap().matches(text).count();
        assert_eq!([count("{budget="), count("{budget=\"0\"")], [SERIES_MAX, 0]);
        export(&metrics.budget_used_ratio, &mut exported, Vec::new());
        assert_eq!(count("{budget="), 0);
    }
}
