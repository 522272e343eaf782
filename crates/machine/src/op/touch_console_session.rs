//! Extends the idle timeout of a console session, up to its absolute expiry time.

use crate::command::ConsoleUsed;
use crate::context::{ApplyContext, ApplyResult};
use crate::row::reply::Reply;
use crate::row::{CONSOLE_IDLE, Credential, Timer};

pub(crate) fn apply(turn: &mut ApplyContext<'_>, used: &ConsoleUsed) -> ApplyResult {
    let found = turn.find::<Credential>(&used.id)?;
    // An expired session is not revived.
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
