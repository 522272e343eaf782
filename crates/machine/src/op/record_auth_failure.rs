//! Records a call that the edge refused for its identity.

use crate::command::RecordAuthFailure;
use crate::context::{ApplyContext, ApplyResult};

pub(crate) fn apply(turn: &mut ApplyContext<'_>, refused: &RecordAuthFailure) -> ApplyResult {
    Err(turn.permission_denied(&refused.by, format!("{}: {}", refused.rpc, refused.why)))
}
