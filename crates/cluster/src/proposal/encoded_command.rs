//! A command in the form in which it waits for a log entry.
//!
//! The node that receives a command encodes it once. Queues, retries and the log entry then share or
//! copy only those bytes, which are much smaller than the command in memory. The leader validates a
//! forwarded command and encodes it again.

use haltgate_decision::OrganizationId;
use haltgate_limits::QuotaKey;
use haltgate_state_machine::Command;
use haltgate_store::injected_bug;
use prost::bytes::Bytes;

/// An encoded command, with the properties that determine how it is queued and retried.
#[derive(Debug, Clone)]
pub(crate) struct EncodedCommand {
    pub bytes: Bytes,
    /// The organization of the identity that sent the command, if it has one.
    pub organization: Option<OrganizationId>,
    /// The identity that sent the command, or `None` for the cluster's own commands.
    pub sender: Option<QuotaKey>,
    /// Whether the command can safely be sent again after its reply was lost.
    pub is_idempotent: bool,
    /// Whether the command is background work, such as signing the audit log.
    pub is_maintenance: bool,
    /// Whether the command reports the final outcome of a call.
    pub is_final_report: bool,
}

impl EncodedCommand {
    pub fn new(command: &Command) -> Self {
        let organization = command.by().and_then(|by| by.organization.as_ref());
        let sender = command
            .by()
            .map(|by| QuotaKey::new(organization.map(OrganizationId::as_str), &by.name));
        Self {
            bytes: haltgate_state_machine::row::bytes(command).into(),
            organization: organization.cloned(),
            sender: match command {
                Command::PostExec(_) => sender.map(QuotaKey::reserved),
                _ => sender,
            },
            is_final_report: matches!(command, Command::PostExec(report) if !report.partial),
            is_idempotent: is_idempotent(command),
            is_maintenance: matches!(
                command,
                Command::FireTimers | Command::Seal(_) | Command::RecordHeartbeats(_)
            ),
        }
    }
}

/// Returns whether a command can safely be sent again after its reply was lost. Two kinds of
/// commands cannot:
///
/// - A call without a request ID. The first attempt may have consumed the call's nonce and reserved
///   budget. The retry would then be denied as a duplicate, and the agent would never release that
///   reservation.
/// - A registration without a request ID or session key. The retry would open a second session and
///   leave the first one orphaned.
fn is_idempotent(command: &Command) -> bool {
    match command {
        // `injected_bug!` is false except in tests that deliberately allow an unsafe retry.
        Command::PreExec(call) => call.request.is_some() || injected_bug!(DecidedTwice),
        Command::Register(register) => register.request.is_some() || register.session_key.is_some(),
        _ => true,
    }
}
