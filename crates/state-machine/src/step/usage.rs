//! Maintains the usage totals, whose rows [`crate::row::usage`] describes.
//!
//! INVARIANT: each audit entry for a verdict, a settlement, an expired hold or an adjustment is
//! counted exactly once, by the command that writes the entry and in the hour of its timestamp. The
//! exception is the ALLOW of a call that has taken over another, which was already counted.
//!
//! The totals are replicated, so they are in backups and need neither old audit entries nor
//! reconciliation. A late report never changes a period that has ended, so exported totals stay
//! correct.

use haltgate_audit::Entry;
use haltgate_audit::facts::{Adjustment, Map as _};
use haltgate_decision::{
    Attribute, AttributeValue, Attribution, Keyword, NanoUsd, OrganizationId, Timestamp, Verdict,
};

use crate::apply_context::ApplyContext;
use crate::command::PreExec;
use crate::row::budget::SharedBudgetIndex;
use crate::row::call::CallAttribution;
use crate::row::key::usage_period_range;
use crate::row::usage::{Interval, Label, OTHER, UsageName, UsageOwner};
use crate::row::{Fault, Key, Read as _, Record, Row, Session, Timer, UsageAgents, UsagePeriod, UsageTotals};

/// Counts a verdict.
pub(crate) fn count_verdict(
    ctx: &mut ApplyContext<'_>,
    session: &Session,
    attribution: Option<&CallAttribution>,
    call: &PreExec,
    verdict: Verdict,
) -> Result<(), Fault> {
    let totals = UsageTotals {
        allowed: u64::from(verdict == Verdict::Allow),
        denied: u64::from(verdict == Verdict::Deny),
        approval_requests: u64::from(verdict == Verdict::Hitl),
        ..UsageTotals::default()
    };
    let name = UsageName::for_call(&call.tool, call.model.as_deref());
    count(ctx, session, attribution, name, totals)
}

/// Adds to the usage of a session's agent.
pub(crate) fn count(
    ctx: &mut ApplyContext<'_>,
    session: &Session,
    attribution: Option<&CallAttribution>,
    name: UsageName,
    totals: UsageTotals,
) -> Result<(), Fault> {
    let owner = UsageOwner {
        organization: session.organization.clone(),
        agent: Label::from_shared(session.agent.to_shared()),
        attribution: match attribution {
            Some(attribution) => kept_attributes(ctx, &session.organization, attribution)?
                .to_text()
                .map(Box::from),
            None => None,
        },
    };
    let credential_tags = attribution.map_or(&[][..], |attribution| &attribution.credential_tags);
    add(ctx, (owner, name), credential_tags, totals)
}

/// Returns the team, the user, and the tags that the credential sets or a budget lists.
fn kept_attributes(
    ctx: &ApplyContext<'_>,
    organization: &OrganizationId,
    call: &CallAttribution,
) -> Result<Attribution, Fault> {
    let mut kept = call.values.clone();
    if kept.tags.len() > call.credential_tags.len() {
        let root = |organization| ctx.rows.get::<SharedBudgetIndex>(&(organization, String::new()));
        let roots = [root(None)?, root(Some(organization.clone()))?];
        let listed = || roots.iter().flatten().flat_map(|root| root.tags.keys());
        kept.tags
            .retain(|name, _| call.credential_tags.contains(name) || listed().any(|(_, tag)| tag == name));
    }
    Ok(kept)
}

/// Counts an adjustment to a balance, which is not a cost, and adds its amount to its audit entry.
pub(crate) fn count_adjustment(
    ctx: &mut ApplyContext<'_>,
    organization: OrganizationId,
    amount: NanoUsd,
    entry: &mut Entry,
) -> Result<(), Fault> {
    entry.facts = Some(Adjustment { amount }.bytes());
    let owner = UsageOwner {
        organization,
        agent: Label::default(),
        attribution: None,
    };
    let totals = UsageTotals {
        adjusted: amount,
        ..UsageTotals::default()
    };
    add(ctx, (owner, UsageName::default()), &[], totals)
}

/// Adds to a row of the current hour. If the row exists, no other row is read or written.
fn add(
    ctx: &mut ApplyContext<'_>,
    mut id: (UsageOwner, UsageName),
    credential_tags: &[Keyword],
    totals: UsageTotals,
) -> Result<(), Fault> {
    let mut current = find_current(ctx, &id)?;
    if current.is_none() {
        id = apply_limits(ctx, id, credential_tags)?;
        current = find_current(ctx, &id)?;
    }
    if current.is_none() {
        ctx.schedule(Interval::Hour.end(ctx.now()), Timer::UsageHourEnd(id.0.clone()));
    }
    let mut row = current.unwrap_or_default();
    row.add(&totals);
    row.last_activity = ctx.now();
    ctx.save(Record::new(id, row));
    Ok(())
}

/// Loads a row of the current hour. If the row belongs to an earlier hour whose timer has not fired
/// yet, this ends that hour.
fn find_current(
    ctx: &mut ApplyContext<'_>,
    id: &(UsageOwner, UsageName),
) -> Result<Option<UsageTotals>, Fault> {
    let found = ctx.find::<UsageTotals>(id)?.map(|record| record.row);
    if found.is_some_and(|row| row.last_activity < Interval::Hour.start(ctx.now())) {
        end_hours(ctx, &id.0)?;
        return Ok(None);
    }
    Ok(found)
}

