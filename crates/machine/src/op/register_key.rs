//! Registers a node's public key for signing the audit log.

use audit::{Entry, KeyChange, KeyRing, Kind};

use crate::command::RegisterKey;
use crate::context::{ApplyContext, ApplyResult};
use crate::refusal::InvalidError;
use crate::row::reply::Reply;
use crate::row::{Read as _, Record};

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, key: &RegisterKey) -> ApplyResult {
    let mut keys: KeyRing = ctx.rows.keys()?.unwrap_or_default();
    if keys.iter().any(|known| known.public == key.public) {
        return Ok(Reply::Done(ctx.position(0)));
    }
    let change = KeyChange::register(key.public, key.node.as_str());
    keys.change(&change, &ctx.cluster.chain_id, ctx.next_sequence())
        .map_err(|error| InvalidError::SigningKey(error.to_string()))?;
    let sequence = ctx.record(Entry {
        operator_id: format!("node/{}", key.node),
        detail: change.to_string(),
        ..ctx.entry(Kind::KeyRegistered)
    });
    ctx.save(Record::new((), keys));
    Ok(Reply::Done(ctx.position(sequence)))
}
