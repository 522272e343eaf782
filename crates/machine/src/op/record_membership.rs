//! Records a completed Raft membership change in the audit log.

use audit::{Entry, Kind};

use crate::command::Members;
use crate::context::{ApplyContext, ApplyResult};
use crate::row::reply::Reply;

pub(crate) fn apply(turn: &mut ApplyContext<'_>, members: &Members) -> ApplyResult {
    let sequence = turn.record(Entry {
        operator_id: members.by.name.clone(),
        detail: members.change.clone(),
        ..turn.entry(Kind::MembershipChanged)
    });
    Ok(Reply::Done(turn.place(sequence)))
}
