//! Refuses the organizations that write the most when disk space is low.
//!
//! Every verdict is recorded, so one tenant could otherwise fill the disks and stop all others. The
//! state machine counts each organization's recent bytes ([`AuditUsage`]), which makes the counts
//! the same on every node and preserves them across restarts. This module compares them with
//! `Node::disk_allowance` before a command is proposed, so a refused request writes nothing.
//!
//! A command that stops something, only tightens a limit or reports the final outcome of a call is
//! never rejected.

use haltgate_cluster::{Clock as _, SystemClock};
use haltgate_decision::{OrganizationId, Timestamp};
use haltgate_protocol::RpcError;
use haltgate_protocol::rpc::Rpc;
use haltgate_state_machine::Command;
use haltgate_state_machine::row::{AuditUsage, Read as _};

use crate::limits::token_bucket::BoundedSet;
use crate::state::cluster_access::{ClusterAccess, storage_error};

/// Halted agents get the allowance divided by this number, so they are refused before others.
const HALTED_DIVISOR: u64 = 10;
/// Partial cost reports are accepted up to this multiple of the allowance.
const GRACE_FACTOR: u64 = 2;
/// The name of the halted agents in messages.
const HALTED_AGENTS: &str = "halted agents";

/// What a node may do with a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WritePermission {
    /// Propose the command.
    Propose,
    /// Propose the command only if it would add an audit entry. The share is used up, so a command
    /// that changes nothing, such as a repeated outcome report, is answered without being written.
    ProposeIfRecorded,
    /// Propose the command only if it tightens a limit, because the users' share is used up.
    /// Otherwise, fail with [`DiskShare::reject_user`].
    ProposeIfTighter,
}

/// Shares the last free disk space among organizations.
pub struct DiskShare {
    cluster: ClusterAccess,
    /// The organization, hour and cause of each refusal that has been logged.
    logged: BoundedSet<(OrganizationId, u64, &'static str)>,
    /// The allowance with which a test simulates a nearly full disk.
    #[cfg(feature = "testing")]
    pub simulated_allowance: parking_lot::Mutex<Option<u64>>,
}

impl DiskShare {
    pub fn new(cluster: ClusterAccess) -> Self {
        Self {
            cluster,
            logged: BoundedSet::default(),
            #[cfg(feature = "testing")]
            simulated_allowance: parking_lot::Mutex::default(),
        }
    }

    /// Checks a command against the share of its caller's organization.
    ///
    /// # Errors
    /// Fails with DAEMON_UNAVAILABLE if disk space is low and the share is used up.
    pub fn check(&self, rpc: Rpc, command: &Command) -> Result<WritePermission, RpcError> {
        let allowance = self.cluster.node.disk_allowance();
        #[cfg(feature = "testing")]
        let allowance = self.simulated_allowance.lock().or(allowance);
        let Some(allowance) = allowance else {
            return Ok(WritePermission::Propose);
        };
        let is_member = command.by().is_some_and(|by| by.is_member());
        let is_exempt = match command {
            // A user must be able to sign in to the console in order to engage the kill switch.
            Command::OpenConsole(_) => !is_member,
            // A rejected check-in would pause the detector's scope.
            Command::CheckIn(_) => true,
            // A detector runs unattended, so it may exceed the share only to stop a running scope.
            Command::DetectorReport(_) => false,
            _ => rpc.is_stop(),
        };
        let organization = command.by().and_then(|by| by.organization.as_ref());
        let Some(organization) = organization.filter(|_| !is_exempt) else {
            return Ok(WritePermission::Propose);
        };
        let (rows, now) = (self.cluster.node.reader().cached(), self.now());
        let usage = rows.get::<AuditUsage>(organization).map_err(storage_error)?;
        let usage = usage.unwrap_or_default().on_day_of(now);
        // Members must leave a part of the share to the organization's operators.
        if is_member && usage.users >= allowance / 2 {
            return Err(self.refuse(organization, "members"));
        }
        if !command.is_agent_request() {
            return match usage.users < allowance {
                true => Ok(WritePermission::Propose),
                false => Ok(WritePermission::ProposeIfTighter),
            };
        }
        let is_halted_and_exhausted = usage.halted_agents >= allowance / HALTED_DIVISOR
            && haltgate_state_machine::is_from_halted_agent(&rows, command).map_err(storage_error)?;
        if usage.agents < allowance && !is_halted_and_exhausted {
            return Ok(WritePermission::Propose);
        }
        let has_grace =
            usage.agents.saturating_add(usage.halted_agents) < allowance.saturating_mul(GRACE_FACTOR);
        match command {
            // There is at most one final report for each allowed call and one end for each session.
            // However, a call can have any number of partial reports.
            Command::EndSession(_) => Ok(WritePermission::ProposeIfRecorded),
            Command::PostExec(report) if !report.partial || has_grace => {
                Ok(WritePermission::ProposeIfRecorded)
            }
            _ if usage.agents >= allowance => Err(self.refuse(organization, "agents")),
            _ => Err(self.refuse(organization, HALTED_AGENTS)),
        }
    }

    /// Returns the error for a command that the share of an organization's users does not permit.
    pub fn reject_user(&self, organization: &OrganizationId) -> RpcError {
        self.refuse(organization, "users")
    }

    /// Returns the current time. Log time alone is not enough, because it does not advance while
    /// every request is rejected.
    fn now(&self) -> Timestamp {
        SystemClock::default()
            .now()
            .max(self.cluster.node.progress().log_time)
    }

    /// Counts a refused request, logs the first one of each hour, and returns the error.
    fn refuse(&self, organization: &OrganizationId, cause: &'static str) -> RpcError {
        let hour = self.now().since(Timestamp::ZERO).secs() / 3_600;
        let key = (organization.clone(), hour, cause);
        if !self.logged.contains(&key) {
            tracing::warn!(%organization, cause, "disk space is low, so an organization that writes a lot is refused");
            self.logged.insert(key);
        }
        let remedy = match cause {
            HALTED_AGENTS => {
                "this agent is halted, so it must stop sending requests until an operator releases the kill switch"
            }
            _ => "ask a cluster operator to free up disk space",
        };
        self.cluster.disk_limit_reached(&format!(
            "storage is nearly full, and the {cause} of the organization {organization} have used up their share; {remedy}"
        ))
    }
}
