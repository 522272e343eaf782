//! The results of the health checks, which the monitor writes and request handlers read.
//!
//! Nodes that have applied the same log entries must have the same state, so they compare digests
//! (hashes) of it. A node whose state differs from the majority's has diverged and must not serve
//! requests.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::error::OutOfService;

/// Commits count as stalled once the leader's oldest uncommitted entry is older than this.
const STALL_THRESHOLD: Duration = Duration::from_secs(2);

/// Records whether this node's data matches its cluster's and whether the cluster is committing.
#[derive(Debug, Default)]
pub struct NodeHealth {
    out_of_service: Mutex<Option<OutOfService>>,
    /// When the leader's oldest uncommitted entry started waiting, as far as this node knows.
    uncommitted_since: Mutex<Option<Instant>>,
}

impl NodeHealth {
    /// Returns the reason why this node must not serve requests, or `None` if it may.
    pub fn out_of_service(&self) -> Option<OutOfService> {
        self.out_of_service.lock().clone()
    }

    pub(crate) fn check_in_service(&self) -> Result<(), OutOfService> {
        self.out_of_service().map_or(Ok(()), Err)
    }

    /// Returns whether the leader has had an uncommitted entry for more than two seconds.
    pub fn is_commit_stalled(&self) -> bool {
        self.uncommitted_for() > STALL_THRESHOLD
    }

    /// Returns the age of the leader's oldest uncommitted entry, or zero if there is none.
    pub fn uncommitted_for(&self) -> Duration {
        let since = *self.uncommitted_since.lock();
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    pub(crate) fn set_uncommitted_since(&self, since: Option<Instant>) {
        *self.uncommitted_since.lock() = since;
    }

    /// Stores the result of a check. Divergence is never cleared, because later entries cannot
    /// repair the state.
    pub(crate) fn set_out_of_service(&self, result: Option<OutOfService>) {
        let mut current = self.out_of_service.lock();
        if *current == result || matches!(*current, Some(OutOfService::Diverged { .. })) {
            return;
        }
        match &result {
            Some(reason) => tracing::error!(%reason, "this node is out of service"),
            None => tracing::info!("this node is back in service"),
        }
        *current = result;
    }
}

/// The result of comparing this node's state digest with those of the responding voters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct DigestComparison {
    /// The number of other voters whose digest matches.
    pub same: usize,
    /// The number of other voters whose digest differs.
    pub different: usize,
    /// The log index at which a difference was detected.
    pub index: u64,
}

impl DigestComparison {
    /// Returns `None` if a majority of the compared nodes, including this one, has this node's
    /// state.
    ///
    /// If a majority differs from this node, this node has diverged. In a tie it is unknown which
    /// side is correct, so the node is out of service only until a later comparison has a majority.
    pub fn out_of_service(self) -> Option<OutOfService> {
        let agreeing = self.same.saturating_add(1);
        let majority = agreeing.saturating_add(self.different) / 2 + 1;
        if agreeing >= majority {
            None
        } else if self.different >= majority {
            Some(OutOfService::Diverged { index: self.index })
        } else {
            Some(OutOfService::NoMajority { index: self.index })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{DigestComparison, NodeHealth};
    use crate::error::OutOfService;

    #[test]
    fn node_serves_only_if_majority_of_responders_agrees() {
        let diverged = Some(OutOfService::Diverged { index: 9 });
        let no_majority = Some(OutOfService::NoMajority { index: 9 });
        // Columns: matching peers, differing peers, expected result.
        let rows = [
            (0, 0, None),
            (2, 0, None),
            (1, 0, None),
            (1, 1, None),
            (0, 2, diverged.clone()),
            (0, 1, no_majority.clone()),
            (1, 2, no_majority.clone()),
            (2, 2, None),
            (1, 3, diverged.clone()),
            (0, 4, diverged),
        ];
        for (same, different, expected) in rows {
            let comparison = DigestComparison {
                same,
                different,
                index: 9,
            };
            assert_eq!(comparison.out_of_service(), expected, "{comparison:?}");
        }
    }

    #[test]
    fn divergence_is_never_cleared() {
        let health = NodeHealth::default();
        health.set_out_of_service(Some(OutOfService::Removed));
        health.set_out_of_service(None);
        assert_eq!(health.out_of_service(), None);
        health.set_out_of_service(Some(OutOfService::Diverged { index: 1 }));
        health.set_out_of_service(None);
        assert!(health.out_of_service().is_some());
    }
}
