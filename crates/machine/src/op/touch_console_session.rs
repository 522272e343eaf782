//! Extends the idle timeout of a console session, up to its absolute expiry time.

use crate::command::TouchConsoleSession;
use crate::context::{ApplyContext, ApplyResult};
use crate::row::reply::Reply;
use crate::row::{CONSOLE_IDLE_TIMEOUT, Credential, Timer};

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, touch: &TouchConsoleSession) -> ApplyResult {
    let found = ctx.find::<Credential>(&touch.id)?;
    // An expired session is not revived.
    let Some(mut session) = found.filter(|found| ctx.now() < found.expires_at) else {
        return Ok(Reply::Done(ctx.position(0)));
    };
    if let Some(console) = session.console.clone().filter(|console| !console.is_link) {
        let ends = ctx.now().plus(CONSOLE_IDLE_TIMEOUT).min(console.until);
        if ends > session.expires_at {
            ctx.cancel(session.expires_at, Timer::CredentialExpiry(touch.id.clone()));
            ctx.schedule(ends, Timer::CredentialExpiry(touch.id.clone()));
            session.expires_at = ends;
            ctx.save(session);
        }
    }
    Ok(Reply::Done(ctx.position(0)))
}
