//! Records the delivery progress of a notification channel, so that the next leader continues from
//! there.

use crate::command::AdvanceChannelCursor;
use crate::context::{ApplyContext, ApplyResult};
use crate::row::reply::Reply;
use crate::row::{Channel, Record};

pub(crate) fn apply(turn: &mut ApplyContext<'_>, told: &AdvanceChannelCursor) -> ApplyResult {
    let before = turn.find::<Channel>(&told.channel)?;
    // A command from a former leader may arrive late, and must not move the cursor back.
    if before.is_none_or(|before| before.told_to < told.to) {
        turn.save(Record::new(told.channel.clone(), Channel { told_to: told.to }));
    }
    Ok(Reply::Done(turn.place(0)))
}
