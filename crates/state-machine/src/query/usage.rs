//! Queries over the usage totals.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, Range};

use haltgate_decision::identity::PROBE_ORGANIZATION;
use haltgate_decision::{
    AgentId, Attribute, AttributeValue, Attribution, Keyword, OrganizationId, Period, TimeZone, Timestamp,
};

use super::{Page, scan};
use crate::budget::normalized_value;
use crate::principal::Principal;
use crate::row::budget::SharedBudgetIndex;
use crate::row::credential::AGENT_KEYS;
use crate::row::key::{current_usage_range, key_index_range, usage_range};
use crate::row::usage::{Interval, Label, UsageKey};
use crate::row::{Credential, Fault, Key, Read as _, Row, Rows, UsageTotals};

/// The most rows that one query adds up, which takes about half a minute.
const ROWS_READ_MAX: usize = 20_000_000;

/// Selects the usage to add up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UsageFilter {
    /// The organization, or `None` for all that the caller may access.
    pub organization: Option<OrganizationId>,
    /// The agent within that organization, or `None` for all.
    pub agent: Option<AgentId>,
    /// The time range. It is extended to whole periods and limited to those that are stored.
    pub range: Range<Timestamp>,
    /// The length of the periods in the result, or `None` for a single period.
    pub interval: Option<Interval>,
    /// The time zone in which days start, or `None` for UTC.
    pub time_zone: Option<TimeZone>,
    /// The attributes to group by. An agent, a team or a user implies the organization.
    pub group_by: Vec<Attribute>,
    /// Each of these attributes must have one of its values. A missing attribute is empty.
    pub conditions: Vec<(Attribute, Vec<String>)>,
}

/// Identifies one row of a result. The attributes that the query does not group by are empty.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct UsageGroup {
    /// The start of the period.
    pub start: Timestamp,
    /// The organization.
    pub organization: Option<OrganizationId>,
    /// The other attributes.
    pub key: UsageKey,
}

/// One page of the result of a usage query.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct UsageReport {
    /// The time range that the totals cover.
    pub range: Range<Timestamp>,
    /// The totals of each group on this page.
    pub groups: BTreeMap<UsageGroup, UsageTotals>,
    /// Whether more groups follow.
    pub has_more: bool,
    /// The sum of the groups on all pages.
    pub total: UsageTotals,
    /// The tags that have usage, whether or not it meets the filter's conditions.
    pub tag_names: BTreeSet<Keyword>,
    /// Whether some of the usage was recorded while no budget had the filter's time zone. Its days
    /// then begin at another midnight.
    pub has_inexact_days: bool,
}

/// The error for a usage query that exceeds a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the query covers too much usage; choose a shorter time range or a single organization")]
pub struct UsageLimitError;

/// Adds up the usage that the caller may access. Kill switch drills are left out, unless the filter
/// names their organization.
pub fn usage<R: Rows>(
    rows: &R,
    by: &Principal,
    filter: &UsageFilter,
    page: &Page<UsageGroup>,
) -> Result<Result<UsageReport, UsageLimitError>, Fault> {
    let (interval, range) = filter.stored_range(rows.cluster()?.unwrap_or_default().now);
    let organizations = match filter.organization.as_ref().or(by.organization.as_ref()) {
        Some(one) => Vec::from_iter(by.may_access(one).then(|| one.clone())),
        None => organizations_with_usage(rows, range.start)?,
    };
    let mut filter = filter.clone();
    for (attribute, values) in &mut filter.conditions {
        for value in values {
            *value = normalized_value(attribute, value);
        }
    }
    let mut report = UsageReport {
        range: range.clone(),
        ..UsageReport::default()
    };
    let mut rows_read = 0_usize;
    for organization in &organizations {
        let exact_from = filter.exact_from(rows, organization)?;
        for_each_row(
            rows,
            organization,
            interval,
            range.clone(),
            |start, key, totals| {
                report.has_inexact_days |= interval == Interval::Day && start < exact_from;
                report.add(&filter, page, (organization, start, key), totals);
                rows_read = rows_read.saturating_add(1);
                rows_read <= ROWS_READ_MAX
            },
        )?;
        if rows_read > ROWS_READ_MAX {
            return Ok(Err(UsageLimitError));
        }
    }
    Ok(Ok(report))
}

