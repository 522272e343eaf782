//! Records an authorization failure of the API layer in the audit log.

use crate::command::RecordAuthFailure;
use crate::context::{ApplyContext, ApplyResult};
use crate::refusal::AccessError;

pub(crate) fn apply(ctx: &mut ApplyContext<'_>, failure: &RecordAuthFailure) -> ApplyResult {
    let (rpc, reason) = (failure.rpc.clone(), failure.reason.clone());
    Err(ctx.permission_denied(&failure.by, AccessError::Rpc { rpc, reason }))
}
