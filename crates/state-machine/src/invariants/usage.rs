//! Checks the usage rows against their limits and timers, and against the audit log.

use std::collections::{BTreeMap, BTreeSet};

use haltgate_audit::facts::{Adjustment, DecisionInputs, Map as _, Usage};
use haltgate_audit::{Detail, Entry, Kind};
use haltgate_decision::{NanoUsd, OrganizationId, Timestamp, Verdict};

use crate::row::key::{current_usage_range, usage_period_range};
use crate::row::usage::{Interval, Label, NAMES_MAX, OTHER, UsageOwner};
use crate::row::{Key, Row, Timer, UsageTotals};

type PeriodId = (Interval, Timestamp, UsageOwner);

/// Returns the key range of all usage rows for hours and days.
pub(super) fn all_periods() -> (Key, Key) {
    let (first, _) = usage_period_range(Interval::Hour, Timestamp::ZERO, None, None);
    let (_, until) = usage_period_range(Interval::Day, Timestamp::MAX, None, None);
    (first, until)
}

/// Checks that the usage rows are within their limits, and that a timer will remove each of them.
pub(super) fn violations(rows: &BTreeMap<Key, Row>) -> Vec<String> {
    let now = now(rows);
    let mut violations = Vec::new();
    for (key, row) in usage_rows(rows) {
        let is_valid = match (key, row) {
            (Key::CurrentUsage(owner, name), Row::UsageTotals(totals)) => {
                let time = totals.last_activity;
                let timer = Key::Timer(Interval::Hour.end(time), Timer::UsageHourEnd(owner.clone()));
                let day = rows.get(&Key::UsagePeriod(
                    Interval::Day,
                    Interval::Day.start(time),
                    owner.clone(),
                ));
                rows.contains_key(&timer) && matches!(day, Some(Row::UsagePeriod(day)) if day.lists(name))
            }
            (Key::UsagePeriod(interval, start, _), Row::UsagePeriod(period)) => {
                let expiry = interval.expiry(*start);
                let timer = Key::Timer(expiry, Timer::UsageExpiry(*interval, *start));
                let names = period.entries.iter().filter(|(name, _)| name.is_limited());
                names.count() <= NAMES_MAX && (expiry <= now || rows.contains_key(&timer))
            }
            _ => false,
        };
        if !is_valid {
            violations.push(format!("{key:?} lacks its timer or exceeds the limit on names"));
        }
    }
    violations
}

/// The usage that follows from the audit entries alone.
#[derive(Debug, Clone, Default)]
pub struct AuditedUsage {
    periods: BTreeMap<PeriodId, UsageTotals>,
    /// The total charge of each call so far. An entry states this total, not its own part of it.
    charged: BTreeMap<(String, u64), NanoUsd>,
    /// The organizations with amounts so large that a sum can saturate, which makes it depend on
    /// the order of the additions.
    saturated: BTreeSet<OrganizationId>,
}

impl AuditedUsage {
    /// Adds the next audit entry.
    ///
    /// # Errors
    /// Fails if the entry lacks the fields of its kind.
    pub fn push(&mut self, entry: &Entry) -> Result<(), String> {
        const LARGE_NANOS: u64 = 1 << 52;

        let malformed = || format!("entry {} is malformed", entry.sequence);
        let mut totals = UsageTotals {
            last_activity: entry.timestamp,
            ..UsageTotals::default()
        };
        match (entry.kind, entry.verdict) {
            (Kind::Verdict, Some(Verdict::Allow)) => {
                let inputs = DecisionInputs::from_entry(entry);
                totals.allowed = u64::from(!inputs.is_some_and(|inputs| inputs.metadata.takes_over));
            }
            (Kind::Verdict, Some(Verdict::Deny)) => totals.denied = 1,
            (Kind::Verdict, Some(Verdict::Hitl)) => totals.approval_requests = 1,
            // Only an adjustment of one organization's money has facts.
            (Kind::Adjustment, _) if entry.facts.is_some() => {
                let amount = Adjustment::from_entry(entry).ok_or_else(malformed)?.amount;
                totals.adjusted = amount;
            }
            (Kind::Settlement | Kind::HoldExpired, _) => {
                let (Detail::Settled { charged, .. } | Detail::Expired { charged, .. }) = entry.detail else {
                    return Err(malformed());
                };
                let call = (entry.session_id.clone(), entry.call_number);
                totals.cost = charged.saturating_sub(self.charged.insert(call, charged).unwrap_or_default());
                let usage = Usage::from_entry(entry).ok_or_else(malformed)?;
                (totals.input_tokens, totals.output_tokens) = (usage.tokens_in, usage.tokens_out);
            }
            _ => return Ok(()),
        }
        let owner = UsageOwner {
            organization: OrganizationId::parse(&entry.organization_id).map_err(|_| malformed())?,
            agent: Label::new(&entry.agent_id),
            attribution: entry.attribution.as_deref().map(Box::from),
        };
        if totals.cost.nanos().unsigned_abs() > LARGE_NANOS {
            self.saturated.insert(owner.organization.clone());
        }
        add_to_hour_and_day(&mut self.periods, &owner, &totals);
        Ok(())
    }