/// Calls `visit` with each row of the periods that start in `range`, until it returns `false`.
fn for_each_row<R: Rows>(
    rows: &R,
    organization: &OrganizationId,
    interval: Interval,
    range: Range<Timestamp>,
    mut visit: impl FnMut(Timestamp, UsageKey, &UsageTotals) -> bool,
) -> Result<(), Fault> {
    for (first, until) in [
        current_usage_range(organization),
        usage_range(organization, interval, range.clone()),
    ] {
        scan(rows, first, &until, |key, row| {
            let (start, key, totals) = match (key, row) {
                (Key::CurrentUsage(_, id), Row::UsageTotals(totals)) => (id.start(interval), id.key, totals),
                (Key::Usage(_, _, start, key), Row::PeriodUsage(period)) => (start, key, period.totals),
                (key, _) => return Err(Fault::WrongRow(Box::new(key))),
            };
            Ok(match !range.contains(&start) || visit(start, key, &totals) {
                true => ControlFlow::Continue(()),
                false => ControlFlow::Break(()),
            })
        })?;
    }
    Ok(())
}

/// Returns whether an API key or one of today's calls has this team, user or tag.
pub(super) fn is_known<R: Rows>(
    rows: &R,
    organization: &OrganizationId,
    attribute: &Attribute,
    value: &AttributeValue,
) -> Result<bool, Fault> {
    let has_value = |values: &Attribution| values.get(attribute) == Some(value);
    let (first, until) = key_index_range(Some(organization.as_str()), Some(AGENT_KEYS));
    let mut is_found = false;
    scan(rows, first, &until, |key, _| {
        if let Key::KeyIndex(.., id) = key {
            is_found |= rows
                .get::<Credential>(&id)?
                .is_some_and(|key| has_value(key.holder.attribution()));
        }
        Ok(match is_found {
            true => ControlFlow::Break(()),
            false => ControlFlow::Continue(()),
        })
    })?;
    let today = Interval::Day.start(rows.cluster()?.unwrap_or_default().now);
    for_each_row(
        rows,
        organization,
        Interval::Day,
        today..Timestamp::MAX,
        |_, key, _| {
            is_found |= has_value(&key.attribution());
            !is_found
        },
    )?;
    Ok(is_found)
}

