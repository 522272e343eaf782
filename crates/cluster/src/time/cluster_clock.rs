//! Applies the clock samples to the current set of voters, to obtain log time and clock skew.
//!
//! Log time is the timestamp that the leader writes into each log entry. The methods that return an
//! `Option` return `None` until a majority of the voters has reported its clock.

use std::sync::Arc;

use haltgate_decision::{DurationNs, Timestamp};

use crate::replica::Replica;
use crate::time::clock_and_entropy::Clock;
use crate::time::log_time::{Median, Reading, is_excessive_skew};
use crate::time::peer_clocks::{Clocks, Voters};

/// The cluster's time, as seen from this node.
pub(crate) struct ClusterClock {
    replica: Arc<Replica>,
    pub clocks: Clocks,
}

impl ClusterClock {
    pub fn new(replica: &Arc<Replica>, local: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self {
            replica: replica.clone(),
            clocks: Clocks::new(local),
        })
    }

    /// Returns the median of the voters' clocks, given that the local clock shows `local`.
    pub fn median(&self, local: Timestamp) -> Option<Median> {
        self.clocks.median(&Voters::current(&self.replica.raft), local)
    }

    /// Returns the local clock's offset from the median in nanoseconds; positive means ahead.
    /// Returns `None` until a majority of the voters has reported its clock.
    pub fn skew(&self) -> Option<i64> {
        let local = self.clocks.local();
        Some(self.median(local)?.skew(Reading::exact(local)))
    }

    /// Returns whether the local clock is known to be too far from the median for a leader.
    pub fn is_skewed(&self) -> bool {
        self.skew().is_some_and(is_excessive_skew)
    }

    /// Returns the log time that this node would write into an entry now if it were the leader.
    pub fn log_time(&self) -> Option<Timestamp> {
        let voters = Voters::current(&self.replica.raft);
        self.clocks.log_time(&voters, self.replica.progress().log_time)
    }

    /// Returns how far the applied log time is ahead of the voters' clocks, or zero if they are
    /// unknown.
    pub fn log_time_ahead(&self) -> DurationNs {
        let local = self.clocks.local();
        self.median(local).map_or(DurationNs::ZERO, |median| {
            self.replica.progress().log_time.since(median.clamp_clock(local))
        })
    }
}
