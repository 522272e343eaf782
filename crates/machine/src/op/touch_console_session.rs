//! A browser session goes on while it is used, up to its latest end.

use crate::command::ConsoleUsed;
use crate::context::{ApplyContext, ApplyResult};
use crate::row::reply::Reply;
use crate::row::{CONSOLE_IDLE, Credential, Timer};

pub(crate) fn apply(turn: &mut ApplyContext<'_>, used: &ConsoleUsed) -> ApplyResult {
    let found = turn.find::<Credential>(&used.id)?;
    // One that has ended by now is not revived.
    let Some(mut session) = found.filter(|found| turn.now() < found.expires_at) else {
        return Ok(Reply::Done(turn.place(0)));
    };
    if let Some(console) = session.console.clone().filter(|console| !console.is_link) {
        let ends = turn.now().plus(CONSOLE_IDLE).min(console.until);
        if ends > session.expires_at {
            turn.disarm(session.expires_at, Timer::CredentialExpiry(used.id.clone()));
            turn.schedule(ends, Timer::CredentialExpiry(used.id.clone()));
            session.expires_at = ends;
            turn.save(session);
        }
    }
    Ok(Reply::Done(turn.place(0)))
}
