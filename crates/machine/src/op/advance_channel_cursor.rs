//! Whoever leads next goes on telling a channel from here.

use crate::command::AdvanceChannelCursor;
use crate::context::{ApplyContext, ApplyResult};
use crate::row::reply::Reply;
use crate::row::{Channel, Record};

pub(crate) fn apply(turn: &mut ApplyContext<'_>, told: &AdvanceChannelCursor) -> ApplyResult {
    let before = turn.find::<Channel>(&told.channel)?;
    // What a leader says that is none any more may come late.
    if before.is_none_or(|before| before.told_to < told.to) {
        turn.save(Record::new(told.channel.clone(), Channel { told_to: told.to }));
    }
    Ok(Reply::Done(turn.place(0)))
}
