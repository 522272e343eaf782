//! Queries over the usage totals.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, Range};

use haltgate_decision::identity::PROBE_ORGANIZATION;
use haltgate_decision::{
    AgentId, Attribute, AttributeValue, Attribution, CredentialId, Keyword, OrganizationId, Timestamp,
};

use super::scan;
use crate::principal::Principal;
use crate::row::key::{current_usage_range, usage_period_range};
use crate::row::usage::{Interval, Label, UsageName, UsageOwner};
use crate::row::{Credential, Fault, Key, Read as _, Row, Rows, UsageTotals};

/// The maximum number of groups in a result, which is built in memory.
const GROUPS_MAX: usize = 100_000;
/// The maximum number of stored totals that one query adds up, which takes a few seconds.
const TOTALS_READ_MAX: usize = 5_000_000;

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
    /// The attributes to group by. An agent, a team or a user implies the organization.
    pub group_by: Vec<Attribute>,
    /// Each of these attributes must have one of its values. A missing attribute is empty.
    pub conditions: Vec<(Attribute, Vec<String>)>,
}

/// Identifies one row of a result. The properties that the query does not group by are empty.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct UsageGroup {
    /// The start of the period.
    pub start: Timestamp,
    /// The organization.
    pub organization: Option<OrganizationId>,
    /// The team, the user and the tags.
    pub attribution: Attribution,
    /// The agent.
    pub agent: Label,
    /// The model and the tool.
    pub name: UsageName,
}

/// The result of a usage query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UsageReport {
    /// The time range that the totals cover.
    pub range: Range<Timestamp>,
    /// The totals of each group that has any usage.
    pub groups: BTreeMap<UsageGroup, UsageTotals>,
    /// The tags that have usage, whether or not it meets the filter's conditions.
    pub tag_names: BTreeSet<Keyword>,
}

/// The error for a usage query that exceeds a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the query covers too much usage; choose a shorter time range, a narrower scope or fewer properties to group by"
)]
pub struct UsageLimitError;

/// Adds up the usage that the caller may access. Kill switch drills are left out, unless the filter
/// names their organization.
pub fn usage<R: Rows>(
    rows: &R,
    by: &Principal,
    filter: &UsageFilter,
) -> Result<Result<UsageReport, UsageLimitError>, Fault> {
    let now = rows.cluster()?.unwrap_or_default().now;
    let range = stored_range(filter, now);
    let mut sums = Sums {
        filter,
        report: UsageReport {
            range: range.clone(),
            groups: BTreeMap::new(),
            tag_names: BTreeSet::new(),
        },
        totals_read: 0,
    };
    let organization = filter.organization.as_ref().or(by.organization.as_ref());
    if organization.is_some_and(|organization| !by.may_access(organization)) {
        return Ok(Ok(sums.report));
    }
    let agent = filter.agent.as_ref().map(|agent| Label::new(agent.as_str()));
    let mut ranges = vec![current_usage_range(organization, agent.as_ref())];
    let mut start = range.start;
    while start < range.end {
        // One daily row replaces up to 24 hourly ones.
        let covers_day =
            Interval::Day.start(start) == start && (Interval::Day.end(start) <= range.end || now < range.end);
        let longest = if covers_day { Interval::Day } else { Interval::Hour };
        let interval = filter.interval.unwrap_or(longest);
        ranges.push(usage_period_range(interval, start, organization, agent.as_ref()));
        start = interval.end(start);
    }
    for (first, until) in ranges {
        scan(rows, first, &until, |key, row| {
            match (key, row) {
                (Key::CurrentUsage(owner, name), Row::UsageTotals(totals)) => {
                    if range.contains(&totals.last_activity) {
                        sums.add(totals.last_activity, &owner, vec![(name, totals)]);
                    }
                }
                (Key::UsagePeriod(_, start, owner), Row::UsagePeriod(period)) => {
                    sums.add(start, &owner, period.entries);
                }
                (key, _) => return Err(Fault::WrongRow(key)),
            }
            Ok(match sums.exceeds_limits() {
                true => ControlFlow::Break(()),
                false => ControlFlow::Continue(()),
            })
        })?;
        if sums.exceeds_limits() {
            return Ok(Err(UsageLimitError));
        }
    }
    Ok(Ok(sums.report))
}

