//! Counts the bytes that each command adds to the logs, for the disk share of its organization.
//!
//! The count includes the size of the command and the size of its audit entries. A command is
//! counted even if it is refused or only repeats a stored reply, because it is still in the Raft
//! log.

use std::collections::BTreeMap;

use haltgate_decision::{OrganizationId, Reason, Verdict};

use crate::active_halts::is_from_halted_agent;
use crate::apply_context::ApplyContext;
use crate::command::Command;
use crate::encoding::encoded_len;
use crate::row::reply::Reply;
use crate::row::{AuditUsage, Fault, Read as _, Record};

/// The usage that the commands of one batch have added. It is saved once, after the last command.
#[derive(Debug, Default)]
pub(crate) struct UsageCounter {
    usage: BTreeMap<OrganizationId, AuditUsage>,
    /// The number of the batch's audit entries that have been counted.
    counted_entries: usize,
}

impl UsageCounter {
    /// Counts a command that has just been applied.
    pub fn count(&mut self, ctx: &ApplyContext<'_>, command: &Command, reply: &Reply) -> Result<(), Fault> {
        let entries = ctx.batch_entries().iter().skip(self.counted_entries);
        self.counted_entries = ctx.batch_entries().len();
        let caller = match command {
            Command::RecordAuthFailure(failure) => Some(&failure.by),
            _ => command.by(),
        };
        // The entries of a timer count for the organization that they concern.
        if matches!(command, Command::FireTimers) {
            for entry in entries {
                if let Ok(organization) = OrganizationId::parse(&entry.organization_id) {
                    let count = &mut self.load(ctx, &organization)?.agents;
                    *count = count.saturating_add(encoded_len(entry));
                }
            }
        } else if let Some(caller) = caller
            && let Some(organization) = &caller.organization
            && ctx.initialized
        {
            let usage = self.load(ctx, organization)?;
            let count = match command {
                Command::RecordAuthFailure(_) => &mut usage.failures,
                _ if !command.is_agent_request() => &mut usage.users,
                _ if was_halted(ctx, command, reply)? => &mut usage.halted_agents,
                _ => &mut usage.agents,
            };
            let bytes = entries
                .map(encoded_len)
                .fold(encoded_len(command), u64::saturating_add);
            *count = count.saturating_add(bytes);
        }
        Ok(())
    }

    /// Saves the usage of the organizations that the batch concerned.
    pub fn save(self, ctx: &mut ApplyContext<'_>) {
        for (organization, usage) in self.usage {
            ctx.save(Record::new(organization, usage));
        }
    }

    fn load(&mut self, ctx: &ApplyContext<'_>, id: &OrganizationId) -> Result<&mut AuditUsage, Fault> {
        let stored = match self.usage.contains_key(id) {
            true => None,
            false => ctx.rows.get::<AuditUsage>(id)?,
        };
        let today = || stored.unwrap_or_default().on_day_of(ctx.now());
        Ok(self.usage.entry(id.clone()).or_insert_with(today))
    }
}

/// Returns whether a command came from a halted agent. For the most frequent replies, this reads no
/// rows.
fn was_halted(ctx: &ApplyContext<'_>, command: &Command, reply: &Reply) -> Result<bool, Fault> {
    let is_partial = matches!(command, Command::PostExec(report) if report.partial);
    match reply {
        Reply::Verdict(reply) if !reply.replayed => {
            Ok(reply.verdict == Verdict::Deny && matches!(reply.reason, Reason::RunHalted(_)))
        }
        // A call that was allowed before any halt has only one final report. It can have any number
        // of partial ones, with which a halted agent must not use up the share of other agents.
        Reply::Settled(settled) if !is_partial && !settled.replayed && settled.position.sequence > 0 => {
            Ok(false)
        }
        _ => is_from_halted_agent(&*ctx.rows, command),
    }
}
