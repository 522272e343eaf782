//! Retires an audit signing key, for example because it was lost. The key stays listed so that old
//! seals can be verified, but it cannot sign later entries.

use audit::{Entry, Kind};

use crate::command::RetireKey;
use crate::context::{ApplyContext, ApplyResult};
use crate::refusal::{AccessError, PreconditionError};
use crate::row::reply::Reply;
use crate::row::{Read as _, Record, Requester};

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, retire: &RetireKey) -> ApplyResult {
    ctx.check_access(&retire.by, None, || {
        AccessError::SigningKey(retire.key_id.clone())
    })?;
    ctx.idempotent(Requester::identity(&retire.by), &retire.request, |ctx| {
        let mut keys = ctx.rows.keys()?.unwrap_or_default();
        // The key remains valid for audit entries up to the one that records its retirement.
        keys.retire(&retire.key_id, ctx.next_sequence())
            .map_err(|error| PreconditionError::RetireKey(error.to_string()))?;
        let sequence = ctx.record(Entry {
            detail: retire.key_id.clone(),
            ..ctx.admin_entry(
                Kind::KeyRetired,
                &retire.by,
                &retire.request,
                &retire.justification,
            )
        });
        ctx.save(Record::new((), keys));
        Ok(Reply::Done(ctx.position(sequence)))
    })
}
