//! Ends a session at its agent's request.

use crate::command::EndSession;
use crate::context::{ApplyContext, ApplyResult};
use crate::row::SessionStatus;
use crate::row::reply::Reply;
use crate::step::session::{DUE_MAX, forget_run, terminate};
use crate::version;

pub(crate) fn apply(turn: &mut ApplyContext<'_>, end: &EndSession) -> ApplyResult {
    let mut session = turn.session_of_agent(&end.by, &end.session)?;
    let sequence = match session.status {
        // Ending a session again has no effect.
        SessionStatus::Terminated => 0,
        SessionStatus::Active | SessionStatus::Paused | SessionStatus::Stale => {
            let why = if turn.version() >= version::TEST_VERSION {
                "ended by its agent (test version)"
            } else {
                "ended by its agent"
            };
            forget_run(turn, &mut session);
            terminate(turn, session, &end.by.name, why, DUE_MAX)?.sequence
        }
    };
    Ok(Reply::Session(SessionStatus::Terminated, turn.place(sequence)))
}
