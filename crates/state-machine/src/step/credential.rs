//! Checks, stores and removes [API keys and logins](crate::row::credential).

use haltgate_audit::{Detail, Entry, Kind};
use haltgate_decision::CredentialId;

use crate::apply_context::{ApplyContext, ApplyResult};
use crate::command::Command;
use crate::credential_check;
use crate::principal::Principal;
use crate::row::credential::LAST_USE_INTERVAL;
use crate::row::key::login_index_range;
use crate::row::login::LOGINS_MAX;
use crate::row::refusal::{AccessError, ConflictError, Refusal};
use crate::row::{Credential, Fault, Key, PendingAction, Record, RevokedCredential, Timer, User};
use crate::step::pending_actions;

/// Checks that the credential that a caller presented is valid for a command. A console link is
/// valid only for opening a console session.
///
/// INVARIANT: no command runs with a credential that expired or was revoked earlier in the log,
/// even if the node that received the command had not applied that change yet.
pub(crate) fn check(
    ctx: &mut ApplyContext<'_>,
    id: &CredentialId,
    by: &Principal,
    command: &Command,
) -> ApplyResult<()> {
    let found = match ctx.find::<Credential>(id)? {
        Some(found) if credential_check::is_valid(&*ctx.rows, &found, ctx.now())? => found,
        _ => return Err(ctx.permission_denied(by, AccessError::CredentialInvalid)),
    };
    ctx.is_last_use_outdated = found
        .last_used_at
        .is_none_or(|at| at.plus(LAST_USE_INTERVAL) <= ctx.now());
    if found.halts_only && !matches!(command, Command::Engage(_)) {
        return Err(ctx.permission_denied(by, AccessError::HaltsOnly));
    }
    let is_holder = match &found.user {
        None => found.holder.name == by.name,
        Some(_) if found.is_api_key() != command.is_agent_request() => {
            return Err(ctx.permission_denied(by, AccessError::SignInLimits));
        }
        Some(origin) if !found.is_api_key() => {
            ctx.require::<User>(&origin.member)?.identities.contains(&by.name)
        }
        Some(_) if (&found.holder.name, &found.holder.attribution) == (&by.name, &by.attribution) => true,
        // The node has not applied the sign-in that changed the user's agent or team yet.
        Some(_) => return Err(Refusal::Busy.into()),
    };
    // INVARIANT: neither a saved login nor a key can open the console, where it would need no
    // confirmations.
    let is_link = found.console.as_ref().is_some_and(|console| console.is_link);
    if is_holder && is_link == matches!(command, Command::OpenConsole(_)) {
        return Ok(());
    }
    Err(ctx.permission_denied(by, AccessError::CredentialInvalid))
}

/// Checks that no credential has or had this ID.
pub(crate) fn check_unused(ctx: &ApplyContext<'_>, id: &CredentialId) -> ApplyResult<()> {
    if ctx.find::<Credential>(id)?.is_some() || ctx.find::<RevokedCredential>(id)?.is_some() {
        return Err(ConflictError::CredentialExists(id.clone()).into());
    }
    Ok(())
}

/// Updates the last use of the API key with which a command was sent.
pub(crate) fn record_use(ctx: &mut ApplyContext<'_>, command: &Command) -> Result<(), Fault> {
    if let Some(id) = command.by().and_then(|by| by.credential.as_ref())
        && let Some(mut key) = ctx.find::<Credential>(id)?
    {
        key.last_used_at = Some(ctx.now());
        ctx.save(key);
    }
    Ok(())
}

/// Replaces an API key with the record of its revocation.
pub(crate) fn revoke(ctx: &mut ApplyContext<'_>, credential: Record<Credential>) -> Result<(), Fault> {
    let (id, expires_at) = (credential.id.clone(), credential.expires_at);
    let (holder, secret) = (credential.holder.clone(), credential.secret);
    remove(ctx, credential)?;
    ctx.save(Record::new(id.clone(), RevokedCredential { holder, secret }));
    ctx.schedule(expires_at, Timer::CredentialExpiry(id));
    Ok(())
}

/// Deletes an expired credential, or the record of its revocation.
pub(crate) fn expire(ctx: &mut ApplyContext<'_>, id: &CredentialId) -> Result<(), Fault> {
    let Some(found) = ctx.find::<Credential>(id)? else {
        ctx.remove::<RevokedCredential>(id);
        return Ok(());
    };
    match found.is_api_key() || found.console.as_ref().is_some_and(|console| console.is_link) {
        true => remove(ctx, found),
        false => end_login(ctx, found, "expired"),
    }
}

/// Deletes a login, and records the reason in the audit log.
pub(crate) fn end_login(
    ctx: &mut ApplyContext<'_>,
    login: Record<Credential>,
    reason: &str,
) -> Result<(), Fault> {
    ctx.record(Entry {
        detail: Detail::SignedOut {
            ids: vec![login.id.to_string()],
            holder: login.holder.name.clone(),
        },
        reason: reason.to_owned(),
        organization_id: login.holder.organization_name(),
        ..ctx.entry(Kind::SignedOut)
    });
    remove(ctx, login)
}

/// Stores a credential with its timer and index entry. If a user has too many logins, this removes
/// the one that expires first, because a user who cannot sign in could not end any.
pub(crate) fn insert(ctx: &mut ApplyContext<'_>, id: &CredentialId, new: Credential) -> Result<(), Fault> {
    if !new.is_api_key()
        && let others = logins(ctx, &new.holder.name)?
        && others.len() >= LOGINS_MAX
        && let Some(first) = others.into_iter().min_by_key(|other| other.expires_at)
    {
        end_login(ctx, first, "replaced by a newer login")?;
    }
    if let (Some(console), None) = (&new.console, &new.user) {
        let certificate = Principal {
            certificate_keys: Some(console.revocation_keys.clone()),
            ..new.holder.clone()
        };
        pending_actions::record(ctx, PendingAction::ConsoleSession(id.clone()), &certificate)?;
    }
    if let Some(key) = new.index_key(id) {
        ctx.put_key(key);
    }
    ctx.schedule(new.expires_at, Timer::CredentialExpiry(id.clone()));
    ctx.save(Record::new(id.clone(), new));
    Ok(())
}

/// Deletes a credential with its timer and index entry.
pub(crate) fn remove(ctx: &mut ApplyContext<'_>, credential: Record<Credential>) -> Result<(), Fault> {
    let Record { id, row } = credential;
    ctx.cancel(row.expires_at, Timer::CredentialExpiry(id.clone()));
    if let Some(key) = row.index_key(&id) {
        ctx.delete_key(key);
    }
    ctx.remove::<Credential>(&id);
    match row.console {
        Some(_) => pending_actions::forget(ctx, &PendingAction::ConsoleSession(id)),
        None => Ok(()),
    }
}

/// Returns the logins of the user with this identity.
pub(crate) fn logins(ctx: &ApplyContext<'_>, user: &str) -> Result<Vec<Record<Credential>>, Fault> {
    in_index(ctx, login_index_range(Some(user)))
}

/// Returns the credentials in a small range of an index.
pub(crate) fn in_index(
    ctx: &ApplyContext<'_>,
    (first, last): (Key, Key),
) -> Result<Vec<Record<Credential>>, Fault> {
    let read = |(key, _): (Key, _)| match key {
        Key::KeyIndex(.., id) | Key::LoginIndex(_, id) => ctx.require(&id),
        other => Err(Fault::WrongRow(Box::new(other))),
    };
    ctx.scan(&first, &last, usize::MAX)?
        .into_iter()
        .map(read)
        .collect()
}
