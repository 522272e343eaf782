//! The entry point of the state machine, which applies one batch of commands.
//!
//! Each Raft log entry contains a batch. The replicated state consists of records called *rows*,
//! and commands write their changes to an in-memory *overlay* that the caller stores afterward. A
//! *refusal* rejects one command, whereas a *fault* stops the node.

use haltgate_audit::Entry;
use haltgate_decision::identity::is_service_key;

use crate::apply_context::{ApplyContext, ApplyError, ApplyInput, ApplyResult};
use crate::command::{Batch, Command};
use crate::event::Event;
use crate::row::refusal::{AccessError, Refusal};
use crate::row::reply::Reply;
use crate::row::{Credential, Fault, IssuerState, Read as _, Revoked, Rows};
use crate::row_overlay::Overlay;
use crate::step::audit_usage::UsageCounter;
use crate::step::{credential, user};
use crate::work_limit::Shares;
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
    let mut ctx = ApplyContext::open(rows, context.into())?;
    let mut shares = Shares::default();
    let mut usage = UsageCounter::default();
    for (ordinal, command) in (0..).zip(&batch.commands) {
        // The first batch determines the version that the cluster starts with.
        if !ctx.initialized {
            ctx.cluster.version = batch.version;
        }
        let active = ctx.version();
        version::check(active)?;
        // Skip a command that was built for another state machine version, and report the active
        // version in its reply.
        if batch.version != active {
            replies.push(Reply::OtherVersion(active));
            continue;
        }
        if let Err(refusal) = shares.check(command) {
            replies.push(Reply::Refused(refusal));
            continue;
        }
        ctx.begin(batch, ordinal);
        ctx.limit_steps();
        let steps_before = ctx.rows.steps().get();
        let admitted = check_not_revoked(&mut ctx, command);
        let reply = match admitted.and_then(|()| dispatch(&mut ctx, command)) {
            Ok(reply) => reply,
            Err(ApplyError::Refused(refusal)) => Reply::Refused(refusal),
            Err(ApplyError::Fault(fault)) => return Err(fault),
        };
        if std::mem::take(&mut ctx.is_last_use_outdated)
            && (matches!(reply, Reply::Verdict(_) | Reply::Registered(_))
                || !matches!(reply, Reply::Refused(_))
                    && command.by().is_some_and(|by| is_service_key(&by.name)))
        {
            credential::record_use(&mut ctx, command)?;
        }
        ctx.end();
        usage.count(&ctx, command, &reply)?;
        shares.count(command, ctx.rows.steps().get().saturating_sub(steps_before));
        replies.push(reply);
    }
    usage.save(&mut ctx);
    let (entries, events) = ctx.close();
    Ok(Applied {
        replies,
        entries,
        events,
    })
}

/// Refuses a command from a revoked caller. Checking this in log order makes a revocation effective
/// immediately, even for commands accepted by a node that has not applied it yet.
fn check_not_revoked(ctx: &mut ApplyContext<'_>, command: &Command) -> ApplyResult<()> {
    let Some(caller) = command.by() else {
        return Ok(());
    };
    // `cluster.revoked` is unset if nothing is revoked, which saves the lookup.
    if ctx.cluster.revoked.is_some() {
        for key in caller.revocation_keys() {
            if ctx.rows.get::<Revoked>(&key)?.is_some() {
                return Err(ctx.permission_denied(caller, AccessError::CertificateRevoked));
            }
        }
        if let Some(member) = user::member_for_sidecar_request(ctx, caller, command)?
            && ctx.rows.get::<Revoked>(&member)?.is_some()
        {
            return Err(ctx.permission_denied(caller, AccessError::ActingForRevoked(member)));
        }
    }
    // Without an API key, a proxy can only report its own calls and renew their holds.
    if caller.is_proxy_itself() && !matches!(command, Command::PostExec(_) | Command::RenewHolds(_)) {
        return Err(ctx.permission_denied(caller, AccessError::Cluster));
    }
    // A caller that used an API key or a login also needs that credential to be valid.
    if let Some(id) = &caller.credential {
        // Logging out twice succeeds, so that the request can be retried if its reply is lost.
        let ends_itself = matches!(command, Command::SignOut(end) if end.only.as_ref() == Some(id));
        if ends_itself && ctx.find::<Credential>(id)?.is_none() {
            return Ok(());
        }
        credential::check(ctx, id, caller, command)?;
    }
    if !command.is_agent_request()
        && (caller.issuer.is_some() || (caller.is_member() && !is_self_service(command)))
    {
        return Err(ctx.permission_denied(caller, AccessError::SignInLimits));
    }
    let Some(issuer) = &caller.issuer else {
        return Ok(());
    };
    match ctx.rows.get::<IssuerState>(&issuer.name)? {
        Some(state) if state.revision == issuer.revision => Ok(()),
        // The node verifies the token against the new settings when the caller retries.
        Some(_) => Err(Refusal::Busy.into()),
        None => Err(ctx.permission_denied(caller, AccessError::IssuerDeleted(issuer.name.clone()))),
    }
}