/// Returns the agent and the name under which usage is counted today, and lists them in the rows
/// that enforce the daily limits.
fn apply_limits(
    ctx: &mut ApplyContext<'_>,
    (owner, name): (UsageOwner, UsageName),
    credential_tags: &[Keyword],
) -> Result<(UsageOwner, UsageName), Fault> {
    let day = day_within_quotas(ctx, owner, credential_tags)?;
    let owner = day.id.2.clone();
    let name = day.limit(name);
    if !day.lists(&name) {
        add_to_period(ctx, day, &name, &UsageTotals::default());
    }
    Ok((owner, name))
}

/// Returns today's row of an owner. Its attributes are replaced by [`OTHER`] one by one, until the
/// row exists or a quota has room for it.
fn day_within_quotas(
    ctx: &mut ApplyContext<'_>,
    mut owner: UsageOwner,
    credential_tags: &[Keyword],
) -> Result<Record<UsagePeriod>, Fault> {
    let today = Interval::Day.start(ctx.now());
    let id = |owner: &UsageOwner| (Interval::Day, today, owner.clone());
    if let Some(day) = ctx.find(&id(&owner))? {
        return Ok(day);
    }
    let mut agents = ctx.find_or_default::<UsageAgents>(&owner.organization)?;
    if agents.day != today {
        agents.day = today;
        agents.quotas.clear();
    }
    let mut values = owner.attribution();
    let mut attributes = Vec::new();
    let texts = values
        .iter()
        .map(|(attribute, value)| (attribute, value.as_str()));
    for (attribute, value) in texts.chain([(Attribute::Agent, owner.agent.as_str())]) {
        agents.observe(&attribute, value);
        attributes.push(attribute);
    }
    // The caller's own tags give way first, so that they cannot displace a credential's attributes.
    attributes.sort_by_cached_key(|attribute| {
        let is_supplied = matches!(attribute, Attribute::Tag(name) if !credential_tags.contains(name));
        (is_supplied, agents.variety(attribute))
    });
    while let Some(attribute) = attributes.pop() {
        if agents.try_use(&attribute) {
            ctx.save(agents);
            break;
        }
        if attribute == Attribute::Agent {
            owner.agent = Label::new(OTHER);
        } else if let Ok(other) = AttributeValue::parse(OTHER) {
            values.set(attribute, other);
        }
        if attributes.is_empty() {
            // No quota bounds this row, and tag names alone have many combinations.
            values.tags.clear();
        }
        owner.attribution = values.to_text().map(Box::from);
        if let Some(day) = ctx.find(&id(&owner))? {
            return Ok(day);
        }
    }
    Ok(Record::new(id(&owner), UsagePeriod::default()))
}

/// Moves an agent's usage in the hours that have ended to the rows for those hours and their days.
/// Returns the number of rows that it examined, which the limit on names bounds.
pub(crate) fn end_hours(ctx: &mut ApplyContext<'_>, owner: &UsageOwner) -> Result<usize, Fault> {
    let [first, until] =
        [owner.clone(), owner.successor()].map(|owner| Key::CurrentUsage(owner, UsageName::default()));
    let rows = ctx.scan(&first, &until, usize::MAX)?;
    let (examined, this_hour) = (rows.len(), Interval::Hour.start(ctx.now()));
    for (key, row) in rows {
        let (Key::CurrentUsage(_, name), Row::UsageTotals(totals)) = (&key, &row) else {
            return Err(Fault::WrongRow(key));
        };
        if totals.last_activity >= this_hour {
            continue;
        }
        for interval in [Interval::Hour, Interval::Day] {
            let id = (interval, interval.start(totals.last_activity), owner.clone());
            let period = ctx.find_or_default(&id)?;
            add_to_period(ctx, period, name, totals);
        }
        ctx.delete_key(key);
    }
    Ok(examined)
}

fn add_to_period(
    ctx: &mut ApplyContext<'_>,
    mut period: Record<UsagePeriod>,
    name: &UsageName,
    totals: &UsageTotals,
) {
    if period.entries.is_empty() {
        // All agents share the timer of a period.
        let (interval, start, _) = period.id;
        ctx.schedule(interval.expiry(start), Timer::UsageExpiry(interval, start));
    }
    period.add(name, totals);
    ctx.save(period);
}

/// Deletes at most `row_budget` rows of an expired period, and schedules its timer again if there
/// may be more. Returns the number of deleted rows.
pub(crate) fn expire(
    ctx: &mut ApplyContext<'_>,
    interval: Interval,
    start: Timestamp,
    row_budget: usize,
) -> Result<usize, Fault> {
    let (first, until) = usage_period_range(interval, start, None, None);
    let rows = ctx.scan(&first, &until, row_budget)?;
    let deleted = rows.len();
    for (key, _) in rows {
        ctx.delete_key(key);
    }
    if deleted == row_budget {
        // Scheduling at the current time lets the other timers that are due fire first.
        ctx.schedule(ctx.now(), Timer::UsageExpiry(interval, start));
    }
    Ok(deleted)
}
