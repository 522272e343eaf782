//! One pure function: commands in; replies, audit entries and events out; changes in the rows it works on.

use audit::Entry;

use crate::command::{Batch, Command};
use crate::context::{ApplyContext, ApplyError, ApplyInput, ApplyResult};
use crate::event::Event;
use crate::overlay::Overlay;
use crate::row::reply::{Refusal, Reply};
use crate::row::{Credential, Fault, Read as _, Revoked, Rows};
use crate::step::{credential, signature};
use crate::{op, version};

/// What a batch did, besides the rows it changed.
#[derive(Debug, Default)]
pub struct Applied {
    /// One a command, in order.
    pub replies: Vec<Reply>,
    /// The audit entries it made, linked to the chain.
    pub entries: Vec<Entry>,
    pub events: Vec<Event>,
}

/// Applies the commands of one log entry, one after the other, each seeing what the last one did.
///
/// Pure: the same rows, context and batch give the same answer, entries and rows on every replica.
///
/// # Errors
/// A `Fault` is never about the commands: the rows are broken or unreadable, or this binary lacks the version of the
/// rules that is active here. The node must stop.
pub fn apply<'c, R: Rows>(
    rows: &mut Overlay<'_, R>,
    context: impl Into<ApplyInput<'c>>,
    batch: &Batch,
) -> Result<Applied, Fault> {
    let mut replies = Vec::with_capacity(batch.commands.len());
    let mut turn = ApplyContext::open(rows, context.into())?;
    for (ordinal, command) in (0..).zip(&batch.commands) {
        // The founder's batch says with which version a cluster begins.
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

/// Whoever was cut off orders nothing from that place of the log on, also through a node that has not heard of it.
fn check_not_revoked(turn: &mut ApplyContext<'_>, command: &Command) -> ApplyResult<()> {
    let Some(by) = command.by() else {
        return Ok(());
    };
    if turn.cluster.revoked.is_some() && turn.rows.get::<Revoked>(&by.name)?.is_some() {
        return Err(turn.permission_denied(by, "anything: its certificate was revoked".to_owned()));
    }
    match &by.credential {
        // Whoever signs out twice, as where the first answer was lost, is out.
        Some(id)
            if matches!(command, Command::EndConsole(end) if end.only.as_ref() == Some(id))
                && turn.find::<Credential>(id)?.is_none() =>
        {
            Ok(())
        }
        Some(id) if !credential::holds(turn, id, by, command)? => {
            Err(turn.permission_denied(by, "anything: its key was revoked, or has expired".to_owned()))
        }
        Some(_) | None => Ok(()),
    }
}

/// One match: every write there is, and who carries it out.
fn dispatch(turn: &mut ApplyContext<'_>, command: &Command) -> ApplyResult {
    match command {
        Command::Init(init) => op::init::apply(turn, init),
        // Nothing is accepted before the cluster is initialised.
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
