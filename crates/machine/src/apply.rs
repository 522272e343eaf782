//! The entry point of the state machine, which applies one batch of commands.

use audit::Entry;

use crate::command::{Batch, Command};
use crate::context::{ApplyContext, ApplyError, ApplyInput, ApplyResult};
use crate::event::Event;
use crate::overlay::Overlay;
use crate::refusal::{AccessError, Refusal};
use crate::row::reply::Reply;
use crate::row::{Credential, Fault, Read as _, Revoked, Rows};
use crate::step::{credential, signature};
use crate::{op, version};

/// The results of a batch, apart from the row changes, which are left in the overlay.
#[derive(Debug, Default)]
pub struct Applied {
    /// One reply per command, in order.
    pub replies: Vec<Reply>,
    /// The new audit entries, already linked into the audit chain.
    pub entries: Vec<Entry>,
    /// The events to publish after the changes are written.
    pub events: Vec<Event>,
}

/// Applies the commands of one log entry in order. Each command sees the changes of the previous
/// ones.
///
/// This function is deterministic: the same rows, input and batch produce the same replies, audit
/// entries and rows on every replica.
///
/// # Errors
/// Returns a [`Fault`] if the rows are corrupt or unreadable, or if this binary does not support
/// the active state machine version. The node must then stop. An invalid command never causes a
/// fault; its reply is a [`Refusal`].
pub fn apply<'c, R: Rows>(
    rows: &mut Overlay<'_, R>,
    context: impl Into<ApplyInput<'c>>,
    batch: &Batch,
) -> Result<Applied, Fault> {
    let mut replies = Vec::with_capacity(batch.commands.len());
    let mut turn = ApplyContext::open(rows, context.into())?;
    for (ordinal, command) in (0..).zip(&batch.commands) {
        // The first batch determines the version that the cluster starts with.
        if !turn.begun {
            turn.cluster.version = batch.version;
        }
        let active = turn.version();
        version::check(active)?;
        if batch.version != active {
            replies.push(Reply::OtherVersion(active));
            continue;
        }
        turn.begin(batch, ordinal);
        let admitted = check_not_revoked(&mut turn, command);
        let admitted = admitted.and_then(|()| signature::admit(&mut turn, command));
        replies.push(match admitted.and_then(|()| dispatch(&mut turn, command)) {
            Ok(reply) => reply,
            Err(ApplyError::Refused(refusal)) => Reply::Refused(refusal),
            Err(ApplyError::Fault(fault)) => return Err(fault),
        });
        turn.end();
    }
    let (entries, events) = turn.close();
    Ok(Applied {
        replies,
        entries,
        events,
    })
}

/// Refuses a command from a revoked caller. Checking this in log order makes a revocation effective
/// immediately, even for commands accepted by a node that has not applied it yet.
fn check_not_revoked(turn: &mut ApplyContext<'_>, command: &Command) -> ApplyResult<()> {
    let Some(by) = command.by() else {
        return Ok(());
    };
    if turn.cluster.revoked.is_some() && turn.rows.get::<Revoked>(&by.name)?.is_some() {
        return Err(turn.permission_denied(by, AccessError::CertificateRevoked));
    }
    match &by.credential {
        // Logging out twice succeeds, so that the request can be retried if its reply is lost.
        Some(id)
            if matches!(command, Command::EndConsole(end) if end.only.as_ref() == Some(id))
                && turn.find::<Credential>(id)?.is_none() =>
        {
            Ok(())
        }
        Some(id) if !credential::holds(turn, id, by, command)? => {
            Err(turn.permission_denied(by, AccessError::CredentialInvalid))
        }
        Some(_) | None => Ok(()),
    }
}

/// Calls the handler for a command.
fn dispatch(turn: &mut ApplyContext<'_>, command: &Command) -> ApplyResult {
    match command {
        Command::Init(init) => op::init::apply(turn, init),
        // All other commands require an initialized cluster.
        _ if !turn.begun => Err(Refusal::NotInitialized.into()),
        Command::Register(register) => op::register::apply(turn, register),
        Command::PreExec(call) => op::pre_exec::apply(turn, call),
        Command::PostExec(report) => op::post_exec::apply(turn, report),
        Command::RecordHeartbeats(seen) => op::record_heartbeats::apply(turn, seen),
        Command::EndSession(end) => op::end_session::apply(turn, end),
        Command::Due => op::fire_timers::apply(turn),
        Command::SetBudget(set) => op::set_budget::apply(turn, set),
        Command::GrantBudget(grant) => op::grant_budget::apply(turn, grant),
        Command::SetMeter(set) => op::set_meter::apply(turn, set),
        Command::AllocateBudget(allocate) => op::allocate_budget::apply(turn, allocate),
        Command::ReturnAllocation(order) => op::return_allocation::apply(turn, order),
        Command::PutGuard(put) => op::put_guard::apply(turn, put),
        Command::PutBundle(bundle) => op::put_guard::apply_bundle(turn, bundle),
        Command::ClearLabels(clear) => op::clear_labels::apply(turn, clear),
        Command::Engage(engage) => op::engage_halt::apply(turn, engage),
        Command::Release(release) => op::release_halt::apply(turn, release),
        Command::Session(act) => op::session_action::apply(turn, act),
        Command::RegisterKey(key) => op::register_key::apply(turn, key),
        Command::Seal(seal) => op::seal::apply(turn, seal),
        Command::Members(members) => op::record_membership::apply(turn, members),
        Command::Refused(refused) => op::record_auth_failure::apply(turn, refused),
        Command::AdjustSpend(adjust) => op::adjust_spend::apply(turn, adjust),
        Command::Redeem(redeem) => op::redeem::apply(turn, redeem),
        Command::Decide(decide) => op::decide_approval::apply(turn, decide),
        Command::ActivateVersion(activate) => op::activate_version::apply(turn, activate),
        Command::ResetLatch(reset) => op::reset_latch::apply(turn, reset),
        Command::RetireKey(retire) => op::retire_key::apply(turn, retire),
        Command::SetRevocation(order) => op::set_revocation::apply(turn, order),
        Command::SetAuthorities(set) => op::set_authorities::apply(turn, set),
        Command::IssueCredential(order) => op::issue_credential::apply(turn, order),
        Command::RevokeCredential(order) => op::revoke_credential::apply(turn, order),
        Command::OpenConsole(order) => op::open_console::apply(turn, order),
        Command::ConsoleUsed(used) => op::touch_console_session::apply(turn, used),
        Command::EndConsole(order) => op::end_console::apply(turn, order),
        Command::AdvanceChannelCursor(told) => op::advance_channel_cursor::apply(turn, told),
    }
}
