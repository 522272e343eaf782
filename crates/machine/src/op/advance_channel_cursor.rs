//! Records the delivery progress of a notification channel, so that the next leader continues from
//! there.

use crate::command::AdvanceChannelCursor;
use crate::context::{ApplyContext, ApplyResult};
use crate::row::reply::Reply;
use crate::row::{ChannelCursor, Record};

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, advance: &AdvanceChannelCursor) -> ApplyResult {
    let before = ctx.find::<ChannelCursor>(&advance.channel)?;
    // A command from a former leader may arrive late, and must not move the cursor back.
    if before.is_none_or(|before| before.delivered_to < advance.to) {
        ctx.save(Record::new(
            advance.channel.clone(),
            ChannelCursor {
                delivered_to: advance.to,
            },
        ));
    }
    Ok(Reply::Done(ctx.position(0)))
}
