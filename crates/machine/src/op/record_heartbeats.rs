//! Updates the last activity of the sessions from which a node has received heartbeats.

use crate::command::RecordHeartbeats;
use crate::context::{ApplyContext, ApplyResult};
use crate::row::Session;
use crate::row::reply::Reply;
use crate::step::counters::heard_from;

pub(crate) fn apply(turn: &mut ApplyContext<'_>, seen: &RecordHeartbeats) -> ApplyResult {
    for id in &seen.sessions {
        let Some(mut session) = turn.find::<Session>(id)? else {
            continue;
        };
        let before = session.last_activity;
        heard_from(&mut session, turn.now());
        if session.last_activity != before {
            turn.save(session);
        }
    }
    Ok(Reply::Done(turn.place(0)))
}