/// Lists the organizations that have had usage in the hour of `since` or later.
pub fn organizations_with_usage<R: Rows>(rows: &R, since: Timestamp) -> Result<Vec<OrganizationId>, Fault> {
    let [first, last] = [OrganizationId::below_all(), OrganizationId::above_all()].map(Key::UsageQuota);
    let mut found = Vec::new();
    scan(rows, first, &last, |key, row| {
        if let (Key::UsageQuota(organization), Row::UsageQuota(quota)) = (key, row)
            && quota.hour >= Interval::Hour.start(since)
            && organization.as_str() != PROBE_ORGANIZATION
        {
            found.push(organization);
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

impl UsageFilter {
    /// Returns the rows to read, and the time range after extending it to their periods. Hourly rows
    /// are used only if the range does not consist of whole days.
    fn stored_range(&self, now: Timestamp) -> (Interval, Range<Timestamp>) {
        let Range { start, end } = self.range;
        let is_midnight = |time| self.bounds(Interval::Day, time).0 == time;
        let has_hours = self.time_zone.is_none() && start >= Interval::Hour.oldest(now);
        let interval = match self.interval {
            Some(interval) => interval,
            None if has_hours && !(is_midnight(start) && (end > now || is_midnight(end))) => Interval::Hour,
            None => Interval::Day,
        };
        let start = self.bounds(interval, start).0.max(interval.oldest(now));
        let last = Timestamp::from_nanos(end.nanos().saturating_sub(1)).min(now);
        (interval, start..self.bounds(interval, last).1.max(start))
    }

    /// Returns the start and the end of the period that contains `time`.
    fn bounds(&self, interval: Interval, time: Timestamp) -> (Timestamp, Timestamp) {
        match self.time_zone.as_ref().filter(|_| interval == Interval::Day) {
            Some(zone) => {
                let (start, end) = Period::Day.bounds_in(time, zone);
                (start, end.unwrap_or(Timestamp::MAX))
            }
            None => (interval.start(time), interval.end(time)),
        }
    }

    /// Returns the time from which an organization's rows are split at the days of the time zone.
    fn exact_from<R: Rows>(&self, rows: &R, organization: &OrganizationId) -> Result<Timestamp, Fault> {
        let Some(zone) = &self.time_zone else {
            return Ok(Timestamp::ZERO);
        };
        let mut earliest = Timestamp::MAX;
        for organization in [None, Some(organization.clone())] {
            let root = rows.get::<SharedBudgetIndex>(&(organization, String::new()))?;
            let used = root.iter().flat_map(|root| root.time_zones.values());
            let same = used.filter(|used| used.zone.name == zone.name);
            earliest = same.map(|used| used.since).fold(earliest, Ord::min);
        }
        // The day on which the time zone was added is already split correctly.
        Ok(self
            .bounds(Interval::Day, earliest)
            .0
            .max(Interval::Day.start(earliest)))
    }
}

impl UsageReport {
    fn add(
        &mut self,
        filter: &UsageFilter,
        page: &Page<UsageGroup>,
        (organization, start, key): (&OrganizationId, Timestamp, UsageKey),
        totals: &UsageTotals,
    ) {
        let mut values = key.attribution();
        self.tag_names.extend(values.tags.keys().cloned());
        let is_met = |(attribute, wanted): &(Attribute, Vec<String>)| {
            let value = match attribute {
                Attribute::Organization => organization.as_str(),
                Attribute::Agent => key.agent.as_str(),
                Attribute::Guard => key.guard.as_str(),
                Attribute::Model => key.model.as_str(),
                Attribute::Tool => key.tool.as_str(),
                _ => values.get(attribute).map_or("", AttributeValue::as_str),
            };
            wanted.contains(&normalized_value(attribute, value))
        };
        let is_agent = |agent: &AgentId| agent.as_str() == key.agent.as_str();
        if !filter.agent.as_ref().is_none_or(is_agent) || !filter.conditions.iter().all(is_met) {
            return;
        }
        self.total.add(totals);

        let groups_by = |attribute| filter.group_by.contains(&attribute);
        let keep = |attribute, label| match groups_by(attribute) {
            true => label,
            false => Label::default(),
        };
        values.team.take_if(|_| !groups_by(Attribute::Team));
        values.user.take_if(|_| !groups_by(Attribute::User));
        values
            .tags
            .retain(|name, _| groups_by(Attribute::Tag(name.clone())));
        let has_organization = [
            Attribute::Organization,
            Attribute::Agent,
            Attribute::Team,
            Attribute::User,
        ]
        .into_iter()
        .any(groups_by);
        let group = UsageGroup {
            start: filter
                .interval
                .map_or(self.range.start, |interval| filter.bounds(interval, start).0),
            organization: has_organization.then(|| organization.clone()),
            key: UsageKey {
                agent: keep(Attribute::Agent, key.agent),
                attribution: values.to_string().into(),
                guard: keep(Attribute::Guard, key.guard),
                model: keep(Attribute::Model, key.model),
                tool: keep(Attribute::Tool, key.tool),
            },
        };
        // Only the first groups after the cursor are kept, so the memory does not grow with the result.
        if page.after.as_ref().is_none_or(|after| group > *after) {
            self.groups.entry(group).or_default().add(totals);
            if self.groups.len() > page.limit {
                self.groups.pop_last();
                self.has_more = true;
            }
        }
    }
}
