//! Enforces each organization's daily quota of bytes in the audit log and the Raft log.
//!
//! Every verdict is recorded, so without a quota one tenant could fill the disks of all nodes. The
//! state machine counts the bytes (`haltgate_state_machine::row::AuditUsage`), which makes the counts the same on
//! every node and preserves them across restarts. This module compares them with the quota before a
//! command is proposed, so a rejected request writes nothing. The requests that are already in
//! flight when the quota is reached exceed it slightly.
//!
//! A command that stops something, only tightens a limit or reports the final outcome of a call is
//! never rejected.

use std::collections::BTreeMap;
use std::sync::Arc;

use haltgate_cluster::{Clock as _, Node, SystemClock};
use haltgate_decision::{OrganizationId, Timestamp};
use haltgate_state_machine::Command;
use haltgate_state_machine::row::{AuditUsage, Fault, Key, Read as _, Row, Rows};
use haltgate_wire::rpc::Rpc;
use haltgate_wire::{Code, RpcError};

use crate::config::LimitsSection;
use crate::limits::token_bucket::BoundedSet;
use crate::state::cluster_access::storage_error;
use crate::telemetry::metrics::Metrics;

/// By default, the quota is the size of the data disk divided by this number.
const DISK_DIVISOR: u64 = 10;
/// The quota of halted agents is at most the organization's quota divided by this number.
const HALTED_DIVISOR: u64 = 10;
/// Partial cost reports are accepted up to this multiple of the quota.
const GRACE_FACTOR: u64 = 2;
/// The retry delay for a halted agent. It is short, because the halt can be released at any time.
const HALTED_RETRY_AFTER_MS: u64 = 10_000;
/// The maximum number of organizations that the metrics examine.
const SCANNED_ORGANIZATIONS_MAX: usize = 10_000;
/// The name of the halted agents' quota in messages.
const HALTED_AGENTS: &str = "halted agents";
const MIB: u64 = 1 << 20;

/// What a node may do with a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Allowance {
    /// Propose the command.
    Propose,
    /// Propose the command only if it would add an audit entry. The quota is used up, so a command
    /// that changes nothing, such as a repeated outcome report, is answered without being written.
    ProposeIfRecorded,
    /// Propose the command only if it tightens a limit, because the users' quota is used up.
    /// Otherwise, fail with [`AuditQuota::reject_user`].
    ProposeIfTighter,
}

/// The audit quotas that this node enforces.
pub struct AuditQuota {
    node: Node,
    metrics: Arc<Metrics>,
    default_mib: Option<u64>,
    mib_by_organization: BTreeMap<String, u64>,
    halted_mib: u64,
    /// The organization, day and cause of each exhausted quota that has been logged.
    logged: BoundedSet<(OrganizationId, u64, &'static str)>,
}

impl AuditQuota {
    pub fn new(node: Node, limits: &LimitsSection, metrics: Arc<Metrics>) -> Self {
        Self {
            node,
            metrics,
            default_mib: limits.audit_mib_per_day,
            mib_by_organization: limits.audit_mib_per_day_by_organization.clone(),
            halted_mib: limits.audit_mib_per_day_while_halted,
            logged: BoundedSet::default(),
        }
    }

    /// Checks a command against the quota of its caller's organization.
    ///
    /// # Errors
    /// Fails with RATE_LIMITED if the quota is used up.
    pub fn check(&self, rpc: Rpc, command: &Command) -> Result<Allowance, RpcError> {
        let is_exempt = match command {
            // A user must be able to sign in to the console in order to engage the kill switch.
            Command::OpenConsole(_) => true,
            // A rejected check-in would pause the detector's scope.
            Command::CheckIn(_) => true,
            // A detector runs unattended, so it may exceed the quota only to stop a running scope.
            Command::DetectorReport(_) => false,
            _ => rpc.is_stop(),
        };
        let organization = command.by().and_then(|by| by.organization.as_ref());
        let Some(organization) = organization.filter(|_| !is_exempt) else {
            return Ok(Allowance::Propose);
        };
        let (rows, now) = (self.node.reader().cached(), self.now());
        let usage = rows.get::<AuditUsage>(organization).map_err(storage_error)?;
        let usage = usage.unwrap_or_default().on_day_of(now);
        let (quota, halted_quota) = self.quotas(organization);
        let exhausted = |cause, bytes| {
            let error = self.exhausted(organization, usage.day, cause, bytes);
            error.retry_after_ms(usage.resets_in(now).millis_rounded_up())
        };
        if !command.is_agent_request() {
            return match usage.users < quota {
                true => Ok(Allowance::Propose),
                false => Ok(Allowance::ProposeIfTighter),
            };
        }
        let is_halted_and_exhausted = usage.halted_agents >= halted_quota
            && haltgate_state_machine::is_from_halted_agent(&rows, command).map_err(storage_error)?;
        if usage.agents < quota && !is_halted_and_exhausted {
            return Ok(Allowance::Propose);
        }
        let has_grace = usage.agents.saturating_add(usage.halted_agents) < quota.saturating_mul(GRACE_FACTOR);
        match command {
            // There is at most one final report for each allowed call and one end for each session.
            // However, a call can have any number of partial reports.
            Command::EndSession(_) => Ok(Allowance::ProposeIfRecorded),
            Command::PostExec(report) if !report.partial || has_grace => Ok(Allowance::ProposeIfRecorded),
            _ if usage.agents >= quota => Err(exhausted("agents", quota)),
            _ => Err(exhausted(HALTED_AGENTS, halted_quota).retry_after_ms(HALTED_RETRY_AFTER_MS)),
        }
    }

