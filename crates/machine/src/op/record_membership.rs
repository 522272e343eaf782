//! Records a completed Raft membership change in the audit log.

use audit::{Entry, Kind};

use crate::command::RecordMembership;
use crate::context::{ApplyContext, ApplyResult};
use crate::row::reply::Reply;

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, members: &RecordMembership) -> ApplyResult {
    let sequence = ctx.record(Entry {
        operator_id: members.by.name.clone(),
        detail: members.change.clone(),
        ..ctx.entry(Kind::MembershipChanged)
    });
    Ok(Reply::Done(ctx.position(sequence)))
}
