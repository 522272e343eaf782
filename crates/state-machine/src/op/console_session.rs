//! Opens, extends and ends the sessions of users in the web console.

use haltgate_audit::{Detail, Entry, Kind};
use haltgate_decision::{CredentialId, Timestamp};

use crate::apply_context::{ApplyContext, ApplyResult};
use crate::command::{EndConsole, OpenConsole, Principal, TouchConsoleSession};
use crate::row::refusal::{AccessError, ConflictError, InvalidError, PreconditionError};
use crate::row::reply::{Issued, Reply};
use crate::row::{
    CONSOLE_IDLE_TIMEOUT, CONSOLE_LINK_TTL, CONSOLE_SESSION_TTL, CONSOLE_SESSIONS_MAX, ConsoleSession,
    Credential, Key, PendingAction, Read as _, Record, Timer, User,
};
use crate::step::credential::{console_sessions, end_console, organization_name, remove};
use crate::step::{pending_actions, user};

/// Logs a user in to the console in two steps, both of which use this command:
///
/// 1. A user with a certificate or a login gets a single-use link.
/// 2. The browser that opens the link exchanges it for a console session. `command.by.credential`
///    is the link.
///
/// Links and sessions are both stored as a `Credential`. Its `expires_at` moves forward as a
/// session is used, but never past the absolute limit `console.until`.
pub(crate) fn open(ctx: &mut ApplyContext<'_>, command: &OpenConsole) -> ApplyResult {
    let user = user::of_caller(ctx, &command.by)?;
    let link = match &command.by.credential {
        Some(id) if !ctx.require::<Credential>(id)?.is_login() => Some(id),
        _ => None,
    };
    if let Some(existing) = ctx.find::<Credential>(&command.id)? {
        // A request for a link is retried with the same ID if its reply was lost.
        let is_same = existing.holder.name == user.as_ref().map_or_else(|| command.by.name.clone(), User::id)
            && existing.console.as_ref().is_some_and(|console| console.is_link);
        if !(is_same && link.is_none()) {
            return Err(ConflictError::ConsoleTokenExists.into());
        }
        return Ok(reply(ctx, command, existing.expires_at, 0));
    }
    let (console, ttl) = match link {
        Some(link) => (redeem_link(ctx, link)?, CONSOLE_IDLE_TIMEOUT),
        None => (create_link(ctx, command)?, CONSOLE_LINK_TTL),
    };
    let expires_at = ctx.now().plus(ttl).min(console.until);
    // Only the second step is audited. The sequence number 0 means that there is no audit entry.
    let mut sequence = 0;
    if !console.is_link {
        sequence = ctx.record(Entry {
            operator_id: command.by.name.clone(),
            organization_id: organization_name(command.by.organization.as_ref()),
            detail: Detail::ConsoleSignedIn {
                id: command.id.to_string(),
                expires_at: console.until,
            },
            ..ctx.entry(Kind::ConsoleSignedIn)
        });
    }
    if let Some(user) = user {
        let credential = Credential {
            // The user's current identities apply instead.
            console: Some(ConsoleSession {
                revocation_keys: Vec::new(),
                ..console
            }),
            ..user::new_credential(ctx, &user, false, command.secret, expires_at)
        };
        user::insert_evicting(ctx, &command.id, credential)?;
        return Ok(reply(ctx, command, expires_at, sequence));
    }
    let credential = Credential {
        holder: Principal {
            credential: None,
            certificate_keys: None,
            ..command.by.clone()
        },
        secret: command.secret,
        issued_by: command.by.name.clone(),
        issued_at: ctx.now(),
        expires_at,
        console: Some(console),
        token_access: None,
        shared_sessions: false,
        label: None,
        last_used_at: None,
        user: None,
    };
    ctx.schedule(expires_at, Timer::CredentialExpiry(command.id.clone()));
    ctx.put_key(Key::ConsoleIndex(command.by.name.clone(), command.id.clone()));
    pending_actions::record(
        ctx,
        PendingAction::ConsoleSession(command.id.clone()),
        &command.by,
    )?;
    ctx.save(Record::new(command.id.clone(), credential));
    Ok(reply(ctx, command, expires_at, sequence))
}

