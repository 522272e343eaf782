//! Logs a user in to the console in two steps. A user with a certificate gets a single-use link,
//! and the browser that opens the link exchanges it for a console session.

use audit::{Entry, Kind};
use decision::{CredentialId, Timestamp};

use crate::command::{OpenConsole, Principal};
use crate::context::{ApplyContext, ApplyResult};
use crate::refusal::{ConflictError, InvalidError, PreconditionError};
use crate::row::reply::{Issued, Reply};
use crate::row::{
    CONSOLE_IDLE, CONSOLE_LINK, CONSOLE_MOST, CONSOLE_SESSIONS_MAX, ConsoleSession, Credential, Key, Record,
    Timer,
};
use crate::step::credential::{console_of, named, remove};

pub(crate) fn apply(turn: &mut ApplyContext<'_>, order: &OpenConsole) -> ApplyResult {
    if let Some(there) = turn.find::<Credential>(&order.id)? {
        // A request for a link is retried with the same ID if its reply was lost.
        let is_same =
            there.holder.name == order.by.name && there.console.as_ref().is_some_and(|it| it.is_link);
        if !(is_same && order.by.credential.is_none()) {
            return Err(ConflictError::ConsoleTokenExists.into());
        }
        return Ok(issued(turn, order, there.expires_at, 0));
    }
    let (console, lasts) = match &order.by.credential {
        Some(link) => (open(turn, link)?, CONSOLE_IDLE),
        None => (link(turn, order)?, CONSOLE_LINK),
    };
    let expires_at = turn.now().plus(lasts).min(console.until);
    let sequence = match console.is_link {
        true => 0,
        false => record(turn, order, console.until),
    };
    let credential = Credential {
        holder: Principal {
            credential: None,
            signature: None,
            ..order.by.clone()
        },
        secret: order.secret,
        issued_by: order.by.name.clone(),
        issued_at: turn.now(),
        expires_at,
        console: Some(console),
    };
    turn.schedule(expires_at, Timer::CredentialExpiry(order.id.clone()));
    turn.mark(Key::ConsoleOf(order.by.name.clone(), order.id.clone()));
    turn.save(Record::new(order.id.clone(), credential));
    Ok(issued(turn, order, expires_at, sequence))
}

fn issued(turn: &ApplyContext<'_>, order: &OpenConsole, expires_at: Timestamp, sequence: u64) -> Reply {
    Reply::Issued(Issued {
        id: order.id.clone(),
        expires_at,
        place: turn.place(sequence),
    })
}

fn link(turn: &ApplyContext<'_>, order: &OpenConsole) -> ApplyResult<ConsoleSession> {
    let name = &order.by.name;
    if console_of(turn, name)?.len() >= CONSOLE_SESSIONS_MAX {
        return Err(PreconditionError::TooManyConsoleSessions(name.clone(), CONSOLE_SESSIONS_MAX).into());
    }
    let longest = turn.now().plus(CONSOLE_MOST);
    Ok(ConsoleSession {
        marks: order.marks.clone(),
        until: order.until.map_or(longest, |until| until.min(longest)),
        is_link: true,
        proof: turn.proof.clone(),
    })
}

/// Exchanges a link for a session.
///
/// INVARIANT: the same command deletes the link and creates the session, so a link works only once.
fn open(turn: &mut ApplyContext<'_>, link: &CredentialId) -> ApplyResult<ConsoleSession> {
    let found = turn.find::<Credential>(link)?;
    let found = found.and_then(|link| Some((link.console.clone()?, link)));
    let (console, link) = found.ok_or(InvalidError::NotConsoleLink)?;
    remove(turn, link);
    Ok(ConsoleSession {
        is_link: false,
        proof: turn.proof.clone(),
        ..console
    })
}

fn record(turn: &mut ApplyContext<'_>, order: &OpenConsole, until: Timestamp) -> u64 {
    let entry = Entry {
        operator_id: order.by.name.clone(),
        organization_id: named(order.by.organization.as_ref()),
        detail: format!("{} until {until}", order.id),
        ..turn.entry(Kind::ConsoleSignedIn)
    };
    turn.record(entry)
}
