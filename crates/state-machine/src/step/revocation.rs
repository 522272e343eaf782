//! The consequences of revoking an identity, a certificate or an API key.

use haltgate_audit::{Detail, Entry};
use haltgate_decision::CredentialId;

use crate::apply_context::ApplyContext;
use crate::row::{Credential, Fault, Halts, IssuerProposal, Key, PendingAction, Record, Revoked, Timer};
use crate::step::{answers, approval, credential, pending_actions};
use crate::work_limit::PAGE_ROWS;

/// Cancels everything that was done with the revoked identity or certificate and has not taken
/// effect yet. Reinstating the user restores none of it.
///
/// A timer cancels the actions for which the command has no steps. Until then,
/// [`pending_actions::check_not_revoked`] blocks them.
pub(crate) fn cancel_pending_actions(ctx: &mut ApplyContext<'_>, revocation_key: &str) -> Result<(), Fault> {
    // Reinstatement requests and console sessions are few, so cancel all of them now. They sort
    // next to each other.
    let limited = (
        PendingAction::Reinstatement(String::new()),
        PendingAction::ConsoleSession(CredentialId::above_all()),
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
        PendingAction::ConsoleSession(id) => {
            let console_session = ctx.require::<Credential>(&id)?;
            credential::remove(ctx, console_session)?;
        }
    }
    Ok(())
}

/// Revokes an API key and, for a service key, cancels its pending actions.
pub(crate) fn revoke_key(ctx: &mut ApplyContext<'_>, key: Record<Credential>) -> Result<(), Fault> {
    if key.is_service_key() {
        cancel_pending_actions(ctx, &revocation_key_of(&key.id))?;
    }
    credential::revoke(ctx, key)
}

/// Adds the details of a key to the audit entry of its revocation.
pub(crate) fn key_revoked_entry(key: &Record<Credential>, entry: Entry) -> Entry {
    Entry {
        organization_id: key.holder.organization_name(),
        detail: Detail::CredentialRevoked {
            id: key.id.to_string(),
            holder: key.holder.name.clone(),
        },
        ..entry
    }
}

/// Returns the revocation key of a service key.
pub(crate) fn revocation_key_of(id: &CredentialId) -> String {
    format!("key/{id}")
}