/// Returns whether an API key or one of today's calls has this team, user or tag.
pub(super) fn is_known<R: Rows>(
    rows: &R,
    organization: &OrganizationId,
    attribute: &Attribute,
    value: &AttributeValue,
) -> Result<bool, Fault> {
    let today = Interval::Day.start(rows.cluster()?.unwrap_or_default().now);
    let keys = [CredentialId::below_all(), CredentialId::above_all()]
        .map(|id| Key::CredentialIndex(organization.clone(), id));
    let mut is_found = false;
    for (first, until) in [
        keys.into(),
        usage_period_range(Interval::Day, today, Some(organization), None),
    ] {
        scan(rows, first, &until, |key, _| {
            let has_value = |values: &Attribution| values.get(attribute) == Some(value);
            is_found |= match key {
                Key::CredentialIndex(_, id) => rows
                    .get::<Credential>(&id)?
                    .is_some_and(|key| has_value(key.holder.attribution())),
                Key::UsagePeriod(_, _, owner) => has_value(&owner.attribution()),
                key => return Err(Fault::WrongRow(key)),
            };
            Ok(if is_found {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            })
        })?;
    }
    Ok(is_found)
}

/// Lists the organizations that have had usage on the day of `since` or later.
pub fn organizations_with_usage<R: Rows>(rows: &R, since: Timestamp) -> Result<Vec<OrganizationId>, Fault> {
    let [first, last] = [OrganizationId::below_all(), OrganizationId::above_all()].map(Key::UsageAgents);
    let mut found = Vec::new();
    scan(rows, first, &last, |key, row| {
        if let (Key::UsageAgents(organization), Row::UsageAgents(agents)) = (key, row)
            && agents.day >= Interval::Day.start(since)
            && organization.as_str() != PROBE_ORGANIZATION
        {
            found.push(organization);
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// Extends the filter's time range to whole periods, and limits it to the periods that are stored.
/// Without an interval, each end is rounded to an hour if the hourly rows for it still exist.
fn stored_range(filter: &UsageFilter, now: Timestamp) -> Range<Timestamp> {
    let finest = |needs_rows_from: Timestamp| match filter.interval {
        Some(interval) => interval,
        None if needs_rows_from >= Interval::Hour.oldest(now) => Interval::Hour,
        None => Interval::Day,
    };
    let interval = finest(filter.range.start);
    let start = interval.start(filter.range.start).max(interval.oldest(now));
    let last = Timestamp::from_nanos(filter.range.end.nanos().saturating_sub(1)).min(now);
    let end = finest(Interval::Day.start(last).max(start)).end(last);
    start..end.max(start)
}

/// A result that is being added up.
struct Sums<'f> {
    filter: &'f UsageFilter,
    report: UsageReport,
    totals_read: usize,
}

impl Sums<'_> {
    /// Adds an agent's totals from the period that contains `time`.
    fn add(&mut self, time: Timestamp, owner: &UsageOwner, entries: Vec<(UsageName, UsageTotals)>) {
        if self.filter.organization.is_none() && owner.organization.as_str() == PROBE_ORGANIZATION {
            return;
        }
        self.totals_read = self.totals_read.saturating_add(entries.len());
        let filter = self.filter;
        let groups_by = |attribute| filter.group_by.contains(&attribute);
        let keep = |attribute, label| {
            if groups_by(attribute) {
                label
            } else {
                Label::default()
            }
        };
        let has_organization = [
            Attribute::Organization,
            Attribute::Agent,
            Attribute::Team,
            Attribute::User,
        ]
        .into_iter()
        .any(groups_by);
        let values = owner.attribution();
        self.report.tag_names.extend(values.tags.keys().cloned());
        let mut attribution = Attribution::default();
        for (attribute, value) in values
            .iter()
            .filter(|(attribute, _)| filter.group_by.contains(attribute))
        {
            attribution.set(attribute, value.clone());
        }
        let start = filter
            .interval
            .map_or(self.report.range.start, |interval| interval.start(time));
        for (name, totals) in entries {
            let is_met = |(attribute, wanted): &(Attribute, Vec<String>)| {
                let value = match attribute {
                    Attribute::Organization => owner.organization.as_str(),
                    Attribute::Agent => owner.agent.as_str(),
                    Attribute::Model => name.model.as_str(),
                    Attribute::Tool => name.tool.as_str(),
                    _ => values.get(attribute).map_or("", AttributeValue::as_str),
                };
                wanted.iter().any(|wanted| wanted == value)
            };
            if !filter.conditions.iter().all(is_met) {
                continue;
            }
            let group = UsageGroup {
                start,
                attribution: attribution.clone(),
                organization: has_organization.then(|| owner.organization.clone()),
                agent: keep(Attribute::Agent, owner.agent.clone()),
                name: UsageName {
                    model: keep(Attribute::Model, name.model),
                    tool: keep(Attribute::Tool, name.tool),
                },
            };
            self.report.groups.entry(group).or_default().add(&totals);
        }
    }

    fn exceeds_limits(&self) -> bool {
        self.report.groups.len() > GROUPS_MAX || self.totals_read > TOTALS_READ_MAX
    }
}