fn reply(ctx: &ApplyContext<'_>, command: &OpenConsole, expires_at: Timestamp, sequence: u64) -> Reply {
    Reply::Issued(Issued {
        id: command.id.clone(),
        expires_at,
        position: ctx.position(sequence),
    })
}

fn create_link(ctx: &ApplyContext<'_>, command: &OpenConsole) -> ApplyResult<ConsoleSession> {
    let name = &command.by.name;
    // A link for a login replaces the oldest session instead.
    if command.by.credential.is_none() && console_sessions(ctx, name)?.len() >= CONSOLE_SESSIONS_MAX {
        return Err(PreconditionError::TooManyConsoleSessions(name.clone(), CONSOLE_SESSIONS_MAX).into());
    }
    let latest_expiry = ctx.now().plus(CONSOLE_SESSION_TTL);
    Ok(ConsoleSession {
        revocation_keys: command.revocation_keys.clone(),
        until: command
            .until
            .map_or(latest_expiry, |until| until.min(latest_expiry)),
        is_link: true,
    })
}

/// Exchanges a link for a session.
///
/// INVARIANT: the same command deletes the link and creates the session, so a link works only once.
fn redeem_link(ctx: &mut ApplyContext<'_>, link: &CredentialId) -> ApplyResult<ConsoleSession> {
    let found = ctx.find::<Credential>(link)?;
    let found = found.and_then(|link| Some((link.console.clone()?, link)));
    let (console, link) = found.ok_or(InvalidError::NotConsoleLink)?;
    remove(ctx, link)?;
    Ok(ConsoleSession {
        is_link: false,
        ..console
    })
}

/// Extends the idle timeout of a console session, up to its absolute expiry time.
pub(crate) fn touch(ctx: &mut ApplyContext<'_>, touch: &TouchConsoleSession) -> ApplyResult {
    // An expired session is not revived.
    if let Some(mut session) = ctx.find::<Credential>(&touch.id)?
        && ctx.now() < session.expires_at
        && let Some(console) = session.console.as_ref().filter(|console| !console.is_link)
    {
        let expires_at = ctx.now().plus(CONSOLE_IDLE_TIMEOUT).min(console.until);
        if expires_at > session.expires_at {
            ctx.cancel(session.expires_at, Timer::CredentialExpiry(touch.id.clone()));
            ctx.schedule(expires_at, Timer::CredentialExpiry(touch.id.clone()));
            session.expires_at = expires_at;
            ctx.save(session);
        }
    }
    Ok(Reply::Done(ctx.position(0)))
}

/// Ends a user's console sessions, at the request of that user or an operator. Repeating this
/// command has no effect, so it needs no request ID.
pub(crate) fn end(ctx: &mut ApplyContext<'_>, command: &EndConsole) -> ApplyResult {
    let user = &command.user;
    if user.name != command.by.name {
        ctx.check_access(&command.by, user.organization.as_ref(), || {
            AccessError::ConsoleSessions(user.name.clone())
        })?;
    }
    // The sessions from a sign-in are stored under the member identity.
    let mut holders = vec![user.name.clone()];
    for found in user::with_identity(ctx, &user.name)? {
        let is_own = ctx
            .rows
            .sign_in_of(&command.by)?
            .is_some_and(|own| own.member == found.id());
        if !is_own && user.name != command.by.name {
            ctx.check_owner(&command.by, found.owner(), found.id())?;
        }
        holders.push(found.id());
    }
    let mut ended = Vec::new();
    for holder in &holders {
        ended.extend(end_console(ctx, holder, command.only.as_ref())?);
    }
    if ended.is_empty() {
        return Ok(Reply::Done(ctx.position(0)));
    }
    let sequence = ctx.record(Entry {
        operator_id: command.by.name.clone(),
        organization_id: organization_name(user.organization.as_ref()),
        reason: command.reason.clone(),
        detail: Detail::ConsoleEnded {
            ids: ended.iter().map(CredentialId::to_string).collect(),
            holder: user.name.clone(),
        },
        ..ctx.entry(Kind::ConsoleEnded)
    });
    Ok(Reply::Done(ctx.position(sequence)))
}