/// Returns whether a member may send a command. Each of these limits a member to their own account.
const fn is_self_service(command: &Command) -> bool {
    matches!(
        command,
        Command::IssueCredential(_)
            | Command::RevokeCredential(_)
            | Command::OpenConsole(_)
            | Command::SignOut(_)
    )
}

/// Calls the handler for a command.
fn dispatch(ctx: &mut ApplyContext<'_>, command: &Command) -> ApplyResult {
    match command {
        Command::Init(init) => op::cluster::init(ctx, init),
        // All other commands require an initialized cluster.
        _ if !ctx.initialized => Err(Refusal::NotInitialized.into()),
        Command::Register(register) => op::register_session::apply(ctx, register),
        Command::Delegate(delegate) => op::register_session::delegate::apply(ctx, delegate),
        Command::PreExec(call) => op::pre_exec::apply(ctx, call),
        Command::PostExec(report) => op::post_exec::apply(ctx, report),
        Command::RecordHeartbeats(heartbeats) => op::session::record_heartbeats(ctx, heartbeats),
        Command::RenewHolds(renew) => op::session::renew_holds(ctx, renew),
        Command::EndSession(end) => op::session::end(ctx, end),
        Command::FireTimers => op::fire_timers::apply(ctx),
        Command::ChangeBudget(change) => op::budget::apply(ctx, change),
        Command::PutGuard(put) => op::put_guard::apply(ctx, put),
        Command::PutBundle(bundle) => op::put_guard::apply_bundle(ctx, bundle),
        Command::ClearLabels(clear) => op::session::clear_labels(ctx, clear),
        Command::Engage(engage) => op::kill_switch::engage(ctx, engage),
        Command::Release(release) => op::kill_switch::release(ctx, release),
        Command::DetectorReport(report) => op::detector::report(ctx, report),
        Command::CheckIn(command) => op::detector::check_in(ctx, command),
        Command::RequireCheckIn(command) => op::detector::require(ctx, command),
        Command::Session(action) => op::session::control(ctx, action),
        Command::RegisterKey(key) => op::audit_log::register_key(ctx, key),
        Command::RecordRetention(record) => op::audit_log::record_retention(ctx, record),
        Command::Seal(seal) => op::audit_log::seal(ctx, seal),
        Command::RecordMembership(change) => op::cluster::record_membership(ctx, change),
        Command::RecordAuthFailure(failure) => op::audit_log::record_auth_failure(ctx, failure),
        Command::Redeem(redeem) => op::redeem_ticket::apply(ctx, redeem),
        Command::Decide(decide) => op::decide_approval::apply(ctx, decide),
        Command::ForgetAnswer(forget) => op::decide_approval::forget_answer(ctx, forget),
        Command::RevealSecrets(reveal) => op::decide_approval::reveal_secrets(ctx, reveal),
        Command::ViewArguments(view) => op::recorded_arguments::view(ctx, view),
        Command::EraseArguments(erase) => op::recorded_arguments::erase(ctx, erase),
        Command::ActivateVersion(activate) => op::cluster::activate_version(ctx, activate),
        Command::ResetLatch(reset) => op::session::reset_latch(ctx, reset),
        Command::AbortCall(command) => op::open_call::abort(ctx, command),
        Command::ReconcileCall(command) => op::open_call::reconcile(ctx, command),
        Command::RetireKey(retire) => op::audit_log::retire_key(ctx, retire),
        Command::SetRevocation(command) => op::set_revocation::apply(ctx, command),
        Command::SetPriceTable(set) => op::cluster::set_price_table(ctx, set),
        Command::IssueCredential(command) => op::api_key::issue(ctx, command),
        Command::RevokeCredential(command) => op::api_key::revoke(ctx, command),
        Command::OpenConsole(command) => op::login::open_console(ctx, command),
        Command::TouchConsoleSession(touch) => op::login::touch(ctx, touch),
        Command::SetIssuer(command) => op::issuer::apply(ctx, command),
        Command::SignIn(command) => op::sign_in::apply(ctx, command),
        Command::SuspendUser(command) => op::sign_in::suspend(ctx, command),
        Command::SignOut(command) => op::login::sign_out(ctx, command),
        Command::UpdateLogin(command) => op::login::update(ctx, command),
        Command::ChangeChannel(change) => op::channel::apply(ctx, change),
        Command::AdvanceChannelCursor(advance) => op::audit_log::advance_cursor(ctx, advance),
    }
}
