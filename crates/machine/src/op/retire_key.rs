//! Ends a signing key that was lost: it stays listed, and signs nothing from here on.

use audit::{Entry, Kind};

use crate::command::RetireKey;
use crate::context::{ApplyContext, ApplyResult};
use crate::row::reply::{Refusal, Reply};
use crate::row::{Read as _, Record, Requester};

pub(crate) fn apply(turn: &mut ApplyContext<'_>, retire: &RetireKey) -> ApplyResult {
    turn.reaches(&retire.by, None, || format!("key {}", retire.key_id))?;
    turn.idempotent(Requester::identity(&retire.by), &retire.request, |turn| {
        let mut keys = turn.rows.keys()?.unwrap_or_default();
        // It may still sign up to this entry, as a key that is rotated does.
        keys.retire(&retire.key_id, turn.next_sequence())
            .map_err(|error| Refusal::Precondition(error.to_string()))?;
        let sequence = turn.record(Entry {
            detail: retire.key_id.clone(),
            ..turn.order(
                Kind::KeyRetired,
                &retire.by,
                &retire.request,
                &retire.justification,
            )
        });
        turn.save(Record::new((), keys));
        Ok(Reply::Done(turn.place(sequence)))
    })
}
