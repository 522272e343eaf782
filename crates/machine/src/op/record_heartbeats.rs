//! Updates the last activity of the sessions from which a node has received heartbeats.

use crate::command::RecordHeartbeats;
use crate::context::{ApplyContext, ApplyResult};
use crate::row::Session;
use crate::row::reply::Reply;
use crate::step::counters::record_activity;

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, heartbeats: &RecordHeartbeats) -> ApplyResult {
    for id in &heartbeats.sessions {
        let Some(mut session) = ctx.find::<Session>(id)? else {
            continue;
        };
        let before = session.last_activity;
        record_activity(&mut session, ctx.now());
        if session.last_activity != before {
            ctx.save(session);
        }
    }
    Ok(Reply::Done(ctx.position(0)))
}
