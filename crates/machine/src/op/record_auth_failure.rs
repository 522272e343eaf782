//! Records an authorization failure of the API layer in the audit log.

use crate::command::RecordAuthFailure;
use crate::context::{ApplyContext, ApplyResult};
use crate::refusal::AccessError;

pub(crate) fn apply(turn: &mut ApplyContext<'_>, refused: &RecordAuthFailure) -> ApplyResult {
    let (rpc, reason) = (refused.rpc.clone(), refused.why.clone());
    Err(turn.permission_denied(&refused.by, AccessError::Rpc { rpc, reason }))
}
