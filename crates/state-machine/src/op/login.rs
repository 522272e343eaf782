//! Changes [logins](crate::row::login) without a sign-in: opens and extends console sessions, stores
//! the steps that lead to a sign-in, and signs users out.

use haltgate_audit::{Detail, Entry, Kind};

use crate::apply_context::{ApplyContext, ApplyResult};
use crate::command::{OpenConsole, Principal, SignOut, TouchConsoleSession, UpdateLogin};
use crate::row::login::{
    CONSOLE_IDLE_TIMEOUT, CONSOLE_LINK_TTL, CONSOLE_SESSION_TTL, ConsoleSession, LoginRequest,
};
use crate::row::refusal::{AccessError, ConflictError, InvalidError, Refusal};
use crate::row::reply::{Issued, Reply};
use crate::row::{Credential, Record, Timer};
use crate::step::{credential, user};

/// Opens the console in two steps, both of which use this command:
///
/// 1. A user with a certificate gets a single-use link. A sign-in creates such a link too.
/// 2. The browser that opens the link exchanges it for a console session. `command.by.credential`
///    is the link.
///
/// INVARIANT: the same command deletes the link and creates the session, so a link works only once.
pub(crate) fn open_console(ctx: &mut ApplyContext<'_>, command: &OpenConsole) -> ApplyResult {
    let (by, id, now) = (&command.by, &command.id, ctx.now());
    let reply = |ctx: &ApplyContext<'_>, expires_at, sequence| {
        let (id, position) = (id.clone(), ctx.position(sequence));
        Ok(Reply::Issued(Issued {
            id,
            expires_at,
            position,
        }))
    };
    // A request for a link is retried with the same ID if its reply was lost.
    if let Some(existing) = ctx.find::<Credential>(id)?
        && (&existing.holder.name, &by.credential) == (&by.name, &None)
        && existing.console.as_ref().is_some_and(|console| console.is_link)
    {
        return reply(ctx, existing.expires_at, 0);
    }
    credential::check_unused(ctx, id)?;
    let Some(link) = &by.credential else {
        let latest = now.plus(CONSOLE_SESSION_TTL);
        let until = command.until.map_or(latest, |until| until.min(latest));
        let expires_at = now.plus(CONSOLE_LINK_TTL).min(until);
        let holder = Principal {
            certificate_keys: None,
            ..by.clone()
        };
        let revocation_keys = by.certificate_keys.clone().unwrap_or_default();
        let link = Credential {
            console: Some(ConsoleSession {
                revocation_keys,
                until,
                is_link: true,
            }),
            ..Credential::new(holder, command.secret, now, expires_at)
        };
        credential::insert(ctx, id, link)?;
        return reply(ctx, expires_at, 0);
    };
    let link = ctx.require::<Credential>(link)?;
    let console = link.console.clone().ok_or(InvalidError::NotConsoleLink)?;
    let expires_at = now.plus(CONSOLE_IDLE_TIMEOUT).min(console.until);
    let sequence = ctx.record(Entry {
        operator_id: by.name.clone(),
        organization_id: by.organization_name(),
        detail: Detail::ConsoleSignedIn {
            id: id.to_string(),
            expires_at: console.until,
        },
        ..ctx.entry(Kind::ConsoleSignedIn)
    });
    let session = Credential {
        secret: command.secret,
        issued_at: now,
        expires_at,
        console: Some(ConsoleSession {
            is_link: false,
            ..console
        }),
        ..link.row.clone()
    };
    credential::remove(ctx, link)?;
    credential::insert(ctx, id, session)?;
    reply(ctx, expires_at, sequence)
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

/// Stores a step of a sign-in or of a refresh. Repeating a command has no effect.
pub(crate) fn update(ctx: &mut ApplyContext<'_>, command: &UpdateLogin) -> ApplyResult {
    match command {
        UpdateLogin::Request(code, request) => match ctx.find::<LoginRequest>(code)? {
            Some(existing) if existing.challenge == request.challenge => {}
            Some(_) => return Err(Refusal::Busy.into()),
            None => {
                ctx.schedule(request.expires_at, Timer::LoginRequestExpiry(code.clone()));
                ctx.save(Record::new(code.clone(), LoginRequest::clone(request)));
            }
        },
        UpdateLogin::Answer(code, answer) => {
            let is_open = |request: &Record<LoginRequest>| {
                ctx.now() < request.expires_at && request.answer.as_ref().is_none_or(|first| first == answer)
            };
            let request = ctx.find::<LoginRequest>(code)?.filter(is_open);
            let mut request = request.ok_or(ConflictError::LoginCodeUsed)?;
            request.answer = Some(answer.clone());
            ctx.save(request);
        }
        UpdateLogin::ReplaceRefresh(id, old, new) => {
            let mut login = ctx.find::<Credential>(id)?.ok_or(ConflictError::RefreshClaimed)?;
            let stored = login
                .saved_login
                .as_mut()
                .and_then(|saved| saved.refresh.as_mut());
            let stored = stored.filter(|stored| **stored == *old || Some(&**stored) == new.as_ref());
            let stored = stored.ok_or(ConflictError::RefreshClaimed)?;
            if let Some(new) = new {
                stored.clone_from(new);
                ctx.save(login);
            } else {
                credential::end_login(ctx, login, "the login could not be refreshed")?;
            }
        }
    }
    Ok(Reply::Done(ctx.position(0)))
}

/// Ends a user's logins, at the request of that user or an operator. Repeating this command has no
/// effect, so it needs no request ID.
pub(crate) fn sign_out(ctx: &mut ApplyContext<'_>, command: &SignOut) -> ApplyResult {
    let (by, user) = (&command.by, &command.user);
    let is_own = by.revocation_keys().any(|identity| identity == user.name);
    if !is_own {
        let error = || AccessError::Logins(user.name.clone());
        ctx.check_access(by, user.organization.as_ref(), error)?;
        if !by.is_operator() {
            return Err(ctx.permission_denied(by, error()));
        }
    }
    // The logins from a sign-in are stored under the member identity.
    let mut holders = vec![user.name.clone()];
    for found in user::with_identity(ctx, &user.name)? {
        if !is_own {
            ctx.check_owner(by, found.owner(), found.id())?;
        }
        holders.push(found.id());
    }
    let mut ids = Vec::new();
    for holder in &holders {
        for login in credential::logins(ctx, holder)? {
            if command.only.as_ref().is_none_or(|only| *only == login.id) {
                ids.push(login.id.to_string());
                credential::remove(ctx, login)?;
            }
        }
    }
    if ids.is_empty() {
        return Ok(Reply::Done(ctx.position(0)));
    }
    let sequence = ctx.record(Entry {
        operator_id: by.name.clone(),
        organization_id: user.organization_name(),
        reason: command.reason.clone(),
        detail: Detail::SignedOut {
            ids,
            holder: user.name.clone(),
        },
        ..ctx.entry(Kind::SignedOut)
    });
    Ok(Reply::Done(ctx.position(sequence)))
}
