//! Lets a person into the console: a certificate gets a link, and the browser that opens the link a session.

use audit::{Entry, Kind};
use decision::{CredentialId, Timestamp};

use crate::command::{OpenConsole, Principal};
use crate::context::{ApplyContext, ApplyResult};
use crate::row::reply::{Issued, Refusal, Reply};
use crate::row::{
    CONSOLE_IDLE, CONSOLE_LINK, CONSOLE_MOST, CONSOLE_SESSIONS_MAX, ConsoleSession, Credential, Key, Record,
    Timer,
};
use crate::step::credential::{console_of, named, remove};

pub(crate) fn apply(turn: &mut ApplyContext<'_>, order: &OpenConsole) -> ApplyResult {
    if let Some(there) = turn.find::<Credential>(&order.id)? {
        // Whoever draws a link sends the same one again where the answer was lost.
        let is_same =
            there.holder.name == order.by.name && there.console.as_ref().is_some_and(|it| it.is_link);
        if !(is_same && order.by.credential.is_none()) {
            return Err(Refusal::Conflict("this was drawn before: ask again".to_owned()).into());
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
        let why = format!(
            "{name} has {CONSOLE_SESSIONS_MAX} browser sessions, as many as may be: `haltgate console revoke` ends them"
        );
        return Err(Refusal::Precondition(why).into());
    }
    let longest = turn.now().plus(CONSOLE_MOST);
    Ok(ConsoleSession {
        marks: order.marks.clone(),
        until: order.until.map_or(longest, |until| until.min(longest)),
        is_link: true,
        proof: turn.proof.clone(),
    })
}

/// INVARIANT: the link goes in the entry that opens the session: of all who try, one gets in.
fn open(turn: &mut ApplyContext<'_>, link: &CredentialId) -> ApplyResult<ConsoleSession> {
    let found = turn.find::<Credential>(link)?;
    let found = found.and_then(|link| Some((link.console.clone()?, link)));
    let (console, link) = found.ok_or_else(|| Refusal::Invalid("this is no link".to_owned()))?;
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
