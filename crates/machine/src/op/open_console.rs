//! Logs a user in to the console in two steps. A user with a certificate gets a single-use link,
//! and the browser that opens the link exchanges it for a console session.

use audit::{Entry, Kind};
use decision::{CredentialId, Timestamp};

use crate::command::{OpenConsole, Principal};
use crate::context::{ApplyContext, ApplyResult};
use crate::refusal::{ConflictError, InvalidError, PreconditionError};
use crate::row::reply::{Issued, Reply};
use crate::row::{
    CONSOLE_IDLE_TIMEOUT, CONSOLE_LINK_TTL, CONSOLE_SESSION_TTL, CONSOLE_SESSIONS_MAX, ConsoleSession,
    Credential, Key, Record, Timer,
};
use crate::step::credential::{console_sessions, organization_name, remove};

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, command: &OpenConsole) -> ApplyResult {
    if let Some(existing) = ctx.find::<Credential>(&command.id)? {
        // A request for a link is retried with the same ID if its reply was lost.
        let is_same = existing.holder.name == command.by.name
            && existing.console.as_ref().is_some_and(|console| console.is_link);
        if !(is_same && command.by.credential.is_none()) {
            return Err(ConflictError::ConsoleTokenExists.into());
        }
        return Ok(issued(ctx, command, existing.expires_at, 0));
    }
    let (console, ttl) = match &command.by.credential {
        Some(link) => (open(ctx, link)?, CONSOLE_IDLE_TIMEOUT),
        None => (link(ctx, command)?, CONSOLE_LINK_TTL),
    };
    let expires_at = ctx.now().plus(ttl).min(console.until);
    let sequence = match console.is_link {
        true => 0,
        false => record(ctx, command, console.until),
    };
    let credential = Credential {
        holder: Principal {
            credential: None,
            signature: None,
            ..command.by.clone()
        },
        secret: command.secret,
        issued_by: command.by.name.clone(),
        issued_at: ctx.now(),
        expires_at,
        console: Some(console),
    };
    ctx.schedule(expires_at, Timer::CredentialExpiry(command.id.clone()));
    ctx.put_key(Key::ConsoleIndex(command.by.name.clone(), command.id.clone()));
    ctx.save(Record::new(command.id.clone(), credential));
    Ok(issued(ctx, command, expires_at, sequence))
}

fn issued(ctx: &ApplyContext<'_>, command: &OpenConsole, expires_at: Timestamp, sequence: u64) -> Reply {
    Reply::Issued(Issued {
        id: command.id.clone(),
        expires_at,
        position: ctx.position(sequence),
    })
}

fn link(ctx: &ApplyContext<'_>, command: &OpenConsole) -> ApplyResult<ConsoleSession> {
    let name = &command.by.name;
    if console_sessions(ctx, name)?.len() >= CONSOLE_SESSIONS_MAX {
        return Err(PreconditionError::TooManyConsoleSessions(name.clone(), CONSOLE_SESSIONS_MAX).into());
    }
    let longest = ctx.now().plus(CONSOLE_SESSION_TTL);
    Ok(ConsoleSession {
        revocation_keys: command.revocation_keys.clone(),
        until: command.until.map_or(longest, |until| until.min(longest)),
        is_link: true,
        proof: ctx.proof.clone(),
    })
}

/// Exchanges a link for a session.
///
/// INVARIANT: the same command deletes the link and creates the session, so a link works only once.
fn open(ctx: &mut ApplyContext<'_>, link: &CredentialId) -> ApplyResult<ConsoleSession> {
    let found = ctx.find::<Credential>(link)?;
    let found = found.and_then(|link| Some((link.console.clone()?, link)));
    let (console, link) = found.ok_or(InvalidError::NotConsoleLink)?;
    remove(ctx, link);
    Ok(ConsoleSession {
        is_link: false,
        proof: ctx.proof.clone(),
        ..console
    })
}

fn record(ctx: &mut ApplyContext<'_>, command: &OpenConsole, until: Timestamp) -> u64 {
    let entry = Entry {
        operator_id: command.by.name.clone(),
        organization_id: organization_name(command.by.organization.as_ref()),
        detail: format!("{} until {until}", command.id),
        ..ctx.entry(Kind::ConsoleSignedIn)
    };
    ctx.record(entry)
}
