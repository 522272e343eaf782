//! The script command that prints the usage totals.

use std::fmt::Write as _;

use goldenscript::ArgumentConsumer;
use haltgate_decision::{AgentId, Attribute, OrganizationId, Timestamp};
use haltgate_state_machine::command::Principal;
use haltgate_state_machine::query::{self, UsageFilter};
use haltgate_state_machine::row::usage::Interval;
use haltgate_state_machine::row::{Key, Timer};

use super::Script;
use super::parse::{ScriptError, parse_duration, root};

impl Script {
    /// Runs `usage by=agent/model per=hour since=1h until=2h org=acme agent=bot-1 as=acme`.
    pub fn usage(&self, args: &mut ArgumentConsumer<'_>) -> Result<String, ScriptError> {
        let mut time = |key| args.take_key(key).map(parse_duration).transpose();
        let (since, until) = (time("since")?, time("until")?);
        let group_by = args.take_key("by").into_iter().flat_map(|names| names.split('/'));
        let filter = UsageFilter {
            group_by: group_by.map(str::parse::<Attribute>).collect::<Result<_, _>>()?,
            organization: args.take_key("org").map(OrganizationId::parse).transpose()?,
            agent: args.take_key("agent").map(AgentId::parse).transpose()?,
            range: Timestamp::ZERO.plus(since.unwrap_or_default())
                ..until.map_or(Timestamp::MAX, |until| Timestamp::ZERO.plus(until)),
            interval: args.take_key("per").and_then(Interval::from_name),
            conditions: Vec::new(),
        };
        let by = Principal {
            organization: args.take_key("as").map(OrganizationId::parse).transpose()?,
            ..root()
        };
        let report = query::usage(&self.rows, &by, &filter)??;
        let mut output = format!(
            "usage from {} to {}\n",
            hours(report.range.start),
            hours(report.range.end)
        );
        for (group, totals) in report.groups {
            let organization = group.organization.as_ref().map_or("", OrganizationId::as_str);
            let names = [
                organization,
                group.agent.as_str(),
                group.name.model.as_str(),
                group.name.tool.as_str(),
            ];
            let marks = [("estimated", totals.estimated), ("fallback", totals.fallback)];
            let marks = marks.iter().filter(|(_, amount)| amount.nanos() != 0);
            let marks = Vec::from_iter(marks.map(|(name, amount)| format!(" {name} {amount}"))).concat();
            writeln!(
                output,
                "  {} [{}]: cost {}{marks} adjusted {} tokens {}/{} verdicts {}/{}/{}",
                hours(group.start),
                names.join("|"),
                totals.cost,
                totals.adjusted,
                totals.input_tokens,
                totals.output_tokens,
                totals.allowed,
                totals.denied,
                totals.approval_requests,
            )?;
        }
        Ok(output)
    }
}

/// Returns whether a key belongs to the usage totals or to one of their timers.
pub fn is_usage(key: &Key) -> bool {
    matches!(
        key,
        Key::CurrentUsage(..)
            | Key::UsagePeriod(..)
            | Key::UsageAgents(_)
            | Key::Timer(_, Timer::UsageHourEnd(_) | Timer::UsageExpiry(..))
    )
}

pub fn format_usage_key(key: &Key) -> String {
    match key {
        Key::CurrentUsage(owner, name) => format!("current [{}|{}|{}]", owner.agent, name.model, name.tool),
        Key::UsagePeriod(interval, start, owner) => format!("{interval} {} [{}]", hours(*start), owner.agent),
        Key::UsageAgents(organization) => format!("agents of {organization}"),
        Key::Timer(at, Timer::UsageHourEnd(owner)) => {
            format!("at {}: end the hour of [{}]", hours(*at), owner.agent)
        }
        Key::Timer(at, Timer::UsageExpiry(interval, start)) => {
            format!("at {}: delete {interval} {}", hours(*at), hours(*start))
        }
        other => format!("{other:?}"),
    }
}

fn hours(time: Timestamp) -> String {
    format!("{}h", time.since(Timestamp::ZERO).secs() / 3_600)
}
