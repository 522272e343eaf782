//! Ends a session at its agent's request.

use crate::command::EndSession;
use crate::context::{ApplyContext, ApplyResult};
use crate::row::SessionStatus;
use crate::row::reply::Reply;
use crate::step::session::{WORK_PER_COMMAND_MAX, release_session_key, terminate};
use crate::version;

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, end: &EndSession) -> ApplyResult {
    let mut session = ctx.session_for_agent(&end.by, &end.session)?;
    let sequence = match session.status {
        // Ending a session again has no effect.
        SessionStatus::Terminated => 0,
        SessionStatus::Active | SessionStatus::Paused | SessionStatus::Stale => {
            let reason = if ctx.version() >= version::TEST_VERSION {
                "ended by its agent (test version)"
            } else {
                "ended by its agent"
            };
            release_session_key(ctx, &mut session);
            terminate(ctx, session, &end.by.name, reason, WORK_PER_COMMAND_MAX)?.sequence
        }
    };
    Ok(Reply::Session(SessionStatus::Terminated, ctx.position(sequence)))
}