    /// Returns the error for a command that the users' quota of an organization does not permit.
    pub fn reject_user(&self, organization: &OrganizationId) -> RpcError {
        let (now, (quota, _)) = (self.now(), self.quotas(organization));
        let today = AuditUsage::default().on_day_of(now);
        let error = self.exhausted(organization, today.day, "users", quota);
        error.retry_after_ms(today.resets_in(now).millis_rounded_up())
    }

    /// Sets the gauge of the largest fraction of a quota that any organization has used today.
    pub fn collect_metrics(&self, rows: &impl Rows) -> Result<(), Fault> {
        let [first, last] = [OrganizationId::below_all(), OrganizationId::above_all()].map(Key::AuditUsage);
        let (now, mut highest) = (self.now(), [0_u32; 3]);
        for (key, row) in rows.scan(&first, &last, SCANNED_ORGANIZATIONS_MAX)? {
            let (Key::AuditUsage(organization), Row::AuditUsage(usage)) = (key, row) else {
                continue;
            };
            let (usage, (quota, halted_quota)) = (usage.on_day_of(now), self.quotas(&organization));
            let counts = [
                (usage.agents, quota),
                (usage.halted_agents, halted_quota),
                (usage.users, quota),
            ];
            for (highest, (used, quota)) in highest.iter_mut().zip(counts) {
                let thousandths = used.saturating_mul(1_000).checked_div(quota).unwrap_or(0);
                *highest = u32::try_from(thousandths).unwrap_or(u32::MAX).max(*highest);
            }
        }
        for (cause, thousandths) in ["agents", "halted_agents", "users"].into_iter().zip(highest) {
            let gauge = self.metrics.audit_quota_used_ratio.with_label_values(&[cause]);
            gauge.set(f64::from(thousandths) / 1_000.0);
        }
        Ok(())
    }

    /// Returns an organization's daily quota in bytes, and the quota of its halted agents.
    fn quotas(&self, organization: &OrganizationId) -> (u64, u64) {
        let to_bytes = |mib: u64| {
            if mib == 0 {
                u64::MAX
            } else {
                mib.saturating_mul(MIB)
            }
        };
        let configured = self.mib_by_organization.get(organization.as_str()).copied();
        let quota = match configured.or(self.default_mib) {
            Some(mib) => to_bytes(mib),
            // The size of the disk is 0 if it is unknown.
            None => to_bytes((self.node.disk_space().total_bytes / DISK_DIVISOR).div_ceil(MIB)),
        };
        (quota, to_bytes(self.halted_mib).min(quota / HALTED_DIVISOR))
    }

    /// Returns the current time. Log time alone is not enough, because it does not advance while
    /// every request is rejected.
    fn now(&self) -> Timestamp {
        SystemClock::default().now().max(self.node.progress().log_time)
    }

    /// Counts a rejected request, logs the first one of the day, and returns the error.
    fn exhausted(
        &self,
        organization: &OrganizationId,
        day: u64,
        cause: &'static str,
        quota: u64,
    ) -> RpcError {
        let rejected = &self.metrics.rate_limited_total;
        rejected.with_label_values(&["audit_quota"]).inc();
        let key = (organization.clone(), day, cause);
        if !self.logged.contains(&key) {
            tracing::warn!(%organization, cause, quota, "an organization has used up its daily audit log quota");
            self.logged.insert(key);
        }
        let remedy = match cause {
            HALTED_AGENTS => {
                "this agent is halted, so it must stop sending requests until an operator releases the kill switch"
            }
            _ => "wait until 00:00 UTC, or ask a cluster operator to raise `limits.audit_mib_per_day`",
        };
        let reason = format!(
            "the {cause} of the organization {organization} have used up their audit log quota of {quota} bytes per day; {remedy}"
        );
        RpcError::new(Code::RateLimited, reason)
    }
}