    /// Compares the usage rows with the entries, for each agent in each hour and day that has not
    /// expired. Returns a description of each difference.
    pub fn differences(&self, rows: &BTreeMap<Key, Row>) -> Vec<String> {
        let mut stored = BTreeMap::<PeriodId, UsageTotals>::new();
        for (key, row) in usage_rows(rows) {
            match (key, row) {
                (Key::CurrentUsage(owner, _), Row::UsageTotals(totals)) => {
                    add_to_hour_and_day(&mut stored, owner, totals);
                }
                (Key::UsagePeriod(interval, start, owner), Row::UsagePeriod(period)) => {
                    let sum = stored
                        .entry((*interval, *start, without_tags(owner)))
                        .or_default();
                    period.entries.iter().for_each(|(_, totals)| sum.add(totals));
                }
                _ => {}
            }
        }
        let mut audited = BTreeMap::<PeriodId, UsageTotals>::new();
        for ((interval, start, owner), totals) in &self.periods {
            let mut owner = owner.clone();
            if !stored.contains_key(&(Interval::Day, Interval::Day.start(*start), owner.clone())) {
                owner.agent = Label::new(OTHER);
            }
            audited.entry((*interval, *start, owner)).or_default().add(totals);
        }
        let mut differences = Vec::new();
        for id @ (interval, start, owner) in BTreeSet::from_iter(stored.keys().chain(audited.keys())) {
            let [stored, audited] = [&stored, &audited].map(|periods| {
                let mut totals = periods.get(id).copied().unwrap_or_default();
                // An entry does not state how much of an expired hold a late report replaces.
                (totals.estimated, totals.fallback) = (NanoUsd::ZERO, NanoUsd::ZERO);
                if self.saturated.contains(&owner.organization) {
                    (totals.cost, totals.adjusted) = (NanoUsd::ZERO, NanoUsd::ZERO);
                }
                totals
            });
            if stored != audited && now(rows) < interval.expiry(*start) {
                differences.push(format!(
                    "{id:?} has {stored:?}, but the audit log has {audited:?}"
                ));
            }
        }
        differences
    }
}

/// Removes the tags, because an entry does not state for which of them usage is kept.
fn without_tags(owner: &UsageOwner) -> UsageOwner {
    let mut attribution = owner.attribution();
    attribution.tags.clear();
    UsageOwner {
        attribution: attribution.to_text().map(Box::from),
        ..owner.clone()
    }
}

fn add_to_hour_and_day(
    periods: &mut BTreeMap<PeriodId, UsageTotals>,
    owner: &UsageOwner,
    totals: &UsageTotals,
) {
    for interval in [Interval::Hour, Interval::Day] {
        let id = (
            interval,
            interval.start(totals.last_activity),
            without_tags(owner),
        );
        periods.entry(id).or_default().add(totals);
    }
}

fn usage_rows(rows: &BTreeMap<Key, Row>) -> impl Iterator<Item = (&Key, &Row)> {
    let ranges = [current_usage_range(None, None), all_periods()];
    ranges
        .into_iter()
        .flat_map(|(first, until)| rows.range(first..until))
}

fn now(rows: &BTreeMap<Key, Row>) -> Timestamp {
    match rows.get(&Key::Cluster) {
        Some(Row::Cluster(cluster)) => cluster.now,
        _ => Timestamp::ZERO,
    }
}
