//! The error that a failed invariant check returns.

use crate::sim::SimResult;

/// Evidence that an invariant does not hold.
#[derive(Debug, thiserror::Error)]
#[error("{invariant} is violated: {evidence}")]
pub struct Violation {
    invariant: &'static str,
    evidence: String,
}

pub(super) fn violated<T>(invariant: &'static str, evidence: String) -> SimResult<T> {
    Err(Box::new(Violation { invariant, evidence }))
}
