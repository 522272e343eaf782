//! Validation and removal of API keys, service tokens, logins, and console links and sessions.
//!
//! All are stored as a `Credential`. A console link is a single-use token that a browser
//! exchanges for a session in the web console.

use haltgate_audit::{Detail, Entry, Kind};
use haltgate_decision::{CredentialId, OrganizationId};

use crate::apply_context::{ApplyContext, ApplyResult};
use crate::command::Command;
use crate::credential_check;
use crate::principal::Principal;
use crate::row::credential::LAST_USE_INTERVAL;
use crate::row::refusal::{AccessError, ConflictError, Refusal};
use crate::row::{
    CONSOLE_SESSIONS_MAX, Credential, Fault, Key, PendingAction, Record, RevokedCredential, Timer,
    TokenAccess, User,
};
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
    let is_holder = match &found.user {
        None => found.holder.name == by.name,
        // A service token would outlive the user's account at the identity provider.
        Some(origin)
            if origin.is_personal_key != command.is_agent_request()
                || matches!(command, Command::IssueToken(_)) =>
        {
            return Err(ctx.permission_denied(by, AccessError::SignInLimits));
        }
        Some(origin) if !origin.is_personal_key => {
            ctx.require::<User>(&origin.member)?.identities.contains(&by.name)
        }
        Some(_) if (&found.holder.name, &found.holder.attribution) == (&by.name, &by.attribution) => true,
        // The node has not applied the sign-in that changed the user's agent or team yet.
        Some(_) => return Err(Refusal::Busy.into()),
    };
    let is_link = found.console.as_ref().is_some_and(|console| console.is_link);
    if is_holder && (is_link == matches!(command, Command::OpenConsole(_)) || found.is_login()) {
        return Ok(());
    }
    Err(ctx.permission_denied(by, AccessError::CredentialInvalid))
}

