//! Stores a seal, which is a set of signatures over the next unsigned range of the audit log. The
//! signatures are verified against this replica's own entries, so a seal over any other entries is
//! refused.

use audit::Seal;

use crate::context::{ApplyContext, ApplyResult};
use crate::refusal::{ConflictError, InvalidError};
use crate::row::reply::Reply;
use crate::row::{Read as _, Record};

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, seal: &Seal) -> ApplyResult {
    let (sealed_to, head) = (ctx.chain.sealed_to, ctx.chain.head.sequence);
    if seal.from != sealed_to.saturating_add(1) || seal.to > head {
        let (from, to) = (seal.from, seal.to);
        return Err(ConflictError::SealRange {
            from,
            to,
            sealed_to,
            head,
        }
        .into());
    }
    let keys = ctx.rows.keys()?.unwrap_or_default();
    let invalid = |error: audit::Error| InvalidError::Seal(error.to_string());
    seal.check_shape().map_err(invalid)?;
    let key = keys.signing(&seal.key_id, seal.to).map_err(invalid)?;
    // Storing an invalid seal would make every future audit verification fail.
    let entries = ctx.entries(seal.from, seal.to)?;
    seal.verify(key, &entries).map_err(invalid)?;
    ctx.chain.sealed_to = seal.to;
    ctx.save(Record::new(seal.to, seal.clone()));
    Ok(Reply::Done(ctx.position(0)))
}
