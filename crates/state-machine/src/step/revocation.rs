//! The consequences of revoking an identity, a certificate or a service token.

use haltgate_audit::{Detail, Entry, Kind};
use haltgate_decision::CredentialId;

use crate::apply_context::ApplyContext;
use crate::row::{
    Actor, Credential, Fault, Halts, IssuerProposal, Key, PendingAction, Record, Revoked, Timer,
};
use crate::step::credential::{self, organization_name};
use crate::step::{answers, approval, pending_actions};
use crate::work_limit::PAGE_ROWS;

/// Cancels everything that was done with the revoked identity or certificate and has not taken
/// effect yet. Reinstating the user restores none of it.
///
/// A timer cancels the approvals, release requests and service tokens for which the command has no
/// steps. Until then, [`pending_actions::check_not_revoked`] blocks the first two. A token is refused
/// because it has the revocation keys of its issuer, who cannot be reinstated in the meantime.
pub(crate) fn cancel_pending_actions(ctx: &mut ApplyContext<'_>, revocation_key: &str) -> Result<(), Fault> {
    // Reinstatement requests and console sessions are few, so cancel all of them now. They sort
    // directly before the tokens.
    let limited = (
        PendingAction::Reinstatement(String::new()),
        PendingAction::Token(CredentialId::below_all()),
    );
    for action in pending_actions::made_with(ctx, revocation_key, limited, usize::MAX)? {
        cancel(ctx, action)?;
    }
    let marker = Key::UnfinishedRevocation(revocation_key.to_owned());
    loop {
        let page = pending_actions::made_with(ctx, revocation_key, PendingAction::bounds(), PAGE_ROWS)?;
        if page.is_empty() {
            ctx.delete_key(marker);
            return Ok(());
        }
        for action in page {
            ctx.delete_key(Key::PendingActionIndex(revocation_key.to_owned(), action.clone()));
            cancel(ctx, action)?;
            if ctx.is_out_of_steps() {
                ctx.put_key(marker);
                ctx.schedule(
                    ctx.now().just_after(),
                    Timer::Revocation(revocation_key.to_owned()),
                );
                return Ok(());
            }
        }
    }
}

fn cancel(ctx: &mut ApplyContext<'_>, action: PendingAction) -> Result<(), Fault> {
    // Revoking one of the user's tokens may already have canceled this action.
    if ctx.find::<Actor>(&action)?.is_none() {
        return Ok(());
    }
    pending_actions::forget(ctx, &action)?;
    match action {
        PendingAction::Approval(id) => approval::cancel_after_revocation(ctx, &id)?,
        PendingAction::Answer(id) => answers::cancel(ctx, &id, "its approver was revoked")?,
        PendingAction::Issuer(name) => ctx.remove::<IssuerProposal>(&name),
        PendingAction::Release(scope, owner) => {
            let mut halts = ctx.require::<Halts>(&scope)?;
            if let Some(halt) = halts.all.iter_mut().find(|halt| halt.owner == owner) {
                halt.release_requested = None;
            }
            ctx.save(halts);
        }
        PendingAction::Reinstatement(key) => {
            let mut revoked = ctx.require::<Revoked>(&key)?;
            revoked.reinstate_requested = None;
            ctx.save(revoked);
        }
        PendingAction::Token(id) => {
            let token = ctx.require::<Credential>(&id)?;
            let entry = revoke_token(ctx, token, "its issuer was revoked")?;
            ctx.record_after(entry);
        }
        PendingAction::ConsoleSession(id) => {
            let console_session = ctx.require::<Credential>(&id)?;
            credential::remove(ctx, console_session)?;
        }
    }
    Ok(())
}

/// Revokes a service token and cancels its pending actions. Returns the audit entry to record.
pub(crate) fn revoke_token(
    ctx: &mut ApplyContext<'_>,
    token: Record<Credential>,
    reason: &str,
) -> Result<Entry, Fault> {
    let entry = Entry {
        organization_id: organization_name(token.holder.organization.as_ref()),
        detail: Detail::CredentialRevoked {
            id: token.id.to_string(),
            holder: token.holder.name.clone(),
        },
        reason: reason.to_owned(),
        ..ctx.entry(Kind::TokenRevoked)
    };
    cancel_pending_actions(ctx, &token_revocation_key(&token.id))?;
    credential::revoke(ctx, token)?;
    Ok(entry)
}

/// Returns the key under which the pending actions of a service token are indexed.
pub(crate) fn token_revocation_key(id: &CredentialId) -> String {
    format!("token/{id}")
}