/// Checks that no credential has or had this ID.
pub(crate) fn check_unused(ctx: &ApplyContext<'_>, id: &CredentialId) -> ApplyResult<()> {
    if ctx.find::<Credential>(id)?.is_some() || ctx.find::<RevokedCredential>(id)?.is_some() {
        return Err(ConflictError::ApiKeyExists(id.clone()).into());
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

/// Returns whether a command is within the limits of the service token that its caller presented.
/// The server's `check_token_limits` applies the same limits to RPCs, including those that only read.
pub(crate) fn token_permits(
    ctx: &ApplyContext<'_>,
    by: &Principal,
    command: &Command,
) -> Result<bool, Fault> {
    let found = by
        .credential
        .as_ref()
        .map(|id| ctx.find::<Credential>(id))
        .transpose()?
        .flatten();
    // The revocation keys tie the caller's pending actions to the token and to its issuer.
    let found = found.filter(|found| found.holder.certificate_keys == by.certificate_keys);
    Ok(found
        .and_then(|found| found.token_access)
        .is_some_and(|access| match command {
            Command::Engage(_) => true,
            Command::IssueToken(_) | Command::OpenConsole(_) => false,
            // Like an API key, an issuer gives access that outlives the token.
            Command::SetIssuer(set) if set.issuer.is_some() => access == TokenAccess::WithApiKeys,
            Command::IssueCredential(_) => access == TokenAccess::WithApiKeys,
            _ => access != TokenAccess::HaltsOnly,
        }))
}

/// Replaces an API key or a service token with the record of its revocation.
pub(crate) fn revoke(ctx: &mut ApplyContext<'_>, credential: Record<Credential>) -> Result<(), Fault> {
    let (id, expires_at) = (credential.id.clone(), credential.expires_at);
    let (holder, secret) = (credential.holder.clone(), credential.secret);
    remove(ctx, credential)?;
    ctx.save(Record::new(id.clone(), RevokedCredential { holder, secret }));
    ctx.schedule(expires_at, Timer::CredentialExpiry(id));
    Ok(())
}

/// Deletes an expired credential, or the record of its revocation. The end of a console session is
/// audited.
pub(crate) fn expire(ctx: &mut ApplyContext<'_>, id: &CredentialId) -> Result<(), Fault> {
    let Some(credential) = ctx.find::<Credential>(id)? else {
        ctx.remove::<RevokedCredential>(id);
        return Ok(());
    };
    if let Some(console) = &credential.console
        && !console.is_link
    {
        let holder = &credential.holder;
        ctx.record(Entry {
            detail: Detail::ConsoleEnded {
                ids: vec![id.to_string()],
                holder: holder.name.clone(),
            },
            reason: "expired".to_owned(),
            organization_id: organization_name(holder.organization.as_ref()),
            ..ctx.entry(Kind::ConsoleEnded)
        });
    }
    remove(ctx, credential)
}

/// Stores a credential that derives from a sign-in, with its timer and index entries.
pub(crate) fn insert_for_user(
    ctx: &mut ApplyContext<'_>,
    id: &CredentialId,
    credential: Credential,
) -> Result<(), Fault> {
    ctx.schedule(credential.expires_at, Timer::CredentialExpiry(id.clone()));
    if credential.console.is_some() {
        ctx.put_key(Key::ConsoleIndex(credential.holder.name.clone(), id.clone()));
        let user = Principal::cluster_wide(pending_actions::user_key(&credential.holder.name));
        pending_actions::record(ctx, PendingAction::ConsoleSession(id.clone()), &user)?;
    }
    for key in user_index_keys(id, &credential) {
        ctx.put_key(key);
    }
    ctx.save(Record::new(id.clone(), credential));
    Ok(())
}

/// Returns the index entries of a login or a personal key, and nothing for other credentials.
fn user_index_keys(id: &CredentialId, credential: &Credential) -> Vec<Key> {
    let mut keys = Vec::new();
    if let (Some(origin), None) = (&credential.user, &credential.console) {
        keys.push(Key::UserCredentialIndex(origin.member.clone(), id.clone()));
        let organization = credential
            .holder
            .organization
            .clone()
            .filter(|_| origin.is_personal_key);
        keys.extend(organization.map(|organization| Key::PersonalKeyIndex(organization, id.clone())));
    }
    keys
}

/// Deletes a credential with its timer and index entry.
pub(crate) fn remove(ctx: &mut ApplyContext<'_>, credential: Record<Credential>) -> Result<(), Fault> {
    let Record { id, row } = credential;
    ctx.cancel(row.expires_at, Timer::CredentialExpiry(id.clone()));
    for key in user_index_keys(&id, &row) {
        ctx.delete_key(key);
    }
    match (row.console, row.holder.organization) {
        (Some(_), _) => {
            ctx.delete_key(Key::ConsoleIndex(row.holder.name, id.clone()));
            pending_actions::forget(ctx, &PendingAction::ConsoleSession(id.clone()))?;
        }
        (None, organization) if row.token_access.is_some() => {
            ctx.delete_key(Key::TokenIndex(
                organization_name(organization.as_ref()),
                id.clone(),
            ));
            pending_actions::forget(ctx, &PendingAction::Token(id.clone()))?;
        }
        (None, Some(organization)) if row.user.is_none() => {
            ctx.delete_key(Key::CredentialIndex(organization, id.clone()))
        }
        (None, _) => {}
    }
    ctx.remove::<Credential>(&id);
    Ok(())
}

/// Returns the IDs of a user's console sessions and links.
pub(crate) fn console_sessions(ctx: &ApplyContext<'_>, user: &str) -> Result<Vec<CredentialId>, Fault> {
    let all = [CredentialId::below_all(), CredentialId::above_all()];
    let [first, last] = all.map(|id| Key::ConsoleIndex(user.to_owned(), id));
    let found = ctx.scan(&first, &last, CONSOLE_SESSIONS_MAX)?;
    let ids = found.into_iter().filter_map(|(key, _)| match key {
        Key::ConsoleIndex(_, id) => Some(id),
        _ => None,
    });
    Ok(ids.collect())
}

/// Deletes a user's console sessions and links, or only the given one, and returns their IDs.
pub(crate) fn end_console(
    ctx: &mut ApplyContext<'_>,
    user: &str,
    only: Option<&CredentialId>,
) -> Result<Vec<CredentialId>, Fault> {
    let mut ids = console_sessions(ctx, user)?;
    ids.retain(|id| only.is_none_or(|only| only == id));
    for id in &ids {
        let credential = ctx.require::<Credential>(id)?;
        remove(ctx, credential)?;
    }
    Ok(ids)
}

/// Returns an organization's ID for an audit entry, which is an empty string if there is none.
pub(crate) fn organization_name(organization: Option<&OrganizationId>) -> String {
    organization.map_or(String::new(), |id| id.as_str().to_owned())
}
