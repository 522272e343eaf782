//! Replaces the authorities whose people sign orders. That its own order is signed, under those before and these, was seen to.

use audit::{Entry, Kind};

use crate::command::SetAuthorities;
use crate::context::{ApplyContext, ApplyResult};
use crate::row::reply::{Refusal, Reply};
use crate::row::{Record, Requester};

pub(crate) fn apply(turn: &mut ApplyContext<'_>, set: &SetAuthorities) -> ApplyResult {
    let new = &set.authorities;
    new.check_form().map_err(Refusal::Invalid)?;
    if turn.proof.is_none() {
        return Err(turn.permission_denied(&set.by, "the authorities: the order is not signed".to_owned()));
    }
    turn.idempotent(Requester::identity(&set.by), &set.request, |turn| {
        let (count, required) = (new.certificates.len(), new.required);
        let sequence = turn.record(Entry {
            detail: format!(
                "authorities {count} require_signed_commands {required} signing_exempt {}",
                new.signing_exempt.len()
            ),
            ..turn.order(Kind::AuthoritiesSet, &set.by, &set.request, &set.justification)
        });
        turn.save(Record::new((), new.clone()));
        Ok(Reply::Done(turn.place(sequence)))
    })
}
